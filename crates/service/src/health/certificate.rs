//! Health checks for a process's certificate chain and revocation list.

use std::time::{Duration, SystemTime};

use tls::RevocationStatus;

use super::HealthReport;

/// How long before a certificate expires the `certificate_expiring` warning is raised.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);

/// Adds the certificate expiry conditions to `report`. `expiry` is `None` without TLS. If a CA certificate expires
/// before the process's own certificate, `authority` is that CA's subject name.
pub(super) fn check_expiry(
    report: &mut HealthReport,
    expiry: Option<SystemTime>,
    authority: Option<&str>,
    now: SystemTime,
) {
    let describe = |verb: &str, expiry: SystemTime| {
        let time = humantime::format_rfc3339_seconds(expiry);
        let problem = match authority {
            Some(subject) => format!("the CA certificate \"{subject}\" {verb} at {time}. Renew or replace the CA"),
            None => format!("the TLS certificate {verb} at {time}. Issue a new one (`seriatim cert issue`)"),
        };
        format!("{problem}; the files are reloaded without a restart")
    };
    report.add_not_ready_condition(
        "certificate_expired",
        expiry.filter(|at| *at < now).map(|at| describe("expired", at)),
    );
    let upcoming_expiry = expiry.filter(|at| (now..now + EXPIRY_WARNING_PERIOD).contains(at));
    report.add_warning_condition("certificate_expiring", upcoming_expiry.map(|at| describe("expires", at)));
}

/// Adds the conditions about revocation to `report`. `status` is `None` if the process has no revocation list.
pub(super) fn check_revocation(report: &mut HealthReport, status: Option<&RevocationStatus>) {
    let problem = status.and_then(|status| status.problem.as_ref());
    let advice = "The last good list stays in use, and may lack newer revocations";
    report.add_warning_condition("revocation_list", problem.map(|problem| format!("{problem}. {advice}")));
    let revoked =
        "the TLS certificate is revoked, so peers refuse this process. Issue a new one (`seriatim cert issue`)";
    let is_revoked = status.is_some_and(|status| status.is_own_certificate_revoked);
    report.add_not_ready_condition("certificate_revoked", is_revoked.then(|| revoked.to_owned()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_expiring_certificate_raises_a_warning_and_an_expired_one_fails_readiness() {
        let day = |number: u64| SystemTime::UNIX_EPOCH + Duration::from_secs(number * 86_400);
        for (today, expected) in [(85, &[][..]), (87, &["certificate_expiring"]), (101, &["certificate_expired"])] {
            let mut report = HealthReport::default();
            check_expiry(&mut report, Some(day(100)), Some("CN=root"), day(today));
            assert_eq!(report.active_conditions().map(|condition| condition.name).collect::<Vec<_>>(), expected);
            assert!(report.active_conditions().all(|condition| condition.message.contains("CN=root")));
            assert_eq!(report.is_ready(), today < 100);
        }
    }
}

//! Polls the ledger for prover alarms, which the desk reports as health warnings. Settlement continues regardless.

use std::time::Duration;

use client::{Client, Consistency};
use proto::convert::{ProofStatus, ProverStatus};
use service::health::HealthReport;
use tokio::sync::watch;
use tokio::time::sleep;

/// How often the provers' status is polled. Polling is needed because an attestation creates no batch, so it does not
/// appear in the desk's event stream.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The status of each of the ledger's provers, including any alarm, as last reported by a node.
#[derive(Debug, Default)]
pub(crate) struct ProofAlarms(watch::Sender<Vec<ProverStatus>>);

impl ProofAlarms {
    pub(crate) async fn poll_forever(&self, client: &Client) -> ! {
        loop {
            match client.proof_status(Consistency::Local).await {
                Ok(status) => self.update(status),
                Err(problem) => tracing::debug!(%problem, "cannot read the proof status"),
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Updates the provers' statuses. If a prover was removed while it had an alarm, the alarm is retained until other
    /// provers attest the affected batch.
    fn update(&self, status: ProofStatus) {
        self.0.send_modify(|provers| {
            provers.retain(|prover| {
                let is_unproved = prover.alarm.as_ref().is_some_and(|(batch, _)| *batch > status.attested_batch);
                is_unproved && status.prover(&prover.key).is_none()
            });
            provers.extend(status.provers);
        });
    }

    /// Adds a health warning if a prover disputes a batch or cannot decide a batch. The prover's reason is omitted,
    /// because it may quote transactions and the health endpoint is unauthenticated.
    pub(crate) fn check_health(&self, report: &mut HealthReport) {
        const REMEDY_MESSAGE: &str =
            "Settlement continues. Ask the ledger's operator to follow docs/runbooks/proof-alarms.md";
        let provers = self.0.borrow();
        let refutation_warning = provers.iter().find_map(|prover| {
            let (batch, _) = prover.alarm.as_ref().filter(|(_, reason)| !reason.starts_with("INCONCLUSIVE"))?;
            Some(format!(
                "prover {} disputes batch {batch}, so the ledger may be incorrect. {REMEDY_MESSAGE}",
                prover.key
            ))
        });
        report.add_warning_condition("proof_refuted", refutation_warning);
        let inconclusive = provers.iter().find(|prover| prover.inconclusive > 0).map(|prover| {
            format!(
                "prover {} could not decide a batch, so settlement proofs may lack attestations. {REMEDY_MESSAGE}",
                prover.key
            )
        });
        report.add_warning_condition("proof_inconclusive", inconclusive);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removed_provers_alarm_remains_until_its_batch_is_attested() {
        let (key, alarm) = (ledger::Party::from_bytes([1; 32]), Some((7, "refuted".to_owned())));
        let prover = ProverStatus { key, last: None, number: 1, last_batch: 7, proved: 6, inconclusive: 0, alarm };
        let alarms = ProofAlarms::default();
        let counts = [(6, vec![prover]), (6, vec![]), (7, vec![])].map(|(attested_batch, provers)| {
            alarms.update(ProofStatus { attestations: 1, attested_batch, required: 1, provers });
            alarms.0.borrow().len()
        });
        assert_eq!(counts, [1, 1, 0]);
    }
}

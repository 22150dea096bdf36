//! The metrics that every process has, whatever its role.

use std::fmt;
use std::time::{Duration, SystemTime};

use tls::Identity;

use super::{Metrics, MetricsWriter, to_metric_value};
use crate::telemetry::{SpanMetrics, span_metrics};

/// A snapshot of the metrics common to all processes, taken for one scrape.
#[derive(Debug)]
pub(super) struct ProcessMetrics {
    role: &'static str,
    spans: SpanMetrics,
    /// When the certificate expires, in Unix time; zero if connections are not secured.
    certificate_expiry_since_unix_epoch: Duration,
    /// The numbers of successful and of failed certificate reloads.
    certificate_reloads_ok_and_failed: (u64, u64),
    revocation_lists: Option<tls::RevocationLists>,
}

impl ProcessMetrics {
    pub(super) fn read(role: &'static str, identity: Option<&Identity>) -> Self {
        let expires = identity.and_then(Identity::expires);
        let expires = expires.and_then(|expires| expires.duration_since(SystemTime::UNIX_EPOCH).ok());
        Self {
            role,
            spans: span_metrics(),
            certificate_expiry_since_unix_epoch: expires.unwrap_or_default(),
            certificate_reloads_ok_and_failed: identity.map(Identity::reloads).unwrap_or_default(),
            revocation_lists: identity.and_then(Identity::revocation_status).map(|status| status.lists),
        }
    }
}

impl Metrics for ProcessMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let labels = vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("role", self.role.to_owned())];
        writer.gauges("build_info", "Version and role of the process, as labels; always 1", &[(labels, 1)])?;

        let SpanMetrics { queued_count: queued, sent_count: sent, failed_count: failed, dropped_count: dropped } =
            self.spans;
        writer.gauge("trace_spans_queued", "Trace spans waiting or being sent", to_metric_value(queued))?;
        let span_outcomes = [("sent", sent), ("failed", failed), ("dropped", dropped)];
        let span_outcomes = span_outcomes.map(|(outcome, value)| (vec![("fate", outcome.to_owned())], value));
        let help = "Trace spans that were sent, that failed, or that were dropped because the queue was full";
        writer.counters("trace_spans", help, &span_outcomes)?;

        let help = "Earliest expiry in this process's certificate chain, including the CA, in Unix time; 0 if connections are not secured";
        writer.seconds_gauge("certificate_expiry_timestamp", help, self.certificate_expiry_since_unix_epoch)?;
        let (used, refused) = self.certificate_reloads_ok_and_failed;
        let results = [("used", used), ("refused", refused)];
        let results = results.map(|(result, value)| (vec![("result", result.to_owned())], value));
        writer.counters(
            "certificate_reloads",
            "TLS certificate reloads, by whether the new files were used or refused",
            &results,
        )?;
        let lists = self.revocation_lists.as_ref();
        let (id, count) = lists.map_or_else(|| ("none".to_owned(), 0), |lists| (lists.id(), lists.revoked_count()));
        let help = "Certificates on the revocation list in use, whose id is `none` without --tls-crl";
        writer.gauges("revoked_certificates", help, &[(vec![("list", id)], to_metric_value(count))])?;
        super::stages::write_stage_metrics(writer)?;
        super::calls::write_call_metrics(writer)
    }
}

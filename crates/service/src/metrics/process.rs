//! The metrics that every process has, whatever its role.

use std::fmt;
use std::time::{Duration, SystemTime};

use tls::Identity;

use super::{Metrics, MetricsWriter, count};
use crate::telemetry::{SpanMetrics, span_metrics};

/// A snapshot of the metrics common to all processes, taken for one scrape.
#[derive(Debug)]
pub(super) struct ProcessMetrics {
    role: &'static str,
    spans: SpanMetrics,
    /// When the certificate expires, in Unix time; zero if connections are not secured.
    certificate_expiry: Duration,
    /// The numbers of successful and of failed certificate reloads.
    certificate_reloads: (u64, u64),
}

impl ProcessMetrics {
    pub(super) fn read(role: &'static str, identity: Option<&Identity>) -> Self {
        let expires = identity.and_then(Identity::expires);
        let expires = expires.and_then(|expires| expires.duration_since(SystemTime::UNIX_EPOCH).ok());
        Self {
            role,
            spans: span_metrics(),
            certificate_expiry: expires.unwrap_or_default(),
            certificate_reloads: identity.map(Identity::reloads).unwrap_or_default(),
        }
    }
}

impl Metrics for ProcessMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let labels = vec![("version", env!("CARGO_PKG_VERSION").to_owned()), ("role", self.role.to_owned())];
        writer.gauges("build_info", "Version and role of the process, as labels; always 1", &[(labels, 1)])?;

        let SpanMetrics { queued, sent, failed, dropped } = self.spans;
        writer.gauge("trace_spans_queued", "Trace spans waiting or being sent", count(queued))?;
        let span_outcomes = [("sent", sent), ("failed", failed), ("dropped", dropped)];
        let span_outcomes = span_outcomes.map(|(outcome, value)| (vec![("fate", outcome.to_owned())], value));
        let help = "Trace spans that were sent, that failed, or that were dropped because the queue was full";
        writer.counters("trace_spans", help, &span_outcomes)?;

        let help = "Earliest expiry in this process's certificate chain, including the CA, in Unix time; 0 if connections are not secured";
        writer.seconds_gauge("certificate_expiry_timestamp", help, self.certificate_expiry)?;
        let (used, refused) = self.certificate_reloads;
        let results = [("used", used), ("refused", refused)];
        let results = results.map(|(result, value)| (vec![("result", result.to_owned())], value));
        writer.counters(
            "certificate_reloads",
            "TLS certificate reloads, by whether the new files were used or refused",
            &results,
        )?;
        super::stages::write(writer)?;
        super::calls::write(writer)
    }
}

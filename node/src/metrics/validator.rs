//! The metrics of a validator.

use std::fmt;

use seams::meters::Distribution;
use service::metrics::{Metrics, MetricsWriter};
use validator::ValidatorServiceMetrics;

#[derive(Debug)]
pub(super) struct ValidatorMetrics {
    pub(super) counters: ValidatorServiceMetrics,
    pub(super) validation_durations: Distribution,
}

impl Metrics for ValidatorMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let ValidatorServiceMetrics {
            certified_bundle_count: bundles,
            transaction_count: transactions,
            rejected_transaction_count: rejected,
            in_flight_bundle_count: busy,
            refusal_count: refused,
            malformed_request_count: malformed,
        } = self.counters;
        writer.counter("validation_bundles", "Bundles certified, including probes", bundles)?;
        writer.counter("validation_transactions", "Transactions in certified bundles", transactions)?;
        writer.counter("validation_rejected", "Transactions that failed validation", rejected)?;
        writer.gauge("validation_busy", "Bundles being checked now", busy)?;
        writer.counter("validation_refused", "Bundles refused because the validator was busy", refused)?;
        writer.counter("validation_malformed", "Malformed requests", malformed)?;
        writer.histogram("validation_check", "Time to check a bundle, including probes", &self.validation_durations)
    }
}

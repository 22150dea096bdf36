//! The metrics of a validator.

use std::fmt;

use seams::meters::Distribution;
use service::metrics::{Metrics, MetricsWriter};
use validator::ValidatorServiceMetrics;

#[derive(Debug)]
pub(super) struct ValidatorMetrics {
    pub(super) counters: ValidatorServiceMetrics,
    pub(super) check_times: Distribution,
}

impl Metrics for ValidatorMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let ValidatorServiceMetrics { bundles, transactions, rejected, busy, refused, malformed } = self.counters;
        writer.counter("validation_bundles", "Bundles certified, including probes", bundles)?;
        writer.counter("validation_transactions", "Transactions in certified bundles", transactions)?;
        writer.counter("validation_rejected", "Transactions that failed validation", rejected)?;
        writer.gauge("validation_busy", "Bundles being checked now", busy)?;
        writer.counter("validation_refused", "Bundles refused because the validator was busy", refused)?;
        writer.counter("validation_malformed", "Malformed requests", malformed)?;
        writer.histogram("validation_check", "Time to check a bundle, including probes", &self.check_times)
    }
}

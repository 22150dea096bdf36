//! Metrics for health conditions, disk space, dropped log lines and connection limits.

use std::fmt;

use super::{Metrics, MetricsWriter};
use crate::connections::{EVICTED_CONNECTIONS, REFUSED_CONNECTIONS, REFUSED_SUBSCRIPTIONS};
use crate::health::{DiskSpace, HealthMonitor, HealthReport, Severity};
use crate::telemetry::dropped_log_line_counter;

#[derive(Debug)]
pub(super) struct HealthMetrics {
    report: HealthReport,
    disk_space: Option<DiskSpace>,
}

impl HealthMetrics {
    pub(super) fn read(health: &HealthMonitor) -> Self {
        Self { report: health.report(), disk_space: health.process_health().disk_space() }
    }
}

impl Metrics for HealthMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.gauge("health_ready", "1 if the readiness probe passes", u64::from(self.report.is_ready()))?;
        let series = |(name, severity, is_active): (&str, Severity, bool)| {
            // The label is called `effect`, because alert rules set their own `severity` label.
            (vec![("condition", name.to_owned()), ("effect", severity.name().to_owned())], u64::from(is_active))
        };
        let conditions: Vec<_> = self.report.all_conditions().map(series).collect();
        writer.gauges(
            "health_condition",
            "1 while a health condition is active; otherwise 0 or absent",
            &conditions,
        )?;
        if let Some(DiskSpace { available_bytes: available, capacity_bytes: capacity }) = self.disk_space {
            writer.bytes_gauge("disk_available", "Free space in the file system that holds the data", available)?;
            writer.bytes_gauge("disk_capacity", "Size of the file system that holds the data", capacity)?;
        }
        let counters = [
            (
                "log_lines_dropped",
                "Log lines dropped because standard error did not accept them",
                dropped_log_line_counter(),
            ),
            ("connections_refused", "Connections refused at the connection limit", &REFUSED_CONNECTIONS),
            ("connections_evicted", "Idle connections closed to make room for new ones", &EVICTED_CONNECTIONS),
            ("subscriptions_refused", "Streams refused to reserve capacity for calls", &REFUSED_SUBSCRIPTIONS),
        ];
        counters.iter().try_for_each(|(name, help, counter)| writer.counter(name, help, counter.total()))
    }
}

//! The standard Prometheus `process_*` metrics: CPU time, start time, memory and open files.

use std::fmt;
use std::time::Duration;

use procfs::process::Process;
use rustix::process::{Resource, getrlimit};
use rustix::time::ClockId;

use super::{Metrics, MetricsWriter, to_metric_value};

/// The kernel's metrics for this process.
#[derive(Debug, Default)]
pub(super) struct StandardProcessMetrics {
    cpu_time: Duration,
    /// The process's start time, in Unix time.
    start_time_since_unix_epoch: Duration,
    resident_bytes: u64,
    virtual_bytes: u64,
    open_file_count: u64,
    open_files_max: u64,
}

impl StandardProcessMetrics {
    /// Reads the metrics from the kernel. All values are zero if they are unavailable.
    pub(super) fn read() -> Self {
        Self::try_read().unwrap_or_default()
    }

    fn try_read() -> Option<Self> {
        let process = Process::myself().ok()?;
        let (stat, memory) = (process.stat().ok()?, process.statm().ok()?);
        let since_boot = Duration::from_millis(stat.starttime.saturating_mul(1_000) / procfs::ticks_per_second());
        let cpu_clock = rustix::time::clock_gettime(ClockId::ProcessCPUTime);
        Some(Self {
            cpu_time: Duration::new(cpu_clock.tv_sec.try_into().ok()?, cpu_clock.tv_nsec.try_into().ok()?),
            start_time_since_unix_epoch: Duration::from_secs(procfs::boot_time_secs().ok()?) + since_boot,
            resident_bytes: memory.resident.saturating_mul(procfs::page_size()),
            virtual_bytes: stat.vsize,
            open_file_count: to_metric_value(process.fd_count().ok()?),
            open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        })
    }
}

impl Metrics for StandardProcessMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.seconds_counter("process_cpu", "Total user and system CPU time", self.cpu_time)?;
        writer.seconds_gauge(
            "process_start_time",
            "Process start time, in Unix time",
            self.start_time_since_unix_epoch,
        )?;
        writer.bytes_gauge("process_resident_memory", "Resident memory", self.resident_bytes)?;
        writer.bytes_gauge("process_virtual_memory", "Virtual memory", self.virtual_bytes)?;
        writer.gauge("process_open_fds", "Open file descriptors", self.open_file_count)?;
        writer.gauge("process_max_fds", "Limit on open file descriptors", self.open_files_max)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_metrics_describe_this_process() {
        let metrics = StandardProcessMetrics::try_read().expect("Linux");
        let age = SystemTime::now()
            .duration_since(SystemTime::UNIX_EPOCH + metrics.start_time_since_unix_epoch)
            .unwrap_or_default();
        assert!(age < Duration::from_secs(3_600), "{metrics:?}");
        assert!(metrics.resident_bytes > 0 && metrics.resident_bytes < metrics.virtual_bytes, "{metrics:?}");
        assert!(metrics.cpu_time > Duration::ZERO && metrics.cpu_time < Duration::from_secs(3_600), "{metrics:?}");
        assert!((3..=metrics.open_files_max).contains(&metrics.open_file_count), "{metrics:?}");
    }
}

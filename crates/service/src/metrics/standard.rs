//! The metrics that Prometheus' client libraries give every process, under their usual names.

use std::time::Duration;
use std::{fmt, fs};

use rustix::process::{Resource, getrlimit};
use rustix::time::ClockId;

use super::{Metrics, MetricsWriter, count};

/// The index of the start time in `/proc/self/stat`, counted from the field after the command name.
const START_TIME_FIELD_INDEX: usize = 19;

/// The kernel's metrics for this process.
#[derive(Debug, Default)]
pub(super) struct StandardMetrics {
    processor_time: Duration,
    /// The process's start time, in Unix time.
    started: Duration,
    resident_bytes: u64,
    virtual_bytes: u64,
    open_files: u64,
    open_files_max: u64,
}

impl StandardMetrics {
    /// Reads the metrics from the kernel. All values are zero if they are unavailable.
    pub(super) fn read() -> Self {
        Self::try_read().unwrap_or_default()
    }

    fn try_read() -> Option<Self> {
        let page = u64::try_from(rustix::param::page_size()).ok()?;
        let memory = numbers(&fs::read_to_string("/proc/self/statm").ok()?);
        let [total_pages, resident_pages] = *memory.first_chunk()?;
        let used = rustix::time::clock_gettime(ClockId::ProcessCPUTime);
        Some(Self {
            processor_time: Duration::new(used.tv_sec.try_into().ok()?, used.tv_nsec.try_into().ok()?),
            started: started()?,
            resident_bytes: resident_pages.saturating_mul(page),
            virtual_bytes: total_pages.saturating_mul(page),
            open_files: count(fs::read_dir("/proc/self/fd").ok()?.count()),
            open_files_max: getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX),
        })
    }
}

/// When this process started, in Unix time.
fn started() -> Option<Duration> {
    let system = fs::read_to_string("/proc/stat").ok()?;
    let boot = system.lines().find_map(|line| line.strip_prefix("btime "))?.parse().ok()?;
    // The command name may contain any character, but no later field contains a parenthesis.
    let process = fs::read_to_string("/proc/self/stat").ok()?;
    let (_, fields) = process.rsplit_once(')')?;
    let ticks: u64 = fields.split_whitespace().nth(START_TIME_FIELD_INDEX)?.parse().ok()?;
    let since_boot = Duration::from_millis(ticks.saturating_mul(1_000) / rustix::param::clock_ticks_per_second());
    Some(Duration::from_secs(boot) + since_boot)
}

fn numbers(line: &str) -> Vec<u64> {
    line.split_whitespace().filter_map(|number| number.parse().ok()).collect()
}

impl Metrics for StandardMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.seconds_counter("process_cpu", "Total user and system CPU time", self.processor_time)?;
        writer.seconds_gauge("process_start_time", "Process start time, in Unix time", self.started)?;
        writer.bytes_gauge("process_resident_memory", "Resident memory", self.resident_bytes)?;
        writer.bytes_gauge("process_virtual_memory", "Virtual memory", self.virtual_bytes)?;
        writer.gauge("process_open_fds", "Open file descriptors", self.open_files)?;
        writer.gauge("process_max_fds", "Limit on open file descriptors", self.open_files_max)
    }
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use super::*;

    #[test]
    fn the_metrics_describe_this_process() {
        let found = StandardMetrics::try_read().expect("Linux");
        let age = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH + found.started).unwrap_or_default();
        assert!(age < Duration::from_secs(3_600), "{found:?}");
        assert!(found.resident_bytes > 0 && found.resident_bytes < found.virtual_bytes, "{found:?}");
        assert!(
            found.processor_time > Duration::ZERO && found.processor_time < Duration::from_secs(3_600),
            "{found:?}"
        );
        assert!((3..=found.open_files_max).contains(&found.open_files), "{found:?}");
    }
}

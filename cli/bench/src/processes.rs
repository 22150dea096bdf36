//! Measures the resource usage of local processes: CPU time and memory once a second, and disk space at the end.

use std::collections::{BTreeMap, BTreeSet};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use procfs::process::Process;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::report::{ProcessMetrics, ProcessSample, Report, ResourceUsage, u64_to_f64};

/// Time between two samples.
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// The size of the blocks in which stat(2) reports a file's disk usage, in bytes.
const STAT_BLOCK_BYTES: u64 = 512;

/// The role under which node processes are reported.
pub const NODE_ROLE: &str = "nodes";
/// The role under which validator processes are reported.
pub const VALIDATOR_ROLE: &str = "validators";
/// The role under which prover processes are reported.
pub const PROVER_ROLE: &str = "provers";
/// The role and the name of the process that generates the load.
pub const LOAD_GENERATOR_ROLE: &str = "load generator";

/// A process whose resource usage is measured.
#[derive(Debug, Clone)]
pub struct MonitoredProcess {
    /// The process's display name.
    pub name: String,
    /// The process's role. Measurements of processes with the same role are added up.
    pub role: &'static str,
    /// The operating system's process id.
    pub pid: u32,
    /// The process's data directory, if it has one.
    pub data_directory: Option<PathBuf>,
}

impl MonitoredProcess {
    /// Describes the current process, which is the load generator.
    #[must_use]
    pub fn load_generator() -> Self {
        Self {
            name: LOAD_GENERATOR_ROLE.to_owned(),
            role: LOAD_GENERATOR_ROLE,
            pid: std::process::id(),
            data_directory: None,
        }
    }
}

/// Samples the processes from `begin` for `duration`. A process that has exited gets no further samples.
pub async fn sample_resource_usage(
    monitored: &[MonitoredProcess],
    begin: Instant,
    duration: Duration,
) -> Vec<ProcessMetrics> {
    let mut metrics: Vec<ProcessMetrics> = monitored
        .iter()
        .map(|process| ProcessMetrics {
            name: process.name.clone(),
            role: process.role.to_owned(),
            samples: Vec::new(),
        })
        .collect();
    let mut cpu_baseline: Vec<Option<f64>> = vec![None; monitored.len()];
    let mut ticks = interval_at(begin, SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        ticks.tick().await;
        let seconds = begin.elapsed().as_secs_f64();
        for ((process, metrics), cpu_baseline) in monitored.iter().zip(&mut metrics).zip(&mut cpu_baseline) {
            let Some((cpu, rss_bytes)) = cpu_seconds_and_resident_bytes(process.pid) else { continue };
            let cpu_seconds = cpu - *cpu_baseline.get_or_insert(cpu);
            metrics.samples.push(ProcessSample { seconds, cpu_seconds, rss_bytes });
        }
        if begin.elapsed() >= duration {
            return metrics;
        }
    }
}

/// Returns a process's CPU time in seconds and resident memory in bytes, or `None` if the process has exited.
#[must_use]
pub fn cpu_seconds_and_resident_bytes(pid: u32) -> Option<(f64, u64)> {
    let stat = Process::new(pid.try_into().ok()?).ok()?.stat().ok()?;
    Some((
        u64_to_f64(stat.utime + stat.stime) / u64_to_f64(procfs::ticks_per_second()),
        stat.rss * procfs::page_size(),
    ))
}

/// Adds the processes' resources to the report, in total and per committed transaction.
pub fn fill_report(report: &mut Report, monitored: &[MonitoredProcess], metrics: Vec<ProcessMetrics>) {
    let mut resources = ResourceUsage::default();
    let mut by_role: BTreeMap<String, f64> = BTreeMap::new();
    for process in &metrics {
        let cpu = process.samples.last().map_or(0.0, |sample| sample.cpu_seconds);
        let rss = process.samples.iter().map(|sample| sample.rss_bytes).max().unwrap_or_default();
        resources.cpu_seconds.insert(process.name.clone(), cpu);
        resources.rss_peak_bytes.insert(process.name.clone(), rss);
        *by_role.entry(process.role.clone()).or_default() += cpu;
    }
    if report.transactions_committed > 0 {
        let micros = |cpu: f64| cpu * 1_000_000.0 / u64_to_f64(report.transactions_committed);
        resources.cpu_micros_per_transaction = by_role.into_iter().map(|(role, cpu)| (role, micros(cpu))).collect();
    }
    for process in monitored {
        if let Some(data_directory) = &process.data_directory {
            resources.disk_bytes.insert(process.name.clone(), disk_bytes(data_directory));
        }
    }
    report.resources = Some(resources);
    report.processes = metrics;
}

/// Returns the disk space that a directory's files occupy, in bytes. Files that are deleted during the scan are
/// ignored, and hard links to one file count once.
#[must_use]
pub fn disk_bytes(directory: &Path) -> u64 {
    deduplicated_disk_bytes(directory, &mut BTreeSet::new())
}

fn deduplicated_disk_bytes(directory: &Path, seen_inodes: &mut BTreeSet<u64>) -> u64 {
    let Ok(entries) = std::fs::read_dir(directory) else { return 0 };
    let sizes = entries.flatten().map(|entry| match entry.metadata() {
        Ok(metadata) if metadata.is_dir() => deduplicated_disk_bytes(&entry.path(), seen_inodes),
        Ok(metadata) if seen_inodes.insert(metadata.ino()) => metadata.blocks() * STAT_BLOCK_BYTES,
        Ok(_) | Err(_) => 0,
    });
    sizes.sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_running_processes_are_sampled() {
        let exited = MonitoredProcess { name: "gone".to_owned(), role: NODE_ROLE, pid: u32::MAX, data_directory: None };
        let monitored = [MonitoredProcess::load_generator(), exited];
        let metrics = sample_resource_usage(&monitored, Instant::now(), Duration::ZERO).await;
        assert_eq!(metrics.iter().map(|process| process.samples.len()).collect::<Vec<_>>(), [1, 0]);
        let mut report = Report { transactions_committed: 4, ..Report::default() };
        fill_report(&mut report, &monitored, metrics);
        let resources = report.resources.expect("they were filled in");
        assert!(resources.rss_peak_bytes[LOAD_GENERATOR_ROLE] > 0);
        assert_eq!(resources.cpu_seconds["gone"].to_bits(), 0.0_f64.to_bits());
    }
}

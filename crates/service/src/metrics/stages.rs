//! CPU time and wait time by pipeline stage.

use std::fmt;
use std::time::Duration;

use procfs::process::{Process, Task};
use seams::stages::Stage;

use super::MetricsWriter;

pub(super) fn write_stage_metrics(writer: &mut MetricsWriter<'_>) -> fmt::Result {
    let threads = read_rocksdb_thread_times();
    let (mut cpu, mut wait) = (Vec::new(), Vec::new());
    for stage in Stage::ALL {
        let labels = vec![("stage", stage.name().to_owned())];
        let stage_threads = || threads.iter().filter(|thread| thread.stage == *stage);
        cpu.push((labels.clone(), stage.cpu_time() + stage_threads().map(|thread| thread.cpu_time).sum::<Duration>()));
        wait.push((
            labels,
            stage.wait_time() + stage_threads().map(|thread| thread.run_queue_wait_time).sum::<Duration>(),
        ));
    }
    writer.seconds_counters("pipeline_cpu", "CPU time by pipeline stage", &cpu)?;
    let help =
        "Time that each stage has waited for a queue, a peer, the disk, a lock or a CPU; concurrent waits add up";
    writer.seconds_counters("pipeline_wait", help, &wait)
}

struct BackgroundThreadTimes {
    stage: Stage,
    cpu_time: Duration,
    /// Time spent waiting for a CPU.
    run_queue_wait_time: Duration,
}

/// Reads the CPU and wait times of RocksDB's background threads from the kernel, because those threads run no
/// instrumented code. The threads last as long as the process.
fn read_rocksdb_thread_times() -> Vec<BackgroundThreadTimes> {
    let read = |thread: Task| {
        let stat = thread.stat().ok()?;
        let stage = match stat.comm.strip_prefix("rocksdb:")? {
            "high" => Stage::Flush,
            _ => Stage::Compaction,
        };
        if let Ok(times) = thread.schedstat() {
            let (cpu, cpu_wait) = (Duration::from_nanos(times.sum_exec_runtime), Duration::from_nanos(times.run_delay));
            return Some(BackgroundThreadTimes { stage, cpu_time: cpu, run_queue_wait_time: cpu_wait });
        }
        let cpu = Duration::from_millis((stat.utime + stat.stime) * 1_000 / procfs::ticks_per_second());
        Some(BackgroundThreadTimes { stage, cpu_time: cpu, run_queue_wait_time: Duration::ZERO })
    };
    Process::myself().and_then(|process| process.tasks()).into_iter().flatten().flatten().filter_map(read).collect()
}

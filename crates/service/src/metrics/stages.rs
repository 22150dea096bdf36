//! CPU time and wait time by pipeline stage.

use std::time::Duration;
use std::{fmt, fs};

use seams::stages::Stage;

use super::MetricsWriter;

pub(super) fn write(writer: &mut MetricsWriter<'_>) -> fmt::Result {
    let threads = rocksdb_threads();
    let (mut cpu, mut wait) = (Vec::new(), Vec::new());
    for stage in Stage::ALL {
        let labels = vec![("stage", stage.name().to_owned())];
        let stage_threads = || threads.iter().filter(|thread| thread.stage == *stage);
        cpu.push((labels.clone(), stage.cpu_time() + stage_threads().map(|thread| thread.cpu).sum::<Duration>()));
        wait.push((labels, stage.wait_time() + stage_threads().map(|thread| thread.cpu_wait).sum::<Duration>()));
    }
    writer.seconds_counters("pipeline_cpu", "CPU time by pipeline stage", &cpu)?;
    let help =
        "Time that each stage has waited for a queue, a peer, the disk, a lock or a CPU; concurrent waits add up";
    writer.seconds_counters("pipeline_wait", help, &wait)
}

struct BackgroundThread {
    stage: Stage,
    cpu: Duration,
    /// Time spent waiting for a CPU.
    cpu_wait: Duration,
}

/// Reads the CPU and wait times of RocksDB's background threads from the kernel, because those threads run no
/// instrumented code. The threads last as long as the process.
fn rocksdb_threads() -> Vec<BackgroundThread> {
    let read = |thread: fs::DirEntry| {
        let file = |name| fs::read_to_string(thread.path().join(name)).ok();
        let stage = match file("comm")?.strip_prefix("rocksdb:")?.trim() {
            "high" => Stage::Flush,
            _ => Stage::Compaction,
        };
        if let Some(statistics) = file("schedstat") {
            let mut times = statistics.split_whitespace().map(|nanos| nanos.parse().ok().map(Duration::from_nanos));
            return Some(BackgroundThread { stage, cpu: times.next()??, cpu_wait: times.next()?? });
        }
        // user and system time are fields 14 and 15 in proc(5); these threads' names have no spaces
        let ticks: u64 = file("stat")?.split(' ').skip(13).take(2).flat_map(str::parse::<u64>).sum();
        let cpu = Duration::from_millis(ticks * 1_000 / rustix::param::clock_ticks_per_second());
        Some(BackgroundThread { stage, cpu, cpu_wait: Duration::ZERO })
    };
    fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(read).collect()
}

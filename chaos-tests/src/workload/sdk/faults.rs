//! Kills, pauses and duplicates application processes, preferably in the middle of a write.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use conformance::Signal;
use tokio::time::{Instant, sleep};

use super::pool::{ClientPool, ClientProcess, HOSTS, SPARE_HOST};
use crate::history::sdk::SdkRequest;
use crate::rng::SeededRng;

const FAULT_INTERVAL: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_millis(1_000);
/// How long a process is paused. The upper end exceeds the timeout of a call.
const PAUSE_DURATION: RangeInclusive<Duration> = Duration::from_millis(100)..=Duration::from_secs(4);
/// How long to wait for the target process to have a write in flight before the fault is injected anyway.
const WRITE_WAIT_MAX: Duration = Duration::from_secs(1);

/// A fault of an application process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ClientFault {
    /// The process is killed, and restarts without any state.
    Kill,
    /// The process is paused while another process repeats its calls.
    Pause,
    /// A further process with the same keys repeats the writes in flight, works alongside the others, and is then
    /// killed.
    Duplicate,
}

impl ClientFault {
    pub(crate) const ALL: [Self; 3] = [Self::Kill, Self::Pause, Self::Duplicate];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Kill => "kill-client",
            Self::Pause => "freeze-client",
            Self::Duplicate => "duplicate-client",
        }
    }

    /// Injects the fault after a random interval, and undoes it.
    pub(super) async fn inject(self, pool: &Arc<ClientPool>, rng: &SeededRng) -> anyhow::Result<()> {
        sleep(rng.duration_between(&FAULT_INTERVAL)).await;
        let host = rng.pick(&HOSTS).copied().unwrap_or_default();
        let target = pool.process(host)?;
        if self == Self::Duplicate {
            pool.start(SPARE_HOST).await?;
        }
        let writes = await_writes(pool, &target).await;
        let (started_at, detail) =
            (Instant::now(), format!("process {}; writes in flight: {}", target.id, writes.len()));
        match self {
            Self::Kill => {
                pool.kill(host);
                pool.start(host).await?;
            }
            Self::Pause => {
                target.driver.signal(Signal::STOP);
                sleep(rng.duration_between(&PAUSE_DURATION)).await;
                target.driver.signal(Signal::CONT);
            }
            Self::Duplicate => {
                for write in writes {
                    drop(pool.send(pool.process(SPARE_HOST)?, write));
                }
                sleep(rng.duration_between(&FAULT_INTERVAL)).await;
                pool.kill(SPARE_HOST);
            }
        }
        pool.environment.record_fault(self, detail, started_at.elapsed());
        Ok(())
    }
}

async fn await_writes(pool: &ClientPool, process: &ClientProcess) -> Vec<SdkRequest> {
    let deadline = Instant::now() + WRITE_WAIT_MAX;
    loop {
        let writes = pool.in_flight_writes(process);
        if !writes.is_empty() || Instant::now() >= deadline {
            return writes;
        }
        sleep(Duration::from_millis(20)).await;
    }
}

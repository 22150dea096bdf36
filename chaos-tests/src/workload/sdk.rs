//! Applications that use the settlement API through drivers, in the simulator or as real processes.
//!
//! ```text
//! scenarios ─► pool (repeats each call until its result is definite) ─► drivers ─► SDK ─► cluster
//!                └─► history ─► check::sdk                 faults ──────────┘
//! ```
//! The workload acts as the application's database. It stores the references and cursors, so that they survive the
//! crash of an SDK driver process.

mod pool;
mod faults;
mod scenarios;

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::Context as _;
use client::Key;
use futures::future::{join, join_all};
use ledger::Party;
use seams::Clock;
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::check::{CheckResults, Property};
use crate::history::sdk::SdkCall;
use crate::rng::SeededRng;
pub(crate) use faults::ClientFault;
pub(crate) use pool::{CALL_TIMEOUT, DriverEnvironment, RunningDriver, SPARE_HOST};
use pool::{ClientPool, HOSTS, RETRY_PAUSE};
use scenarios::{SYMBOLS, Scenarios};

/// Number of scenarios that run concurrently.
const WORKER_COUNT: usize = 5;
/// The minimum number of scenarios per worker, so that a run has enough calls to check even on a slow machine or after
/// a long outage.
const SCENARIOS_MIN: usize = 6;
const THINK_TIME: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_millis(400);
/// How long the drivers may take to start and to fund the traders.
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long all calls may take to get a definite result after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

/// The application processes that call the SDK during a test run. Dropping this value kills them.
pub(crate) struct SdkApplications {
    pub(crate) parties: [Party; 4],
    scenarios: Arc<Scenarios>,
    is_stopping: Arc<AtomicBool>,
}

impl SdkApplications {
    /// Starts the drivers, defines the assets and funds the traders.
    pub(crate) async fn open(
        environment: Box<dyn DriverEnvironment>,
        clock: Arc<dyn Clock>,
        rng: SeededRng,
    ) -> anyhow::Result<Self> {
        let seeds = [(); 4].map(|()| rng.key_seed());
        let parties = seeds.map(|seed| Key::from_seed(seed).party());
        let [issuer, first, second, merchant] = parties.map(|party| party.to_string());
        let accounts = [&issuer, &first, &second].into_iter().cloned().zip(seeds.map(hex::encode));
        let pool = Arc::new(ClientPool::new(environment, rng.fork(), accounts.collect()));
        let (traders, references) = ([first, second], AtomicU64::new(1));
        let scenarios =
            Arc::new(Scenarios { pool, rng, clock, issuer, traders, merchant, next_reference_number: references });
        let applications = Self { parties, scenarios, is_stopping: Arc::default() };
        let prepared = timeout(START_TIMEOUT, applications.prepare()).await;
        prepared.with_context(|| format!("the drivers did not issue the initial funds within {START_TIMEOUT:?}"))??;
        Ok(applications)
    }

    async fn prepare(&self) -> anyhow::Result<()> {
        let Scenarios { pool, issuer, .. } = &*self.scenarios;
        for host in HOSTS {
            let process = pool.start(host).await?;
            for symbol in SYMBOLS {
                let definition =
                    json!({ "op": "define_asset", "account": issuer, "symbol": symbol, "name": symbol, "decimals": 2 });
                process.send_setup_request(definition).await?;
            }
        }
        self.scenarios.fund().await;
        Ok(())
    }

    /// Starts the scenarios, the event readers and the injection of `faults` in the background. They continue until
    /// [`Self::finish`] has been called and each fault has been injected.
    pub(crate) fn start(&self, faults: &'static [ClientFault]) {
        let (scenarios, is_stopping) = (Arc::clone(&self.scenarios), Arc::clone(&self.is_stopping));
        drop(self.scenarios.pool.tasks.spawn(async move {
            let [have_faults_ended, has_work_ended] = [false; 2].map(AtomicBool::new);
            let injecting = async {
                inject_faults(&scenarios, faults, &is_stopping).await;
                have_faults_ended.store(true, Ordering::Relaxed);
            };
            let working = async {
                join_all((0..WORKER_COUNT).map(|_| run_scenarios(&scenarios, [&is_stopping, &have_faults_ended])))
                    .await;
                has_work_ended.store(true, Ordering::Relaxed);
            };
            let reading =
                join_all(scenarios.traders.each_ref().map(|party| follow_events(&scenarios, party, &has_work_ended)));
            join(injecting, join(working, reading)).await;
        }));
    }

    /// Checks that every call gets a definite result and every reader catches up. Call it once the cluster's faults
    /// have ended.
    pub(crate) async fn finish(self, findings: &mut CheckResults) -> Vec<SdkCall> {
        self.is_stopping.store(true, Ordering::Relaxed);
        let (pool, deadline) = (&self.scenarios.pool, Instant::now() + RECOVERY_TIMEOUT);
        while pool.tasks.running() > 0 && pool.unexpected_failure.get().is_none() && Instant::now() < deadline {
            sleep(RETRY_PAUSE).await;
        }
        findings.count_checks(Property::Recovery, WORKER_COUNT + self.scenarios.traders.len());
        if let Some(crash) = pool.unexpected_failure.get() {
            findings.record_violation(Property::NoUnexpectedExits, format!("an application failed: {crash}"));
        } else if pool.tasks.running() > 0 {
            let message = format!(
                "applications still lack a definite result or an event {RECOVERY_TIMEOUT:?} after the last fault: {}",
                pool.describe_activity()
            );
            findings.record_violation(Property::Recovery, message);
        }
        pool.shut_down();
        pool.calls.lock().clone()
    }
}

impl Drop for SdkApplications {
    fn drop(&mut self) {
        self.scenarios.pool.shut_down();
    }
}

/// Injects each fault once, and then random faults.
async fn inject_faults(scenarios: &Scenarios, faults: &[ClientFault], is_stopping: &AtomicBool) {
    let (rng, mut first_round) = (scenarios.rng.fork(), faults.iter());
    let draw = || rng.pick(faults).filter(|_| !is_stopping.load(Ordering::Relaxed));
    while let Some(fault) = first_round.next().or_else(draw) {
        if let Err(error) = fault.inject(&scenarios.pool, &rng).await {
            scenarios.pool.unexpected_failure.get_or_init(|| format!("a process did not start: {error:#}"));
            return;
        }
    }
}

/// Runs random scenarios until both `stop_flags` are set and at least `SCENARIOS_MIN` scenarios have run.
async fn run_scenarios(scenarios: &Scenarios, stop_flags: [&AtomicBool; 2]) {
    let is_over = || stop_flags.iter().all(|flag| flag.load(Ordering::Relaxed));
    for _ in (0..).take_while(|done| *done < SCENARIOS_MIN || !is_over()) {
        Box::pin(scenarios.run_one()).await;
        sleep(scenarios.rng.duration_between(&THINK_TIME)).await;
    }
}

/// Reads all of a party's events. Each read resumes from the stored cursor, in any process.
async fn follow_events(scenarios: &Scenarios, party: &str, has_work_ended: &AtomicBool) {
    let mut cursor = None;
    while !has_work_ended.load(Ordering::Relaxed) {
        scenarios.read_events(party, &mut cursor).await;
    }
    scenarios.read_to_end(party, cursor).await;
}

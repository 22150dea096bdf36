//! Parties that rotate their keys, in the simulator or against real processes.
//!
//! ```text
//! owners (valid and invalid changes) ──┐
//! a client that tries all earlier keys ┼─► connection ─► cluster
//! SDK accounts that pay and swap ──────┘        └─► history ─► check::policies
//! ```
//! The clients do not check responses themselves. They retry every valid request until it succeeds, and send each
//! invalid request once.

mod keys;
mod connection;
mod owner;
mod accounts;

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use anyhow::Context as _;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

use crate::check::{CheckResults, Property};
use crate::history::policies::PolicyHistory;
use accounts::Trader;
pub(crate) use connection::{PolicyConnection, PolicyEnvironment};
pub(crate) use owner::{OwnerStep, PolicyOwner};

const THINK_TIME: RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_millis(400);
const START_TIMEOUT: Duration = Duration::from_secs(60);
/// How long the clients may take to finish after the last fault. It is long, because key recoveries are delayed while
/// log time is ahead of the clocks.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(180);

/// The running clients of the key rotation workload. Dropping this value aborts them.
pub(crate) struct PolicyWorkload {
    connection: Arc<PolicyConnection>,
    tasks: JoinSet<()>,
}

impl PolicyWorkload {
    /// Funds two parties, and starts the clients.
    pub(crate) async fn start(environment: PolicyEnvironment) -> anyhow::Result<Self> {
        let connection = Box::pin(PolicyConnection::open(environment)).await?;
        let (mut tasks, mut traders) = (JoinSet::new(), Vec::new());
        let owners = [(); 2].map(|()| PolicyOwner::new(&connection));
        for owner in &owners {
            let opened = timeout(START_TIMEOUT, Box::pin(Trader::open(&connection, owner))).await;
            traders.push(opened.context("funding a party timed out")??);
        }
        for (number, owner) in owners.into_iter().enumerate() {
            let (trader, other) = (&traders[number], &traders[1 - number]);
            tasks.spawn(trader.clone().keep_paying(format!("P{number}"), other.clone()));
            tasks.spawn(keep_rotating(Arc::clone(&connection), owner, 0));
        }
        tasks.spawn(traders[0].clone().keep_swapping(traders[1].clone()));
        tasks.spawn(keep_rotating(Arc::clone(&connection), PolicyOwner::new(&connection), 300));
        tasks.spawn(keep_trying_old_keys(Arc::clone(&connection)));
        Ok(Self { connection, tasks })
    }

    /// Checks that every client completes its work. Call it once the faults have ended.
    pub(crate) async fn finish(&mut self, findings: &mut CheckResults) {
        self.connection.is_stopping.store(true, Ordering::Relaxed);
        findings.count_checks(Property::Recovery, self.tasks.len());
        let joined = async {
            while let Some(result) = self.tasks.join_next().await {
                if let Err(panic) = result {
                    findings.record_violation(
                        Property::NoUnexpectedExits,
                        format!("a client that rotates keys failed: {panic}"),
                    );
                }
            }
        };
        if timeout(RECOVERY_TIMEOUT, joined).await.is_err() {
            let message = format!(
                "requests with valid keys still fail {RECOVERY_TIMEOUT:?} after the last fault: {}",
                self.connection.describe_retries()
            );
            findings.record_violation(Property::Recovery, message);
        }
        self.tasks.shutdown().await;
        self.connection.ledger.close().await;
        self.connection.journal.ignore_responses();
    }

    /// Returns how many times each kind of workload step has completed, by label.
    pub(crate) fn tallies(&self) -> BTreeMap<&'static str, u64> {
        self.connection.tallies.lock().clone()
    }

    /// Takes the history. Call it only after reading the log, because the SDK submits in the background.
    pub(crate) fn into_history(self) -> PolicyHistory {
        self.connection.take_history()
    }
}

/// Runs random [`OwnerStep`]s until the workload stops, and then one key recovery. After each step, `owner` is replaced
/// by a new party with probability `replaced_per_mille`.
async fn keep_rotating(connection: Arc<PolicyConnection>, mut owner: PolicyOwner, replaced_per_mille: u32) {
    while let Some(&step) = connection.rng.pick(&OwnerStep::ALL).filter(|_| connection.is_running()) {
        sleep(connection.rng.duration_between(&THINK_TIME)).await;
        Box::pin(owner.run_step(step)).await;
        if connection.rng.chance(replaced_per_mille) {
            owner = PolicyOwner::new(&connection);
        }
    }
    Box::pin(owner.run_step(OwnerStep::Recover)).await;
}

/// Repeatedly sends requests signed with current or replaced keys. Prefers the newest keys, so that the requests race
/// with the rotation that replaces those keys.
async fn keep_trying_old_keys(connection: Arc<PolicyConnection>) {
    while connection.is_running() {
        sleep(connection.rng.duration_between(&THINK_TIME) / 2).await;
        let keys = {
            let used = connection.used_keys.lock();
            let skipped = if connection.rng.chance(600) { used.len().saturating_sub(4) } else { 0 };
            connection.rng.pick(&used[skipped..]).cloned()
        };
        if let Some(keys) = keys {
            connection.try_keys(&keys).await;
        }
    }
}

//! Subscribers and historical reads that run concurrently with the load of an endurance run.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bench::report::LatencyPercentiles;
use client::{Client, Consistency, Watch};
use futures::{StreamExt, TryStreamExt, stream};
use ledger::{Party, TransactionId};
use rand::seq::IndexedRandom;
use serde::Serialize;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};

/// The maximum number of historical reads in flight. Below this limit, reads start on schedule.
const READS_IN_FLIGHT_MAX: usize = 256;

#[derive(Debug, Clone, Copy)]
pub(crate) struct ReadLoadOptions {
    /// How long the load runs with readers. Zero skips this phase.
    pub(crate) duration: Duration,
    pub(crate) subscriber_count: usize,
    pub(crate) reads_per_second: u32,
}

#[derive(Debug, Serialize)]
pub(super) struct ReaderReport {
    pub(super) subscribers: usize,
    /// The number of updates that subscribers received, excluding progress reports.
    pub(super) updates: u64,
    pub(super) reads: u64,
    /// The settlement latency while the readers ran, with one entry per reporting interval.
    pub(super) latency_ms: Vec<LatencyPercentiles>,
}

/// The running subscriber and reader tasks. A task exits only if it fails.
pub(super) struct ReaderTasks {
    tasks: JoinSet<anyhow::Result<()>>,
    subscriber_count: usize,
    update_count: Arc<AtomicU64>,
    read_count: Arc<AtomicU64>,
}

impl ReaderTasks {
    /// Starts the subscriber and reader tasks. Each subscriber watches one of `parties`, and each read looks up a
    /// random transaction from `history`.
    pub(super) async fn start(
        plan: ReadLoadOptions,
        clients: Vec<Client>,
        parties: &[Party],
        history: Vec<TransactionId>,
    ) -> anyhow::Result<Self> {
        let mut readers = Self {
            tasks: JoinSet::new(),
            subscriber_count: plan.subscriber_count,
            update_count: Arc::default(),
            read_count: Arc::default(),
        };
        for (number, client) in (0..plan.subscriber_count).zip(clients.iter().cycle()) {
            // Spread the subscribers evenly over the parties. Adjacent parties trade one after another, so watching
            // them would deliver the updates in bursts.
            let watch =
                Watch { parties: vec![parties[number * parties.len() / plan.subscriber_count]], ..Watch::default() };
            let (mut updates, count) = (client.updates(&watch).await?, Arc::clone(&readers.update_count));
            readers.tasks.spawn(async move {
                while let Some(update) = updates.try_next().await.context("a subscription failed")? {
                    count.fetch_add(u64::from(update.created.len() + update.proposals.len() > 0), Ordering::Relaxed);
                }
                bail!("a node closed a subscription")
            });
        }
        if let Some(interval) = Duration::from_secs(1).checked_div(plan.reads_per_second) {
            readers.tasks.spawn(read_history(clients, history, interval, Arc::clone(&readers.read_count)));
        }
        Ok(readers)
    }

    pub(super) fn stop(mut self, latency_ms: Vec<LatencyPercentiles>) -> anyhow::Result<ReaderReport> {
        self.tasks.try_join_next().transpose()?.transpose()?;
        let [updates, reads] = [self.update_count, self.read_count].map(|count| count.load(Ordering::Relaxed));
        Ok(ReaderReport { subscribers: self.subscriber_count, updates, reads, latency_ms })
    }
}

async fn read_history(
    clients: Vec<Client>,
    history: Vec<TransactionId>,
    interval: Duration,
    count: Arc<AtomicU64>,
) -> anyhow::Result<()> {
    let (started_at, clients, history, count) = (Instant::now(), &clients, &history, &count);
    let read = |number: u32| async move {
        sleep_until(started_at + interval * number).await;
        let id = *history.choose(&mut rand::rng()).context("there is no history to read: raise --fill-mb")?;
        let client = &clients[usize::try_from(number)? % clients.len()];
        let status = client.transaction(&id, Consistency::Local, false).await?;
        ensure!(status.sequenced.is_some(), "a node did not find the committed transaction {id}");
        count.fetch_add(1, Ordering::Relaxed);
        Ok(())
    };
    stream::iter(0..).map(Ok).try_for_each_concurrent(READS_IN_FLIGHT_MAX, read).await
}

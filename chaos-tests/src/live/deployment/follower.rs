//! Copies a node's log while the workloads run, because a pruned ledger may no longer have it afterwards.
//!
//! After every reconnection, [`LogFollower`] reads the last copied batch again. That batch's head contains a hash of
//! all earlier outcomes, so comparing it detects any rollback. After a rollback, the copy is discarded and the node's
//! log is read again.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use client::{Access, Consistency, Watch};
use futures::StreamExt;
use ledger::{Contract, Head};
use proto::Problem;
use proto::convert::Update;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::{RETRY_INTERVAL, connect};
use crate::check::Property;
use crate::live::clients::ClientContext;
use crate::live::read_back::{self, ReportedLog};

/// How long a node's update stream may be idle before [`LogFollower`] reconnects.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The copied part of a node's log.
#[derive(Debug, Default)]
pub(super) struct CopiedLog {
    /// The copied batches, with only the outcomes of this run's transactions. There are gaps where the node pruned
    /// batches before they were copied.
    pub(super) batches: ReportedLog,
    /// The first batch in which an external client changed the holdings of this run's parties. The reference model
    /// cannot replay that change.
    pub(super) first_interfering_batch: Option<u64>,
}

/// Continuously copies one node's log and detects rollbacks.
pub(super) struct LogFollower {
    pub(super) address: String,
    access: Access,
    context: Arc<ClientContext>,
    first_batch: u64,
    log: watch::Sender<CopiedLog>,
}

impl LogFollower {
    pub(super) fn new(context: &Arc<ClientContext>, access: &Access, address: &str, first_batch: u64) -> Self {
        let (access, context) = (access.only(address), Arc::clone(context));
        Self { address: address.to_owned(), access, context, first_batch, log: watch::Sender::default() }
    }

    /// Copies the node's log, reconnecting as needed, until the task is aborted.
    pub(super) async fn run(self: Arc<Self>) {
        let mut earliest = self.first_batch;
        loop {
            let Err(fault) = self.follow(earliest).await else {
                earliest = self.first_batch;
                continue;
            };
            match fault.downcast_ref::<Problem>().and_then(|problem| problem.earliest_batch) {
                Some(retained) if retained > earliest => earliest = retained,
                Some(_) | None => {
                    earliest = self.first_batch;
                    sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// Waits until the copied log includes every batch that the node had committed at the time of this call.
    pub(super) async fn catch_up(&self, wait: Duration) -> anyhow::Result<()> {
        let target = connect(&self.access)?.position(Consistency::Linearizable).await?;
        let has_target = |log: &CopiedLog| {
            let reached = log.batches.get(log.batches.partition_point(|(head, ..)| head.batch < target.batch));
            reached.is_some_and(|(head, ..)| *head == target || head.batch > target.batch)
        };
        // If the node was rolled back to before the check started, there is nothing to copy.
        let is_complete =
            |log: &CopiedLog| if target.batch < self.first_batch { log.batches.is_empty() } else { has_target(log) };
        let mut log = self.log.subscribe();
        let waited = timeout(wait, log.wait_for(is_complete)).await;
        drop(waited.with_context(|| format!("batch {} did not arrive", target.batch))??);
        Ok(())
    }

    pub(super) fn take_log(&self) -> CopiedLog {
        self.log.send_replace(CopiedLog::default())
    }

    /// Copies batches until the connection fails. Returns `Ok` after it has reported a rollback.
    async fn follow(&self, earliest: u64) -> anyhow::Result<()> {
        // Create a new client each time, because an existing client would refuse a cluster that was restored from a
        // backup.
        let node = connect(&self.access)?;
        let last = self.log.borrow().batches.last().map(|(head, ..)| *head);
        let newest = node.position(Consistency::Linearizable).await?;
        if let Some(last) = last.filter(|last| last.batch > newest.batch) {
            self.report_rollback(&last, &format!("its log later ended at batch {}", newest.batch));
            return Ok(());
        }
        let from_batch = last.map_or(0, |last| last.batch).max(earliest);
        let mut updates = node.updates(&Watch { from_batch, parties: Vec::new(), with_records: true }).await?;
        for expected in from_batch.. {
            let update = timeout(STREAM_IDLE_TIMEOUT, updates.next()).await?.context("the stream ended")??;
            ensure!(update.head.batch == expected, "the stream skipped batch {expected}");
            match last.filter(|last| last.batch == expected) {
                Some(last) if last == update.head => {}
                Some(last) => {
                    self.report_rollback(&last, "that batch later had different contents");
                    break;
                }
                None => {
                    let change = if update.records.is_empty() {
                        read_back::fetch_configuration_change(&node, expected).await?
                    } else {
                        None
                    };
                    let interference = self.has_interference(&update).then_some(expected);
                    let own_records =
                        update.records.iter().filter(|record| self.context.has_submitted(&record.transaction));
                    let batch = (update.head, own_records.cloned().collect(), change);
                    self.log.send_modify(|log| {
                        log.batches.push(batch);
                        log.first_interfering_batch = log.first_interfering_batch.or(interference);
                    });
                }
            }
        }
        Ok(())
    }

    fn report_rollback(&self, last: &Head, evidence: &str) {
        let discarded = self.take_log().batches;
        let transactions = read_back::describe_transactions(discarded.last().map_or(&[], |(_, records, _)| records));
        let message = format!(
            "{} had committed batch {} with {transactions}, but {evidence}. Its disk may have been rolled back",
            self.address, last.batch
        );
        self.context.record_violation(Property::AppendOnly, message);
    }

    /// Returns whether another client paid one of this run's parties or refunded an expired allocation, which any
    /// client may do. Spending any other output requires this run's keys, and is reported as a violation.
    fn has_interference(&self, update: &Update) -> bool {
        let is_own = |transaction| self.context.has_submitted(transaction);
        let mut found = update.created.iter().any(|output| {
            !is_own(&output.origin.transaction) && self.context.market.key_of(&output.contract.holder()).is_some()
        });
        for consumed in update.consumed.iter().filter(|consumed| is_own(&consumed.output.origin.transaction)) {
            let spender = update.records.iter().find(|record| record.sequence == consumed.spender);
            let Some(spender) = spender.filter(|spender| !is_own(&spender.transaction)) else { continue };
            found = true;
            if !matches!(consumed.output.contract, Contract::Allocation(locked) if locked.expires_at <= spender.log_time)
            {
                let message = format!(
                    "{} spends the output {} of this run, which did not submit it",
                    spender.transaction, consumed.output.id
                );
                self.context.record_violation(Property::Authority, message);
            }
        }
        found
    }
}

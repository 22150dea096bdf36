//! Upkeep: reading the ledger for changes by others, merging and rebalancing positions, returning expired allocations.

use std::collections::BTreeSet;
use std::sync::Arc;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use proto::Problem;
use tokio::time::Instant;

use super::super::attempt::{Draft, EXPIRED_MAX};
use super::super::drawing::{Drawing, Drawn, Queue};
use super::super::funds::{Funds, Stock, quantity_of, sum};
use super::{Engine, HoldingsTask, Merging, Purpose};

impl Engine {
    pub(super) fn launch_upkeep(&mut self, drawn: Drawn) {
        let Some(asset) = drawn.claim.first().map(|output| output.contract.asset()) else { return };
        // a single position needs no merging, and upkeep that failed would fail again until the ledger has been read
        if (drawn.claim.len() > 1 || !drawn.pieces.is_empty())
            && !self.left_alone.contains(&asset)
            && self.upkeep.insert(asset)
        {
            self.launch(Purpose::Upkeep(asset), Vec::new(), drawn);
        }
    }

    /// Merges and rebalances these assets if necessary. Uses only free positions, so requests do not wait for it.
    pub(super) fn keep_in_order(&mut self, assets: &BTreeSet<AssetType>) {
        for asset in assets {
            self.stir(*asset);
            if self.upkeep.contains(asset) || self.left_alone.contains(asset) {
                continue;
            }
            let drawn = {
                let funds = self.funds.lock();
                self.upkeep_of(&funds, asset, &funds.stock(asset))
            };
            if let Some(drawn) = drawn {
                self.launch_upkeep(drawn);
            }
        }
    }

    pub(super) fn upkeep_of(&self, funds: &Funds, asset: &AssetType, stock: &Stock) -> Option<Drawn> {
        if let Some(Merging { at, keep }) = self.options.merging
            && stock.free_positions >= at
        {
            let count = stock.free_positions.saturating_sub(keep).min(self.limits.inputs_max);
            let claim: Vec<LiveOutput> = funds.free(asset).take(count).copied().collect();
            let total = claim.iter().map(quantity_of).fold(Quantity::ZERO, sum);
            let grants = if total.is_negative() { vec![funds.grant(asset)?] } else { Vec::new() };
            return Some(Drawn { claim, grants, ..Drawn::default() });
        }
        match &self.drawing {
            Drawing::Sized(pool) => {
                let remainder = self.lines.get(&(Some(*asset), Queue::Remainder));
                let idle = remainder.is_none_or(|line| line.open == 0 && line.waiting.is_empty());
                if idle { pool.rebalance(funds, asset, self.limits.inputs_max) } else { None }
            }
            Drawing::Everything | Drawing::Unclaimed | Drawing::Shards { .. } | Drawing::Bookkeeping => None,
        }
    }

    pub(super) fn begin_reading(&mut self) {
        if self.reading.is_some() {
            return;
        }
        self.refresh_at = Instant::now() + self.options.refresh_every;
        self.funds.lock().begin_reading();
        let sender = Arc::clone(&self.sender);
        self.reading_begun = Instant::now();
        self.reading = Some(seams::tasks::spawn(async move { sender.read_ledger().await }));
    }

    pub(super) fn take_reading(&mut self, live: Result<Vec<LiveOutput>, Problem>) {
        self.reading = None;
        match live {
            Ok(live) => {
                self.read_at = self.reading_begun;
                self.unread = None;
                self.learn(&live);
            }
            Err(problem) => {
                tracing::debug!(%problem, "the party's outputs could not be read");
                self.funds.lock().abandon_reading();
                self.unread = Some(problem);
                self.refresh_at = Instant::now() + self.sender.client.jittered_pause(3);
            }
        }
    }

    pub(super) fn return_expired(&mut self, expired: Vec<LiveOutput>) {
        self.returning.extend(expired.iter().map(|output| output.id));
        self.fly(Purpose::Return, Draft { expired, ..Draft::default() });
    }

    /// Applies a reading of the ledger, and returns expired allocations.
    pub(super) fn learn(&mut self, live: &[LiveOutput]) {
        self.funds.lock().end_reading(live);
        self.left_alone.clear();
        let mut expired = self.sender.expired_of(live);
        expired.retain(|output| !self.returning.contains(&output.id));
        for some in expired.chunks(EXPIRED_MAX) {
            self.return_expired(some.to_vec());
        }
        self.stir_all();
        let assets = self.funds.stocks().into_keys().collect();
        self.keep_in_order(&assets);
    }
}

/// Waits for the reading in progress to end; for ever if there is none.
pub(super) async fn read_end(reading: &mut Option<HoldingsTask>) -> Result<Vec<LiveOutput>, Problem> {
    match reading {
        Some(reading) => reading
            .await
            .unwrap_or_else(|_aborted| Err(Problem::new(proto::ProblemKind::Cancelled, "the reading was stopped"))),
        None => std::future::pending().await,
    }
}

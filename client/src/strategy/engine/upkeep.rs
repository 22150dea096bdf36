//! Upkeep: reading the ledger for changes by others, merging and rebalancing positions, returning expired allocations.

use std::collections::BTreeSet;
use std::sync::Arc;

use ledger::view::LiveOutput;
use ledger::{AssetType, Quantity};
use proto::Problem;
use tokio::time::Instant;

use super::super::attempt::Draft;
use super::super::funds::{Funds, Stock, quantity_of, sum};
use super::super::request::QueueKind;
use super::super::selection::{Selection, Selector};
use super::{Engine, HoldingsTask, Merging, Purpose};

impl Engine {
    pub(super) fn launch_upkeep(&mut self, selection: Selection) {
        let Some(asset) = selection.claim.first().map(|output| output.contract.asset()) else { return };
        // a single position needs no merging, and upkeep that failed would fail again until the ledger has been read
        if (selection.claim.len() > 1 || !selection.pieces.is_empty())
            && !self.upkeep_suspended.contains(&asset)
            && self.upkeep.insert(asset)
        {
            self.launch(Purpose::Upkeep(asset), Vec::new(), selection);
        }
    }

    /// Merges and rebalances these assets if necessary. Uses only free positions, so requests do not wait for it.
    pub(super) fn run_upkeep(&mut self, assets: &BTreeSet<AssetType>) {
        for asset in assets {
            self.mark_dirty(*asset);
            if self.upkeep.contains(asset) || self.upkeep_suspended.contains(asset) {
                continue;
            }
            let selection = {
                let funds = self.funds.lock();
                self.upkeep_of(&funds, asset, &funds.stock(asset))
            };
            if let Some(selection) = selection {
                self.launch_upkeep(selection);
            }
        }
    }

    pub(super) fn upkeep_of(&self, funds: &Funds, asset: &AssetType, stock: &Stock) -> Option<Selection> {
        if let Some(Merging { at, keep }) = self.options.merging
            && stock.free_positions >= at
            && !self.awaits_pieces(asset)
        {
            let count = stock.free_positions.saturating_sub(keep).min(self.limits.inputs_max);
            let claim: Vec<LiveOutput> = funds.free(asset).take(count).copied().collect();
            let total = claim.iter().map(quantity_of).fold(Quantity::ZERO, sum);
            let grants = if total.is_negative() { vec![funds.grant(asset)?] } else { Vec::new() };
            return Some(Selection { claim, grants, ..Selection::default() });
        }
        match &self.selector {
            Selector::Sized(pool) => {
                let remainder = self.queues.get(&(Some(*asset), QueueKind::Remainder));
                let idle = remainder.is_none_or(|queue| queue.open == 0 && queue.waiting.is_empty());
                if idle { pool.rebalance(funds, asset, self.limits.inputs_max) } else { None }
            }
            Selector::Everything | Selector::Unclaimed | Selector::Shards { .. } | Selector::Bookkeeping => None,
        }
    }

    pub(super) fn begin_refresh(&mut self) {
        if self.refresh.is_some() {
            return;
        }
        self.next_refresh_at = Instant::now() + self.options.refresh_every;
        self.funds.lock().begin_refresh();
        let sender = Arc::clone(&self.sender);
        self.refresh_started_at = Instant::now();
        self.refresh = Some(seams::tasks::spawn(async move { sender.read_ledger().await }));
    }

    pub(super) fn finish_refresh(&mut self, live: Result<Vec<LiveOutput>, Problem>) {
        self.refresh = None;
        match live {
            Ok(live) => {
                self.holdings_as_of = self.refresh_started_at;
                self.refresh_error = None;
                self.apply_holdings(&live);
            }
            Err(problem) => {
                tracing::debug!(%problem, "the party's outputs could not be read");
                self.funds.lock().abandon_refresh();
                self.refresh_error = Some(problem);
                self.next_refresh_at = Instant::now() + self.sender.client.jittered_pause(3);
            }
        }
    }

    pub(super) fn return_expired(&mut self, expired: Vec<LiveOutput>) {
        self.returning.extend(expired.iter().map(|output| output.id));
        self.spawn_attempt(Purpose::Return, Draft { expired, ..Draft::default() });
    }

    /// Applies the holdings that were read from the ledger, and returns expired allocations.
    pub(super) fn apply_holdings(&mut self, live: &[LiveOutput]) {
        self.funds.lock().end_refresh(live);
        self.upkeep_suspended.clear();
        let mut expired = self.sender.expired_of(live);
        expired.retain(|output| !self.returning.contains(&output.id));
        for refund in self.sender.refunds_of(expired) {
            self.return_expired(refund);
        }
        self.mark_all_dirty();
        let assets = self.funds.stocks().into_keys().collect();
        self.run_upkeep(&assets);
    }
}

/// Waits for the refresh in progress to end; for ever if there is none.
pub(super) async fn refresh_result(refresh: &mut Option<HoldingsTask>) -> Result<Vec<LiveOutput>, Problem> {
    match refresh {
        Some(refresh) => refresh
            .await
            .unwrap_or_else(|_aborted| Err(Problem::new(proto::ProblemKind::Cancelled, "the read was cancelled"))),
        None => std::future::pending().await,
    }
}

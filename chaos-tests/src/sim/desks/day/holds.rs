//! Scenarios that test holds on instructions. Every acknowledged hold must write its own marker (an on-ledger record
//! that blocks the reference), and a release must lift only the markers that the releasing desk has seen.
//!
//! These scenarios use the same model as the [`stops`](super::stops) module, and add cluster outages, repeated requests
//! and pruning.

use std::time::Duration;

use desk_engine::{QueuedAction, QueuedChange, QueuedRequest, QueuedState};
use ledger::entry::{ConfigurationChange, KEEP_HISTORY_MS_MIN};
use ledger::setting::Setting;
use state::LedgerState;
use tokio::time::sleep;

use super::shared_keys::{SharedKeyDesks, SubmissionRoute, caller_for_token};
use super::users::{AUTHOR_TOKENS, RETRY_PAUSE};
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::orders::Trader;

/// The reference retention period. It is long enough for a scenario to act after history is pruned but before
/// references are.
const REFERENCE_RETENTION_MS: u64 = 4 * KEEP_HISTORY_MS_MIN;
/// The routes by which a hold can reach a desk. `None` stands for an explicit hold request.
const HOLD_ROUTES: [Option<SubmissionRoute>; 4] =
    [Some(SubmissionRoute::Queued), Some(SubmissionRoute::QueuedFile), Some(SubmissionRoute::ImmediateFile), None];

impl SharedKeyDesks {
    /// Checks that a delayed release does not lift a later hold. The second desk accepts a release during a cluster
    /// outage and crashes, and the hold is then repeated at the first desk.
    pub(super) async fn repeat_hold_after_outage(&self, payment: &QueuedRequest) {
        let route = self.pick(&HOLD_ROUTES);
        if route != Some(SubmissionRoute::Queued) {
            self.queue(0, payment).await;
        }
        self.place_hold(0, route, payment).await;
        self.queue(1, payment).await;
        self.fund(Trader::Alice, &payment.reference, 100).await;

        let cluster = self.venue.with_current_incarnation(|incarnation| incarnation.cluster.clone());
        cluster.nodes().into_iter().for_each(|node| _ = cluster.crash(node));
        self.change_instruction(1, AUTHOR_TOKENS[0], payment, QueuedChange::Release).await;
        self.desks[1].crash();
        for node in cluster.nodes() {
            cluster.start(node).await;
        }
        self.fund(Trader::Carol, &payment.reference, 1).await;
        sleep(Duration::from_millis(self.rng.between(0..=5_000))).await;

        let route = if self.rng.chance(500) { route } else { self.pick(&HOLD_ROUTES) };
        if matches!(route, Some(SubmissionRoute::Queued | SubmissionRoute::QueuedFile)) && self.rng.chance(400) {
            self.restart(0, DeskHost::lose_disk).await;
        }
        self.place_hold(0, route, payment).await;
        self.restart(1, |_crash| {}).await;
        self.expect_unsettled(payment, "after a repeated hold").await;
        self.world.tally("a repeated hold outlasts an earlier release");
        self.release_and_expect_settled(self.pick(&[0, 1]), payment).await;
    }

    /// Checks that a hold at the second desk blocks a sale that the first desk offered before crashing, even if the
    /// sale is resubmitted without the hold.
    pub(super) async fn hold_offered_sale(&self, payment: &QueuedRequest) {
        let mut assets = [payment.clone(), self.new_payment().await];
        // Sort the assets, because the desk treats the asset whose symbol sorts last as the cash.
        assets.sort_by(|left, right| left.reference.cmp(&right.reference));
        let [security, cash] = assets;
        let sale =
            &QueuedRequest { action: QueuedAction::Trade, receive: Some(cash.deliver.clone()), ..security.clone() };
        let purchase = &QueuedRequest {
            action: QueuedAction::Trade,
            party: "bob".to_owned(),
            counterparty: Some("alice".to_owned()),
            receive: Some(security.deliver),
            ..cash
        };
        self.fund(Trader::Alice, &sale.reference, 100).await;
        self.fund(Trader::Bob, &purchase.reference, 100).await;
        while self.send(0, SubmissionRoute::Queued, sale).await.is_none_or(|view| view.state != QueuedState::Unmatched)
        {
            sleep(RETRY_PAUSE).await;
        }
        self.desks[0].crash();
        self.place_hold(
            1,
            Some(self.pick(&[SubmissionRoute::Queued, SubmissionRoute::QueuedFile, SubmissionRoute::QueuedFile])),
            sale,
        )
        .await;
        self.send(1, SubmissionRoute::Queued, sale).await;

        let buyer = DeskHost::new(&self.world, &self.venue, "twin-buyer", &[Trader::Bob]);
        buyer.start().await;
        let buy = |purchase| {
            buyer.call(|engine| async move {
                engine.instruction_service().enqueue(&caller_for_token(AUTHOR_TOKENS[0]), purchase).await
            })
        };
        while !matches!(buy(purchase.clone()).await, Some(Ok(_))) {
            sleep(RETRY_PAUSE).await;
        }
        self.expect_unsettled(purchase, "after a hold on another desk's offer").await;
        self.world.tally("a hold binds a sale that another desk has offered");
        self.change_instruction(1, AUTHOR_TOKENS[0], sale, QueuedChange::Release).await;
        self.expect_settled(&purchase.reference, "after its stop was lifted").await;
        buyer.crash();
        self.restart(0, |_crash| {}).await;
    }

    /// Checks that a hold or cancellation still blocks a payment after the ledger has pruned the payment's earlier
    /// markers (its on-ledger hold records) and the second desk has lost its journal.
    pub(super) async fn hold_after_pruning(&self, payment: &QueuedRequest) {
        let (history_ms, references_ms) = (Some(KEEP_HISTORY_MS_MIN), Some(REFERENCE_RETENTION_MS));
        let is_set = |state: &LedgerState| {
            (state.configuration().keep_history_ms, state.reference_retention_ms()) == (history_ms, references_ms)
        };
        while !self
            .venue
            .with_current_incarnation(|incarnation| incarnation.cluster.replicas())
            .iter()
            .any(|(_, replica)| is_set(replica.state()))
        {
            self.venue.configure(ConfigurationChange::KeepHistory(history_ms)).await;
            self.venue.configure(Setting::KeepReferences(references_ms).change()).await;
            sleep(RETRY_PAUSE).await;
        }
        self.desks[1].crash();
        self.queue(0, payment).await;
        let is_cancelled = self.rng.chance(250);
        for _ in 0..self.rng.between(1..=3) {
            self.place_hold(0, None, payment).await;
            self.change_instruction(
                0,
                AUTHOR_TOKENS[0],
                payment,
                if is_cancelled { QueuedChange::Cancel } else { QueuedChange::Release },
            )
            .await;
            if is_cancelled {
                break;
            }
        }
        self.wait_until_pruned(payment, |state| state.head_and_pruned_references().1.map_or(0, |it| it.before_batch))
            .await;

        let holder = usize::from(!is_cancelled && self.rng.chance(350));
        if holder == 1 {
            // The second desk finds no hold record on the ledger, so its hold reuses the sequence number of a pruned
            // record that the first desk still stores.
            self.restart(1, DeskHost::lose_disk).await;
            self.place_hold(1, Some(SubmissionRoute::Queued), payment).await;
        } else {
            let stop = if is_cancelled { QueuedChange::Cancel } else { QueuedChange::Hold };
            while self
                .change_instruction(0, AUTHOR_TOKENS[0], payment, stop.clone())
                .await
                .is_none_or(|view| view.local_only)
            {
                sleep(RETRY_PAUSE).await;
            }
            if self.rng.chance(500) {
                self.wait_until_pruned(payment, LedgerState::earliest_batch).await;
            }
            self.restart(1, DeskHost::lose_disk).await;
        }
        self.fund(Trader::Alice, &payment.reference, 100).await;
        self.send(1 - holder, self.pick(&SubmissionRoute::ALL), payment).await;
        self.expect_unsettled(payment, "after its first markers were pruned").await;
        self.world.tally("a marker binds after earlier ones were pruned");
        if !is_cancelled {
            self.queue(1 - holder, payment).await;
            self.release_and_expect_settled(1 - holder, payment).await;
        }
    }

    /// Submits transactions to advance log time until every replica has pruned the batches committed before this call.
    async fn wait_until_pruned(&self, payment: &QueuedRequest, first_batch: fn(&LedgerState) -> u64) {
        let (batch, cluster) = (
            self.venue.current_history_point().batch,
            self.venue.with_current_incarnation(|incarnation| incarnation.cluster.clone()),
        );
        while cluster.replicas().iter().any(|(_, replica)| first_batch(replica.state()) <= batch) {
            sleep(Duration::from_secs(2)).await;
            self.fund(Trader::Carol, &payment.reference, 1).await;
        }
    }

    /// Requests a hold on `payment` repeatedly, until the desk confirms that the hold is recorded on the ledger.
    async fn place_hold(&self, desk: usize, route: Option<SubmissionRoute>, payment: &QueuedRequest) {
        loop {
            let view = match route {
                None => self.change_instruction(desk, AUTHOR_TOKENS[0], payment, QueuedChange::Hold).await,
                Some(route @ (SubmissionRoute::Queued | SubmissionRoute::Immediate)) => {
                    self.send(desk, route, &QueuedRequest { hold: true, ..payment.clone() }).await
                }
                Some(route @ (SubmissionRoute::QueuedFile | SubmissionRoute::ImmediateFile)) => {
                    match self.send_row_for_report(desk, route, payment, "hold").await.filter(|it| it.error.is_none()) {
                        // A desk that accepts a queued file has recorded the file's holds on the ledger, even if the
                        // line report omits the instruction.
                        Some(report) if report.instruction.is_none() && route == SubmissionRoute::QueuedFile => return,
                        report => report.and_then(|report| report.instruction).map(|view| *view),
                    }
                }
            };
            if view.is_some_and(|view| view.state == QueuedState::OnHold && !view.local_only) {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    async fn release_and_expect_settled(&self, desk: usize, payment: &QueuedRequest) {
        self.change_instruction(desk, AUTHOR_TOKENS[0], payment, QueuedChange::Release).await;
        self.expect_settled(&payment.reference, "after its stop was lifted").await;
    }
}

//! The second phase of a settlement day simulation. It blocks payments at one desk, for example with a hold, and then
//! tries to settle them by every other route.
//!
//! Each scenario has its own asset and reference. All scenarios check one invariant: once a desk confirms that the
//! block is recorded on the ledger, the payment does not settle until the block is lifted, and then it settles exactly
//! once.

use std::time::Duration;

use desk_engine::{
    Amendment, DaySettings, INSTRUCTIONS_FILE, QueuedAction, QueuedChange, QueuedRequest, QueuedState, QueuedView,
};
use futures::future::join_all;
use ledger::AssetType;
use tokio::time::{sleep, timeout};

use super::requests::CalendarDay;
use super::shared_keys::{SharedKeyDesks, SubmissionRoute, caller_for_token, format_amount};
use super::users::{ADMINISTRATOR_TOKEN, APPROVER_TOKEN, AUTHOR_TOKENS, RETRY_PAUSE};
use crate::check::Property;
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::orders::{Trader, asset};
use crate::sim::desks::run::RECOVERY_TIMEOUT;

const SCENARIO_COUNT: usize = 4;
/// The time within which a payment settles if nothing stops it.
const SETTLEMENT_TIME: Duration = Duration::from_millis(1_200);
const DAY_MILLIS: i64 = 86_400_000;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PaymentStopKind {
    Hold,
    Cancellation,
    CancellationByFile,
    Amendment,
    MissingApproval,
    UnseenAmendment,
}

impl SharedKeyDesks {
    pub(super) async fn run_stopped_payment_scenarios(self, has_faults: bool) {
        let scenarios = async {
            for desk in &self.desks {
                desk.start().await;
            }
            for scenario in (1..=SCENARIO_COUNT).take_while(|_| self.world.first_violation_at().is_none()) {
                let payment = &self.new_payment().await;
                match self.rng.between(0..=14) {
                    // Restore the ledger only in the last scenario, because a restore leaves a single-node cluster.
                    0..=3 if has_faults && scenario == SCENARIO_COUNT => Box::pin(self.restore_ledger(payment)).await,
                    // Enable pruning only in the last scenario, because the other scenarios need the ledger to retain
                    // old references.
                    4..=7 if has_faults && scenario == SCENARIO_COUNT => {
                        Box::pin(self.hold_after_pruning(payment)).await
                    }
                    0..=5 => Box::pin(self.stop_and_retry(payment, has_faults)).await,
                    6 => Box::pin(self.retry_at_stalled_desk(payment)).await,
                    7 => Box::pin(self.hold_in_flight_payment(payment)).await,
                    8 => Box::pin(self.skew_clock(payment)).await,
                    9 => Box::pin(self.split_payment(payment)).await,
                    10 => Box::pin(self.lose_settings(payment)).await,
                    11 | 12 if has_faults => Box::pin(self.repeat_hold_after_outage(payment)).await,
                    13 => Box::pin(self.hold_offered_sale(payment)).await,
                    _ => Box::pin(self.fund_legs_separately(payment)).await,
                }
            }
        };
        let has_ended = timeout(RECOVERY_TIMEOUT * 2, Box::pin(scenarios)).await.is_ok();
        self.check(Property::Recovery, has_ended, || "a scene with two desks does not end".to_owned());
        self.desks.iter().for_each(|desk| _ = desk.crash());
    }

    async fn stop_and_retry(&self, payment: &QueuedRequest, has_faults: bool) {
        use PaymentStopKind::{Amendment, Cancellation, CancellationByFile, Hold, MissingApproval, UnseenAmendment};
        let kind =
            self.pick(&[Hold, Hold, Cancellation, CancellationByFile, Amendment, MissingApproval, UnseenAmendment]);
        self.queue_and_stop(payment, kind).await;
        if has_faults {
            let faults: [fn(&DeskHost); 6] = [
                |_crash| {},
                DeskHost::roll_back_disk,
                DeskHost::roll_back_disk,
                DeskHost::lose_disk,
                DeskHost::request_new_journal,
                |desk| desk.lose_file(INSTRUCTIONS_FILE),
            ];
            self.restart(0, self.pick(&faults)).await;
        }
        self.retry_at_both_desks(payment).await;
        let desk = self.pick(&[0, 1]);
        self.queue(desk, payment).await;
        self.change_instruction(desk, AUTHOR_TOKENS[1], payment, QueuedChange::Release).await;
        self.expect_unsettled(payment, &format!("after {kind:?}")).await;
        match kind {
            Hold | Cancellation | CancellationByFile | MissingApproval if self.rng.chance(400) => {
                return self.bypass_desks(desk, payment).await;
            }
            Cancellation | CancellationByFile => return,
            Hold => drop(self.change_instruction(desk, ADMINISTRATOR_TOKEN, payment, QueuedChange::Release).await),
            Amendment | MissingApproval | UnseenAmendment => {
                if kind != MissingApproval {
                    self.change_instruction(desk, AUTHOR_TOKENS[0], payment, amount_increase(payment)).await;
                }
                self.read_as_approver(desk, payment).await;
                self.change_instruction(desk, APPROVER_TOKEN, payment, QueuedChange::Approve).await;
                self.fund(Trader::Alice, &payment.reference, 100).await;
            }
        }
        self.expect_settled(&payment.reference, "after its stop was lifted").await;
    }

    /// Queues an unfunded payment at the first desk, saves a copy of the desk's disk, and blocks the payment as `kind`
    /// specifies. Returns once the block is recorded on the ledger.
    pub(super) async fn queue_and_stop(&self, payment: &QueuedRequest, kind: PaymentStopKind) {
        if matches!(kind, PaymentStopKind::MissingApproval | PaymentStopKind::UnseenAmendment) {
            self.configure(0, &settings_requiring_approval(payment)).await;
        }
        self.queue(0, payment).await;
        self.read_as_approver(0, payment).await;
        self.desks[0].copy_disk();
        loop {
            let view = match kind {
                PaymentStopKind::Hold => {
                    self.change_instruction(0, ADMINISTRATOR_TOKEN, payment, QueuedChange::Hold).await
                }
                PaymentStopKind::Cancellation => {
                    self.change_instruction(0, AUTHOR_TOKENS[0], payment, QueuedChange::Cancel).await
                }
                PaymentStopKind::CancellationByFile => {
                    self.send_row(0, SubmissionRoute::ImmediateFile, payment, "cancelled").await
                }
                PaymentStopKind::Amendment | PaymentStopKind::UnseenAmendment => {
                    self.change_instruction(0, AUTHOR_TOKENS[0], payment, amount_increase(payment)).await
                }
                PaymentStopKind::MissingApproval => self.send(0, SubmissionRoute::Queued, payment).await,
            };
            if view.is_some_and(|view| !view.local_only) {
                break;
            }
            sleep(RETRY_PAUSE).await;
        }
        if kind == PaymentStopKind::UnseenAmendment {
            let approved = self.change_instruction(0, APPROVER_TOKEN, payment, QueuedChange::Approve).await;
            self.check(Property::AsInstructed, approved.is_none(), || "an unseen amendment is approved".to_owned());
        }
    }

    /// Funds the original payment, and sends it again by random routes.
    pub(super) async fn retry_at_both_desks(&self, payment: &QueuedRequest) {
        self.fund(Trader::Alice, &payment.reference, 100).await;
        for desk in [1, 0, 1] {
            self.send(desk, self.pick(&SubmissionRoute::ALL), payment).await;
            drop(
                self.call(desk, |engine| async move {
                    engine
                        .instruction_service()
                        .release_holds_after_restore(&*caller_for_token(ADMINISTRATOR_TOKEN))
                        .await
                })
                .await,
            );
        }
    }

    async fn bypass_desks(&self, desk: usize, payment: &QueuedRequest) {
        let alice_asset = AssetType { issuer: Trader::Alice.party(), ..asset(&payment.reference) };
        self.issue_directly(Trader::Alice, &payment.reference, (alice_asset, Trader::Bob, 1)).await;
        sleep(SETTLEMENT_TIME).await;
        let view = self.read_as_approver(desk, payment).await;
        self.check(Property::CorrectResponses, view.as_ref().is_some_and(|view| view.exception.is_some()), || {
            format!("no exception is reported: {view:?}")
        });
        self.world.tally("a settlement despite a stop is reported");
    }

    /// Holds or cancels a payment, and then restores the ledger from an earlier backup. Checks that the desk records
    /// the hold or cancellation on the ledger again.
    async fn restore_ledger(&self, payment: &QueuedRequest) {
        let leader = self.venue.with_current_incarnation(|incarnation| incarnation.cluster.leaders().first().copied());
        if self.venue.back_up(leader.unwrap_or(1)).await.is_none() {
            return;
        }
        self.queue_and_stop(payment, self.pick(&[PaymentStopKind::Hold, PaymentStopKind::Cancellation])).await;
        self.venue.restore();
        for desk in [0, 1] {
            self.restart(desk, |_crash| {}).await;
        }
        while self.queue(0, payment).await.local_only {
            sleep(RETRY_PAUSE).await;
        }
        self.retry_at_both_desks(payment).await;
        self.expect_unsettled(payment, "after a restore of the ledger").await;
        self.world.tally("a stop outlasts a restore of the ledger");
    }

    /// Checks that a lagging desk respects a hold. The second desk acquires a lease, is suspended while the first desk
    /// holds the payment, and receives the payment as it resumes.
    async fn retry_at_stalled_desk(&self, payment: &QueuedRequest) {
        self.fund(Trader::Alice, &payment.reference, 200).await;
        self.send(1, SubmissionRoute::Immediate, &with_reference_prefix(payment, "W")).await;
        let stalled = self.desks[1].task_group().filter(seams::TaskGroup::stand_still);
        let view = self.send(0, SubmissionRoute::Queued, &QueuedRequest { hold: true, ..payment.clone() }).await;
        stalled.iter().for_each(seams::TaskGroup::go_on);
        if view.is_some_and(|view| !view.local_only) {
            self.send(1, SubmissionRoute::Immediate, payment).await;
            self.expect_unsettled(payment, "at a desk that was behind").await;
        }
    }

    async fn hold_in_flight_payment(&self, payment: &QueuedRequest) {
        self.fund(Trader::Alice, &payment.reference, 100).await;
        let stop = async {
            sleep(Duration::from_millis(self.rng.between(0..=60))).await;
            self.send(0, SubmissionRoute::Queued, &QueuedRequest { hold: true, ..payment.clone() }).await
        };
        let (_, view) = futures::join!(self.send(0, SubmissionRoute::Immediate, payment), stop);
        if view.is_some_and(|view| view.state == QueuedState::OnHold || view.exception.is_some()) {
            self.expect_unsettled(payment, "that was in flight").await;
        }
    }

    async fn skew_clock(&self, payment: &QueuedRequest) {
        self.configure(0, &DaySettings::default()).await;
        self.fund(Trader::Alice, &payment.reference, 100).await;
        let future_payment = QueuedRequest { settlement_date: Some(CalendarDay::Third.iso_date()), ..payment.clone() };
        let waiting = QueuedRequest {
            hold: true,
            last_day: Some(CalendarDay::Second.iso_date()),
            ..with_reference_prefix(payment, "W")
        };
        self.send(0, SubmissionRoute::Queued, &waiting).await;
        let shift = self.pick(&[DAY_MILLIS - 1_000, 3 * DAY_MILLIS, -DAY_MILLIS]);
        self.desks[0].shift_clock(shift);
        self.send(
            0,
            self.pick(&[SubmissionRoute::Queued, SubmissionRoute::QueuedFile, SubmissionRoute::ImmediateFile]),
            &future_payment,
        )
        .await;
        self.expect_unsettled(payment, "under a wrong clock").await;
        self.restart(0, |desk| desk.shift_clock(-shift)).await;
        let state = self.read_as_approver(0, &waiting).await.map(|view| view.state);
        self.check(Property::AsInstructed, state == Some(QueuedState::OnHold), || {
            format!("a held instruction is {state:?} after a wrong clock")
        });
    }

    async fn split_payment(&self, payment: &QueuedRequest) {
        let settings = DaySettings {
            daily_approval_above: Some(vec![format_amount(250, &payment.reference)]),
            ..DaySettings::default()
        };
        for desk in [0, 1] {
            self.configure(desk, &settings).await;
        }
        self.fund(Trader::Alice, &payment.reference, 1_000).await;
        let parts = ["A", "B", "C", "D"]
            .map(|part| QueuedRequest { reference: format!("{}-{part}", payment.reference), ..payment.clone() });
        self.send(1, self.pick(&SubmissionRoute::ALL), &parts[0]).await;
        self.expect_settled(&parts[0].reference, "below the daily threshold").await;
        sleep(SETTLEMENT_TIME).await;
        join_all(parts[1..].iter().map(|part| self.send(0, self.pick(&SubmissionRoute::ALL), part))).await;
        sleep(SETTLEMENT_TIME).await;
        let count = self.settlement_count(&payment.reference);
        self.check(Property::AsInstructed, count == 2, || {
            format!("{count} parts of 100 settle under a daily threshold of 250")
        });
    }

    async fn lose_settings(&self, payment: &QueuedRequest) {
        self.configure(0, &settings_requiring_approval(payment)).await;
        self.fund(Trader::Alice, &payment.reference, 100).await;
        for file in [INSTRUCTIONS_FILE, "settings.copy", INSTRUCTIONS_FILE] {
            self.restart(0, |desk| desk.lose_file(file)).await;
        }
        self.send(0, self.pick(&SubmissionRoute::ALL), payment).await;
        self.expect_unsettled(payment, "after the loss of a file").await;
    }

    /// Checks that a swap settles when its cash leg is funded before its securities leg, even though a later payment is
    /// waiting for the same cash.
    async fn fund_legs_separately(&self, payment: &QueuedRequest) {
        let security = self.new_payment().await;
        let swap = QueuedRequest {
            action: QueuedAction::Swap,
            counterparty: Some("carol".to_owned()),
            receive: Some(security.deliver),
            ..with_reference_prefix(payment, "S")
        };
        for request in [&swap, payment] {
            self.send(0, SubmissionRoute::Queued, request).await;
        }
        self.fund(Trader::Alice, &payment.reference, 100).await;
        sleep(SETTLEMENT_TIME).await;
        self.fund(Trader::Carol, &security.reference, 100).await;
        self.expect_settled(&swap.reference, "although both legs have arrived").await;
    }

    pub(super) async fn queue(&self, desk: usize, payment: &QueuedRequest) -> QueuedView {
        loop {
            let route = self.pick(&[SubmissionRoute::Queued, SubmissionRoute::QueuedFile]);
            if let Some(view) = self.send(desk, route, payment).await {
                self.world.tally(if route == SubmissionRoute::Queued {
                    "a request is queued at a twin"
                } else {
                    "a file is queued at a twin"
                });
                return view;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    pub(super) async fn expect_unsettled(&self, payment: &QueuedRequest, context: &str) {
        sleep(SETTLEMENT_TIME).await;
        self.check(Property::AsInstructed, self.settlement_count(&payment.reference) == 0, || {
            format!("a stopped payment settles {context}: {}", payment.reference)
        });
        self.world.tally("a stopped payment stays unsettled");
    }

    pub(super) async fn expect_settled(&self, reference: &str, context: &str) {
        for _ in (0..100).take_while(|_| self.settlement_count(reference) == 0) {
            sleep(RETRY_PAUSE).await;
        }
        self.check(Property::Recovery, self.settlement_count(reference) == 1, || {
            format!("{reference} does not settle once {context}")
        });
    }

    pub(super) fn pick<T: Copy>(&self, items: &[T]) -> T {
        *self.rng.pick(items).expect("there is a choice")
    }
}

pub(super) fn with_reference_prefix(payment: &QueuedRequest, prefix: &str) -> QueuedRequest {
    QueuedRequest { reference: format!("{prefix}{}", payment.reference), ..payment.clone() }
}

/// Returns an amendment that raises the amount above the funds that the payer will receive.
fn amount_increase(payment: &QueuedRequest) -> QueuedChange {
    QueuedChange::Amend(Box::new(Amendment {
        deliver: Some(format_amount(200, &payment.reference)),
        ..Amendment::default()
    }))
}

fn settings_requiring_approval(payment: &QueuedRequest) -> DaySettings {
    DaySettings { approval_above: Some(vec![format_amount(1, &payment.reference)]), ..DaySettings::default() }
}

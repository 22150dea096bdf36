//! Checks the firms' requests, and the responses that they receive, against the reference model (`BookingModel`).

use std::sync::Arc;

use desk_engine::{EngineError, SettlementStatus, SettlementView};
use ledger::{EventKind, Rejection};
use seams::saturating;
use seams::sync::Mutex;
use serde_json::Value;

use super::books::{Booking, BookingModel};
use super::orders::{FirmOrder, OrderStep, Trader, order_number};
use super::venue::{HistoryPoint, SettlementVenue, SimIncarnation};
use crate::check::Property;
use crate::sim::world::{Simulation, TraceEvent};

/// A single attempt to submit one step of an order.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    /// The index of this attempt among all attempts.
    index: usize,
    pub(super) order: FirmOrder,
    pub(super) step: OrderStep,
    pub(super) started_at: HistoryPoint,
    /// Whether the attempt may have changed the ledger. Becomes false when a response says that the attempt had no
    /// effect.
    may_have_effect: bool,
}

/// The JSON form of a settlement that a desk returned.
#[derive(Debug, Clone)]
pub(super) struct SettlementJson(Value);

impl SettlementJson {
    pub(super) fn from_view(view: &SettlementView) -> Self {
        Self(serde_json::to_value(view).unwrap_or_default())
    }

    pub(super) fn text_field(&self, field: &str) -> &str {
        self.0[field].as_str().unwrap_or_default()
    }

    /// Returns the payer, receiver, asset and minor units of each leg.
    pub(super) fn legs(&self) -> impl Iterator<Item = [&str; 4]> {
        let legs = self.0["legs"].as_array().into_iter().flatten();
        legs.map(|leg| {
            ["payer", "receiver", "asset", "minor_units"].map(|field| leg[field].as_str().unwrap_or_default())
        })
    }

    /// Whether the settlement carries a warning that the desk's information may be incomplete.
    pub(super) fn has_warnings(&self) -> bool {
        self.0["warnings"].as_array().is_some_and(|warnings| !warnings.is_empty())
    }

    /// Whether the settlement has the status, order number, transaction and legs of `booking`.
    pub(super) fn matches_booking(&self, booking: &Booking) -> bool {
        let name = |party| Trader::ALL.into_iter().find(|it| it.party() == party).map_or("", Trader::name).to_owned();
        let booked_legs = booking.legs.iter();
        let booked_legs = booked_legs
            .map(|leg| [name(leg.payer), name(leg.receiver), leg.asset.to_string(), leg.quantity.to_string()]);
        self.text_field("status") == booking.status().name()
            && order_number(self.text_field("reference")).is_none_or(|order| order == booking.order_number)
            && self.text_field("transaction") == booking.transaction.to_string()
            && booked_legs.eq(self.legs().map(|leg| leg.map(str::to_owned)))
    }
}

impl std::fmt::Display for SettlementJson {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [reference, status, position] = ["reference", "status", "position"].map(|field| self.text_field(field));
        let amounts: Vec<&str> = self.legs().map(|[.., minor_units]| minor_units).collect();
        write!(out, "{reference:?} {status} in batch {} at {position}, {amounts:?}", self.0["batch"])
    }
}

/// Records every attempt to submit an order, and checks each response against the model. Clones share the recorded
/// attempts.
#[derive(Debug, Clone)]
pub(super) struct ResponseAuditor {
    pub(super) world: Simulation,
    pub(super) venue: SettlementVenue,
    /// Whether the ledger prunes references together with its history, as it did before protocol 7.
    prunes_references: bool,
    attempts: Arc<Mutex<Vec<Attempt>>>,
}

impl ResponseAuditor {
    pub(super) fn new(world: &Simulation, venue: &SettlementVenue, prunes_references: bool) -> Self {
        Self { world: world.clone(), venue: venue.clone(), prunes_references, attempts: Arc::default() }
    }

    /// Counts one check of `property`, and records a violation if `holds` is false.
    pub(super) fn check(&self, property: Property, holds: bool, message: impl FnOnce() -> String) {
        self.world.count_checks(property, 1);
        if !holds {
            self.world.record_violation(property, message());
        }
    }

    pub(super) fn attempt_count(&self) -> usize {
        self.attempts.lock().len()
    }

    pub(super) fn begin_attempt(&self, order: FirmOrder, step: OrderStep, route: &str) -> Attempt {
        let started_at = self.venue.current_history_point();
        let mut attempts = self.attempts.lock();
        let attempt = Attempt { index: attempts.len(), order, step, started_at, may_have_effect: true };
        attempts.push(attempt);
        let operation = format!("{step:?} {route}, {order:?}");
        self.world.record(&TraceEvent::Invoked { client: attempt.number(), operation: &operation });
        attempt
    }

    pub(super) fn record_response(&self, attempt: &Attempt, response: &str) {
        self.world.record(&TraceEvent::Responded { client: attempt.number(), response });
    }

    /// Records that the response to `attempt` said that it had no effect.
    pub(super) fn record_no_effect(&self, attempt: &Attempt) {
        self.attempts.lock().get_mut(attempt.index).into_iter().for_each(|attempt| attempt.may_have_effect = false);
    }

    /// Checks the response to an instruction. `response` is `None` if no response arrived.
    pub(super) fn check_response(&self, attempt: &Attempt, response: Option<&Result<SettlementView, EngineError>>) {
        match response {
            Some(Ok(view)) => self.check_settlement(attempt, &SettlementJson::from_view(view)),
            Some(Err(error)) => self.check_error(attempt, error),
            None => self.record_response(attempt, "nothing"),
        }
    }

    /// Checks that the settlement returned for `attempt` matches the state of its order at some time during the call.
    pub(super) fn check_settlement(&self, attempt: &Attempt, settlement: &SettlementJson) {
        self.record_response(attempt, &settlement.to_string());
        let Attempt { order, step, started_at, .. } = attempt;
        let matches_state =
            |incarnation: &SimIncarnation, batch| self.matches_order_state(order, settlement, incarnation, batch);
        self.check(Property::CorrectResponses, self.venue.was_true_since(*started_at, matches_state), || {
            format!("{attempt} returns {settlement}; {}", self.describe_bookings(order.number))
        });
        let has_amounts = !matches!(step, OrderStep::Withdraw | OrderStep::Reject | OrderStep::Hold(_));
        let incarnations = self.venue.incarnations();
        for SimIncarnation { books, .. } in incarnations.iter().skip(started_at.incarnation) {
            let Some(booking) = books.order_bookings(order.number, u64::MAX).find(|it| settlement.matches_booking(it))
            else {
                continue;
            };
            self.check(Property::AsInstructed, !has_amounts || books.legs_match_order(&booking.legs, order), || {
                format!("{attempt} is confirmed with {settlement}")
            });
            let is_new_booking = books.last_batch > started_at.batch && booking.batch > started_at.batch;
            let moved_before = books.order_bookings(order.number, started_at.batch).any(Booking::moves_money);
            self.check(
                Property::AtMostOnce,
                !(is_new_booking && moved_before && booking.moves_money()) || settlement.has_warnings(),
                || format!("{attempt} moves money again, and its response does not warn of that: {settlement}"),
            );
        }
    }

    /// Checks that any claim that `error` makes about the ledger's state is true, and that the error does not blame the
    /// instruction for a cluster fault.
    pub(super) fn check_error(&self, attempt: &Attempt, error: &EngineError) {
        self.record_response(attempt, &error.to_string());
        if error.is_outcome_unknown() {
            return;
        }
        self.record_no_effect(attempt);
        let is_validity_too_long =
            matches!(error, EngineError::Rejected(it) if matches!(**it, Rejection::ValidityTooLong { .. }));
        self.check(Property::CorrectResponses, !is_validity_too_long, || {
            format!("{attempt} is refused for good: {error}")
        });
        if matches!(error, EngineError::Problem(_) | EngineError::TransactionNotSent(_)) {
            return;
        }
        let is_unfulfilled = |incarnation: &SimIncarnation, batch| {
            let done = incarnation
                .books
                .order_bookings(attempt.order.number, batch)
                .find(|it| attempt.is_fulfilled_by(&incarnation.books, it));
            done.is_none() || self.may_have_pruned_order(incarnation, &attempt.order)
        };
        self.check(Property::CorrectResponses, self.venue.was_true_since(attempt.started_at, is_unfulfilled), || {
            format!(
                "{attempt} was carried out before, and is told {error}; {}",
                self.describe_bookings(attempt.order.number)
            )
        });
        let is_taken = |incarnation: &SimIncarnation, batch| {
            let is_swap = matches!(attempt.step, OrderStep::Swap(_));
            incarnation.books.order_bookings(attempt.order.number, batch).any(|booking| {
                booking.uses_reference_of(attempt.order.actor(attempt.step))
                    || (is_swap && !booking.reference_owners.is_empty())
            })
        };
        let is_unproposed = |incarnation: &SimIncarnation, batch| {
            !incarnation.books.order_bookings(attempt.order.number, batch).any(|it| {
                it.kind == EventKind::Proposed
                    && it.uses_reference_of(attempt.order.party)
                    && incarnation.books.legs_match_order(&it.legs, &attempt.order)
            }) || self.may_have_pruned_order(incarnation, &attempt.order)
        };
        if matches!(error, EngineError::NotProposed(_)) {
            self.check(
                Property::CorrectResponses,
                self.venue.was_true_since(attempt.started_at, is_unproposed),
                || format!("{attempt} is told {error}; {}", self.describe_bookings(attempt.order.number)),
            );
        }
        if matches!(error, EngineError::ReferenceTaken(_)) {
            self.check(Property::CorrectResponses, self.venue.was_true_since(attempt.started_at, is_taken), || {
                format!("{attempt} has a new reference, and is told {error}")
            });
        }
    }

    /// Checks that a dry run correctly reports whether its instruction has already been executed.
    pub(super) fn check_dry_run(&self, attempt: &Attempt, is_repeat: bool) {
        let is_true = |incarnation: &SimIncarnation, batch| {
            let mut bookings = incarnation.books.order_bookings(attempt.order.number, batch);
            let done = bookings.find(|booking| attempt.is_fulfilled_by(&incarnation.books, booking));
            done.is_some() == is_repeat || self.may_have_pruned_order(incarnation, &attempt.order)
        };
        self.check(Property::CorrectResponses, self.venue.was_true_since(attempt.started_at, is_true), || {
            format!(
                "the dry run of {attempt} says `repeats: {is_repeat}`; {}",
                self.describe_bookings(attempt.order.number)
            )
        });
    }

    /// Whether the ledger may have pruned the reference of `booking`.
    pub(super) const fn may_be_pruned(&self, incarnation: &SimIncarnation, booking: &Booking) -> bool {
        self.prunes_references && booking.batch < incarnation.first_retained_batch
    }

    /// Whether `settlement` matches the state of `order` after `batch`, or has the status "unknown" because the ledger
    /// may have pruned the order's outcome.
    pub(super) fn matches_order_state(
        &self,
        order: &FirmOrder,
        settlement: &SettlementJson,
        incarnation: &SimIncarnation,
        batch: u64,
    ) -> bool {
        incarnation
            .books
            .latest_order_bookings(order.number, batch)
            .into_iter()
            .any(|booking| settlement.matches_booking(booking))
            || (settlement.text_field("status") == SettlementStatus::Unknown.name()
                && self.may_have_pruned_order(incarnation, order))
    }

    fn may_have_pruned_order(&self, incarnation: &SimIncarnation, order: &FirmOrder) -> bool {
        incarnation.books.order_bookings(order.number, u64::MAX).any(|booking| self.may_be_pruned(incarnation, booking))
    }

    /// Describes the ledger events of an order, for use in a violation message.
    pub(super) fn describe_bookings(&self, order: u64) -> String {
        let describe_incarnation = |incarnation: &SimIncarnation| {
            let events = incarnation
                .books
                .order_bookings(order, u64::MAX)
                .map(|it| format!("{} in batch {}", it.kind.name(), it.batch));
            format!("[{}] of {} batches", events.collect::<Vec<_>>().join(", "), incarnation.books.last_batch)
        };
        format!(
            "the books have {}",
            self.venue.incarnations().iter().map(describe_incarnation).collect::<Vec<_>>().join(", then ")
        )
    }

    /// Checks that every ledger event was requested with the same amounts, and that no order has moved money twice.
    pub(super) fn check_all_bookings(&self) {
        let attempts = self.attempts.lock().clone();
        for (number, incarnation) in self.venue.incarnations().iter().enumerate() {
            for event in &incarnation.books.unexplained_events {
                self.world.record_violation(Property::AsInstructed, format!("no order has {event}"));
            }
            for booking in
                incarnation.books.bookings.iter().filter(|booking| booking.batch > incarnation.restored_at_batch)
            {
                let before = HistoryPoint { incarnation: number, batch: booking.batch };
                let earlier =
                    attempts.iter().filter(|it| it.order.number == booking.order_number && it.started_at < before);
                self.check_booking(
                    incarnation,
                    booking,
                    &earlier.filter(|it| it.can_cause(booking.kind)).collect::<Vec<_>>(),
                );
            }
        }
    }

    fn check_booking(&self, incarnation: &SimIncarnation, booking: &Booking, attempts: &[&Attempt]) {
        let Booking { order_number: order, batch, kind, legs, .. } = booking;
        let description = format!("order {order} is {} in batch {batch}", kind.name());
        let is_first = |earlier: &Booking| earlier.position < booking.position && earlier.moves_money();
        let first = incarnation
            .books
            .order_bookings(*order, *batch)
            .filter(|it| is_first(it))
            .last()
            .filter(|_| booking.moves_money());
        self.check(Property::AtMostOnce, first.is_none_or(|first| self.may_be_pruned(incarnation, first)), || {
            format!("{description}, and had moved money in batch {}", first.map_or(0, |first| first.batch))
        });
        if *kind == EventKind::Expired {
            return;
        }
        let as_written: Vec<_> =
            attempts.iter().filter(|it| incarnation.books.legs_match_order(legs, &it.order)).collect();
        self.check(Property::AsInstructed, !as_written.is_empty(), || {
            let written: Vec<String> = attempts.iter().map(ToString::to_string).collect();
            format!("{description} with {legs:?}, and this was written: {written:?}")
        });
        let is_effect_allowed = as_written.is_empty() || as_written.iter().any(|attempt| attempt.may_have_effect);
        self.check(Property::CorrectResponses, is_effect_allowed, || {
            format!("{description}, although every sender was told of no effect")
        });
    }
}

impl Attempt {
    fn number(&self) -> u64 {
        saturating::to_u64(self.index)
    }

    const fn can_cause(&self, kind: EventKind) -> bool {
        matches!(
            (self.step, kind),
            (OrderStep::Pay, EventKind::Paid | EventKind::Issued)
                | (OrderStep::Propose | OrderStep::Side(_), EventKind::Proposed)
                | (OrderStep::Accept | OrderStep::Swap(_) | OrderStep::Side(_), EventKind::Settled)
                | (OrderStep::Withdraw | OrderStep::Side(_) | OrderStep::Hold(_), EventKind::Withdrawn)
                | (OrderStep::Reject, EventKind::Rejected)
        )
    }

    /// Whether `booking` completely fulfils this attempt, so that a retry must return the same settlement.
    fn is_fulfilled_by(&self, books: &BookingModel, booking: &Booking) -> bool {
        let actor = Some(self.order.actor(self.step).party());
        let (is_first, is_last) = (
            booking.reference_owners.first().copied() == actor,
            booking.reference_owners.last().copied() == actor,
        );
        // Check that the trader first used its reference for this settlement. If both sides proposed, each reference
        // belongs to that side's own proposal.
        let has_reference_of = |trader| {
            let first =
                books.order_bookings(booking.order_number, booking.batch).find(|it| it.uses_reference_of(trader));
            first.is_some_and(|first| first.is_same_settlement(booking))
        };
        let is_complete = match self.step {
            OrderStep::Pay => is_first && self.can_cause(booking.kind),
            OrderStep::Propose => is_first && (self.can_cause(booking.kind) || booking.reference_owners.len() == 2),
            OrderStep::Accept => is_last && self.can_cause(booking.kind) && has_reference_of(self.order.counterparty),
            OrderStep::Swap(_) => {
                self.can_cause(booking.kind) && self.order.parties().into_iter().all(has_reference_of)
            }
            OrderStep::Side(_) => booking.status() == SettlementStatus::Settled,
            // Never require these steps to repeat an earlier result, because they move no money and the ledger does not
            // retain a proposal's outcome indefinitely.
            OrderStep::Withdraw | OrderStep::Reject | OrderStep::Hold(_) => false,
        };
        is_complete && books.legs_match_order(&booking.legs, &self.order)
    }
}

impl std::fmt::Display for Attempt {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { index, order, step, started_at, .. } = self;
        write!(
            out,
            "attempt {index} ({step:?} of order {}, {}, after batch {})",
            order.number, order.deliver_amount, started_at.batch
        )
    }
}

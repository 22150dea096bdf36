//! Checks the firms' requests, and the responses that they receive, against the reference model (`Books`).

use std::sync::{Arc, Mutex};

use desk_engine::{EngineError, SettlementStatus, SettlementView};
use ledger::{EventKind, Rejection};
use serde_json::Value;

use super::books::{Booking, Books};
use super::orders::{FirmOrder, OrderStep, Trader, order_number};
use super::venue::{HistoryPoint, SimIncarnation, Venue};
use crate::check::Property;
use crate::rng::lock;
use crate::sim::world::{Simulation, TraceEvent};

/// A single attempt to submit one step of an order.
#[derive(Debug, Clone, Copy)]
pub(super) struct Attempt {
    /// The index of this attempt among all attempts.
    place: usize,
    pub(super) order: FirmOrder,
    pub(super) step: OrderStep,
    pub(super) began: HistoryPoint,
    /// False once the sender has received a response that says the attempt had no effect.
    may_have_effect: bool,
}

/// The JSON form of a settlement that a desk returned.
#[derive(Debug, Clone)]
pub(super) struct SettlementJson(Value);

impl SettlementJson {
    pub(super) fn of(view: &SettlementView) -> Self {
        Self(serde_json::to_value(view).unwrap_or_default())
    }

    pub(super) fn text(&self, field: &str) -> &str {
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
    pub(super) fn warns(&self) -> bool {
        self.0["warnings"].as_array().is_some_and(|warnings| !warnings.is_empty())
    }

    /// Whether the settlement has the status, order number, transaction and legs of `booking`.
    pub(super) fn is(&self, booking: &Booking) -> bool {
        let name = |party| Trader::ALL.into_iter().find(|it| it.party() == party).map_or("", Trader::name).to_owned();
        let booked = booking.legs.iter();
        let booked =
            booked.map(|leg| [name(leg.payer), name(leg.receiver), leg.asset.to_string(), leg.quantity.to_string()]);
        self.text("status") == booking.status().name()
            && order_number(self.text("reference")).is_none_or(|order| order == booking.order)
            && self.text("transaction") == booking.transaction.to_string()
            && booked.eq(self.legs().map(|leg| leg.map(str::to_owned)))
    }
}

impl std::fmt::Display for SettlementJson {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [reference, status, position] = ["reference", "status", "position"].map(|field| self.text(field));
        let amounts: Vec<&str> = self.legs().map(|[.., minor_units]| minor_units).collect();
        write!(out, "{reference:?} {status} in batch {} at {position}, {amounts:?}", self.0["batch"])
    }
}

/// Records every attempt and checks its response. Clones share the recorded attempts.
#[derive(Debug, Clone)]
pub(super) struct Auditor {
    pub(super) world: Simulation,
    pub(super) venue: Venue,
    /// Whether the ledger prunes references together with its history, as it did before protocol 7.
    forgets_references: bool,
    attempts: Arc<Mutex<Vec<Attempt>>>,
}

impl Auditor {
    pub(super) fn new(world: &Simulation, venue: &Venue, forgets_references: bool) -> Self {
        Self { world: world.clone(), venue: venue.clone(), forgets_references, attempts: Arc::default() }
    }

    /// Counts a check, and reports it if it fails.
    pub(super) fn check(&self, property: Property, holds: bool, what: impl FnOnce() -> String) {
        self.world.count_checks(property, 1);
        if !holds {
            self.world.violation(property, what());
        }
    }

    pub(super) fn attempts(&self) -> usize {
        lock(&self.attempts).len()
    }

    pub(super) fn begin(&self, order: FirmOrder, step: OrderStep, way: &str) -> Attempt {
        let began = self.venue.now();
        let mut attempts = lock(&self.attempts);
        let attempt = Attempt { place: attempts.len(), order, step, began, may_have_effect: true };
        attempts.push(attempt);
        let operation = format!("{step:?} {way}, {order:?}");
        self.world.record(&TraceEvent::Invoked { client: attempt.number(), operation: &operation });
        attempt
    }

    pub(super) fn record_answer(&self, attempt: &Attempt, answer: &str) {
        self.world.record(&TraceEvent::Responded { client: attempt.number(), answer });
    }

    /// Records that the response to `attempt` said that it had no effect.
    pub(super) fn without_effect(&self, attempt: &Attempt) {
        lock(&self.attempts).get_mut(attempt.place).into_iter().for_each(|attempt| attempt.may_have_effect = false);
    }

    /// Checks the response to an instruction. `response` is `None` if no response arrived.
    pub(super) fn answered(&self, attempt: &Attempt, answer: Option<&Result<SettlementView, EngineError>>) {
        match answer {
            Some(Ok(view)) => self.shown(attempt, &SettlementJson::of(view)),
            Some(Err(error)) => self.failed(attempt, error),
            None => self.record_answer(attempt, "nothing"),
        }
    }

    /// Checks that the settlement returned for `attempt` matches the state of its order at some time during the call.
    pub(super) fn shown(&self, attempt: &Attempt, shown: &SettlementJson) {
        self.record_answer(attempt, &shown.to_string());
        let Attempt { order, step, began, .. } = attempt;
        let is_shown = |era: &SimIncarnation, batch| self.is_state_of(order, shown, era, batch);
        self.check(Property::CorrectResponses, self.venue.ever_since(*began, is_shown), || {
            format!("{attempt} is answered with {shown}; {}", self.booked(order.number))
        });
        let names_amounts = !matches!(step, OrderStep::Withdraw | OrderStep::Reject | OrderStep::Hold(_));
        let eras = self.venue.eras();
        for SimIncarnation { books, .. } in eras.iter().skip(began.era) {
            let Some(booking) = books.of_order(order.number, u64::MAX).find(|it| shown.is(it)) else { continue };
            self.check(Property::AsInstructed, !names_amounts || books.is_as_written(&booking.legs, order), || {
                format!("{attempt} is confirmed with {shown}")
            });
            let has_caused_it = books.batch > began.batch && booking.batch > began.batch;
            let moved_before = books.of_order(order.number, began.batch).any(Booking::moves_money);
            self.check(
                Property::AtMostOnce,
                !(has_caused_it && moved_before && booking.moves_money()) || shown.warns(),
                || format!("{attempt} moves money again, and its answer does not warn of that: {shown}"),
            );
        }
    }

    /// Checks that any claim that `error` makes about the ledger's state is true, and that the error does not blame the
    /// instruction for a cluster fault.
    pub(super) fn failed(&self, attempt: &Attempt, error: &EngineError) {
        self.record_answer(attempt, &error.to_string());
        if error.is_unknown() {
            return;
        }
        self.without_effect(attempt);
        let is_limit = matches!(error, EngineError::Rejected(it) if matches!(**it, Rejection::ValidityTooLong { .. }));
        self.check(Property::CorrectResponses, !is_limit, || format!("{attempt} is refused for good: {error}"));
        if matches!(error, EngineError::Problem(_) | EngineError::NotSent(_)) {
            return;
        }
        let is_still_to_do = |era: &SimIncarnation, batch| {
            let done =
                era.books.of_order(attempt.order.number, batch).find(|it| attempt.is_carried_out_by(&era.books, it));
            done.is_none() || self.may_have_forgotten(era, &attempt.order)
        };
        self.check(Property::CorrectResponses, self.venue.ever_since(attempt.began, is_still_to_do), || {
            format!("{attempt} was carried out before, and is told {error}; {}", self.booked(attempt.order.number))
        });
        let is_taken = |era: &SimIncarnation, batch| {
            let is_swap = matches!(attempt.step, OrderStep::Swap(_));
            era.books.of_order(attempt.order.number, batch).any(|booking| {
                booking.is_named_by(attempt.order.actor(attempt.step)) || (is_swap && !booking.named_by.is_empty())
            })
        };
        let is_unproposed = |era: &SimIncarnation, batch| {
            !era.books.of_order(attempt.order.number, batch).any(|it| {
                it.kind == EventKind::Proposed
                    && it.is_named_by(attempt.order.party)
                    && era.books.is_as_written(&it.legs, &attempt.order)
            }) || self.may_have_forgotten(era, &attempt.order)
        };
        if matches!(error, EngineError::NotProposed(_)) {
            self.check(Property::CorrectResponses, self.venue.ever_since(attempt.began, is_unproposed), || {
                format!("{attempt} is told {error}; {}", self.booked(attempt.order.number))
            });
        }
        if matches!(error, EngineError::ReferenceTaken(_)) {
            self.check(Property::CorrectResponses, self.venue.ever_since(attempt.began, is_taken), || {
                format!("{attempt} has a new reference, and is told {error}")
            });
        }
    }

    /// Checks that a dry run correctly reports whether its instruction has already been executed.
    pub(super) fn forecast(&self, attempt: &Attempt, repeats: bool) {
        let is_true = |era: &SimIncarnation, batch| {
            let mut bookings = era.books.of_order(attempt.order.number, batch);
            let done = bookings.find(|booking| attempt.is_carried_out_by(&era.books, booking));
            done.is_some() == repeats || self.may_have_forgotten(era, &attempt.order)
        };
        self.check(Property::CorrectResponses, self.venue.ever_since(attempt.began, is_true), || {
            format!("the dry run of {attempt} says `repeats: {repeats}`; {}", self.booked(attempt.order.number))
        });
    }

    /// Whether the ledger may have pruned the reference of `booking`.
    pub(super) const fn may_be_forgotten(&self, era: &SimIncarnation, booking: &Booking) -> bool {
        self.forgets_references && booking.batch < era.kept_from
    }

    /// Whether `settlement` matches the state of `order` after `batch`, or has the status "unknown" because the ledger
    /// may have pruned the order's outcome.
    pub(super) fn is_state_of(
        &self,
        order: &FirmOrder,
        shown: &SettlementJson,
        era: &SimIncarnation,
        batch: u64,
    ) -> bool {
        era.books.state_of(order.number, batch).into_iter().any(|booking| shown.is(booking))
            || (shown.text("status") == SettlementStatus::Unknown.name() && self.may_have_forgotten(era, order))
    }

    fn may_have_forgotten(&self, era: &SimIncarnation, order: &FirmOrder) -> bool {
        era.books.of_order(order.number, u64::MAX).any(|booking| self.may_be_forgotten(era, booking))
    }

    /// Describes the ledger events of an order, for use in a violation message.
    pub(super) fn booked(&self, order: u64) -> String {
        let of_era = |era: &SimIncarnation| {
            let events =
                era.books.of_order(order, u64::MAX).map(|it| format!("{} in batch {}", it.kind.name(), it.batch));
            format!("[{}] of {} batches", events.collect::<Vec<_>>().join(", "), era.books.batch)
        };
        format!("the books have {}", self.venue.eras().iter().map(of_era).collect::<Vec<_>>().join(", then "))
    }

    /// Checks that every ledger event was requested with the same amounts, and that no order has moved money twice.
    pub(super) fn check_books(&self) {
        let attempts = lock(&self.attempts).clone();
        for (number, era) in self.venue.eras().iter().enumerate() {
            for event in &era.books.unexplained {
                self.world.violation(Property::AsInstructed, format!("no order has {event}"));
            }
            for booking in era.books.bookings.iter().filter(|booking| booking.batch > era.restored_at) {
                let before = HistoryPoint { era: number, batch: booking.batch };
                let earlier = attempts.iter().filter(|it| it.order.number == booking.order && it.began < before);
                self.check_booking(era, booking, &earlier.filter(|it| it.can_cause(booking.kind)).collect::<Vec<_>>());
            }
        }
    }

    fn check_booking(&self, era: &SimIncarnation, booking: &Booking, asked: &[&Attempt]) {
        let Booking { order, batch, kind, legs, .. } = booking;
        let what = format!("order {order} is {} in batch {batch}", kind.name());
        let is_first = |earlier: &Booking| earlier.position < booking.position && earlier.moves_money();
        let first =
            era.books.of_order(*order, *batch).filter(|it| is_first(it)).last().filter(|_| booking.moves_money());
        self.check(Property::AtMostOnce, first.is_none_or(|first| self.may_be_forgotten(era, first)), || {
            format!("{what}, and had moved money in batch {}", first.map_or(0, |first| first.batch))
        });
        if *kind == EventKind::Expired {
            return;
        }
        let as_written: Vec<_> = asked.iter().filter(|it| era.books.is_as_written(legs, &it.order)).collect();
        self.check(Property::AsInstructed, !as_written.is_empty(), || {
            let written: Vec<String> = asked.iter().map(ToString::to_string).collect();
            format!("{what} with {legs:?}, and this was written: {written:?}")
        });
        let is_wanted = as_written.is_empty() || as_written.iter().any(|attempt| attempt.may_have_effect);
        self.check(Property::CorrectResponses, is_wanted, || {
            format!("{what}, although every sender was told of no effect")
        });
    }
}

impl Attempt {
    fn number(&self) -> u64 {
        u64::try_from(self.place).unwrap_or(u64::MAX)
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
    fn is_carried_out_by(&self, books: &Books, booking: &Booking) -> bool {
        let actor = Some(self.order.actor(self.step).party());
        let (is_first, is_last) =
            (booking.named_by.first().copied() == actor, booking.named_by.last().copied() == actor);
        // A party that has also proposed has used its reference for its own proposal.
        let has_reference_of = |trader| {
            let first = books.of_order(booking.order, booking.batch).find(|it| it.is_named_by(trader));
            first.is_some_and(|first| first.is_same_settlement(booking))
        };
        let is_all = match self.step {
            OrderStep::Pay => is_first && self.can_cause(booking.kind),
            OrderStep::Propose => is_first && (self.can_cause(booking.kind) || booking.named_by.len() == 2),
            OrderStep::Accept => is_last && self.can_cause(booking.kind) && has_reference_of(self.order.counterparty),
            OrderStep::Swap(_) => {
                self.can_cause(booking.kind) && self.order.parties().into_iter().all(has_reference_of)
            }
            OrderStep::Side(_) => booking.status() == SettlementStatus::Settled,
            // The ledger does not retain the outcome of a proposal indefinitely, and these steps move no money.
            OrderStep::Withdraw | OrderStep::Reject | OrderStep::Hold(_) => false,
        };
        is_all && books.is_as_written(&booking.legs, &self.order)
    }
}

impl std::fmt::Display for Attempt {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { place, order, step, began, .. } = self;
        write!(
            out,
            "attempt {place} ({step:?} of order {}, {}, after batch {})",
            order.number, order.deliver, began.batch
        )
    }
}

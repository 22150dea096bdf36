//! Relates the events in the log to the calls that caused or reported them. A *prefix* of the log is identified by its
//! number of events.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use ledger::EventKind;

use super::log::{LoggedEvent, SettlementLog};
use crate::check::{CheckResults, Property};
use crate::history::sdk::{SdkCall, SdkMethod, SdkReference, SdkResult, SdkSettlement, SdkState};

pub(super) struct SettlementModel<'a> {
    pub(super) log: &'a SettlementLog,
    /// The index of the event that consumed each (party, reference) pair.
    reference_uses: BTreeMap<(&'a str, &'a str), usize>,
    /// Maps the index of each proposal event to the index of the event that closed the proposal.
    closing_events: BTreeMap<usize, usize>,
    event_indexes_by_transaction: BTreeMap<&'a str, Vec<usize>>,
    /// The logical time at which an application first saw each event, or any later event. Indexed by event.
    first_seen_at: Vec<u64>,
    /// The logical time by which each event and all earlier events had been requested. Indexed by event.
    requested_at: Vec<u64>,
    /// The history of each party's total balance (available and locked) in each asset. The innermost key is the number
    /// of events after which the balance applies.
    balance_history: BTreeMap<&'a str, BTreeMap<&'a str, BTreeMap<usize, i128>>>,
}

impl<'a> SettlementModel<'a> {
    /// Builds the model, and reports the events that should not have happened.
    pub(super) fn new(log: &'a SettlementLog, calls: &[SdkCall], findings: &mut CheckResults) -> Self {
        let mut model = Self {
            log,
            reference_uses: BTreeMap::new(),
            closing_events: BTreeMap::new(),
            event_indexes_by_transaction: BTreeMap::new(),
            first_seen_at: vec![u64::MAX; log.events.len()],
            requested_at: Vec::new(),
            balance_history: BTreeMap::new(),
        };
        for (index, event) in log.events.iter().enumerate() {
            model.add_event(index, event, findings);
            model.move_funds(index, event);
        }
        for batch in &log.unexplained_batches {
            findings.record_violation(
                Property::AtMostOnce,
                format!("batch {batch} moves an application's funds without a reference"),
            );
        }
        model.record_observations(calls);
        model.check_causes(calls, findings);
        model
    }

    /// Returns the range of event counts that the log may have had during the call.
    pub(super) fn possible_event_counts(&self, call: &SdkCall) -> RangeInclusive<usize> {
        let responded_at = call.answered.unwrap_or(u64::MAX);
        self.first_seen_at.partition_point(|at| *at < call.invoked)
            ..=self.requested_at.partition_point(|at| *at < responded_at)
    }

    /// Returns the index of the event that consumed the party's reference, if it is among the first `prefix` events.
    pub(super) fn first_reference_use(&self, party: &str, reference: &str, prefix: usize) -> Option<usize> {
        self.reference_uses.get(&(party, reference)).copied().filter(|index| *index < prefix)
    }

    /// Returns the latest event of the settlement identified by `party` and `reference`, considering only the first
    /// `prefix` events.
    pub(super) fn latest_event(&self, party: &str, reference: &str, prefix: usize) -> Option<&'a LoggedEvent> {
        let first = self.first_reference_use(party, reference, prefix)?;
        self.log.events.get(self.closing_events.get(&first).copied().filter(|index| *index < prefix).unwrap_or(first))
    }

    /// Returns whether log time may have reached the deadline while the log had `prefix` events.
    pub(super) fn may_have_reached_deadline(&self, deadline_ms: Option<u64>, prefix: usize) -> bool {
        let latest = self.log.events.get(prefix).map_or(self.log.last_batch_time_ms, |next| next.time_ms);
        deadline_ms.is_some_and(|deadline| deadline <= latest)
    }

    /// Returns the party's non-zero balances after the first `prefix` events, by asset.
    pub(super) fn balances_after(&self, party: &str, prefix: usize) -> BTreeMap<&'a str, i128> {
        let assets = self.balance_history.get(party).into_iter().flatten();
        let held = assets.filter_map(|(asset, changes)| Some((*asset, *changes.range(..=prefix).next_back()?.1)));
        held.filter(|(_, funds)| *funds != 0).collect()
    }

    /// Returns whether `event` is a withdrawal or expiry whose proposal has been pruned. In that case, the reported
    /// event contains only the terms id and the proposer.
    pub(super) fn is_proposal_pruned(&self, event: &LoggedEvent) -> bool {
        let batch = event.proposal_index.and_then(|index| self.log.events[index].settlement.batch);
        matches!(event.kind, EventKind::Withdrawn | EventKind::Expired)
            && batch.is_some_and(|it| it <= self.log.last_pruned_batch)
    }

    /// Returns whether a reported settlement matches the event. An event that closes a proposal may list the references
    /// of either party.
    pub(super) fn matches_event(&self, reported: &SdkSettlement, event: &LoggedEvent) -> bool {
        let logged = &event.settlement;
        (reported.state, &reported.transaction, reported.batch, &reported.terms)
            == (logged.state, &logged.transaction, logged.batch, &logged.terms)
            && (event.has_transfers(&reported.transfers)
                || (reported.transfers.is_empty() && self.is_proposal_pruned(event)))
            && (event.proposal_index.is_some()
                || logged.references.iter().all(|used| reported.references.contains(used)))
            && reported.references.iter().all(|listed| self.references(event).any(|known| known == listed))
    }

    /// The index of the event that a reported settlement describes.
    pub(super) fn find_event_index(&self, reported: &SdkSettlement) -> Option<usize> {
        let candidates = self.event_indexes_by_transaction.get(reported.transaction.as_str())?;
        candidates.iter().copied().find(|index| self.matches_event(reported, &self.log.events[*index]))
    }

    /// Returns the references of an event and of the proposal that it closes.
    fn references<'b>(&'b self, event: &'b LoggedEvent) -> impl Iterator<Item = &'b SdkReference> {
        let proposal = event.proposal_index.map(|index| &self.log.events[index]);
        [event].into_iter().chain(proposal).flat_map(|event| &event.settlement.references)
    }

    fn add_event(&mut self, index: usize, event: &'a LoggedEvent, findings: &mut CheckResults) {
        let settlement = &event.settlement;
        self.event_indexes_by_transaction.entry(&settlement.transaction).or_default().push(index);
        let mut first =
            event.proposal_index.map_or(index, |proposal| *self.closing_events.entry(proposal).or_insert(index));
        for SdkReference { party, reference } in &settlement.references {
            first = first.min(*self.reference_uses.entry((party, reference)).or_insert(index));
        }
        findings.count_checks(Property::AtMostOnce, 1);
        if first < index {
            let earlier = &self.log.events[first].settlement;
            findings.record_violation(
                Property::AtMostOnce,
                format!("a reference took effect twice: {earlier}, and {settlement}"),
            );
        }
        if settlement.references.len()
            < required_methods(event).iter().filter(|method| uses_reference(**method)).count()
        {
            findings.record_violation(Property::AtMostOnce, format!("{settlement} lacks a party's reference"));
        }
    }

    fn move_funds(&mut self, index: usize, event: &'a LoggedEvent) {
        for transfer in event.settlement.transfers.iter().filter(|_| event.settlement.state == SdkState::Settled) {
            let mut add = |party: &'a str, quantity: i128| {
                let changes = self.balance_history.entry(party).or_default().entry(&transfer.amount.asset).or_default();
                changes.insert(index + 1, changes.values().next_back().unwrap_or(&0) + quantity);
            };
            add(&transfer.receiver, transfer.amount.minor_units);
            if event.kind != EventKind::Issued {
                add(&transfer.payer, -transfer.amount.minor_units);
            }
        }
    }

    fn record_observations(&mut self, calls: &[SdkCall]) {
        for call in calls {
            let reported = match &call.result {
                Some(SdkResult::Settlement(settlement)) => Some(settlement),
                Some(SdkResult::Events(events)) => events.last().map(|event| &event.settlement),
                _ => None,
            };
            if let Some((index, responded_at)) = reported.and_then(|it| self.find_event_index(it)).zip(call.answered) {
                self.first_seen_at[index] = self.first_seen_at[index].min(responded_at);
            }
        }
        for index in (1..self.first_seen_at.len()).rev() {
            self.first_seen_at[index - 1] = self.first_seen_at[index - 1].min(self.first_seen_at[index]);
        }
    }

    fn check_causes(&mut self, calls: &[SdkCall], findings: &mut CheckResults) {
        let mut by_reference: BTreeMap<&str, Vec<&SdkCall>> = BTreeMap::new();
        calls.iter().for_each(|call| by_reference.entry(&call.request.reference).or_default().push(call));
        let mut requested_at = 0;
        for (index, event) in self.log.events.iter().enumerate() {
            let references: BTreeSet<&str> = self.references(event).map(|it| it.reference.as_str()).collect();
            let related = references.iter().filter_map(|reference| by_reference.get(reference)).flatten().copied();
            findings.count_checks(Property::AsInstructed, 1);
            for method in required_methods(event) {
                let candidates =
                    related.clone().filter(|it| it.request.method == *method && it.invoked < self.first_seen_at[index]);
                match earliest_cause(event, candidates.collect()) {
                    Ok(invoked) => requested_at = requested_at.max(invoked),
                    Err((property, reason)) => {
                        findings.record_violation(property, format!("the log has {}, {reason}", event.settlement))
                    }
                }
            }
            self.requested_at.push(requested_at);
        }
    }
}

/// Returns the SDK methods that must have been called for the event to occur. An expiry requires none, because any
/// party may refund an expired proposal.
pub(super) const fn required_methods(event: &LoggedEvent) -> &'static [SdkMethod] {
    match event.kind {
        EventKind::Issued => &[SdkMethod::Issue],
        EventKind::Paid => &[SdkMethod::Pay],
        EventKind::Proposed => &[SdkMethod::Propose],
        EventKind::Settled if event.proposal_index.is_some() => &[SdkMethod::Accept],
        EventKind::Settled => &[SdkMethod::Countersign, SdkMethod::Complete],
        EventKind::Rejected => &[SdkMethod::Reject],
        EventKind::Withdrawn => &[SdkMethod::Withdraw],
        EventKind::Expired => &[],
    }
}

/// Whether a successful call uses up the caller's reference.
pub(super) const fn uses_reference(method: SdkMethod) -> bool {
    method.is_write() && !matches!(method, SdkMethod::Reject | SdkMethod::Withdraw)
}

/// Returns the invocation time of the earliest of `calls` that could have caused the event.
fn earliest_cause(event: &LoggedEvent, mut calls: Vec<&SdkCall>) -> Result<u64, (Property, String)> {
    calls.retain(|call| event.has_transfers(&call.request.transfers));
    let call = *calls.first().ok_or_else(|| (Property::AsInstructed, "which no call had requested".to_owned()))?;
    calls.retain(|call| call.request.options.not_after_ms.is_none_or(|not_after| event.time_ms < not_after));
    let call = *calls.first().ok_or_else(|| (Property::AsInstructed, format!("despite its not_after: {call}")))?;
    let denies_effect =
        |result: &SdkResult| result.failure().is_some() && !matches!(result.name(), "outcome_unknown" | "cancelled");
    let possible = calls.iter().filter(|call| !call.result.as_ref().is_some_and(denies_effect));
    let earliest = possible.map(|call| call.invoked).min();
    earliest
        .ok_or_else(|| (Property::CorrectResponses, format!("although every call for it reported no effect: {call}")))
}

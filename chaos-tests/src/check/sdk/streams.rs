//! Checks that a read from a cursor returns exactly the party's next events, or reports that they were pruned.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use super::log::LoggedEvent;
use super::model::SettlementModel;
use crate::check::{CheckResults, Property};
use crate::history::sdk::{SdkCall, SdkEvent, SdkMethod, SdkResult};

/// Maps each (party, cursor) pair to the cursor's possible positions in the list of events. A cursor that was returned
/// with an event has exactly one position.
type CursorPositions<'a> = BTreeMap<(&'a str, &'a str), RangeInclusive<usize>>;

pub(super) fn check(model: &SettlementModel<'_>, calls: &[SdkCall], findings: &mut CheckResults) {
    let mut cursors = CursorPositions::new();
    for call in calls {
        let party = call.request.party.as_str();
        let start = match &call.request.options.after {
            // Allow any position for an unknown cursor, because the read that returned it has already been reported as
            // a violation.
            Some(cursor) => cursors.get(&(party, cursor.as_str())).cloned().unwrap_or(0..=usize::MAX),
            None => 0..=0,
        };
        let checked = match &call.result {
            Some(SdkResult::Cursor(cursor)) => {
                cursors.entry((party, cursor)).or_insert_with(|| model.possible_event_counts(call));
                Ok(())
            }
            Some(SdkResult::Events(events)) => {
                findings.count_checks(Property::Delivery, events.len());
                check_events(model, party, start, events, &mut cursors)
            }
            Some(result) if call.request.method == SdkMethod::Events && result.name() == "pruned" => {
                check_pruned(model, *start.start())
            }
            _ => Ok(()),
        };
        if let Err(reason) = checked {
            findings.record_violation(Property::Delivery, format!("{call}, but {reason}"));
        }
    }
}

fn check_events<'a>(
    model: &SettlementModel<'_>,
    party: &'a str,
    mut position: RangeInclusive<usize>,
    events: &'a [SdkEvent],
    cursors: &mut CursorPositions<'a>,
) -> Result<(), String> {
    let logged = &model.log.events;
    for SdkEvent { settlement, cursor } in events {
        let Some(index) = model.find_event_index(settlement).filter(|index| logged[*index].involves(party)) else {
            return Err(format!("the party has no such event: {settlement:?}"));
        };
        if index < *position.start() {
            return Err(format!("{settlement} precedes the cursor"));
        }
        let between = logged.get(*position.end()..index).unwrap_or_default();
        if let Some(skipped) = between.iter().find(|event| must_be_delivered(model, event, party)) {
            return Err(format!("the stream skipped {}", skipped.settlement));
        }
        position = index + 1..=index + 1;
        cursors.insert((party, cursor), position.clone());
    }
    Ok(())
}

/// Whether a party's stream must contain an event.
fn must_be_delivered(model: &SettlementModel<'_>, event: &LoggedEvent, party: &str) -> bool {
    match event.proposal_index.filter(|_| model.is_proposal_pruned(event)) {
        Some(proposal) => model.log.events[proposal].settlement.references.iter().any(|used| used.party == party),
        None => event.involves(party),
    }
}

fn check_pruned(model: &SettlementModel<'_>, prefix: usize) -> Result<(), String> {
    let last_read = prefix.checked_sub(1).and_then(|index| model.log.events[index].settlement.batch);
    if last_read.unwrap_or(1) <= model.log.last_pruned_batch {
        return Ok(());
    }
    Err("the ledger retains all events after the cursor".to_owned())
}

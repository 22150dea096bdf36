//! Completes events from the bodies of their transactions, which a node or the archive supplies.

use std::collections::{BTreeMap, BTreeSet};

use ledger::books::hold::{may_be_onward_reference, net_legs_of_events};
use ledger::books::{BalanceChangeEvent, EventSource};
use ledger::{Body, Contract, EventKind, Intent, Leg, Party, Sequence, SettlementEvent, TransactionId};
use proto::convert::BatchChanges;
use proto::{Problem, ProblemKind};

use super::cursor::WHOLE_TRANSACTION;
use super::settlement::copy_proposal_details;

/// The bodies of transactions. Pruned transactions are absent.
pub(super) type Bodies = BTreeMap<TransactionId, Body>;

/// Combines each capture with its onward transfer, and adds a proposal's details to the event that ends it.
/// `fetch_bodies` receives each transaction with a party that may read it.
pub(super) async fn add_details<F: Future<Output = Result<Bodies, Problem>>>(
    batches: &mut [BatchChanges],
    fetch_bodies: impl Fn(BTreeMap<TransactionId, Party>) -> F,
) -> Result<(), Problem> {
    let may_be_onward =
        |it: &&BalanceChangeEvent| it.event.references.iter().any(|(_, it)| may_be_onward_reference(it));
    let needs_body = |it: &&BalanceChangeEvent| ends_proposal(&it.event) || may_be_onward(it);
    let events = || batches.iter().flat_map(|batch| &batch.events);
    let bodies =
        fetch_bodies(events().filter(needs_body).map(|it| (it.event.transaction, reader_of(it))).collect()).await?;
    // Without its body, a partial capture would appear as a whole capture and a separate payment.
    if events().filter(may_be_onward).any(|it| !bodies.contains_key(&it.event.transaction)) {
        return Err(Problem::new(ProblemKind::PositionUnavailable, "the next events were pruned while they were read"));
    }
    let mut net_legs = BTreeMap::new();
    batches.iter_mut().for_each(|batch| combine_captures(&mut batch.events, &bodies, &mut net_legs));
    let closing_events = batches.iter_mut().flat_map(|batch| &mut batch.events).filter(|it| ends_proposal(&it.event));
    add_proposal_details(closing_events.collect(), &bodies, fetch_bodies).await?;
    for BalanceChangeEvent { event, .. } in batches.iter_mut().flat_map(|batch| &mut batch.events) {
        if let Some(legs) = net_legs.remove(&event.transaction) {
            event.legs = legs;
        }
    }
    Ok(())
}

/// Returns whether the event may end a proposal, whose reference its transaction does not repeat.
fn ends_proposal(event: &SettlementEvent) -> bool {
    let has_reference = |party| event.references.iter().any(|(owner, _)| *owner == party);
    let is_direct = event.kind == EventKind::Settled && event.legs.iter().all(|leg| has_reference(leg.payer));
    event.terms.is_some() && event.kind != EventKind::Proposed && !is_direct
}

/// Chooses the party whose read credential is used for an event. A party of its legs can also read its proposal.
fn reader_of(it: &BalanceChangeEvent) -> Party {
    let is_named = |party: &&Party| it.event.parties().any(|named| named == **party);
    *it.parties.iter().find(is_named).unwrap_or(&it.parties[0])
}

/// Replaces the events of each transaction that is a capture with an onward transfer by one event for the capture, with
/// all their parties and changes. Adds the transaction's net legs to `net_legs`.
fn combine_captures(
    events: &mut Vec<BalanceChangeEvent>,
    bodies: &Bodies,
    net_legs: &mut BTreeMap<TransactionId, Vec<Leg>>,
) {
    if bodies.is_empty() {
        return;
    }
    let mut combined = Vec::with_capacity(events.len());
    for parts in events.chunk_by(|one, next| one.event.transaction == next.event.transaction) {
        let SettlementEvent { transaction, sequence, .. } = parts[0].event;
        let declared = bodies.get(&transaction).map(|body| SettlementEvent::of(transaction, sequence, body));
        let Some((legs, mut declared)) = declared.as_deref().and_then(net_legs_of_events).zip(declared) else {
            combined.extend_from_slice(parts);
            continue;
        };
        net_legs.insert(transaction, legs);
        let mut whole = BalanceChangeEvent {
            event: SettlementEvent { number: WHOLE_TRANSACTION, ..declared.swap_remove(0) },
            source: EventSource::DeclaredByTransaction,
            parties: Vec::new(),
            changes: parts.iter().flat_map(|part| part.changes.iter().copied()).collect(),
        };
        whole.add_parties(parts.iter().flat_map(|part| part.parties.iter().copied()));
        combined.push(whole);
    }
    *events = combined;
}

/// Adds the legs and references of the original proposal to each of `closing_events`, whose own transactions must be in
/// `bodies`.
pub(super) async fn add_proposal_details<F: Future<Output = Result<Bodies, Problem>>>(
    closing_events: Vec<&mut BalanceChangeEvent>,
    bodies: &Bodies,
    fetch_bodies: impl Fn(BTreeMap<TransactionId, Party>) -> F,
) -> Result<(), Problem> {
    let mut origins = BTreeMap::<_, BTreeSet<TransactionId>>::new();
    for (id, body) in bodies {
        let Intent::Movements(movements) = &body.intent else { continue };
        for input in &movements.inputs {
            if let Contract::Allocation(allocation) = input.contract {
                origins.entry((*id, Some(allocation.terms))).or_default().insert(input.origin.transaction);
            }
        }
    }
    let origins_of = |end: &SettlementEvent| origins.get(&(end.transaction, end.terms)).into_iter().flatten().copied();
    let mut readers_by_id = BTreeMap::new();
    for end in &closing_events {
        readers_by_id.extend(origins_of(&end.event).map(|id| (id, reader_of(end))));
    }
    let mut proposals = BTreeMap::new();
    for (id, body) in fetch_bodies(readers_by_id).await? {
        let events = SettlementEvent::of(id, Sequence::default(), &body).into_iter();
        let events = events.filter(|event| event.kind == EventKind::Proposed && !event.legs.is_empty());
        proposals.extend(events.map(|event| ((id, event.terms), event)));
    }
    for BalanceChangeEvent { event: end, .. } in closing_events {
        for origin in origins_of(end) {
            if let Some(proposed) = proposals.get(&(origin, end.terms)) {
                copy_proposal_details(end, proposed);
            }
        }
    }
    Ok(())
}

//! Recovers the open proposals after a journal gap from the ledger's state, which is never pruned.
//!
//! The ledger's current state already reflects events that the journal has not read yet. The state is therefore used
//! only for facts that those events will not supply.

use std::collections::{BTreeMap, BTreeSet};

use client::holdings::CONCURRENT_LOOKUPS_MAX;
use client::{BatchEvents, Client, Consistency, Proposal, TermsStatus};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use ledger::view::LiveOutput;
use ledger::{Allocation, Contract, EventKind, Head, Origin, Party, SettlementEvent, TermsId};
use proto::Problem;

use super::{StreamInterruption, classify_journal_error};
use crate::history::journal::{HistoryPoint, Journal};
use crate::model::record::{EventTime, SettlementRecord, SettlementStatus, first_event_position};

/// Adds the proposals of these parties that were made before `gap_end` and are still open. Closes the proposals that
/// ended before `next_batch`, where the journal resumes.
pub(super) async fn reconcile_open_proposals(
    client: &Client,
    journal: &Journal,
    parties: &BTreeSet<Party>,
    gap_end: &HistoryPoint,
    next_batch: u64,
) -> Result<(), StreamInterruption> {
    let open = fetch_open_proposals(client, parties).await?;
    let state_batch = client.position(Consistency::Linearizable).await?.batch;
    let (mut lookups, mut corrections, mut ends) = (Vec::new(), Vec::new(), BTreeMap::new());
    for record in journal.open_proposals().await.map_err(classify_journal_error)? {
        if !record.parties().into_iter().any(|party| client.can_read_for(&party)) {
            continue;
        }
        let open_proposal = record.terms_id.and_then(|terms| open.get(&terms));
        if record.allocations.iter().all(|allocation| {
            open_proposal.is_some_and(|open_proposal| is_allocation_locked(open_proposal, allocation))
        }) {
            continue;
        }
        lookups.push(async move { Ok((fetch_proposal_end_event(client, &record).await?, record)) }.boxed());
    }
    for (end, record) in run_concurrently(lookups).await? {
        match end.filter(|(_, head)| head.batch < next_batch) {
            Some((event, head)) if releases_all_allocations(&event, &record) => {
                ends.insert(SettlementRecord::event_position(&event), BatchEvents { head, events: vec![event] });
            }
            Some(_) | None => {
                corrections.push(without_released_allocations(client, record, gap_end, next_batch).boxed())
            }
        }
    }
    let corrected_records = run_concurrently(corrections).await?.into_iter().flatten().collect();
    journal.backfill(ends.into_values().collect()).await.map_err(classify_journal_error)?;
    journal
        .apply_record_corrections(corrected_records, gap_end.next_event_position_min())
        .await
        .map_err(classify_journal_error)?;

    let (mut corrected_records, mut lookups) = (Vec::new(), Vec::new());
    for (terms, mut proposal) in open {
        proposal.allocations.retain(|output| output.place.sequence < gap_end.sequence);
        proposal.allocations.sort_by_key(|output| (output.place.sequence, output.place.index));
        match journal.find_by_terms_unverified(terms).await.map_err(classify_journal_error)? {
            Some(record) => corrected_records.extend(with_missing_allocations(record, &proposal)),
            None => lookups.push(async move { proposal_record(client, &proposal, gap_end).await }.boxed()),
        }
    }
    let mut imported_records: Vec<_> = run_concurrently(lookups).await?.into_iter().flatten().collect();
    imported_records
        .sort_by_key(|record| (record.journal_position, record.allocations.last().map(|(origin, _)| origin.index)));
    journal
        .apply_record_corrections(corrected_records, gap_end.next_event_position_min())
        .await
        .map_err(classify_journal_error)?;
    journal.import_proposals(imported_records, state_batch).await.map_err(classify_journal_error)
}

/// Runs lookups concurrently, because anybody can make hundreds of proposals to a party.
fn run_concurrently<'a, T: Send + 'a>(
    lookups: Vec<BoxFuture<'a, Result<T, Problem>>>,
) -> BoxFuture<'a, Result<Vec<T>, Problem>> {
    stream::iter(lookups).buffered(CONCURRENT_LOOKUPS_MAX).try_collect().boxed()
}

async fn fetch_open_proposals(
    client: &Client,
    parties: &BTreeSet<Party>,
) -> Result<BTreeMap<TermsId, Proposal>, Problem> {
    let mut open = BTreeMap::new();
    for party in parties {
        let mut after = None;
        loop {
            let page = client.proposals(party, after.as_ref(), Consistency::Linearizable).await?;
            open.extend(page.proposals.into_iter().map(|proposal| (proposal.terms.id(), proposal)));
            after = page.next;
            if after.is_none() {
                break;
            }
        }
    }
    Ok(open)
}

/// Returns the event that ended a proposal, if the ledger still retains the proposal's reference.
async fn fetch_proposal_end_event(
    client: &Client,
    record: &SettlementRecord,
) -> Result<Option<(SettlementEvent, Head)>, Problem> {
    let proposed_as = record.references.iter().rfind(|(.., kind)| *kind == EventKind::Proposed);
    let Some((party, reference, _)) = proposed_as else { return Ok(None) };
    let closing_event = client.reference_status(party, reference, Consistency::Linearizable).await?.ended;
    Ok(closing_event.filter(|(event, _)| event.terms == record.terms_id))
}

/// Whether the event releases all of the record's allocations.
fn releases_all_allocations(event: &SettlementEvent, record: &SettlementRecord) -> bool {
    event.kind == EventKind::Settled
        || record.allocations.iter().all(|allocation| event.allocations.contains(allocation))
}

/// Removes the allocations that are no longer locked on the ledger from a proposal's record. Keeps an allocation if an
/// unread event will report its release. Returns `None` if the record is unchanged.
async fn without_released_allocations(
    client: &Client,
    mut record: SettlementRecord,
    gap_end: &HistoryPoint,
    next_batch: u64,
) -> Result<Option<SettlementRecord>, Problem> {
    let Some(terms) = record.terms_id else { return Ok(None) };
    // Read the proposal before the status, so that an allocation that ends between the two reads appears in one of
    // them.
    let open_proposal = client.proposal(&terms, Consistency::Linearizable).await?;
    let (end, ended_by) = match client.terms_status(&terms, Consistency::Linearizable).await? {
        TermsStatus::Settled(by) => (EventKind::Settled, Some(by)),
        TermsStatus::Rejected(by) => (EventKind::Rejected, Some(by)),
        TermsStatus::Withdrawn(by) => (EventKind::Withdrawn, Some(by)),
        TermsStatus::Expired(Some(by)) => (EventKind::Expired, Some(by)),
        // No closing transaction is known, so leave the event as `Proposed`. Without allocations, the record then has
        // the status `unknown`.
        TermsStatus::Open | TermsStatus::Expired(None) | TermsStatus::Unknown => (EventKind::Proposed, None),
    };
    let mut upcoming_events = Vec::new();
    if let Some(transaction) = ended_by {
        let status = client.transaction(&transaction, Consistency::Linearizable, true).await?;
        if status.sequenced.as_ref().is_some_and(|(_, batch)| *batch >= next_batch) {
            upcoming_events.extend(status.events().into_iter().filter(|event| event.terms == Some(terms)));
        }
    }
    let previous_count = record.allocations.len();
    record.allocations.retain(|allocation| {
        open_proposal.as_ref().is_some_and(|open_proposal| is_allocation_locked(open_proposal, allocation))
            || upcoming_events
                .iter()
                .any(|event| event.kind == EventKind::Settled || event.allocations.contains(allocation))
    });
    if record.allocations.is_empty() {
        // Ignore a closing event that the journal has yet to read. That event concerns funds that were locked later,
        // not these allocations.
        let (event, transaction) = ended_by
            .filter(|_| upcoming_events.is_empty())
            .map_or((EventKind::Proposed, record.transaction), |by| (end, by));
        record = SettlementRecord { event_kind: event, transaction, batch: 0, time: gap_end.time, ..record };
    }
    Ok((record.allocations.len() < previous_count).then_some(record))
}

/// Adds the allocations of `proposal` that the record is missing because the journal did not receive their events.
/// Returns `None` if the record is unchanged.
fn with_missing_allocations(mut record: SettlementRecord, proposal: &Proposal) -> Option<SettlementRecord> {
    let locked_allocations = proposal.allocations.iter().filter_map(allocation_of);
    let missing: Vec<_> =
        locked_allocations.filter(|locked_allocations| !record.allocations.contains(locked_allocations)).collect();
    let is_changed = !missing.is_empty() && record.status() != SettlementStatus::Settled;
    record.allocations.extend(missing);
    is_changed.then_some(record)
}

/// Builds a proposal's journal record as of its last allocation. Uses that allocation's event if the ledger has not
/// pruned it.
async fn proposal_record(
    client: &Client,
    proposal: &Proposal,
    gap_end: &HistoryPoint,
) -> Result<Option<SettlementRecord>, Problem> {
    let (terms, Some(last)) = (proposal.terms.id(), proposal.allocations.last()) else { return Ok(None) };
    let allocations = proposal.allocations.iter().filter_map(allocation_of).collect();
    let (transaction, consistency) = (last.origin.transaction, Consistency::AtLeast(gap_end.sequence));
    let (event, event_time) = match client.referenced_proposal(&terms, consistency).await? {
        Some((event, head)) if event.transaction == transaction => (Some(event), Some((&head).into())),
        Some(_) | None => {
            let status = client.transaction(&transaction, consistency, true).await?;
            let event =
                status.events().into_iter().find(|it| it.terms == Some(terms) && it.kind == EventKind::Proposed);
            (event, status.sequenced.map(|(line, batch)| EventTime { batch, log_time: line.log_time }))
        }
    };
    if let Some(record) =
        event.zip(event_time).and_then(|(event, event_time)| SettlementRecord::apply_event(None, &event, event_time))
    {
        return Ok(Some(SettlementRecord { allocations, ..record }));
    }
    Ok(Some(SettlementRecord {
        journal_position: first_event_position(last.place.sequence),
        event_kind: EventKind::Proposed,
        transaction,
        batch: 0,
        time: gap_end.time,
        terms_id: Some(terms),
        legs: proposal.terms.legs.clone(),
        nonce: proposal.terms.nonce,
        allocations,
        references: Vec::new(),
    }))
}

fn is_allocation_locked(proposal: &Proposal, (origin, _): &(Origin, Allocation)) -> bool {
    proposal.allocations.iter().any(|output| output.origin == *origin)
}

fn allocation_of(output: &LiveOutput) -> Option<(Origin, Allocation)> {
    match output.contract {
        Contract::Allocation(locked) => Some((output.origin, locked)),
        Contract::Position(_) | Contract::Grant(_) => None,
    }
}

//! Checks whether the ledger's history extends the journal's. Continuity that cannot be verified is never assumed.

use client::continuity::has_log_prefix;
use client::{Client, Consistency, Update, Watch};
use futures::StreamExt;
use ledger::Head;
use proto::{Problem, ProblemKind};

use crate::history::journal::{ClusterIncarnation, HistoryPoint};
use crate::model::record::SettlementRecord;

/// The page size for searching a party's holdings for an output that the journal's last event created. At most
/// `OUTPUT_PAGES_PER_PARTY_MAX` pages are read per party.
const OUTPUTS_PER_PAGE: u32 = 1_000;
const OUTPUT_PAGES_PER_PARTY_MAX: usize = 100;

/// The result of checking whether the ledger's history contains the history recorded in the journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum LedgerContinuity {
    /// The ledger's history contains the journal's head.
    ContainsJournalHead,
    /// The ledger contains every transaction up to the journal's head, but the batches after the journal's last event
    /// may be numbered differently.
    ContainsJournalTransactions,
    /// The ledger has the journal's last event. Later transactions may have been rolled back.
    ContainsLastJournalEvent,
    /// The ledger has pruned the history that the check needs.
    Unverifiable,
    /// The ledger's history differs from the journal's.
    Diverged,
}

/// The journal's last head and last event, which are compared with the ledger.
#[derive(Debug)]
pub(super) struct JournalEnd {
    pub(super) head: Option<Head>,
    pub(super) last_event: Option<SettlementRecord>,
    /// Whether the journal followed the cluster's current incarnation, if that is known.
    pub(super) is_same_incarnation: Option<bool>,
}

pub(super) async fn fetch_incarnation(client: &Client) -> Result<ClusterIncarnation, Problem> {
    // Fails if the nodes serve a different ledger than the client expects.
    let cluster = client.fetch_cluster().await?;
    Ok(ClusterIncarnation {
        cluster: cluster.identity.cluster,
        incarnation: client.ledger_in_use().and_then(|ledger| ledger.incarnation()),
        node_ids_and_keys: cluster.members.iter().filter_map(|member| Some((member.node, member.key?))).collect(),
    })
}

pub(super) async fn check_continuity(
    client: &Client,
    journal: &JournalEnd,
    newest: &Head,
) -> Result<LedgerContinuity, Problem> {
    let is_same_incarnation = journal.is_same_incarnation == Some(true);
    if let Some(journal_head) = &journal.head {
        if journal_head.cluster != newest.cluster || journal_head.size > newest.size {
            return Ok(LedgerContinuity::Diverged);
        }
        // Compare the logs even if the incarnation is unchanged, because all disks of the cluster may have been rolled
        // back.
        match has_log_prefix(client, newest, journal_head.size, &journal_head.log_root).await? {
            Some(false) => return Ok(LedgerContinuity::Diverged),
            Some(true) | None if is_same_incarnation && journal_head.batch <= newest.batch => {
                return Ok(LedgerContinuity::ContainsJournalHead);
            }
            Some(true) if has_matching_batch(client, journal_head, newest).await? => {
                return Ok(LedgerContinuity::ContainsJournalHead);
            }
            Some(true) => return Ok(LedgerContinuity::ContainsJournalTransactions),
            None => {}
        }
    }
    Ok(match &journal.last_event {
        None if journal.head.is_none() && journal.is_same_incarnation != Some(false) => {
            LedgerContinuity::ContainsJournalHead
        }
        Some(_) if journal.head.is_none() && is_same_incarnation => LedgerContinuity::ContainsLastJournalEvent,
        Some(last) => match ledger_retains_event(client, last).await? {
            Some(true) => LedgerContinuity::ContainsLastJournalEvent,
            _ if journal.is_same_incarnation.is_none() && has_unspent_output(client, last).await? => {
                LedgerContinuity::ContainsLastJournalEvent
            }
            Some(false) => LedgerContinuity::Diverged,
            None => LedgerContinuity::Unverifiable,
        },
        None => LedgerContinuity::Unverifiable,
    })
}

async fn has_matching_batch(client: &Client, journal_head: &Head, newest: &Head) -> Result<bool, Problem> {
    if journal_head.batch == 0 || journal_head.batch >= newest.batch {
        return Ok(journal_head.batch == 0 || journal_head == newest);
    }
    match try_update(client, journal_head.batch).await {
        Ok(update) => Ok(update.head == *journal_head),
        Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => Ok(false),
        Err(problem) => Err(problem),
    }
}

/// Whether looking up the event's reference on the ledger finds the same event, with the same log position and time.
/// Returns `None` if the reference may have been pruned.
async fn ledger_retains_event(client: &Client, record: &SettlementRecord) -> Result<Option<bool>, Problem> {
    let Some((party, reference, given_to)) = record.references.last() else { return Ok(None) };
    let is_readable = || record.parties().into_iter().any(|party| client.can_read_for(&party));
    if !is_readable() {
        return Ok(None);
    }
    let status = client.reference_status(party, reference, Consistency::Linearizable).await?;
    let is_retained = status.found.iter().chain(&status.ended).any(|(event, head)| {
        (event.transaction, event.sequence, head.log_time) == (record.transaction, record.sequence(), record.time)
    });
    // Exclude a record that was imported from the ledger's state (batch 0), because it has no exact time to compare.
    let is_own_reference = *given_to == record.event_kind && record.batch > 0;
    // Check read access again, because the query may have revealed that the ledger blocks the party's reads.
    let is_conclusive = is_readable() && status.forgotten.is_none() && (status.found.is_none() || is_own_reference);
    Ok((is_retained || is_conclusive).then_some(is_retained))
}

/// Whether the event's transaction has an unspent output with the same log position. Unspent outputs are never pruned.
async fn has_unspent_output(client: &Client, record: &SettlementRecord) -> Result<bool, Problem> {
    for party in record.parties().into_iter().filter(|party| client.can_read_for(party)) {
        let mut after = None;
        for _ in 0..OUTPUT_PAGES_PER_PARTY_MAX {
            let page = client.holdings(&party, after.as_ref(), OUTPUTS_PER_PAGE, Consistency::Linearizable).await?;
            let mut origin = page.outputs.iter().map(|output| (output.origin.transaction, output.place.sequence));
            if origin.any(|origin| origin == (record.transaction, record.sequence())) {
                return Ok(true);
            }
            after = page.next;
            if after.is_none() {
                break;
            }
        }
    }
    Ok(false)
}

/// Returns the point at which the ledger's retained history starts.
pub(crate) async fn retained_history_start(client: &Client) -> Result<HistoryPoint, Problem> {
    let mut batch = 1;
    loop {
        let watch = Watch { from_batch: batch, parties: Vec::new(), with_records: true };
        let first_update = match client.updates(&watch).await {
            Ok(_all) if batch == 1 => return Ok(HistoryPoint::BEGINNING),
            Ok(mut updates) => updates.next().await.unwrap_or_else(|| Err(stream_ended_error())),
            Err(problem) => Err(problem),
        };
        match first_update {
            // On a private ledger, use the end of the batch, because the visible records do not show where the batch
            // begins.
            Ok(Update { head, .. }) if client.is_known_private() => return Ok(HistoryPoint::after_head(&head)),
            Ok(Update { head, records, .. }) => {
                let sequence = records.first().map_or(head.size, |first_update| first_update.sequence);
                return Ok(HistoryPoint { batch: head.batch, sequence, time: head.log_time });
            }
            Err(Problem { earliest_batch: Some(earliest), .. }) if earliest > batch => batch = earliest,
            Err(problem) => return Err(problem),
        }
    }
}

async fn try_update(client: &Client, batch: u64) -> Result<Update, Problem> {
    let mut updates = client.updates(&Watch { from_batch: batch, ..Watch::default() }).await?;
    updates.next().await.unwrap_or_else(|| Err(stream_ended_error()))
}

pub(super) fn stream_ended_error() -> Problem {
    Problem::new(ProblemKind::ShuttingDown, "the node closed the stream")
}

//! Journal gaps: the ranges of the ledger's history that the journal has not read, and the parties affected.

use std::collections::BTreeSet;
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::{Head, LogTime, Party, Sequence};
use proto::Problem;
use rusqlite::Result;
use serde::Serialize;
use utoipa::ToSchema;

use super::Journal;
use super::tables::JournalTables;
use crate::base::sqlite::decode_first_column;
use crate::model::record::{SettlementRecord, first_event_position};

/// A point in the ledger's history, between two transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HistoryPoint {
    /// The first batch that may contain a transaction after this point.
    pub batch: u64,
    /// The log position of the first transaction after this point.
    pub sequence: Sequence,
    /// A log time that is no earlier than any transaction before this point, and no later than any transaction after
    /// it.
    pub time: LogTime,
}

impl HistoryPoint {
    /// The start of the ledger's history, before the first batch.
    pub const BEGINNING: Self = Self { batch: 1, sequence: Sequence::new(0), time: LogTime::ZERO };

    pub(crate) const fn after_head(head: &Head) -> Self {
        Self { batch: head.batch + 1, sequence: head.size, time: head.log_time }
    }

    pub(crate) fn after_event(record: &SettlementRecord) -> Self {
        Self { batch: record.batch.max(1), sequence: record.sequence().plus(1), time: record.time }
    }

    /// Returns a lower bound on the position of any event after this point.
    pub const fn next_event_position_min(&self) -> u64 {
        first_event_position(self.sequence)
    }
}

/// Why the journal is missing part of the history. The encoding is part of the journal's format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize, Serialize, ToSchema)]
#[serde(rename_all = "kebab-case")]
pub enum GapCause {
    /// The ledger had already pruned these batches when the journal was created.
    NewJournal,
    /// The ledger pruned these batches while the desk was not following it.
    Pause,
    /// The affected parties were added to the desk after these batches, so their earlier events were not read.
    AddedParty,
    /// The journal was written by an earlier version that did not record gaps. It may be complete.
    NotRecorded,
    /// A proposal that the journal had missed was withdrawn or expired at this point. Its legs are unknown, so the
    /// event could not be recorded.
    UnknownProposal,
    /// These events were backfilled after a party or read credential was added, so a reader may already have moved past
    /// them.
    AddedPast,
}

impl GapCause {
    /// Describes the cause as a clause for use in a message.
    pub const fn description(self) -> &'static str {
        match self {
            Self::NewJournal => "the ledger had pruned them when this journal was created",
            Self::Pause => "the ledger pruned them before this desk had read them",
            Self::AddedParty => "parties were added to this desk later",
            Self::NotRecorded => "the journal was written by an earlier version that did not record gaps",
            Self::UnknownProposal => "a proposal that this desk does not know was withdrawn or has expired",
            Self::AddedPast => {
                "earlier events were backfilled for a new party or read credential: read them again \
                with the `party` filter"
            }
        }
    }
}

/// A range of the ledger's history whose events may be missing from the journal. The encoding is part of the journal's
/// format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct JournalGap {
    /// The start of the gap.
    pub from: HistoryPoint,
    /// The end of the gap.
    pub until: HistoryPoint,
    /// Why the gap exists.
    pub cause: GapCause,
    /// The parties whose events may be missing.
    pub parties: BTreeSet<Party>,
}

impl JournalGap {
    /// Whether the journal may be missing a payment, proposal or acceptance of `party` because of this gap.
    pub fn may_hide_reference_of(&self, party: &Party) -> bool {
        !matches!(self.cause, GapCause::UnknownProposal | GapCause::AddedPast) && self.parties.contains(party)
    }
}

impl Journal {
    /// Returns the ranges of history that the journal is missing, sorted by start. Each range is published before any
    /// later event is added to the journal.
    pub fn gaps(&self) -> Arc<Vec<JournalGap>> {
        Arc::clone(&self.gaps.borrow())
    }

    pub(crate) async fn add_gap(&self, gap: JournalGap) -> Result<(), Problem> {
        self.change_gaps(move |tables| tables.add_gap(&gap)).await
    }

    /// Records the point at which the desk stopped following a party because its read credential became invalid. The
    /// point is stored as a [`JournalGap`] of zero length.
    pub(crate) async fn record_credential_lapse(&self, party: Party, at: HistoryPoint) -> Result<(), Problem> {
        self.add_gap(JournalGap { from: at, until: at, cause: GapCause::AddedPast, parties: [party].into() }).await
    }

    /// Returns the point up to which the journal had followed a party when its read credential lapsed.
    pub(crate) async fn credential_lapse_point(&self, party: Party) -> Result<Option<HistoryPoint>, Problem> {
        let is_lapse = move |row: &JournalGap| row.from == row.until && row.parties.contains(&party);
        self.run_database_job_unverified(move |tables| {
            Ok(tables.gap_rows()?.into_iter().rfind(is_lapse).map(|row| row.from))
        })
        .await
    }

    /// Accepts the operator's assertion that the older desk version that wrote this journal did not miss any events.
    pub async fn assume_history_complete(&self) -> Result<(), Problem> {
        self.change_gaps(|tables| {
            let mut legacy_gaps = tables.gaps()?.into_iter().filter(|gap| gap.cause == GapCause::NotRecorded);
            legacy_gaps.try_for_each(|gap| tables.execute("DELETE FROM gaps WHERE gap = ?", [canonical_bytes(&gap)]))
        })
        .await
    }

    /// Runs a database job that may change the journal's gaps (ranges of missing events), and publishes the new list
    /// before any later job runs.
    pub(super) async fn change_gaps(
        &self,
        job: impl FnOnce(&JournalTables<'_>) -> Result<()> + Send + 'static,
    ) -> Result<(), Problem> {
        let gaps_sender = self.gaps.clone();
        let change = move |tables: &JournalTables<'_>| {
            job(tables)?;
            tables.gaps().map(|gaps| drop(gaps_sender.send_replace(Arc::new(gaps))))
        };
        self.run_database_job_unverified(change).await
    }
}

impl JournalTables<'_> {
    pub(super) fn gaps(&self) -> Result<Vec<JournalGap>> {
        Ok(self.gap_rows()?.into_iter().filter(|row| row.from != row.until).collect())
    }

    fn gap_rows(&self) -> Result<Vec<JournalGap>> {
        let mut statement = self.connection.prepare_cached("SELECT gap FROM gaps")?;
        let mut gaps = statement.query_map([], decode_first_column)?.collect::<Result<Vec<JournalGap>>>()?;
        gaps.sort_by_key(|gap| (gap.from.sequence, gap.until.sequence));
        Ok(gaps)
    }

    /// Records a range of missing events, replacing any shorter version of the range that an interrupted startup left
    /// behind.
    pub(super) fn add_gap(&self, gap: &JournalGap) -> Result<()> {
        let name = canonical_bytes(&(gap.from.sequence, gap.cause, &gap.parties));
        let row = (blake3::hash(&name).as_bytes().to_vec(), canonical_bytes(gap));
        self.execute("INSERT OR REPLACE INTO gaps VALUES (?, ?)", row)
    }
}

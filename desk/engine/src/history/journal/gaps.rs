//! What the journal lacks: the parts of the ledger's history that it has not read, and for whom.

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
use crate::base::sqlite::decoded;
use crate::model::record::{SettlementRecord, first_position_of};

/// A point in the ledger's history, between two transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct HistoryPoint {
    /// The first batch that may have something after it.
    pub batch: u64,
    /// The first transaction after it.
    pub sequence: Sequence,
    /// Nothing before it has a later log time, and nothing after it an earlier one.
    pub time: LogTime,
}

impl HistoryPoint {
    /// Before the first batch.
    pub const BEGINNING: Self = Self { batch: 1, sequence: Sequence::new(0), time: LogTime::ZERO };

    pub(crate) const fn after_head(head: &Head) -> Self {
        Self { batch: head.batch + 1, sequence: head.size, time: head.log_time }
    }

    pub(crate) fn after_event(record: &SettlementRecord) -> Self {
        Self { batch: record.batch.max(1), sequence: record.sequence().plus(1), time: record.time }
    }

    /// No event after it has a smaller position.
    pub const fn position(&self) -> u64 {
        first_position_of(self.sequence)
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
    /// The parties were added later.
    AddedParty,
    /// The journal was written by an earlier version that did not record gaps. It may be complete.
    NotRecorded,
    /// A proposal from an earlier gap was withdrawn or has expired here, and its legs are not known.
    UnknownProposal,
    /// These events were backfilled after a party or read credential was added, so a reader may already have moved past
    /// them.
    AddedPast,
}

impl GapCause {
    /// The cause as a part of a sentence.
    pub const fn words(self) -> &'static str {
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

/// A part of the ledger's history whose events the journal may lack. The encoding is part of the journal's format.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct JournalGap {
    /// Where it begins.
    pub from: HistoryPoint,
    /// Where it ends.
    pub until: HistoryPoint,
    /// Why it is there.
    pub cause: GapCause,
    /// Whose events it may lack.
    pub parties: BTreeSet<Party>,
}

impl JournalGap {
    /// Whether a payment, proposal or acceptance of this party may be missing.
    pub fn may_hide_reference_of(&self, party: &Party) -> bool {
        !matches!(self.cause, GapCause::UnknownProposal | GapCause::AddedPast) && self.parties.contains(party)
    }
}

impl Journal {
    /// What the journal lacks, in the order of the beginnings. A gap is here before the journal has an event after it.
    pub fn gaps(&self) -> Arc<Vec<JournalGap>> {
        Arc::clone(&self.gaps.borrow())
    }

    pub(crate) async fn add_gap(&self, gap: JournalGap) -> Result<(), Problem> {
        self.change_gaps(move |tables| tables.add_gap(&gap)).await
    }

    /// Notes from where on a party is not followed, because its pass has ended. The note is a gap without a length.
    pub(crate) async fn note_lapse(&self, party: Party, at: HistoryPoint) -> Result<(), Problem> {
        self.add_gap(JournalGap { from: at, until: at, cause: GapCause::AddedPast, parties: [party].into() }).await
    }

    /// A point up to which the journal had followed a party, when a pass of it ended.
    pub(crate) async fn lapse_of(&self, party: Party) -> Result<Option<HistoryPoint>, Problem> {
        let is_lapse = move |row: &JournalGap| row.from == row.until && row.parties.contains(&party);
        self.run_unverified(move |tables| Ok(tables.gap_rows()?.into_iter().rfind(is_lapse).map(|row| row.from))).await
    }

    /// Takes the operator's word that the earlier program which kept the journal missed nothing.
    ///
    /// # Errors
    /// If the journal cannot be written.
    pub async fn vouch_for_past(&self) -> Result<(), Problem> {
        self.change_gaps(|tables| {
            let mut unrecorded = tables.gaps()?.into_iter().filter(|gap| gap.cause == GapCause::NotRecorded);
            unrecorded.try_for_each(|gap| tables.execute("DELETE FROM gaps WHERE gap = ?", [canonical_bytes(&gap)]))
        })
        .await
    }

    /// Runs a job that may change the gaps. They are published before any later job runs.
    pub(super) async fn change_gaps(
        &self,
        job: impl FnOnce(&JournalTables<'_>) -> Result<()> + Send + 'static,
    ) -> Result<(), Problem> {
        let published = self.gaps.clone();
        let change = move |tables: &JournalTables<'_>| {
            job(tables)?;
            tables.gaps().map(|gaps| drop(published.send_replace(Arc::new(gaps))))
        };
        self.run_unverified(change).await
    }
}

impl JournalTables<'_> {
    pub(super) fn gaps(&self) -> Result<Vec<JournalGap>> {
        Ok(self.gap_rows()?.into_iter().filter(|row| row.from != row.until).collect())
    }

    fn gap_rows(&self) -> Result<Vec<JournalGap>> {
        let mut statement = self.connection.prepare_cached("SELECT gap FROM gaps")?;
        let mut gaps = statement.query_map([], decoded)?.collect::<Result<Vec<JournalGap>>>()?;
        gaps.sort_by_key(|gap| (gap.from.sequence, gap.until.sequence));
        Ok(gaps)
    }

    /// Replaces the same gap with an earlier end, which an interrupted start has left.
    pub(super) fn add_gap(&self, gap: &JournalGap) -> Result<()> {
        let name = canonical_bytes(&(gap.from.sequence, gap.cause, &gap.parties));
        let row = (blake3::hash(&name).as_bytes().to_vec(), canonical_bytes(gap));
        self.execute("INSERT OR REPLACE INTO gaps VALUES (?, ?)", row)
    }
}

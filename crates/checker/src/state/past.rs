//! Removes old history from a replay's memory, by pruning it when the ledger does or by moving it to an archive.

use ledger::{Origin, OutputId, Sequence};

use super::{HistoryCoverage, OutputRow, ReplayState, RowFate, TransactionRow};
use crate::archive::{ArchiveHandle, Fact, FactKey, HistoryHorizon};
use crate::evidence::Fate;
use crate::hashing::IdMap;
use crate::retention::ReplayedHistory;

impl ReplayState {
    /// Prunes the history that the ledger has pruned. The rows of spent outputs are physically removed only once the
    /// number of rows has doubled.
    pub(crate) fn prune_to(&mut self, kept: &ReplayedHistory) {
        self.references_from = kept.first_reference();
        if (kept.first(), kept.first_batch()) == (self.remembered_from, self.remembered_from_batch) {
            return;
        }
        (self.remembered_from, self.remembered_from_batch) = (kept.first(), kept.first_batch());
        // The root of the empty log is common to every ledger, so it is never pruned.
        self.roots.retain(|size, (_, batch)| *batch >= kept.first_batch() || *size == Sequence::default());
        if self.names.len() > self.rows_after_compaction.saturating_mul(2) {
            self.compact_before(self.remembered_from);
        }
    }

    /// Rebuilds the rows. For transactions before the log position `first`, only unspent outputs and the retained
    /// records of settled terms and notes survive.
    fn compact_before(&mut self, first: Sequence) {
        let mut winners: Vec<u32> = self.settled.values().copied().collect();
        winners.retain(|row| self.remembered_winner(*row).is_some());
        winners.sort_unstable();
        let (names, outputs) = (std::mem::take(&mut self.names), std::mem::take(&mut self.outputs));
        let empty = IdMap::with_hasher(self.transactions.hasher().clone());
        let transactions = std::mem::replace(&mut self.transactions, empty);
        let of = |row: &TransactionRow| outputs.range(row.places());
        let mut moved: Vec<Option<u32>> = Vec::with_capacity(names.len());
        for name in names.iter() {
            let row = transactions.get(name).copied();
            let stays = row.filter(|row| {
                row.sequence.is_some_and(|sequence| sequence >= first)
                    || of(row).any(|output| matches!(output.fate, RowFate::Unspent(_)))
            });
            let has_won = row.filter(|row| winners.binary_search(&row.row).is_ok());
            let stays = stays.or(has_won.map(|row| TransactionRow { outputs: 0, ..row }));
            moved.push(stays.map(|row| self.add_row(*name, row.sequence, row.outputs, RowFate::NotCreated).row));
        }
        for name in names.iter() {
            let (Some(row), Some(here)) = (transactions.get(name), self.transactions.get(name)) else { continue };
            let remembered = row.sequence.is_some_and(|sequence| sequence >= first);
            for (slot, output) in here.places().zip(of(row)) {
                let fate = match output.fate {
                    RowFate::Spent(by) if remembered => {
                        let by = usize::try_from(by).ok().and_then(|by| *moved.get(by)?);
                        by.map_or(RowFate::Unknown, RowFate::Spent)
                    }
                    RowFate::Spent(_) => RowFate::NotCreated,
                    fate @ (RowFate::NotCreated | RowFate::Unknown | RowFate::Unspent(_)) => fate,
                };
                if let Some(slot) = self.outputs.get_mut(slot) {
                    *slot = OutputRow { id: output.id, fate };
                }
            }
        }
        self.settled.retain(|_, row| {
            let here = usize::try_from(*row).ok().and_then(|row| *moved.get(row)?);
            *row = here.unwrap_or(*row);
            here.is_some()
        });
        self.rows_after_compaction = self.names.len();
    }

    /// Returns all retained in-memory history as facts. Unspent outputs are not included.
    pub(super) fn facts(&self) -> Vec<Fact> {
        let mut facts: Vec<_> =
            self.roots.iter().map(|(size, (root, batch))| Fact::Root(*size, *root, *batch)).collect();
        facts.extend(self.settled.iter().filter_map(|(terms, row)| {
            let (by, place) = self.remembered_winner(*row)?;
            Some(Fact::Settled(*terms, by, place))
        }));
        for name in self.names.iter() {
            let Some(row) = self.transactions.get(name) else { continue };
            facts.extend(
                row.sequence.filter(|place| *place >= self.remembered_from).map(|place| Fact::Sequenced(*name, place)),
            );
            for (index, output) in (0_u16..).zip(self.outputs.range(row.places())) {
                if let RowFate::Spent(by) = output.fate
                    && self.is_remembered(row, by)
                {
                    let (origin, created_at) = (Origin { transaction: *name, index }, row.sequence.unwrap_or_default());
                    facts.extend(self.name(by).map(|by| Fact::Spent(origin, output.id, by, created_at)));
                }
            }
        }
        facts
    }

    fn rows(&self) -> usize {
        self.names.len().saturating_add(self.outputs.len()).saturating_add(self.roots.len())
    }

    /// Moves history to the archive if enough rows have accumulated. Called between batches. The threshold is at least
    /// the number of rows that stayed in memory last time, which amortises the cost of rebuilding them.
    pub(crate) fn archive_if_due(&mut self) {
        let is_due =
            |link: &&ArchiveHandle| self.rows().saturating_sub(link.live_rows) >= link.recent_rows.max(link.live_rows);
        // An archive cannot represent unknown states, so only a complete history is archived.
        let Some(link) = self.archive.as_ref().filter(is_due).filter(|_| self.history == HistoryCoverage::Complete)
        else {
            return;
        };
        if link.checked(link.archive.add(&self.facts(), self.horizon())).is_none() {
            return;
        }
        self.settled.clear();
        self.roots.retain(|size, _| *size == Sequence::default());
        self.compact_before(self.batch_begins);
        let live_rows = self.rows();
        if let Some(link) = &mut self.archive {
            (link.live_rows, link.moves) = (live_rows, link.moves.saturating_add(1));
        }
    }

    const fn horizon(&self) -> HistoryHorizon {
        HistoryHorizon {
            place: self.remembered_from,
            batch: self.remembered_from_batch,
            references: self.references_from,
        }
    }

    /// Returns the archived fact for `key`, unless the ledger has pruned it.
    pub(super) fn archived(&self, key: FactKey) -> Option<Fact> {
        let link = self.archive.as_ref().filter(|link| link.moves > 0)?;
        link.checked(link.archive.get(&key))?.filter(|fact| self.horizon().includes(fact))
    }

    /// Looks up the archived state of an output that the in-memory state has as neither unspent nor spent.
    pub(crate) fn archived_fate(&self, origin: &Origin, id: OutputId) -> Fate {
        match self.archived(FactKey::Spent(*origin)) {
            Some(Fact::Spent(_, spent, by, _)) if spent == id => Fate::Spent { by },
            Some(_) | None => Fate::Absent,
        }
    }
}

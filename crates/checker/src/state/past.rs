//! Removes old history from a replay's memory, by pruning it when the ledger does or by moving it to an archive.

use ledger::{Origin, OutputId, Sequence};

use super::{HistoryCoverage, OutputRow, ReplayState, StoredOutputState, TransactionRow};
use crate::archive::{ArchiveHandle, Fact, FactKey, HistoryHorizon};
use crate::evidence::Fate;
use crate::hashing::IdMap;
use crate::retention::ReplayedHistory;

impl ReplayState {
    /// Prunes the replay's history to match the range that the ledger retains. Memory is reclaimed lazily, once the
    /// number of transaction rows has doubled since the last compaction.
    pub(crate) fn prune_to(&mut self, retention: &ReplayedHistory) {
        self.references_retained_from = retention.first_reference();
        if (retention.first(), retention.first_batch()) == (self.first_retained_log_position, self.first_retained_batch)
        {
            return;
        }
        (self.first_retained_log_position, self.first_retained_batch) = (retention.first(), retention.first_batch());
        // The root of the empty log is common to every ledger, so it is never pruned.
        self.roots_by_log_size
            .retain(|size, (_, batch)| *batch >= retention.first_batch() || *size == Sequence::default());
        if self.transaction_ids.len() > self.row_count_after_compaction.saturating_mul(2) {
            self.compact_history_before(self.first_retained_log_position);
        }
    }

    /// Compacts the in-memory tables by dropping the history before the log position `first`. Unspent outputs and the
    /// retained records of settled terms and notes are preserved.
    fn compact_history_before(&mut self, first: Sequence) {
        let mut settlers: Vec<u32> = self.transaction_rows_by_settled_terms.values().copied().collect();
        settlers.retain(|row| self.settling_transaction_if_retained(*row).is_some());
        settlers.sort_unstable();
        let (transaction_ids, outputs) = (std::mem::take(&mut self.transaction_ids), std::mem::take(&mut self.outputs));
        let empty = IdMap::with_hasher(self.transactions.hasher().clone());
        let transactions = std::mem::replace(&mut self.transactions, empty);
        let outputs_of = |row: &TransactionRow| outputs.range(row.output_indexes());
        let mut new_indexes: Vec<Option<u32>> = Vec::with_capacity(transaction_ids.len());
        for transaction_id in transaction_ids.iter() {
            let row = transactions.get(transaction_id).copied();
            let surviving_row = row.filter(|row| {
                row.log_position.is_some_and(|sequence| sequence >= first)
                    || outputs_of(row).any(|output| matches!(output.state, StoredOutputState::Unspent(_)))
            });
            let settler_row = row.filter(|row| settlers.binary_search(&row.row_index).is_ok());
            let surviving_row = surviving_row.or(settler_row.map(|row| TransactionRow { output_count: 0, ..row }));
            new_indexes.push(surviving_row.map(|row| {
                self.add_transaction_row(
                    *transaction_id,
                    row.log_position,
                    row.output_count,
                    StoredOutputState::NotCreated,
                )
                .row_index
            }));
        }
        for transaction_id in transaction_ids.iter() {
            let (Some(row), Some(new_row)) = (transactions.get(transaction_id), self.transactions.get(transaction_id))
            else {
                continue;
            };
            let is_retained = row.log_position.is_some_and(|sequence| sequence >= first);
            for (slot, output) in new_row.output_indexes().zip(outputs_of(row)) {
                let fate = match output.state {
                    StoredOutputState::SpentByTransactionRow(spender_row) if is_retained => {
                        let spender_row =
                            usize::try_from(spender_row).ok().and_then(|spender_row| *new_indexes.get(spender_row)?);
                        spender_row.map_or(StoredOutputState::Unknown, StoredOutputState::SpentByTransactionRow)
                    }
                    StoredOutputState::SpentByTransactionRow(_) => StoredOutputState::NotCreated,
                    fate @ (StoredOutputState::NotCreated
                    | StoredOutputState::Unknown
                    | StoredOutputState::Unspent(_)) => fate,
                };
                if let Some(slot) = self.outputs.get_mut(slot) {
                    *slot = OutputRow { id: output.id, state: fate };
                }
            }
        }
        self.transaction_rows_by_settled_terms.retain(|_, row| {
            let new_row = usize::try_from(*row).ok().and_then(|row| *new_indexes.get(row)?);
            *row = new_row.unwrap_or(*row);
            new_row.is_some()
        });
        self.row_count_after_compaction = self.transaction_ids.len();
    }

    /// Exports all retained in-memory history as [`Fact`] records, for an archive or a snapshot. Unspent outputs are
    /// not included.
    pub(super) fn export_history(&self) -> Vec<Fact> {
        let mut facts: Vec<_> =
            self.roots_by_log_size.iter().map(|(size, (root, batch))| Fact::Root(*size, *root, *batch)).collect();
        facts.extend(self.transaction_rows_by_settled_terms.iter().filter_map(|(terms, row)| {
            let (by, position) = self.settling_transaction_if_retained(*row)?;
            Some(Fact::Settled(*terms, by, position))
        }));
        for transaction_id in self.transaction_ids.iter() {
            let Some(row) = self.transactions.get(transaction_id) else { continue };
            facts.extend(
                row.log_position
                    .filter(|position| *position >= self.first_retained_log_position)
                    .map(|position| Fact::Sequenced(*transaction_id, position)),
            );
            for (index, output) in (0_u16..).zip(self.outputs.range(row.output_indexes())) {
                if let StoredOutputState::SpentByTransactionRow(by) = output.state
                    && self.is_spend_record_retained(row, by)
                {
                    let (origin, created_at) =
                        (Origin { transaction: *transaction_id, index }, row.log_position.unwrap_or_default());
                    facts.extend(self.transaction_id(by).map(|by| Fact::Spent(origin, output.id, by, created_at)));
                }
            }
        }
        facts
    }

    fn row_count(&self) -> usize {
        self.transaction_ids.len().saturating_add(self.outputs.len()).saturating_add(self.roots_by_log_size.len())
    }

    /// Moves history from memory to the archive if enough new rows have accumulated. Called between batches.
    ///
    /// To amortise the cost of compaction, there must be at least as many new rows as stayed in memory after the
    /// previous move.
    pub(crate) fn archive_if_due(&mut self) {
        let is_due = |link: &&ArchiveHandle| {
            self.row_count().saturating_sub(link.row_count_after_last_flush)
                >= link.archive_threshold_rows.max(link.row_count_after_last_flush)
        };
        // Archive only if the replay has the complete history, because an archive cannot represent an output whose
        // state is unknown.
        let Some(link) =
            self.archive.as_ref().filter(is_due).filter(|_| self.history_coverage == HistoryCoverage::Complete)
        else {
            return;
        };
        if link.ok_or_record_fault(link.archive.add(&self.export_history(), self.history_horizon())).is_none() {
            return;
        }
        self.transaction_rows_by_settled_terms.clear();
        self.roots_by_log_size.retain(|size, _| *size == Sequence::default());
        self.compact_history_before(self.batch_first_log_position);
        let resident_rows = self.row_count();
        if let Some(link) = &mut self.archive {
            (link.row_count_after_last_flush, link.flush_count) = (resident_rows, link.flush_count.saturating_add(1));
        }
    }

    const fn history_horizon(&self) -> HistoryHorizon {
        HistoryHorizon {
            first_log_position: self.first_retained_log_position,
            first_batch: self.first_retained_batch,
            references_retained_from: self.references_retained_from,
        }
    }

    /// Looks up a history record in the archive. Returns `None` if the record does not exist or the ledger has pruned
    /// it.
    pub(super) fn archived_fact(&self, key: FactKey) -> Option<Fact> {
        let link = self.archive.as_ref().filter(|link| link.flush_count > 0)?;
        link.ok_or_record_fault(link.archive.get(&key))?.filter(|fact| self.history_horizon().includes(fact))
    }

    /// Looks up an output in the archive after an in-memory lookup has missed. Returns `Spent` if the archive records
    /// that the output was spent, and `Absent` otherwise.
    pub(crate) fn archived_output_state(&self, origin: &Origin, id: OutputId) -> Fate {
        match self.archived_fact(FactKey::Spent(*origin)) {
            Some(Fact::Spent(_, spent, by, _)) if spent == id => Fate::Spent { by },
            Some(_) | None => Fate::Absent,
        }
    }
}

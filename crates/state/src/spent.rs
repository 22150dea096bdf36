//! Tracks recently spent outputs and their spending transactions in memory. Only a double spend needs a lookup, so the
//! outputs are appended unsorted, indexed at the first lookup, and sorted when they are flushed.

use foldhash::HashMap;
use ledger::apply::BatchEffects;
use ledger::{OutputId, Sequence, TransactionId};
use seams::sync::Mutex;

use super::codec::{self, SpentKey, SpentOutputRef};

#[derive(Debug, Default)]
pub(super) struct SpentOutputs {
    outputs: Vec<SpentOutput>,
    index: Mutex<SpentIndex>,
}

#[derive(Debug, Default)]
struct SpentIndex {
    /// The number of spent outputs that have been indexed so far.
    indexed_output_count: usize,
    /// The index of each output in the list of spent outputs. The key is the creating transaction's log position, with
    /// the output's index and id prefix.
    list_index_by_output: HashMap<(Sequence, SpentOutputRef), usize>,
}

#[derive(Debug, Clone, Copy)]
struct SpentOutput {
    creator_log_position: Sequence,
    spender_log_position: Sequence,
    output_ref: SpentOutputRef,
    spender_id: TransactionId,
}

impl SpentOutput {
    const fn key(&self) -> SpentKey {
        SpentKey::new(self.creator_log_position, self.output_ref.output_index, self.spender_log_position)
    }
}

impl SpentOutputs {
    /// Creates an empty list with the capacity for as many outputs as this list holds.
    pub(super) fn empty_with_same_capacity(&self) -> Self {
        Self { outputs: Vec::with_capacity(self.outputs.len()), ..Self::default() }
    }

    /// Returns the number of spent outputs. This can exceed the number of rows, because outputs with the same creator
    /// and spender share a row.
    pub(super) const fn len(&self) -> usize {
        self.outputs.len()
    }

    pub(super) fn add_effects(&mut self, effects: &BatchEffects) {
        let mut records = effects.records.iter().peekable();
        for consumed in &effects.consumed {
            while records.next_if(|record| record.sequence < consumed.spender).is_some() {}
            let spender = records.peek().filter(|record| record.sequence == consumed.spender);
            self.outputs.push(SpentOutput {
                creator_log_position: consumed.output.place.sequence,
                spender_log_position: consumed.spender,
                output_ref: SpentOutputRef::new(consumed.output.place.index, &consumed.output.id),
                spender_id: spender.expect("outputs are consumed in the order of the batch").transaction,
            });
        }
    }

    /// Returns the transaction that spent output `index` of the transaction at log position `creator`, if this list
    /// records the spend.
    pub(super) fn find_spender(&self, creator: Sequence, index: u16, id: &OutputId) -> Option<TransactionId> {
        let SpentIndex { indexed_output_count: indexed_count, list_index_by_output: positions } =
            &mut *self.index.lock();
        for (position, output) in self.outputs.iter().enumerate().skip(*indexed_count) {
            positions.entry((output.creator_log_position, output.output_ref)).or_insert(position);
        }
        *indexed_count = self.outputs.len();
        positions.get(&(creator, SpentOutputRef::new(index, id))).map(|position| self.outputs[*position].spender_id)
    }

    /// Emits, in key order, the `Spent` table's rows for outputs created at log position `first` or later.
    pub(super) fn emit_rows(&self, first: Sequence, emit: &mut dyn FnMut(&[u8], &[u8])) {
        let retained_outputs =
            self.outputs.iter().enumerate().filter(|(_, output)| output.creator_log_position >= first);
        let mut order: Vec<(SpentKey, usize)> =
            retained_outputs.map(|(position, output)| (output.key(), position)).collect();
        order.sort_unstable();
        let mut row = Vec::new();
        for outputs in order.chunk_by(|(one, _), (next, _)| one == next) {
            let (key, position) = outputs[0];
            row.clear();
            let output_refs = outputs.iter().map(|(_, position)| self.outputs[*position].output_ref);
            codec::append_spent_row(&mut row, &self.outputs[position].spender_id, output_refs);
            emit(&key.encode(), &row);
        }
    }
}

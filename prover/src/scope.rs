//! Counts the outputs, atomic groups and other items that a batch's proof obligations cover, for reports.

use checker::{Chunk, Finding};

use crate::index::{BatchIndex, is_command};

/// Counts of the outputs, groups and other items that a batch's proof obligations cover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProofScope {
    /// The number of outputs that the batch's transactions touch.
    pub output_count: usize,
    /// The number of outputs that more than one transaction touches.
    pub multi_transaction_output_count: usize,
    /// The number of single-use terms and notes that the batch refers to.
    pub terms_and_note_count: usize,
    /// The number of atomic groups.
    pub group_count: usize,
    /// The number of transactions that include a signed head.
    pub signed_head_count: usize,
    /// The number of command transactions. Only the replay, not the solver, checks which outputs were available for
    /// their input selection.
    pub command_count: usize,
}

impl ProofScope {
    /// Counts the items that the proof obligations of a batch cover.
    ///
    /// # Errors
    /// The evidence does not list every output that its transactions access.
    pub fn from_chunks(chunks: &[&Chunk]) -> Result<Self, Finding> {
        let index = BatchIndex::from_chunks(chunks)?;
        let outputs = || (0..index.objects.len()).filter(|object| index.output(*object).is_some());
        let body = |transaction: usize| &index.transactions[transaction].entry.received.transaction().body;
        Ok(Self {
            output_count: outputs().count(),
            command_count: index.transactions.iter().filter(|it| is_command(it.entry)).count(),
            multi_transaction_output_count: outputs()
                .filter(|output| index.accessing_transactions(*output).count() > 1)
                .count(),
            terms_and_note_count: index.objects.len() - outputs().count(),
            group_count: index.submission_ranges.iter().filter(|unit| body(unit.start).atomic.is_some()).count(),
            signed_head_count: (0..index.transactions.len()).filter(|it| body(*it).seen_head.is_some()).count(),
        })
    }
}

//! Collects the distinct patterns of a batch. This is nearly all of the work of proving with a warm cache. It needs
//! neither the solver nor the cache, so it can run on any thread and in any order.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use checker::{Chunk, Finding};
use foldhash::fast::RandomState;

use crate::abstraction::{ProofObligation, for_each_obligation};
use crate::index::BatchIndex;
use crate::pattern::Pattern;

/// The proof obligations of a batch.
#[derive(Debug, Default)]
pub struct Decomposition {
    /// The distinct canonical patterns, in order of first use.
    pub patterns: Vec<UsedPattern>,
    /// The distinct proof obligations selected for a spot check of the pattern cache. They are proved again in full,
    /// with their concrete values.
    pub cache_audit_obligations: Vec<ProofObligation>,
    /// The error, if the evidence is too malformed for all of its obligations to be extracted.
    pub evidence_error: Option<Finding>,
    pub(crate) connected_component_count: usize,
    pub(crate) duration: Duration,
}

/// A canonical pattern and its uses in a batch.
#[derive(Debug)]
pub struct UsedPattern {
    /// The canonical pattern.
    pub pattern: Pattern,
    /// The first obligation that has this pattern.
    pub first_obligation: Arc<ProofObligation>,
    /// For each proof obligation that uses this pattern, the index of the obligation's first transaction in the batch.
    pub first_transaction_index_per_use: Vec<usize>,
}

impl Decomposition {
    /// Decomposes the chunks of a batch into proof obligations. One in every `audit_every` transactions is selected for
    /// an audit that bypasses the pattern cache; 0 disables audits.
    #[must_use]
    pub fn from_chunks(chunks: &[&Chunk], replay_accepts: bool, audit_every: u64) -> Self {
        let started = Instant::now();
        let mut decomposition = Self::default();
        decomposition.evidence_error = decomposition.collect_obligations(chunks, replay_accepts, audit_every).err();
        decomposition.duration = started.elapsed();
        decomposition
    }

    fn collect_obligations(
        &mut self,
        chunks: &[&Chunk],
        replay_accepts: bool,
        audit_every: u64,
    ) -> Result<(), Finding> {
        let index = BatchIndex::from_chunks(chunks)?;
        self.connected_component_count =
            index.connected_component_indexes().into_iter().max().map_or(0, |last| last + 1);
        let sequences = index.transactions.iter().map(|transaction| transaction.entry.sequence.get());
        let is_audited: Vec<bool> = sequences.map(|it| it.saturating_add(1).is_multiple_of(audit_every)).collect();
        let mut audited_instances = HashSet::new();
        let mut positions: HashMap<Pattern, usize, RandomState> = HashMap::default();
        for_each_obligation(&index, chunks, replay_accepts, &mut |instance| {
            if is_audited.get(instance.first_transaction_index) == Some(&true)
                && audited_instances.insert((instance.pattern.clone(), instance.concrete_values.clone()))
            {
                self.cache_audit_obligations.push(instance.clone());
            }
            let mut shared_instance = None;
            instance.pattern.for_each_canonical(|pattern| {
                let position = positions.get(pattern).copied().unwrap_or_else(|| {
                    let first = Arc::clone(shared_instance.get_or_insert_with(|| Arc::new(instance.clone())));
                    positions.insert(pattern.clone(), self.patterns.len());
                    self.patterns.push(UsedPattern {
                        pattern: pattern.clone(),
                        first_obligation: first,
                        first_transaction_index_per_use: Vec::new(),
                    });
                    self.patterns.len() - 1
                });
                self.patterns[position].first_transaction_index_per_use.push(instance.first_transaction_index);
            });
        })
    }
}

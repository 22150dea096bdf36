//! Collects the distinct patterns of a chunk. This is nearly all of the work of proving with a warm cache. It needs
//! neither the solver nor the cache, so it can run on any thread and in any order.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use checker::{Chunk, Entry, Finding, realtime};
use foldhash::fast::RandomState;

use crate::abstraction::{Instance, for_each_instance};
use crate::index::ChunkIndex;
use crate::pattern::Pattern;

/// The proof obligations of a chunk.
#[derive(Debug, Default)]
pub struct Decomposition {
    /// The distinct canonical patterns, in order of first use.
    pub patterns: Vec<UsedPattern>,
    /// The instances that are also proved in full, as a spot check of canonicalisation and the cache.
    pub audits: Vec<Instance>,
    /// A fault in the evidence that is visible without the solver.
    pub defect: Option<Finding>,
    pub(crate) components: usize,
    pub(crate) took: Duration,
}

/// A canonical pattern and its uses in a chunk.
#[derive(Debug)]
pub struct UsedPattern {
    /// The canonical pattern.
    pub pattern: Pattern,
    /// Its first instance.
    pub first: Instance,
    /// The first entry of each of its instances.
    pub uses: Vec<usize>,
}

impl Decomposition {
    /// Decomposes a chunk. One in `audit_every` log positions is audited, or none if it is 0.
    #[must_use]
    pub fn of(chunk: &Chunk, replay_accepts: bool, audit_every: u64) -> Self {
        let started = Instant::now();
        let mut decomposition = Self::default();
        decomposition.defect =
            decomposition.collect(chunk, replay_accepts, audit_every).and_then(|()| check_real_time(chunk)).err();
        decomposition.took = started.elapsed();
        decomposition
    }

    fn collect(&mut self, chunk: &Chunk, replay_accepts: bool, audit_every: u64) -> Result<(), Finding> {
        let index = ChunkIndex::of(chunk)?;
        self.components = index.components(chunk).len();
        let is_audited = |entry: &Entry| entry.sequence.get().saturating_add(1).is_multiple_of(audit_every);
        let mut positions: HashMap<Pattern, usize, RandomState> = HashMap::default();
        for_each_instance(chunk, &index, replay_accepts, &mut |instance| {
            let entry = instance.entries.start;
            if is_audited(&chunk.entries[entry]) {
                self.audits.push(instance.clone());
            }
            let position = *positions.entry(instance.pattern.canonical()).or_insert_with_key(|pattern| {
                self.patterns.push(UsedPattern { pattern: pattern.clone(), first: instance, uses: Vec::new() });
                self.patterns.len() - 1
            });
            self.patterns[position].uses.push(entry);
        })
    }
}

fn check_real_time(chunk: &Chunk) -> Result<(), Finding> {
    let stamps = chunk.entries.iter().map(|entry| realtime::Stamped {
        id: entry.id(),
        sequence: entry.sequence,
        invoked: entry.invoked,
        responded: entry.responded,
    });
    realtime::scan(chunk.before.real_time, stamps).map(drop).map_err(Finding::Refuted)
}

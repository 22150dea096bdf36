//! The cache of proved patterns.
//!
//! The cache consists of a young and an old hash table. When the young table is full, it replaces the old table. A hit
//! moves a pattern to the young table, so patterns in use stay cached.
//!
//! The cache is not persisted: a pattern read from disk could not be trusted until it was proved again, which a
//! restarted prover does anyway on first use.

use std::collections::HashMap;

use foldhash::fast::RandomState;
use ledger::Hash;

use crate::pattern::Pattern;

/// The bytes charged per cache entry, in addition to the pattern's heap memory. The factor of 3 allows for empty slots,
/// because a hash table that has just grown is only 7/16 full.
const ENTRY_OVERHEAD_BYTES: usize = 3 * size_of::<(Pattern, Hash)>();

/// A set of proved patterns with a memory limit.
#[derive(Debug)]
pub struct PatternCache {
    young_generation: CacheGeneration,
    old_generation: CacheGeneration,
    generation_bytes_max: usize,
}

#[derive(Debug, Default)]
struct CacheGeneration {
    digests_by_pattern: HashMap<Pattern, Hash, RandomState>,
    /// The bytes charged for this hash table. The value does not decrease when an entry is removed, because the table
    /// does not shrink.
    bytes: usize,
}

impl PatternCache {
    /// Creates an empty cache. With a limit of 0, it stays empty.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self {
            young_generation: CacheGeneration::default(),
            old_generation: CacheGeneration::default(),
            generation_bytes_max: bytes_max / 2,
        }
    }

    /// The number of patterns.
    pub fn len(&self) -> usize {
        self.young_generation.digests_by_pattern.len() + self.old_generation.digests_by_pattern.len()
    }

    /// Whether the cache is empty.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The memory that counts against the limit, in bytes.
    pub const fn bytes(&self) -> usize {
        self.young_generation.bytes + self.old_generation.bytes
    }

    /// The digest of a pattern, if it is cached.
    pub(crate) fn find(&mut self, pattern: &Pattern) -> Option<Hash> {
        if let Some(digest) = self.young_generation.digests_by_pattern.get(pattern) {
            return Some(*digest);
        }
        let digest = self.old_generation.digests_by_pattern.remove(pattern)?;
        self.insert(pattern, digest);
        Some(digest)
    }

    pub(crate) fn clear(&mut self) {
        (self.young_generation, self.old_generation) = Default::default();
    }

    /// Returns whether `pattern` is small enough to be cached within the memory limit.
    pub(crate) fn can_fit(&self, pattern: &Pattern) -> bool {
        entry_bytes(pattern) <= self.generation_bytes_max
    }

    /// Adds a proved pattern. The caller must first check [`Self::can_fit`].
    pub(crate) fn insert(&mut self, pattern: &Pattern, digest: Hash) {
        assert!(self.can_fit(pattern), "the caller checks that the pattern fits");
        if self.young_generation.bytes + entry_bytes(pattern) > self.generation_bytes_max {
            self.old_generation = std::mem::take(&mut self.young_generation);
        }
        self.young_generation.bytes += entry_bytes(pattern);
        self.young_generation.digests_by_pattern.insert(pattern.clone(), digest);
    }
}

fn entry_bytes(pattern: &Pattern) -> usize {
    ENTRY_OVERHEAD_BYTES + pattern.heap_bytes()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pattern::{AmountKind, AmountPattern, BalancePattern};

    #[test]
    fn the_cache_stays_within_its_byte_limit_and_keeps_patterns_in_use() {
        let pattern = |terms: usize| {
            let term = AmountPattern { kind: AmountKind::Input, is_negative: false };
            Pattern::Balance(BalancePattern { is_conserved: true, amounts: vec![term; terms] })
        };
        let mut cache = PatternCache::new(10_000);
        for terms in 0..1_500 {
            cache.insert(&pattern(terms), pattern(terms).digest());
            assert_eq!(cache.find(&pattern(0)), Some(pattern(0).digest()));
            assert!(cache.bytes() <= 10_000);
        }
        assert_eq!(cache.len(), 3, "only one large pattern fits in each generation");
        assert!(!cache.can_fit(&pattern(3_000)));
    }
}

//! The proved patterns, found by their whole keys.
//!
//! Only proofs are kept. The cache is bounded by two generations: when the younger is full, the older is dropped, so
//! patterns in use stay. Patterns loaded from disk are not trusted but proved again.

use std::collections::HashMap;
use std::io;

use foldhash::fast::RandomState;
use ledger::Hash;
use ledger::identifier::canonical_bytes;

use crate::encode::encode;
use crate::pattern::{Pattern, PatternKey};
use crate::solver::{ObligationSolver, SolverAnswer};

/// Most patterns kept. Real traffic has hundreds. A key takes some hundred bytes.
pub const PATTERNS_MAX: usize = 1 << 16;

/// A bounded set of proved patterns.
#[derive(Debug, Clone)]
pub struct PatternCache {
    young: HashMap<PatternKey, Hash, RandomState>,
    old: HashMap<PatternKey, Hash, RandomState>,
    generation_max: usize,
}

/// The result of loading stored patterns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Loaded {
    /// Patterns that were proved again.
    pub proved: usize,
    /// Patterns that were dropped, because they belong to other versions or could not be proved.
    pub dropped: usize,
}

impl Default for PatternCache {
    fn default() -> Self {
        Self::new(PATTERNS_MAX)
    }
}

impl PatternCache {
    /// Creates an empty cache for at most this many patterns. With 0 it stays empty.
    #[must_use]
    pub fn new(patterns_max: usize) -> Self {
        Self { young: HashMap::default(), old: HashMap::default(), generation_max: patterns_max.div_ceil(2) }
    }

    /// Number of patterns.
    #[must_use]
    pub fn len(&self) -> usize {
        self.young.len().saturating_add(self.old.len())
    }

    /// Whether the cache is empty.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// The digest of a proved pattern. The whole key is compared.
    pub fn find(&mut self, key: &PatternKey) -> Option<Hash> {
        if let Some(digest) = self.young.get(key) {
            return Some(*digest);
        }
        let (key, digest) = self.old.remove_entry(key)?;
        self.insert(key, digest);
        Some(digest)
    }

    /// Removes all patterns.
    pub fn clear(&mut self) {
        self.young.clear();
        self.old.clear();
    }

    /// Adds a pattern. It must have been proved.
    pub(crate) fn insert(&mut self, key: PatternKey, digest: Hash) {
        if self.generation_max == 0 {
            return;
        }
        if self.young.len() >= self.generation_max {
            self.old = std::mem::take(&mut self.young);
        }
        self.young.insert(key, digest);
    }

    /// The keys of all patterns, to be stored. Equal caches have equal bytes.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        // sorted, because the maps have no stable order
        let mut keys: Vec<&PatternKey> = self.young.keys().chain(self.old.keys()).collect();
        keys.sort_unstable();
        let keys: Vec<&[u8]> = keys.into_iter().map(PatternKey::as_bytes).collect();
        canonical_bytes(&keys)
    }

    /// Loads stored patterns. Each is proved again before it is used; those of other versions are dropped.
    ///
    /// # Errors
    /// The bytes are not a stored cache.
    pub fn load(&mut self, bytes: &[u8], solver: &mut ObligationSolver) -> io::Result<Loaded> {
        let kept: Vec<Vec<u8>> = borsh::from_slice(bytes)?;
        let mut loaded = Loaded::default();
        for bytes in &kept {
            match PatternKey::from_bytes(bytes).filter(|key| is_lemma(key, solver)) {
                Some(key) => {
                    let digest = key.digest();
                    self.insert(key, digest);
                    loaded.proved += 1;
                }
                None => loaded.dropped += 1,
            }
        }
        Ok(loaded)
    }
}

/// Whether the key's pattern can be proved from the key's bytes alone, with hypotheses that can hold.
fn is_lemma(key: &PatternKey, solver: &mut ObligationSolver) -> bool {
    let formula = key.pattern().as_ref().map(|pattern: &Pattern| encode(pattern, None));
    formula.is_some_and(|formula| {
        solver.can_hold(&formula) == Some(true) && solver.decide(&formula) == SolverAnswer::Proved
    })
}

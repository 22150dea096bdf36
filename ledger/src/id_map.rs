//! Hash maps keyed by identifiers. Identifiers are already BLAKE3 hashes, so a map needs no second strong hash.
//! However, a sender could search for identifiers that share a bucket, and turn each lookup into a scan. Each map
//! therefore has a seed that depends on its own keys, such as the bundle's digest or the transaction's id, which the
//! sender cannot know until the keys are chosen.
//!
//! These maps are never iterated, so their order cannot affect any result.

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher};

/// A map keyed by identifiers.
pub(crate) type IdMap<K, V> = HashMap<K, V, IdHasherBuilder>;

/// A seeded [`BuildHasher`] for an [`IdMap`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct IdHasherBuilder {
    seed: [u64; 2],
}

impl IdHasherBuilder {
    /// Creates a hasher builder seeded from `entropy`, which must depend on all keys of the map to prevent hash
    /// flooding.
    pub(crate) fn new(entropy: &[u8; 32]) -> Self {
        Self { seed: leading_u64_pair(entropy).unwrap_or_default() }
    }

    /// An empty map with space for `capacity` entries.
    pub(crate) fn new_map<K, V>(self, capacity: usize) -> IdMap<K, V> {
        HashMap::with_capacity_and_hasher(capacity, self)
    }
}

impl BuildHasher for IdHasherBuilder {
    type Hasher = IdHasher;

    fn build_hasher(&self) -> IdHasher {
        IdHasher { seed: self.seed, hash: 0 }
    }
}

/// A fast hasher for 32-byte ids. It XORs the id's first two 64-bit words with the hash seed, multiplies them, and XORs
/// the halves of the product.
#[derive(Debug)]
pub(crate) struct IdHasher {
    seed: [u64; 2],
    hash: u64,
}

impl Hasher for IdHasher {
    fn write(&mut self, bytes: &[u8]) {
        let Some([first, second]) = leading_u64_pair(bytes) else { return };
        let [mask_first, mask_second] = self.seed;
        let product = u128::from(first ^ mask_first).wrapping_mul(u128::from(second ^ mask_second));
        let high = u64::try_from(product >> 64).expect("the upper half of 128 bits");
        let low = u64::try_from(product & u128::from(u64::MAX)).expect("the lower half of 128 bits");
        self.hash = high ^ low;
    }

    // Ignores the key's length prefix, which is the same for all keys.
    fn write_usize(&mut self, _length: usize) {}

    fn finish(&self) -> u64 {
        self.hash
    }
}

fn leading_u64_pair(bytes: &[u8]) -> Option<[u64; 2]> {
    let (words, _) = bytes.as_chunks::<8>();
    match words {
        [first, second, ..] => Some([u64::from_le_bytes(*first), u64::from_le_bytes(*second)]),
        [] | [_] => None,
    }
}

//! A process-wide cache of parsed public keys. Parsing a compressed point takes a square root, which costs up to a
//! third of a signature check.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::{LazyLock, PoisonError, RwLock};

/// The capacity of each cache, which then takes at most 40 MB. A full cache is cleared.
const CACHED_KEYS_MAX: usize = 50_000;

/// Maps the encodings of valid keys to their parsed form. The cache affects only speed, never a result.
pub(crate) struct KeyCache<K, V>(LazyLock<RwLock<HashMap<K, V>>>);

impl<K: Copy + Eq + Hash, V: Clone> KeyCache<K, V> {
    pub(crate) const fn new() -> Self {
        Self(LazyLock::new(RwLock::default))
    }

    /// Returns the parsed key, or `None` if it is invalid. Calls `parse` only if the key is not in the cache.
    pub(crate) fn get_or_parse(&self, encoded: &K, parse: impl FnOnce() -> Option<V>) -> Option<V> {
        if let Some(cached) = self.0.read().unwrap_or_else(PoisonError::into_inner).get(encoded) {
            return Some(cached.clone());
        }
        let parsed = parse()?;
        let mut keys = self.0.write().unwrap_or_else(PoisonError::into_inner);
        if keys.len() >= CACHED_KEYS_MAX {
            keys.clear();
        }
        keys.insert(*encoded, parsed.clone());
        Some(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_valid_key_is_parsed_once_until_the_cache_is_full() {
        let cache = KeyCache::new();
        assert_eq!(cache.get_or_parse(&0, || None), None);
        assert_eq!(cache.get_or_parse(&0, || Some("first")), Some("first"));
        assert_eq!(cache.get_or_parse(&0, || Some("second")), Some("first"));
        for key in 1..=CACHED_KEYS_MAX {
            cache.get_or_parse(&key, || Some("other"));
        }
        assert_eq!(cache.get_or_parse(&0, || Some("third")), Some("third"));
    }
}

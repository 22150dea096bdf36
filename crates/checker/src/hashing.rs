//! Fast hash maps keyed by identifiers, such as those of outputs, parties and assets.
//!
//! Long-lived maps take a seed from their owner to prevent hash flooding, because clients could otherwise search for
//! colliding identifiers. Per-chunk maps use a fixed seed: a chunk's size is bounded, so collisions delay its check by
//! a few milliseconds at worst.

use std::collections::HashMap;

pub(crate) use foldhash::fast::FixedState as NameHashing;

/// A hash map with a fast, seedable hasher, for keys that are identifiers.
pub(crate) type IdMap<K, V> = HashMap<K, V, NameHashing>;

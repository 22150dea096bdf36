//! The append-only log of outcomes: the Merkle tree of RFC 6962 (section 2.1) over BLAKE3.
//!
//! The input is leaf hashes in log order. The outputs are the root of every prefix, complete tiles to store, and proofs
//! that a leaf is in a prefix (inclusion) or that one prefix extends another (consistency).
//!
//! Invariants:
//! 1. The root depends only on the leaves and their order, not on how appends were grouped or on restarts.
//! 2. Memory is bounded by the tree's height: one peak per set bit of the size, and one incomplete tile per
//!    level.
//! 3. Verification needs only its arguments, never panics, and rejects a proof of the wrong length.
//!
//! A root does not commit to the size of its tree: the paths of `index` 0 have the same shape in a tree of 3 leaves and
//! in one of 4. So a trusted root and its size have to come from the same signed head.
//!
//! Deliberately absent: the meaning of leaves (outcomes encode themselves), the storage of tiles (callers implement
//! [`TileSource`]), and any removal.

mod shape;
mod frontier;
mod tile;
mod log;
mod reader;
mod proof;
#[doc(hidden)]
pub mod assembly;

pub use frontier::MerkleFrontier;
pub use log::MerkleLog;
pub use proof::{ProofFault, verify_consistency, verify_inclusion};
pub use reader::{LogFault, LogReader};
pub use tile::{TILE_BYTES, TILE_HASHES, TILE_HEIGHT, TileId, TileSource};

use crate::Hash;

/// The maximum number of leaves in a Merkle log. At a million leaves per second, reaching it takes 2,283 years. A log
/// of this size has seven levels of tiles.
pub const LEAVES_MAX: u64 = (1 << 56) - 1;

/// Length of a hash, in bytes.
const HASH_BYTES: usize = 32;

// Domain separation prefixes, which prevent a leaf hash from being mistaken for an inner node's hash (RFC 6962, section
// 2.1).
const LEAF_PREFIX: u8 = 0x00;
const NODE_PREFIX: u8 = 0x01;
/// The size of the stack buffer that is used to hash short leaves, in bytes. Nearly all outcome records fit.
const LEAF_STACK_BUFFER_BYTES: usize = 256;

/// The hash of a leaf with this content. It does not depend on the tree, so leaves can be hashed in parallel.
#[must_use]
pub fn leaf_hash(bytes: &[u8]) -> Hash {
    let mut message = [LEAF_PREFIX; LEAF_STACK_BUFFER_BYTES];
    if let Some(message) = message.get_mut(..=bytes.len()) {
        // Copy a short leaf after its prefix and hash both in one call, which is twice as fast as incremental hashing.
        message.split_at_mut(1).1.copy_from_slice(bytes);
        return Hash::from_bytes(*blake3::hash(message).as_bytes());
    }
    let mut hasher = blake3::Hasher::new();
    hasher.update(&[LEAF_PREFIX]).update(bytes);
    Hash::from_bytes(*hasher.finalize().as_bytes())
}

/// The hash of an inner node over its two children.
#[must_use]
pub fn node_hash(left: &Hash, right: &Hash) -> Hash {
    let mut bytes = [NODE_PREFIX; 1 + 2 * HASH_BYTES];
    let (children, _) = bytes.split_at_mut(1).1.as_chunks_mut::<HASH_BYTES>();
    for (slot, child) in children.iter_mut().zip([left, right]) {
        *slot = *child.as_bytes();
    }
    Hash::from_bytes(*blake3::hash(&bytes).as_bytes())
}

/// The root of the tree without leaves: the hash of an empty message.
#[must_use]
pub fn empty_root() -> Hash {
    Hash::from_bytes(*blake3::hash(&[]).as_bytes())
}

/// An alias of [`MerkleFrontier`], for compatibility with release 0.1.0.
#[deprecated = "use `MerkleFrontier`"]
pub type Frontier = MerkleFrontier;

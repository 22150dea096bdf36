//! Tiles: the pieces in which the tree is stored. A level-0 tile holds 256 leaf hashes; a tile of level n holds the
//! roots of 256 tiles of level n - 1. Only complete tiles are stored, and each is written once and never changed.

use std::fmt;

use super::shape::Subtree;
use super::{HASH_BYTES, node_hash};
use crate::Hash;

/// The number of tree levels that one Merkle tile spans. With eight levels, a tile takes 8 KiB, and a proof in a tree
/// of a billion leaves reads four to eight tiles.
pub const TILE_HEIGHT: u32 = 8;

/// The number of hashes in a complete Merkle tile.
pub const TILE_HASHES: usize = 1 << TILE_HEIGHT;
const _: () = assert!(TILE_HASHES == 256, "the bytes of a log's size are the lengths of its filling tiles");

/// Length of a complete tile, in bytes.
pub const TILE_BYTES: usize = TILE_HASHES * HASH_BYTES;

/// Identifies a tile. The tiles of a level are numbered from the left.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TileId {
    /// The tile's level, which is 0 for tiles of leaf hashes.
    pub level: u8,
    /// The tile's zero-based index within its level, counted from the left.
    pub index: u64,
}

impl TileId {
    /// Returns the tile's storage key: the level followed by the big-endian index, so that keys sort in the same order
    /// as [`TileId`]s.
    #[must_use]
    pub fn key(self) -> [u8; 9] {
        let [a, b, c, d, e, f, g, h] = self.index.to_be_bytes();
        [self.level, a, b, c, d, e, f, g, h]
    }
}

impl fmt::Display for TileId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.level, self.index)
    }
}

/// The storage of complete tiles. It has to return every tile that `MerkleLog::append_all` has ever returned.
pub trait TileSource {
    /// A tile's content.
    type Tile: AsRef<[u8]>;
    /// The error that is returned when a tile cannot be read.
    type Error: std::error::Error + 'static;

    /// The stored content of a tile, or `None` if it was never stored.
    ///
    /// # Errors
    ///
    /// Fails if the storage cannot be read.
    fn tile(&self, id: TileId) -> Result<Option<Self::Tile>, Self::Error>;
}

/// A tile's stored form: its hashes one after another.
pub(super) fn encode(hashes: &[Hash]) -> Vec<u8> {
    hashes.iter().flat_map(Hash::as_bytes).copied().collect()
}

/// The hashes of a stored complete tile; `None` if it has the wrong length.
pub(super) fn decode(bytes: &[u8]) -> Option<Vec<Hash>> {
    let (hashes, []) = bytes.as_chunks::<HASH_BYTES>() else {
        return None;
    };
    (hashes.len() == TILE_HASHES).then(|| hashes.iter().copied().map(Hash::from_bytes).collect())
}

/// The level of the tile that holds nodes of this height.
pub(super) fn tile_level_for_height(height: u32) -> u8 {
    let level = height.checked_div(TILE_HEIGHT).and_then(|level| u8::try_from(level).ok());
    level.expect("a height is below 64")
}

/// The hashes of one Merkle tile, together with all the inner node hashes that can be computed from them.
#[derive(Debug)]
pub(super) struct TileNodes {
    /// The hashes by height within the tile. Row 0 contains the stored hashes, and each later row contains the parents
    /// of the previous row.
    hashes_by_height: Vec<Vec<Hash>>,
}

impl TileNodes {
    pub(super) fn new(hashes: Vec<Hash>) -> Self {
        let mut rows = vec![hashes];
        for _ in 0..TILE_HEIGHT {
            let (pairs, _) = rows.last().expect("row 0 is there").as_chunks::<2>();
            rows.push(pairs.iter().map(|[left, right]| node_hash(left, right)).collect());
        }
        Self { hashes_by_height: rows }
    }

    /// The tile's own root, once the tile is complete.
    pub(super) fn root(&self) -> Option<Hash> {
        self.hashes_by_height.last()?.first().copied()
    }

    /// Returns the root of a subtree within this tile, or `None` if the tile does not yet contain the whole subtree.
    pub(super) fn subtree_root(&self, subtree: Subtree) -> Option<Hash> {
        let height = subtree.height.checked_rem(TILE_HEIGHT)?;
        let row = self.hashes_by_height.get(usize::try_from(height).ok()?)?;
        let width = 1_u64.checked_shl(TILE_HEIGHT.checked_sub(height)?)?;
        let column = usize::try_from(subtree.index.checked_rem(width)?).ok()?;
        row.get(column).copied()
    }
}

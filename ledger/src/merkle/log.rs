//! A replica's in-memory state of the Merkle log: the frontier, and the partial tile of each level.

use std::io;

use borsh::{BorshDeserialize, BorshSerialize};

use super::MerkleFrontier;
use super::shape::complete_subtrees;
use super::tile::{self, TILE_HASHES, TILE_HEIGHT, TileId, TileNodes, tile_level_for_height};
use crate::Hash;

/// An append-only Merkle log whose complete tiles are stored by the caller.
///
/// The log's encoding contains all of its state except the complete tiles, so a decoded log behaves identically.
/// Decoding rejects an inconsistent state.
///
/// Invariant: `partial_tiles[n]` holds as many hashes as the n-th base-256 digit of the size (lowest first, no leading
/// zero), and the frontier's peaks can be computed from those hashes.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize)]
pub struct MerkleLog {
    frontier: MerkleFrontier,
    partial_tiles: Vec<Vec<Hash>>,
}

impl MerkleLog {
    /// The empty log.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Number of leaves.
    #[must_use]
    pub fn size(&self) -> u64 {
        self.frontier.size()
    }

    /// The root of all leaves so far.
    #[must_use]
    pub fn root(&self) -> Hash {
        self.frontier.root()
    }

    /// Returns the Merkle frontier (the hashes along the tree's right edge), with which a reader can append leaves and
    /// compute roots without the stored tree.
    #[must_use]
    pub fn frontier(&self) -> &MerkleFrontier {
        &self.frontier
    }

    /// Appends leaves in order and returns the tiles that they complete. The caller has to store these tiles before
    /// this log's new state, or together with it.
    ///
    /// # Panics
    ///
    /// Panics if the log would exceed [`LEAVES_MAX`](super::LEAVES_MAX) leaves.
    #[must_use = "complete tiles are not retained here: proofs need them stored"]
    pub fn append_all(&mut self, leaves: &[Hash]) -> Vec<(TileId, Vec<u8>)> {
        let Self { frontier, partial_tiles } = self;
        let mut complete = Vec::new();
        for leaf in leaves {
            let position = frontier.size();
            frontier.append_with_callback(*leaf, |height, hash| {
                if height.is_multiple_of(TILE_HEIGHT) {
                    complete.extend(append_to_partial_tile(
                        partial_tiles,
                        tile_level_for_height(height),
                        position,
                        hash,
                    ));
                }
            });
        }
        let [lowest_digit, ..] = frontier.size().to_le_bytes();
        assert_eq!(
            partial_tiles.first().map_or(0, Vec::len),
            usize::from(lowest_digit),
            "the filling tile holds the leaves after the last complete one"
        );
        complete
    }

    /// Returns the hashes of a partial tile, or `None` if the tile is complete and therefore in storage.
    pub(super) fn partial_tile(&self, id: TileId) -> Option<&[Hash]> {
        let hashes = self.partial_tiles.get(usize::from(id.level))?;
        (id.index == tile_index(id.level, self.size())).then_some(hashes)
    }

    /// Whether the Merkle frontier matches the hashes in the partially filled tiles.
    fn is_consistent(&self) -> bool {
        let bytes = self.size().to_le_bytes();
        let digits = bytes.iter().rposition(|digit| *digit != 0).map_or(0, |last| last.saturating_add(1));
        let lengths = self.partial_tiles.iter().map(Vec::len);
        if !lengths.eq(bytes.iter().take(digits).copied().map(usize::from)) {
            return false;
        }
        let tiles: Vec<TileNodes> = self.partial_tiles.iter().map(|hashes| TileNodes::new(hashes.clone())).collect();
        let peaks = complete_subtrees(0..self.size()).map(|subtree| {
            let tile = tiles.get(usize::from(tile_level_for_height(subtree.height)))?;
            tile.subtree_root(subtree)
        });
        peaks.eq(self.frontier.peaks().iter().copied().map(Some))
    }
}

impl BorshDeserialize for MerkleLog {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let frontier = MerkleFrontier::deserialize_reader(reader)?;
        let partial_tiles = Vec::<Vec<Hash>>::deserialize_reader(reader)?;
        let log = Self { frontier, partial_tiles };
        if log.is_consistent() {
            return Ok(log);
        }
        let message = "the filling tiles of a Merkle log contradict its frontier";
        Err(io::Error::new(io::ErrorKind::InvalidData, message))
    }
}

/// Returns the index of the tile at `level` that covers the leaf at `position`.
fn tile_index(level: u8, position: u64) -> u64 {
    let height = u32::from(level).saturating_add(1).saturating_mul(TILE_HEIGHT);
    position.checked_shr(height).unwrap_or(0)
}

/// Appends `hash` to the partial tile at `level` that covers the leaf at `position`. Returns the encoded tile if it is
/// now complete.
fn append_to_partial_tile(
    partial_tiles: &mut Vec<Vec<Hash>>,
    level: u8,
    position: u64,
    hash: Hash,
) -> Option<(TileId, Vec<u8>)> {
    let level_index = usize::from(level);
    if partial_tiles.len() == level_index {
        partial_tiles.push(Vec::with_capacity(TILE_HASHES));
    }
    let hashes = partial_tiles.get_mut(level_index).expect("a level starts when the one below completes a tile");
    hashes.push(hash);
    if hashes.len() < TILE_HASHES {
        return None;
    }
    let bytes = tile::encode(hashes);
    hashes.clear();
    Some((TileId { level, index: tile_index(level, position) }, bytes))
}

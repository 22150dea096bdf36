//! Computes roots and proofs for any prefix of the log, from stored and partial tiles. Stored tiles are verified
//! against the log before use, so that disk corruption causes an error instead of a wrong proof.

use std::collections::BTreeMap;
use std::ops::Range;

use super::shape::{Subtree, complete_subtrees, consistency_path, inclusion_path};
use super::tile::{self, TILE_HEIGHT, TileId, TileNodes, TileSource, tile_level_for_height};
use super::{MerkleLog, empty_root, node_hash};
use crate::Hash;

/// The reason why a root or proof could not be read from the Merkle log.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum LogFault<E> {
    /// The requested tree size exceeds the log's current size. The request may succeed once the log has grown.
    #[error("a tree of {requested} leaves was requested, but the log has {size}")]
    SizeOutOfRange {
        /// The requested tree size, in leaves.
        requested: u64,
        /// The log's size.
        size: u64,
    },
    /// The requested leaf is not in the requested tree.
    #[error("leaf {index} was requested from a tree of {size} leaves")]
    IndexOutOfRange {
        /// The index of the requested leaf.
        index: u64,
        /// The size of the requested tree.
        size: u64,
    },
    /// The requested older tree is larger than the newer one.
    #[error("a tree of {old_size} leaves cannot be a prefix of one of {new_size}")]
    SizesReversed {
        /// The requested size of the older tree.
        old_size: u64,
        /// The requested size of the newer tree.
        new_size: u64,
    },
    /// A complete tile is missing from the tile source, which has lost it or holds a different log.
    #[error("tile {0} is not stored")]
    TileMissing(TileId),
    /// The stored tile does not match the log, because of disk corruption or a storage bug.
    #[error("tile {0} differs from the one that was stored")]
    TileCorrupt(TileId),
    /// The tile source returned an error.
    #[error("reading a tile failed")]
    Source(#[source] E),
}

/// Reads roots and proofs for any prefix of a log. The reader caches every tile that it loads (about 16 KiB each), so
/// further proofs for neighbouring leaves are cheap.
#[derive(Debug)]
pub struct LogReader<'a, S> {
    log: &'a MerkleLog,
    tile_source: &'a S,
    tile_cache: BTreeMap<TileId, TileNodes>,
}

impl MerkleLog {
    /// Returns a reader that computes roots and proofs from this log's stored tiles. Reuse one reader for several
    /// proofs, because it loads and hashes each tile only once.
    #[must_use]
    pub fn reader<'a, S: TileSource>(&'a self, source: &'a S) -> LogReader<'a, S> {
        LogReader::new(self, source)
    }

    /// Proof that leaf `index` is in the tree of the first `tree_size` leaves, for `verify_inclusion`.
    ///
    /// # Errors
    ///
    /// Fails if `tree_size` exceeds the log's size, `index` is outside the tree, or a tile cannot be read.
    pub fn inclusion_proof<S: TileSource>(
        &self,
        source: &S,
        index: u64,
        tree_size: u64,
    ) -> Result<Vec<Hash>, LogFault<S::Error>> {
        self.reader(source).inclusion_proof(index, tree_size)
    }

    /// Proof that the tree of `new_size` leaves extends that of `old_size`, for `verify_consistency`.
    ///
    /// # Errors
    ///
    /// Fails if `new_size` exceeds the log's size, `old_size` exceeds `new_size`, or a tile cannot be read.
    pub fn consistency_proof<S: TileSource>(
        &self,
        source: &S,
        old_size: u64,
        new_size: u64,
    ) -> Result<Vec<Hash>, LogFault<S::Error>> {
        self.reader(source).consistency_proof(old_size, new_size)
    }

    /// The root of the first `tree_size` leaves.
    ///
    /// # Errors
    ///
    /// Fails if `tree_size` exceeds the log's size, or a tile cannot be read.
    pub fn root_at<S: TileSource>(&self, source: &S, tree_size: u64) -> Result<Hash, LogFault<S::Error>> {
        self.reader(source).root_at(tree_size)
    }
}

impl<'a, S: TileSource> LogReader<'a, S> {
    fn new(log: &'a MerkleLog, source: &'a S) -> Self {
        Self { log, tile_source: source, tile_cache: BTreeMap::new() }
    }

    /// Proof that leaf `index` is in the tree of the first `tree_size` leaves, for `verify_inclusion`.
    ///
    /// # Errors
    ///
    /// Fails if `tree_size` exceeds the log's size, `index` is outside the tree, or a tile cannot be read.
    pub fn inclusion_proof(&mut self, index: u64, tree_size: u64) -> Result<Vec<Hash>, LogFault<S::Error>> {
        self.check_tree_size_in_range(tree_size)?;
        if index >= tree_size {
            return Err(LogFault::IndexOutOfRange { index, size: tree_size });
        }
        let siblings = inclusion_path(index, tree_size);
        siblings.into_iter().map(|sibling| self.range_hash(sibling.leaf_range)).collect()
    }

    /// Proof that the tree of `new_size` leaves extends that of `old_size`, for `verify_consistency`. Empty
    /// for an empty old tree and for equal sizes.
    ///
    /// # Errors
    ///
    /// Fails if `new_size` exceeds the log's size, `old_size` exceeds `new_size`, or a tile cannot be read.
    pub fn consistency_proof(&mut self, old_size: u64, new_size: u64) -> Result<Vec<Hash>, LogFault<S::Error>> {
        self.check_tree_size_in_range(new_size)?;
        if old_size > new_size {
            return Err(LogFault::SizesReversed { old_size, new_size });
        }
        if old_size == 0 {
            return Ok(Vec::new());
        }
        let path = consistency_path(old_size, new_size);
        let siblings = path.siblings.into_iter().map(|sibling| sibling.leaf_range);
        path.last_old_subtree_leaf_range.into_iter().chain(siblings).map(|leaves| self.range_hash(leaves)).collect()
    }

    /// The root of the first `tree_size` leaves.
    ///
    /// # Errors
    ///
    /// Fails if `tree_size` exceeds the log's size, or a tile cannot be read.
    pub fn root_at(&mut self, tree_size: u64) -> Result<Hash, LogFault<S::Error>> {
        self.check_tree_size_in_range(tree_size)?;
        if tree_size == 0 {
            return Ok(empty_root());
        }
        self.range_hash(0..tree_size)
    }

    /// The root of a complete subtree.
    ///
    /// # Errors
    ///
    /// Fails if the subtree extends beyond the end of the log, or a tile cannot be read.
    #[doc(hidden)]
    pub fn subtree_root(&mut self, subtree: Subtree) -> Result<Hash, LogFault<S::Error>> {
        self.check_tree_size_in_range(subtree.leaf_range().map_or(u64::MAX, |leaves| leaves.end))?;
        self.subtree_hash(subtree)
    }

    fn check_tree_size_in_range(&self, requested: u64) -> Result<(), LogFault<S::Error>> {
        let size = self.log.size();
        if requested > size {
            return Err(LogFault::SizeOutOfRange { requested, size });
        }
        Ok(())
    }

    /// Computes the hash of the tree node that covers `leaves`. The range must not be empty.
    fn range_hash(&mut self, leaves: Range<u64>) -> Result<Hash, LogFault<S::Error>> {
        let subtrees: Vec<Subtree> = complete_subtrees(leaves).collect();
        let mut right_to_left = subtrees.into_iter().rev();
        let rightmost_subtree = right_to_left.next().expect("no node of a tree is empty");
        let mut hash = self.subtree_hash(rightmost_subtree)?;
        for left in right_to_left {
            hash = node_hash(&self.subtree_hash(left)?, &hash);
        }
        Ok(hash)
    }

    fn subtree_hash(&mut self, subtree: Subtree) -> Result<Hash, LogFault<S::Error>> {
        let id = tile_for_subtree(subtree);
        if !self.tile_cache.contains_key(&id) {
            let tile = self.load_tile(id)?;
            self.tile_cache.insert(id, tile);
        }
        let tile = self.tile_cache.get(&id).expect("inserted above");
        Ok(tile.subtree_root(subtree).expect("a tile within the log's size holds its complete subtrees"))
    }

    fn load_tile(&mut self, id: TileId) -> Result<TileNodes, LogFault<S::Error>> {
        if let Some(hashes) = self.log.partial_tile(id) {
            return Ok(TileNodes::new(hashes.to_vec()));
        }
        let stored_tile = self.tile_source.tile(id).map_err(LogFault::Source)?;
        let stored_tile = stored_tile.ok_or(LogFault::TileMissing(id))?;
        let hashes = tile::decode(stored_tile.as_ref()).ok_or(LogFault::TileCorrupt(id))?;
        let tile = TileNodes::new(hashes);
        // Verify the tile's root against its parent tile, which is verified in turn up to the in-memory log. Most
        // proofs need the parent tiles anyway, so the check costs only one hash.
        if tile.root() == Some(self.subtree_hash(subtree_for_tile(id))?) {
            Ok(tile)
        } else {
            Err(LogFault::TileCorrupt(id))
        }
    }
}

/// Returns the id of the Merkle tile from which the root of `subtree` can be read or computed.
fn tile_for_subtree(subtree: Subtree) -> TileId {
    let level = tile_level_for_height(subtree.height);
    let tile_height = subtree_for_tile(TileId { level, index: 0 }).height;
    let above = tile_height.checked_sub(subtree.height).expect("a tile is higher than the nodes in it");
    TileId { level, index: subtree.index.checked_shr(above).expect("a tile spans eight heights") }
}

/// Returns the subtree that a complete Merkle tile covers.
fn subtree_for_tile(id: TileId) -> Subtree {
    let height = u32::from(id.level).saturating_add(1).saturating_mul(TILE_HEIGHT);
    Subtree { height, index: id.index }
}

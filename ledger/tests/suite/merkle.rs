//! Tests the Merkle log against the recursive definitions of RFC 6962, mutated proofs, and roots from an independent
//! implementation.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;

use ledger::Hash;
use ledger::merkle::{
    LEAVES_MAX, LogFault, MerkleFrontier, MerkleLog, ProofFault, TILE_BYTES, TILE_HASHES, TileId, TileSource,
    empty_root, leaf_hash, node_hash, verify_consistency, verify_inclusion,
};
use proptest::prelude::*;

/// Returns `count` distinct leaf hashes. Leaf `n` is the hash of the number `n` in big-endian order.
fn leaves(count: u64) -> Vec<Hash> {
    (0..count).map(|index| leaf_hash(&index.to_be_bytes())).collect()
}

/// A reference Merkle tree that follows the definitions of RFC 6962, section 2.1, literally. Results are cached.
struct ReferenceTree {
    leaves: Vec<Hash>,
    root_cache: RefCell<BTreeMap<(u64, u64), Hash>>,
}

/// One step in verifying a Merkle proof, which specifies whether the proof's next hash is a left or a right sibling.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PathStep {
    /// Verification starts from the first hash of the consistency proof, instead of from the old root.
    Start,
    Left,
    Right,
}

impl ReferenceTree {
    fn new(count: u64) -> Self {
        Self { leaves: leaves(count), root_cache: RefCell::default() }
    }

    /// The tree hash `MTH(D[start:end])` of RFC 6962.
    fn root(&self, start: u64, end: u64) -> Hash {
        if let Some(hash) = self.root_cache.borrow().get(&(start, end)) {
            return *hash;
        }
        let hash = match end - start {
            0 => empty_root(),
            1 => self.leaves[usize::try_from(start).unwrap()],
            count => {
                let middle = start + left_subtree_size(count);
                node_hash(&self.root(start, middle), &self.root(middle, end))
            }
        };
        self.root_cache.borrow_mut().insert((start, end), hash);
        hash
    }

    /// The audit path `PATH(index, D[start:end])` of RFC 6962.
    fn path(&self, index: u64, start: u64, end: u64) -> Vec<Hash> {
        if end - start == 1 {
            return Vec::new();
        }
        let k = left_subtree_size(end - start);
        let (mut path, sibling) = if index < k {
            (self.path(index, start, start + k), self.root(start + k, end))
        } else {
            (self.path(index - k, start + k, end), self.root(start, start + k))
        };
        path.push(sibling);
        path
    }

    /// Computes the consistency proof `PROOF(old, D[0:new])` of RFC 6962. It is empty for an empty old tree, which the
    /// RFC leaves unspecified.
    fn proof(&self, old: u64, new: u64) -> Vec<Hash> {
        if old == 0 { Vec::new() } else { self.subproof(old, 0, new, true) }
    }

    /// Computes `SUBPROOF(m, D[start:end], known)` of RFC 6962.
    fn subproof(&self, m: u64, start: u64, end: u64, known: bool) -> Vec<Hash> {
        let count = end - start;
        if m == count {
            return if known { Vec::new() } else { vec![self.root(start, end)] };
        }
        let k = left_subtree_size(count);
        let (mut proof, sibling) = if m <= k {
            (self.subproof(m, start, start + k, known), self.root(start + k, end))
        } else {
            (self.subproof(m - k, start + k, end, false), self.root(start, start + k))
        };
        proof.push(sibling);
        proof
    }
}

/// Returns the leaf count of the left subtree in a tree of `count` leaves: the largest power of two below `count`.
fn left_subtree_size(count: u64) -> u64 {
    let mut k = 1;
    while k * 2 < count {
        k *= 2;
    }
    k
}

/// Returns the left and right steps of RFC 6962's `PATH(index, D[size])`. A verifier cannot distinguish two
/// `(index, size)` pairs that produce the same steps.
fn inclusion_shape(index: u64, size: u64) -> Vec<PathStep> {
    if size == 1 {
        return Vec::new();
    }
    let k = left_subtree_size(size);
    let (mut shape, step) = if index < k {
        (inclusion_shape(index, k), PathStep::Right)
    } else {
        (inclusion_shape(index - k, size - k), PathStep::Left)
    };
    shape.push(step);
    shape
}

/// Returns the left and right steps of RFC 6962's `SUBPROOF(m, D[size], known)`.
fn consistency_shape(m: u64, size: u64, known: bool) -> Vec<PathStep> {
    if m == size {
        return if known { Vec::new() } else { vec![PathStep::Start] };
    }
    let k = left_subtree_size(size);
    let (mut shape, step) = if m <= k {
        (consistency_shape(m, k, known), PathStep::Right)
    } else {
        (consistency_shape(m - k, size - k, false), PathStep::Left)
    };
    shape.push(step);
    shape
}

/// An in-memory tile store that fails reads of the tiles in `unreadable`.
#[derive(Debug, Default)]
struct TileStore {
    tiles: BTreeMap<TileId, Vec<u8>>,
    unreadable: BTreeSet<TileId>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct UnreadableTile(TileId);

impl fmt::Display for UnreadableTile {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "tile {} is unreadable", self.0)
    }
}

impl std::error::Error for UnreadableTile {}

impl TileSource for TileStore {
    type Tile = Vec<u8>;
    type Error = UnreadableTile;

    fn tile(&self, id: TileId) -> Result<Option<Vec<u8>>, UnreadableTile> {
        if self.unreadable.contains(&id) {
            return Err(UnreadableTile(id));
        }
        Ok(self.tiles.get(&id).cloned())
    }
}

impl TileStore {
    fn append(&mut self, log: &mut MerkleLog, leaves: &[Hash]) {
        for (id, bytes) in log.append_all(leaves) {
            assert_eq!(bytes.len(), TILE_BYTES);
            assert!(self.tiles.insert(id, bytes).is_none(), "tile {id} was written twice");
        }
    }

    fn with_leaves(leaves: &[Hash]) -> (MerkleLog, Self) {
        let (mut log, mut store) = (MerkleLog::new(), Self::default());
        store.append(&mut log, leaves);
        (log, store)
    }
}

fn tile(level: u8, index: u64) -> TileId {
    TileId { level, index }
}

#[test]
fn roots_match_an_independent_implementation() {
    // Computed with Python's blake3 package and the recursion of the RFC; leaf n is n as 8 bytes, big-endian.
    let golden = "
            0 af1349b9f5f9a1a6a0404dea36dcc9499bcb25c9adc112b7cc9a93cae41f3262
            1 9d15372b1830735a0a2d05214669e3271a754aac46fe303b68bb3046013a0574
            2 f8af613ef7f84f039c0071c876040e7bbb2456fa91439bee31489db095e399d5
            3 3cdefb4599ea7598100c7a7eb55b936ecce99e2b2337ce1a03625fac89271898
            4 6714518f6447b40e82fb438dca7cdc0d527b7c3b8a3a6f1e595b6e410c7d9907
            5 5417b3c04ed7d90f3da437e2092821b778b8963ece12cb36ed01957c2c60808d
            7 22d80d0706e989eeb69d1fcfd7243a9b1fbfabd6eccdc328bf49d15f0a5951d7
            8 56e90897918a1f79a615835abd1e4e436d0cdb6d2cd364e5fe3e0c06aded35cb
          255 7df52516e66dc663c887fcf8930229ee1a2e99047fb5cf22c349a1249cd86fac
          256 6cceb449428abf07d4f82853da41c93eeda7c4961e3a45c7d400b3b9bdeafa31
          257 54b6155a2c89e94b3908a8b749d42706020b70fe77964b0192d9de3ee0cd0be9
         1000 1ddbc1bf45565a2bc8ec277e817b128748539df6dec7b83178de8cc42187333f
        65535 78988bc0bb9c3b0a12955b916cd0204f1a60e9ff96a9ff62282d26bfdae90e18
        65536 e4838f3639c081ddff9713a85b9fc022e063c553c2992eb0e0fb08032586ff3f
        65537 fd6cec1aabb3419d4c521ebc0cc59a6e10e2ebdbab9bf7c2e7f0ad0bd8659094
        70000 847e6130beb703c97f1c0a3f3d7b62995ffbef099cc8a17cb8e5090eb3948b90";
    let (log, store) = TileStore::with_leaves(&leaves(70_001));
    let mut reader = log.reader(&store);
    for row in golden.trim().lines() {
        let (size, root) = row.trim().split_once(' ').unwrap();
        let (size, root): (u64, Hash) = (size.parse().unwrap(), root.parse().unwrap());
        assert_eq!(reader.root_at(size), Ok(root), "root of {size} leaves");

        let mut frontier = MerkleFrontier::new();
        frontier.append_all(&leaves(size));
        assert_eq!((frontier.size(), frontier.root()), (size, root));
    }
}

#[test]
fn all_roots_and_proofs_up_to_300_leaves_match_rfc_6962() {
    let model = ReferenceTree::new(300);
    let (log, store) = TileStore::with_leaves(&model.leaves);
    let mut reader = log.reader(&store);
    let mut growing = MerkleLog::new();
    assert_eq!(growing.root(), model.root(0, 0));
    for size in 1..=300 {
        let leaf = model.leaves[usize::try_from(size - 1).unwrap()];
        drop(growing.append_all(&[leaf]));
        let root = model.root(0, size);
        assert_eq!((growing.size(), growing.root()), (size, root));
        assert_eq!(reader.root_at(size), Ok(root));
        for (leaf, index) in model.leaves.iter().zip(0..size) {
            let proof = reader.inclusion_proof(index, size).unwrap();
            assert_eq!(proof, model.path(index, 0, size), "leaf {index} of {size}");
            assert_eq!(verify_inclusion(leaf, index, size, &proof, &root), Ok(()));
        }
        for old in 0..=size {
            let proof = reader.consistency_proof(old, size).unwrap();
            assert_eq!(proof, model.proof(old, size), "from {old} to {size}");
            let old_root = model.root(0, old);
            assert_eq!(verify_consistency(old, &old_root, size, &root, &proof), Ok(()));
        }
    }
}

#[test]
fn proofs_from_a_partly_filled_tile_match_rfc_6962() {
    let model = ReferenceTree::new(70);
    for log_size in 0..=70 {
        let count = usize::try_from(log_size).unwrap();
        let (log, store) = TileStore::with_leaves(&model.leaves[..count]);
        for size in 0..=log_size {
            assert_eq!(log.root_at(&store, size), Ok(model.root(0, size)));
        }
        for index in 0..log_size {
            let proof = log.inclusion_proof(&store, index, log_size);
            assert_eq!(proof, Ok(model.path(index, 0, log_size)));
            let proof = log.consistency_proof(&store, index, log_size);
            assert_eq!(proof, Ok(model.proof(index, log_size)));
        }
    }
}

#[test]
fn proofs_around_tile_boundaries_match_rfc_6962() {
    let model = ReferenceTree::new(66_000);
    let (log, store) = TileStore::with_leaves(&model.leaves);
    let edges = [1, 255, 256, 257, 511, 512, 513, 32_768, 65_279, 65_280, 65_535, 65_536, 65_537, 66_000];
    for size in edges {
        for smaller in edges.into_iter().filter(|smaller| *smaller <= size) {
            let proof = log.inclusion_proof(&store, smaller - 1, size);
            assert_eq!(proof, Ok(model.path(smaller - 1, 0, size)), "leaf {} of {size}", smaller - 1);
            let proof = log.consistency_proof(&store, smaller, size);
            assert_eq!(proof, Ok(model.proof(smaller, size)), "from {smaller} to {size}");
        }
    }
}

#[test]
fn a_tile_contains_256_leaf_hashes_or_256_subtree_roots() {
    let model = ReferenceTree::new(65_536 + 300);
    let (_, store) = TileStore::with_leaves(&model.leaves);
    let mut expected = BTreeMap::new();
    for (index, hashes) in (0..).zip(model.leaves.as_chunks::<TILE_HASHES>().0) {
        expected.insert(tile(0, index), hashes.to_vec());
    }
    let roots = (0..256).map(|index| model.root(index * 256, (index + 1) * 256));
    expected.insert(tile(1, 0), roots.collect());
    let expected: BTreeMap<TileId, Vec<u8>> = expected
        .into_iter()
        .map(|(id, hashes)| (id, hashes.iter().flat_map(|hash| *hash.as_bytes()).collect()))
        .collect();
    assert_eq!(store.tiles, expected);
}

#[test]
fn tile_keys_are_nine_bytes_and_sort_as_ids_do() {
    assert_eq!(tile(1, 0x0203).key(), [1, 0, 0, 0, 0, 0, 0, 2, 3]);
    let ids = [tile(0, 0), tile(0, 255), tile(0, 256), tile(0, u64::MAX), tile(1, 0), tile(2, 1)];
    assert!(ids.is_sorted());
    assert!(ids.map(TileId::key).is_sorted());
}

#[test]
fn a_log_reloaded_at_any_point_continues_identically() {
    let all = leaves(66_000);
    let (expected, expected_store) = TileStore::with_leaves(&all);
    for cut in [0, 1, 100, 255, 256, 257, 300, 65_279, 65_280, 65_535, 65_536, 65_537, 65_999] {
        let (log, mut store) = TileStore::with_leaves(&all[..cut]);
        let bytes = borsh::to_vec(&log).unwrap();
        let mut reloaded: MerkleLog = borsh::from_slice(&bytes).unwrap();
        assert_eq!(reloaded, log, "reloaded at {cut}");
        store.append(&mut reloaded, &all[cut..]);
        assert_eq!(reloaded, expected, "continued from {cut}");
        assert_eq!(store.tiles, expected_store.tiles, "continued from {cut}");
    }
}

#[test]
fn the_encoding_of_a_log_is_fixed() {
    let (log, _) = TileStore::with_leaves(&leaves(3));
    let [first, second, third] = [0, 1, 2].map(|index| leaves(3)[index]);
    let mut golden = vec![3, 0, 0, 0, 0, 0, 0, 0, 2, 0, 0, 0];
    golden.extend(node_hash(&first, &second).as_bytes());
    golden.extend(third.as_bytes());
    golden.extend([1, 0, 0, 0, 3, 0, 0, 0]);
    for leaf in [first, second, third] {
        golden.extend(leaf.as_bytes());
    }
    assert_eq!(borsh::to_vec(&log).unwrap(), golden);
    assert_eq!(borsh::to_vec(log.frontier()).unwrap(), golden[..12 + 64]);
}

#[test]
fn a_frontier_with_too_many_or_too_few_peaks_is_refused() {
    let peak = leaf_hash(b"peak");
    let decode = |size: u64, peaks: usize| {
        let bytes = borsh::to_vec(&(size, vec![peak; peaks])).unwrap();
        borsh::from_slice::<MerkleFrontier>(&bytes)
    };
    assert_eq!(decode(5, 2).unwrap().size(), 5);
    assert_eq!(decode(LEAVES_MAX, 56).unwrap().size(), LEAVES_MAX);
    for (size, peaks) in [(5, 1), (5, 3), (0, 1), (LEAVES_MAX + 1, 1), (u64::MAX, 64)] {
        let refused = decode(size, peaks).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::InvalidData, "{size} leaves, {peaks} peaks");
    }
}

#[test]
fn any_corruption_of_a_persisted_log_is_detected() {
    let (log, _) = TileStore::with_leaves(&leaves(600));
    let bytes = borsh::to_vec(&log).unwrap();
    for position in 0..bytes.len() {
        let mut corrupted = bytes.clone();
        corrupted[position] ^= 1;
        assert!(borsh::from_slice::<MerkleLog>(&corrupted).is_err(), "byte {position}");
    }
    for length in 0..bytes.len() {
        assert!(borsh::from_slice::<MerkleLog>(&bytes[..length]).is_err(), "cut to {length}");
    }
}

#[test]
fn a_request_beyond_the_log_is_refused() {
    let (log, store) = TileStore::with_leaves(&leaves(10));
    let beyond = LogFault::SizeOutOfRange { requested: 11, size: 10 };
    assert_eq!(log.root_at(&store, 11), Err(beyond.clone()));
    assert_eq!(log.inclusion_proof(&store, 0, 11), Err(beyond.clone()));
    assert_eq!(log.consistency_proof(&store, 0, 11), Err(beyond));
    let outside = LogFault::IndexOutOfRange { index: 7, size: 7 };
    assert_eq!(log.inclusion_proof(&store, 7, 7), Err(outside));
    let outside = LogFault::IndexOutOfRange { index: 0, size: 0 };
    assert_eq!(log.inclusion_proof(&store, 0, 0), Err(outside));
    let reversed = LogFault::SizesReversed { old_size: 7, new_size: 6 };
    assert_eq!(log.consistency_proof(&store, 7, 6), Err(reversed));
}

#[test]
fn a_missing_corrupt_or_unreadable_tile_is_named_in_the_error() {
    let (log, mut store) = TileStore::with_leaves(&leaves(66_000));
    for id in [tile(0, 3), tile(1, 0)] {
        let intact = store.tiles[&id].clone();
        let prove = |store: &TileStore| log.inclusion_proof(store, 3 * 256 + 5, 66_000);
        let proof = prove(&store).unwrap();

        store.tiles.remove(&id);
        assert_eq!(prove(&store), Err(LogFault::TileMissing(id)));

        let mut flipped = intact.clone();
        flipped[4_000] ^= 1;
        let longer = [intact.as_slice(), &[0]].concat();
        for corrupted in [flipped, intact[1..].to_vec(), longer, Vec::new()] {
            store.tiles.insert(id, corrupted);
            assert_eq!(prove(&store), Err(LogFault::TileCorrupt(id)));
        }
        store.tiles.insert(id, intact);

        store.unreadable.insert(id);
        assert_eq!(prove(&store), Err(LogFault::Source(UnreadableTile(id))));
        store.unreadable.clear();
        assert_eq!(prove(&store), Ok(proof));
    }
}

#[test]
fn a_misplaced_tile_is_reported_as_corrupt() {
    let (log, mut store) = TileStore::with_leaves(&leaves(1_000));
    let other = store.tiles[&tile(0, 1)].clone();
    store.tiles.insert(tile(0, 0), other);
    assert_eq!(log.root_at(&store, 100), Err(LogFault::TileCorrupt(tile(0, 0))));
}

#[test]
fn verification_refuses_invalid_indices_and_sizes_without_overflow() {
    let hash = leaf_hash(b"leaf");
    for (index, size) in [(0, 0), (1, 1), (u64::MAX, u64::MAX), (u64::MAX, 0)] {
        let refused = verify_inclusion(&hash, index, size, &[], &hash);
        assert_eq!(refused, Err(ProofFault::IndexOutOfRange { index, size }));
    }
    for (old_size, new_size) in [(1, 0), (u64::MAX, u64::MAX - 1)] {
        let refused = verify_consistency(old_size, &hash, new_size, &hash, &[]);
        assert_eq!(refused, Err(ProofFault::SizesReversed { old_size, new_size }));
    }
    let length = |expected| Err(ProofFault::Length { expected, found: 1 });
    assert_eq!(verify_inclusion(&hash, u64::MAX - 1, u64::MAX, &[hash], &hash), length(63));
    assert_eq!(verify_inclusion(&hash, 0, u64::MAX, &[hash], &hash), length(64));
    assert_eq!(verify_consistency(u64::MAX - 1, &hash, u64::MAX, &hash, &[hash]), length(64));
    assert_eq!(verify_consistency(1 << 63, &hash, u64::MAX, &hash, &[]), {
        Err(ProofFault::Length { expected: 1, found: 0 })
    });
}

#[test]
fn every_tree_extends_the_empty_tree_and_size_zero_requires_the_empty_root() {
    let (empty, root) = (empty_root(), leaf_hash(b"leaf"));
    assert_eq!(verify_consistency(0, &empty, 0, &empty, &[]), Ok(()));
    assert_eq!(verify_consistency(0, &empty, 1, &root, &[]), Ok(()));
    assert_eq!(verify_consistency(0, &root, 1, &root, &[]), Err(ProofFault::OldRoot));
    assert_eq!(verify_consistency(0, &empty, 0, &root, &[]), Err(ProofFault::Root));
    let refused = verify_consistency(0, &empty, 1, &root, &[root]);
    assert_eq!(refused, Err(ProofFault::Length { expected: 0, found: 1 }));
}

#[test]
fn a_tree_extends_itself_and_no_other_of_its_size() {
    let (root, other) = (leaf_hash(b"root"), leaf_hash(b"other"));
    assert_eq!(verify_consistency(6, &root, 6, &root, &[]), Ok(()));
    assert_eq!(verify_consistency(6, &root, 6, &other, &[]), Err(ProofFault::Root));
}

#[test]
fn leaves_and_nodes_never_have_the_same_hash() {
    let (left, right) = (leaf_hash(b"left"), leaf_hash(b"right"));
    let children = [*left.as_bytes(), *right.as_bytes()].concat();
    assert_ne!(leaf_hash(&children), node_hash(&left, &right));
    assert_ne!(leaf_hash(b""), empty_root());
    assert_ne!(node_hash(&left, &right), node_hash(&right, &left));
}

#[test]
fn an_inclusion_proof_verifies_only_for_indices_and_sizes_with_the_same_path_shape() {
    let model = ReferenceTree::new(40);
    for size in 1..=40 {
        let root = model.root(0, size);
        for (leaf, index) in model.leaves.iter().zip(0..size) {
            let proof = model.path(index, 0, size);
            let shape = inclusion_shape(index, size);
            for claimed_size in 1..=80 {
                for claimed_index in 0..claimed_size {
                    let accepted = verify_inclusion(leaf, claimed_index, claimed_size, &proof, &root).is_ok();
                    let indistinguishable = inclusion_shape(claimed_index, claimed_size) == shape;
                    assert_eq!(accepted, indistinguishable);
                    assert!(claimed_size != size || accepted == (claimed_index == index));
                }
            }
        }
    }
}

#[test]
fn a_consistency_proof_verifies_only_for_tree_sizes_with_the_same_path_shape() {
    let model = ReferenceTree::new(40);
    for new in 2..=40 {
        for old in 1..new {
            let proof = model.proof(old, new);
            let roots = (model.root(0, old), model.root(0, new));
            let shape = consistency_shape(old, new, true);
            for claimed_new in 1..=80 {
                for claimed_old in 1..=claimed_new {
                    let verdict = verify_consistency(claimed_old, &roots.0, claimed_new, &roots.1, &proof);
                    let claimed_shape = consistency_shape(claimed_old, claimed_new, true);
                    assert_eq!(verdict.is_ok(), claimed_shape == shape);
                    assert!(claimed_new != new || verdict.is_ok() == (claimed_old == old));
                }
            }
        }
    }
}

/// A way to falsify a proof. Positions are taken modulo the proof's length.
#[derive(Debug, Clone)]
enum ProofMutation {
    FlipBit(prop::sample::Index),
    Drop(prop::sample::Index),
    Repeat(prop::sample::Index),
    Swap(prop::sample::Index, prop::sample::Index),
    Append(u64),
}

impl ProofMutation {
    /// Returns the mutated proof, or `None` if the mutation changes nothing.
    fn apply(&self, proof: &[Hash]) -> Option<Vec<Hash>> {
        let mut mutated = proof.to_vec();
        match self {
            Self::Append(number) => mutated.push(leaf_hash(&number.to_le_bytes())),
            _ if proof.is_empty() => return None,
            Self::FlipBit(bit) => {
                let bit = bit.index(proof.len() * 256);
                mutated[bit / 256] = flip_bit(&proof[bit / 256], bit % 256);
            }
            Self::Drop(sample) => drop(mutated.remove(sample.index(proof.len()))),
            Self::Repeat(sample) => {
                let sample = sample.index(proof.len());
                mutated.insert(sample, proof[sample]);
            }
            Self::Swap(one, other) => mutated.swap(one.index(proof.len()), other.index(proof.len())),
        }
        (mutated != proof).then_some(mutated)
    }
}

fn flip_bit(hash: &Hash, bit: usize) -> Hash {
    let mut bytes = *hash.as_bytes();
    bytes[bit / 8] ^= 1 << (bit % 8);
    Hash::from_bytes(bytes)
}

fn mutation() -> impl Strategy<Value = ProofMutation> {
    let sample = any::<prop::sample::Index>;
    prop_oneof![
        4 => sample().prop_map(ProofMutation::FlipBit),
        1 => sample().prop_map(ProofMutation::Drop),
        1 => sample().prop_map(ProofMutation::Repeat),
        2 => (sample(), sample()).prop_map(|(one, other)| ProofMutation::Swap(one, other)),
        1 => any::<u64>().prop_map(ProofMutation::Append),
    ]
}

const LARGE_LOG_SIZE: u64 = 70_000;

thread_local! {
    /// A large log, built once per test.
    static LARGE_LOG: (ReferenceTree, MerkleLog, TileStore) = {
        let model = ReferenceTree::new(LARGE_LOG_SIZE);
        let (log, store) = TileStore::with_leaves(&model.leaves);
        (model, log, store)
    };
}

proptest! {
    #[test]
    fn proofs_from_a_large_log_match_rfc_6962(
        size in 1..=LARGE_LOG_SIZE,
        sample in any::<prop::sample::Index>(),
    ) {
        LARGE_LOG.with(|(model, log, store)| {
            let smaller = u64::try_from(sample.index(usize::try_from(size).unwrap())).unwrap();
            let root = model.root(0, size);
            prop_assert_eq!(log.root_at(store, size), Ok(root));

            let proof = log.inclusion_proof(store, smaller, size).unwrap();
            prop_assert_eq!(&proof, &model.path(smaller, 0, size));
            let leaf = model.leaves[usize::try_from(smaller).unwrap()];
            prop_assert_eq!(verify_inclusion(&leaf, smaller, size, &proof, &root), Ok(()));

            let proof = log.consistency_proof(store, smaller, size).unwrap();
            prop_assert_eq!(&proof, &model.proof(smaller, size));
            let old_root = model.root(0, smaller);
            prop_assert_eq!(verify_consistency(smaller, &old_root, size, &root, &proof), Ok(()));
            Ok(())
        })?;
    }

    #[test]
    fn a_mutated_inclusion_proof_is_rejected(
        size in 1..=LARGE_LOG_SIZE,
        sample in any::<prop::sample::Index>(),
        mutation in mutation(),
        bit in 0..256_usize,
    ) {
        LARGE_LOG.with(|(model, log, store)| {
            let index = u64::try_from(sample.index(usize::try_from(size).unwrap())).unwrap();
            let leaf = model.leaves[usize::try_from(index).unwrap()];
            let (proof, root) = (log.inclusion_proof(store, index, size).unwrap(), model.root(0, size));
            if let Some(mutated) = mutation.apply(&proof) {
                prop_assert!(verify_inclusion(&leaf, index, size, &mutated, &root).is_err());
            }
            let refused = Err(ProofFault::Root);
            prop_assert_eq!(verify_inclusion(&flip_bit(&leaf, bit), index, size, &proof, &root), refused);
            prop_assert_eq!(verify_inclusion(&leaf, index, size, &proof, &flip_bit(&root, bit)), refused);
            for claimed in [index.wrapping_add(1), index.wrapping_sub(1), index ^ (1 << (bit % 64))] {
                prop_assert!(verify_inclusion(&leaf, claimed, size, &proof, &root).is_err());
            }
            Ok(())
        })?;
    }

    #[test]
    fn a_mutated_consistency_proof_is_rejected(
        new in 2..=LARGE_LOG_SIZE,
        sample in any::<prop::sample::Index>(),
        mutation in mutation(),
        bit in 0..256_usize,
    ) {
        LARGE_LOG.with(|(model, log, store)| {
            let old = 1 + u64::try_from(sample.index(usize::try_from(new - 1).unwrap())).unwrap();
            let proof = log.consistency_proof(store, old, new).unwrap();
            let (old_root, new_root) = (model.root(0, old), model.root(0, new));
            if let Some(mutated) = mutation.apply(&proof) {
                prop_assert!(verify_consistency(old, &old_root, new, &new_root, &mutated).is_err());
            }
            let other_old = flip_bit(&old_root, bit);
            prop_assert!(verify_consistency(old, &other_old, new, &new_root, &proof).is_err());
            let other_new = flip_bit(&new_root, bit);
            let refused = verify_consistency(old, &old_root, new, &other_new, &proof);
            prop_assert_eq!(refused, Err(ProofFault::Root));
            for claimed in [old + 1, old.wrapping_sub(1), old ^ (1 << (bit % 64))] {
                let verdict = verify_consistency(claimed, &old_root, new, &new_root, &proof);
                prop_assert!(verdict.is_err());
            }
            Ok(())
        })?;
    }

    #[test]
    fn a_forked_log_is_not_consistent_with_the_other_branch(
        common in 0..400_u64,
        rest in 1..400_u64,
        more in 0..400_u64,
    ) {
        let old = common + rest;
        let (mut log, mut store) = TileStore::with_leaves(&leaves(common));
        let mut other = log.clone();
        for index in 0..rest {
            drop(other.append_all(&[leaf_hash(format!("there {index}").as_bytes())]));
        }
        for index in 0..rest + more {
            store.append(&mut log, &[leaf_hash(format!("here {index}").as_bytes())]);
        }
        let proof = log.consistency_proof(&store, old, log.size()).unwrap();
        let verdict = verify_consistency(old, &other.root(), log.size(), &log.root(), &proof);
        prop_assert!(verdict.is_err());
    }

    #[test]
    fn the_root_does_not_depend_on_how_appends_are_grouped(
        groups in prop::collection::vec(0..700_usize, 0..12),
    ) {
        let total: usize = groups.iter().sum();
        let all = leaves(u64::try_from(total).unwrap());
        let (expected, expected_store) = TileStore::with_leaves(&all);
        let (mut log, mut store, mut frontier) = (MerkleLog::new(), TileStore::default(), MerkleFrontier::new());
        let mut rest = all.as_slice();
        for group in groups {
            let (now, later) = rest.split_at(group);
            store.append(&mut log, now);
            frontier.append_all(now);
            frontier = borsh::from_slice(&borsh::to_vec(&frontier).unwrap()).unwrap();
            log = borsh::from_slice(&borsh::to_vec(&log).unwrap()).unwrap();
            rest = later;
        }
        prop_assert_eq!(log.frontier(), &frontier);
        prop_assert_eq!(&log, &expected);
        prop_assert_eq!(&store.tiles, &expected_store.tiles);
    }
}

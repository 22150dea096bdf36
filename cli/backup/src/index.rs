//! The index of a repository's log. It locates batches, attestations and transactions, and can be rebuilt from the log.
//!
//! The index consists of segments ([`IndexSegment`]), each of which covers consecutive log objects. A segment's search
//! keys are sorted by hash and divided into pages, so a lookup reads one page per segment. The [writer](build) merges
//! small segments into larger ones, and readers scan the few objects that are not indexed yet.
//!
//! Invariant: a segment's manifest is written after its key pages and Merkle frontiers. A merged segment replaces the
//! segments that it contains.

mod build;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::batch::{BatchFault, BatchRecord};
use ledger::coverage::BatchSet;
use ledger::merkle::MerkleFrontier;
use ledger::{Limits, SettlementReference, TermsId, TransactionId};
use seams::saturating;

use crate::log::LogObject;
use crate::repository::parse_name_numbers;
use crate::{Repository, RepositoryFault};

/// The directory that stores the manifest of each index segment. The path includes the format version.
const SEGMENTS_DIRECTORY: &str = "index/1/runs";
const KEY_PAGES_DIRECTORY: &str = "index/1/keys";
const FRONTIERS_DIRECTORY: &str = "index/1/trees";

/// A key by which an archived transaction can be looked up.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchKey {
    /// The id of the transaction.
    Transaction(TransactionId),
    /// The id of the settlement terms that the transaction proposed, settled or refunded.
    Terms(TermsId),
    /// A reference that any party attached to the transaction.
    Reference(SettlementReference),
}

impl SearchKey {
    /// Returns the search keys of all transactions in a batch, each paired with the transaction's index in the batch.
    pub(crate) fn keys_in_batch(record: &BatchRecord) -> Result<Vec<(Self, usize)>, BatchFault> {
        let mut keys = Vec::new();
        for (position, (outcome, transaction)) in
            record.records.iter().zip(record.transactions(&Limits::V1)?).enumerate()
        {
            keys.push((Self::Transaction(outcome.transaction), position));
            for event in outcome.events(&transaction) {
                let references = event.references.into_iter().map(|(_, reference)| Self::Reference(reference));
                keys.extend(references.chain(event.terms.map(Self::Terms)).map(|key| (key, position)));
            }
        }
        Ok(keys)
    }

    /// Returns the key's 64-bit hash in the index. A collision only costs an extra read, because the reader compares
    /// the whole key.
    pub(crate) fn hash(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = match self {
            Self::Transaction(id) => *id.as_bytes(),
            Self::Terms(id) => *id.as_bytes(),
            Self::Reference(reference) => blake3::hash(reference.as_str().as_bytes()).into(),
        };
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

/// The archive index's metadata for one log object (a stored file of consecutive batches).
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(crate) struct IndexEntry {
    /// The object's first and last batch.
    pub(crate) batch_range: (u64, u64),
    /// The number of leaves in the ledger's Merkle tree before the log object's first batch.
    pub(crate) tree_size_before: u64,
    /// The number of leaves in the ledger's Merkle tree after the log object's last batch.
    pub(crate) tree_size_after: u64,
    pub(crate) size_bytes: u64,
    /// The batches that the object's attestations cover.
    pub(crate) attested_batches: BatchSet,
    pub(crate) last_attestation_number: u64,
    /// The id of the index file that stores the Merkle frontier at the start of this log object, or `None` if that
    /// frontier is unknown.
    pub(crate) merkle_frontiers_file_id: Option<u64>,
}

impl IndexEntry {
    pub(crate) fn from_object(range: (u64, u64), object: &LogObject) -> Self {
        let count = |length: usize| saturating::to_u64(length);
        let size_after = object.batches.last().map_or(0, |record| record.head.size.get());
        let statements = object.numbered_attestations().map(|found| found.attestation.findings.statement);
        Self {
            batch_range: range,
            tree_size_before: size_after.saturating_sub(count(object.batches.iter().map(|it| it.records.len()).sum())),
            tree_size_after: size_after,
            size_bytes: count(borsh::object_length(object).unwrap_or_default()),
            attested_batches: statements.map(|statement| statement.first_batch..=statement.last_batch).collect(),
            last_attestation_number: object.last_attestation_number,
            merkle_frontiers_file_id: None,
        }
    }
}

/// Merkle frontiers, keyed by the number of leaves in the tree.
pub(crate) type FrontiersByTreeSize = BTreeMap<u64, MerkleFrontier>;
/// One page of an index segment: sorted hashes of search keys, each paired with the position of the matching
/// [`IndexEntry`] in the segment's manifest.
pub(crate) type SearchKeyHashPage = Vec<(u64, u32)>;

/// A summary of one segment of the archive's index. A segment indexes a range of consecutive batches.
///
/// The summary is encoded in the file name of the segment's manifest (a list of [`IndexEntry`]), so that a reader can
/// decide whether to download the manifest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct IndexSegment {
    pub(crate) first_batch: u64,
    pub(crate) last_batch: u64,
    pub(crate) tree_size_after: u64,
    /// A lower bound on the batch numbers covered by the attestations in this index segment.
    pub(crate) attested_batch_min: u64,
    /// The number of times that this index segment's entries have been merged, which is 0 for a new segment.
    pub(crate) merge_level: u64,
    pub(crate) key_count: u64,
}

/// The average number of search keys in an index page. Each key takes 12 bytes. Tests use small pages.
const KEYS_PER_PAGE: u64 = if cfg!(test) { 16 } else { 32_768 };

impl IndexSegment {
    pub(crate) fn path(&self) -> String {
        let Self {
            first_batch: first,
            last_batch: last,
            tree_size_after: size_after,
            attested_batch_min: attested_from,
            merge_level: level,
            key_count: keys,
        } = self;
        format!("{SEGMENTS_DIRECTORY}/{first:020}-{last}-{size_after}-{attested_from}-{level}-{keys}")
    }

    const fn page_count(&self) -> u64 {
        self.key_count.div_ceil(KEYS_PER_PAGE)
    }

    /// Returns the number of the index page that would contain `hash`, or `None` if the segment has no keys.
    pub(crate) fn page_for_hash(&self, hash: u64) -> Option<u64> {
        u64::try_from((u128::from(hash) * u128::from(self.page_count())) >> 64).ok().filter(|_| self.key_count > 0)
    }

    pub(crate) fn page_path(&self, page: u64) -> String {
        format!("{KEY_PAGES_DIRECTORY}/{:020}-{}-{}-{page}", self.first_batch, self.last_batch, self.key_count)
    }
}

pub(crate) fn frontiers_path(frontiers_id: u64) -> String {
    format!("{FRONTIERS_DIRECTORY}/{frontiers_id:020}")
}

impl Repository {
    /// Lists the index segments. Returns the current segments in batch order, and the obsolete segments that a merge
    /// has replaced.
    pub(crate) async fn list_current_and_obsolete_segments(
        &self,
    ) -> Result<(Vec<IndexSegment>, Vec<IndexSegment>), RepositoryFault> {
        let segment = |[first, last, size_after, attested_from, level, keys]: [u64; 6]| IndexSegment {
            first_batch: first,
            last_batch: last,
            tree_size_after: size_after,
            attested_batch_min: attested_from,
            merge_level: level,
            key_count: keys,
        };
        let mut segments: Vec<_> =
            self.list(SEGMENTS_DIRECTORY).await?.iter().filter_map(parse_name_numbers).map(segment).collect();
        segments.sort_unstable_by_key(|segment| (segment.first_batch, Reverse(segment.last_batch)));
        let mut end = 0;
        Ok(segments.into_iter().partition(|segment| {
            let is_current = segment.first_batch > end;
            end = if is_current { segment.last_batch } else { end };
            is_current
        }))
    }
}

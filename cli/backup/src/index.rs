//! The index of a repository's log. It locates batches, attestations and transactions, and can be rebuilt from the log.
//!
//! A *run* describes consecutive log objects. Its keys are sorted by hash and divided into pages, so a lookup reads one page of each
//! run. The [writer](build) merges small runs into larger ones, and readers scan the few objects that no run describes yet.
//!
//! Invariant: a run's manifest is written after its pages and frontiers. A longer run replaces the runs that it contains.

mod build;

use std::cmp::Reverse;
use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::batch::{BatchFault, BatchRecord};
use ledger::coverage::BatchSet;
use ledger::merkle::MerkleFrontier;
use ledger::{Limits, SettlementReference, TermsId, TransactionId};

use crate::log::LogObject;
use crate::repository::numbers;
use crate::{Repository, RepositoryFault};

/// The directory names the version of the format.
const RUNS: &str = "index/1/runs";
const PAGES: &str = "index/1/keys";
const TREES: &str = "index/1/trees";

/// Something by which a transaction can be found.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SearchKey {
    /// Its id.
    Transaction(TransactionId),
    /// Terms that it proposed, settled or refunded.
    Terms(TermsId),
    /// A reference that any party gave to it.
    Reference(SettlementReference),
}

impl SearchKey {
    /// The keys of a batch, each with the position of its transaction.
    pub(crate) fn of_batch(record: &BatchRecord) -> Result<Vec<(Self, usize)>, BatchFault> {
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

    /// A collision only costs a read, because the reader compares the whole key.
    pub(crate) fn hash(&self) -> u64 {
        let [a, b, c, d, e, f, g, h, ..] = match self {
            Self::Transaction(id) => *id.as_bytes(),
            Self::Terms(id) => *id.as_bytes(),
            Self::Reference(reference) => blake3::hash(reference.as_str().as_bytes()).into(),
        };
        u64::from_be_bytes([a, b, c, d, e, f, g, h])
    }
}

/// What the index knows about one log object.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(crate) struct IndexEntry {
    /// The object's first and last batch.
    pub(crate) object: (u64, u64),
    /// The size of the Merkle log before the object.
    pub(crate) size_before: u64,
    /// The size of the Merkle log after the object.
    pub(crate) size_after: u64,
    pub(crate) bytes: u64,
    /// The batches that its attestations cover.
    pub(crate) attested: BatchSet,
    pub(crate) last_attestation: u64,
    /// The name of the [`Frontiers`] that have the frontier before the object, if that is known.
    pub(crate) tree: Option<u64>,
}

impl IndexEntry {
    pub(crate) fn of(range: (u64, u64), object: &LogObject) -> Self {
        let count = |length: usize| u64::try_from(length).unwrap_or(u64::MAX);
        let size_after = object.batches.last().map_or(0, |record| record.head.size.get());
        let statements = object.numbered().map(|found| found.attestation.findings.statement);
        Self {
            object: range,
            size_before: size_after.saturating_sub(count(object.batches.iter().map(|it| it.records.len()).sum())),
            size_after,
            bytes: count(borsh::object_length(object).unwrap_or_default()),
            attested: statements.map(|statement| statement.first_batch..=statement.last_batch).collect(),
            last_attestation: object.last_attestation,
            tree: None,
        }
    }
}

/// Merkle frontiers by their size.
pub(crate) type Frontiers = BTreeMap<u64, MerkleFrontier>;
/// Hashes of keys in ascending order, each with the position of an entry in its run.
pub(crate) type KeyPage = Vec<(u64, u32)>;

/// A run's name, which tells a reader whether it needs the run's manifest. The manifest is a list of [`IndexEntry`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Run {
    pub(crate) first: u64,
    pub(crate) last: u64,
    pub(crate) size_after: u64,
    /// No attestation in the run covers an earlier batch.
    pub(crate) attested_from: u64,
    /// How often its entries have been merged.
    level: u64,
    keys: u64,
}

/// The average number of keys in a page, of 12 bytes each. Tests use small pages.
const PAGE_KEYS: u64 = if cfg!(test) { 16 } else { 32_768 };

impl Run {
    pub(crate) fn path(&self) -> String {
        let Self { first, last, size_after, attested_from, level, keys } = self;
        format!("{RUNS}/{first:020}-{last}-{size_after}-{attested_from}-{level}-{keys}")
    }

    const fn pages(&self) -> u64 {
        self.keys.div_ceil(PAGE_KEYS)
    }

    /// The page that can have a hash; `None` if the run has no keys.
    pub(crate) fn page_of(&self, hash: u64) -> Option<u64> {
        u64::try_from((u128::from(hash) * u128::from(self.pages())) >> 64).ok().filter(|_| self.keys > 0)
    }

    pub(crate) fn page_path(&self, page: u64) -> String {
        format!("{PAGES}/{:020}-{}-{}-{page}", self.first, self.last, self.keys)
    }
}

pub(crate) fn tree_path(tree: u64) -> String {
    format!("{TREES}/{tree:020}")
}

impl Repository {
    /// The current runs in ascending order, and those that a longer run has replaced.
    pub(crate) async fn runs(&self) -> Result<(Vec<Run>, Vec<Run>), RepositoryFault> {
        let run = |[first, last, size_after, attested_from, level, keys]: [u64; 6]| Run {
            first,
            last,
            size_after,
            attested_from,
            level,
            keys,
        };
        let mut runs: Vec<_> = self.list(RUNS).await?.iter().filter_map(numbers).map(run).collect();
        runs.sort_unstable_by_key(|run| (run.first, Reverse(run.last)));
        let mut end = 0;
        Ok(runs.into_iter().partition(|run| {
            let is_current = run.first > end;
            end = if is_current { run.last } else { end };
            is_current
        }))
    }
}

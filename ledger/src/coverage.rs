//! Types that report which batches have been proved and archived.
//!
//! This module is internal to the workspace, and is not covered by the compatibility promise.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::{fmt, io};

use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::Party;

/// A node's report of which batches are proved and archived.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProofCoverage {
    /// Whether the ledger tracks which batches have been proved. This is `false` before protocol 12, and the batch sets
    /// in this report are then empty.
    pub is_tracked: bool,
    /// The batches that the required number of provers have proved.
    pub proved_batches: BatchSet,
    /// The batches that were skipped or pruned without being proved. Attestation and pruning cannot advance past them.
    pub proof_gaps: BatchSet,
    /// Unproved batches that the operator or the governors have acknowledged.
    pub acknowledged_gaps: BatchSet,
    /// The batches that each prover key has proved, including keys that have since been removed.
    pub proved_batches_by_prover: BTreeMap<Party, BatchSet>,
    /// The first batch whose evidence the nodes retain.
    pub earliest_batch_with_evidence: u64,
    /// The cluster's incarnation; empty before protocol 6.
    pub incarnation: Vec<u8>,
    /// The first batch of this incarnation; 0 before protocol 6.
    pub incarnation_first_batch: u64,
    /// The last batch that the archive has confirmed; `None` if pruning does not wait for an archive.
    pub last_archived_batch: Option<u64>,
    /// The id of the repository that is the ledger's archive; `None` until one confirms a batch under protocol 13.
    pub archive_id: Option<u64>,
}

impl ProofCoverage {
    /// Returns the first batch at or after `from` that is neither proved nor acknowledged.
    #[must_use]
    pub fn first_batch_needing_proof(&self, from: u64) -> u64 {
        self.proved_batches.union(&self.acknowledged_gaps).first_missing(from)
    }
}

/// A set of batch numbers, stored as ascending ranges that neither overlap nor touch.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize)]
pub struct BatchSet(Vec<(u64, u64)>);

impl BatchSet {
    /// Returns the batches that occur in at least `required` of the sets. A `required` of 0 is treated as 1.
    pub fn batches_with_quorum<'a>(sets: impl IntoIterator<Item = &'a Self>, required: usize) -> Self {
        // `levels[n]` contains the batches that occur in more than `n` of the sets processed so far.
        let mut levels = vec![Self::default(); required.max(1)];
        for set in sets {
            let mut carry = set.clone();
            for level in &mut levels {
                (*level, carry) = (level.union(&carry), level.intersection(set));
            }
        }
        levels.pop().unwrap_or_default()
    }

    /// Adds a range, which may be empty.
    pub fn insert(&mut self, batches: RangeInclusive<u64>) {
        if batches.is_empty() {
            return;
        }
        let (first, last) = batches.into_inner();
        let start = self.0.partition_point(|(_, end)| end.saturating_add(1) < first);
        let end = self.0.partition_point(|(start, _)| *start <= last.saturating_add(1));
        let merged_range =
            self.0.drain(start..end).fold((first, last), |all, one| (all.0.min(one.0), all.1.max(one.1)));
        self.0.insert(start, merged_range);
    }

    /// The ranges in ascending order.
    pub fn ranges(&self) -> impl DoubleEndedIterator<Item = RangeInclusive<u64>> + ExactSizeIterator {
        self.0.iter().map(|(first, last)| *first..=*last)
    }

    /// Whether the set contains no batches.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The number of batches.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.0.iter().fold(0, |sum, (first, last)| sum.saturating_add(last.abs_diff(*first)).saturating_add(1))
    }

    /// Returns the lowest batch number, or `None` if the set is empty.
    #[must_use]
    pub fn first(&self) -> Option<u64> {
        self.0.first().map(|(first, _)| *first)
    }

    /// Returns the highest batch number, or `None` if the set is empty.
    #[must_use]
    pub fn last(&self) -> Option<u64> {
        self.0.last().map(|(_, last)| *last)
    }

    /// Whether the set contains `batch`.
    #[must_use]
    pub fn contains(&self, batch: u64) -> bool {
        self.first_missing(batch) != batch
    }

    /// Returns the first batch at or after `from` that is not in the set.
    #[must_use]
    pub fn first_missing(&self, from: u64) -> u64 {
        let range = self.0.get(self.0.partition_point(|(_, last)| *last < from));
        range.filter(|(first, _)| *first <= from).map_or(from, |(_, last)| last.saturating_add(1))
    }

    /// The batches that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        self.ranges().chain(other.ranges()).collect()
    }

    /// The batches that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        self.difference(&self.difference(other))
    }

    /// Returns the batches that are in `self` but not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut rest = Vec::new();
        for &(first, last) in &self.0 {
            let mut next = Some(first);
            let remaining_ranges = other.0.iter().skip(other.0.partition_point(|(_, end)| *end < first));
            for (start, end) in remaining_ranges.take_while(|(start, _)| *start <= last) {
                rest.extend(next.zip(start.checked_sub(1)));
                next = end.checked_add(1);
            }
            rest.extend(next.zip(Some(last)));
        }
        rest.retain(|(first, last)| first <= last);
        Self(rest)
    }
}

impl From<RangeInclusive<u64>> for BatchSet {
    fn from(batches: RangeInclusive<u64>) -> Self {
        std::iter::once(batches).collect()
    }
}

impl FromIterator<RangeInclusive<u64>> for BatchSet {
    fn from_iter<I: IntoIterator<Item = RangeInclusive<u64>>>(ranges: I) -> Self {
        let mut set = Self::default();
        ranges.into_iter().for_each(|range| set.insert(range));
        set
    }
}

impl BorshDeserialize for BatchSet {
    fn deserialize_reader<R: io::Read>(reader: &mut R) -> io::Result<Self> {
        let read = Self(Vec::deserialize_reader(reader)?);
        let is_canonical = read.ranges().collect::<Self>() == read;
        is_canonical.then_some(read).ok_or_else(|| io::Error::other("the batch ranges overlap or are out of order"))
    }
}

/// Formats the set as "batch 7" or "batches 3-5, 9". Each range uses the same syntax as the command line.
impl fmt::Display for BatchSet {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let range =
            |(first, last): &(u64, u64)| if first == last { first.to_string() } else { format!("{first}-{last}") };
        let ranges = self.0.iter().map(range).collect::<Vec<_>>().join(", ");
        match self.count() {
            0 => formatter.write_str("no batch"),
            1 => write!(formatter, "batch {ranges}"),
            _ => write!(formatter, "batches {ranges}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn set_from_bits(bits: u8) -> BatchSet {
        let batches = (0..8).rev().filter(|bit| bits.rotate_right(*bit) & 1 == 1).map(u64::from);
        batches.map(|batch| batch..=batch).collect()
    }

    #[test]
    fn sets_behave_like_bit_masks() {
        let third = 0b10_1101;
        for (one, other) in (0..64).flat_map(|one| (0..64).map(move |other| (one, other))) {
            assert_eq!(set_from_bits(one).union(&set_from_bits(other)), set_from_bits(one | other));
            assert_eq!(set_from_bits(one).intersection(&set_from_bits(other)), set_from_bits(one & other));
            assert_eq!(set_from_bits(one).difference(&set_from_bits(other)), set_from_bits(one & !other));
            assert_eq!(set_from_bits(one).count(), u64::from(one.count_ones()));
            assert_eq!(set_from_bits(one).first_missing(0), u64::from(one.trailing_ones()));
            let quorums = [1, 2, 3, 4]
                .map(|required| BatchSet::batches_with_quorum(&[one, other, third].map(set_from_bits), required));
            let majority = (one & other) | (third & (one | other));
            assert_eq!(quorums, [one | other | third, majority, one & other & third, 0].map(set_from_bits));
        }
        assert!(BatchSet::from(5..=u64::MAX).difference(&(0..=u64::MAX).into()).is_empty());
        assert_eq!([0b100, 0b10_1110].map(|bits| set_from_bits(bits).to_string()), ["batch 2", "batches 1-3, 5"]);
    }
}

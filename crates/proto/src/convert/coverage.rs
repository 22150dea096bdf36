//! Wire conversions for proof coverage, which records the batches that are proved and archived.

use ledger::coverage::{BatchSet, Coverage};

use super::fields::id_bytes;
use super::{ConversionFault, canonical};
use crate::wire;

/// Converts a set of batches to contiguous ranges in wire form.
#[must_use]
pub fn batch_ranges(batches: &BatchSet) -> Vec<wire::BatchRange> {
    batches.ranges().map(|range| wire::BatchRange { first: *range.start(), last: *range.end() }).collect()
}

/// Converts ranges in wire form to a set of batches.
#[must_use]
pub fn batch_set(ranges: &[wire::BatchRange]) -> BatchSet {
    ranges.iter().map(|range| range.first..=range.last).collect()
}

impl From<&Coverage> for wire::Coverage {
    fn from(coverage: &Coverage) -> Self {
        let key = |(key, proved)| wire::KeyCoverage { key: id_bytes(key), proved: batch_ranges(proved) };
        Self {
            is_tracked: coverage.is_tracked,
            proved: batch_ranges(&coverage.proved),
            gaps: batch_ranges(&coverage.gaps),
            acknowledged: batch_ranges(&coverage.acknowledged),
            keys: coverage.proved_by.iter().map(key).collect(),
            earliest_evidence_batch: coverage.earliest_evidence_batch,
            incarnation: coverage.incarnation.clone().into(),
            incarnation_first_batch: coverage.incarnation_first_batch,
            archived_batch: coverage.archived_batch,
        }
    }
}

impl TryFrom<&wire::Coverage> for Coverage {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Coverage) -> Result<Self, ConversionFault> {
        let key = |key: &wire::KeyCoverage| Ok((canonical("key", &key.key)?, batch_set(&key.proved)));
        Ok(Self {
            is_tracked: wire.is_tracked,
            proved: batch_set(&wire.proved),
            gaps: batch_set(&wire.gaps),
            acknowledged: batch_set(&wire.acknowledged),
            proved_by: wire.keys.iter().map(key).collect::<Result<_, ConversionFault>>()?,
            earliest_evidence_batch: wire.earliest_evidence_batch,
            incarnation: wire.incarnation.to_vec(),
            incarnation_first_batch: wire.incarnation_first_batch,
            archived_batch: wire.archived_batch,
        })
    }
}

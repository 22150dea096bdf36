//! Wire conversions for proof coverage, which records the batches that are proved and archived.

use ledger::coverage::{BatchSet, ProofCoverage};

use super::fields::id_to_bytes;
use super::{ConversionFault, decode_canonical};
use crate::wire;

/// Converts a set of batches to contiguous ranges in wire form.
#[must_use]
pub fn batch_set_to_wire(batches: &BatchSet) -> Vec<wire::BatchRange> {
    batches.ranges().map(|range| wire::BatchRange { first: *range.start(), last: *range.end() }).collect()
}

/// Converts ranges in wire form to a set of batches.
#[must_use]
pub fn batch_set_from_wire(ranges: &[wire::BatchRange]) -> BatchSet {
    ranges.iter().map(|range| range.first..=range.last).collect()
}

impl From<&ProofCoverage> for wire::Coverage {
    fn from(coverage: &ProofCoverage) -> Self {
        let key = |(key, proved)| wire::KeyCoverage { key: id_to_bytes(key), proved: batch_set_to_wire(proved) };
        Self {
            is_tracked: coverage.is_tracked,
            proved: batch_set_to_wire(&coverage.proved_batches),
            gaps: batch_set_to_wire(&coverage.proof_gaps),
            acknowledged: batch_set_to_wire(&coverage.acknowledged_gaps),
            keys: coverage.proved_batches_by_prover.iter().map(key).collect(),
            earliest_evidence_batch: coverage.earliest_batch_with_evidence,
            incarnation: coverage.incarnation.clone().into(),
            incarnation_first_batch: coverage.incarnation_first_batch,
            archived_batch: coverage.last_archived_batch,
            archive_id: coverage.archive_id,
        }
    }
}

impl TryFrom<&wire::Coverage> for ProofCoverage {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Coverage) -> Result<Self, ConversionFault> {
        let key = |key: &wire::KeyCoverage| Ok((decode_canonical("key", &key.key)?, batch_set_from_wire(&key.proved)));
        Ok(Self {
            is_tracked: wire.is_tracked,
            proved_batches: batch_set_from_wire(&wire.proved),
            proof_gaps: batch_set_from_wire(&wire.gaps),
            acknowledged_gaps: batch_set_from_wire(&wire.acknowledged),
            proved_batches_by_prover: wire.keys.iter().map(key).collect::<Result<_, ConversionFault>>()?,
            earliest_batch_with_evidence: wire.earliest_evidence_batch,
            incarnation: wire.incarnation.to_vec(),
            incarnation_first_batch: wire.incarnation_first_batch,
            last_archived_batch: wire.archived_batch,
            archive_id: wire.archive_id,
        })
    }
}

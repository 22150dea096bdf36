//! Verifies the transaction signatures in a backup. No head commits to the signatures, so only verification shows that
//! they are intact.

use checker::signatures::precheck_batches;
use ledger::batch::BatchRecord;
use ledger::bundle::unpacked_bytes;
use ledger::policy::UnverifiedSignature;
use state::{LedgerState, StateFault};

use super::{BackupFault, BackupProgressCallback};

/// The approximate total size of the batches whose signatures are verified together, in bytes.
const BYTES_PER_VERIFICATION_ROUND: usize = 1024 * 1024;
/// The estimated size of a batch record without its bundle.
const RECORD_OVERHEAD_BYTES: usize = 1024;

/// Verifies the signatures of all transactions in the given batches, and returns the number of signatures.
///
/// # Errors
/// Fails if a signature is invalid. The error identifies the first affected batch.
pub fn verify_signatures(records: &[&BatchRecord]) -> Result<u64, BackupFault> {
    let (mut signatures, mut rest) = (0, records);
    while !rest.is_empty() {
        let mut group_bytes = 0;
        let fits = |record: &&&BatchRecord| {
            let has_room = group_bytes < BYTES_PER_VERIFICATION_ROUND;
            group_bytes += estimated_bytes(record);
            has_room
        };
        let (group, later) = rest.split_at(rest.iter().take_while(fits).count());
        for (record, screened) in group.iter().zip(precheck_batches(group.iter().copied())) {
            let verification = screened.map_err(|fault| fault.to_string());
            let verification =
                verification.and_then(|screened| screened.verified_signature_count().map_err(ToString::to_string));
            signatures +=
                verification.map_err(|reason| BackupFault::SignatureFalse { batch: record.head.batch, reason })?;
        }
        rest = later;
    }
    Ok(signatures)
}

/// Verifies the signatures in every batch that a state retains. Progress is reported as a fraction of `total_bytes`.
pub(super) fn verify_history_signatures(
    state: &LedgerState,
    total_bytes: u64,
    progress: BackupProgressCallback<'_>,
) -> Result<u64, BackupFault> {
    let (first, last) = (state.earliest_evidence_batch().max(1), state.head().batch);
    let (mut signatures, mut group, mut group_bytes) = (0, Vec::new(), 0);
    for batch in first..=last {
        let missing = || BackupFault::SignatureFalse { batch, reason: "its record is missing".to_owned() };
        let record = state.batch_for_provers(batch)?.ok_or_else(missing)?;
        group_bytes += estimated_bytes(&record);
        group.push(record);
        if group_bytes >= BYTES_PER_VERIFICATION_ROUND || batch == last {
            signatures += verify_signatures(&group.iter().map(|record| &**record).collect::<Vec<_>>())?;
            (group, group_bytes) = (Vec::new(), 0);
            let done = u128::from(total_bytes) * u128::from(batch + 1 - first) / u128::from(last + 1 - first);
            progress(u64::try_from(done).unwrap_or(total_bytes), total_bytes);
        }
    }
    Ok(signatures)
}

/// Verifies the signatures of the stored policy changes, which are retained even after their batches are pruned.
pub(super) fn verify_policy_records(state: &LedgerState) -> Result<(), StateFault> {
    state.visit_stored_policy_records(|record| {
        match UnverifiedSignature::all_valid(record.signed_change.signatures_to_verify()) {
            true => Ok(()),
            false => Err(StateFault::PoliciesCorrupt("a change has an invalid signature")),
        }
    })
}

fn estimated_bytes(record: &BatchRecord) -> usize {
    unpacked_bytes(&record.bundle).saturating_add(RECORD_OVERHEAD_BYTES)
}

//! Fuzz targets for the data that provers produce. Each decoder must reject its input, or return a value that encodes
//! to the same bytes. Checking such a value must terminate, must not panic, and must not allocate much more memory than
//! the input's size.

use borsh::BorshDeserialize;
use checker::{Attestation, Chunk, Replay, ReplayCheckpoint, Statement};
use ledger::ClusterId;
use ledger::identifier::canonical_bytes;

/// Checks that a decoded attestation round-trips, and never verifies when no prover is trusted.
pub fn attestation(bytes: &[u8]) {
    let Ok(attestation) = Attestation::try_from_slice(bytes) else { return };
    assert_eq!(canonical_bytes(&attestation), bytes);
    assert!(attestation.verify_signature(&[]).is_err());
}

/// Checks that a decoded evidence chunk round-trips, and that replaying it from genesis does not panic.
pub fn evidence(bytes: &[u8]) {
    let Ok(chunk) = Chunk::try_from_slice(bytes) else { return };
    assert_eq!(canonical_bytes(&chunk), bytes);
    let mut replay = Replay::genesis(chunk.cluster, chunk.group, 7);
    let _found = replay.accept(&chunk);
    let _statement = Statement::of(&[chunk]);
}

/// Checks that a decoded prover checkpoint round-trips, with and without its checksum, and that restoring it does not
/// panic.
pub fn replay_copy(bytes: &[u8]) {
    if let Ok(checkpoint) = ReplayCheckpoint::from_bytes(bytes) {
        assert_eq!(checkpoint.to_bytes(), bytes);
    }
    let Ok(checkpoint) = ReplayCheckpoint::try_from_slice(bytes) else { return };
    assert_eq!(canonical_bytes(&checkpoint), bytes);
    let Some(cluster) = bytes.first_chunk::<32>() else { return };
    let _replay = checkpoint.restore(ClusterId::from_bytes(*cluster), 7);
}

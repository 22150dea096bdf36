//! Builds test evidence with the real ledger code, which validates, certifies and applies a history. The resulting
//! batch records become the claims that the checker reads.

use checker::collect::{self, BatchClaims};
use checker::state::Snapshot;
use checker::{Chunk, Replay};
use ledger::apply::BatchEffects;
use ledger::batch::BatchRecord;
use ledger::bundle::BundleBuilder;
use ledger::protocol::Protocol;
use ledger::{Head, Sequence};

use crate::history::Batch;
use crate::support::{TestLedger, TestSubmission, identity};

/// Applies `history` to a new test ledger, and returns each batch's transactions and reported outcomes for the checker.
pub fn claims_of_history(history: &[Batch]) -> Vec<BatchClaims> {
    let mut ledger = TestLedger::new();
    history.iter().map(|batch| apply_batch(&mut ledger, batch)).collect()
}

/// Applies a batch to the test ledger, and returns its transactions and reported outcomes for the checker.
pub fn apply_batch(ledger: &mut TestLedger, batch: &Batch) -> BatchClaims {
    let next = ledger.next_sequence().get();
    // Give the submissions earlier stamps, to simulate gateways that lag behind the log by up to three transactions.
    let stamped = |(position, submission): (usize, &TestSubmission)| TestSubmission {
        stamp: Sequence::new(next.saturating_sub(u64::try_from(position % 4).unwrap())),
        members: submission.members.clone(),
    };
    let submissions: Vec<TestSubmission> = batch.submissions.iter().enumerate().map(stamped).collect();
    let effects = ledger.apply_batch(batch.log_time, &submissions);
    claims_from_effects(*ledger.commitments.head(), &effects, &submissions)
}

/// Converts an applied batch's head, effects and submissions into the [`BatchClaims`] that the checker verifies.
pub fn claims_from_effects(head: Head, effects: &BatchEffects, submissions: &[TestSubmission]) -> BatchClaims {
    let mut bundle = BundleBuilder::new();
    for submission in submissions {
        let encoded: Vec<Vec<u8>> = submission.members.iter().map(ledger::Transaction::encode).collect();
        bundle.push(submission.stamp, &encoded);
    }
    // Reset the head's epoch to 0, because the checker's replay starts at epoch 0 and the test ledger does not.
    let head = Head { epoch: 0, ..head };
    let (record, _) = BatchRecord::of_bundle(head, bundle.finish(), effects.clone());
    let mut claims = BatchClaims::from_record(&record).unwrap();
    let positions = effects.consumed.iter().map(|consumed| consumed.output.place.sequence);
    assert!(claims.transactions.iter().flat_map(|line| &line.input_creation_log_positions).copied().eq(positions));
    for line in &mut claims.transactions {
        let sequence = line.record.sequence.get();
        line.response_stamp = Some(Sequence::new(sequence + 1 + sequence % 3));
    }
    claims
}

/// Returns the checker's replay state for an empty test ledger that uses the newest protocol version.
pub fn genesis_replay() -> Replay {
    let (cluster, group, seed) = (identity().cluster, identity().group, 1);
    let empty = Replay::genesis(cluster, group, seed).snapshot().unwrap();
    let newest = Snapshot { protocol: Protocol::NEWEST, ..empty };
    Replay::from_snapshot(cluster, group, &newest, seed).unwrap()
}

/// Splits `batches` into evidence chunks and replays them. Returns the chunks and the final replay state.
pub fn build_and_replay_chunks(batches: &[BatchClaims], transactions_max: usize) -> (Vec<Chunk>, Replay) {
    let mut replay = genesis_replay();
    let mut all = Vec::new();
    for batch_claims in batches {
        for chunk in collect::build_chunks_with_limit(batch_claims, &replay.clone(), transactions_max) {
            if let Err(finding) = replay.accept(&chunk) {
                panic!("honest evidence is refuted: {finding}");
            }
            all.push(chunk);
        }
    }
    (all, replay)
}

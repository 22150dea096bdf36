//! Tests that a replay restores signing policies from checkpoints and snapshots, and that encodings are unchanged until
//! protocol 11 enables policies.

use checker::checkpoint::{self, InMemoryCheckpoint};
use checker::policies::ReplayedPolicies;
use checker::state::{Snapshot, SnapshotFault};
use checker::{Chunk, Finding, Replay, ReplayCheckpoint};
use ledger::entry::ConfigurationChange;
use ledger::identifier::canonical_bytes;
use ledger::protocol::Protocol;

use super::harness::{ProvedLedger, is_refuted_with, restore, set_single_key_policy};
use crate::support::identity;

fn ledger_with_rotated_key() -> ProvedLedger {
    let mut ledger = ProvedLedger::new();
    ledger.advance_time(7);
    ledger.commit(&[ledger.policy_change(0, set_single_key_policy(12), &[0, 12])]);
    ledger
}

#[test]
fn evidence_and_checkpoints_keep_their_encoding_until_policies_are_activated() {
    let mut ledger = ProvedLedger::without_policy_support();
    let chunk = ledger.commit(&[ledger.spend(0, None, &[])]).remove(0);
    let Chunk { cluster, group, batch, log_time, before, log, entries, barred, touched, change, after, head, .. } =
        &chunk;
    let released = (cluster, group, batch, log_time, before, log, entries, barred, touched, change, after, head);
    assert_eq!(canonical_bytes(&chunk), canonical_bytes(&released));
    let snapshot = ledger.replay.snapshot().unwrap();
    let Snapshot { frontier, log, live, spent, sequenced, roots, kept: retention, whole, protocol, .. } = &snapshot;
    let released = canonical_bytes(&(frontier, log, live, spent, sequenced, roots, retention, whole, protocol));
    assert_eq!(canonical_bytes(&snapshot), released);
    ledger.replay = restore(&borsh::from_slice(&released).unwrap()).unwrap();
    let change = [ledger.policy_change(0, set_single_key_policy(12), &[0, 12])];
    assert!(
        ledger.verdicts(&ledger.force_commit(&change)).iter().all(|verdict| is_refuted_with(verdict, "signing polic"))
    );
    ledger.advance_time(7);
    ledger.configure(ConfigurationChange::RaiseProtocol(Protocol::POLICIES));
    ledger.commit(&change);
}

#[test]
fn checkpoints_and_partial_snapshots_carry_policies() {
    let (mut ledger, mut bytes) = (ledger_with_rotated_key(), Vec::new());
    checkpoint::write_checkpoint(&ledger.replay, &mut bytes).unwrap();
    assert_eq!(InMemoryCheckpoint::from_bytes(&bytes).unwrap().to_bytes(), bytes);
    let checkpoint = ReplayCheckpoint::from_bytes(&bytes).unwrap().restore(identity().cluster, 1).unwrap();
    let partial = Snapshot { whole: false, ..ledger.replay.snapshot().unwrap() };
    let stale = ledger.force_commit(&[ledger.spend(0, None, &[])]).remove(0);
    let valid = ledger.commit(&[ledger.spend(0, ledger.policy_id(0), &[12]), ledger.spend(1, None, &[])]).remove(0);
    for mut replay in [checkpoint, restore(&partial).unwrap(), Replay::claimed(&valid)] {
        assert!(matches!(replay.accept(&stale), Err(Finding::Refuted(found)) if found.is_unauthorized()));
        replay.accept(&valid).unwrap();
    }
    assert_eq!(restore(&Snapshot { policies: None, ..partial }).err(), Some(SnapshotFault::PoliciesMissing));
}

#[test]
fn the_evidence_exposes_a_checkpoint_with_a_dropped_policy_or_a_wrong_clock() {
    let (honest, mut deceived) = (ledger_with_rotated_key(), ledger_with_rotated_key());
    let (snapshot, table) = (honest.replay.snapshot().unwrap(), honest.replay.policies().unwrap());
    let with = |policies| Snapshot { policies: Some(policies), ..snapshot.clone() };
    for (forged, id, expected_text) in [
        (with(ReplayedPolicies::new(table.clock_ms(), [])), None, "misstates the signing policy"),
        (
            with(ReplayedPolicies::new(table.clock_ms() + 1, table.states())),
            honest.policy_id(0),
            "recovery clock",
        ),
        (
            Snapshot { protocol: Protocol::PRUNING_WAITS, ..snapshot.clone() },
            None,
            "must list signing policies",
        ),
    ] {
        deceived.replay = restore(&forged).unwrap();
        let batch = [honest.spend(0, id, &[12])];
        let evidence = deceived.force_commit(&batch);
        assert!(deceived.verdicts(&evidence)[0].is_proved());
        assert_ne!(Chunk::digest(&evidence), Chunk::digest(&honest.force_commit(&batch)));
        assert!(is_refuted_with(&honest.verdicts(&evidence)[0], expected_text), "{expected_text}");
    }
}

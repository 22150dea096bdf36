//! Tests that, on a governed ledger, replicas and replays accept exactly the changes that enough governors have signed
//! for the current settings and epoch.

use std::collections::BTreeSet;

use bytes::Bytes;
use checker::collect::{self, BatchClaims};
use checker::{Finding, Replay};
use ledger::batch::BatchRecord;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::governance::{GovernedChange, Quorum, RestorePoint, SignedChange};
use ledger::identifier::canonical_bytes;
use ledger::parallel::Serial;
use ledger::protocol::Protocol;
use ledger::setting::Setting;
use ledger::{ClusterId, Hash, Head, LogTime, Party};
use proptest::prelude::*;
use state::{EntryResult, Incarnation, StateFault};

use crate::support::{TestReplica, catch_up_replay, identity, issue, key, restore_snapshot};

type ChangeEditor = fn(&mut GovernedChange);

fn party(number: u8) -> Party {
    key(number).party()
}

pub(crate) fn set_incarnation(replica: &TestReplica, byte: u8) {
    let incarnation: Incarnation = borsh::from_slice(&[byte; 16]).unwrap();
    replica.state().assign_new_incarnation(incarnation, replica.state().applied_raft_position().unwrap()).unwrap();
}

pub(crate) fn sign_change(replica: &TestReplica, edit: impl Fn(&mut GovernedChange), signers: &[u8]) -> SignedChange {
    let mut change = GovernedChange::prepare(&replica.state().governance_status([1, 2]), replica.now());
    edit(&mut change);
    let mut signed = change.unsigned();
    signers.iter().for_each(|signer| signed.sign(&key(*signer)));
    signed
}

pub(crate) fn try_configure(replica: &mut TestReplica, change: ConfigurationChange) -> bool {
    matches!(
        replica.apply(LogPayload::Configure(change)),
        EntryResult::ConfigurationProcessed { has_configuration_changed: true }
    )
}

pub(crate) fn set_governors(change: &mut GovernedChange) {
    change.after.governors = Quorum::new(2, [71, 72, 73].map(party));
}

/// Builds a replica without governors. Nodes 1 to 3 are registered with key seeds 51 to 53, and the tests treat node 3
/// as removed.
pub(crate) fn ungoverned_replica(protocol: Protocol) -> TestReplica {
    let mut replica = TestReplica::new();
    replica.raise_protocol_to(protocol);
    for node in 1..=3 {
        assert!(try_configure(
            &mut replica,
            ConfigurationChange::RegisterNode { node: node.into(), key: party(50 + node) }
        ));
    }
    set_incarnation(&replica, 1);
    replica
}

/// Builds a replica with three governors (key seeds 71 to 73), two of whom must sign each change.
pub(crate) fn governed_replica() -> TestReplica {
    let mut replica = ungoverned_replica(Protocol::GOVERNORS);
    let appointment = sign_change(&replica, set_governors, &[71, 73]);
    assert!(try_configure(&mut replica, appointment.carrier()));
    replica
}

fn replay_from_genesis(replica: &TestReplica) -> Replay {
    let mut replay = Replay::genesis(identity().cluster, identity().group, 5);
    catch_up_replay(&mut replay, replica.state());
    replay
}

/// Replays a fabricated batch that applies `change` after `head`. Returns the checker's finding, or `None` if the
/// checker accepts the batch.
fn replay_finding(replay: &Replay, head: Head, change: ConfigurationChange) -> Option<Finding> {
    let head = Head { batch: head.batch + 1, epoch: head.epoch + 1, ..head };
    let testimony = BatchClaims::from_record(&BatchRecord::of_configuration(head, change)).unwrap();
    let mut replay = replay.clone();
    collect::chunks(&testimony, &replay).iter().find_map(|chunk| replay.accept(chunk).err())
}

#[test]
fn an_unsigned_change_has_no_effect_and_is_refuted_by_a_replay() {
    let mut replica = governed_replica();
    let (replay, head) = (replay_from_genesis(&replica), replica.state().head());
    for change in [
        ConfigurationChange::AddValidators(vec![party(66)]),
        ConfigurationChange::RemoveValidators(vec![party(51)]),
        ConfigurationChange::RequireCertificates(2),
        ConfigurationChange::RegisterNode { node: 9, key: party(66) },
        ConfigurationChange::KeepHistory(Some(10_000)),
        ConfigurationChange::AddProvers(vec![party(66)]),
        Setting::KeepReferences(Some(10_000)).change(),
    ] {
        assert!(try_configure(&mut ungoverned_replica(Protocol::GOVERNORS), change.clone()), "{change:?}");
        assert!(!try_configure(&mut replica, change.clone()), "{change:?}");
        assert!(matches!(replay_finding(&replay, head, change), Some(Finding::Refuted(_))));
    }
    assert_eq!(replica.state().head(), head);
}

#[test]
fn an_invalid_signed_change_is_refused_with_the_first_rule_that_it_breaks() {
    let mut replica = governed_replica();
    let (replay, head) = (replay_from_genesis(&replica), replica.state().head());
    let take_over: ChangeEditor = |change| change.after.governors = Quorum::new(1, [party(66)]);
    // Each row lists an edit to the change, the signers, the expected error text, and whether a replay also refutes the
    // change.
    let table: [(ChangeEditor, &[u8], &str, bool); 19] = [
        (|_| {}, &[], "0 of the governors have signed", true),
        (|_| {}, &[71], "1 of the governors have signed", true),
        (|_| {}, &[71, 51, 66], "1 of the governors have signed", true),
        (take_over, &[66, 71], "1 of the governors have signed", true),
        (take_over, &[71, 72], "0 of the governors that the change appoints", true),
        (|change| change.before.governors.required = 1, &[71, 72], "current settings", true),
        (|change| change.before.governors = Quorum::default(), &[71, 72], "current settings", true),
        (|change| change.cluster = ClusterId::of_name("other"), &[71, 72], "another ledger", true),
        (|change| change.epoch -= 1, &[71, 72], "prepared in epoch", true),
        (|change| change.epoch += 1, &[71, 72], "prepared in epoch", true),
        (|change| change.after.incarnation = [2; 16], &[71, 72], "another incarnation", true),
        (|change| change.after.governors = Quorum::default(), &[71, 72], "no governor would be left", true),
        (|change| change.after.validators.required = 0, &[71, 72], "0 of 4 validators", true),
        (|change| change.after.keep_history_ms = Some(9_999), &[71, 72], "less than 10000 ms", true),
        (|change| change.after.protocol = Protocol::REFERENCES, &[71, 72], "one version at a time", true),
        (|change| change.after.validators.required = 5, &[71, 72], "5 of 4 validators", false),
        (|change| change.after.voters.clear(), &[71, 72], "0 voters", false),
        (|change| change.after.voters.extend([(3, party(53))]), &[71, 72], "node id 3 has been used", false),
        (
            |change| change.after.voters.extend([(1, party(66))]),
            &[71, 72],
            "node 1 already has a different key",
            false,
        ),
    ];
    for (edit, signers, reason, is_refuted) in table {
        let change = sign_change(&replica, edit, signers);
        let fault = replica.state().check_change(&change).unwrap_err().to_string();
        assert!(fault.contains(reason), "{reason}: {fault}");
        assert!(!try_configure(&mut replica, change.carrier()), "{reason}");
        assert_eq!(
            matches!(replay_finding(&replay, head, change.carrier()), Some(Finding::Refuted(_))),
            is_refuted,
            "{reason}"
        );
    }
    assert_eq!(replay_finding(&replay, head, sign_change(&replica, |_| {}, &[72, 73]).carrier()), None);
}

#[test]
fn no_byte_of_a_signed_change_can_be_altered() {
    let replica = governed_replica();
    let change = sign_change(&replica, |change| change.after.validators.required = 2, &[71, 72]);
    assert_eq!(replica.state().check_change(&change), Ok(()));
    let bytes = canonical_bytes(&change);
    for offset in 0..bytes.len() {
        let mut altered = bytes.clone();
        altered[offset] ^= 1;
        let altered = borsh::from_slice::<SignedChange>(&altered);
        assert!(altered.is_err() || replica.state().check_change(&altered.unwrap()).is_err(), "byte {offset}");
    }
}

#[test]
fn appointing_governors_requires_protocol_support_and_registered_voter_keys() {
    let mut older = ungoverned_replica(Protocol::REFERENCES);
    let early = sign_change(&older, set_governors, &[71, 72]);
    assert!(older.state().check_change(&early).unwrap_err().to_string().contains("raise-protocol"));
    assert!(!try_configure(&mut older, early.carrier()));
    let replica = ungoverned_replica(Protocol::GOVERNORS);
    let invented = |change: &mut GovernedChange| {
        set_governors(change);
        change.before.voters.insert(9, party(66));
    };
    assert!(replica.state().check_change(&sign_change(&replica, invented, &[71, 72])).is_err());
}

#[test]
fn an_admitted_voter_registers_its_key_once_and_does_not_become_a_validator() {
    let mut replica = governed_replica();
    let admission = sign_change(&replica, |change| change.after.voters.extend([(4, party(54))]), &[71, 72]);
    assert!(try_configure(&mut replica, admission.carrier()));
    let register = |key| ConfigurationChange::RegisterNode { node: 4, key: party(key) };
    assert_eq!([66, 54, 54].map(|key| try_configure(&mut replica, register(key))), [false, true, false]);
    assert!(!replica.state().configuration().validators.keys.contains(&party(54)));
    assert_eq!(replay_from_genesis(&replica).governed_settings(), Some(&admission.change.after));
}

#[test]
fn a_restored_ledger_applies_nothing_until_the_governors_approve_its_restore_point() {
    let mut replica = governed_replica();
    let prepared_before = sign_change(&replica, |_| {}, &[71, 72]);
    let (_directory, older) = restore_snapshot(&*replica.state().snapshot().unwrap());
    set_incarnation(&replica, 2);
    let head = replica.state().head();
    assert!(replica.state().awaits_restore_approval());
    let bundle = crate::support::bundle_of(replica.state(), &[issue(1, 1, 5)]);
    assert!(matches!(replica.apply(LogPayload::Bundle(bundle)), EntryResult::NothingToReport));
    let point = older.compute_restore_point(&|_| {}).unwrap();
    assert_eq!((point.head, replica.state().governance_status([]).restored), (head, Some(point)));
    let approval = |point, signers: &[u8]| sign_change(&replica, |change| change.restored = point, signers);
    let other_head = approval(Some(RestorePoint::new(Head { batch: 1, ..head }, point.state)), &[71, 72]);
    let other_state = approval(Some(RestorePoint::new(head, Hash::from_bytes([0; 32]))), &[71, 72]);
    for change in [prepared_before, approval(None, &[71, 72]), other_head, other_state, approval(Some(point), &[71])] {
        assert!(!try_configure(&mut replica, change.carrier()));
    }
    assert_eq!(replica.state().head(), head);
    let approval = sign_change(&replica, |_| {}, &[71, 72]);
    assert!(try_configure(&mut replica, approval.carrier()));
    assert!(replica.submit(&[issue(1, 1, 5)])[0].is_committed());
    replay_from_genesis(&replica);
    // Check that a backup taken before the restore can still apply the batches that follow the restore.
    for batch in head.batch + 1..=replica.state().head().batch {
        older.replay_batch(&replica.state().batch(batch).unwrap().unwrap()).unwrap();
    }
    assert_eq!(older.head(), replica.state().head());
}

#[test]
fn a_binary_stops_at_a_signed_change_to_an_unsupported_protocol() {
    let mut replica = governed_replica();
    while let Some(next) = replica.state().protocol().next().filter(|next| *next <= Protocol::NEWEST) {
        let raise = sign_change(&replica, |change| change.after.protocol = next, &[71, 72]);
        assert!(try_configure(&mut replica, raise.carrier()));
    }
    let (replay, head) = (replay_from_genesis(&replica), replica.state().head());
    let raise =
        sign_change(&replica, |change| change.after.protocol = Protocol::NEWEST.next().unwrap(), &[71, 72]).carrier();
    let entry = LogEntry { log_time: LogTime::ZERO, payload: LogPayload::Configure(raise.clone()) }.encode();
    let applied = replica.state().apply(&Serial, 99, Some(&entry), Bytes::new());
    assert!(matches!(applied, Err(StateFault::UnsupportedProtocol { .. })));
    assert_eq!(replica.state().head(), head);
    assert!(matches!(replay_finding(&replay, head, raise), Some(Finding::Inconclusive(_))));
}

#[test]
fn a_certified_bundle_with_a_transaction_for_another_ledger_is_refused() {
    let mut replica = governed_replica();
    let mut foreign = issue(1, 1, 5);
    foreign.body.cluster = ClusterId::of_name("other");
    foreign.signatures = vec![key(0).sign_transaction(&foreign.body)];
    let bundle = crate::support::bundle_of(replica.state(), &[issue(2, 1, 5), foreign]);
    assert!(matches!(replica.apply(LogPayload::Bundle(bundle)), EntryResult::BundleNotAdmitted(_)));
    assert_eq!(replica.state().unspent_count(), 0);
}

#[derive(Debug, Clone)]
enum GovernanceStep {
    /// Prepares a change, given the new governor quorum, the history retention period in seconds, and the keys that
    /// sign it.
    Prepare((u16, BTreeSet<u8>), Option<u64>, BTreeSet<u8>),
    /// Submits a prepared change. The index counts back from the most recently prepared change, which is 0.
    Submit(usize),
    Pay,
    Flush,
    Crash,
}

fn governance_step() -> impl Strategy<Value = GovernanceStep> {
    let keys = |sizes| proptest::collection::btree_set(71_u8..75, sizes);
    let prepare = ((1_u16..3, keys(2..4)), proptest::option::of(10_u64..15), keys(1..5));
    prop_oneof![
        4 => prepare.prop_map(|(governors, keep, signers)| GovernanceStep::Prepare(governors, keep, signers)),
        4 => prop_oneof![3 => Just(0), 1 => 1_usize..4].prop_map(GovernanceStep::Submit),
        3 => Just(GovernanceStep::Pay),
        1 => Just(GovernanceStep::Flush),
        1 => Just(GovernanceStep::Crash),
    ]
}

proptest! {
    #![proptest_config(crate::support::proptest_cases(12))]

    /// Compares a replica with a model that accepts a change if it is up to date and enough governors have signed it. A
    /// replay checks each step, and is then restarted from its own checkpoint.
    #[test]
    fn signed_changes_follow_the_model_and_outlast_crashes_pruning_and_snapshots(steps in proptest::collection::vec(governance_step(), 60)) {
        let mut replica = governed_replica();
        let mut replay = replay_from_genesis(&replica);
        let mut applied_changes = replica.state().signed_changes(1, 10).unwrap();
        let (mut governors, mut prepared) = ((2, BTreeSet::from([71, 72, 73])), Vec::new());
        for (nonce, step) in (0..).zip(steps) {
            match step {
                GovernanceStep::Prepare(next, keep, signers) => {
                    let edit = |change: &mut GovernedChange| {
                        change.after.governors = Quorum::new(next.0, next.1.iter().copied().map(party));
                        change.after.keep_history_ms = keep.map(|seconds| seconds * 1_000);
                        change.after.keep_references_ms = keep.map(|seconds| seconds * 2_000);
                    };
                    let change = sign_change(&replica, edit, &Vec::from_iter(signers.clone()));
                    prepared.push((applied_changes.len(), next, signers, change));
                }
                GovernanceStep::Submit(back) => {
                    let Some((after_changes, next, signers, change)) = prepared.iter().rev().nth(back) else { continue };
                    let suffice = |(required, keys): &(u16, BTreeSet<u8>)| keys.intersection(signers).count() >= usize::from(*required);
                    let expected = *after_changes == applied_changes.len() && suffice(&governors) && suffice(next);
                    prop_assert_eq!(try_configure(&mut replica, change.carrier()), expected);
                    if expected {
                        governors = next.clone();
                        applied_changes.push(change.clone());
                    }
                }
                GovernanceStep::Pay => {
                    let payment = crate::support::with_expiry(replica.now().plus_millis(2_000), &issue(nonce, 1, 5), 0);
                    prop_assert!(replica.submit(&[payment])[0].is_committed());
                }
                GovernanceStep::Flush => replica.state().flush().unwrap(),
                GovernanceStep::Crash => replica.crash_and_recover(),
            }
            catch_up_replay(&mut replay, replica.state());
            let copy = borsh::from_slice(&canonical_bytes(&replay.snapshot().unwrap())).unwrap();
            replay = Replay::from_snapshot(identity().cluster, identity().group, &copy, 5).unwrap();
            prop_assert_eq!(replay.first_kept_batch(), replica.state().earliest_batch());
            prop_assert_eq!(replay.governed_settings(), applied_changes.last().map(|last| &last.change.after));
        }
        let (_directory, copy) = restore_snapshot(&*replica.state().snapshot().unwrap());
        prop_assert_eq!(copy.governance_status([]), replica.state().governance_status([]));
        prop_assert_eq!(copy.signed_changes(1, 100).unwrap(), applied_changes);
    }
}

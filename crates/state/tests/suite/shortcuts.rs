//! Tests that the optimisations of the apply path change no result: inline application, batch verification of
//! certificates, and the filter of stored ids.

use std::cell::Cell;

use bytes::Bytes;
use ledger::apply::MemberResult;
use ledger::entry::{CertifiedBundle, ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::transaction::SeenHead;
use ledger::{Hash, Head, RecordedOutcome, Rejection, Signature, Transaction};
use state::EntryResult;

use crate::support::{TestReplica, all_holdings, bundle_of, issue, issuer_terms, key, pay, settle_by_issue};

fn encode_log_entry(replica: &TestReplica, bundle: CertifiedBundle) -> Vec<u8> {
    LogEntry { log_time: replica.now(), payload: LogPayload::Bundle(bundle) }.encode()
}

fn with_forged_certificate(mut bundle: CertifiedBundle) -> CertifiedBundle {
    bundle.certificates[0].signature = Signature::from_bytes([1; 64]);
    bundle
}

fn upgraded_replica() -> TestReplica {
    let mut replica = TestReplica::new();
    replica.raise_protocol();
    replica
}

/// Applies a bundle to both replicas, trying the inline path on the first. Returns whether the bundle was applied
/// inline.
fn apply_to_both([inline_replica, regular_replica]: &mut [TestReplica; 2], bundle: CertifiedBundle) -> bool {
    let (bytes, position) = (encode_log_entry(regular_replica, bundle.clone()), Bytes::from_static(b"position"));
    let before = inline_replica.state().raft_position_and_head();
    let inline = inline_replica.state().try_apply_without_blocking(&bytes, position.clone());
    assert!(
        inline.is_some() || inline_replica.state().raft_position_and_head() == before,
        "an entry that is declined changes nothing"
    );
    let is_inline = inline.is_some();
    let applied = inline.unwrap_or_else(|| inline_replica.state().apply(&Serial, 0, Some(&bytes), position).unwrap());
    assert_eq!(format!("{:?}", applied.result), format!("{:?}", regular_replica.apply(LogPayload::Bundle(bundle))));
    assert_eq!(applied.head, regular_replica.state().head());
    is_inline
}

#[test]
fn only_a_small_bundle_that_needs_no_disk_read_is_applied_inline() {
    let mut both = [upgraded_replica(), upgraded_replica()];
    let submit = |both: &mut [TestReplica; 2], transactions: &[Transaction]| {
        let bundle = bundle_of(both[1].state(), transactions);
        apply_to_both(both, bundle)
    };
    assert!(submit(&mut both, &[issue(1, 1, 100), issue(2, 2, 100), settle_by_issue(3, &issuer_terms(1))]));
    let [recent, old] = [1, 2].map(|owner| all_holdings(both[1].state(), owner, 10)[0]);
    assert!(submit(&mut both, &[pay(4, 1, &recent, 3)]));
    assert!(submit(&mut both, &[pay(4, 1, &recent, 3)]), "a recent duplicate");
    assert!(!submit(&mut both, &[pay(5, 1, &recent, 3)]), "a double spend");
    assert!(!submit(&mut both, &[settle_by_issue(6, &issuer_terms(1))]), "terms that have settled");
    assert!(!submit(&mut both, &Vec::from_iter((100..300).map(|nonce| issue(nonce, 4, 1)))), "a large bundle");
    let false_certificate = with_forged_certificate(bundle_of(both[1].state(), &[issue(7, 1, 1)]));
    assert!(!apply_to_both(&mut both, false_certificate));
    // the second flush evicts the first flush's rows from memory
    (0..2).for_each(|_| both[0].state().flush().unwrap());
    assert!(!submit(&mut both, &[pay(8, 2, &old, 3)]), "an input on disk");
    assert!(!submit(&mut both, &[issue(1, 1, 100)]), "a duplicate on disk");
    assert!(!submit(&mut both, &[settle_by_issue(9, &issuer_terms(1))]), "terms on disk");
    assert!(submit(&mut both, &[settle_by_issue(10, &issuer_terms(2))]), "the filter knows that these are new");
}

/// An event that occurs after a log entry's effects are precomputed and before `try_apply_without_blocking` is next
/// called.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Interruption {
    Nothing,
    FlushedTwice,
    ReplacedByNewLeader,
    LogTimeChanged,
    ValidatorsChanged,
}

/// Applies a log entry with and without precomputation for each `Interruption`, and returns the cases whose results
/// differ.
fn cases_changed_by_precomputing() -> Vec<Interruption> {
    use Interruption::{FlushedTwice, LogTimeChanged, Nothing, ReplacedByNewLeader, ValidatorsChanged};
    let run = |case, precomputes: bool| {
        let mut replica = upgraded_replica();
        replica.submit(&[issue(1, 1, 100)]);
        let input = all_holdings(replica.state(), 1, 10)[0];
        let bundle = bundle_of(replica.state(), &[pay(2, 1, &input, 3)]);
        let mut bytes = encode_log_entry(&replica, bundle.clone());
        if precomputes {
            let before = replica.state().raft_position_and_head();
            replica.state().cache_verified_certificates(&bundle.certificates);
            replica.state().precompute_entry_effects(bytes.clone().into());
            assert_eq!(replica.state().raft_position_and_head(), before);
        }
        match case {
            Nothing => {}
            FlushedTwice => (0..2).for_each(|_| replica.state().flush().unwrap()),
            ReplacedByNewLeader => {
                bytes = encode_log_entry(&replica, bundle_of(replica.state(), &[pay(3, 1, &input, 4)]))
            }
            LogTimeChanged => {
                bytes =
                    LogEntry { log_time: replica.now().plus_millis(5), payload: LogPayload::Bundle(bundle) }.encode();
            }
            ValidatorsChanged => {
                replica.apply(LogPayload::Configure(ConfigurationChange::AddValidators(vec![key(77).party()])));
            }
        }
        let position = Bytes::from_static(b"position");
        let inline = replica.state().try_apply_without_blocking(&bytes, position.clone());
        assert!(
            case != FlushedTwice || inline.is_some() == precomputes,
            "only precomputed effects need no input from disk"
        );
        format!("{:?}", inline.unwrap_or_else(|| replica.state().apply(&Serial, 0, Some(&bytes), position).unwrap()))
    };
    let cases = [Nothing, FlushedTwice, ReplacedByNewLeader, LogTimeChanged, ValidatorsChanged];
    cases.into_iter().filter(|case| run(*case, true) != run(*case, false)).collect()
}

#[test]
fn precomputing_an_entry_changes_no_result() {
    assert_eq!(cases_changed_by_precomputing(), []);
}

#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    use Interruption::{LogTimeChanged, ReplacedByNewLeader, ValidatorsChanged};
    injected_bugs::inject(Some(injected_bugs::InjectedBug::StalePrecomputedEffects));
    assert_eq!(cases_changed_by_precomputing(), [ReplacedByNewLeader, LogTimeChanged, ValidatorsChanged]);
    injected_bugs::inject(None);
}

#[test]
fn a_transaction_that_refers_to_a_recent_head_needs_no_disk_read() {
    let (mut both, mut nonces) = ([upgraded_replica(), upgraded_replica()], 0..);
    let mut submit_after = |both: &mut [TestReplica; 2], head: Head| {
        let mut transaction = issue(nonces.next().unwrap(), 1, 1);
        transaction.body.seen_head = Some(SeenHead { size: head.size, log_root: head.log_root });
        transaction.signatures = vec![key(0).sign_transaction(&transaction.body)];
        let bundle = bundle_of(both[1].state(), &[transaction]);
        apply_to_both(both, bundle)
    };
    let mut heads = vec![both[0].state().head(); 3];
    for round in 0..12 {
        assert!(submit_after(&mut both, heads[round]), "a head that is two batches old, in round {round}");
        heads.push(both[0].state().head());
        if round % 4 == 3 {
            both[0].state().flush().unwrap();
        }
    }
    both[0].state().flush().unwrap();
    assert!(submit_after(&mut both, heads[14]), "the newest head, after its batch has left memory");
    let forked = Head { log_root: Hash::from_bytes([1; 32]), ..both[0].state().head() };
    assert!(submit_after(&mut both, forked), "a false root");
    assert!(!submit_after(&mut both, heads[3]), "a head on disk");
}

#[test]
fn batch_verification_does_not_accept_a_forged_certificate_among_valid_ones() {
    for forged_index in [None, Some(0), Some(2)] {
        let mut replica = upgraded_replica();
        let bundle = |number: u64| {
            let bundle = bundle_of(replica.state(), &[issue(number, 1, 1)]);
            if forged_index == Some(number) { with_forged_certificate(bundle) } else { bundle }
        };
        let bundles = [0, 1, 2].map(bundle);
        let entries = bundles.clone().map(|bundle| encode_log_entry(&replica, bundle));
        replica.state().verify_certificates(entries.iter().map(Vec::as_slice).chain([b"no entry".as_slice()]));
        for (number, bundle) in (0..).zip(bundles) {
            let is_skipped = matches!(replica.apply(LogPayload::Bundle(bundle)), EntryResult::BundleNotAdmitted(_));
            assert_eq!(is_skipped, forged_index == Some(number));
        }
    }
}

#[test]
fn stored_ids_are_found_after_a_restart_before_and_after_the_filter_is_built() {
    let mut replica = upgraded_replica();
    replica.submit(&[settle_by_issue(0, &issuer_terms(1))]);
    replica.state().flush().unwrap();
    replica.crash_and_recover();
    for nonce in 1..=3 {
        let (results, _) = replica.submit_with_results(&[settle_by_issue(0, &issuer_terms(1))]);
        assert!(matches!(results[..], [MemberResult::Duplicate { .. }]), "{results:?}");
        let again = replica.submit(&[settle_by_issue(nonce, &issuer_terms(1))]);
        assert!(matches!(again[..], [RecordedOutcome::Rejected(Rejection::TermsSettled { .. })]), "{again:?}");
        replica.state().flush_paced().unwrap();
    }
}

#[test]
fn a_flush_frees_overlay_capacity_before_it_writes_to_disk() {
    let mut replica = upgraded_replica();
    replica.submit(&[issue(1, 1, 100)]);
    let (state, seen) = (replica.state(), Cell::new(None));
    state
        .flush_to_free_memory(&|| seen.set(Some((state.overlay_metrics().row_count, state.durable_raft_position()))))
        .unwrap();
    assert_eq!(seen.take(), Some((0, None)));
    assert_eq!(state.durable_raft_position(), state.applied_raft_position());
}

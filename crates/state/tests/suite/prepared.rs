//! Tests that preparing a log entry in advance, which prefetches the rows that it needs, never changes its result, even
//! if other entries or flushes intervene.

use bytes::Bytes;
use checker::archive::{Fact, HistoryHorizon};
use ledger::LogTime;
use ledger::entry::{ConfigurationChange, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::view::LiveOutput;

use crate::references::{reference, with_notes};
use crate::support::{TestReplica, all_holdings, bundle_of, issue, key, pay};

/// The entry that is applied between preparing a payment and applying it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum InterveningEntry {
    OtherPayment,
    InputCreated,
    InputSpent,
    ReferenceUsed,
    SamePayment,
    ValidatorsChanged,
}

fn issued_output() -> LiveOutput {
    let mut replica = TestReplica::new();
    replica.submit(&[issue(1, 1, 100)]);
    all_holdings(replica.state(), 1, 10)[0]
}

fn apply_payment(input: &LiveOutput, intervening: InterveningEntry, flushes: usize, is_prepared: bool) -> String {
    let mut replica = TestReplica::new();
    replica.raise_protocol();
    if intervening != InterveningEntry::InputCreated {
        replica.submit(&[issue(1, 1, 100)]);
    }
    (0..2).for_each(|_| replica.state().flush().unwrap());
    let notes = || vec![reference(0, 1, ledger::ReferenceTarget::Payment(0))];
    let [referenced, rival] = [8, 9].map(|nonce| with_notes(&replica, &issue(nonce, 4, 1), 0, notes()));
    let payload = LogPayload::Bundle(bundle_of(replica.state(), &[pay(2, 1, input, 2), referenced]));
    let entry = LogEntry { log_time: LogTime::ZERO, payload }.encode();
    let prepared = is_prepared.then(|| replica.state().prepare_bundle(&Serial, &entry).unwrap());
    match intervening {
        InterveningEntry::OtherPayment => drop(replica.submit(&[issue(3, 3, 1)])),
        InterveningEntry::InputCreated => drop(replica.submit(&[issue(1, 1, 100)])),
        InterveningEntry::InputSpent => drop(replica.submit(&[pay(3, 1, input, 3)])),
        InterveningEntry::ReferenceUsed => assert!(replica.submit(&[rival])[0].is_committed()),
        InterveningEntry::SamePayment => drop(replica.submit(&[pay(2, 1, input, 2)])),
        InterveningEntry::ValidatorsChanged => {
            replica.apply(LogPayload::Configure(ConfigurationChange::AddValidators(vec![key(98).party()])));
        }
    }
    let (state, position) = (replica.state(), Bytes::new());
    (0..flushes).for_each(|_| state.flush().unwrap());
    let applied = prepared.and_then(|prepared| state.apply_prepared(&Serial, prepared, &position).unwrap());
    assert!(applied.is_some() || !is_prepared || intervening == InterveningEntry::ValidatorsChanged);
    format!(
        "{:?}",
        applied.map_or_else(|| state.apply(&Serial, 0, Some(&entry), position).unwrap(), |(it, _)| it)
    )
}

fn cases_changed_by_preparation() -> Vec<InterveningEntry> {
    use InterveningEntry::{InputCreated, InputSpent, OtherPayment, ReferenceUsed, SamePayment, ValidatorsChanged};
    let input = issued_output();
    let differs = |intervening: &InterveningEntry| {
        let expected = apply_payment(&input, *intervening, 0, false);
        (0..3).any(|flushes| apply_payment(&input, *intervening, flushes, true) != expected)
    };
    [OtherPayment, InputCreated, InputSpent, ReferenceUsed, SamePayment, ValidatorsChanged]
        .into_iter()
        .filter(differs)
        .collect()
}

/// Returns whether a prover's on-disk archive finds a record that was added after its key was prefetched.
fn archive_finds_record_added_after_prefetch() -> bool {
    let parent = tempfile::tempdir().unwrap();
    let archive = state::open_archive(parent.path(), None).unwrap();
    let fact = Fact::Sequenced(ledger::TransactionId::from_bytes([1; 32]), ledger::Sequence::new(1));
    archive.prefetch(&[fact.key()]);
    assert_eq!(archive.get(&fact.key()).unwrap(), None);
    archive.add(&[fact], HistoryHorizon::default()).unwrap();
    archive.prefetch(&[fact.key()]);
    archive.get(&fact.key()).unwrap() == Some(fact)
}

#[test]
fn preparing_an_entry_in_advance_does_not_change_its_result() {
    assert!(archive_finds_record_added_after_prefetch());
    assert_eq!(cases_changed_by_preparation(), []);
}

#[cfg(feature = "injected-bugs")]
#[test]
fn injected_bugs_are_detected() {
    injected_bugs::inject(Some(injected_bugs::InjectedBug::StalePrefetchUsed));
    assert_eq!(
        cases_changed_by_preparation(),
        [InterveningEntry::InputCreated, InterveningEntry::InputSpent, InterveningEntry::ReferenceUsed]
    );
    assert!(!archive_finds_record_added_after_prefetch());
    injected_bugs::inject(Some(injected_bugs::InjectedBug::BundleNotRecheckedAfterValidatorChange));
    assert_eq!(cases_changed_by_preparation(), [InterveningEntry::ValidatorsChanged]);
    injected_bugs::inject(None);
}

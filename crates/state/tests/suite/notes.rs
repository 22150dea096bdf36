//! Tests of transaction notes, which carry settlement references and asset descriptions.

use ledger::apply::MemberResult;
use ledger::entry::{ConfigurationChange, LogPayload};
use ledger::{Body, RecordedOutcome, Rejection, Transaction};

use crate::support::{TestReplica, asset, issue, key, with_expiry};

/// Returns a copy of the transaction that carries `note`, signed by the issuer.
fn with_note(transaction: &Transaction, note: ledger::Note) -> Transaction {
    let body = Body { notes: vec![note], ..transaction.body.clone() };
    Transaction { signatures: vec![key(0).sign_transaction(&body)], body }
}

#[test]
fn notes_are_not_sequenced_before_their_protocol_version_is_active() {
    let mut replica = TestReplica::new();
    let (party, reference) = (key(0).party(), "T-1".parse::<ledger::SettlementReference>().unwrap());
    let note =
        ledger::Note::Reference { party, reference: reference.clone(), target: ledger::ReferenceTarget::Payment(0) };
    let payment = with_note(&issue(1, 1, 100), note.clone());
    assert_eq!(replica.submit_with_results(std::slice::from_ref(&payment)).0, [MemberResult::Rejected]);
    replica.raise_protocol();
    assert!(replica.submit(std::slice::from_ref(&payment))[0].is_committed());
    for number in 2..5 {
        let repeated = RecordedOutcome::Rejected(Rejection::NoteRepeated { note: 0, winner: payment.id() });
        assert_eq!(replica.submit(&[with_note(&issue(number, 1, 100), note.clone())]), [repeated]);
        assert_eq!(
            replica.state().event_by_reference(&party, &reference).unwrap().unwrap().0.transaction,
            payment.id()
        );
        assert_eq!(replica.state().find_settled_terms(&note.id().index_key()).unwrap(), None);
        replica.state().flush().unwrap();
        replica.crash_and_recover();
    }
}

#[test]
fn the_first_description_of_an_asset_survives_pruning() {
    let mut replica = TestReplica::new();
    replica.raise_protocol_to(ledger::protocol::Protocol::REGISTRY);
    replica.apply(LogPayload::Configure(ConfigurationChange::KeepHistory(Some(20_000))));
    let short_lived_issue =
        |replica: &TestReplica, number| with_expiry(replica.now().plus_millis(10_000), &issue(number, 1, 1), 0);
    let description_with =
        |decimals| ledger::AssetDescription { asset: asset(), name: "dollar".parse().unwrap(), decimals };
    assert_eq!(replica.state().asset_description(&asset()).unwrap(), None);
    for decimals in 2..6 {
        let describing = with_note(
            &short_lived_issue(&replica, u64::from(decimals)),
            ledger::Note::Description(description_with(decimals)),
        );
        assert!(
            replica.submit(&[describing])[0].is_committed(),
            "the reference to the previous description was pruned"
        );
        for number in 0..60 {
            replica.submit(&[short_lived_issue(&replica, 100 * u64::from(decimals) + number)]);
        }
        assert_eq!(replica.state().asset_description(&asset()).unwrap(), Some(description_with(2)));
        if decimals % 2 == 1 {
            replica.state().flush().unwrap();
            replica.compact();
            replica.crash_and_recover();
        }
    }
    assert_eq!(replica.state().asset_description(&asset()).unwrap(), Some(description_with(2)));
}

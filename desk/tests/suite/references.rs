//! Tests that references that look identical are treated as the same, and that stored references are returned
//! unchanged.

use std::path::Path;

use client::testkit::LocalLedger;
use client::{Account, Key};
use ledger::{AssetType, Leg, Quantity, Terms};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, response_json, strings_at, with_desk};

const BIDI_OVERRIDE_REFERENCE: &str = "INV-\u{202e}1234-X";

/// Opens Alice's account through the SDK, and returns it with the two legs of a swap. Like earlier desk releases, the
/// SDK stores `reference` without normalising it.
async fn alice_account(ledger: &LocalLedger, directory: &Path, reference: &str) -> (Account, [Leg; 2]) {
    let [alice, bob] = ["alice", "bob"].map(|name| Key::load(&directory.join(format!("keys/{name}.key"))).unwrap());
    let leg = |payer: &Key, receiver: &Key, symbol: &str, units| Leg {
        payer: payer.party(),
        receiver: receiver.party(),
        asset: AssetType { issuer: payer.party(), symbol: symbol.parse().unwrap() },
        quantity: Quantity::new(units),
    };
    let legs = [leg(&alice, &bob, "USD", 10_050), leg(&bob, &alice, "BOND", 5)];
    (
        Account::open(&ledger.client(), alice).await.unwrap().with_reference(reference.parse().unwrap()),
        legs,
    )
}

async fn store_payment(ledger: &LocalLedger, directory: &Path, reference: &str) {
    let (account, [leg, _]) = alice_account(ledger, directory, reference).await;
    assert!(account.transfer(leg.receiver, leg.asset, leg.quantity).await.unwrap().is_committed());
}

pub(crate) async fn store_proposal(ledger: &LocalLedger, directory: &Path, reference: &str) {
    let (account, legs) = alice_account(ledger, directory, reference).await;
    let terms = Terms::referenced(legs.into(), &account.party(), &reference.parse().unwrap());
    assert!(account.propose(&terms, ledger.client().now().plus_millis(600_000)).await.unwrap().0.is_committed());
}

fn percent_encode(text: &str) -> String {
    text.bytes().map(|byte| format!("%{byte:02X}")).collect()
}

async fn get_settlement(desk: &TestDesk, reference: &str) -> Value {
    desk.get(&format!("settlements/{}", percent_encode(reference))).await
}

#[test]
fn all_spellings_of_a_reference_settle_once_at_any_desk() {
    with_desk(async |desk, ledger, directory| {
        let second = TestDesk::open(ledger, directory, "second").await;
        let spellings = ["Mu\u{308}ller\u{2013}2\u{a0}", "Müller-2", "\u{feff}\u{41c}ül\u{ad}ler-２"];
        let first = desk.settle(pay(spellings[0], "1.00 USD")).await;
        assert_eq!(first["reference"], "Müller-2");
        for spelling in spellings {
            assert_eq!(second.settle(pay(spelling, "1.00 USD")).await["transaction"], first["transaction"]);
            assert_eq!(desk.error_code(pay(spelling, "2.00 USD")).await, 419);
            assert_eq!(desk.post("prepare", pay(spelling, "1.00 USD")).await["code"], 419);
            assert_eq!(get_settlement(&desk, spelling).await["transaction"], first["transaction"]);
            let page = desk.get(&format!("settlements?reference={}", percent_encode(spelling))).await;
            assert_eq!(strings_at(&page["settlements"], "/reference"), ["Müller-2"]);
        }
        let rows =
            [spellings[0], "N\u{200b}-1", "N\u{2011}1"].map(|it| format!("pay,{it},alice,bob,1.00 USD\n")).concat();
        let file = format!("action,reference,party,counterparty,deliver\n{rows}");
        response_json(desk.send("POST", "files", &[], file).await).await;
        assert_eq!(desk.free_balances("alice").await, ["998.00 USD"]);

        let refused = desk.post("settlements", pay(BIDI_OVERRIDE_REFERENCE, "1.00 USD")).await;
        assert!(refused["code"] == 307 && refused["detail"].as_str().unwrap().contains("U+202E"), "{refused}");
        desk.settle(propose("T\u{2013}1")).await;
        assert_eq!(desk.settle(accept("\u{422}-1\u{200b}")).await["status"], "settled");
    });
}

#[test]
fn a_reference_stored_in_another_spelling_does_not_settle_again() {
    with_desk(async |desk, ledger, directory| {
        for stored in ["INV-2\u{a0}", BIDI_OVERRIDE_REFERENCE] {
            store_payment(ledger, directory, stored).await;
            assert_eq!(desk.settle(pay(stored, "100.50 USD")).await["reference"], stored);
            assert_eq!(get_settlement(&desk, stored).await["reference"], stored);
        }
        for alike in ["INV-2", "INV\u{2010}2"] {
            assert_eq!(desk.settle(pay(alike, "100.50 USD")).await["reference"], "INV-2\u{a0}");
            assert_eq!(desk.error_code(pay(alike, "1.00 USD")).await, 419);
            assert_eq!(get_settlement(&desk, alike).await["reference"], "INV-2\u{a0}");
        }
        // If the ledger has two spellings of a reference, each spelling resolves to its own settlement.
        store_payment(ledger, directory, "INV-2").await;
        store_payment(ledger, directory, "last\u{a0}").await;
        get_settlement(&desk, "last").await;
        for stored in ["INV-2", "INV-2\u{a0}"] {
            assert_eq!(desk.settle(pay(stored, "100.50 USD")).await["reference"], stored);
        }
        assert_eq!(desk.free_balances("alice").await, ["598.00 USD"]);
    });
}

#[test]
fn a_proposal_stored_in_another_spelling_can_be_accepted_or_withdrawn() {
    with_desk(async |desk, ledger, directory| {
        for (stored, written) in
            [(BIDI_OVERRIDE_REFERENCE, BIDI_OVERRIDE_REFERENCE), ("T-1\u{a0}", "T-1"), ("T\u{2013}2", "T\u{2013}2")]
        {
            store_proposal(ledger, directory, stored).await;
            assert_eq!(get_settlement(&desk, stored).await["status"], "open");
            let settled = desk.settle(accept(written)).await;
            assert_eq!(settled["status"], "settled");
            assert_eq!(desk.settle(accept(written)).await["transaction"], settled["transaction"]);
        }
        store_proposal(ledger, directory, "W\u{202e}1").await;
        let withdraw = json!({ "action": "withdraw", "party": "alice", "reference": "W\u{202e}1" });
        assert_eq!(desk.settle(withdraw).await["status"], "withdrawn");
        let again = desk.post("settlements", pay("W\u{202e}1", "1.00 USD")).await;
        assert!(again["code"] == 419 && !again["detail"].as_str().unwrap().contains('\u{202e}'), "{again}");
    });
}

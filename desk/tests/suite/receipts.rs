//! Tests that a desk's receipts and proofs verify offline, and that tampering with any field is detected.

use client::testkit::LocalLedger;
use client::verdict::{FixedKeys, InvalidFile, ProofVerdict, ReceiptFile, VerifiedFile, verify_proof};
use client::{AddressBook, Key};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, swap, with_desk, with_fields};

fn verify_receipt(ledger: &LocalLedger, receipt: &Value, book: &AddressBook) -> Result<VerifiedFile, InvalidFile> {
    ReceiptFile::read(receipt.to_string().as_bytes())?.verify(&mut FixedKeys::new(ledger.trusted()), book)
}

async fn create_settlements_of_every_kind(desk: &TestDesk) -> [(&'static str, ProofVerdict); 7] {
    desk.settle(pay("P", "7.25 USD")).await;
    desk.settle(with_fields(&swap("S"), json!({ "counterparty_reference": "Z" }))).await;
    for reference in ["T", "O", "W", "R"] {
        desk.settle(propose(reference)).await;
    }
    desk.settle(with_fields(&accept("B"), json!({ "counterparty_reference": "T" }))).await;
    desk.settle(json!({ "action": "withdraw", "reference": "W", "party": "alice" })).await;
    desk.settle(json!({ "action": "reject", "reference": "R", "party": "bob", "counterparty": "alice" })).await;
    [
        ("USD", ProofVerdict::Settled),
        ("P", ProofVerdict::Settled),
        ("S", ProofVerdict::Settled),
        ("T", ProofVerdict::Settled),
        ("O", ProofVerdict::Proposed),
        ("W", ProofVerdict::Withdrawn),
        ("R", ProofVerdict::Rejected),
    ]
}

/// Returns the JSON pointers of all scalar values in `value`.
fn leaf_pointers(value: &Value, parent_pointer: &str) -> Vec<String> {
    match value {
        Value::Object(members) => {
            members.iter().flat_map(|(name, it)| leaf_pointers(it, &format!("{parent_pointer}/{name}"))).collect()
        }
        Value::Array(items) => {
            (0..).zip(items).flat_map(|(index, it)| leaf_pointers(it, &format!("{parent_pointer}/{index}"))).collect()
        }
        Value::Null | Value::Bool(_) | Value::Number(_) | Value::String(_) => vec![parent_pointer.to_owned()],
    }
}

#[test]
fn proofs_and_receipts_give_the_state_the_reference_and_the_decimals() {
    with_desk(async |desk, ledger, _| {
        for (reference, state) in create_settlements_of_every_kind(&desk).await {
            let proof = desk.get(&format!("settlements/{reference}/proof")).await.to_string();
            let proof = verify_proof(proof.as_bytes(), &mut FixedKeys::new(ledger.trusted())).unwrap();
            let receipt = desk.get(&format!("settlements/{reference}/receipt")).await;
            for file in [proof, verify_receipt(ledger, &receipt, &AddressBook::default()).unwrap()] {
                let [settlement] = file.about()[..] else { panic!("{file:?}") };
                assert_eq!((file.verdict(), settlement.references[0].1.as_str()), (state, reference));
                assert_eq!(file.decimals(settlement, &settlement.legs[0].asset), Ok(2));
            }
        }
    });
}

#[test]
fn a_tampered_receipt_field_is_refused_or_reported_as_unchecked() {
    with_desk(async |desk, ledger, _| {
        let book = AddressBook::default();
        for (reference, _) in create_settlements_of_every_kind(&desk).await {
            let receipt = desk.get(&format!("settlements/{reference}/receipt")).await;
            for pointer in leaf_pointers(&receipt, "") {
                let mut forged = receipt.clone();
                let value = forged.pointer_mut(&pointer).unwrap();
                *value = value
                    .as_str()
                    .map_or(json!(9_000_000), |text| json!(format!("9{}", &text[1..]).replace(text, "8")));
                let text = value.as_str().unwrap_or("no text").to_owned();
                if let Ok(file) = verify_receipt(ledger, &forged, &book) {
                    // A party name that occurs only once cannot be cross-checked.
                    let is_unverifiable_name = pointer.ends_with("/receiver");
                    assert!(is_unverifiable_name && file.unchecked.concat().contains(&text), "{reference}: {pointer}");
                }
            }
        }
        let receipt = desk.get("settlements/T/receipt").await;
        let refusal = |pointer: &str, value: Value| {
            let mut forged = receipt.clone();
            *forged.pointer_mut(pointer).unwrap() = value;
            verify_receipt(ledger, &forged, &book).map(drop).unwrap_err().to_string()
        };
        assert!(refusal("/settlement/legs/0/amount", json!("10050 USD")).contains("has \"100.50 USD\""));
        assert!(refusal("/settlement/references/1/party", json!("alice")).contains("references[1]"));
        assert!(refusal("/transaction_canonical", Value::Null).contains("does not include the transaction"));
        let other = desk.get("settlements/W/receipt").await["earlier_transactions"].clone();
        assert!(refusal("/earlier_transactions", other).contains("a different settlement"));

        let mut own_book = AddressBook::default();
        own_book.name_party("Bob", Key::from_seed([8; 32]).party()).unwrap();
        assert!(verify_receipt(ledger, &receipt, &own_book).unwrap_err().to_string().contains("your address book"));
    });
}

#[test]
fn a_receipt_has_no_unproved_claim_unless_it_is_edited() {
    with_desk(async |desk, ledger, _| {
        let mut book = AddressBook::default();
        for party in desk.get("parties").await.as_array().unwrap() {
            book.name_party(party["name"].as_str().unwrap(), party["address"].as_str().unwrap().parse().unwrap())
                .unwrap();
        }
        let is_strict = |receipt: &Value, book: &AddressBook| {
            verify_receipt(ledger, receipt, book).is_ok_and(|file| file.unproved_claims().is_empty())
        };
        for (reference, _) in create_settlements_of_every_kind(&desk).await {
            let receipt = desk.get(&format!("settlements/{reference}/receipt")).await;
            assert!(is_strict(&receipt, &book) && !is_strict(&receipt, &AddressBook::default()), "{reference}");
            assert!(!is_strict(&with_fields(&receipt, json!({ "descriptions": null })), &book));
            for (from, to) in [("\"alice\"", "\"carol\""), (" USD\"", " USD@bank\"")] {
                assert!(
                    !is_strict(&receipt.to_string().replace(from, to).parse().unwrap(), &book),
                    "{reference}: {to}"
                );
            }
            for status in ["open", "unknown", "settled", "withdrawn"] {
                let mut forged = receipt.clone();
                forged["settlement"]["status"] = status.into();
                assert_eq!(verify_receipt(ledger, &forged, &book).is_ok(), forged == receipt, "{reference}: {status}");
            }
        }
    });
}

#[test]
fn the_receipt_of_a_trade_across_desks_proves_the_sellers_own_reference() {
    use crate::matching::{buy, open_two_desks, sell};

    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    crate::fixture::run_process(async {
        let [buyer, seller] = open_two_desks(&ledger, directory.path()).await;
        buyer.queue(buy("B", json!({}))).await;
        seller.queue(sell("S", json!({}))).await;
        seller.wait_for_state("S", "settled").await;
        let file =
            verify_receipt(&ledger, &seller.get("settlements/S/receipt").await, &AddressBook::default()).unwrap();
        assert!(file.unproved_claims().iter().all(|claim| claim.contains(" is party1")), "{:?}", file.unchecked);
    });
}

//! Tests of a party that signs externally.

use client::Key;
use ledger::Body;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, strings_at, with_desk, with_fields};

/// Signs a prepared transaction after recomputing its message from the body, as a careful signer would.
pub(crate) fn sign_prepared(prepared: &Value, key: &Key) -> Value {
    let body: Body = borsh::from_slice(&hex::decode(prepared["body"].as_str().unwrap()).unwrap()).unwrap();
    assert_eq!(prepared["message"], hex::encode(body.signed_message()));
    assert_eq!(prepared["transaction"], body.id().to_string());
    json!({ "body": prepared["body"], "signatures": [hex::encode(key.sign(&body).as_bytes())] })
}

async fn prepare_sign_and_submit(desk: &TestDesk, key: &Key, path: &str, instruction: Value) -> Vec<String> {
    let prepared = desk.post_ok(path, instruction).await;
    desk.post_ok("submit", sign_prepared(&prepared, key)).await;
    strings_at(&prepared["words"], "")
}

#[test]
fn every_action_can_be_prepared_signed_externally_and_submitted() {
    with_desk(async |desk, _, _| {
        let key = Key::from_seed([3; 32]);
        desk.post_ok("parties", json!({ "name": "carol", "address": key.party().address() })).await;
        let carol = |instruction: Value| with_fields(&instruction, json!({ "party": "carol" }));
        assert_eq!(desk.error_code(carol(pay("P", "1 USD"))).await, 418);
        desk.settle(with_fields(&pay("funds", "300 USD"), json!({ "counterparty": "carol" }))).await;
        let description = prepare_sign_and_submit(&desk, &key, "prepare", carol(pay("P", "7.50 USD"))).await;
        assert_eq!(description[..2], ["carol pays 7.50 USD to bob.", "The reference of carol is \"P\"."]);
        assert_eq!(desk.post("prepare", carol(pay("P", "7.50 USD"))).await["code"], 419);

        let description = prepare_sign_and_submit(&desk, &key, "prepare", carol(propose("T"))).await;
        assert_eq!(description[0], "Proposed: carol pays 100.50 USD to bob, and bob pays 5 BOND to carol.");
        desk.settle(with_fields(&accept("T"), json!({ "counterparty": "carol" }))).await;
        desk.settle(with_fields(&propose("U"), json!({ "counterparty": "carol" }))).await;
        prepare_sign_and_submit(&desk, &key, "prepare", carol(accept("U"))).await;
        prepare_sign_and_submit(&desk, &key, "prepare", carol(propose("W"))).await;
        let description = prepare_sign_and_submit(
            &desk,
            &key,
            "prepare",
            json!({ "action": "withdraw", "party": "carol", "reference": "W" }),
        )
        .await;
        assert_eq!(description[0], "100.50 USD return to carol.");
        assert_eq!(desk.free_balances("carol").await, ["292.50 USD"]);

        let gold = json!({ "issuer": "carol", "symbol": "GOLD", "name": "gold", "decimals": 3 });
        prepare_sign_and_submit(&desk, &key, "prepare/description", gold).await;
        let issue = json!({ "action": "issue", "reference": "G", "party": "carol", "deliver": "1.5 GOLD@carol" });
        prepare_sign_and_submit(&desk, &key, "prepare", issue).await;
        assert_eq!(desk.get("settlements/G?party=carol").await["legs"][0]["amount"], "1.500 GOLD@carol");
    });
}

#[test]
fn a_reference_that_was_prepared_twice_is_paid_once_and_only_with_the_right_signature() {
    with_desk(async |desk, _, directory| {
        let key = Key::load(&directory.join("keys/alice.key")).unwrap();
        let (one, other) =
            (desk.post_ok("prepare", pay("P", "1 USD")).await, desk.post_ok("prepare", pay("P", "1 USD")).await);
        assert_eq!(desk.post("submit", sign_prepared(&one, &Key::from_seed([3; 32]))).await["code"], 414);
        let first = desk.post_ok("submit", sign_prepared(&one, &key)).await;
        assert_eq!(desk.post_ok("submit", sign_prepared(&one, &key)).await, first);
        assert_eq!(desk.post("submit", sign_prepared(&other, &key)).await["evidence"]["winner"], first["transaction"]);
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

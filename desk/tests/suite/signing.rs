//! Tests of a party that signs externally.

use client::Key;
use ledger::Body;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, changed, pay, propose, texts, with_desk};

/// Signs a prepared transaction after recomputing its message from the body, as a careful signer would.
pub(crate) fn signed(prepared: &Value, key: &Key) -> Value {
    let body: Body = borsh::from_slice(&hex::decode(prepared["body"].as_str().unwrap()).unwrap()).unwrap();
    assert_eq!(prepared["message"], hex::encode(body.signed_message()));
    assert_eq!(prepared["transaction"], body.id().to_string());
    json!({ "body": prepared["body"], "signatures": [hex::encode(key.sign(&body).as_bytes())] })
}

async fn carry_out(desk: &TestDesk, key: &Key, path: &str, instruction: Value) -> Vec<String> {
    let prepared = desk.post_ok(path, instruction).await;
    desk.post_ok("submit", signed(&prepared, key)).await;
    texts(&prepared["words"], "")
}

#[test]
fn every_action_is_prepared_signed_elsewhere_and_submitted() {
    with_desk(async |desk, _, _| {
        let key = Key::from_seed([3; 32]);
        desk.post_ok("parties", json!({ "name": "carol", "address": key.party().address() })).await;
        let carol = |instruction: Value| changed(&instruction, json!({ "party": "carol" }));
        assert_eq!(desk.refusal(carol(pay("P", "1 USD"))).await, 418);
        desk.settle(changed(&pay("funds", "300 USD"), json!({ "counterparty": "carol" }))).await;
        let words = carry_out(&desk, &key, "prepare", carol(pay("P", "7.50 USD"))).await;
        assert_eq!(words[..2], ["carol pays 7.50 USD to bob.", "The reference of carol is \"P\"."]);
        assert_eq!(desk.post("prepare", carol(pay("P", "7.50 USD"))).await["code"], 419);

        let words = carry_out(&desk, &key, "prepare", carol(propose("T"))).await;
        assert_eq!(words[0], "Proposed: carol pays 100.50 USD to bob, and bob pays 5 BOND to carol.");
        desk.settle(changed(&accept("T"), json!({ "counterparty": "carol" }))).await;
        desk.settle(changed(&propose("U"), json!({ "counterparty": "carol" }))).await;
        carry_out(&desk, &key, "prepare", carol(accept("U"))).await;
        carry_out(&desk, &key, "prepare", carol(propose("W"))).await;
        let words =
            carry_out(&desk, &key, "prepare", json!({ "action": "withdraw", "party": "carol", "reference": "W" }))
                .await;
        assert_eq!(words[0], "100.50 USD return to carol.");
        assert_eq!(desk.free("carol").await, ["292.50 USD"]);

        let gold = json!({ "issuer": "carol", "symbol": "GOLD", "name": "gold", "decimals": 3 });
        carry_out(&desk, &key, "prepare/description", gold).await;
        let issue = json!({ "action": "issue", "reference": "G", "party": "carol", "deliver": "1.5 GOLD@carol" });
        carry_out(&desk, &key, "prepare", issue).await;
        assert_eq!(desk.get("settlements/G?party=carol").await["legs"][0]["amount"], "1.500 GOLD@carol");
    });
}

#[test]
fn a_reference_that_was_prepared_twice_is_paid_once_and_only_with_the_right_signature() {
    with_desk(async |desk, _, folder| {
        let key = Key::load(&folder.join("keys/alice.key")).unwrap();
        let (one, other) =
            (desk.post_ok("prepare", pay("P", "1 USD")).await, desk.post_ok("prepare", pay("P", "1 USD")).await);
        assert_eq!(desk.post("submit", signed(&one, &Key::from_seed([3; 32]))).await["code"], 414);
        let first = desk.post_ok("submit", signed(&one, &key)).await;
        assert_eq!(desk.post_ok("submit", signed(&one, &key)).await, first);
        assert_eq!(desk.post("submit", signed(&other, &key)).await["evidence"]["winner"], first["transaction"]);
        assert_eq!(desk.free("alice").await, ["999.00 USD"]);
    });
}

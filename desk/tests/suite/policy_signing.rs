//! Tests of a party that signs externally under a 2-of-2 signing policy.

use client::testkit::LocalLedger;
use client::{Key, KeySigner};
use ledger::policy::{P256Key, Policy, Quorum};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, pay, run_process, with_fields};
use crate::rotation::{policy_status, sign_and_apply_policy_change};
use crate::web_ui_review::fetch_screen;

fn with_multi_signature_party(test: impl AsyncFnOnce(TestDesk, &LocalLedger, (Key, P256Key))) {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    ledger.set_incarnation([1; 16]);
    run_process(async {
        let (desk, keys) = (
            TestDesk::open_funded(&ledger, directory.path()).await,
            (Key::from_seed([3; 32]), P256Key::from_seed([4; 32])),
        );
        desk.post_ok("parties", json!({ "name": "carol", "address": keys.0.party().address(), "follow": true })).await;
        desk.settle(with_fields(&pay("funds", "300 USD"), json!({ "counterparty": "carol" }))).await;
        set_policy(&ledger, &keys).await;
        test(desk, &ledger, keys).await;
    });
}

async fn set_policy(ledger: &LocalLedger, (founding, other): &(Key, P256Key)) {
    let quorum = Quorum::new(2, [founding.public_key(), other.public_key()]);
    let change = policy_status(ledger, founding.party()).await.set(Policy::new(quorum.clone(), quorum)).unwrap();
    sign_and_apply_policy_change(ledger, change, &[founding, other]).await;
}

/// Signs a prepared message with both keys, encoding the P-256 signature in DER.
fn sign(prepared: &Value, (first, second): &(Key, P256Key)) -> [Value; 2] {
    let message = hex::decode(prepared["message"].as_str().unwrap()).unwrap().try_into().unwrap();
    let raw = hex::encode(second.sign(&message).as_bytes());
    let der = format!("3045022100{}0220{}", &raw[..64], &raw[64..]);
    [(first.public_key(), hex::encode(first.signing_key().sign(&message).as_bytes())), (second.public_key(), der)]
        .map(|(key, signature)| json!({ "policy": prepared["policy"]["id"], "key": key.to_string(), "signature": signature }))
}

async fn prepare(desk: &TestDesk, reference: &str) -> Value {
    desk.post_ok("prepare", with_fields(&pay(reference, "1 USD"), json!({ "party": "carol" }))).await
}

#[test]
fn only_a_full_quorum_of_the_current_policy_is_accepted() {
    with_multi_signature_party(async |desk, ledger, keys| {
        let (prepared, late) = (prepare(&desk, "P").await, prepare(&desk, "L").await);
        let request =
            |prepared: &Value, signatures| json!({ "body": prepared["body"], "policy_signatures": signatures });
        let [one, two] = sign(&prepared, &keys);
        let [foreign, _] = sign(&prepared, &(Key::from_seed([9; 32]), keys.1.clone()));
        for (signatures, expected_error) in [
            (json!([one]), "collect 1 more"),
            (json!([one, one]), "one signature per spend key"),
            (json!([one, foreign]), "not one of its spend keys"),
            (json!([one, with_fields(&two, json!({ "signature": "3000" }))]), "DER"),
            (json!([one, with_fields(&two, json!({ "policy": "1" }))]), "policy.id"),
        ] {
            let refused = desk.post("submit", request(&prepared, signatures)).await;
            assert!(refused["status"] == 400 && refused.to_string().contains(expected_error), "{refused}");
        }
        let plain = desk.post("submit", json!({ "body": prepared["body"], "signatures": [one["signature"]] })).await;
        assert!(plain.to_string().contains("send `policy_signatures`"), "{plain}");
        let first = desk.post_ok("submit", request(&prepared, json!([one, two]))).await;
        set_policy(ledger, &keys).await;
        assert_eq!(desk.post_ok("submit", request(&prepared, json!([two, one]))).await, first);
        assert_eq!(desk.post("submit", request(&late, json!(sign(&late, &keys)))).await["code"], 126);
        assert_eq!(desk.free_balances("carol").await, ["299.00 USD"]);
    });
}

#[test]
fn the_web_ui_accepts_policy_signatures() {
    with_multi_signature_party(async |desk, _, keys| {
        let prepared = prepare(&desk, "P").await;
        let [one, two] = sign(&prepared, &keys);
        let form = json!({
            "body": prepared["body"], "policy": one["policy"],
            "key-0": one["key"], "key-signature-0": one["signature"], "key-1": two["key"], "key-signature-1": two["signature"],
        });
        let (status, page) = fetch_screen(&desk, "/submit", Some(&serde_urlencoded::to_string(form).unwrap())).await;
        assert_eq!(status, 303, "{page}");
    });
}

#[test]
fn a_read_credential_needs_a_key_of_the_current_policy() {
    with_multi_signature_party(async |desk, ledger, keys| {
        let prepared = desk.post_ok("prepare/pass", json!({ "party": "carol" })).await;
        let [_, signed] = sign(&prepared, &keys);
        let text = [&prepared["content"], &signed["signature"]].map(|it| it.as_str().unwrap()).concat();
        let request = json!({ "pass": text, "key": signed["key"] });
        desk.post_ok("passes", request.clone()).await;
        let form = json!({ "content": prepared["content"], "signature": signed["signature"], "key": signed["key"] });
        assert_eq!(fetch_screen(&desk, "/passes", Some(&serde_urlencoded::to_string(form).unwrap())).await.0, 303);
        set_policy(ledger, &keys).await;
        assert_eq!(desk.post("passes", request).await["status"], 400);
        let content = ledger.client().prepare_pass(keys.0.party(), std::time::Duration::from_secs(60)).await.unwrap();
        let refused = desk.post("passes", json!({ "pass": content.sign(keys.0.signing_key()).to_string() })).await;
        assert!(refused.to_string().contains("current signing policy"), "{refused}");
    });
}

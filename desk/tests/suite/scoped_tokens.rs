//! Tests of party-scoped tokens and of the data that proofs disclose. `cli/tests/suite/commands/privacy/` calls every
//! route with such tokens.

use std::collections::BTreeSet;

use client::testkit::LocalLedger;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, run_process, swap, with_desk, with_fields};

/// Sends alternating payments from Alice to Bob and Carol. Returns whether any single transaction paid both.
async fn payees_share_a_transaction(desk: &TestDesk, prefix: &str) -> bool {
    let payment =
        |(number, to)| with_fields(&pay(&format!("{prefix}-{number}"), "1.00 USD"), json!({ "counterparty": to }));
    let payments: Vec<Value> = ["bob", "carol"].into_iter().cycle().take(40).enumerate().map(payment).collect();
    desk.post("settlements", json!(payments)).await;
    let mut transactions = [BTreeSet::new(), BTreeSet::new()];
    for number in 0..40 {
        let settlement = desk.get(&format!("settlements/{prefix}-{number}")).await;
        transactions[number % 2].insert(settlement["transaction"].as_str().unwrap().to_owned());
    }
    !transactions[0].is_disjoint(&transactions[1])
}

#[test]
fn a_scoped_token_survives_a_restart_and_its_proofs_exclude_other_participants() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let token = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        assert!(payees_share_a_transaction(&desk, "before").await);
        for refused in [json!({ "rights": ["see"] }), json!({ "rights": ["administer"], "parties": ["carol"] })] {
            let response =
                desk.post("tokens", with_fields(&refused, json!({ "name": "carol", "confined": true }))).await;
            assert_eq!(response["status"], 400, "{response}");
        }
        desk.post_ok("tokens", json!({ "name": "carol", "rights": ["see"], "parties": ["carol"], "confined": true }))
            .await
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        assert!(!payees_share_a_transaction(&desk, "after").await);
        let carol = desk.with_token(&token["secret"]);
        assert_eq!(carol.get("settlements").await["settlements"].as_array().unwrap().len(), 40);
        assert_eq!(carol.get("settlements/after-1?party=alice").await["status"], "settled");
        let [hidden, absent] =
            [carol.get("settlements/after-2?party=alice").await, carol.get("settlements/other-2?party=alice").await];
        assert_eq!(hidden.to_string().replace("after", "other"), absent.to_string());
    });
}

#[test]
fn a_receipt_reveals_no_holdings_beyond_the_amount_paid() {
    with_desk(async |desk, _, _| {
        desk.post_ok("tokens", json!({ "name": "bob", "rights": ["see"], "parties": ["bob"], "confined": true })).await;
        for instruction in [pay("PAID", "0.01 USD"), propose("OPEN"), propose("TAKEN"), accept("TAKEN"), swap("SWAP")] {
            desk.settle(instruction).await;
        }
        desk.queue(json!([pay("NET", "5000 USD"), crate::queued::payment_from_bob("BACK", "4990 USD")])).await;
        desk.wait_for_state("NET", "settled").await;
        for (reference, expected) in [
            ("PAID", &[1][..]),
            ("OPEN", &[10_050]),
            ("TAKEN", &[5, 10_050]),
            ("SWAP", &[5, 10_050]),
            ("NET", &[1_000]),
        ] {
            let receipt = desk.get(&format!("settlements/{reference}/receipt?party=alice")).await;
            let bytes = hex::decode(receipt["transaction_canonical"].as_str().unwrap()).unwrap();
            let received = ledger::transaction::ReceivedTransaction::decode(&bytes).unwrap();
            let ledger::Intent::Movements(movements) = &received.transaction().body.intent else { panic!("{receipt}") };
            let mut spent: Vec<i128> =
                movements.inputs.iter().map(|it| it.contract.value().unwrap().1.minor_units()).collect();
            spent.sort_unstable();
            assert_eq!(spent, expected, "{reference}");
        }
        assert_eq!(desk.error_code(pay("MORE", "688.50 USD")).await, 401);
        desk.settle(pay("REST", "688.49 USD")).await;
    });
}

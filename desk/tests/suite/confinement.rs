//! Confined tokens, and what a proof discloses. `crates/seriatim/tests/suite/commands/privacy/` calls every route with them.

use std::collections::BTreeSet;

use client::testkit::LocalLedger;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, changed, pay, run_process};

/// Alice pays Bob and Carol in turn. Returns whether a transaction has paid both.
async fn pays_both_at_once(desk: &TestDesk, prefix: &str) -> bool {
    let payment =
        |(number, to)| changed(&pay(&format!("{prefix}-{number}"), "1.00 USD"), json!({ "counterparty": to }));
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
fn a_confined_token_outlasts_a_restart_and_keeps_other_members_out_of_proofs() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let token = run_process(async {
        let desk = TestDesk::funded(&ledger, folder.path()).await;
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        assert!(pays_both_at_once(&desk, "before").await);
        for refused in [json!({ "rights": ["see"] }), json!({ "rights": ["administer"], "parties": ["carol"] })] {
            let answer = desk.post("tokens", changed(&refused, json!({ "name": "carol", "confined": true }))).await;
            assert_eq!(answer["status"], 400, "{answer}");
        }
        desk.post_ok("tokens", json!({ "name": "carol", "rights": ["see"], "parties": ["carol"], "confined": true }))
            .await
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, folder.path(), "first").await;
        assert!(!pays_both_at_once(&desk, "after").await);
        let carol = desk.as_token(&token["secret"]);
        assert_eq!(carol.get("settlements").await["settlements"].as_array().unwrap().len(), 40);
        assert_eq!(carol.get("settlements/after-1?party=alice").await["status"], "settled");
        let [hidden, absent] =
            [carol.get("settlements/after-2?party=alice").await, carol.get("settlements/other-2?party=alice").await];
        assert_eq!(hidden.to_string().replace("after", "other"), absent.to_string());
    });
}

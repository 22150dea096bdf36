//! Tests of the desk's changes and balances while parties sign up. The conformance scenarios test their content.

use serde_json::{Value, json};

use crate::fixture::{TestDesk, options, pay, run_process, strings_at, with_desk, with_fields};

async fn sign_up_and_fund(desk: &TestDesk, name: &str) {
    desk.post_ok("parties", json!({ "name": name })).await;
    desk.settle(with_fields(&pay(name, "1 USD"), json!({ "counterparty": name }))).await;
}

async fn changes_after(desk: &TestDesk, page: &Value) -> Value {
    desk.get(&format!("changes?after={}", page["cursor"].as_str().unwrap())).await
}

#[test]
fn changes_include_parties_that_sign_up_later_at_any_desk() {
    with_desk(async |desk, ledger, directory| {
        let other = TestDesk::open(ledger, directory, "second").await;
        let mut page = changes_after(&desk, &desk.get("balances").await).await;
        for (signing_desk, name) in [(&desk, "carol"), (&other, "dave")] {
            sign_up_and_fund(signing_desk, name).await;
            page = changes_after(&desk, &page).await;
            let mut parties = strings_at(&page["changes"], "/party");
            parties.sort();
            assert_eq!(parties, ["alice", name], "{page}");
        }
    });
}

#[test]
fn a_scoped_token_reads_only_its_own_changes_and_balances() {
    with_desk(async |desk, _, _| {
        sign_up_and_fund(&desk, "carol").await;
        let token = json!({ "name": "carol", "rights": ["see"], "parties": ["carol"], "confined": true });
        let carol = desk.with_new_token(token).await;
        for list in ["changes", "balances"] {
            assert_eq!(strings_at(&carol.get(list).await[list], "/party"), ["carol"]);
            assert!(carol.get(&format!("{list}?party=alice")).await["code"].is_number());
        }
    });
}

#[test]
fn sign_ups_rarely_change_the_followed_parties_and_survive_a_restart() {
    let (ledger, directory) = (client::testkit::LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let spare_parties = || std::fs::read_to_string(directory.path().join("main/spare-parties.txt")).unwrap_or_default();
    let cursor = run_process(async {
        let mut desk = TestDesk::open_funded(&ledger, directory.path()).await;
        // Open the desk as `seriatim desk` does, because that wraps its key service.
        let guarded =
            desk::Desk::open_unless_state_is_lost(ledger.client(), options(directory.path(), "main"), None).unwrap();
        tokio::spawn(std::sync::Arc::clone(&guarded).run());
        guarded.wait_until_started().await;
        desk.switch_to(&guarded);
        let (opening, mut blocks) = (desk.get("balances").await, std::collections::BTreeSet::new());
        for number in 0..300 {
            desk.post_ok("parties", json!({ "name": format!("customer-{number}") })).await;
            blocks.insert(spare_parties());
        }
        // The streams reopen once for each block of spare keys.
        assert!((2..=16).contains(&blocks.len()), "{} blocks", blocks.len());
        sign_up_and_fund(&desk, "last").await;
        opening
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "main").await;
        assert_eq!(desk.get("parties").await.as_array().unwrap().len(), 303);
        let listed = desk.get("settlements?party=last").await;
        assert_eq!(
            (strings_at(&listed["settlements"], "/reference"), &listed["gaps"]),
            (vec!["last".to_owned()], &Value::Null)
        );
        assert_eq!(changes_after(&desk, &cursor).await["changes"].as_array().unwrap().len(), 2);
    });
}

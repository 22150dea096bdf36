//! Tests that instructions with the same reference or proposal run in request order.

use std::collections::BTreeSet;

use client::testkit::LocalLedger;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, strings_at, with_fields};

/// Runs a test with a desk on a multi-threaded runtime, where tasks can overtake each other.
fn with_multi_threaded_desk(test: impl AsyncFnOnce(TestDesk)) {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(4).enable_all().build().unwrap();
    runtime.block_on(Box::pin(async { test(TestDesk::open_funded(&ledger, directory.path()).await).await }));
}

/// Returns the settlement status of each result in a bulk response, or the error name if the instruction failed.
fn outcomes(results: &Value) -> Vec<String> {
    let outcomes = strings_at(results, "/settlement/status").into_iter().zip(strings_at(results, "/problem/name"));
    outcomes.map(|(status, problem)| status + &problem).collect()
}

fn withdraw(reference: &str) -> Value {
    json!({ "action": "withdraw", "party": "alice", "reference": reference })
}

#[test]
fn the_first_payment_under_a_reference_wins_however_party_and_reference_are_written() {
    with_multi_threaded_desk(async |desk| {
        let address = desk.get("parties").await[0]["address"].clone();
        let spellings = [json!("alice"), json!("ALICE"), address];
        let pairs = |name: &str| -> Vec<Value> {
            let pair = |(number, party): (usize, &Value)| {
                let reference = format!("{name}-{number}");
                let alike = format!("{reference}{}", ["", "\u{a0}"][number % 2]);
                [pay(&reference, "1.00 USD"), with_fields(&pay(&alike, "2.00 USD"), json!({ "party": party }))]
            };
            spellings.iter().cycle().take(60).enumerate().flat_map(pair).collect()
        };
        let array = desk.post("settlements", pairs("A").into()).await;
        let lines: String = pairs("L").iter().map(|line| format!("{line}\n")).collect();
        let response = desk.send("POST", "settlements", &[("content-type", "application/x-ndjson")], lines).await;
        let text = response.into_body().collect().await.unwrap().to_bytes();
        let stream = serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map(Result::unwrap).collect();
        for results in [array, stream] {
            assert_eq!(outcomes(&results), ["settled", "ReferenceTaken"].repeat(60));
            let transactions = BTreeSet::from_iter(strings_at(&results, "/settlement/transaction"));
            assert!(transactions.len() < 60, "other references share transactions");
        }
        assert_eq!(desk.free_balances("alice").await, ["880.00 USD"]);
    });
}

#[test]
fn a_failed_instruction_does_not_reorder_the_others() {
    with_multi_threaded_desk(async |desk| {
        let amounts = ["5000.00 USD", "1.00 USD", "1,5 USD", "2.00 USD"];
        let results = desk.post("settlements", amounts.map(|amount| pay("R", amount)).into()).await;
        assert_eq!(outcomes(&results), ["Insufficient", "settled", "BadRequest", "ReferenceTaken"]);
    });
}

#[test]
fn responses_to_a_proposal_run_after_it_and_the_first_wins() {
    with_multi_threaded_desk(async |desk| {
        let reject = json!({ "action": "reject", "party": "bob", "counterparty": "alice", "reference": "R" });
        let other = with_fields(&accept("B-1"), json!({ "counterparty_reference": "O" }));
        for (instructions, expected) in [
            (vec![propose("W"), withdraw("W"), accept("W")], vec!["open", "withdrawn", "ProposalEnded"]),
            (vec![propose("R"), reject, withdraw("R")], vec!["open", "rejected", "ProposalEnded"]),
            (vec![propose("O"), other, withdraw("O")], vec!["open", "settled", "TermsSettled"]),
            (vec![withdraw("N"), propose("N"), withdraw("N")], vec!["NotProposed", "open", "withdrawn"]),
        ] {
            assert_eq!(outcomes(&desk.post("settlements", instructions.into()).await), expected);
        }
        let early = outcomes(&desk.post("settlements", json!([accept("E"), propose("E"), withdraw("E")])).await);
        assert_eq!([&early[0], &early[2]], ["settled", "TermsSettled"]);
        assert_eq!(desk.free_balances("alice").await, ["10 BOND", "799.00 USD"]);
    });
}

#[test]
fn instructions_stay_ordered_whether_they_name_a_proposal_by_terms_or_reference() {
    with_multi_threaded_desk(async |desk| {
        let by_terms = |terms| json!({ "action": "accept", "party": "bob", "reference": "B", "terms": terms });
        let terms = desk.settle(propose("W")).await["terms"].clone();
        let results = desk.post("settlements", json!([withdraw("W"), by_terms(terms)])).await;
        assert_eq!(outcomes(&results), ["withdrawn", "ProposalEnded"]);
        let terms = desk.settle(propose("A")).await["terms"].clone();
        let results = desk.post("settlements", json!([by_terms(terms), withdraw("A")])).await;
        assert_eq!(outcomes(&results), ["settled", "TermsSettled"]);
        let terms = desk.post("settlements?dry_run", propose("N")).await["terms"].clone();
        let withdraw = json!({ "action": "withdraw", "party": "alice", "terms": terms });
        assert_eq!(outcomes(&desk.post("settlements", json!([propose("N"), withdraw])).await), ["open", "withdrawn"]);
    });
}

//! Tests that trade files settle each line at most once and report its result.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use client::testkit::LocalLedger;
use desk::{DeskOptions, KeyDirectory};
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, options, response_json, run_process, strings_at, with_desk};

const TRADES: &str = include_str!("../../trades/samples/trades.csv");
const HEADER: &str = "reference,buyer,seller,quantity,security,amount,currency\n";

pub(crate) async fn submit_file(desk: &TestDesk, query: &str, headers: &[(&str, &str)], file: &str) -> String {
    let response = desk.send("POST", &format!("files?{query}"), headers, file.to_owned()).await;
    let (status, body) = (response.status(), response.into_body().collect().await.unwrap().to_bytes());
    let text = String::from_utf8(body.to_vec()).unwrap();
    assert!(status.is_success(), "{text}");
    text
}

pub(crate) async fn line_reports(desk: &TestDesk, query: &str, file: &str) -> Value {
    let lines = submit_file(desk, query, &[("accept", "application/x-ndjson")], file).await;
    lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()).collect()
}

/// Submits a file and returns each line's status, or its error code if the line failed.
pub(crate) async fn line_results(desk: &TestDesk, query: &str, file: &str) -> Vec<String> {
    let result = |report: &Value| match report.pointer("/problem/code") {
        Some(code) => code.to_string(),
        None => report["status"].as_str().unwrap().to_owned(),
    };
    line_reports(desk, query, file).await.as_array().unwrap().iter().map(result).collect()
}

async fn file_error(desk: &TestDesk, query: &str, file: &str) -> Value {
    response_json(desk.send("POST", &format!("files?{query}"), &[], file.to_owned()).await).await
}

/// Opens a desk that holds only this party's key.
pub(crate) async fn single_party_desk(ledger: &LocalLedger, directory: &Path, party: &str) -> TestDesk {
    let (keys, file) = (directory.join(format!("{party}-keys")), format!("{party}.key"));
    std::fs::create_dir_all(&keys).unwrap();
    std::fs::copy(directory.join("keys").join(&file), keys.join(file)).unwrap();
    TestDesk::open_with_options(
        ledger,
        DeskOptions { key_service: Arc::new(KeyDirectory(keys)), ..options(directory, party) },
    )
    .await
    .unwrap()
}

/// Builds one firm's trade file, in which each trade buys or sells one bond.
pub(crate) fn blotter_csv(side: &str, counterparty: &str, references: impl IntoIterator<Item = usize>) -> String {
    let rows = references.into_iter().map(|number| format!("T-{number},{side},{counterparty},1,BOND,10.00,USD\n"));
    "ref,side,counterparty,qty,symbol,price,ccy\n".to_owned() + &rows.collect::<String>()
}

#[test]
fn a_file_is_previewed_and_then_settles_once() {
    with_desk(async |desk, _, directory| {
        let preview = line_reports(&desk, "dry_run", TRADES).await;
        assert_eq!(strings_at(&preview, "/status"), ["understood", "understood", "understood", "not due"]);
        assert_eq!(preview[0]["understood"], "bob delivers 5 BOND to alice against 502.50 USD");
        assert_eq!((&preview[0]["line"], &preview[0]["reference"]), (&json!(2), &json!("T-1001")));
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        let response = submit_file(&desk, "", &[], TRADES).await;
        assert!(response.lines().nth(1).unwrap().contains("2025-11-17,settled,,bob delivers 5 BOND"), "{response}");
        assert_eq!(submit_file(&desk, "", &[], TRADES).await, response);
        assert_eq!(submit_file(&desk, "", &[], &response).await, response);
        assert_eq!(desk.free_balances("alice").await, ["196.65 USD", "8 BOND"]);
        assert!(line_reports(&desk, "dry_run=true", TRADES).await[0].to_string().contains("already settled"));
        let names = std::fs::read_dir(directory.join("first")).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(names.filter(|name| name.to_string_lossy().starts_with("file-")).count(), 0);
    });
}

#[test]
fn every_sample_file_settles() {
    with_desk(async |desk, _, _| {
        let instructions = include_str!("../../trades/samples/instructions.csv");
        let expected = ["settled", "settled", "open", "settled", "open", "settled"];
        let mut found = line_results(&desk, "", instructions).await;
        // A proposal may be reported as open or settled, depending on timing.
        found[2] = found[2].replace("settled", "open");
        assert_eq!(found, expected);
        let again = ["settled", "settled", "settled", "settled", "not due", "settled"];
        assert_eq!(line_results(&desk, "", instructions).await, again);
        let payments = include_str!("../../trades/samples/payments.csv");
        assert_eq!(line_results(&desk, "", payments).await, ["settled"; 3]);
        let blotter = include_str!("../../trades/samples/blotter.csv");
        assert_eq!(line_results(&desk, "party=alice", blotter).await, ["settled"; 2]);
        let response = submit_file(&desk, "", &[], include_str!("../../trades/samples/sese.023.xml")).await;
        assert_eq!(response.matches("<SctiesSttlmTxConf>").count(), 3, "{response}");
        assert_eq!(desk.free_balances("alice").await, ["18 BOND", "725.26 USD"]);
    });
}

#[test]
fn an_ambiguous_or_truncated_file_settles_nothing() {
    with_desk(async |desk, _, _| {
        let file = "reference;counterparty;amount;currency\nP-1;bob;5;USD\nP-2;bob;1,500;USD\n";
        let ambiguity = file_error(&desk, "", file).await;
        assert_eq!(ambiguity["code"], 431);
        assert_eq!(strings_at(&ambiguity["violations"], "/field"), ["decimal_mark", "party"]);
        assert!(
            ambiguity["detail"].as_str().unwrap().contains("1500 (decimal_mark=point) or 1.5 (decimal_mark=comma)")
        );
        assert_eq!(file_error(&desk, "", &format!("{TRADES}T-9,\"alice")).await["code"], 430);
        for query in ["dry_run=perhaps", "dryrun=true", "party=nobody", "decimal_mark=x"] {
            assert_eq!(file_error(&desk, query, TRADES).await["code"], 307, "{query}");
        }
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        assert_eq!(line_results(&desk, "decimal_mark=comma&party=alice", file).await, ["settled"; 2]);
        assert_eq!(desk.free_balances("alice").await, ["993.50 USD"]);
    });
}

#[test]
fn lines_fail_independently() {
    with_desk(async |desk, _, _| {
        let rows = "T-1,alice,bob,1,bond,10.00,usd\nT-1,alice,bob,1,BOND,10,USD\nT-1,alice,bob,2,BOND,10.00,USD\n\
                    T-2,alice,nobody,1,BOND,1.00,USD\nT-3,alice,bob,1,BOND,0.001,USD\nT-4,alice,bob,1,BOND,5000.00,USD\n";
        let file = format!("{HEADER}{rows}");
        let preview = line_results(&desk, "dry_run", &file).await;
        assert_eq!(preview, ["419", "419", "419", "307", "307", "understood"]);
        assert_eq!(line_results(&desk, "", &file).await, ["419", "419", "419", "307", "307", "400"]);
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        let corrected = file.replace(",2,BOND", ",1,BOND");
        assert_eq!(line_results(&desk, "", &corrected).await, ["settled", "settled", "settled", "307", "307", "400"]);
        // Lines that have already settled are still reported as settled.
        assert_eq!(line_results(&desk, "", &file).await, ["settled", "settled", "419", "307", "307", "400"]);
        assert_eq!(desk.free_balances("alice").await, ["1 BOND", "990.00 USD"]);
        let edited = format!("{HEADER}T-1,alice,bob,3,BOND,10.00,USD\n");
        assert_eq!(line_results(&desk, "dry_run", &edited).await, ["419"]);
        assert_eq!(line_results(&desk, "", &edited).await, ["419"]);
        desk.settle(json!({ "action": "issue", "reference": "more", "party": "alice", "deliver": "5000 USD" })).await;
        assert_eq!(line_results(&desk, "", &file).await[5], "settled");
    });
}

#[test]
fn a_line_can_spend_funds_received_in_an_earlier_line() {
    with_desk(async |desk, _, _| {
        let file = format!("{HEADER}T-1,alice,bob,5,BOND,500.00,USD\nT-2,bob,alice,5,BOND,400.00,USD\n");
        assert_eq!(line_results(&desk, "", &file).await, ["settled"; 2]);
        assert_eq!(desk.free_balances("alice").await, ["900.00 USD"]);
    });
}

#[test]
fn a_token_acts_for_its_parties_within_its_limits() {
    with_desk(async |desk, _, directory| {
        let token = json!({ "name": "t", "rights": ["settle"], "parties": ["alice"], "limits": ["300.00 USD"] });
        let trader = desk.with_token(&desk.post_ok("tokens", token).await["secret"]);
        assert_eq!(line_results(&trader, "dry_run", TRADES).await, ["320", "understood", "understood", "not due"]);
        assert_eq!(line_results(&trader, "", TRADES).await, ["320", "open", "open", "not due"]);
        assert_eq!(line_results(&trader, "", "reference,payer,payee,amount,asset\nP,bob,alice,1,BOND").await, ["320"]);
        let reader =
            desk.with_token(&desk.post_ok("tokens", json!({ "name": "r", "rights": ["see"] })).await["secret"]);
        assert_eq!(file_error(&reader, "", TRADES).await["code"], 320);
        let logs = std::fs::read_dir(directory.join("first/access")).unwrap();
        let log: String = logs.map(|entry| std::fs::read_to_string(entry.unwrap().path()).unwrap()).collect();
        assert!(log.lines().any(|line| line.contains("\"token\":\"t\"") && line.contains("T-1002")), "{log}");
    });
}

/// Runs a test with a desk for Alice and one for Bob.
pub(crate) fn with_two_desks(test: impl AsyncFnOnce(TestDesk, TestDesk, &LocalLedger)) {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        let parties = desk.get("parties").await;
        let entries = strings_at(&parties, "/name").into_iter().zip(strings_at(&parties, "/address"));
        let names: String = entries.map(|(name, address)| format!("{name} = \"{address}\"\n")).collect();
        let book = format!("[parties]\n{names}[assets]\nUSD = \"alice\"\nBOND = \"bob\"\n");
        std::fs::write(directory.path().join("address-book.toml"), book).unwrap();
    });
    run_process(async {
        test(
            single_party_desk(&ledger, directory.path(), "alice").await,
            single_party_desk(&ledger, directory.path(), "bob").await,
            &ledger,
        )
        .await;
    });
}

#[test]
fn two_firms_settle_only_matching_trades_in_either_order() {
    with_two_desks(async |alice, bob, _| {
        assert_eq!(line_results(&alice, "", &blotter_csv("buy", "bob", [1])).await, ["open"]);
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1, 2, 3])).await, ["settled", "open", "open"]);
        let mistaken = blotter_csv("buy", "bob", [3]).replace("10.00", "10.01");
        assert_eq!(line_results(&alice, "dry_run", &mistaken).await, ["432"]);
        let detail = line_reports(&alice, "", &mistaken).await[0]["problem"]["detail"].to_string();
        assert!(detail.contains("alice delivers 10.00 USD to bob"), "{detail}");
        assert_eq!(line_results(&alice, "", &blotter_csv("buy", "bob", [1, 2, 3])).await, ["settled"; 3]);
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1, 2, 3])).await, ["settled"; 3]);
        assert_eq!(alice.free_balances("alice").await, ["3 BOND", "970.00 USD"]);
    });
}

#[test]
fn two_firms_that_submit_concurrently_settle_each_trade_once() {
    with_two_desks(async |alice, bob, _| {
        let (bought, sold) = (blotter_csv("buy", "bob", 0..40), blotter_csv("sell", "alice", 0..40));
        let (alice_results, bob_results) =
            tokio::join!(line_results(&alice, "", &bought), line_results(&bob, "", &sold));
        for pair in alice_results.iter().zip(&bob_results) {
            assert!(
                matches!((&**pair.0, &**pair.1), ("settled", "open" | "settled") | ("open", "settled")),
                "{pair:?}"
            );
        }
        assert_eq!(alice.free_balances("alice").await, ["40 BOND", "600.00 USD"]);
        assert_eq!(line_results(&alice, "", &bought).await, ["settled"; 40]);
        assert_eq!(line_results(&bob, "", &sold).await, ["settled"; 40]);
        assert_eq!(bob.free_balances("bob").await, ["10 BOND", "400.00 USD"]);
    });
}

#[test]
fn the_later_of_two_proposals_of_one_trade_is_withdrawn() {
    with_two_desks(async |alice, bob, _| {
        let header = "action,reference,counterparty,deliver,receive\n";
        assert_eq!(line_results(&alice, "", &format!("{header}propose,T-1,bob,10 USD,1 BOND")).await, ["open"]);
        assert_eq!(line_results(&bob, "", &format!("{header}propose,T-1,alice,1 BOND,10 USD")).await, ["open"]);
        assert_eq!(line_results(&alice, "", &blotter_csv("buy", "bob", [1])).await, ["open"]);
        let settled = line_reports(&bob, "", &blotter_csv("sell", "alice", [1])).await;
        assert_eq!(strings_at(&settled[0]["settlement"]["references"], "/reference"), ["T-1", "T-1 (matched)"]);
        assert_eq!(bob.free_balances("bob").await, ["10.00 USD", "49 BOND"]);
    });
}

#[test]
fn a_trade_that_has_expired_settles_if_the_counterparty_proposes_it() {
    with_two_desks(async |alice, bob, ledger| {
        let file = "reference,counterparty,deliver,receive,expires in\nT-1,bob,10 USD,1 BOND,10s";
        assert_eq!(line_results(&alice, "", file).await, ["open"]);
        ledger.clock().advance(Duration::from_secs(11));
        assert_eq!(line_results(&alice, "", file).await, ["422"]);
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1])).await, ["open"]);
        assert_eq!(line_results(&alice, "", file).await, ["settled"]);
        assert_eq!(alice.free_balances("alice").await, ["1 BOND", "990.00 USD"]);
    });
}

#[test]
fn a_file_may_have_more_lines_than_the_concurrency_limit() {
    with_desk(async |desk, _, _| {
        // Use enough lines for the references to spill from the cache to disk.
        let rows: String = (0..40_000).map(|number| format!("P-{},alice,bob,0.01,USD\n", number % 39_999)).collect();
        let preview = submit_file(&desk, "dry_run", &[], &format!("reference,from,to,amount,currency\n{rows}")).await;
        assert_eq!(preview.matches(",understood,").count(), 40_000);
        assert!(preview.lines().last().unwrap().contains("repeats line 2"));
    });
}

#[test]
fn a_cancellation_or_hold_stops_other_lines_with_the_same_reference() {
    with_desk(async |desk, _, _| {
        let rows = ["P-1,new", "P-2,new", "P-3,new", "P-1,cancelled", "P-2,On hold"]
            .map(|row| format!("alice,bob,1 USD,{row}\n"));
        let file = format!("payer,payee,amount,reference,status\n{}", rows.concat());
        assert_eq!(line_results(&desk, "", &file).await, ["not due", "not due", "settled", "307", "not due"]);
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

#[test]
fn a_trade_locks_nothing_if_its_other_side_has_used_the_reference() {
    with_desk(async |desk, _, _| {
        assert_eq!(line_results(&desk, "", &format!("{HEADER}USD,alice,bob,1,BOND,10.00,USD\n")).await, ["419"]);
        assert_eq!(desk.free_balances("bob").await, ["50 BOND"]);
    });
}

#[test]
fn one_proposal_of_the_counterparty_settles_only_one_line() {
    with_desk(async |_, ledger, directory| {
        let (alice, bob) = (
            single_party_desk(ledger, directory, "alice").await,
            single_party_desk(ledger, directory, "bob").await,
        );
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1])).await, ["open"]);
        for (reference, expected) in [("A-1", "settled"), ("A-2", "432"), ("A-1", "settled")] {
            let file =
                format!("ref,their ref,side,cpty,qty,symbol,price,ccy\n{reference},T-1,buy,bob,1,BOND,10.00,USD\n");
            assert_eq!(line_results(&alice, "", &file).await, [expected]);
        }
    });
}

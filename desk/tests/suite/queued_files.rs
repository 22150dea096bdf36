//! Tests of queued trade files: how their lines wait and match, how later files change them, and how large totals are
//! approved.

use client::testkit::LocalLedger;
use serde_json::{Value, json};

use crate::files::{line_reports, line_results, single_party_desk, submit_file};
use crate::fixture::{TestDesk, pay, pay_by_wallet, response_json, run_process, strings_at, with_desk, with_fields};
use crate::messages::{backdate, with_market};
use crate::results::fetch_ui_body;
use crate::web_ui;

const QUEUE_QUERY: &str = "keep=true";
const PAYMENTS_HEADER: &str = "reference,payer,payee,amount,currency,status,settlement date\n";
const SELLER_MESSAGE: &str = include_str!("../cases/hold-1-seller.xml");
const HELD_SELLER_MESSAGE: &str = include_str!("../cases/hold-2-seller-holds.xml");
const BUYER_MESSAGE: &str = include_str!("../cases/hold-3-buyer.xml");
const CANCELLATION_FILE: &str = include_str!("../cases/cancel-ignored.xml");

/// Builds a file of Alice's payments to Bob from `(reference, amount, status)` rows.
fn payments_csv(rows: &[(&str, &str, &str)]) -> String {
    let rows = rows.iter().map(|(reference, amount, status)| format!("{reference},alice,bob,{amount},USD,{status},\n"));
    PAYMENTS_HEADER.to_owned() + &rows.collect::<String>()
}

/// Queues an ISO 20022 file. Returns `settled` for each confirmed message, and otherwise its match status and reason
/// codes.
async fn status_codes(desk: &TestDesk, file: &str) -> Vec<String> {
    let response = submit_file(desk, QUEUE_QUERY, &[], &backdate(file)).await;
    let codes = |message: &str| {
        let matched = message.contains("<Mtchd>").then_some("matched");
        let settled = message.contains("<SctiesSttlmTxConf>").then_some("settled");
        let codes = message.split("<Cd><Cd>").skip(1).map(|rest| &rest[..4]);
        settled.into_iter().chain(matched).chain(codes).collect::<Vec<_>>().join(" ")
    };
    response.split("<Document ").skip(1).map(codes).collect()
}

async fn fund_alice(desk: &TestDesk, amount: &str) {
    desk.settle(json!({ "action": "issue", "reference": amount, "party": "alice", "deliver": amount })).await;
}

async fn with_trader_token(desk: &TestDesk, token: Value) -> TestDesk {
    desk.with_token(
        &desk.post_ok("tokens", with_fields(&json!({ "rights": ["see", "settle"] }), token)).await["secret"],
    )
}

async fn newest_file_id(desk: &TestDesk) -> String {
    desk.get("files").await["files"][0]["id"].as_str().unwrap().to_owned()
}

async fn approve(desk: &TestDesk, id: &str, query: &str) -> Value {
    response_json(desk.send("POST", &format!("files/{id}/approve?{query}"), &[], ()).await).await
}

#[test]
fn a_future_dated_line_survives_a_restart_and_settles_on_its_date() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    // Change the business date by switching between two time zones whose dates always differ.
    let set_time_zone = async |desk: &TestDesk, zone: &str| {
        desk.post_ok("settings", json!({ "time_zone": zone })).await;
        desk.get("day").await["date"].as_str().unwrap().to_owned()
    };
    let file = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        let later = set_time_zone(&desk, "Etc/GMT-14").await;
        set_time_zone(&desk, "Etc/GMT+12").await;
        let file = format!(
            "reference,buyer,seller,quantity,security,amount,currency,settlement date\nT-1,alice,bob,5,BOND,100.00,USD,{later}\n"
        );
        let preview = line_reports(&desk, "keep=true&dry_run=true", &file).await;
        assert!(
            preview[0]["understood"].as_str().unwrap().contains(&format!("can settle from {later}")),
            "{preview}"
        );
        assert_eq!(preview[0]["sums"][1]["delivers"], "100.00 USD");
        assert_eq!(desk.get("instructions").await["instructions"], json!([]));
        let response = submit_file(&desk, QUEUE_QUERY, &[], &file).await;
        assert!(
            response.contains(&format!("{later},not due,,")) && response.contains("the instruction is due on"),
            "{response}"
        );
        assert_eq!(line_results(&desk, QUEUE_QUERY, &response).await, ["not due"]);
        file
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        set_time_zone(&desk, "Etc/GMT-14").await;
        let transaction = desk.wait_for_state("T-1", "settled").await["settlement"]["transaction"].clone();
        for query in [QUEUE_QUERY, ""] {
            let again = line_reports(&desk, query, &file).await;
            assert_eq!(
                (&again[0]["status"], &again[0]["settlement"]["transaction"]),
                (&json!("settled"), &transaction)
            );
        }
        assert_eq!(desk.free_balances("alice").await, ["5 BOND", "900.00 USD"]);
    });
}

#[test]
fn a_chain_in_the_wrong_order_settles_from_one_upload() {
    with_desk(async |desk, _, _| {
        for name in ["carol", "dave"] {
            desk.post_ok("parties", json!({ "name": name })).await;
        }
        let file = "ref,from,to,amount\nC-3,carol,dave,10.00 USD\nC-2,bob,carol,10.00 USD\nC-1,alice,bob,10.00 USD\nC-4,dave,bob,11.00 USD\n";
        for _ in 0..2 {
            assert_eq!(
                line_results(&desk, QUEUE_QUERY, file).await,
                ["settled", "settled", "settled", "lacking funds"]
            );
        }
        assert_eq!(desk.free_balances("dave").await, ["10.00 USD"]);
        let first = desk.get("files").await["files"][1]["id"].clone();
        let stored = desk.get(&format!("files/{}", first.as_str().unwrap())).await;
        assert_eq!(stored["instructions"]["states"], json!({ "lacking_funds": 1, "settled": 3 }));
        assert_eq!(desk.get("failures").await["failures"], json!([]));
    });
}

#[test]
fn the_response_reports_a_cycle_as_settled_by_netting() {
    with_desk(async |desk, _, _| {
        for name in ["carol", "dave"] {
            desk.post_ok("parties", json!({ "name": name })).await;
        }
        let file = "ref,from,to,amount\nC-1,bob,carol,10.00 USD\nC-2,carol,dave,10.00 USD\nC-3,dave,bob,10.00 USD\n";
        let cycle = line_reports(&desk, QUEUE_QUERY, file).await;
        assert_eq!(strings_at(&cycle, "/status"), ["settled"; 3]);
        assert_eq!(cycle[0]["instruction"]["settlement"]["netted"], true);
        assert_eq!(cycle[0]["settlement"]["transaction"], cycle[2]["settlement"]["transaction"]);
    });
}

#[test]
fn the_priority_column_orders_lines_and_is_read_only_for_queued_files() {
    with_desk(async |desk, _, _| {
        let file = "ref,from,to,amount,priority,last day\nA,alice,bob,600.00 USD,,\nB,alice,bob,600.00 USD,1,2030-01-31\nC,alice,bob,1.00 USD,high,\n";
        let queued = line_reports(&desk, QUEUE_QUERY, file).await;
        assert_eq!(strings_at(&queued, "/status"), ["lacking funds", "settled", "failed"]);
        assert_eq!(queued[1]["instruction"]["last_day"], "2030-01-31");
        let plain =
            line_reports(&desk, "dry_run=true", "ref,from,to,amount,priority\nD,alice,bob,1.00 USD,high\n").await;
        assert_eq!(
            (&plain[0]["status"], &plain[0]["columns"]["not_read"]),
            (&json!("understood"), &json!(["priority"]))
        );
    });
}

#[test]
fn rows_of_two_firms_match_under_their_own_references() {
    with_desk(async |desk, _, _| {
        let header = "ref,party,side,counterparty,qty,symbol,amount,ccy\n";
        let (bought, sold) = ("A-1,alice,buy,bob,5,BOND,100.00,USD\n", "B-9,bob,sell,alice,5,BOND,100.00,USD\n");
        assert_eq!(line_results(&desk, QUEUE_QUERY, &format!("{header}{bought}")).await, ["unmatched"]);
        // Without the `keep` (queue) option, the row would normally settle for both parties. It stays unmatched here
        // because it is already queued as one side of the trade.
        assert_eq!(line_results(&desk, "", &format!("{header}{bought}")).await, ["unmatched"]);
        let near = line_reports(
            &desk,
            QUEUE_QUERY,
            &format!("{header}{}", sold.replace("B-9", "B-8").replace("100.00", "101.00")),
        )
        .await;
        assert!(
            near[0]["understood"].as_str().unwrap().contains("\"A-1\" has cash 100.00 USD, not 101.00 USD"),
            "{near}"
        );
        assert_eq!(line_results(&desk, QUEUE_QUERY, &format!("{header}{bought}{sold}")).await, ["settled", "settled"]);
        assert_eq!(desk.free_balances("alice").await, ["5 BOND", "900.00 USD"]);
    });
}

#[test]
fn messages_match_under_their_own_references_or_get_a_mismatch_code() {
    with_market(async |desk, _, _| {
        for _ in 0..2 {
            assert_eq!(
                status_codes(&desk, include_str!("../cases/own-txids-never-match.xml")).await,
                ["settled", "settled"]
            );
        }
        assert!(desk.free_balances("alice").await.contains(&"4000.00 EUR".to_owned()));
        let split = include_str!("../cases/split-delivery-common-id.xml");
        let bought = BUYER_MESSAGE.replace("firmb", "alice").replace("firma", "bob").replace("HOLD-1", "BLOCK-9");
        assert_eq!(status_codes(&desk, &format!("{split}{bought}")).await, ["settled", "CMIS", "settled"]);
        assert_eq!(status_codes(&desk, &format!("{}{split}", bought.replace("HB-1", "HB-2"))).await, ["settled"; 3]);
        assert_eq!(status_codes(&desk, include_str!("../cases/both-sides-disagree.xml")).await, ["DMON", "DMON"]);
        assert_eq!(status_codes(&desk, CANCELLATION_FILE).await, ["CANI", "CANI"]);
    });
}

#[test]
fn a_message_holds_releases_and_cancels_its_instruction() {
    with_market(async |desk, _, _| {
        assert_eq!(status_codes(&desk, SELLER_MESSAGE).await, ["CMIS"]);
        assert_eq!(desk.get("instructions/HS-1").await["common_reference"], "HOLD-1");
        assert_eq!(status_codes(&desk, HELD_SELLER_MESSAGE).await, ["CMIS PREA"]);
        assert_eq!(status_codes(&desk, BUYER_MESSAGE).await, ["matched PRCY"]);
        assert_eq!(status_codes(&desk, HELD_SELLER_MESSAGE).await, ["matched PREA"]);
        assert_eq!(status_codes(&desk, SELLER_MESSAGE).await, ["settled"]);
        assert_eq!(status_codes(&desk, BUYER_MESSAGE).await, ["settled"]);
        assert_eq!(status_codes(&desk, HELD_SELLER_MESSAGE).await, ["settled"]);

        let large = |message: &str| {
            message.replace("<TxId>", "<TxId>L").replace("HOLD-1", "L").replace("<Unit>10<", "<Unit>500<")
        };
        assert_eq!(
            status_codes(&desk, &format!("<Messages>{}{}</Messages>", large(SELLER_MESSAGE), large(BUYER_MESSAGE)))
                .await,
            ["matched LACK", "matched CLAC"]
        );
        let cancellation = |id: &str| crate::messages::cancellation_message(id, "firma");
        assert_eq!(status_codes(&desk, &cancellation("LHS-1")).await, ["CANI"]);
        assert_eq!(status_codes(&desk, &large(SELLER_MESSAGE)).await, ["CANI"]);
        assert_eq!(status_codes(&desk, &large(BUYER_MESSAGE)).await, ["CMIS"]);
        assert_eq!(status_codes(&desk, &format!("{SELLER_MESSAGE}{}", cancellation("HS-1"))).await[0], "settled");
        let late = submit_file(&desk, QUEUE_QUERY, &[], &cancellation("HS-1")).await;
        assert!(late.contains("<Id>DSET</Id>") && late.contains("cannot be cancelled"), "{late}");
    });
}

#[test]
fn messages_at_two_desks_settle_and_are_both_confirmed() {
    with_market(async |_, ledger, directory| {
        let (firma, firmb) = (
            single_party_desk(ledger, directory, "firma").await,
            single_party_desk(ledger, directory, "firmb").await,
        );
        assert_eq!(status_codes(&firma, SELLER_MESSAGE).await, ["CMIS"]);
        status_codes(&firmb, BUYER_MESSAGE).await;
        firma.wait_for_state("HS-1", "settled").await;
        let confirmed = submit_file(&firma, QUEUE_QUERY, &[], &backdate(SELLER_MESSAGE)).await;
        let transaction = firma.get("instructions/HS-1").await["settlement"]["transaction"].clone();
        assert!(confirmed.contains("sese.025") && confirmed.contains(transaction.as_str().unwrap()), "{confirmed}");
        assert_eq!(status_codes(&firmb, BUYER_MESSAGE).await, ["settled"]);
    });
}

#[test]
fn resubmitting_a_file_does_not_undo_amendments_or_cancellations() {
    with_desk(async |desk, _, _| {
        let first = payments_csv(&[("A", "5000.00", ""), ("B", "6000.00", ""), ("C", "7000.00", "")]);
        assert_eq!(line_results(&desk, QUEUE_QUERY, &first).await, ["lacking funds"; 3]);
        assert_eq!(line_results(&desk, QUEUE_QUERY, &payments_csv(&[("A", "4000.00", "")])).await, ["419"]);
        let second =
            payments_csv(&[("A", "4000.00", "amended"), ("B", "6000.00", "cancelled"), ("D", "1.00", "amended")]);
        let preview = line_reports(&desk, "keep=true&dry_run=true", &second).await;
        assert!(preview[0]["understood"].as_str().unwrap().contains("would be amended"), "{preview}");
        assert_eq!(desk.get("instructions/B").await["state"], "lacking_funds");
        for _ in 0..2 {
            assert_eq!(line_results(&desk, QUEUE_QUERY, &second).await, ["lacking funds", "cancelled", "307"]);
        }
        assert_eq!(desk.get("instructions/A").await["version"], 2);
        desk.change_instruction("C/hold").await;
        desk.post_ok("instructions/A/amend", json!({ "deliver": "3000.00 USD" })).await;
        for query in [QUEUE_QUERY, ""] {
            assert_eq!(line_results(&desk, query, &first).await, ["lacking funds", "cancelled", "on hold"]);
        }
        assert_eq!(line_results(&desk, QUEUE_QUERY, &second).await[0], "419");
        fund_alice(&desk, "20000 USD").await;
        desk.wait_for_state("A", "settled").await;
        assert_eq!(desk.free_balances("alice").await, ["18000.00 USD"]);
        // A cancellation in an immediately executed file also stops a queued instruction.
        assert_eq!(line_results(&desk, "", &payments_csv(&[("C", "7000.00", "cancelled")])).await, ["cancelled"]);
    });
}

#[test]
fn a_line_held_cancelled_or_amended_later_in_the_file_never_settles_on_its_original_terms() {
    with_desk(async |desk, _, _| {
        let mut rows = vec![("A", "1.00", ""), ("B", "2.00", ""), ("C", "4.00", ""), ("D", "8.00", "")];
        let others: Vec<String> = (0..1_100).map(|number| format!("H-{number}")).collect();
        rows.extend(others.iter().map(|reference| (reference.as_str(), "1.00", "on hold")));
        rows.extend([
            ("A", "1.00", "cancelled"),
            ("B", "2.00", "on hold"),
            ("C", "16.00", "amended"),
            ("D", "32.00", ""),
        ]);
        for _ in 0..2 {
            let results = line_results(&desk, QUEUE_QUERY, &payments_csv(&rows)).await;
            for ends in [&results[..4], &results[results.len() - 4..]] {
                assert_eq!(ends, ["cancelled", "on hold", "settled", "419"]);
            }
        }
        assert_eq!(desk.free_balances("alice").await, ["984.00 USD"]);
    });
}

#[test]
fn queueing_an_executed_file_clears_its_failures_and_settles_nothing_twice() {
    with_desk(async |desk, _, _| {
        let file = payments_csv(&[("A", "10.00", ""), ("B", "5000.00", "")]);
        assert_eq!(line_results(&desk, "", &file).await, ["settled", "400"]);
        assert_eq!(line_results(&desk, QUEUE_QUERY, &file).await, ["settled", "lacking funds"]);
        assert_eq!(desk.get("failures").await["failures"], json!([]));
        assert_eq!(desk.free_balances("alice").await, ["990.00 USD"]);
        assert_eq!(response_json(desk.send("POST", "files?keep=", &[], file).await).await["status"], 400);
    });
}

#[test]
fn a_token_changes_and_sees_only_the_instructions_of_its_parties() {
    with_desk(async |desk, _, _| {
        line_results(&desk, QUEUE_QUERY, &payments_csv(&[("Kept", "5000.00", "")])).await;
        let bob = with_trader_token(&desk, json!({ "name": "bob", "parties": ["bob"], "confined": true })).await;
        for (amount, status) in
            [("5000.00", "cancelled"), ("unreadable", "cancelled"), ("1.00", "amended"), ("5000.00", "")]
        {
            let [queued, unknown] =
                [payments_csv(&[("Kept", amount, status)]), payments_csv(&[("Else", amount, status)])];
            let (queued, unknown) =
                (line_reports(&bob, QUEUE_QUERY, &queued).await, line_reports(&bob, QUEUE_QUERY, &unknown).await);
            assert_eq!(queued.to_string().replace("Kept", "Else"), unknown.to_string());
        }
        let queued = desk.get("instructions/Kept").await;
        assert_eq!((&queued["state"], &queued["version"]), (&json!("lacking_funds"), &json!(1)));
    });
}

#[test]
fn a_file_with_large_totals_needs_approval_from_another_token() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        assert_eq!(
            line_results(&desk, "", &payments_csv(&[("S-1", "50.00", ""), ("S-2", "50.00", "")])).await,
            ["settled"; 2]
        );
        assert_eq!(desk.get("instructions").await["instructions"], json!([]));
        let split = payments_csv(&[("L-1", "60.00", ""), ("L-2", "60.00", ""), ("S-1", "50.00", "")]);
        assert_eq!(line_results(&desk, "", &split).await, ["awaiting approval", "awaiting approval", "settled"]);
        let id = newest_file_id(&desk).await;
        assert_eq!(line_results(&desk, "", &payments_csv(&[("L-1", "60.00", "")])).await, ["awaiting approval"]);
        let waiting = desk.get(&format!("files/{id}")).await["instructions"]["approval"].clone();
        assert_eq!(waiting["delivers"], json!([{ "party": "alice", "amount": "120.00 USD" }]));

        let limited = with_trader_token(&desk, json!({ "name": "limited", "limits": ["59.00 USD"] })).await;
        let outsider = with_trader_token(&desk, json!({ "name": "bob", "parties": ["bob"], "confined": true })).await;
        let second = with_trader_token(&desk, json!({ "name": "second" })).await;
        for (caller, status) in [(&desk, 403), (&limited, 403), (&outsider, 404)] {
            assert_eq!(approve(caller, &id, "").await["status"], status);
        }
        desk.post_ok("instructions/L-2/amend", json!({ "deliver": "70.00 USD" })).await;
        assert_eq!(
            approve(&second, &id, &format!("digest={}", waiting["digest"].as_str().unwrap())).await["status"],
            400
        );
        assert_eq!(desk.free_balances("alice").await, ["900.00 USD"]);
        second.get(&format!("files/{id}")).await;
        assert_eq!(approve(&second, &id, "").await["approved"], 2);
        assert_eq!(approve(&second, &id, "").await["approved"], 0);
        assert_eq!(line_results(&desk, "", &split).await, ["settled"; 3]);
        assert_eq!(desk.free_balances("alice").await, ["770.00 USD"]);
    });
}

#[test]
fn proposals_and_amendments_cannot_bypass_file_approval() {
    with_desk(async |desk, _, _| {
        let mut terms = Vec::new();
        for reference in ["O-1", "O-2"] {
            let offer = json!({ "action": "propose", "party": "bob", "counterparty": "alice", "deliver": "1 BOND", "receive": "60 USD" });
            terms
                .push(desk.settle(with_fields(&pay(reference, ""), offer)).await["terms"].as_str().unwrap().to_owned());
        }
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        let header = "action,reference,party,counterparty,deliver,receive,terms\n";
        let proposals =
            format!("{header}propose,P-1,alice,bob,60.00 USD,1 BOND,\npropose,P-2,alice,bob,60.00 USD,1 BOND,\n");
        let acceptances = format!("{header}accept,A-1,alice,,,,{}\naccept,A-2,alice,,,,{}\n", terms[0], terms[1]);
        for file in [proposals, acceptances] {
            assert_eq!(strings_at(&line_reports(&desk, "", &file).await, "/problem/name"), ["Forbidden"; 2]);
        }
        assert_eq!(
            line_results(&desk, QUEUE_QUERY, &payments_csv(&[("A", "1.00", "hold"), ("B", "1.00", "hold")])).await,
            ["on hold"; 2]
        );
        let raised = payments_csv(&[("A", "60.00", "amended"), ("B", "60.00", "amended")]);
        assert_eq!(line_results(&desk, QUEUE_QUERY, &raised).await, ["awaiting approval"; 2]);
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        let second = with_trader_token(&desk, json!({ "name": "second" })).await;
        assert_eq!(approve(&second, &newest_file_id(&desk).await, "").await["approved"], 2);
        assert_eq!(
            line_results(&desk, QUEUE_QUERY, &payments_csv(&[("A", "60.00", ""), ("B", "60.00", "")])).await,
            ["settled"; 2]
        );
    });
}

#[test]
fn a_file_queued_in_the_web_ui_is_approved_by_another_user() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        let post = async |desk: &TestDesk, path: &str, form: &str| {
            let cookie = web_ui::session_cookie(desk, &desk.token).await;
            web_ui::request_ui(desk, path, &[("cookie", &cookie)], Some(form)).await
        };
        let until = async |path: &str, expected: &str| loop {
            let shown = fetch_ui_body(&desk, path).await;
            if shown.contains(expected) {
                return shown;
            }
            assert!(shown.contains("data-updates"), "{shown}");
            tokio::task::yield_now().await;
        };
        let dropped =
            post(&desk, "/files?name=day.csv", &payments_csv(&[("A", "600.00", ""), ("B", "700.00", "")])).await;
        let path = dropped.headers()["location"].to_str().unwrap().to_owned();
        let checked = until(&path, "checked, not settled").await;
        assert!(
            ["Each line is queued", "someone else approves", "short by "].iter().all(|it| checked.contains(it)),
            "{checked}"
        );
        post(&desk, &path, "action=settle").await;
        until(&path, "Review for approval").await;
        let (approval, second) =
            (format!("{path}/approve"), with_trader_token(&desk, json!({ "name": "second" })).await);
        assert!(!fetch_ui_body(&desk, &approval).await.contains("Approve the whole file"));
        assert!(fetch_ui_body(&second, "/files").await.contains(&approval));
        let shown = fetch_ui_body(&second, &approval).await;
        let digest = &shown.split_once("name=\"digest\" value=\"").unwrap().1[..64];
        assert_eq!(post(&desk, &approval, &format!("digest={digest}")).await.status(), 403);
        assert_eq!(post(&second, &approval, &format!("digest={digest}")).await.status(), 303);
        desk.wait_for_state("A", "settled").await;
        desk.wait_for_state("B", "lacking_funds").await;
    });
}

#[test]
fn an_amending_row_does_not_release_a_hold() {
    with_desk(async |desk, _, _| {
        for row in [("A", "1.00", "on hold"), ("A", "2.00", "amended")] {
            submit_file(&desk, QUEUE_QUERY, &[], &payments_csv(&[row])).await;
        }
        let queued = desk.get("instructions/A").await;
        assert_eq!([&queued["state"], &queued["deliver"]], ["on_hold", "2.00 USD"]);
    });
}

#[test]
fn an_amendment_preserves_fields_set_by_other_rows_of_its_file() {
    with_desk(async |desk, _, _| {
        let header = "reference,payer,payee,amount,currency,status,settlement date,priority\n";
        desk.post_ok("settings", json!({ "time_zone": "Etc/GMT-14" })).await;
        let later = desk.get("day").await["date"].as_str().unwrap().to_owned();
        desk.post_ok("settings", json!({ "time_zone": "Etc/GMT+12" })).await;
        let file = format!(
            "{header}A,alice,bob,1.00,USD,,{later},1\nA,alice,bob,2.00,USD,amended,,2\nA,alice,bob,3.00,USD,amended,,\n\
             B,alice,bob,1.00,USD,on hold,,\nB,alice,bob,2.00,USD,amended,,\n\
             C,alice,bob,1.00,USD,amended,,\nC,alice,bob,2.00,USD,amended,,\n"
        );
        for amount in ["3.00 USD", "4.00 USD"] {
            let expected = ["not due", "not due", "not due", "on hold", "on hold", "307", "307"];
            assert_eq!(line_results(&desk, QUEUE_QUERY, &file).await, expected);
            let queued = desk.get("instructions/A").await;
            assert_eq!(
                json!([queued["deliver"], queued["settlement_date"], queued["priority"]]),
                json!([amount, later, 2])
            );
            // Resubmitting the file must not undo this amendment.
            desk.post_ok("instructions/A/amend", json!({ "deliver": "4.00 USD" })).await;
        }
        assert_eq!(desk.get("instructions/B").await["deliver"], "2.00 USD");
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
    });
}

#[test]
fn a_hold_or_cancellation_withdraws_another_desks_proposal_with_the_same_reference() {
    for (held, other, party, reference) in
        [(HELD_SELLER_MESSAGE, BUYER_MESSAGE, "firma", "HS-1"), (BUYER_MESSAGE, SELLER_MESSAGE, "firmb", "HB-1")]
    {
        for (change, state) in [("cancel", "cancelled"), ("hold", "on_hold")] {
            with_market(async |desk, ledger, directory| {
                let (second, before) =
                    (single_party_desk(ledger, directory, party).await, desk.free_balances(party).await);
                status_codes(&desk, held).await;
                let plain = if party == "firma" { SELLER_MESSAGE } else { BUYER_MESSAGE };
                if party == "firma" {
                    assert_eq!(line_results(&second, "", &backdate(plain)).await, ["419"]);
                    desk.change_instruction(&format!("{reference}/release")).await;
                }
                assert_eq!(line_results(&second, "", &backdate(plain)).await, ["open"]);
                assert_eq!(desk.change_instruction(&format!("{reference}/{change}")).await["state"], state);
                assert_eq!(desk.free_balances(party).await, before);
                let counterparty =
                    single_party_desk(ledger, directory, if party == "firma" { "firmb" } else { "firma" }).await;
                assert_ne!(line_results(&counterparty, "", &backdate(other)).await, ["settled"]);
                if change == "hold" {
                    desk.change_instruction(&format!("{reference}/release")).await;
                    let ended = desk.wait_for_state(reference, "on_hold").await;
                    assert!(ended["reason"].as_str().unwrap().contains("a proposal that has ended"), "{ended}");
                }
                assert_eq!(desk.free_balances(party).await, before);
            });
        }
    }
}

#[test]
fn a_cancelled_instruction_does_not_hide_a_later_payment_under_its_reference() {
    with_desk(async |desk, ledger, directory| {
        line_results(&desk, QUEUE_QUERY, &payments_csv(&[("A", "3.00", "on hold")])).await;
        assert_eq!(desk.change_instruction("A/cancel").await["reason"], "admin has cancelled it");
        pay_by_wallet(ledger, directory, "A", 300).await;
        let transaction = desk.settle(pay("A", "3.00 USD")).await["transaction"].clone();
        let reason = desk.change_instruction("A/cancel").await["reason"].to_string();
        assert!(reason.contains(&format!("settled in transaction {}", transaction.as_str().unwrap())), "{reason}");
        for query in [QUEUE_QUERY, ""] {
            assert_eq!(line_results(&desk, query, &payments_csv(&[("A", "3.00", "")])).await, ["settled"]);
            assert_eq!(line_results(&desk, query, &payments_csv(&[("A", "3.00", "cancelled")])).await, ["419"]);
        }
        assert_eq!(desk.free_balances("alice").await, ["997.00 USD"]);
    });
}

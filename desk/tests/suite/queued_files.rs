//! Tests of queued files, whose lines wait, match, are changed by later files, and need approval if their totals are
//! large.

use client::testkit::LocalLedger;
use serde_json::{Value, json};

use crate::files::{firm, reports, results, text};
use crate::fixture::{TestDesk, answer, changed, pay, pay_by_wallet, run_process, texts, with_desk};
use crate::messages::{dated, with_market};
use crate::results::screen;
use crate::web_ui;

const QUEUE_QUERY: &str = "keep=true";
const PAYMENTS_HEADER: &str = "reference,payer,payee,amount,currency,status,settlement date\n";
const SELLER_MESSAGE: &str = include_str!("../cases/hold-1-seller.xml");
const HELD_SELLER_MESSAGE: &str = include_str!("../cases/hold-2-seller-holds.xml");
const BUYER_MESSAGE: &str = include_str!("../cases/hold-3-buyer.xml");
const CANCELLATION_FILE: &str = include_str!("../cases/cancel-ignored.xml");

/// Builds a file of Alice's payments to Bob from `(reference, amount, status)` rows.
fn payments(rows: &[(&str, &str, &str)]) -> String {
    let rows = rows.iter().map(|(reference, amount, status)| format!("{reference},alice,bob,{amount},USD,{status},\n"));
    PAYMENTS_HEADER.to_owned() + &rows.collect::<String>()
}

/// Queues an ISO 20022 file. Returns `settled` for each confirmed message, and otherwise its match status and reason
/// codes.
async fn codes(desk: &TestDesk, file: &str) -> Vec<String> {
    let answer = text(desk, QUEUE_QUERY, &[], &dated(file)).await;
    let codes = |message: &str| {
        let matched = message.contains("<Mtchd>").then_some("matched");
        let settled = message.contains("<SctiesSttlmTxConf>").then_some("settled");
        let codes = message.split("<Cd><Cd>").skip(1).map(|rest| &rest[..4]);
        settled.into_iter().chain(matched).chain(codes).collect::<Vec<_>>().join(" ")
    };
    answer.split("<Document ").skip(1).map(codes).collect()
}

async fn fund(desk: &TestDesk, amount: &str) {
    desk.settle(json!({ "action": "issue", "reference": amount, "party": "alice", "deliver": amount })).await;
}

async fn token(desk: &TestDesk, token: Value) -> TestDesk {
    desk.as_token(&desk.post_ok("tokens", changed(&json!({ "rights": ["see", "settle"] }), token)).await["secret"])
}

async fn newest_file(desk: &TestDesk) -> String {
    desk.get("files").await["files"][0]["id"].as_str().unwrap().to_owned()
}

async fn approve(desk: &TestDesk, id: &str, query: &str) -> Value {
    answer(desk.send("POST", &format!("files/{id}/approve?{query}"), &[], ()).await).await
}

#[test]
fn a_line_dated_later_outlives_a_restart_and_settles_on_its_day() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    // the dates of these two zones always differ
    let move_to = async |desk: &TestDesk, zone: &str| {
        desk.post_ok("settings", json!({ "time_zone": zone })).await;
        desk.get("day").await["date"].as_str().unwrap().to_owned()
    };
    let file = run_process(async {
        let desk = TestDesk::funded(&ledger, folder.path()).await;
        let later = move_to(&desk, "Etc/GMT-14").await;
        move_to(&desk, "Etc/GMT+12").await;
        let file = format!(
            "reference,buyer,seller,quantity,security,amount,currency,settlement date\nT-1,alice,bob,5,BOND,100.00,USD,{later}\n"
        );
        let preview = reports(&desk, "keep=true&dry_run=true", &file).await;
        assert!(
            preview[0]["understood"].as_str().unwrap().contains(&format!("can settle from {later}")),
            "{preview}"
        );
        assert_eq!(preview[0]["sums"][1]["delivers"], "100.00 USD");
        assert_eq!(desk.get("instructions").await["instructions"], json!([]));
        let answered = text(&desk, QUEUE_QUERY, &[], &file).await;
        assert!(
            answered.contains(&format!("{later},not due,,")) && answered.contains("the instruction is due on"),
            "{answered}"
        );
        assert_eq!(results(&desk, QUEUE_QUERY, &answered).await, ["not due"]);
        file
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, folder.path(), "first").await;
        move_to(&desk, "Etc/GMT-14").await;
        let transaction = desk.until_state("T-1", "settled").await["settlement"]["transaction"].clone();
        for query in [QUEUE_QUERY, ""] {
            let again = reports(&desk, query, &file).await;
            assert_eq!(
                (&again[0]["status"], &again[0]["settlement"]["transaction"]),
                (&json!("settled"), &transaction)
            );
        }
        assert_eq!(desk.free("alice").await, ["5 BOND", "900.00 USD"]);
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
            assert_eq!(results(&desk, QUEUE_QUERY, file).await, ["settled", "settled", "settled", "lacking funds"]);
        }
        assert_eq!(desk.free("dave").await, ["10.00 USD"]);
        let first = desk.get("files").await["files"][1]["id"].clone();
        let stored = desk.get(&format!("files/{}", first.as_str().unwrap())).await;
        assert_eq!(stored["instructions"]["states"], json!({ "lacking_funds": 1, "settled": 3 }));
        assert_eq!(desk.get("failures").await["failures"], json!([]));
    });
}

#[test]
fn a_circle_is_answered_when_netting_has_settled_it() {
    with_desk(async |desk, _, _| {
        for name in ["carol", "dave"] {
            desk.post_ok("parties", json!({ "name": name })).await;
        }
        let file = "ref,from,to,amount\nC-1,bob,carol,10.00 USD\nC-2,carol,dave,10.00 USD\nC-3,dave,bob,10.00 USD\n";
        let circle = reports(&desk, QUEUE_QUERY, file).await;
        assert_eq!(texts(&circle, "/status"), ["settled"; 3]);
        assert_eq!(circle[0]["instruction"]["settlement"]["netted"], true);
        assert_eq!(circle[0]["settlement"]["transaction"], circle[2]["settlement"]["transaction"]);
    });
}

#[test]
fn priority_decides_among_the_lines_and_is_only_read_if_they_are_kept() {
    with_desk(async |desk, _, _| {
        let file = "ref,from,to,amount,priority,last day\nA,alice,bob,600.00 USD,,\nB,alice,bob,600.00 USD,1,2030-01-31\nC,alice,bob,1.00 USD,high,\n";
        let kept = reports(&desk, QUEUE_QUERY, file).await;
        assert_eq!(texts(&kept, "/status"), ["lacking funds", "settled", "failed"]);
        assert_eq!(kept[1]["instruction"]["last_day"], "2030-01-31");
        let plain = reports(&desk, "dry_run=true", "ref,from,to,amount,priority\nD,alice,bob,1.00 USD,high\n").await;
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
        assert_eq!(results(&desk, QUEUE_QUERY, &format!("{header}{bought}")).await, ["unmatched"]);
        // Without `keep` the row would act for both parties, but it is already queued as one side of the trade.
        assert_eq!(results(&desk, "", &format!("{header}{bought}")).await, ["unmatched"]);
        let near =
            reports(&desk, QUEUE_QUERY, &format!("{header}{}", sold.replace("B-9", "B-8").replace("100.00", "101.00")))
                .await;
        assert!(
            near[0]["understood"].as_str().unwrap().contains("\"A-1\" has cash 100.00 USD, not 101.00 USD"),
            "{near}"
        );
        assert_eq!(results(&desk, QUEUE_QUERY, &format!("{header}{bought}{sold}")).await, ["settled", "settled"]);
        assert_eq!(desk.free("alice").await, ["5 BOND", "900.00 USD"]);
    });
}

#[test]
fn messages_match_under_their_own_references_or_are_told_what_differs() {
    with_market(async |desk, _, _| {
        for _ in 0..2 {
            assert_eq!(codes(&desk, include_str!("../cases/own-txids-never-match.xml")).await, ["settled", "settled"]);
        }
        assert!(desk.free("alice").await.contains(&"4000.00 EUR".to_owned()));
        let split = include_str!("../cases/split-delivery-common-id.xml");
        let bought = BUYER_MESSAGE.replace("firmb", "alice").replace("firma", "bob").replace("HOLD-1", "BLOCK-9");
        assert_eq!(codes(&desk, &format!("{split}{bought}")).await, ["settled", "CMIS", "settled"]);
        assert_eq!(codes(&desk, &format!("{}{split}", bought.replace("HB-1", "HB-2"))).await, ["settled"; 3]);
        assert_eq!(codes(&desk, include_str!("../cases/both-sides-disagree.xml")).await, ["DMON", "DMON"]);
        assert_eq!(codes(&desk, CANCELLATION_FILE).await, ["CANI", "CANI"]);
    });
}

#[test]
fn a_message_holds_releases_and_cancels_its_instruction() {
    with_market(async |desk, _, _| {
        assert_eq!(codes(&desk, SELLER_MESSAGE).await, ["CMIS"]);
        assert_eq!(desk.get("instructions/HS-1").await["common_reference"], "HOLD-1");
        assert_eq!(codes(&desk, HELD_SELLER_MESSAGE).await, ["CMIS PREA"]);
        assert_eq!(codes(&desk, BUYER_MESSAGE).await, ["matched PRCY"]);
        assert_eq!(codes(&desk, HELD_SELLER_MESSAGE).await, ["matched PREA"]);
        assert_eq!(codes(&desk, SELLER_MESSAGE).await, ["settled"]);
        assert_eq!(codes(&desk, BUYER_MESSAGE).await, ["settled"]);
        assert_eq!(codes(&desk, HELD_SELLER_MESSAGE).await, ["settled"]);

        let large = |message: &str| {
            message.replace("<TxId>", "<TxId>L").replace("HOLD-1", "L").replace("<Unit>10<", "<Unit>500<")
        };
        assert_eq!(
            codes(&desk, &format!("<Messages>{}{}</Messages>", large(SELLER_MESSAGE), large(BUYER_MESSAGE))).await,
            ["matched LACK", "matched CLAC"]
        );
        let cancellation = |id: &str| crate::messages::cancellation(id, "firma");
        assert_eq!(codes(&desk, &cancellation("LHS-1")).await, ["CANI"]);
        assert_eq!(codes(&desk, &large(SELLER_MESSAGE)).await, ["CANI"]);
        assert_eq!(codes(&desk, &large(BUYER_MESSAGE)).await, ["CMIS"]);
        assert_eq!(codes(&desk, &format!("{SELLER_MESSAGE}{}", cancellation("HS-1"))).await[0], "settled");
        let late = text(&desk, QUEUE_QUERY, &[], &cancellation("HS-1")).await;
        assert!(late.contains("<Id>DSET</Id>") && late.contains("cannot be cancelled"), "{late}");
    });
}

#[test]
fn messages_at_two_desks_settle_and_are_both_confirmed() {
    with_market(async |_, ledger, folder| {
        let (firma, firmb) = (firm(ledger, folder, "firma").await, firm(ledger, folder, "firmb").await);
        assert_eq!(codes(&firma, SELLER_MESSAGE).await, ["CMIS"]);
        codes(&firmb, BUYER_MESSAGE).await;
        firma.until_state("HS-1", "settled").await;
        let confirmed = text(&firma, QUEUE_QUERY, &[], &dated(SELLER_MESSAGE)).await;
        let transaction = firma.get("instructions/HS-1").await["settlement"]["transaction"].clone();
        assert!(confirmed.contains("sese.025") && confirmed.contains(transaction.as_str().unwrap()), "{confirmed}");
        assert_eq!(codes(&firmb, BUYER_MESSAGE).await, ["settled"]);
    });
}

#[test]
fn rows_amend_and_cancel_and_a_file_that_comes_again_undoes_nothing() {
    with_desk(async |desk, _, _| {
        let first = payments(&[("A", "5000.00", ""), ("B", "6000.00", ""), ("C", "7000.00", "")]);
        assert_eq!(results(&desk, QUEUE_QUERY, &first).await, ["lacking funds"; 3]);
        assert_eq!(results(&desk, QUEUE_QUERY, &payments(&[("A", "4000.00", "")])).await, ["419"]);
        let second = payments(&[("A", "4000.00", "amended"), ("B", "6000.00", "cancelled"), ("D", "1.00", "amended")]);
        let preview = reports(&desk, "keep=true&dry_run=true", &second).await;
        assert!(preview[0]["understood"].as_str().unwrap().contains("would be amended"), "{preview}");
        assert_eq!(desk.get("instructions/B").await["state"], "lacking_funds");
        for _ in 0..2 {
            assert_eq!(results(&desk, QUEUE_QUERY, &second).await, ["lacking funds", "cancelled", "307"]);
        }
        assert_eq!(desk.get("instructions/A").await["version"], 2);
        desk.change("C/hold").await;
        desk.post_ok("instructions/A/amend", json!({ "deliver": "3000.00 USD" })).await;
        for query in [QUEUE_QUERY, ""] {
            assert_eq!(results(&desk, query, &first).await, ["lacking funds", "cancelled", "on hold"]);
        }
        assert_eq!(results(&desk, QUEUE_QUERY, &second).await[0], "419");
        fund(&desk, "20000 USD").await;
        desk.until_state("A", "settled").await;
        assert_eq!(desk.free("alice").await, ["18000.00 USD"]);
        // A cancellation in an immediately executed file also stops a queued instruction.
        assert_eq!(results(&desk, "", &payments(&[("C", "7000.00", "cancelled")])).await, ["cancelled"]);
    });
}

#[test]
fn what_a_later_line_stops_or_amends_never_settles_as_it_was() {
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
            let results = results(&desk, QUEUE_QUERY, &payments(&rows)).await;
            for ends in [&results[..4], &results[results.len() - 4..]] {
                assert_eq!(ends, ["cancelled", "on hold", "settled", "419"]);
            }
        }
        assert_eq!(desk.free("alice").await, ["984.00 USD"]);
    });
}

#[test]
fn what_was_sent_without_keeping_settles_once_and_its_failure_ends_when_it_is_kept() {
    with_desk(async |desk, _, _| {
        let file = payments(&[("A", "10.00", ""), ("B", "5000.00", "")]);
        assert_eq!(results(&desk, "", &file).await, ["settled", "400"]);
        assert_eq!(results(&desk, QUEUE_QUERY, &file).await, ["settled", "lacking funds"]);
        assert_eq!(desk.get("failures").await["failures"], json!([]));
        assert_eq!(desk.free("alice").await, ["990.00 USD"]);
        assert_eq!(answer(desk.send("POST", "files?keep=", &[], file).await).await["status"], 400);
    });
}

#[test]
fn a_token_changes_and_sees_only_the_instructions_of_its_parties() {
    with_desk(async |desk, _, _| {
        results(&desk, QUEUE_QUERY, &payments(&[("Kept", "5000.00", "")])).await;
        let bob = token(&desk, json!({ "name": "bob", "parties": ["bob"], "confined": true })).await;
        for (amount, status) in
            [("5000.00", "cancelled"), ("unreadable", "cancelled"), ("1.00", "amended"), ("5000.00", "")]
        {
            let [kept, unknown] = [payments(&[("Kept", amount, status)]), payments(&[("Else", amount, status)])];
            let (kept, unknown) = (reports(&bob, QUEUE_QUERY, &kept).await, reports(&bob, QUEUE_QUERY, &unknown).await);
            assert_eq!(kept.to_string().replace("Kept", "Else"), unknown.to_string());
        }
        let kept = desk.get("instructions/Kept").await;
        assert_eq!((&kept["state"], &kept["version"]), (&json!("lacking_funds"), &json!(1)));
    });
}

#[test]
fn a_file_whose_sums_are_large_waits_for_another_token() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        assert_eq!(results(&desk, "", &payments(&[("S-1", "50.00", ""), ("S-2", "50.00", "")])).await, ["settled"; 2]);
        assert_eq!(desk.get("instructions").await["instructions"], json!([]));
        let split = payments(&[("L-1", "60.00", ""), ("L-2", "60.00", ""), ("S-1", "50.00", "")]);
        assert_eq!(results(&desk, "", &split).await, ["awaiting approval", "awaiting approval", "settled"]);
        let id = newest_file(&desk).await;
        assert_eq!(results(&desk, "", &payments(&[("L-1", "60.00", "")])).await, ["awaiting approval"]);
        let waiting = desk.get(&format!("files/{id}")).await["instructions"]["approval"].clone();
        assert_eq!(waiting["delivers"], json!([{ "party": "alice", "amount": "120.00 USD" }]));

        let limited = token(&desk, json!({ "name": "limited", "limits": ["59.00 USD"] })).await;
        let outsider = token(&desk, json!({ "name": "bob", "parties": ["bob"], "confined": true })).await;
        let second = token(&desk, json!({ "name": "second" })).await;
        for (caller, status) in [(&desk, 403), (&limited, 403), (&outsider, 404)] {
            assert_eq!(approve(caller, &id, "").await["status"], status);
        }
        desk.post_ok("instructions/L-2/amend", json!({ "deliver": "70.00 USD" })).await;
        assert_eq!(
            approve(&second, &id, &format!("digest={}", waiting["digest"].as_str().unwrap())).await["status"],
            400
        );
        assert_eq!(desk.free("alice").await, ["900.00 USD"]);
        second.get(&format!("files/{id}")).await;
        assert_eq!(approve(&second, &id, "").await["approved"], 2);
        assert_eq!(approve(&second, &id, "").await["approved"], 0);
        assert_eq!(results(&desk, "", &split).await, ["settled"; 3]);
        assert_eq!(desk.free("alice").await, ["770.00 USD"]);
    });
}

#[test]
fn neither_proposals_nor_amendments_carry_a_large_sum_past_the_approval() {
    with_desk(async |desk, _, _| {
        let mut terms = Vec::new();
        for reference in ["O-1", "O-2"] {
            let offer = json!({ "action": "propose", "party": "bob", "counterparty": "alice", "deliver": "1 BOND", "receive": "60 USD" });
            terms.push(desk.settle(changed(&pay(reference, ""), offer)).await["terms"].as_str().unwrap().to_owned());
        }
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        let header = "action,reference,party,counterparty,deliver,receive,terms\n";
        let proposals =
            format!("{header}propose,P-1,alice,bob,60.00 USD,1 BOND,\npropose,P-2,alice,bob,60.00 USD,1 BOND,\n");
        let acceptances = format!("{header}accept,A-1,alice,,,,{}\naccept,A-2,alice,,,,{}\n", terms[0], terms[1]);
        for file in [proposals, acceptances] {
            assert_eq!(texts(&reports(&desk, "", &file).await, "/problem/name"), ["Forbidden"; 2]);
        }
        assert_eq!(
            results(&desk, QUEUE_QUERY, &payments(&[("A", "1.00", "hold"), ("B", "1.00", "hold")])).await,
            ["on hold"; 2]
        );
        let raised = payments(&[("A", "60.00", "amended"), ("B", "60.00", "amended")]);
        assert_eq!(results(&desk, QUEUE_QUERY, &raised).await, ["awaiting approval"; 2]);
        assert_eq!(desk.free("alice").await, ["1000.00 USD"]);
        let second = token(&desk, json!({ "name": "second" })).await;
        assert_eq!(approve(&second, &newest_file(&desk).await, "").await["approved"], 2);
        assert_eq!(
            results(&desk, QUEUE_QUERY, &payments(&[("A", "60.00", ""), ("B", "60.00", "")])).await,
            ["settled"; 2]
        );
    });
}

#[test]
fn the_page_keeps_a_file_and_another_person_approves_it_with_one_button() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "approval_above": ["100.00 USD"] })).await;
        let post = async |desk: &TestDesk, path: &str, form: &str| {
            let cookie = web_ui::cookie(desk, &desk.token).await;
            web_ui::visit(desk, path, &[("cookie", &cookie)], Some(form)).await
        };
        let until = async |path: &str, wanted: &str| loop {
            let shown = screen(&desk, path).await;
            if shown.contains(wanted) {
                return shown;
            }
            assert!(shown.contains("data-updates"), "{shown}");
            tokio::task::yield_now().await;
        };
        let dropped = post(&desk, "/files?name=day.csv", &payments(&[("A", "600.00", ""), ("B", "700.00", "")])).await;
        let path = dropped.headers()["location"].to_str().unwrap().to_owned();
        let checked = until(&path, "checked, not settled").await;
        assert!(
            ["Each line is queued", "someone else approves", "short by "].iter().all(|it| checked.contains(it)),
            "{checked}"
        );
        post(&desk, &path, "action=settle").await;
        until(&path, "Review for approval").await;
        let (approval, second) = (format!("{path}/approve"), token(&desk, json!({ "name": "second" })).await);
        assert!(!screen(&desk, &approval).await.contains("Approve the whole file"));
        assert!(screen(&second, "/files").await.contains(&approval));
        let shown = screen(&second, &approval).await;
        let digest = &shown.split_once("name=\"digest\" value=\"").unwrap().1[..64];
        assert_eq!(post(&desk, &approval, &format!("digest={digest}")).await.status(), 403);
        assert_eq!(post(&second, &approval, &format!("digest={digest}")).await.status(), 303);
        desk.until_state("A", "settled").await;
        desk.until_state("B", "lacking_funds").await;
    });
}

#[test]
fn a_row_that_amends_leaves_a_hold() {
    with_desk(async |desk, _, _| {
        for row in [("A", "1.00", "on hold"), ("A", "2.00", "amended")] {
            text(&desk, QUEUE_QUERY, &[], &payments(&[row])).await;
        }
        let kept = desk.get("instructions/A").await;
        assert_eq!([&kept["state"], &kept["deliver"]], ["on_hold", "2.00 USD"]);
    });
}

#[test]
fn an_amendment_keeps_what_the_other_rows_of_its_file_state() {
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
            assert_eq!(results(&desk, QUEUE_QUERY, &file).await, expected);
            let kept = desk.get("instructions/A").await;
            assert_eq!(json!([kept["deliver"], kept["settlement_date"], kept["priority"]]), json!([amount, later, 2]));
            // Resubmitting the file must not undo this amendment.
            desk.post_ok("instructions/A/amend", json!({ "deliver": "4.00 USD" })).await;
        }
        assert_eq!(desk.get("instructions/B").await["deliver"], "2.00 USD");
        assert_eq!(desk.free("alice").await, ["1000.00 USD"]);
    });
}

#[test]
fn a_stop_withdraws_what_another_desk_has_proposed_under_the_reference() {
    for (held, other, party, reference) in
        [(HELD_SELLER_MESSAGE, BUYER_MESSAGE, "firma", "HS-1"), (BUYER_MESSAGE, SELLER_MESSAGE, "firmb", "HB-1")]
    {
        for (change, state) in [("cancel", "cancelled"), ("hold", "on_hold")] {
            with_market(async |desk, ledger, folder| {
                let (second, before) = (firm(ledger, folder, party).await, desk.free(party).await);
                codes(&desk, held).await;
                let plain = if party == "firma" { SELLER_MESSAGE } else { BUYER_MESSAGE };
                if party == "firma" {
                    assert_eq!(results(&second, "", &dated(plain)).await, ["419"]);
                    desk.change(&format!("{reference}/release")).await;
                }
                assert_eq!(results(&second, "", &dated(plain)).await, ["open"]);
                assert_eq!(desk.change(&format!("{reference}/{change}")).await["state"], state);
                assert_eq!(desk.free(party).await, before);
                let counterparty = firm(ledger, folder, if party == "firma" { "firmb" } else { "firma" }).await;
                assert_ne!(results(&counterparty, "", &dated(other)).await, ["settled"]);
                if change == "hold" {
                    desk.change(&format!("{reference}/release")).await;
                    let ended = desk.until_state(reference, "on_hold").await;
                    assert!(ended["reason"].as_str().unwrap().contains("a proposal that has ended"), "{ended}");
                }
                assert_eq!(desk.free(party).await, before);
            });
        }
    }
}

#[test]
fn a_cancelled_instruction_does_not_hide_a_later_payment_under_its_reference() {
    with_desk(async |desk, ledger, folder| {
        results(&desk, QUEUE_QUERY, &payments(&[("A", "3.00", "on hold")])).await;
        assert_eq!(desk.change("A/cancel").await["reason"], "admin has cancelled it");
        pay_by_wallet(ledger, folder, "A", 300).await;
        let transaction = desk.settle(pay("A", "3.00 USD")).await["transaction"].clone();
        let reason = desk.change("A/cancel").await["reason"].to_string();
        assert!(reason.contains(&format!("settled in transaction {}", transaction.as_str().unwrap())), "{reason}");
        for query in [QUEUE_QUERY, ""] {
            assert_eq!(results(&desk, query, &payments(&[("A", "3.00", "")])).await, ["settled"]);
            assert_eq!(results(&desk, query, &payments(&[("A", "3.00", "cancelled")])).await, ["419"]);
        }
        assert_eq!(desk.free("alice").await, ["997.00 USD"]);
    });
}

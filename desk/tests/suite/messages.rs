//! Tests of ISO 20022 messages. Each instruction settles at most once, each confirmation has a delivery, and unsettled
//! instructions get a reason code.

use std::path::Path;

use client::testkit::LocalLedger;
use serde_json::json;

use crate::files::{line_reports, line_results, single_party_desk, submit_file};
use crate::fixture::{TestDesk, with_desk};

const SELLER_MESSAGE: &str = include_str!("../cases/hold-1-seller.xml");
const BUYER_MESSAGE: &str = include_str!("../cases/hold-3-buyer.xml");
const CANCELLATION_FILE: &str = include_str!("../cases/cancel-ignored.xml");
const ISIN: &str = "DE0001102580";

/// Runs a test in which the parties `bob` and `firma` each own 100 units of the test security, and `alice` and `firmb`
/// each own 5000.00 EUR.
pub(crate) fn with_market(test: impl AsyncFnOnce(TestDesk, &LocalLedger, &Path)) {
    with_desk(async |desk, ledger, directory| {
        let mut addresses = String::new();
        for name in ["firma", "firmb"] {
            desk.post_ok("parties", json!({ "name": name })).await;
        }
        for (symbol, decimals, amount, holders) in
            [(ISIN, 0, "100", ["bob", "firma"]), ("EUR", 2, "5000.00", ["alice", "firmb"])]
        {
            desk.post_ok("assets", json!({ "issuer": "bob", "symbol": symbol, "name": symbol, "decimals": decimals }))
                .await;
            for to in holders {
                let (reference, deliver) = (format!("for {to}"), format!("{amount} {symbol}"));
                desk.settle(json!({ "action": "issue", "reference": reference, "party": "bob", "counterparty": to, "deliver": deliver })).await;
            }
        }
        for party in desk.get("parties").await.as_array().unwrap() {
            addresses += &format!("{} = {}\n", party["name"], party["address"]);
        }
        let book = format!(
            "[parties]\n{addresses}[assets]\nUSD = \"alice\"\nBOND = \"bob\"\nEUR = \"bob\"\n{ISIN} = \"bob\"\n"
        );
        std::fs::write(directory.join("address-book.toml"), book).unwrap();
        test(desk, ledger, directory).await;
    });
}

/// Moves a file's date to before the start of every test ledger, so that its instructions are due.
pub(crate) fn backdate(file: &str) -> String {
    file.replace("2026-12-23", "2025-11-17")
}

/// Submits an ISO 20022 file. Returns `settled` for each confirmed message, and otherwise its reason codes.
async fn status_codes(desk: &TestDesk, file: &str) -> Vec<String> {
    let response = submit_file(desk, "party=alice", &[], &backdate(file)).await;
    let codes = |message: &str| match message.contains("<SctiesSttlmTxConf>") {
        true if message.contains(&format!("<ISIN>{ISIN}<")) => "settled".to_owned(),
        true => message.to_owned(),
        false => message.split("<Cd><Cd>").skip(1).map(|rest| &rest[..4]).collect::<Vec<_>>().join(" "),
    };
    response.split("<Document ").skip(1).map(codes).collect()
}

async fn free_security_balance(desk: &TestDesk, party: &str) -> u32 {
    let free = desk.free_balances(party).await;
    free.iter().find_map(|amount| amount.strip_suffix(ISIN)).map_or(0, |number| number.trim().parse().unwrap())
}

fn free_of_payment(message: &str) -> String {
    let lines = message.lines().filter(|line| !line.starts_with("<SttlmAmt>"));
    lines.collect::<String>().replace("APMT", "FREE")
}

pub(crate) fn cancellation_message(instruction: &str, party: &str) -> String {
    let owner =
        format!("</AcctOwnrTxId><AcctOwnr><Id><PrtryId><Id>{party}</Id><Issr>TEST</Issr></PrtryId></Id></AcctOwnr>");
    let message = CANCELLATION_FILE.lines().find(|line| line.contains("sese.020")).unwrap();
    message.replace("CN-1", instruction).replace("</AcctOwnrTxId>", &owner)
}

#[test]
fn a_held_instruction_cannot_be_settled_until_it_is_released() {
    with_market(async |_, ledger, directory| {
        let (firma, firmb) = (
            single_party_desk(ledger, directory, "firma").await,
            single_party_desk(ledger, directory, "firmb").await,
        );
        let held = include_str!("../cases/hold-2-seller-holds.xml");
        assert_eq!(status_codes(&firma, SELLER_MESSAGE).await, ["CMIS"]);
        assert_eq!(status_codes(&firma, held).await, ["PREA"]);
        assert_eq!(status_codes(&firmb, BUYER_MESSAGE).await, ["CMIS"]);
        assert_eq!(status_codes(&firma, held).await, ["PREA"]);
        assert_eq!(free_security_balance(&firma, "firma").await, 100);
        for (desk, file) in
            [(&firma, SELLER_MESSAGE), (&firmb, BUYER_MESSAGE), (&firma, SELLER_MESSAGE), (&firma, held)]
        {
            assert_eq!(status_codes(desk, file).await, ["settled"]);
        }
        assert_eq!(free_security_balance(&firma, "firma").await, 90);
    });
}

#[test]
fn each_instruction_of_a_split_trade_settles_as_a_separate_delivery() {
    with_market(async |desk, _, _| {
        let split = include_str!("../cases/split-delivery-common-id.xml");
        assert_eq!(status_codes(&desk, split).await, ["CMIS"; 2]);
        assert_eq!(free_security_balance(&desk, "alice").await, 0);
        let bought = BUYER_MESSAGE.replace("firmb", "alice").replace("firma", "bob").replace("HOLD-1", "BLOCK-9");
        assert_eq!(status_codes(&desk, &bought).await, ["settled"]);
        assert_eq!(status_codes(&desk, split).await, ["settled", "CMIS"]);
        let three = ["HB-1", "HB-2", "HB-3"].map(|id| bought.replace("HB-1", id)).concat();
        assert_eq!(status_codes(&desk, &three).await, ["settled", "settled", "CMIS"]);
        assert_eq!(status_codes(&desk, split).await, ["settled"; 2]);
        assert_eq!(free_security_balance(&desk, "alice").await, 20);
    });
}

#[test]
fn both_sides_of_a_trade_in_one_file_settle_in_one_transaction() {
    with_market(async |desk, ledger, directory| {
        let (size, both) = (ledger.size(), format!("{SELLER_MESSAGE}{BUYER_MESSAGE}"));
        assert_eq!(status_codes(&desk, &both).await, ["settled"; 2]);
        assert_eq!(ledger.size(), size + 1);
        let references = desk.get("settlements/HB-1").await["references"].clone();
        assert_eq!(crate::fixture::strings_at(&references, "/reference"), ["HOLD-1", "HS-1", "HOLD-1", "HB-1"]);
        assert_eq!(
            status_codes(&single_party_desk(ledger, directory, "firmb").await, BUYER_MESSAGE).await,
            ["settled"]
        );
        let further = both.replace("HS-1", "HS-2").replace("HB-1", "HB-2");
        assert_eq!(status_codes(&desk, &format!("{both}{further}")).await, ["settled"; 4]);
        assert_eq!(desk.get("settlements/HB-2").await["references"][2]["reference"], "HOLD-1 (part 2)");
        assert_eq!(free_security_balance(&desk, "firma").await, 80);
    });
}

#[test]
fn a_free_of_payment_delivery_matches_only_one_receive_instruction() {
    with_market(async |desk, _, _| {
        let [delivery, receipt] = [SELLER_MESSAGE, BUYER_MESSAGE].map(free_of_payment);
        let receipts = [receipt.clone(), receipt.replace("HB-1", "HB-2")].concat();
        assert_eq!(status_codes(&desk, &format!("{delivery}{receipts}")).await, ["settled", "settled", "CMIS"]);
        assert_eq!(status_codes(&desk, &receipt.replace("HB-1", "HB-3").replace("HOLD-1", "OTHER")).await, ["CMIS"]);
        assert_eq!(status_codes(&desk, &delivery.replace("HS-1", "HS-2")).await, ["settled"]);
        assert_eq!(status_codes(&desk, &format!("{delivery}{receipts}")).await, ["settled"; 3]);
        assert_eq!(free_security_balance(&desk, "firmb").await, 20);
    });
}

#[test]
fn a_receive_instruction_matches_a_delivery_made_by_another_desk() {
    with_market(async |_, ledger, directory| {
        let (firma, firmb) = (
            single_party_desk(ledger, directory, "firma").await,
            single_party_desk(ledger, directory, "firmb").await,
        );
        let [delivery, receipt] = [SELLER_MESSAGE, BUYER_MESSAGE].map(free_of_payment);
        assert_eq!(status_codes(&firmb, &receipt).await, ["CMIS"]);
        assert_eq!(status_codes(&firma, &delivery).await, ["settled"]);
        assert_eq!(status_codes(&firmb, &receipt.replace(">10<", ">11<")).await, ["CMIS"]);
        for _ in 0..2 {
            assert_eq!(
                status_codes(&firmb, &format!("{receipt}{}", receipt.replace("HB-1", "HB-2"))).await,
                ["settled", "CMIS"]
            );
        }
    });
}

#[test]
fn a_free_delivery_does_not_match_a_dvp_instruction_or_settle_again_from_csv() {
    with_market(async |_, ledger, directory| {
        let (firma, firmb) = (
            single_party_desk(ledger, directory, "firma").await,
            single_party_desk(ledger, directory, "firmb").await,
        );
        assert_eq!(status_codes(&firmb, BUYER_MESSAGE).await, ["CMIS"]);
        assert_eq!(status_codes(&firma, &free_of_payment(SELLER_MESSAGE)).await, ["FRAP"]);
        assert_eq!(
            status_codes(&firma, &free_of_payment(SELLER_MESSAGE).replace("HOLD-1", "FREE-1")).await,
            ["settled"]
        );
        let row = format!("reference,payee,amount,asset\nFREE-1,firmb,10,{ISIN}\n");
        assert_eq!(crate::files::line_results(&firma, "", &row).await, ["419"]);
        assert_eq!(free_security_balance(&firma, "firma").await, 90);
    });
}

#[test]
fn an_instruction_submitted_on_hold_can_be_cancelled() {
    with_market(async |desk, _, _| {
        assert_eq!(status_codes(&desk, include_str!("../cases/hold-2-seller-holds.xml")).await, ["PREA"]);
        assert_eq!(status_codes(&desk, &cancellation_message("HS-1", "firma")).await, ["CANI"]);
        assert_eq!(status_codes(&desk, SELLER_MESSAGE).await, ["CANI"]);
    });
}

#[test]
fn an_instruction_resubmitted_with_another_trade_id_settles_only_once() {
    with_market(async |desk, ledger, directory| {
        let free = free_of_payment(SELLER_MESSAGE).replace("HS-1", "F-1").replace("HOLD-1", "FREE-1");
        assert_eq!(status_codes(&desk, &format!("{SELLER_MESSAGE}{BUYER_MESSAGE}{free}")).await, ["settled"; 3]);
        let second = TestDesk::open(ledger, directory, "second").await;
        // Only the desk that made a free-of-payment delivery knows its common trade id.
        for (at, message, trade, code) in [
            (&second, SELLER_MESSAGE, "HOLD-1", "REFE"),
            (&desk, &free, "FREE-1", "REFE"),
            (&second, &free, "FREE-1", "settled"),
        ] {
            assert_eq!(status_codes(at, message).await, ["settled"]);
            assert_eq!(status_codes(at, &message.replace(trade, "OTHER")).await, [code]);
            assert_eq!(status_codes(at, &message.replace(&format!("<CmonId>{trade}</CmonId>"), "")).await, [code]);
        }
        // A common trade id can still be used as an instruction id, and vice versa.
        let crossed = free.replace("F-1", "HOLD-1").replace("FREE-1", "HS-1");
        for _ in 0..2 {
            assert_eq!(status_codes(&second, &crossed).await, ["settled"]);
        }
        assert_eq!(free_security_balance(&desk, "firma").await, 70);
    });
}

#[test]
fn an_instruction_sent_to_two_desks_concurrently_is_proposed_only_once() {
    with_market(async |desk, ledger, directory| {
        let second = TestDesk::open(ledger, directory, "second").await;
        let other_trade = SELLER_MESSAGE.replace("HOLD-1", "OTHER");
        let mut found =
            <[_; 2]>::from(tokio::join!(status_codes(&desk, SELLER_MESSAGE), status_codes(&second, &other_trade)))
                .concat();
        found.sort();
        assert_eq!(found, ["CMIS", "REFE"]);
        let [one, two] = ["A", "B"].map(|id| SELLER_MESSAGE.replace("HS-1", id).replace("HOLD-1", "SPLIT"));
        assert_eq!(
            <[_; 2]>::from(tokio::join!(status_codes(&desk, &one), status_codes(&second, &two))).concat(),
            ["CMIS"; 2]
        );
        assert_eq!(free_security_balance(&desk, "firma").await, 70);
    });
}

#[test]
fn a_message_executed_under_its_common_id_alone_is_not_executed_again() {
    with_market(async |desk, _, _| {
        // Execute the instructions as an earlier release did, with the common trade id (`CmonId`) as their only
        // reference.
        let ten = format!("10 {ISIN}");
        let paid = json!({ "action": "pay", "reference": "FREE-1", "party": "firma", "counterparty": "firmb", "deliver": ten });
        desk.settle(paid).await;
        let row = format!(
            "action,reference,party,counterparty,deliver,receive\npropose,HOLD-1,firma,firmb,{ten},1000.00 EUR"
        );
        assert_eq!(line_results(&desk, "", &row).await, ["open"]);
        let free = free_of_payment(SELLER_MESSAGE).replace("HS-1", "F-1").replace("HOLD-1", "FREE-1");
        assert_eq!(status_codes(&desk, &format!("{free}{SELLER_MESSAGE}")).await, ["settled", "CMIS"]);
        assert_eq!(status_codes(&desk, &free.replace("F-1", "F-2")).await, ["REFE"]);
        assert_eq!(status_codes(&desk, &format!("{BUYER_MESSAGE}{SELLER_MESSAGE}")).await, ["settled"; 2]);
        assert_eq!(free_security_balance(&desk, "firma").await, 80);
    });
}

#[test]
fn a_counterparty_can_accept_a_message_with_json_or_csv() {
    with_market(async |_, ledger, directory| {
        let (firma, firmb) = (
            single_party_desk(ledger, directory, "firma").await,
            single_party_desk(ledger, directory, "firmb").await,
        );
        let both = format!("{SELLER_MESSAGE}{}", SELLER_MESSAGE.replace("HS-1", "HS-2").replace("HOLD-1", "T-2"));
        assert_eq!(status_codes(&firma, &both).await, ["CMIS"; 2]);
        let accept = json!({
            "action": "accept", "reference": "HOLD-1", "party": "firmb", "counterparty": "firma",
            "deliver": "1000.00 EUR", "receive": format!("10 {ISIN}"),
        });
        firmb.settle(accept).await;
        let row = format!("reference,counterparty,deliver,receive\nT-2,firma,1000.00 EUR,10 {ISIN}");
        assert_eq!(line_results(&firmb, "", &row).await, ["settled"]);
        assert_eq!(status_codes(&firma, &both).await, ["settled"; 2]);
    });
}

#[test]
fn both_sides_of_a_mismatch_get_its_reason_code() {
    with_market(async |desk, _, _| {
        assert_eq!(status_codes(&desk, include_str!("../cases/both-sides-disagree.xml")).await, ["DMON"; 2]);
        for (from, to, code) in [
            ("<Unit>10", "<Unit>11", "DQUA"),
            ("Unit>", "FaceAmt>", "DQUA"),
            (ISIN, "BOND", "DSEC"),
            ("EUR", "USD", "NCRR"),
            ("2026-12-23", "2025-11-14", "DDAT"),
            ("firma", "bob", "ICAG"),
        ] {
            assert_eq!(
                status_codes(&desk, &format!("{SELLER_MESSAGE}{}", BUYER_MESSAGE.replace(from, to))).await,
                [code; 2]
            );
        }
        assert_eq!(
            status_codes(&desk, &format!("{}{BUYER_MESSAGE}", free_of_payment(SELLER_MESSAGE))).await,
            ["FRAP"; 2]
        );
        assert_eq!(
            (free_security_balance(&desk, "bob").await, free_security_balance(&desk, "firma").await),
            (100, 100)
        );
        assert_eq!(status_codes(&desk, SELLER_MESSAGE).await, ["CMIS"]);
        assert_eq!(status_codes(&desk, &BUYER_MESSAGE.replace("1000.00", "999.00")).await, ["DMON"]);
    });
}

#[test]
fn insufficient_securities_or_cash_get_their_reason_codes() {
    with_market(async |desk, _, _| {
        assert_eq!(status_codes(&desk, &SELLER_MESSAGE.replace(">10<", ">101<")).await, ["LACK"]);
        assert_eq!(
            status_codes(&desk, &format!("{SELLER_MESSAGE}{BUYER_MESSAGE}").replace("1000.00", "6000.00")).await,
            ["CMON", "MONY"]
        );
    });
}

#[test]
fn a_cancellation_stops_its_instruction_whichever_arrives_first() {
    with_market(async |desk, _, _| {
        for _ in 0..2 {
            assert_eq!(status_codes(&desk, CANCELLATION_FILE).await, ["CANI"; 2]);
        }
        assert_eq!(status_codes(&desk, SELLER_MESSAGE).await, ["CMIS"]);
        let file = format!("{BUYER_MESSAGE}{}", cancellation_message("HS-1", "firma"));
        assert_eq!(status_codes(&desk, &file).await, ["CMIS", "CANI"]);
        assert_eq!(status_codes(&desk, SELLER_MESSAGE).await, ["CANI"]);
        assert_eq!(status_codes(&desk, &cancellation_message("HS-2", "firma")).await, ["REFE"]);
        assert_eq!(status_codes(&desk, &SELLER_MESSAGE.replace("HS-1", "HS-2")).await, ["CANI"]);
        assert_eq!(
            (free_security_balance(&desk, "bob").await, free_security_balance(&desk, "firma").await),
            (100, 100)
        );
        // A replacement instruction settles, and can then no longer be cancelled.
        assert_eq!(status_codes(&desk, &SELLER_MESSAGE.replace("HS-1", "HS-3")).await, ["settled"]);
        let late = submit_file(&desk, "", &[], &cancellation_message("HS-3", "firma")).await;
        assert!(late.contains("<Id>DSET</Id>") && !late.contains("Rjctd"), "{late}");
    });
}

#[test]
fn a_response_lists_the_read_and_unread_elements() {
    with_market(async |desk, _, _| {
        let listed = line_reports(&desk, "dry_run", &backdate(SELLER_MESSAGE)).await[0]["columns"].to_string();
        for response in [listed, submit_file(&desk, "", &[], &backdate(SELLER_MESSAGE)).await] {
            assert!(
                response.contains("reference of the trade") && response.contains("PrtryId/Issr (describes"),
                "{response}"
            );
        }
    });
}

#[test]
fn a_message_marked_as_a_copy_does_not_settle_and_a_duplicate_settles_once() {
    with_market(async |desk, _, _| {
        let copy = include_str!("../cases/copy-header.xml");
        assert_eq!(status_codes(&desk, copy).await, ["OTHR"]);
        assert_eq!(free_security_balance(&desk, "alice").await, 0);
        let file = format!("{copy}{0}{0}", copy.replace("COPY", "DUPL"));
        assert_eq!(status_codes(&desk, &file).await, ["OTHR", "settled", "settled"]);
        assert_eq!(free_security_balance(&desk, "alice").await, 10);
    });
}

#[test]
fn sides_without_a_common_id_are_reported_as_possible_matches() {
    with_market(async |desk, _, _| {
        let file = backdate(include_str!("../cases/own-txids-never-match.xml"));
        assert_eq!(status_codes(&desk, &file).await, ["IIND CMIS"; 2]);
        let messages: Vec<&str> = file.trim_start_matches("<Messages>").split_inclusive("</Document>").collect();
        for (message, other) in messages.iter().zip(["BUY-12", "SELL-77"]) {
            let summary = line_reports(&desk, "", message).await[0]["understood"].to_string();
            assert!(summary.contains("a different reference") && summary.contains(other), "{summary}");
        }
        let named = messages[0].replace("</Pmt>", "</Pmt><CmonId>BUY-12</CmonId>");
        for message in [&named, &named, messages[1]] {
            assert_eq!(status_codes(&desk, message).await, ["settled"]);
        }
        assert_eq!((free_security_balance(&desk, "alice").await, free_security_balance(&desk, "bob").await), (10, 90));
    });
}

#[test]
fn a_message_with_conflicting_parties_or_securities_is_refused() {
    with_market(async |desk, _, _| {
        let party = |name: &str| format!("<Id><PrtryId><Id>{name}</Id><Issr>TEST</Issr></PrtryId></Id>");
        let creditor = |name| format!("<CshPties><Cdtr>{}</Cdtr></CshPties><SttlmAmt>", party(name));
        let own_side = format!("<DlvrgSttlmPties><Pty1>{}</Pty1></DlvrgSttlmPties><RcvgSttlmPties>", party("bob"));
        for (from, to, field) in [
            ("ACC-1", "bob", "SfkpgAcct/Id"),
            ("<RcvgSttlmPties>", &own_side, "DlvrgSttlmPties/Pty1"),
            ("<SttlmAmt>", &creditor("somebody"), "CshPties/Cdtr"),
            ("</ISIN>", "</ISIN><OthrId><Id>BOND</Id><Tp><Cd>TIKR</Cd></Tp></OthrId>", "OthrId/Id"),
        ] {
            let problem = &line_reports(&desk, "", &backdate(&SELLER_MESSAGE.replace(from, to))).await[0]["problem"];
            assert!(problem["code"] == 307 && problem.to_string().contains(field), "{problem}");
        }
        assert_eq!(status_codes(&desk, &SELLER_MESSAGE.replace("<SttlmAmt>", &creditor("firma"))).await, ["CMIS"]);
    });
}

#[test]
fn a_cancellation_is_rejected_unless_its_details_match_the_instruction() {
    for (query, path, field, waiting) in
        [("", "settlements/HOLD-1", "status", "open"), ("keep=true", "instructions/HS-1", "state", "unmatched")]
    {
        with_market(async |desk, _, _| {
            submit_file(&desk, query, &[], &backdate(SELLER_MESSAGE)).await;
            let unowned =
                CANCELLATION_FILE.lines().find(|line| line.contains("sese.020")).unwrap().replace("CN-1", "HS-1");
            let own = cancellation_message("HS-1", "firma");
            let with = |more: &str| own.replace("</SfkpgAcct>", &format!("</SfkpgAcct>{more}"));
            let details = |units| {
                with(&format!(
                    "<TxDtls><FinInstrmId><ISIN>{ISIN}</ISIN></FinInstrmId><SttlmQty><Qty><Unit>{units}</Unit></Qty></SttlmQty></TxDtls>"
                ))
            };
            for (request, expected_reason) in [
                (unowned.replace("ACC-1", "alice"), "alice has no such proposal"),
                (unowned, "AcctOwnr: is missing"),
                (cancellation_message("HS-1", "nobody"), "AcctOwnr: "),
                (own.replace("ACC-1", "alice"), "a party other than firma"),
                (own.replace("DELI", "RECE"), "SctiesMvmntTp: differs"),
                (details(4), "TxDtls/SttlmQty"),
                (with("<OnlyIf>1</OnlyIf>"), "is not in sese.020"),
            ] {
                let response = submit_file(&desk, query, &[], &request).await;
                assert!(
                    response.contains(expected_reason) && response.contains("<Rjctd>"),
                    "{expected_reason}: {response}"
                );
                assert_eq!(desk.get(&format!("{path}?party=firma")).await[field], waiting, "{expected_reason}");
            }
            assert_eq!(status_codes(&desk, &details(10)).await, ["CANI"]);
        });
    }
}

#[test]
fn a_confirmation_has_the_amounts_that_settled_and_the_local_time() {
    with_market(async |desk, _, _| {
        desk.post_ok(
            "settings",
            json!({ "time_zone": "Asia/Tokyo", "tolerances": [{ "party": "firmb", "amount": "5.00 EUR" }] }),
        )
        .await;
        submit_file(&desk, "keep=true", &[], &backdate(SELLER_MESSAGE)).await;
        desk.post_ok("instructions/HS-1/amend", json!({ "deliver": format!("9 {ISIN}") })).await;
        for message in [&BUYER_MESSAGE.replace("1000.00", "998.00").replace(">10<", ">9<"), SELLER_MESSAGE] {
            let response = submit_file(&desk, "keep=true", &[], &backdate(message)).await;
            assert!(
                ["\"EUR\">1000.00<", "<Unit>9<", "+09:00</DtTm>"].iter().all(|part| response.contains(part)),
                "{response}"
            );
        }
    });
}

//! Tests of ISO 20022 messages. Each instruction settles at most once, each confirmation has a delivery, and unsettled
//! instructions get a reason code.

use std::path::Path;

use client::testkit::LocalLedger;
use serde_json::json;

use crate::files::{firm, reports, results, text};
use crate::fixture::{TestDesk, with_desk};

const SELLER_MESSAGE: &str = include_str!("../cases/hold-1-seller.xml");
const BUYER_MESSAGE: &str = include_str!("../cases/hold-3-buyer.xml");
const CANCELLATION_FILE: &str = include_str!("../cases/cancel-ignored.xml");
const ISIN: &str = "DE0001102580";

/// Runs a test in which Bob and firma have 100 of the security each, and Alice and firmb 5000.00 EUR.
pub(crate) fn with_market(test: impl AsyncFnOnce(TestDesk, &LocalLedger, &Path)) {
    with_desk(async |desk, ledger, folder| {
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
        std::fs::write(folder.join("address-book.toml"), book).unwrap();
        test(desk, ledger, folder).await;
    });
}

/// Moves a file's date to before the start of every test ledger, so that its instructions are due.
pub(crate) fn dated(file: &str) -> String {
    file.replace("2026-12-23", "2025-11-17")
}

/// Submits an ISO 20022 file. Returns `settled` for each confirmed message, and otherwise its reason codes.
async fn codes(desk: &TestDesk, file: &str) -> Vec<String> {
    let answer = text(desk, "party=alice", &[], &dated(file)).await;
    let codes = |message: &str| match message.contains("<SctiesSttlmTxConf>") {
        true if message.contains(&format!("<ISIN>{ISIN}<")) => "settled".to_owned(),
        true => message.to_owned(),
        false => message.split("<Cd><Cd>").skip(1).map(|rest| &rest[..4]).collect::<Vec<_>>().join(" "),
    };
    answer.split("<Document ").skip(1).map(codes).collect()
}

async fn securities(desk: &TestDesk, party: &str) -> u32 {
    let free = desk.free(party).await;
    free.iter().find_map(|amount| amount.strip_suffix(ISIN)).map_or(0, |number| number.trim().parse().unwrap())
}

fn free_of_payment(message: &str) -> String {
    let lines = message.lines().filter(|line| !line.starts_with("<SttlmAmt>"));
    lines.collect::<String>().replace("APMT", "FREE")
}

pub(crate) fn cancellation(instruction: &str, party: &str) -> String {
    let owner =
        format!("</AcctOwnrTxId><AcctOwnr><Id><PrtryId><Id>{party}</Id><Issr>TEST</Issr></PrtryId></Id></AcctOwnr>");
    let message = CANCELLATION_FILE.lines().find(|line| line.contains("sese.020")).unwrap();
    message.replace("CN-1", instruction).replace("</AcctOwnrTxId>", &owner)
}

#[test]
fn a_held_instruction_cannot_be_settled_until_it_is_released() {
    with_market(async |_, ledger, folder| {
        let (firma, firmb) = (firm(ledger, folder, "firma").await, firm(ledger, folder, "firmb").await);
        let held = include_str!("../cases/hold-2-seller-holds.xml");
        assert_eq!(codes(&firma, SELLER_MESSAGE).await, ["CMIS"]);
        assert_eq!(codes(&firma, held).await, ["PREA"]);
        assert_eq!(codes(&firmb, BUYER_MESSAGE).await, ["CMIS"]);
        assert_eq!(codes(&firma, held).await, ["PREA"]);
        assert_eq!(securities(&firma, "firma").await, 100);
        for (desk, file) in
            [(&firma, SELLER_MESSAGE), (&firmb, BUYER_MESSAGE), (&firma, SELLER_MESSAGE), (&firma, held)]
        {
            assert_eq!(codes(desk, file).await, ["settled"]);
        }
        assert_eq!(securities(&firma, "firma").await, 90);
    });
}

#[test]
fn each_instruction_of_a_trade_is_a_delivery_of_its_own() {
    with_market(async |desk, _, _| {
        let split = include_str!("../cases/split-delivery-common-id.xml");
        assert_eq!(codes(&desk, split).await, ["CMIS"; 2]);
        assert_eq!(securities(&desk, "alice").await, 0);
        let bought = BUYER_MESSAGE.replace("firmb", "alice").replace("firma", "bob").replace("HOLD-1", "BLOCK-9");
        assert_eq!(codes(&desk, &bought).await, ["settled"]);
        assert_eq!(codes(&desk, split).await, ["settled", "CMIS"]);
        let three = ["HB-1", "HB-2", "HB-3"].map(|id| bought.replace("HB-1", id)).concat();
        assert_eq!(codes(&desk, &three).await, ["settled", "settled", "CMIS"]);
        assert_eq!(codes(&desk, split).await, ["settled"; 2]);
        assert_eq!(securities(&desk, "alice").await, 20);
    });
}

#[test]
fn two_sides_of_one_file_settle_in_one_transaction() {
    with_market(async |desk, ledger, folder| {
        let (size, both) = (ledger.size(), format!("{SELLER_MESSAGE}{BUYER_MESSAGE}"));
        assert_eq!(codes(&desk, &both).await, ["settled"; 2]);
        assert_eq!(ledger.size(), size + 1);
        let references = desk.get("settlements/HB-1").await["references"].clone();
        assert_eq!(crate::fixture::texts(&references, "/reference"), ["HOLD-1", "HS-1", "HOLD-1", "HB-1"]);
        assert_eq!(codes(&firm(ledger, folder, "firmb").await, BUYER_MESSAGE).await, ["settled"]);
        let further = both.replace("HS-1", "HS-2").replace("HB-1", "HB-2");
        assert_eq!(codes(&desk, &format!("{both}{further}")).await, ["settled"; 4]);
        assert_eq!(desk.get("settlements/HB-2").await["references"][2]["reference"], "HOLD-1 (part 2)");
        assert_eq!(securities(&desk, "firma").await, 80);
    });
}

#[test]
fn one_free_delivery_is_confirmed_to_one_receipt() {
    with_market(async |desk, _, _| {
        let [delivery, receipt] = [SELLER_MESSAGE, BUYER_MESSAGE].map(free_of_payment);
        let receipts = [receipt.clone(), receipt.replace("HB-1", "HB-2")].concat();
        assert_eq!(codes(&desk, &format!("{delivery}{receipts}")).await, ["settled", "settled", "CMIS"]);
        assert_eq!(codes(&desk, &receipt.replace("HB-1", "HB-3").replace("HOLD-1", "OTHER")).await, ["CMIS"]);
        assert_eq!(codes(&desk, &delivery.replace("HS-1", "HS-2")).await, ["settled"]);
        assert_eq!(codes(&desk, &format!("{delivery}{receipts}")).await, ["settled"; 3]);
        assert_eq!(securities(&desk, "firmb").await, 20);
    });
}

#[test]
fn a_receipt_finds_the_delivery_of_another_desk() {
    with_market(async |_, ledger, folder| {
        let (firma, firmb) = (firm(ledger, folder, "firma").await, firm(ledger, folder, "firmb").await);
        let [delivery, receipt] = [SELLER_MESSAGE, BUYER_MESSAGE].map(free_of_payment);
        assert_eq!(codes(&firmb, &receipt).await, ["CMIS"]);
        assert_eq!(codes(&firma, &delivery).await, ["settled"]);
        assert_eq!(codes(&firmb, &receipt.replace(">10<", ">11<")).await, ["CMIS"]);
        for _ in 0..2 {
            assert_eq!(
                codes(&firmb, &format!("{receipt}{}", receipt.replace("HB-1", "HB-2"))).await,
                ["settled", "CMIS"]
            );
        }
    });
}

#[test]
fn a_free_delivery_does_not_go_against_an_instruction_with_payment_nor_again_as_a_row() {
    with_market(async |_, ledger, folder| {
        let (firma, firmb) = (firm(ledger, folder, "firma").await, firm(ledger, folder, "firmb").await);
        assert_eq!(codes(&firmb, BUYER_MESSAGE).await, ["CMIS"]);
        assert_eq!(codes(&firma, &free_of_payment(SELLER_MESSAGE)).await, ["FRAP"]);
        assert_eq!(codes(&firma, &free_of_payment(SELLER_MESSAGE).replace("HOLD-1", "FREE-1")).await, ["settled"]);
        let row = format!("reference,payee,amount,asset\nFREE-1,firmb,10,{ISIN}\n");
        assert_eq!(crate::files::results(&firma, "", &row).await, ["419"]);
        assert_eq!(securities(&firma, "firma").await, 90);
    });
}

#[test]
fn an_instruction_that_was_taken_on_hold_can_be_cancelled() {
    with_market(async |desk, _, _| {
        assert_eq!(codes(&desk, include_str!("../cases/hold-2-seller-holds.xml")).await, ["PREA"]);
        assert_eq!(codes(&desk, &cancellation("HS-1", "firma")).await, ["CANI"]);
        assert_eq!(codes(&desk, SELLER_MESSAGE).await, ["CANI"]);
    });
}

#[test]
fn an_instruction_settles_once_whichever_trade_it_names() {
    with_market(async |desk, ledger, folder| {
        let free = free_of_payment(SELLER_MESSAGE).replace("HS-1", "F-1").replace("HOLD-1", "FREE-1");
        assert_eq!(codes(&desk, &format!("{SELLER_MESSAGE}{BUYER_MESSAGE}{free}")).await, ["settled"; 3]);
        let second = TestDesk::open(ledger, folder, "second").await;
        // Only the desk that made a free-of-payment delivery knows its common trade id.
        for (at, message, trade, code) in [
            (&second, SELLER_MESSAGE, "HOLD-1", "REFE"),
            (&desk, &free, "FREE-1", "REFE"),
            (&second, &free, "FREE-1", "settled"),
        ] {
            assert_eq!(codes(at, message).await, ["settled"]);
            assert_eq!(codes(at, &message.replace(trade, "OTHER")).await, [code]);
            assert_eq!(codes(at, &message.replace(&format!("<CmonId>{trade}</CmonId>"), "")).await, [code]);
        }
        // A common trade id can still be used as an instruction id, and vice versa.
        let crossed = free.replace("F-1", "HOLD-1").replace("FREE-1", "HS-1");
        for _ in 0..2 {
            assert_eq!(codes(&second, &crossed).await, ["settled"]);
        }
        assert_eq!(securities(&desk, "firma").await, 70);
    });
}

#[test]
fn two_desks_that_get_an_instruction_at_once_propose_it_once() {
    with_market(async |desk, ledger, folder| {
        let second = TestDesk::open(ledger, folder, "second").await;
        let other_trade = SELLER_MESSAGE.replace("HOLD-1", "OTHER");
        let mut found =
            <[_; 2]>::from(tokio::join!(codes(&desk, SELLER_MESSAGE), codes(&second, &other_trade))).concat();
        found.sort();
        assert_eq!(found, ["CMIS", "REFE"]);
        let [one, two] = ["A", "B"].map(|id| SELLER_MESSAGE.replace("HS-1", id).replace("HOLD-1", "SPLIT"));
        assert_eq!(<[_; 2]>::from(tokio::join!(codes(&desk, &one), codes(&second, &two))).concat(), ["CMIS"; 2]);
        assert_eq!(securities(&desk, "firma").await, 70);
    });
}

#[test]
fn what_stands_under_the_common_id_alone_is_not_done_again() {
    with_market(async |desk, _, _| {
        // Execute these messages as an earlier release did, under their common id alone.
        let ten = format!("10 {ISIN}");
        let paid = json!({ "action": "pay", "reference": "FREE-1", "party": "firma", "counterparty": "firmb", "deliver": ten });
        desk.settle(paid).await;
        let row = format!(
            "action,reference,party,counterparty,deliver,receive\npropose,HOLD-1,firma,firmb,{ten},1000.00 EUR"
        );
        assert_eq!(results(&desk, "", &row).await, ["open"]);
        let free = free_of_payment(SELLER_MESSAGE).replace("HS-1", "F-1").replace("HOLD-1", "FREE-1");
        assert_eq!(codes(&desk, &format!("{free}{SELLER_MESSAGE}")).await, ["settled", "CMIS"]);
        assert_eq!(codes(&desk, &free.replace("F-1", "F-2")).await, ["REFE"]);
        assert_eq!(codes(&desk, &format!("{BUYER_MESSAGE}{SELLER_MESSAGE}")).await, ["settled"; 2]);
        assert_eq!(securities(&desk, "firma").await, 80);
    });
}

#[test]
fn a_counterparty_answers_a_message_in_json_or_csv() {
    with_market(async |_, ledger, folder| {
        let (firma, firmb) = (firm(ledger, folder, "firma").await, firm(ledger, folder, "firmb").await);
        let both = format!("{SELLER_MESSAGE}{}", SELLER_MESSAGE.replace("HS-1", "HS-2").replace("HOLD-1", "T-2"));
        assert_eq!(codes(&firma, &both).await, ["CMIS"; 2]);
        let accept = json!({
            "action": "accept", "reference": "HOLD-1", "party": "firmb", "counterparty": "firma",
            "deliver": "1000.00 EUR", "receive": format!("10 {ISIN}"),
        });
        firmb.settle(accept).await;
        let row = format!("reference,counterparty,deliver,receive\nT-2,firma,1000.00 EUR,10 {ISIN}");
        assert_eq!(results(&firmb, "", &row).await, ["settled"]);
        assert_eq!(codes(&firma, &both).await, ["settled"; 2]);
    });
}

#[test]
fn two_sides_that_disagree_are_both_told_what_differs() {
    with_market(async |desk, _, _| {
        assert_eq!(codes(&desk, include_str!("../cases/both-sides-disagree.xml")).await, ["DMON"; 2]);
        for (from, to, code) in [
            ("<Unit>10", "<Unit>11", "DQUA"),
            ("Unit>", "FaceAmt>", "DQUA"),
            (ISIN, "BOND", "DSEC"),
            ("EUR", "USD", "NCRR"),
            ("2026-12-23", "2025-11-14", "DDAT"),
            ("firma", "bob", "ICAG"),
        ] {
            assert_eq!(codes(&desk, &format!("{SELLER_MESSAGE}{}", BUYER_MESSAGE.replace(from, to))).await, [code; 2]);
        }
        assert_eq!(codes(&desk, &format!("{}{BUYER_MESSAGE}", free_of_payment(SELLER_MESSAGE))).await, ["FRAP"; 2]);
        assert_eq!((securities(&desk, "bob").await, securities(&desk, "firma").await), (100, 100));
        assert_eq!(codes(&desk, SELLER_MESSAGE).await, ["CMIS"]);
        assert_eq!(codes(&desk, &BUYER_MESSAGE.replace("1000.00", "999.00")).await, ["DMON"]);
    });
}

#[test]
fn a_lack_of_securities_or_cash_has_its_code() {
    with_market(async |desk, _, _| {
        assert_eq!(codes(&desk, &SELLER_MESSAGE.replace(">10<", ">101<")).await, ["LACK"]);
        assert_eq!(
            codes(&desk, &format!("{SELLER_MESSAGE}{BUYER_MESSAGE}").replace("1000.00", "6000.00")).await,
            ["CMON", "MONY"]
        );
    });
}

#[test]
fn a_cancellation_stops_its_instruction_before_and_after_it() {
    with_market(async |desk, _, _| {
        for _ in 0..2 {
            assert_eq!(codes(&desk, CANCELLATION_FILE).await, ["CANI"; 2]);
        }
        assert_eq!(codes(&desk, SELLER_MESSAGE).await, ["CMIS"]);
        let file = format!("{BUYER_MESSAGE}{}", cancellation("HS-1", "firma"));
        assert_eq!(codes(&desk, &file).await, ["CMIS", "CANI"]);
        assert_eq!(codes(&desk, SELLER_MESSAGE).await, ["CANI"]);
        assert_eq!(codes(&desk, &cancellation("HS-2", "firma")).await, ["REFE"]);
        assert_eq!(codes(&desk, &SELLER_MESSAGE.replace("HS-1", "HS-2")).await, ["CANI"]);
        assert_eq!((securities(&desk, "bob").await, securities(&desk, "firma").await), (100, 100));
        // A replacement instruction settles, and can then no longer be cancelled.
        assert_eq!(codes(&desk, &SELLER_MESSAGE.replace("HS-1", "HS-3")).await, ["settled"]);
        let late = text(&desk, "", &[], &cancellation("HS-3", "firma")).await;
        assert!(late.contains("<Id>DSET</Id>") && !late.contains("Rjctd"), "{late}");
    });
}

#[test]
fn an_answer_lists_the_elements_that_were_read_and_those_that_were_not() {
    with_market(async |desk, _, _| {
        let listed = reports(&desk, "dry_run", &dated(SELLER_MESSAGE)).await[0]["columns"].to_string();
        for answer in [listed, text(&desk, "", &[], &dated(SELLER_MESSAGE)).await] {
            assert!(
                answer.contains("reference of the trade") && answer.contains("PrtryId/Issr (describes"),
                "{answer}"
            );
        }
    });
}

#[test]
fn a_copy_does_not_settle_and_a_duplicate_settles_once() {
    with_market(async |desk, _, _| {
        let copy = include_str!("../cases/copy-header.xml");
        assert_eq!(codes(&desk, copy).await, ["OTHR"]);
        assert_eq!(securities(&desk, "alice").await, 0);
        let file = format!("{copy}{0}{0}", copy.replace("COPY", "DUPL"));
        assert_eq!(codes(&desk, &file).await, ["OTHR", "settled", "settled"]);
        assert_eq!(securities(&desk, "alice").await, 10);
    });
}

#[test]
fn sides_without_a_common_id_are_told_of_each_other() {
    with_market(async |desk, _, _| {
        let file = dated(include_str!("../cases/own-txids-never-match.xml"));
        assert_eq!(codes(&desk, &file).await, ["IIND CMIS"; 2]);
        let messages: Vec<&str> = file.trim_start_matches("<Messages>").split_inclusive("</Document>").collect();
        for (message, other) in messages.iter().zip(["BUY-12", "SELL-77"]) {
            let told = reports(&desk, "", message).await[0]["understood"].to_string();
            assert!(told.contains("a different reference") && told.contains(other), "{told}");
        }
        let named = messages[0].replace("</Pmt>", "</Pmt><CmonId>BUY-12</CmonId>");
        for message in [&named, &named, messages[1]] {
            assert_eq!(codes(&desk, message).await, ["settled"]);
        }
        assert_eq!((securities(&desk, "alice").await, securities(&desk, "bob").await), (10, 90));
    });
}

#[test]
fn a_message_that_names_two_parties_or_securities_for_one_is_refused() {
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
            let problem = &reports(&desk, "", &dated(&SELLER_MESSAGE.replace(from, to))).await[0]["problem"];
            assert!(problem["code"] == 307 && problem.to_string().contains(field), "{problem}");
        }
        assert_eq!(codes(&desk, &SELLER_MESSAGE.replace("<SttlmAmt>", &creditor("firma"))).await, ["CMIS"]);
    });
}

#[test]
fn a_cancellation_reaches_only_the_instruction_that_it_describes() {
    for (query, path, field, waiting) in
        [("", "settlements/HOLD-1", "status", "open"), ("keep=true", "instructions/HS-1", "state", "unmatched")]
    {
        with_market(async |desk, _, _| {
            text(&desk, query, &[], &dated(SELLER_MESSAGE)).await;
            let unowned =
                CANCELLATION_FILE.lines().find(|line| line.contains("sese.020")).unwrap().replace("CN-1", "HS-1");
            let own = cancellation("HS-1", "firma");
            let with = |more: &str| own.replace("</SfkpgAcct>", &format!("</SfkpgAcct>{more}"));
            let details = |units| {
                with(&format!(
                    "<TxDtls><FinInstrmId><ISIN>{ISIN}</ISIN></FinInstrmId><SttlmQty><Qty><Unit>{units}</Unit></Qty></SttlmQty></TxDtls>"
                ))
            };
            for (request, why) in [
                (unowned.replace("ACC-1", "alice"), "alice has no such proposal"),
                (unowned, "AcctOwnr: is missing"),
                (cancellation("HS-1", "nobody"), "AcctOwnr: "),
                (own.replace("ACC-1", "alice"), "a party other than firma"),
                (own.replace("DELI", "RECE"), "SctiesMvmntTp: differs"),
                (details(4), "TxDtls/SttlmQty"),
                (with("<OnlyIf>1</OnlyIf>"), "is not in sese.020"),
            ] {
                let answer = text(&desk, query, &[], &request).await;
                assert!(answer.contains(why) && answer.contains("<Rjctd>"), "{why}: {answer}");
                assert_eq!(desk.get(&format!("{path}?party=firma")).await[field], waiting, "{why}");
            }
            assert_eq!(codes(&desk, &details(10)).await, ["CANI"]);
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
        text(&desk, "keep=true", &[], &dated(SELLER_MESSAGE)).await;
        desk.post_ok("instructions/HS-1/amend", json!({ "deliver": format!("9 {ISIN}") })).await;
        for message in [&BUYER_MESSAGE.replace("1000.00", "998.00").replace(">10<", ">9<"), SELLER_MESSAGE] {
            let answer = text(&desk, "keep=true", &[], &dated(message)).await;
            assert!(
                ["\"EUR\">1000.00<", "<Unit>9<", "+09:00</DtTm>"].iter().all(|part| answer.contains(part)),
                "{answer}"
            );
        }
    });
}

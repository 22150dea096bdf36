//! Tests of assets that are given decimals, and of validity limits that change, while desks are running.

use std::time::Duration;

use client::{Account, Consistency, Key, UndescribedUse};
use serde_json::{Value, json};

use crate::files::reports;
use crate::fixture::{TestDesk, changed, pay, propose, with_desk};
use crate::signing::signed;

fn issue(reference: &str, amount: &str) -> Value {
    json!({ "action": "issue", "reference": reference, "party": "alice", "deliver": amount })
}

async fn describe(desk: &TestDesk, symbol: &str, decimals: u8) -> Value {
    desk.post_ok("assets", json!({ "issuer": "alice", "symbol": symbol, "name": symbol, "decimals": decimals })).await
}

fn expect_ambiguous(answer: &Value) {
    assert_eq!(answer["code"], 307, "{answer}");
    assert!(answer["detail"].as_str().unwrap().contains("decimal point"), "{answer}");
}

#[test]
fn every_desk_demands_a_point_as_soon_as_a_used_asset_has_decimals() {
    with_desk(async |first, ledger, folder| {
        first.settle(issue("I", "5000 EUR@alice")).await;
        first.settle(pay("P", "1000 EUR@alice")).await;
        let second = TestDesk::open(ledger, folder, "second").await;
        assert_eq!(describe(&second, "EUR", 2).await["needs_decimal_point"], true);
        let third = TestDesk::open(ledger, folder, "third").await;
        for desk in [&first, &second, &third] {
            let refused = desk.post("settlements", pay("Q", "1000 EUR@alice")).await;
            expect_ambiguous(&refused);
            assert!(refused["detail"].as_str().unwrap().contains("1000.0 for whole units, 10.00 for 1000 minor"));
            expect_ambiguous(
                &desk.post("settlements", changed(&propose("Q"), json!({ "receive": "1 EUR@alice" }))).await,
            );
            expect_ambiguous(&desk.post("prepare", pay("Q", "EUR@alice 1_000")).await);
            let token = json!({ "name": "limited", "rights": ["settle"], "limits": ["1000 EUR@alice"] });
            expect_ambiguous(&desk.post("tokens", token).await);
        }
        let shown = third.get("settlements/P").await["legs"][0]["amount"].clone();
        assert_eq!(third.settle(pay("Q", shown.as_str().unwrap())).await["legs"][0]["minor_units"], "1000");
        assert_eq!(third.get("assets/USD").await["needs_decimal_point"], false);
        assert_eq!(third.settle(pay("R", "1 USD")).await["legs"][0]["minor_units"], "100");
    });
}

#[test]
fn a_file_needs_the_point_too_and_reads_show_the_decimals_at_once() {
    with_desk(async |first, ledger, folder| {
        first.settle(issue("I", "500000 EUR@alice")).await;
        assert_eq!(first.free("alice").await, ["1000.00 USD", "500000 EUR@alice"]);
        describe(&TestDesk::open(ledger, folder, "second").await, "EUR", 2).await;
        assert!(first.free("alice").await[1].starts_with("5000.00 EUR"));
        let third = TestDesk::open(ledger, folder, "third").await;
        let file = "reference,payer,payee,amount,currency\nA,alice,bob,1000,EUR\nB,alice,bob,1000.00,EUR\n";
        let report = reports(&third, "", file).await;
        expect_ambiguous(&report[0]["problem"]);
        assert_eq!(report[1]["settlement"]["legs"][0]["minor_units"], "100000", "{report}");
    });
}

#[test]
fn a_repeat_of_what_settled_in_minor_units_gets_that_settlement() {
    with_desk(async |first, ledger, folder| {
        first.settle(issue("I", "500000 EUR@alice")).await;
        let paid = first.settle(pay("P", "1000 EUR@alice")).await;
        describe(&first, "EUR", 2).await;
        first.settle(pay("Q", "10.00 EUR")).await;
        for desk in [&first, &TestDesk::open(ledger, folder, "second").await] {
            assert_eq!(desk.settle(pay("P", "1000 EUR@alice")).await["transaction"], paid["transaction"]);
            assert_eq!(desk.post("settlements?dry_run=true", pay("P", "1000 EUR@alice")).await["repeats"], true);
            assert_eq!(desk.refusal(pay("P", "1000.00 EUR")).await, 419);
            for other in [pay("P", "10 EUR"), pay("Q", "1000 EUR")] {
                let refused = desk.post("settlements", other).await;
                expect_ambiguous(&refused);
                assert!(refused["detail"].as_str().unwrap().contains("settled: alice pays 10.00 EUR to bob"));
            }
        }
        assert_eq!(first.free("bob").await, ["20.00 EUR", "50 BOND"]);
    });
}

#[test]
fn the_ledger_knows_of_minor_units_before_the_first_issue_is_sent() {
    with_desk(async |desk, ledger, folder| {
        let (client, key) = (ledger.client(), Key::load(&folder.join("keys/alice.key")).unwrap());
        let alice = Account::open(&client, key).await.unwrap();
        let asset = alice.asset("EUR".parse().unwrap());
        assert_eq!(desk.refusal(pay("P", "1000 EUR@alice")).await, 400);
        // Let the transaction that records the asset's first use commit, and refuse the issue itself.
        let refusal = client::testkit::Mishap::Refuse(proto::Problem::bad_request("body", "held up"));
        desk.node.plan([client::testkit::Mishap::LoseAnswer, refusal]);
        desk.post("settlements", issue("I", "1000 EUR@alice")).await;
        assert!(client.all_holdings(&alice.party()).await.unwrap().iter().all(|held| held.contract.asset() != asset));
        assert!(alice.describe(asset.symbol, "euro".parse().unwrap(), 2).await.unwrap().is_committed());
        let status = client.asset_status(&asset, Consistency::Linearizable).await.unwrap();
        assert_eq!((status.undescribed_use, status.needs_decimal_point()), (UndescribedUse::Used, true));
    });
}

#[test]
fn a_first_issue_that_was_prepared_in_minor_units_is_refused_after_a_description() {
    with_desk(async |desk, _, folder| {
        let key = Key::load(&folder.join("keys/alice.key")).unwrap();
        let early = desk.post_ok("prepare", issue("E", "1000 EUR@alice")).await;
        let in_time = signed(&desk.post_ok("prepare", issue("C", "1000 CHF@alice")).await, &key);
        let settled = desk.post_ok("submit", in_time.clone()).await;
        describe(&desk, "EUR", 2).await;
        describe(&desk, "CHF", 2).await;
        expect_ambiguous(&desk.post("submit", signed(&early, &key)).await);
        assert_eq!(desk.post_ok("submit", in_time).await["transaction"], settled["transaction"]);
        assert_eq!(desk.free("alice").await, ["10.00 CHF", "1000.00 USD"]);
    });
}

#[test]
fn the_instruction_that_meets_a_shorter_limit_settles_once() {
    let withdrawal = json!({ "action": "withdraw", "party": "alice", "reference": "open" });
    for (instruction, free) in [
        (pay("P", "1 USD"), "898.50 USD"),
        (issue("I", "1 USD"), "900.50 USD"),
        (issue("I", "1 EUR@alice"), "899.50 USD"),
        (propose("T"), "799.00 USD"),
        (withdrawal, "1000.00 USD"),
    ] {
        with_desk(async |desk, ledger, _| {
            desk.settle(propose("open")).await;
            ledger.limit_validity(Duration::from_secs(10));
            desk.settle(instruction).await;
            assert_eq!(desk.free("alice").await.last().unwrap(), free);
        });
    }
}

#[test]
fn a_body_that_is_valid_for_too_long_by_now_is_prepared_again() {
    with_desk(async |desk, ledger, folder| {
        let key = Key::load(&folder.join("keys/alice.key")).unwrap();
        let old = desk.post_ok("prepare", pay("P", "1 USD")).await;
        ledger.limit_validity(Duration::from_secs(10));
        let new = desk.post_ok("prepare", pay("P", "1 USD")).await;
        let refused = desk.post("submit", signed(&old, &key)).await;
        assert_eq!((&refused["code"], &refused["effect"]), (&json!(201), &json!("none")), "{refused}");
        assert!(refused["detail"].as_str().unwrap().contains("within 10s: prepare it again"), "{refused}");
        desk.post_ok("submit", signed(&new, &key)).await;
        assert_eq!(desk.free("alice").await, ["999.00 USD"]);
    });
}

#[test]
fn a_number_without_a_point_needs_it_in_iso_20022_too() {
    with_desk(async |desk, _, _| {
        desk.settle(issue("I", "500000 EUR@alice")).await;
        describe(&desk, "EUR", 2).await;
        let message = |amount: &str| {
            format!(
                r#"<Document xmlns="urn:iso:std:iso:20022:tech:xsd:sese.023.001.09"><SctiesSttlmTxInstr><TxId>T</TxId>
                <SttlmTpAndAddtlParams><SctiesMvmntTp>RECE</SctiesMvmntTp><Pmt>APMT</Pmt></SttlmTpAndAddtlParams>
                <TradDtls><SttlmDt><Dt><Dt>2020-01-02</Dt></Dt></SttlmDt></TradDtls>
                <FinInstrmId><OthrId><Id>BOND</Id></OthrId></FinInstrmId>
                <QtyAndAcctDtls><SttlmQty><Qty><Unit>5</Unit></Qty></SttlmQty></QtyAndAcctDtls>
                <DlvrgSttlmPties><Pty1><Id><PrtryId><Id>bob</Id></PrtryId></Id></Pty1></DlvrgSttlmPties>
                <SttlmAmt><Amt Ccy="EUR">{amount}</Amt><CdtDbtInd>DBIT</CdtDbtInd></SttlmAmt></SctiesSttlmTxInstr></Document>"#
            )
        };
        expect_ambiguous(&reports(&desk, "party=alice", &message("1000")).await[0]["problem"]);
        let report = reports(&desk, "party=alice", &message("1000.00")).await;
        assert_eq!(report[0]["settlement"]["legs"][0]["minor_units"], "100000", "{report}");
    });
}

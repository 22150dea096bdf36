//! Tests how running desks react when an asset's decimal places are defined or the transaction validity limit changes.

use std::time::Duration;

use client::{Account, Consistency, Key, UndescribedUse};
use serde_json::{Value, json};

use crate::files::line_reports;
use crate::fixture::{TestDesk, pay, propose, with_desk, with_fields};
use crate::signing::sign_prepared;

fn issue(reference: &str, amount: &str) -> Value {
    json!({ "action": "issue", "reference": reference, "party": "alice", "deliver": amount })
}

async fn describe_asset(desk: &TestDesk, symbol: &str, decimals: u8) -> Value {
    desk.post_ok("assets", json!({ "issuer": "alice", "symbol": symbol, "name": symbol, "decimals": decimals })).await
}

fn expect_ambiguous(response: &Value) {
    assert_eq!(response["code"], 307, "{response}");
    assert!(response["detail"].as_str().unwrap().contains("decimal point"), "{response}");
}

#[test]
fn every_desk_requires_a_decimal_point_once_a_used_asset_has_decimals() {
    with_desk(async |first, ledger, directory| {
        first.settle(issue("I", "5000 EUR@alice")).await;
        first.settle(pay("P", "1000 EUR@alice")).await;
        let second = TestDesk::open(ledger, directory, "second").await;
        assert_eq!(describe_asset(&second, "EUR", 2).await["needs_decimal_point"], true);
        let third = TestDesk::open(ledger, directory, "third").await;
        for desk in [&first, &second, &third] {
            let refused = desk.post("settlements", pay("Q", "1000 EUR@alice")).await;
            expect_ambiguous(&refused);
            assert!(refused["detail"].as_str().unwrap().contains("1000.0 for whole units, 10.00 for 1000 minor"));
            expect_ambiguous(
                &desk.post("settlements", with_fields(&propose("Q"), json!({ "receive": "1 EUR@alice" }))).await,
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
fn new_decimals_apply_immediately_to_reads_and_files() {
    with_desk(async |first, ledger, directory| {
        first.settle(issue("I", "500000 EUR@alice")).await;
        assert_eq!(first.free_balances("alice").await, ["1000.00 USD", "500000 EUR@alice"]);
        describe_asset(&TestDesk::open(ledger, directory, "second").await, "EUR", 2).await;
        assert!(first.free_balances("alice").await[1].starts_with("5000.00 EUR"));
        let third = TestDesk::open(ledger, directory, "third").await;
        let file = "reference,payer,payee,amount,currency\nA,alice,bob,1000,EUR\nB,alice,bob,1000.00,EUR\n";
        let report = line_reports(&third, "", file).await;
        expect_ambiguous(&report[0]["problem"]);
        assert_eq!(report[1]["settlement"]["legs"][0]["minor_units"], "100000", "{report}");
    });
}

#[test]
fn resubmitting_a_payment_in_minor_units_returns_the_original_settlement() {
    with_desk(async |first, ledger, directory| {
        first.settle(issue("I", "500000 EUR@alice")).await;
        let paid = first.settle(pay("P", "1000 EUR@alice")).await;
        describe_asset(&first, "EUR", 2).await;
        first.settle(pay("Q", "10.00 EUR")).await;
        for desk in [&first, &TestDesk::open(ledger, directory, "second").await] {
            assert_eq!(desk.settle(pay("P", "1000 EUR@alice")).await["transaction"], paid["transaction"]);
            assert_eq!(desk.post("settlements?dry_run=true", pay("P", "1000 EUR@alice")).await["repeats"], true);
            assert_eq!(desk.error_code(pay("P", "1000.00 EUR")).await, 419);
            for other in [pay("P", "10 EUR"), pay("Q", "1000 EUR")] {
                let refused = desk.post("settlements", other).await;
                expect_ambiguous(&refused);
                assert!(refused["detail"].as_str().unwrap().contains("settled: alice pays 10.00 EUR to bob"));
            }
        }
        assert_eq!(first.free_balances("bob").await, ["20.00 EUR", "50 BOND"]);
    });
}

#[test]
fn use_of_an_undescribed_asset_is_recorded_before_its_first_issue() {
    with_desk(async |desk, ledger, directory| {
        let (client, key) = (ledger.client(), Key::load(&directory.join("keys/alice.key")).unwrap());
        let alice = Account::open(&client, key).await.unwrap();
        let asset = alice.asset("EUR".parse().unwrap());
        assert_eq!(desk.error_code(pay("P", "1000 EUR@alice")).await, 400);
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
fn a_first_issuance_prepared_in_minor_units_is_refused_once_the_asset_has_decimals() {
    with_desk(async |desk, _, directory| {
        let key = Key::load(&directory.join("keys/alice.key")).unwrap();
        let early = desk.post_ok("prepare", issue("E", "1000 EUR@alice")).await;
        let in_time = sign_prepared(&desk.post_ok("prepare", issue("C", "1000 CHF@alice")).await, &key);
        let settled = desk.post_ok("submit", in_time.clone()).await;
        describe_asset(&desk, "EUR", 2).await;
        describe_asset(&desk, "CHF", 2).await;
        expect_ambiguous(&desk.post("submit", sign_prepared(&early, &key)).await);
        assert_eq!(desk.post_ok("submit", in_time).await["transaction"], settled["transaction"]);
        assert_eq!(desk.free_balances("alice").await, ["10.00 CHF", "1000.00 USD"]);
    });
}

#[test]
fn an_instruction_settles_once_after_the_validity_limit_is_shortened() {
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
            assert_eq!(desk.free_balances("alice").await.last().unwrap(), free);
        });
    }
}

#[test]
fn a_transaction_that_exceeds_a_new_validity_limit_must_be_prepared_again() {
    with_desk(async |desk, ledger, directory| {
        let key = Key::load(&directory.join("keys/alice.key")).unwrap();
        let old = desk.post_ok("prepare", pay("P", "1 USD")).await;
        ledger.limit_validity(Duration::from_secs(10));
        let new = desk.post_ok("prepare", pay("P", "1 USD")).await;
        let refused = desk.post("submit", sign_prepared(&old, &key)).await;
        assert_eq!((&refused["code"], &refused["effect"]), (&json!(201), &json!("none")), "{refused}");
        assert!(refused["detail"].as_str().unwrap().contains("within 10s: prepare it again"), "{refused}");
        desk.post_ok("submit", sign_prepared(&new, &key)).await;
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

#[test]
fn an_ambiguous_iso_20022_amount_needs_a_decimal_point() {
    with_desk(async |desk, _, _| {
        desk.settle(issue("I", "500000 EUR@alice")).await;
        describe_asset(&desk, "EUR", 2).await;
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
        expect_ambiguous(&line_reports(&desk, "party=alice", &message("1000")).await[0]["problem"]);
        let report = line_reports(&desk, "party=alice", &message("1000.00")).await;
        assert_eq!(report[0]["settlement"]["legs"][0]["minor_units"], "100000", "{report}");
    });
}

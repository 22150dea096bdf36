//! Tests that a desk explains an issuer's restrictions, labels forced transfers, and nets around a restricted party.

use std::path::Path;
use std::sync::Arc;

use client::settle::{Account, Asset, Controller, Ledger, Powers};
use client::testkit::LocalLedger;
use client::verdict::{FixedKeys, ReceiptFile};
use client::{AddressBook, Key};
use ledger::Party;
use serde_json::json;

use crate::fixture::{TestDesk, strings_at, with_desk};
use crate::netting::{add_firms, payment, payment_cycle, wait_until_netted};
use crate::statements::statement;
use crate::web_ui_review::fetch_screen;

/// Creates an issuer outside the desk, and adds its asset `COIN` to the desk's address book.
async fn create_issuer(desk: &TestDesk, local: &LocalLedger) -> (Account, Controller, Asset) {
    let ledger = Ledger::builder("desk").local(local).connect().await.unwrap();
    let [mint_key, controller_key] = [4, 5].map(|seed| Key::from_seed([seed; 32]));
    let issuer = ledger.create_issuer(Powers::default().with_force(), &mint_key, &controller_key).await.unwrap();
    let mint = ledger.account_with_keys(issuer, vec![Arc::new(mint_key)]).await.unwrap();
    let coin = mint.define_asset("COIN", "Coin", 0).await.unwrap();
    desk.post_ok("parties", json!({ "name": "mint", "address": issuer.address() })).await;
    desk.post_ok("assets", json!({ "issuer": "mint", "symbol": "COIN" })).await;
    (mint, ledger.controller(issuer, vec![Arc::new(controller_key)]).await.unwrap(), coin)
}

fn party(directory: &Path, name: &str) -> Party {
    Key::load(&directory.join(format!("keys/{name}.key"))).unwrap().party()
}

#[test]
fn a_freeze_is_explained_and_a_forced_transfer_is_labelled() {
    with_desk(async |desk, local, directory| {
        let ((mint, controller, coin), [alice, bob]) =
            (create_issuer(&desk, local).await, ["alice", "bob"].map(|it| party(directory, it)));
        mint.issue("I", alice, coin.amount("100").unwrap()).await.unwrap();
        controller.freeze(&[alice]).await.unwrap();
        let refusal = desk.post("settlements", payment("P", "alice", "bob", "1 COIN")).await;
        assert_eq!(
            [&refusal["code"], &refusal["name"], &refusal["detail"]],
            [&json!(116), &json!("Restricted"), &json!("116 Restricted: the payer is frozen by the issuer")]
        );
        let preview = desk.post("settlements?dry_run=true", payment("P", "alice", "bob", "1 COIN")).await;
        assert_eq!(preview["detail"], refusal["detail"]);
        assert!(desk.get("errors/116").await["second_meaning"].to_string().contains("has frozen a party"));
        let balances = desk.get("parties/alice/balances").await;
        let restricted = balances.as_array().unwrap().iter().filter(|it| it["restriction"] == "frozen");
        assert_eq!(Vec::from_iter(restricted.map(|it| &it["free"])), ["100 COIN"]);

        mint.force("Order 17", &controller, alice, bob, coin.amount("40").unwrap()).await.unwrap();
        desk.settle(payment("later", "alice", "bob", "1 USD")).await;
        let mut movements = statement(&desk, "alice", "").await["movements"].clone();
        movements.as_array_mut().unwrap().retain(|it| it["asset"].as_str().unwrap().starts_with("COIN"));
        assert_eq!(strings_at(&movements, "/kind"), ["issue", "payment"]);
        assert_eq!(
            [&movements[1]["forced"], &movements[1]["counterparty_reference"]],
            [&json!(true), &json!("Order 17")]
        );
        assert_eq!(desk.get("settlements/Order%2017?party=mint").await["forced"], true);
        let receipt =
            ReceiptFile::read(desk.get("settlements/Order%2017/receipt?party=mint").await.to_string().as_bytes())
                .unwrap();
        assert!(
            receipt.verify(&mut FixedKeys::new(local.trusted()), &AddressBook::default()).unwrap().about()[0]
                .is_forced()
        );
        let screen = fetch_screen(&desk, "/", None).await.1;
        assert!(
            screen.contains("frozen by the issuer")
                && screen.contains("forced by the issuer")
                && !screen.contains("FROZEN"),
            "{screen}"
        );
    });
}

#[test]
fn netting_holds_the_instructions_of_a_frozen_party_and_settles_the_others() {
    with_desk(async |desk, local, directory| {
        add_firms(&desk).await;
        let (_, controller, _) = create_issuer(&desk, local).await;
        controller.freeze(&[party(directory, "frank")]).await.unwrap();
        let mut payments = payment_cycle("C", ["10 COIN"; 3]);
        payments
            .as_array_mut()
            .unwrap()
            .extend([payment("F-1", "carol", "frank", "5 COIN"), payment("F-2", "frank", "carol", "5 COIN")]);
        desk.queue(payments).await;
        wait_until_netted(&desk, &["C-1", "C-2", "C-3"]).await;
        for reference in ["F-1", "F-2"] {
            let reason = desk.wait_for_state(reference, "on_hold").await["reason"].to_string();
            assert!(reason.contains("116 Restricted: a payer or receiver is frozen by the issuer"), "{reason}");
        }
    });
}

//! Tests that netting settles queued instructions together when they cannot settle individually.

use std::collections::BTreeSet;

use client::AddressBook;
use client::strategy::Outbox;
use client::testkit::{LocalLedger, Mishap};
use client::verdict::{FixedKeys, ReceiptFile, verify_proof};
use ledger::EventKind;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, pay, run_process, strings_at, with_desk, with_fields};
use crate::web_ui_review::fetch_screen;

/// Parties that start with no funds.
const FIRMS: [&str; 4] = ["carol", "dave", "erin", "frank"];

pub(crate) async fn add_firms(desk: &TestDesk) {
    for name in FIRMS {
        desk.post_ok("parties", json!({ "name": name })).await;
    }
}

async fn issue_to(desk: &TestDesk, reference: &str, party: &str, amount: &str) {
    let issuer = if amount.ends_with("USD") { "alice" } else { "bob" };
    desk.settle(with_fields(&payment(reference, issuer, party, amount), json!({ "action": "issue" }))).await;
}

pub(crate) fn payment(reference: &str, from: &str, to: &str, amount: &str) -> Value {
    with_fields(&pay(reference, amount), json!({ "party": from, "counterparty": to }))
}

fn purchase(reference: &str, buyer: &str, seller: &str, cash: &str, bonds: &str) -> Value {
    let swap = json!({ "action": "swap", "receive": bonds, "counterparty_reference": format!("{reference}-sale") });
    with_fields(&payment(reference, buyer, seller, cash), swap)
}

/// Builds a payment cycle from Carol to Dave to Erin to Carol, with the references `NAME-1` to `NAME-3`.
pub(crate) fn payment_cycle(name: &str, amounts: [&str; 3]) -> Value {
    (0..3)
        .map(|index| payment(&format!("{name}-{}", index + 1), FIRMS[index], FIRMS[(index + 1) % 3], amounts[index]))
        .collect()
}

/// Waits until the instructions have settled, and checks that they were netted in one transaction.
pub(crate) async fn wait_until_netted(desk: &TestDesk, references: &[&str]) {
    let mut transactions = BTreeSet::new();
    for reference in references {
        let queued = desk.wait_for_state(reference, "settled").await;
        assert_eq!(queued["settlement"]["netted"], true, "{queued}");
        transactions.insert(queued["settlement"]["transaction"].to_string());
    }
    assert_eq!(transactions.len(), 1, "{references:?}");
}

/// Waits until netting has considered everything queued so far, by queueing two offsetting payments and waiting for
/// them to settle.
async fn wait_for_netting_round(desk: &TestDesk, name: &str) {
    let [there, back] = ["there", "back"].map(|way| format!("{name}-{way}"));
    desk.queue(json!([payment(&there, "alice", "bob", "9999 USD"), payment(&back, "bob", "alice", "9999 USD")])).await;
    wait_until_netted(desk, &[&there, &back]).await;
}

async fn instruction_state(desk: &TestDesk, reference: &str) -> Value {
    desk.get(&format!("instructions/{reference}")).await["state"].clone()
}

#[test]
fn a_chain_through_a_firm_without_funds_settles_and_each_trade_keeps_its_own_references() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        let side = |reference, party, counterparty, deliver, receive| {
            with_fields(
                &payment(reference, party, counterparty, deliver),
                json!({ "action": "trade", "receive": receive }),
            )
        };
        desk.queue(side("C-buys", "carol", "bob", "500 USD", "5 BOND")).await;
        desk.queue(side("B-sells", "bob", "carol", "5 BOND", "500 USD")).await;
        desk.queue(side("C-sells", "carol", "alice", "5 BOND", "510 USD")).await;
        desk.queue(side("A-buys", "alice", "carol", "510 USD", "5 BOND")).await;
        wait_until_netted(&desk, &["C-buys", "B-sells", "C-sells", "A-buys"]).await;
        assert_eq!(desk.free_balances("carol").await, ["10.00 USD"]);
        assert_eq!(desk.free_balances("alice").await, ["490.00 USD", "5 BOND"]);
        let settlement = desk.get("settlements/C-buys").await;
        assert_eq!(strings_at(&settlement["legs"], "/amount"), ["5 BOND", "500.00 USD"]);
        assert_eq!(strings_at(&settlement["references"], "/reference"), ["B-sells", "C-buys"]);
        assert_eq!(desk.get("day").await["netted"]["instructions"], 4);
    });
}

#[test]
fn a_cycle_of_trades_settles_without_any_funds() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        for index in 0..3 {
            desk.queue(purchase(&format!("T-{index}"), FIRMS[index], FIRMS[(index + 1) % 3], "700 USD", "7 BOND"))
                .await;
        }
        wait_until_netted(&desk, &["T-0", "T-1", "T-2"]).await;
        for firm in FIRMS {
            assert_eq!(desk.free_balances(firm).await, [""; 0]);
        }
        let again = desk.settle(purchase("T-1", "dave", "erin", "700 USD", "7 BOND")).await;
        assert_eq!(again, desk.get("settlements/T-1").await);
    });
}

#[test]
fn offsetting_trades_wait_until_their_net_amount_is_funded() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        desk.queue(purchase("T-1", "carol", "dave", "1030 USD", "10 BOND")).await;
        desk.queue(purchase("T-2", "dave", "carol", "1000 USD", "10 BOND")).await;
        issue_to(&desk, "first", "carol", "29.99 USD").await;
        wait_for_netting_round(&desk, "look").await;
        assert_eq!(instruction_state(&desk, "T-1").await, "lacking_funds");
        issue_to(&desk, "second", "carol", "0.01 USD").await;
        wait_until_netted(&desk, &["T-1", "T-2"]).await;
        assert_eq!([desk.free_balances("carol").await, desk.free_balances("dave").await], [vec![], vec!["30.00 USD"]]);
    });
}

#[test]
fn a_netted_payment_appears_as_an_ordinary_payment_in_lookups_receipts_and_proofs() {
    with_desk(async |desk, ledger, _| {
        add_firms(&desk).await;
        issue_to(&desk, "funds", "carol", "5 USD").await;
        let payments = payment_cycle("P", ["105 USD", "100 USD", "100 USD"]);
        desk.queue(payments.clone()).await;
        wait_until_netted(&desk, &["P-1", "P-2", "P-3"]).await;
        let settlement = desk.get("settlements/P-1").await;
        assert_eq!(settlement["kind"], "payment");
        assert_eq!(strings_at(&settlement["legs"], "/amount"), ["105.00 USD"]);
        assert_eq!(desk.settle(payments[0].clone()).await, settlement);
        assert_eq!(
            desk.post("settlements", with_fields(&payments[0], json!({ "deliver": "1 USD" }))).await["status"],
            409
        );
        let keys = &mut FixedKeys::new(ledger.trusted());
        let proof = verify_proof(desk.get("settlements/P-1/proof").await.to_string().as_bytes(), keys).unwrap();
        let receipt = ReceiptFile::read(desk.get("settlements/P-1/receipt").await.to_string().as_bytes()).unwrap();
        for file in [proof, receipt.verify(keys, &AddressBook::default()).unwrap()] {
            let [proved] = file.about()[..] else { panic!("{file:?}") };
            let units: Vec<i128> = proved.legs.iter().map(|leg| leg.quantity.minor_units()).collect();
            assert_eq!((proved.event, units), (EventKind::Paid, vec![10_500]));
        }
        assert_eq!(desk.free_balances("dave").await, ["5.00 USD"]);
    });
}

#[test]
fn netting_prefers_higher_value_unless_priority_outweighs_it() {
    for (priority, winner, loser) in [(5, "large", "small"), (1, "small", "large")] {
        with_desk(async |desk, _, _| {
            add_firms(&desk).await;
            issue_to(&desk, "funds", "carol", "10 USD").await;
            let small = with_fields(&payment("small", "carol", "dave", "110 USD"), json!({ "priority": priority }));
            let (large, back) =
                (payment("large", "carol", "erin", "310 USD"), payment("B-2", "erin", "carol", "300 USD"));
            desk.queue(json!([small, payment("B-1", "dave", "carol", "100 USD"), large, back])).await;
            wait_until_netted(&desk, &[winner]).await;
            assert_eq!(instruction_state(&desk, loser).await, "lacking_funds");
        });
    }
}

#[test]
fn in_a_bulk_submission_a_small_payment_does_not_take_the_funds_of_a_cycle() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        issue_to(&desk, "funds", "carol", "10 USD").await;
        let mut all = vec![payment("small", "carol", "frank", "10 USD")];
        all.extend(payment_cycle("P", ["510 USD", "500 USD", "500 USD"]).as_array().unwrap().clone());
        all.extend((0..20).map(|number| pay(&format!("other-{number}"), "1 USD")));
        desk.queue(json!(all)).await;
        wait_until_netted(&desk, &["P-1", "P-2", "P-3"]).await;
        assert_eq!(desk.wait_for_state("other-19", "settled").await["settlement"]["netted"], false);
        desk.wait_for_state("small", "lacking_funds").await;
    });
}

#[test]
fn netting_small_payments_does_not_use_funds_reserved_for_a_large_payment() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        desk.queue(payment("large", "carol", "frank", "900 USD")).await;
        issue_to(&desk, "first", "carol", "10 USD").await;
        desk.queue(payment_cycle("small", ["30 USD", "20 USD", "20 USD"])).await;
        wait_for_netting_round(&desk, "look").await;
        assert_eq!(instruction_state(&desk, "small-1").await, "lacking_funds");
        desk.queue(payment_cycle("larger", ["5005 USD", "5000 USD", "5000 USD"])).await;
        wait_until_netted(&desk, &["larger-1", "larger-2", "larger-3"]).await;
    });
}

#[test]
fn a_held_instruction_is_not_netted_until_it_is_released() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        let mut payments = payment_cycle("P", ["100 USD"; 3]);
        payments[1]["hold"] = json!(true);
        desk.queue(payments).await;
        wait_for_netting_round(&desk, "look").await;
        assert_eq!(instruction_state(&desk, "P-1").await, "lacking_funds");
        desk.change_instruction("P-2/release").await;
        wait_until_netted(&desk, &["P-1", "P-2", "P-3"]).await;
    });
}

#[test]
fn a_cycle_is_found_in_a_queue_longer_than_the_netting_window() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        let payments = payment_cycle("P", ["100 USD"; 3]);
        desk.queue(json!([payments[0], payments[1]])).await;
        desk.queue((0..1_500).map(|number| payment(&format!("H-{number}"), "frank", "bob", "1 USD")).collect()).await;
        desk.queue(payments[2].clone()).await;
        wait_until_netted(&desk, &["P-1", "P-2", "P-3"]).await;
    });
}

#[test]
fn netting_uses_several_transactions_if_the_trades_do_not_fit_in_one() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        let trade =
            |index: usize| purchase(&format!("T-{index}"), FIRMS[index % 2], FIRMS[1 - index % 2], "70 USD", "7 BOND");
        desk.queue((0..300).map(trade).collect()).await;
        for index in 0..300 {
            desk.wait_for_state(&format!("T-{index}"), "settled").await;
        }
        assert_eq!(desk.get("day").await["netted"]["instructions"], 300);
    });
}

#[test]
fn a_refused_netting_transaction_is_retried() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        desk.node.plan([Mishap::Refuse(proto::Problem::bad_request("body", "held up")), Mishap::LoseAnswer]);
        desk.queue(payment_cycle("P", ["100 USD"; 3])).await;
        wait_until_netted(&desk, &["P-1", "P-2", "P-3"]).await;
    });
}

#[test]
fn a_netting_transaction_interrupted_by_a_crash_settles_once() {
    for has_reached_ledger in [false, true] {
        let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
        let outbox = directory.path().join("first/outbox");
        run_process(async {
            let desk = TestDesk::open_funded(&ledger, directory.path()).await;
            add_firms(&desk).await;
            issue_to(&desk, "funds", "carol", "50 USD").await;
            desk.node.plan([Mishap::Hang]);
            drop(tokio::spawn(
                async move { desk.queue(payment_cycle("crash", ["105 USD", "100 USD", "100 USD"])).await },
            ));
            let has_transaction = |file: std::io::Result<std::fs::DirEntry>| {
                has_crash_reference(&std::fs::read(file.unwrap().path()).unwrap_or_default())
            };
            while !std::fs::read_dir(&outbox).unwrap().any(has_transaction) {
                tokio::task::yield_now().await;
            }
        });
        let stored = Outbox::open(&outbox).unwrap().kept().unwrap();
        let sent = stored.into_iter().find(|stored| has_crash_reference(stored.bytes())).unwrap();
        run_process(async {
            assert!(!has_reached_ledger || ledger.client().submit(&sent).await.is_committed());
            let desk = TestDesk::open(&ledger, directory.path(), "first").await;
            wait_until_netted(&desk, &["crash-1", "crash-2", "crash-3"]).await;
            assert_eq!(desk.get("settlements/crash-1").await["transaction"], sent.id().to_string());
            wait_for_netting_round(&desk, "look").await;
            assert_eq!(
                [desk.free_balances("carol").await, desk.free_balances("dave").await],
                [["45.00 USD"], ["5.00 USD"]]
            );
        });
    }
}

fn has_crash_reference(bytes: &[u8]) -> bool {
    bytes.windows(7).any(|window| window == b"crash-3")
}

#[test]
fn with_scoped_tokens_netting_is_bilateral_or_within_a_netting_group() {
    with_desk(async |desk, _, _| {
        add_firms(&desk).await;
        let token = json!({ "name": "carol", "rights": ["see"], "parties": ["carol"], "confined": true });
        let carol = desk.with_token(&desk.post_ok("tokens", token).await["secret"]);
        desk.queue(payment_cycle("secret", ["123.45 USD"; 3])).await;
        desk.post_ok("settings", json!({ "netting_groups": [["carol", "dave", "frank"], ["dave", "erin"]] })).await;
        wait_for_netting_round(&desk, "look").await;
        assert_eq!(instruction_state(&desk, "secret-1").await, "lacking_funds");
        desk.post_ok("settings", json!({ "netting_groups": [["carol", "dave", "erin"]] })).await;
        wait_until_netted(&desk, &["secret-1", "secret-2", "secret-3"]).await;

        // Carol's token can read her own payment, but not the second payment, to which she is not a party.
        let own = carol.get("settlements/secret-1").await;
        assert_eq!(carol.get("settlements/secret-2?party=dave").await["status"], 404);
        let (status, markup) =
            fetch_screen(&carol, &format!("/settlements/{}", own["position"].as_str().unwrap()), None).await;
        assert_eq!(status, 200);
        for seen in [markup, carol.get("settlements").await.to_string(), carol.get("instructions").await.to_string()] {
            assert!(seen.contains("secret-1") && !seen.contains("secret-2"), "{seen}");
        }
    });
}

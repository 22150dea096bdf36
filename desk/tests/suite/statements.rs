//! Tests that statements include every movement, reconcile with the ledger's balances, and report gaps.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use client::testkit::LocalLedger;
use client::verdict::{FixedKeys, verify_proof};
use client::{Account, Key};
use desk::DeskFault;
use desk_engine::{DeskLocations, back_up};
use ledger::{AssetType, Quantity};
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, options, pay, propose, run_process, strings_at, swap, with_desk, with_fields};
use crate::history::{ledger_with_incarnation, options_with_new_journal, prune, restore_ledger};
use crate::matching::{buy, sell, with_two_desks};
use crate::web_ui::{body_text, request_ui, session_cookie};

const DAY: Duration = Duration::from_secs(86_400);

/// Fetches a statement and checks that each opening balance plus its movements equals the closing balance.
pub(crate) async fn statement(desk: &TestDesk, party: &str, query: &str) -> Value {
    let statement = desk.get(&format!("parties/{party}/statement?{query}")).await;
    assert!(statement.get("code").is_none(), "{statement}");
    for part in ["minor_units", "free_minor_units", "locked_minor_units"] {
        let units = |funds: &Value| funds[part].as_str().unwrap().parse::<i128>().unwrap();
        let mut moved = BTreeMap::<&str, i128>::new();
        for movement in statement["movements"].as_array().unwrap() {
            *moved.entry(movement["asset"].as_str().unwrap()).or_default() += units(&movement["change"]);
        }
        for balance in statement["balances"].as_array().unwrap() {
            let moved = moved.remove(balance["asset"].as_str().unwrap()).unwrap_or_default();
            assert_eq!(units(&balance["opening"]) + moved, units(&balance["closing"]), "{statement}");
        }
        assert!(moved.is_empty(), "{statement}");
    }
    statement
}

/// Returns a summary of each of a party's movements, after checking that the closing balances match the ledger.
async fn movements(desk: &TestDesk, party: &str) -> Vec<String> {
    let path = format!("parties/{party}/balances");
    assert_eq!(desk.get(&format!("{path}?at=2200-01-01")).await, desk.get(&path).await);
    summarise_movements(&statement(desk, party, "").await)
}

fn summarise_movements(statement: &Value) -> Vec<String> {
    let words = |movement: &Value| {
        let parts = ["/kind", "/change/free", "/change/locked_minor_units", "/reference", "/counterparty"];
        let parts = parts.iter().filter_map(|pointer| movement.pointer(pointer)?.as_str());
        parts.filter(|part| *part != "0").collect::<Vec<_>>().join(" ")
    };
    statement["movements"].as_array().unwrap().iter().map(words).collect()
}

fn load_key(directory: &Path, name: &str) -> Key {
    Key::load(&directory.join(format!("keys/{name}.key"))).unwrap()
}

/// Pays an unrelated party from Alice's wallet, without the desk or a reference. Returns the batch number.
async fn pay_by_wallet(ledger: &LocalLedger, directory: &Path, minor_units: i128) -> u64 {
    let (client, alice) = (ledger.client(), load_key(directory, "alice"));
    let dollars = AssetType { issuer: alice.party(), symbol: "USD".parse().unwrap() };
    let account = Account::open(&client, alice).await.unwrap();
    let outcome = account.transfer(Key::from_seed([7; 32]).party(), dollars, Quantity::new(minor_units)).await;
    assert!(outcome.unwrap().is_committed());
    client.position(client::Consistency::Linearizable).await.unwrap().batch
}

#[test]
fn every_movement_is_listed_with_its_kind_even_without_a_reference() {
    with_desk(async |desk, ledger, directory| {
        desk.settle(pay("P", "1 USD")).await;
        pay_by_wallet(ledger, directory, 250).await;
        desk.settle(propose("T-1")).await;
        desk.settle(with_fields(&accept("B-1"), json!({ "counterparty_reference": "T-1" }))).await;
        desk.settle(propose("T-2")).await;
        desk.settle(json!({ "action": "withdraw", "party": "alice", "reference": "T-2" })).await;
        desk.settle(swap("T-3")).await;
        desk.settle(propose("T-4")).await;
        let outsider = Account::open(&ledger.client(), Key::from_seed([7; 32])).await.unwrap();
        assert!(
            outsider
                .issue("X".parse().unwrap(), load_key(directory, "bob").party(), Quantity::new(9))
                .await
                .unwrap()
                .is_committed()
        );
        let mut alice_movements = movements(&desk, "alice").await;
        // Sort each swap's two movements, because their order depends on the parties' keys.
        alice_movements[4..6].sort();
        alice_movements[8..10].sort();
        assert_eq!(
            alice_movements,
            [
                "issue 1000.00 USD USD",
                "payment -1.00 USD P bob",
                "transfer -2.50 USD",
                "lock -100.50 USD 10050 T-1 bob",
                "swap 0.00 USD -10050 T-1 bob",
                "swap 5 BOND T-1 bob",
                "lock -100.50 USD 10050 T-2 bob",
                "unlock 100.50 USD -10050 T-2 bob",
                "swap -100.50 USD T-3 bob",
                "swap 5 BOND T-3 bob",
                "lock -100.50 USD 10050 T-4 bob",
            ]
        );
        let bob_movements = movements(&desk, "bob").await;
        assert!(bob_movements.len() == 7 && bob_movements[6].starts_with("transfer 9 X@party1"), "{bob_movements:?}");
        let bob_movements = statement(&desk, "bob", "").await;
        assert_eq!(strings_at(&bob_movements["movements"], "/counterparty_reference")[1..4], ["P", "T-1", "T-1"]);
        let signed =
            client::verdict::read_signed_head(bob_movements["head"]["canonical"].as_str().unwrap().as_bytes()).unwrap();
        assert_eq!((signed.signers_among(&[ledger.node_key()]), signed.head.size.get()), (1, ledger.size()));
        assert_eq!(bob_movements["head"]["hash"], signed.head.hash().to_string());
    });
}

#[test]
fn a_transfer_without_a_change_output_is_listed_with_its_transaction_id() {
    with_desk(async |desk, ledger, directory| {
        pay_by_wallet(ledger, directory, 100_000).await;
        assert_eq!(movements(&desk, "alice").await, ["issue 1000.00 USD USD", "transfer -1000.00 USD"]);
        assert_eq!(strings_at(&statement(&desk, "alice", "").await["movements"], "/transaction")[1].len(), 64);
    });
}

#[test]
fn payments_that_share_a_transaction_are_one_movement_each() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settlements", (0..600).map(|number| pay(&format!("P-{number}"), "1 USD")).collect()).await;
        for party in ["alice", "bob"] {
            let moved = movements(&desk, party).await;
            assert_eq!((moved.len(), moved.iter().filter(|words| words.starts_with("payment")).count()), (601, 600));
        }
    });
}

#[test]
fn each_period_opens_with_the_previous_closing_balance() {
    with_desk(async |desk, ledger, _| {
        for (reference, amount) in [("2", "2 USD"), ("3", "3 USD"), ("4", "4 USD")] {
            ledger.clock().advance(DAY);
            desk.settle(pay(reference, amount)).await;
        }
        let day = statement(&desk, "alice", "from=2026-01-03&to=2026-01-03").await;
        assert_eq!(summarise_movements(&day), ["payment -3.00 USD 3 bob"]);
        assert_eq!(
            [&day["balances"][0]["opening"]["total"], &day["balances"][0]["closing"]["total"]],
            ["998.00 USD", "995.00 USD"]
        );
        assert_eq!((&day["to"], &day["is_final"]), (&json!("2026-01-04T00:00:00.000Z"), &json!(true)));
        assert_eq!(statement(&desk, "alice", "from=2026-01-04").await["is_final"], false);
        for (at, free) in [
            ("2025-12-31", vec![]),
            ("2026-01-02", vec!["998.00 USD"]),
            ("2026-01-03T01:00:00%2B01:00", vec!["998.00 USD"]),
            ("2026-01-03T01:00:00.001%2B01:00", vec!["995.00 USD"]),
        ] {
            assert_eq!(strings_at(&desk.get(&format!("parties/alice/balances?at={at}")).await, "/free"), free, "{at}");
            assert_eq!(
                strings_at(&statement(&desk, "alice", &format!("at={at}")).await["balances"], "/closing/free"),
                free
            );
        }
        let (mut parts, mut from) = (Vec::new(), Some("2026-01-01".to_owned()));
        while let Some(next) = from {
            let part = statement(&desk, "alice", &format!("limit=3&from={next}")).await;
            from = part["next"].as_str().map(str::to_owned);
            parts.push(summarise_movements(&part));
        }
        assert_eq!((parts.len(), parts.concat()), (2, movements(&desk, "alice").await));
        for wrong in
            ["from=2026-01-03&to=2026-01-01", "at=2026-01-03&to=2026-01-03", "at=today", "format=pdf", "limit=0"]
        {
            assert_eq!(desk.get(&format!("parties/alice/statement?{wrong}")).await["status"], 400, "{wrong}");
        }
    });
}

#[test]
fn dates_and_times_without_an_offset_are_in_the_desks_time_zone() {
    with_desk(async |desk, ledger, _| {
        ledger.clock().advance(DAY * 100);
        desk.post_ok("settings", json!({ "time_zone": "America/New_York" })).await;
        for (query, from, to) in [
            ("from=2026-03-08&to=2026-03-08", "2026-03-08T05:00:00.000Z", "2026-03-09T04:00:00.000Z"),
            (
                "from=2026-03-08T01:30&to=2026-03-08T09:00:00Z",
                "2026-03-08T06:30:00.000Z",
                "2026-03-08T09:00:00.000Z",
            ),
            (
                "from=2026-03-08%2B01:00&to=2026-03-08%2B01:00",
                "2026-03-07T23:00:00.000Z",
                "2026-03-08T23:00:00.000Z",
            ),
        ] {
            let statement = statement(&desk, "alice", query).await;
            assert_eq!([&statement["from"], &statement["to"]], [from, to], "{query}");
        }
        let skipped = desk.get("parties/alice/statement?at=2026-03-08T02:30").await;
        assert!(skipped["detail"].as_str().unwrap().contains("add an offset"), "{skipped}");
        assert_eq!(
            strings_at(&desk.get("settlements?to=2025-12-31").await["settlements"], "/reference"),
            ["USD", "BOND"]
        );
    });
}

#[test]
fn a_trade_between_two_desks_has_the_firms_own_references() {
    with_two_desks(async |buyer, seller| {
        seller.queue(sell("S-1", json!({}))).await;
        buyer.queue(buy("B-1", json!({}))).await;
        seller.wait_for_state("S-1", "settled").await;
        for (desk, party, own, other) in [(seller, "bob", "S-1", "B-1"), (buyer, "alice", "B-1", "S-1")] {
            let moved = statement(desk, party, "").await["movements"].clone();
            assert!(strings_at(&moved, "/reference")[1..].iter().all(|reference| reference == own), "{moved}");
            assert!(
                strings_at(&moved, "/counterparty_reference").ends_with(&[other, other].map(str::to_owned)),
                "{moved}"
            );
        }
    });
}

#[test]
fn netted_payments_are_listed_even_if_they_offset_exactly() {
    with_desk(async |desk, _, _| {
        let back = with_fields(&pay("back", "5000 USD"), json!({ "party": "bob", "counterparty": "alice" }));
        desk.queue(json!([pay("there", "5000 USD"), back])).await;
        desk.wait_for_state("back", "settled").await;
        let mut moved = movements(&desk, "alice").await.split_off(1);
        moved.sort();
        assert_eq!(moved, ["payment -5000.00 USD there bob", "payment 5000.00 USD bob"]);
    });
}

#[test]
fn a_balance_beyond_128_bits_is_exact_and_iso_20022_refuses_it() {
    with_desk(async |desk, ledger, directory| {
        let issuer = Account::open(&ledger.client(), Key::from_seed([7; 32])).await.unwrap();
        for _ in 0..3 {
            let issued =
                issuer.issue("X".parse().unwrap(), load_key(directory, "bob").party(), Quantity::new(i128::MAX)).await;
            assert!(issued.unwrap().is_committed());
        }
        let balances = desk.get("parties/bob/statement").await["balances"].clone();
        assert_eq!(strings_at(&balances, "/closing/minor_units"), ["50", "510423550381407695195061911147652317181"]);
        let refusal = desk.get("parties/bob/statement?format=semt.002").await;
        assert!(refusal["detail"].as_str().unwrap().contains("nothing is rounded"), "{refusal}");
    });
}

#[test]
fn movements_made_while_the_desk_was_down_are_recorded_once() {
    let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        movements(&desk, "alice").await;
        desk.settle(pay("unrecorded", "1 USD")).await;
    });
    run_process(pay_by_wallet(&ledger, directory.path(), 200));
    for name in ["first", "first", "second"] {
        run_process(async {
            let expected = ["issue 1000.00 USD USD", "payment -1.00 USD unrecorded bob", "transfer -2.00 USD"];
            assert_eq!(movements(&TestDesk::open(&ledger, directory.path(), name).await, "alice").await, expected);
        });
    }
}

#[test]
fn unread_pruned_batches_form_a_gap_in_which_no_statement_can_end() {
    let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    run_process(async { movements(&TestDesk::open_funded(&ledger, directory.path()).await, "alice").await });
    run_process(async {
        for minor_units in [100, 200] {
            ledger.clock().advance(DAY);
            pay_by_wallet(&ledger, directory.path(), minor_units).await;
        }
        prune(&ledger, 2).await;
        ledger.clock().advance(DAY);
        pay_by_wallet(&ledger, directory.path(), 400).await;
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        assert_eq!(movements(&desk, "alice").await, ["issue 1000.00 USD USD", "gap -3.00 USD", "transfer -4.00 USD"]);
        assert_eq!(strings_at(&statement(&desk, "bob", "").await["gaps"], "/until"), ["2026-01-03T00:00:00.000Z"]);
        for inside in ["balances?at=2026-01-01", "statement?from=2026-01-02", "statement?to=2026-01-02"] {
            let refusal = desk.get(&format!("parties/alice/{inside}")).await;
            assert_eq!((&refusal["code"], &refusal["resource"]["name"]), (&json!(308), &json!("gap")), "{refusal}");
        }
        let shortened = statement(&desk, "alice", "from=2026-01-02&skip_gaps=true").await;
        assert_eq!(
            (&shortened["from"], summarise_movements(&shortened).len()),
            (&json!("2026-01-03T00:00:00.001Z"), 1)
        );
        assert!(
            shortened.get("gaps").is_some() && statement(&desk, "alice", "from=2026-01-04").await.get("gaps").is_none()
        );
        for format in ["csv", "semt.017"] {
            let file =
                body_text(desk.send("GET", &format!("parties/alice/statement?format={format}"), &[], ()).await).await;
            assert!(file.contains("The ledger pruned batches") && file.contains("3.00"), "{file}");
        }

        let new = TestDesk::open(&ledger, directory.path(), "second").await;
        assert_eq!(movements(&new, "alice").await, ["gap 997.00 USD", "transfer -4.00 USD"]);
        // A key that the desk generates has no earlier history, so its statement has no gap.
        new.post_ok("parties", json!({ "name": "carol" })).await;
        assert_eq!(statement(&new, "carol", "").await.get("gaps"), None);
    });
}

#[test]
fn recorded_movements_survive_pruning_and_are_backed_up() {
    let (ledger, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
    let recorded = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        pay_by_wallet(&ledger, directory.path(), 100).await;
        let recorded = movements(&desk, "alice").await;
        back_up(
            &directory.path().join("first"),
            DeskLocations::default(),
            &directory.path().join("copy"),
            &|_, _| {},
        )
        .unwrap();
        recorded
    });
    assert!(!directory.path().join("copy/movements.sqlite-wal").exists());
    run_process(async {
        prune(&ledger, 1).await;
        assert_eq!(movements(&TestDesk::open(&ledger, directory.path(), "copy").await, "alice").await, recorded);
    });
}

#[test]
fn a_ledger_restore_rolls_back_movements_even_if_no_event_was_lost() {
    for has_undone_event in [false, true] {
        let (old, directory) = (ledger_with_incarnation(Some(1)), tempfile::tempdir().unwrap());
        let new = run_process(async {
            let desk = TestDesk::open_funded(&old, directory.path()).await;
            let surviving_batch = pay_by_wallet(&old, directory.path(), 100).await;
            movements(&desk, "alice").await;
            if has_undone_event {
                desk.settle(pay("undone", "2 USD")).await;
            } else {
                let issuer = Account::open(&old.client(), load_key(directory.path(), "alice")).await.unwrap();
                assert!(issuer.redeem("USD".parse().unwrap(), Quantity::new(200)).await.unwrap().is_committed());
            }
            assert_eq!(movements(&desk, "alice").await.len(), 3);
            restore_ledger(&old, surviving_batch, Some(2)).await
        });
        run_process(async {
            for minor_units in [300, 400] {
                pay_by_wallet(&new, directory.path(), minor_units).await;
            }
            let options = if has_undone_event {
                options_with_new_journal(directory.path())
            } else {
                options(directory.path(), "first")
            };
            let moved = movements(&TestDesk::open_with_options(&new, options).await.unwrap(), "alice").await;
            assert_eq!(moved[1..], ["transfer -1.00 USD", "transfer -3.00 USD", "transfer -4.00 USD"]);
        });
        let names = std::fs::read_dir(directory.path().join("first")).unwrap().map(|entry| entry.unwrap().file_name());
        assert_eq!(
            names.into_iter().any(|name| name.to_string_lossy().starts_with("movements.until-")),
            has_undone_event
        );
    }
}

#[test]
fn a_movements_database_with_a_newer_format_is_refused() {
    let (ledger, directory) = (ledger_with_incarnation(None), tempfile::tempdir().unwrap());
    run_process(async { drop(TestDesk::open_funded(&ledger, directory.path()).await) });
    let file = directory.path().join("first/movements.sqlite");
    let mut bytes = std::fs::read(&file).unwrap();
    // Raise the format version from 1 to 2 by changing the last byte of `user_version` in the SQLite header.
    assert_eq!(std::mem::replace(&mut bytes[63], 2), 1);
    std::fs::write(&file, bytes).unwrap();
    let refused: Option<DeskFault> =
        run_process(TestDesk::open_with_options(&ledger, options(directory.path(), "first"))).err();
    assert!(refused.unwrap().to_string().contains("has format 2, but this binary supports formats up to 1"));
}

#[test]
fn a_newly_followed_party_gets_its_earlier_movements() {
    with_desk(async |desk, ledger, _| {
        let carol = Account::open(&ledger.client(), Key::from_seed([7; 32])).await.unwrap();
        let mut named = json!({ "name": "carol", "address": carol.party().address() });
        desk.post_ok("parties", named.clone()).await;
        assert!(carol.issue("X".parse().unwrap(), carol.party(), Quantity::new(1)).await.unwrap().is_committed());
        desk.settle(with_fields(&pay("P", "1 USD"), json!({ "counterparty": "carol" }))).await;
        assert_eq!(desk.get("parties/carol/statement").await["status"], 404);
        named["follow"] = true.into();
        desk.post_ok("parties", named).await;
        assert_eq!(movements(&desk, "carol").await, ["unknown 1 X@carol", "payment 1.00 USD alice"]);
        assert!(carol.issue("X".parse().unwrap(), carol.party(), Quantity::new(2)).await.unwrap().is_committed());
        assert_eq!(movements(&desk, "carol").await[2..], ["transfer 2 X@carol"]);
    });
}

#[test]
fn the_web_ui_shows_a_statement_only_to_tokens_that_may_see_the_party() {
    with_desk(async |desk, _, _| {
        desk.settle(swap("=SUM(A1)")).await;
        let token = json!({ "name": "bobs", "rights": ["see"], "parties": ["bob"], "confined": true });
        let bobs = desk.with_token(&desk.post_ok("tokens", token).await["secret"]);
        let cookie = session_cookie(&desk, &bobs.token).await;
        let open = async |path: &str| request_ui(&desk, path, &[("cookie", &cookie)], None).await;
        let screen = body_text(open("/statements").await).await;
        for part in ["Closing balance", "=SUM(A1)", "/statements/download?format=csv&amp;from=2026-01-01&amp;party=bob"]
        {
            assert!(screen.contains(part), "{part}: {screen}");
        }
        assert!(body_text(open("/statements?from=2026-01-01+00%3A01").await).await.contains("Opening balance"));
        let link = screen.rsplit("href=\"/settlements/").next().unwrap().split('"').next().unwrap();
        assert!(body_text(open(&format!("/settlements/{link}")).await).await.contains("=SUM(A1)"));
        assert!(body_text(open("/statements?from=soon").await).await.contains("This is not a valid date or time"));
        for (format, part) in [
            ("csv", ",bob,BOND,-5,-5,0,45,'=SUM(A1),alice,"),
            ("semt.002", "<AggtBal><ShrtLngInd>LONG</ShrtLngInd><Qty><Qty><Qty><Unit>45<"),
            ("semt.017", "<Amt Ccy=\"USD\">100.50</Amt><CdtDbt>CRDT"),
        ] {
            let file = body_text(open(&format!("/statements/download?party=bob&format={format}")).await).await;
            assert!(file.contains(part), "{file}");
            assert_eq!(
                file,
                body_text(bobs.send("GET", &format!("parties/bob/statement?format={format}"), &[], ()).await).await
            );
        }
        for path in ["/statements?party=alice", "/statements/download?party=alice&format=csv"] {
            assert_eq!(open(path).await.status(), 403, "{path}");
        }
        for path in ["parties/alice/statement", "parties/alice/balances?at=2026-01-01"] {
            assert_eq!(bobs.get(path).await["status"], 403, "{path}");
        }
    });
}

#[test]
fn the_pages_of_a_statement_are_numbered_and_share_an_id_and_a_local_period() {
    with_desk(async |desk, ledger, _| {
        desk.post_ok("settings", json!({ "time_zone": "America/New_York" })).await;
        for reference in ["P-1", "P-2", "P-3"] {
            ledger.clock().advance(std::time::Duration::from_secs(86_400));
            desk.settle(pay(reference, "1 USD")).await;
        }
        let element = |file: &str, name: &str| {
            file.split_once(&format!("<{name}>")).unwrap().1.split('<').next().unwrap().to_owned()
        };
        let (mut pages, mut ids) = (Vec::new(), Vec::new());
        for party in ["alice", "bob"] {
            let mut next =
                Some(format!("parties/{party}/statement?format=semt.017&from=2026-01-01&to=2026-01-02&limit=1"));
            while let Some(path) = next {
                let response = desk.send("GET", &path, &[], ()).await;
                next = response
                    .headers()
                    .get("link")
                    .map(|link| link.to_str().unwrap()["</v1/".len()..].split('>').next().unwrap().to_owned());
                let file = body_text(response).await;
                assert_eq!(
                    ["FrDtTm", "ToDtTm"].map(|name| element(&file, name)),
                    ["2026-01-01T00:00:00.000-05:00", "2026-01-02T23:59:59.999-05:00"]
                );
                pages.push(
                    ["PgNb", "LastPgInd", "DtTm"]
                        .map(|name| element(&file, name).chars().take(10).collect::<String>())
                        .join(" "),
                );
                ids.push(element(&file, "StmtId"));
            }
        }
        assert_eq!(pages, ["1 false 2026-01-01", "2 true 2026-01-02"].repeat(2));
        assert!(ids[0] == ids[1] && ids[1] != ids[2], "{ids:?}");
    });
}

#[test]
fn netted_movements_are_marked() {
    with_desk(async |desk, _, _| {
        desk.queue(json!([pay("P-1", "5000 USD"), crate::queued::payment_from_bob("P-2", "4500 USD")])).await;
        desk.wait_for_state("P-1", "settled").await;
        let found = statement(&desk, "alice", "").await;
        assert_eq!([0, 1, 2].map(|row| found["movements"][row]["netted"] == true), [false, true, true]);
        let file = body_text(desk.send("GET", "parties/alice/statement?format=csv", &[], ()).await).await;
        assert_eq!(file.matches(",netted,").count(), 2, "{file}");
    });
}

#[test]
fn a_payment_without_a_reference_is_in_the_blotter_with_its_proof() {
    with_desk(async |desk, ledger, directory| {
        pay_by_wallet(ledger, directory, 123).await;
        desk.settle(pay("later", "1 USD")).await;
        let listed = desk.get("settlements").await;
        let paid =
            listed["settlements"].as_array().unwrap().iter().find(|it| it.to_string().contains("\"123\"")).unwrap();
        let session = session_cookie(&desk, &desk.token).await;
        let page = async |path: &str| body_text(request_ui(&desk, path, &[("cookie", &session)], None).await).await;
        assert!(page("/blotter").await.contains("1.23"));
        let proof = page(&format!("/settlements/{}/proof", paid["position"].as_str().unwrap())).await;
        let proved = verify_proof(proof.as_bytes(), &mut FixedKeys::new(ledger.trusted())).unwrap();
        assert_eq!(proved.about()[0].legs[0].quantity, Quantity::new(123));
    });
}

//! Swaps in one transaction, for which the desk signs as both parties.

use client::testkit::{LocalLedger, Mishap};
use desk::{DeskOptions, StrategyChoice};
use serde_json::{Value, json};

use crate::files::{blotter, firm, reports, results};
use crate::fixture::{TestDesk, accept, changed, options, pay, propose, run_process, swap, texts, with_desk};
use crate::idempotency::crash_during;
use crate::web_ui::{cookie, text, visit};

/// Builds the standard test swap as submitted from Bob's side.
fn reversed(reference: &str) -> Value {
    changed(&accept(reference), json!({ "action": "swap" }))
}

/// The number of a settlement's transactions.
async fn steps(desk: &TestDesk, reference: &str) -> usize {
    let receipt = desk.get(&format!("settlements/{reference}/receipt")).await;
    assert_eq!(receipt["settlement"]["status"], "settled");
    1 + receipt["earlier_transactions"].as_array().map_or(0, Vec::len)
}

#[test]
fn a_swap_settles_in_one_transaction_under_the_references_of_both() {
    with_desk(async |desk, ledger, folder| {
        let size = ledger.size();
        desk.node.plan([Mishap::LoseAnswer, Mishap::LoseRequest]);
        let instruction = changed(&swap("A-1"), json!({ "counterparty_reference": "B-1" }));
        let settled = desk.settle(instruction.clone()).await;
        assert_eq!((&settled["status"], &settled["kind"]), (&json!("settled"), &json!("swap")));
        assert_eq!(texts(&settled["references"], "/reference"), ["A-1", "B-1"]);
        assert_eq!(ledger.size(), size + 1);
        assert_eq!(desk.free("alice").await, ["5 BOND", "899.50 USD"]);
        assert_eq!(desk.settle(instruction).await, settled);
        let bob = firm(ledger, folder, "bob").await;
        assert_eq!(bob.get("settlements/B-1").await["position"], settled["position"]);
        for party in ["alice", "bob"] {
            let listed = desk.get(&format!("settlements?party={party}&asset=BOND&status=settled")).await;
            assert_eq!(listed.to_string().matches(settled["position"].as_str().unwrap()).count(), 1, "{listed}");
        }
    });
}

#[test]
fn a_trade_settles_once_whichever_way_and_side_it_comes_from() {
    with_desk(async |desk, _, _| {
        let swapped = desk.settle(swap("S")).await["transaction"].clone();
        for again in [reversed("S"), propose("S"), accept("S")] {
            assert_eq!(desk.settle(again).await["transaction"], swapped);
        }
        desk.settle(propose("T")).await;
        let refusal = desk.post("settlements", swap("T")).await;
        assert!(refusal["code"] == 419 && refusal["detail"].to_string().contains("`accept`"), "{refusal}");
        let accepted = desk.settle(accept("T")).await["transaction"].clone();
        for again in [swap("T"), reversed("T")] {
            assert_eq!(desk.settle(again).await["transaction"], accepted);
        }
        desk.settle(pay("P", "1 USD")).await;
        for other in [
            changed(&swap("S"), json!({ "receive": "6 BOND" })),
            changed(&swap("S"), json!({ "counterparty_reference": "new" })),
            changed(&swap("new"), json!({ "counterparty_reference": "S" })),
            changed(&swap("S"), json!({ "counterparty_reference": "T" })),
            changed(&reversed("S"), json!({ "action": "propose" })),
            pay("S", "100.50 USD"),
            swap("P"),
            reversed("P"),
        ] {
            assert_eq!(desk.post("settlements?dry_run", other.clone()).await["code"], 419, "{other}");
            assert_eq!(desk.refusal(other.clone()).await, 419, "{other}");
        }
        assert_eq!(desk.free("alice").await, ["10 BOND", "798.00 USD"]);
    });
}

#[test]
fn two_desks_that_get_the_two_sides_at_once_settle_each_trade_once() {
    with_desk(async |one, ledger, folder| {
        let other = TestDesk::open(ledger, folder, "second").await;
        // The swaps take all of Bob's bonds, so the slower desk also sees insufficient funds.
        let all = |side: fn(&str) -> Value, cash: &str, bonds: &str| -> Value {
            (0..50)
                .map(|number| changed(&side(&format!("T-{number}")), json!({ cash: "1 USD", bonds: "1 BOND" })))
                .collect()
        };
        let (first, second) = tokio::join!(
            one.post("settlements", all(swap, "deliver", "receive")),
            other.post("settlements", all(reversed, "receive", "deliver"))
        );
        assert_eq!(texts(&first, "/problem/detail").concat() + &texts(&second, "/problem/detail").concat(), "");
        assert_eq!(texts(&first, "/settlement/position"), texts(&second, "/settlement/position"));
        assert_eq!(one.free("alice").await, ["50 BOND", "950.00 USD"]);
    });
}

#[test]
fn a_restarted_desk_finishes_the_swap_in_its_outbox() {
    let (ledger, folder) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let sent = crash_during(&ledger, folder.path(), swap("crash"));
    for name in ["first", "without a journal"] {
        run_process(async {
            let desk = TestDesk::open(&ledger, folder.path(), name).await;
            assert_eq!(desk.settle(reversed("crash")).await["transaction"], sent.id().to_string());
            assert_eq!(desk.free("alice").await, ["5 BOND", "899.50 USD"]);
        });
    }
}

#[test]
fn a_swap_needs_the_keys_rights_limits_and_funds_of_both() {
    with_desk(async |desk, ledger, folder| {
        let with_token = async |name: &str, parties: &[&str], limits: &[&str]| {
            let token = json!({ "name": name, "rights": ["settle"], "parties": parties, "limits": limits });
            desk.as_token(&desk.post_ok("tokens", token).await["secret"])
        };
        let of_alice = with_token("a", &["alice"], &["500.00 USD", "9 BOND"]).await;
        let limited = with_token("l", &["alice", "bob"], &["500.00 USD", "4 BOND"]).await;
        let alice = firm(ledger, folder, "alice").await;
        let receiving = |amount: &str| changed(&swap("T"), json!({ "receive": amount }));
        let size = ledger.size();
        for (at, instruction, code, words) in [
            (&alice, swap("T"), 418, "`propose`"),
            (&alice, reversed("T"), 418, "`accept`"),
            (&of_alice, swap("T"), 320, "bob"),
            (&of_alice, reversed("T"), 320, "may not act"),
            (&limited, swap("T"), 320, "that much BOND"),
            (&desk, receiving("51 BOND"), 400, "bob must deliver 51 BOND, but has 50 BOND available"),
            (&desk, changed(&swap("T"), json!({ "deliver": "1001 USD" })), 400, "alice must deliver 1001.00 USD"),
            (&desk, receiving("1 NEW@bob"), 400, "bob must deliver 1 NEW"),
            (&desk, changed(&swap("T"), json!({ "expires_in": "1h" })), 307, "expires_in"),
            (&desk, changed(&swap("T"), json!({ "counterparty": "alice" })), 307, "must differ from the party"),
        ] {
            for path in ["settlements?dry_run", "settlements"] {
                let problem = at.post(path, instruction.clone()).await;
                assert!(problem["code"] == code && problem["detail"].to_string().contains(words), "{path}: {problem}");
            }
        }
        assert_eq!(desk.post("prepare", swap("T")).await["code"], 307);
        assert_eq!(ledger.size(), size);
        limited.settle(receiving("4 BOND")).await;
        assert_eq!(of_alice.refusal(receiving("4 BOND")).await, 320);
    });
}

#[test]
fn a_dry_run_foretells_swaps_among_other_instructions() {
    with_desk(async |desk, _, _| {
        let (many, expected): (Vec<Value>, Vec<&str>) = [
            (swap("S"), ""),
            (reversed("S"), ""),
            (accept("S"), ""),
            (changed(&swap("S"), json!({ "receive": "6 BOND" })), "ReferenceTaken"),
            (changed(&swap("new"), json!({ "counterparty_reference": "S" })), "ReferenceTaken"),
            (propose("T"), ""),
            (swap("T"), "ReferenceTaken"),
            (accept("T"), ""),
            (reversed("T"), ""),
            (changed(&swap("U"), json!({ "receive": "51 BOND" })), "Insufficient"),
        ]
        .into_iter()
        .unzip();
        let foretold = desk.post("settlements?dry_run", many.clone().into()).await;
        assert_eq!(texts(&foretold, "/problem/name"), expected);
        let repeats = foretold.as_array().unwrap().iter().filter(|result| result["would"]["repeats"] == true);
        assert_eq!(repeats.map(|result| result["index"].clone()).collect::<Vec<_>>(), [1, 2, 8]);
        let real = desk.post("settlements", many.into()).await;
        assert_eq!(texts(&real, "/problem/name"), expected);
        assert_eq!(texts(&real, "/settlement/terms"), texts(&foretold, "/would/terms"));
    });
}

#[test]
fn a_file_swaps_what_is_new_and_finishes_what_is_proposed() {
    with_desk(async |desk, ledger, folder| {
        let (alice, bob) = (firm(ledger, folder, "alice").await, firm(ledger, folder, "bob").await);
        // Set up trades as an earlier release left them: one settled in two steps, and one proposed by each side.
        assert_eq!(results(&alice, "", &blotter("buy", "bob", [1, 2])).await, ["open"; 2]);
        assert_eq!(results(&bob, "", &blotter("sell", "alice", [1, 3])).await, ["settled", "open"]);
        let file = blotter("buy", "bob", 1..=4);
        for _ in 0..2 {
            assert_eq!(results(&desk, "party=alice", &file).await, ["settled"; 4]);
        }
        for (reference, expected) in [("T-1", 2), ("T-2", 2), ("T-3", 2), ("T-4", 1)] {
            assert_eq!(steps(&desk, reference).await, expected, "{reference}");
        }
        assert_eq!(results(&bob, "", &blotter("sell", "alice", 1..=4)).await, ["settled"; 4]);
        assert_eq!(desk.free("alice").await, ["4 BOND", "960.00 USD"]);
    });
}

#[test]
fn a_row_that_cannot_swap_locks_nothing() {
    with_desk(async |desk, ledger, folder| {
        let file = "action,reference,party,counterparty,deliver,receive\nswap,S,alice,bob,10 USD,1 BOND\n";
        let alice = firm(ledger, folder, "alice").await;
        for query in ["dry_run", ""] {
            assert_eq!(results(&alice, query, file).await, ["418"]);
        }
        let short = reports(&desk, "", &file.replace("swap", "trade").replace("1 BOND", "51 BOND")).await;
        assert_eq!(short[0]["problem"]["detail"], "bob must deliver 51 BOND, but has 50 BOND available");
        assert_eq!(desk.free("alice").await, ["1000.00 USD"]);
        assert_eq!(results(&desk, "", file).await, ["settled"]);
        assert_eq!(steps(&desk, "S").await, 1);
    });
}

#[test]
fn every_strategy_swaps_or_says_that_it_cannot() {
    for strategy in ["serial", "batching:8", "per-position:8", "p99:4:8", "split"] {
        with_desk(async |_, ledger, folder| {
            let by_asset = vec![("BOND".to_owned(), strategy.parse().unwrap())];
            let strategies = StrategyChoice { by_asset, ..options(folder, "").strategies };
            let desk = TestDesk::with(ledger, DeskOptions { strategies, ..options(folder, "second") }).await.unwrap();
            let (code, row_steps) = if strategy == "split" { (json!(416), 2) } else { (Value::Null, 1) };
            for path in ["settlements?dry_run", "settlements"] {
                assert_eq!(desk.post(path, swap("S")).await["code"], code, "{strategy}");
            }
            assert_eq!(results(&desk, "party=alice", &blotter("buy", "bob", [1])).await, ["settled"]);
            assert_eq!(steps(&desk, "T-1").await, row_steps, "{strategy}");
        });
    }
}

#[test]
fn the_page_swaps_in_one_step_where_it_has_both_keys() {
    with_desk(async |desk, ledger, folder| {
        let alice = firm(ledger, folder, "alice").await;
        let form = "party=alice&counterparty=bob&deliver=10&deliver_asset=USD&receive=1&receive_asset=BOND&reference=S\
                    &expires_in=1h&action=swap";
        for (at, has_both, status) in [(&alice, false, 400..500), (&desk, true, 303..304)] {
            let cookie = cookie(at, &at.token).await;
            let signed_in = [("cookie", cookie.as_str())];
            assert_eq!(text(visit(at, "/new", &signed_in, None).await).await.contains("Swap now"), has_both);
            assert!(status.contains(&visit(at, "/new", &signed_in, Some(form)).await.status().as_u16()));
        }
        assert_eq!(steps(&desk, "S").await, 1);
    });
}

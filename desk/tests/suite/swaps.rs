//! Tests of single-transaction swaps, in which the desk signs for both parties.

use client::testkit::{LocalLedger, Mishap};
use desk::{ContentionStrategySettings, DeskOptions};
use serde_json::{Value, json};

use crate::files::{blotter_csv, line_reports, line_results, single_party_desk};
use crate::fixture::{TestDesk, accept, options, pay, propose, run_process, strings_at, swap, with_desk, with_fields};
use crate::idempotency::crash_during_instruction;
use crate::web_ui::{body_text, request_ui, session_cookie};

/// Builds the standard test swap as submitted from Bob's side.
fn swap_from_bob(reference: &str) -> Value {
    with_fields(&accept(reference), json!({ "action": "swap" }))
}

/// Returns the number of ledger transactions that the settlement with `reference` needed.
async fn transaction_count(desk: &TestDesk, reference: &str) -> usize {
    let receipt = desk.get(&format!("settlements/{reference}/receipt")).await;
    assert_eq!(receipt["settlement"]["status"], "settled");
    1 + receipt["earlier_transactions"].as_array().map_or(0, Vec::len)
}

#[test]
fn a_swap_settles_in_one_transaction_under_both_parties_references() {
    with_desk(async |desk, ledger, directory| {
        let size = ledger.size();
        desk.node.plan([Mishap::LoseAnswer, Mishap::LoseRequest]);
        let instruction = with_fields(&swap("A-1"), json!({ "counterparty_reference": "B-1" }));
        let settled = desk.settle(instruction.clone()).await;
        assert_eq!((&settled["status"], &settled["kind"]), (&json!("settled"), &json!("swap")));
        assert_eq!(strings_at(&settled["references"], "/reference"), ["A-1", "B-1"]);
        assert_eq!(ledger.size(), size + 1);
        assert_eq!(desk.free_balances("alice").await, ["5 BOND", "899.50 USD"]);
        assert_eq!(desk.settle(instruction).await, settled);
        let bob = single_party_desk(ledger, directory, "bob").await;
        assert_eq!(bob.get("settlements/B-1").await["position"], settled["position"]);
        for party in ["alice", "bob"] {
            let listed = desk.get(&format!("settlements?party={party}&asset=BOND&status=settled")).await;
            assert_eq!(listed.to_string().matches(settled["position"].as_str().unwrap()).count(), 1, "{listed}");
        }
    });
}

#[test]
fn a_trade_resubmitted_by_either_party_as_a_swap_or_a_proposal_settles_once() {
    with_desk(async |desk, _, _| {
        let swapped = desk.settle(swap("S")).await["transaction"].clone();
        for again in [swap_from_bob("S"), propose("S"), accept("S")] {
            assert_eq!(desk.settle(again).await["transaction"], swapped);
        }
        desk.settle(propose("T")).await;
        let refusal = desk.post("settlements", swap("T")).await;
        assert!(refusal["code"] == 419 && refusal["detail"].to_string().contains("`accept`"), "{refusal}");
        let accepted = desk.settle(accept("T")).await["transaction"].clone();
        for again in [swap("T"), swap_from_bob("T")] {
            assert_eq!(desk.settle(again).await["transaction"], accepted);
        }
        desk.settle(pay("P", "1 USD")).await;
        for other in [
            with_fields(&swap("S"), json!({ "receive": "6 BOND" })),
            with_fields(&swap("S"), json!({ "counterparty_reference": "new" })),
            with_fields(&swap("new"), json!({ "counterparty_reference": "S" })),
            with_fields(&swap("S"), json!({ "counterparty_reference": "T" })),
            with_fields(&swap_from_bob("S"), json!({ "action": "propose" })),
            pay("S", "100.50 USD"),
            swap("P"),
            swap_from_bob("P"),
        ] {
            assert_eq!(desk.post("settlements?dry_run", other.clone()).await["code"], 419, "{other}");
            assert_eq!(desk.error_code(other.clone()).await, 419, "{other}");
        }
        assert_eq!(desk.free_balances("alice").await, ["10 BOND", "798.00 USD"]);
    });
}

#[test]
fn opposite_sides_of_a_swap_sent_to_two_desks_concurrently_settle_once() {
    with_desk(async |one, ledger, directory| {
        let other = TestDesk::open(ledger, directory, "second").await;
        // The swaps take all of Bob's bonds, so the slower desk also sees insufficient funds.
        let all = |side: fn(&str) -> Value, cash: &str, bonds: &str| -> Value {
            (0..50)
                .map(|number| with_fields(&side(&format!("T-{number}")), json!({ cash: "1 USD", bonds: "1 BOND" })))
                .collect()
        };
        let (first, second) = tokio::join!(
            one.post("settlements", all(swap, "deliver", "receive")),
            other.post("settlements", all(swap_from_bob, "receive", "deliver"))
        );
        assert_eq!(
            strings_at(&first, "/problem/detail").concat() + &strings_at(&second, "/problem/detail").concat(),
            ""
        );
        assert_eq!(strings_at(&first, "/settlement/position"), strings_at(&second, "/settlement/position"));
        assert_eq!(one.free_balances("alice").await, ["50 BOND", "950.00 USD"]);
    });
}

#[test]
fn a_restarted_desk_finishes_the_swap_in_its_outbox() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let sent = crash_during_instruction(&ledger, directory.path(), swap("crash"));
    for name in ["first", "without a journal"] {
        run_process(async {
            let desk = TestDesk::open(&ledger, directory.path(), name).await;
            assert_eq!(desk.settle(swap_from_bob("crash")).await["transaction"], sent.id().to_string());
            assert_eq!(desk.free_balances("alice").await, ["5 BOND", "899.50 USD"]);
        });
    }
}

#[test]
fn a_swap_checks_the_keys_rights_limits_and_funds_of_both_parties() {
    with_desk(async |desk, ledger, directory| {
        let with_token = async |name: &str, parties: &[&str], limits: &[&str]| {
            let token = json!({ "name": name, "rights": ["settle"], "parties": parties, "limits": limits });
            desk.with_token(&desk.post_ok("tokens", token).await["secret"])
        };
        let alice_token = with_token("a", &["alice"], &["500.00 USD", "9 BOND"]).await;
        let limited = with_token("l", &["alice", "bob"], &["500.00 USD", "4 BOND"]).await;
        let alice = single_party_desk(ledger, directory, "alice").await;
        let receiving = |amount: &str| with_fields(&swap("T"), json!({ "receive": amount }));
        let size = ledger.size();
        for (caller, instruction, code, expected_text) in [
            (&alice, swap("T"), 418, "`propose`"),
            (&alice, swap_from_bob("T"), 418, "`accept`"),
            (&alice_token, swap("T"), 320, "bob"),
            (&alice_token, swap_from_bob("T"), 320, "may not act"),
            (&limited, swap("T"), 320, "that much BOND"),
            (&desk, receiving("51 BOND"), 400, "bob must deliver 51 BOND, but has 50 BOND available"),
            (
                &desk,
                with_fields(&swap("T"), json!({ "deliver": "1001 USD" })),
                400,
                "alice must deliver 1001.00 USD",
            ),
            (&desk, receiving("1 NEW@bob"), 400, "bob must deliver 1 NEW"),
            (&desk, with_fields(&swap("T"), json!({ "expires_in": "1h" })), 307, "expires_in"),
            (
                &desk,
                with_fields(&swap("T"), json!({ "counterparty": "alice" })),
                307,
                "must differ from the party",
            ),
        ] {
            for path in ["settlements?dry_run", "settlements"] {
                let problem = caller.post(path, instruction.clone()).await;
                assert!(
                    problem["code"] == code && problem["detail"].to_string().contains(expected_text),
                    "{path}: {problem}"
                );
            }
        }
        assert_eq!(desk.post("prepare", swap("T")).await["code"], 307);
        assert_eq!(ledger.size(), size);
        limited.settle(receiving("4 BOND")).await;
        assert_eq!(alice_token.error_code(receiving("4 BOND")).await, 320);
    });
}

#[test]
fn a_dry_run_predicts_swaps_among_other_instructions() {
    with_desk(async |desk, _, _| {
        let (instructions, expected): (Vec<Value>, Vec<&str>) = [
            (swap("S"), ""),
            (swap_from_bob("S"), ""),
            (accept("S"), ""),
            (with_fields(&swap("S"), json!({ "receive": "6 BOND" })), "ReferenceTaken"),
            (with_fields(&swap("new"), json!({ "counterparty_reference": "S" })), "ReferenceTaken"),
            (propose("T"), ""),
            (swap("T"), "ReferenceTaken"),
            (accept("T"), ""),
            (swap_from_bob("T"), ""),
            (with_fields(&swap("U"), json!({ "receive": "51 BOND" })), "Insufficient"),
        ]
        .into_iter()
        .unzip();
        let predicted = desk.post("settlements?dry_run", instructions.clone().into()).await;
        assert_eq!(strings_at(&predicted, "/problem/name"), expected);
        let repeats = predicted.as_array().unwrap().iter().filter(|result| result["would"]["repeats"] == true);
        assert_eq!(repeats.map(|result| result["index"].clone()).collect::<Vec<_>>(), [1, 2, 8]);
        let real = desk.post("settlements", instructions.into()).await;
        assert_eq!(strings_at(&real, "/problem/name"), expected);
        assert_eq!(strings_at(&real, "/settlement/terms"), strings_at(&predicted, "/would/terms"));
    });
}

#[test]
fn a_file_swaps_new_trades_and_accepts_proposed_trades() {
    with_desk(async |desk, ledger, directory| {
        let (alice, bob) = (
            single_party_desk(ledger, directory, "alice").await,
            single_party_desk(ledger, directory, "bob").await,
        );
        // Set up trades as an earlier release left them: one settled in two steps, and one proposed by each side.
        assert_eq!(line_results(&alice, "", &blotter_csv("buy", "bob", [1, 2])).await, ["open"; 2]);
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", [1, 3])).await, ["settled", "open"]);
        let file = blotter_csv("buy", "bob", 1..=4);
        for _ in 0..2 {
            assert_eq!(line_results(&desk, "party=alice", &file).await, ["settled"; 4]);
        }
        for (reference, expected) in [("T-1", 2), ("T-2", 2), ("T-3", 2), ("T-4", 1)] {
            assert_eq!(transaction_count(&desk, reference).await, expected, "{reference}");
        }
        assert_eq!(line_results(&bob, "", &blotter_csv("sell", "alice", 1..=4)).await, ["settled"; 4]);
        assert_eq!(desk.free_balances("alice").await, ["4 BOND", "960.00 USD"]);
    });
}

#[test]
fn a_row_that_cannot_swap_locks_nothing() {
    with_desk(async |desk, ledger, directory| {
        let file = "action,reference,party,counterparty,deliver,receive\nswap,S,alice,bob,10 USD,1 BOND\n";
        let alice = single_party_desk(ledger, directory, "alice").await;
        for query in ["dry_run", ""] {
            assert_eq!(line_results(&alice, query, file).await, ["418"]);
        }
        let short = line_reports(&desk, "", &file.replace("swap", "trade").replace("1 BOND", "51 BOND")).await;
        assert_eq!(short[0]["problem"]["detail"], "bob must deliver 51 BOND, but has 50 BOND available");
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        assert_eq!(line_results(&desk, "", file).await, ["settled"]);
        assert_eq!(transaction_count(&desk, "S").await, 1);
    });
}

#[test]
fn every_strategy_settles_a_swap_or_reports_that_swaps_are_unsupported() {
    for strategy in ["serial", "batching:8", "per-position:8", "p99:4:8", "split"] {
        with_desk(async |_, ledger, directory| {
            let by_asset = vec![("BOND".to_owned(), strategy.parse().unwrap())];
            let strategies =
                ContentionStrategySettings { asset_overrides: by_asset, ..options(directory, "").strategies };
            let desk = TestDesk::open_with_options(ledger, DeskOptions { strategies, ..options(directory, "second") })
                .await
                .unwrap();
            let (code, row_steps) = if strategy == "split" { (json!(416), 2) } else { (Value::Null, 1) };
            for path in ["settlements?dry_run", "settlements"] {
                assert_eq!(desk.post(path, swap("S")).await["code"], code, "{strategy}");
            }
            assert_eq!(line_results(&desk, "party=alice", &blotter_csv("buy", "bob", [1])).await, ["settled"]);
            assert_eq!(transaction_count(&desk, "T-1").await, row_steps, "{strategy}");
        });
    }
}

#[test]
fn the_web_ui_offers_a_one_step_swap_if_the_desk_has_both_keys() {
    with_desk(async |desk, ledger, directory| {
        let alice = single_party_desk(ledger, directory, "alice").await;
        let form = "party=alice&counterparty=bob&deliver=10&deliver_asset=USD&receive=1&receive_asset=BOND&reference=S\
                    &expires_in=1h&action=swap";
        for (caller, has_both, status) in [(&alice, false, 400..500), (&desk, true, 303..304)] {
            let cookie = session_cookie(caller, &caller.token).await;
            let signed_in = [("cookie", cookie.as_str())];
            assert_eq!(
                body_text(request_ui(caller, "/new", &signed_in, None).await).await.contains("Swap now"),
                has_both
            );
            assert!(status.contains(&request_ui(caller, "/new", &signed_in, Some(form)).await.status().as_u16()));
        }
        assert_eq!(transaction_count(&desk, "S").await, 1);
    });
}

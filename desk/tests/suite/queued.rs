//! Tests of queued instructions that wait for their date, funds, a release or an approval.

use client::testkit::LocalLedger;
use desk_engine::{DeskLocations, back_up};
use serde_json::{Value, json};

use crate::fixture::pay_by_wallet;
use crate::fixture::{TestDesk, options, pay, run_process, strings_at, swap, with_desk, with_fields};

impl TestDesk {
    pub(crate) async fn queue(&self, instruction: Value) -> Value {
        self.post_ok("instructions", instruction).await
    }

    /// Applies an action to a queued instruction. `path` consists of the instruction's reference and the action, such
    /// as `K-1/hold`.
    pub(crate) async fn change_instruction(&self, path: &str) -> Value {
        crate::fixture::response_json(self.send("POST", &format!("instructions/{path}"), &[], ()).await).await
    }

    /// Waits until the queued instruction with `reference` reaches `state`, and returns the instruction.
    pub(crate) async fn wait_for_state(&self, reference: &str, state: &str) -> Value {
        loop {
            let queued = self.get(&format!("instructions/{reference}")).await;
            if queued["state"] == state {
                return queued;
            }
            assert!(!["settled", "cancelled", "expired"].contains(&queued["state"].as_str().unwrap()), "{queued}");
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
    }

    pub(crate) async fn fund(&self, reference: &str, amount: &str) {
        self.settle(json!({ "action": "issue", "reference": reference, "party": "alice", "deliver": amount })).await;
    }

    pub(crate) async fn with_new_token(&self, token: Value) -> Self {
        self.with_token(&self.post_ok("tokens", token).await["secret"])
    }

    /// Sets the desk's time zone and returns the resulting business date.
    async fn set_time_zone(&self, zone: &str) -> Value {
        self.post_ok("settings", json!({ "time_zone": zone })).await;
        self.get("day").await["date"].clone()
    }
}

/// A time zone that is 26 hours behind `EASTERN_ZONE`, so the dates in the two zones always differ.
const WESTERN_ZONE: &str = "Etc/GMT+12";
const EASTERN_ZONE: &str = "Etc/GMT-14";

/// Builds a payment from Bob to Alice. Bob starts with no dollars.
pub(crate) fn payment_from_bob(reference: &str, amount: &str) -> Value {
    with_fields(&pay(reference, amount), json!({ "party": "bob", "counterparty": "alice" }))
}

#[test]
fn an_instruction_settles_on_its_date_and_expires_after_its_last_day() {
    with_desk(async |desk, _, _| {
        let (later, today) = (desk.set_time_zone(EASTERN_ZONE).await, desk.set_time_zone(WESTERN_ZONE).await);
        let dated = desk.queue(with_fields(&pay("P-1", "10 USD"), json!({ "settlement_date": later }))).await;
        assert_eq!(
            (&dated["state"], &dated["reason"]),
            (&json!("not_due"), &json!(format!("the instruction is due on {}", later.as_str().unwrap())))
        );
        let unfunded = desk.queue(with_fields(&pay("P-2", "5000 USD"), json!({ "last_day": today }))).await;
        assert_eq!(unfunded["reason"], "alice must deliver 5000.00 USD, but has 1000.00 USD available");
        desk.set_time_zone(EASTERN_ZONE).await;
        let settled = desk.wait_for_state("P-1", "settled").await;
        assert_eq!(desk.get("settlements/P-1").await["transaction"], settled["settlement"]["transaction"]);
        assert_eq!(strings_at(&settled["history"], "/what"), ["kept it", "found it not due", "settled it"]);
        assert!(
            desk.wait_for_state("P-2", "expired").await["reason"]
                .as_str()
                .unwrap()
                .starts_with("the instruction was still lacking funds")
        );
        assert_eq!(desk.free_balances("alice").await, ["990.00 USD"]);
    });
}

#[test]
fn a_payment_chain_in_reverse_order_settles_once_even_if_resubmitted() {
    with_desk(async |desk, _, _| {
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        let link = |reference, party, counterparty| {
            with_fields(&pay(reference, "70 USD"), json!({ "party": party, "counterparty": counterparty }))
        };
        let chain = json!([link("C-3", "carol", "alice"), link("C-2", "bob", "carol"), link("C-1", "alice", "bob"), { "action": "pay" }]);
        assert_eq!(desk.post("instructions", chain.clone()).await[3]["problem"]["status"], 400);
        desk.wait_for_state("C-3", "settled").await;
        assert_eq!(
            strings_at(&desk.post("instructions", chain).await, "/instruction/state"),
            ["settled", "settled", "settled", ""]
        );
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
        assert_eq!(desk.post("instructions", link("C-1", "alice", "carol")).await["code"], 419);
        let settled = &desk.get("day").await["states"][6];
        assert_eq!((&settled["instructions"], &settled["amounts"]), (&json!(3), &json!(["210.00 USD"])));
    });
}

#[test]
fn funds_are_allocated_by_priority_and_age_without_starving_a_large_payment() {
    with_desk(async |desk, _, _| {
        desk.settle(pay("first", "10 USD")).await;
        assert_eq!(desk.queue(payment_from_bob("large", "100 USD")).await["state"], "lacking_funds");
        assert_eq!(desk.queue(payment_from_bob("passes", "10 USD")).await["state"], "settled");
        desk.settle(pay("second", "60 USD")).await;
        let small = desk.queue(payment_from_bob("small", "10 USD")).await;
        assert_eq!(small["reason"], "bob must deliver 10.00 USD, but its 60.00 USD are reserved for \"large\"");
        assert_eq!(
            desk.queue(with_fields(&payment_from_bob("urgent", "5 USD"), json!({ "priority": 1 }))).await["state"],
            "settled"
        );
        desk.settle(pay("third", "45 USD")).await;
        desk.wait_for_state("large", "settled").await;
        assert_eq!(desk.wait_for_state("small", "lacking_funds").await["lacking"], json!(["bob"]));
    });
}

#[test]
fn changing_a_queued_instruction_reports_the_actual_outcome() {
    with_desk(async |desk, _, _| {
        desk.queue(pay("P-1", "2000 USD")).await;
        assert_eq!(desk.change_instruction("P-1/hold").await["reason"], "admin has put it on hold");
        assert_eq!(desk.error_code(pay("P-1", "1 USD")).await, 419);
        desk.fund("more", "5000 USD").await;
        let amended = desk.post_ok("instructions/P-1/amend", json!({ "deliver": "1500 USD" })).await;
        assert_eq!((&amended["state"], &amended["version"]), (&json!("on_hold"), &json!(2)));
        assert_eq!(desk.change_instruction("P-1/release?version=1").await["status"], 400);
        assert_eq!(desk.queue(pay("P-1", "2000 USD")).await["deliver"], "1500.00 USD");
        assert_eq!(desk.change_instruction("P-1/release").await["state"], "settled");
        assert_eq!(
            [&desk.change_instruction("P-1/cancel").await["code"], &desk.change_instruction("P-1/hold").await["code"]],
            [423, 423]
        );

        // Race a cancellation against the settlement of each instruction.
        let mut paid = 1500;
        for number in 0..20 {
            let reference = format!("R-{number}");
            desk.queue(with_fields(&pay(&reference, "1 USD"), json!({ "hold": true }))).await;
            let cancel = async {
                for _ in 0..number * 3 {
                    tokio::task::yield_now().await;
                }
                desk.change_instruction(&format!("{reference}/cancel")).await
            };
            let release = format!("{reference}/release");
            let (_, cancelled) = tokio::join!(desk.change_instruction(&release), cancel);
            paid += i32::from(cancelled["code"] == 423);
        }
        assert_eq!(desk.free_balances("bob").await, [format!("{paid}.00 USD"), "50 BOND".to_owned()]);
    });
}

#[test]
fn a_large_amount_needs_approval_from_another_token() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "approval_above": ["100 USD"] })).await;
        let second = desk.with_new_token(json!({ "name": "second", "rights": ["see", "settle"] })).await;
        let limited =
            desk.with_new_token(json!({ "name": "limited", "rights": ["settle"], "limits": ["50 USD"] })).await;
        assert_eq!(desk.queue(pay("P-0", "100 USD")).await["state"], "settled");
        assert_eq!(desk.post("settlements", swap("S-1")).await["status"], 403);
        assert_eq!(desk.post("settlements?dry_run=true", pay("P-1", "101 USD")).await["status"], 403);
        assert_eq!(desk.post("instructions?dry_run=true", swap("S-1")).await["needs_approval"], true);
        assert_eq!(desk.queue(with_fields(&swap("S-1"), json!({ "hold": true }))).await["state"], "awaiting_approval");
        for refused in [&desk, &limited] {
            assert_eq!(refused.change_instruction("S-1/approve").await["status"], 403);
        }
        assert_eq!(second.change_instruction("S-1/approve").await["state"], "on_hold");
        assert_eq!(
            desk.post_ok("instructions/S-1/amend", json!({ "receive": "4 BOND" })).await["state"],
            "awaiting_approval"
        );
        assert_eq!(desk.change_instruction("S-1/release").await["state"], "awaiting_approval");
        assert_eq!(second.change_instruction("S-1/approve?version=1").await["status"], 400);
        assert_eq!(second.change_instruction("S-1/approve?version=2").await["state"], "settled");
        assert_eq!(desk.free_balances("alice").await, ["4 BOND", "799.50 USD"]);
    });
}

#[test]
fn a_search_matches_substrings_and_a_scoped_token_finds_only_its_own_instructions() {
    with_desk(async |desk, _, _| {
        desk.queue(payment_from_bob("Invoice-17", "3000 USD")).await;
        desk.queue(pay("invoice-18", "2000 USD")).await;
        desk.queue(pay("other", "1 USD")).await;
        let bobs = json!({ "name": "bobs", "rights": ["see", "settle"], "parties": ["bob"], "confined": true });
        let bobs = desk.with_new_token(bobs).await;
        for (caller, query, found) in [
            (&desk, "search=VOICE", vec!["invoice-18", "Invoice-17"]),
            (&desk, "state=lacking_funds&amount=3000.00%20USD", vec!["Invoice-17"]),
            (&desk, "state=settled&asset=USD&from=2020-01-01", vec!["other"]),
            (&desk, "amount=2000", vec!["invoice-18"]),
            (&desk, "amount=20", vec![]),
            (&desk, "to=2020-01-01", vec![]),
            (&desk, "limit=1&before=3", vec!["invoice-18"]),
            (&bobs, "", vec!["Invoice-17"]),
        ] {
            assert_eq!(
                strings_at(&caller.get(&format!("instructions?{query}")).await["instructions"], "/reference"),
                found,
                "{query}"
            );
        }
        assert_eq!(bobs.change_instruction("invoice-18/cancel").await["status"], 404);
        assert_eq!(bobs.get("day").await["states"][4]["amounts"], json!(["3000.00 USD"]));
    });
}

#[test]
fn an_invalid_queued_instruction_is_refused_with_its_field() {
    with_desk(async |desk, _, _| {
        for (changes, field) in [
            (json!({ "settlement_date": "03/04/2027" }), "settlement_date"),
            (json!({ "settlement_date": "2927-03-04" }), "settlement_date"),
            (json!({ "last_day": "2020-01-01" }), "last_day"),
            (json!({ "priority": 0 }), "priority"),
            (json!({ "receive": "1 BOND" }), "receive"),
            (json!({ "action": "trade" }), "receive"),
            (json!({ "tolerance": "1 USD" }), "tolerance"),
            (json!({ "counterparty": "alice" }), "counterparty"),
            (json!({ "deliver": "1 USB@alice" }), "deliver"),
            (json!({ "action": "trade", "receive": "1 BOND", "reference": "x".repeat(89) }), "reference"),
        ] {
            let refusal = desk.post("instructions", with_fields(&pay("P-1", "1 USD"), changes)).await;
            assert_eq!(refusal["violations"][0]["field"], field, "{refusal}");
        }
        assert_eq!(desk.get("instructions").await, json!({ "instructions": [] }));
        assert_eq!(desk.get("failures").await["failures"][0]["reference"], "x".repeat(89));
    });
}

#[test]
fn queued_instructions_survive_a_crash_and_cancellations_survive_a_restore() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let directory = directory.path();
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory).await;
        for reference in ["settles", "is-cancelled", "waits"] {
            desk.queue(payment_from_bob(reference, "10 USD")).await;
        }
        back_up(&directory.join("first"), DeskLocations::default(), &directory.join("copy"), &|_, _| {}).unwrap();
        desk.change_instruction("is-cancelled/cancel").await;
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory, "first").await;
        desk.settle(pay("first", "10 USD")).await;
        desk.wait_for_state("settles", "settled").await;
        assert_eq!(desk.get("instructions/is-cancelled").await["state"], "cancelled");
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory, "copy").await;
        desk.settle(pay("second", "30 USD")).await;
        assert_eq!(
            strings_at(&desk.get("instructions").await["instructions"], "/state"),
            ["on_hold", "cancelled", "settled"]
        );
        let released = crate::fixture::response_json(desk.send("POST", "day/release", &[], ()).await).await;
        assert_eq!(released, json!({ "released": 1 }));
        desk.wait_for_state("waits", "settled").await;
        assert_eq!(desk.free_balances("bob").await, ["20.00 USD", "50 BOND"]);
    });
}

#[test]
fn a_settled_instruction_missing_from_a_new_ledger_is_put_on_hold() {
    let directory = tempfile::tempdir().unwrap();
    run_process(async {
        let desk = TestDesk::open_funded(&LocalLedger::new("desk"), directory.path()).await;
        assert_eq!(desk.queue(pay("P-1", "10 USD")).await["state"], "settled");
    });
    run_process(async {
        let new_journal_options =
            desk::DeskOptions { should_rebuild_journal: true, ..options(directory.path(), "first") };
        let desk = TestDesk::open_with_options(&LocalLedger::new("desk"), new_journal_options).await.unwrap();
        let undone = desk.get("instructions/P-1").await;
        assert_eq!((&undone["state"], undone.get("settlement")), (&json!("on_hold"), None));
        assert_eq!(desk.get("day").await["states"][6]["instructions"], 0);
    });
}

#[test]
fn an_instruction_just_settled_by_a_wallet_cannot_be_cancelled() {
    with_desk(async |desk, ledger, directory| {
        for reference in ["P-1", "P-2", "P-3", "P-4"] {
            desk.queue(with_fields(&pay(reference, "1 USD"), json!({ "hold": true }))).await;
            pay_by_wallet(ledger, directory, reference, 100).await;
            assert_eq!(desk.change_instruction(&format!("{reference}/cancel")).await["code"], 423);
        }
    });
}

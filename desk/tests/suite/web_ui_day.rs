//! Tests of the screens for queued instructions, driven as a user would: submit a form, read the review and confirm.

use serde_json::{Value, json};

use crate::fixture::{TestDesk, pay, swap, with_desk, with_fields};
use crate::web_ui_review::{confirm, fetch_screen, strip_tags};

/// Submits a form, asserts that the review screen contains `expected_text`, and confirms the review.
async fn submit_and_confirm(desk: &TestDesk, path: &str, form: &str, expected_text: &str) {
    let (_, review) = fetch_screen(desk, &format!("{path}/review"), Some(form)).await;
    assert!(strip_tags(&review).contains(expected_text), "{}", strip_tags(&review));
    let (status, shown) = confirm(desk, &review).await;
    assert_eq!(status, 303, "{}", strip_tags(&shown));
}

async fn screen_text(desk: &TestDesk, path: &str) -> String {
    let (status, shown) = fetch_screen(desk, path, None).await;
    assert_eq!(status, 200, "{}", strip_tags(&shown));
    strip_tags(&shown)
}

async fn sign_in(desk: &TestDesk, token: Value) -> TestDesk {
    desk.with_token(&desk.post_ok("tokens", token).await["secret"])
}

async fn instruction_state(desk: &TestDesk, reference: &str) -> Value {
    desk.get(&format!("instructions/{reference}")).await["state"].clone()
}

fn assert_in_order(text: &str, parts: &[&str]) {
    parts.iter().fold(text, |rest, part| rest.split_once(part).unwrap_or_else(|| panic!("no {part:?} in {rest}")).1);
}

#[test]
fn the_today_screen_lists_exceptions_with_reasons_and_actions_before_the_totals() {
    with_desk(async |desk, _, _| {
        assert!(screen_text(&desk, "/").await.contains("Nothing needs attention"));
        submit_and_confirm(&desk, "/settings", "approval_above=40+BOND", "Approval thresholdsnone40 BOND").await;
        let bobs = |reference, deliver| {
            with_fields(&pay(reference, deliver), json!({ "party": "bob", "counterparty": "alice" }))
        };
        for instruction in [
            pay("Small", "1.00 USD"),
            bobs("Large", "45 BOND"),
            with_fields(&pay("Held", "2.00 USD"), json!({ "hold": true })),
            with_fields(&swap("Ours"), json!({ "action": "trade" })),
            with_fields(&bobs("Theirs", "5 BOND"), json!({ "action": "trade", "receive": "100.00 USD" })),
            pay("Poor", "5000.00 USD"),
        ] {
            desk.post_ok("instructions", instruction).await;
        }
        let second = sign_in(&desk, json!({ "name": "second", "rights": ["see", "settle"] })).await;
        let awaited =
            ["Awaiting approval 1", "Large", "other than admin", "Approve…", "On hold 1", "Held", "hold.Cancel…"];
        let unmatched = ["Unmatched 2", "Theirs", "alice’s Ours", "cash100.00 USD100.50 USD", "Amend…"];
        let rest = ["Lacking funds 1", "Poor", "has 999.00 USD available", "1 of 6 settled today", "Delivered1.00 USD"];
        assert_in_order(&screen_text(&second, "/").await, &[&awaited[..], &unmatched, &rest].concat());
        assert!(screen_text(&desk, "/").await.contains("Release…"), "the hold is the administrator's");
        // The token that submitted an instruction cannot approve it, and a read-only token is offered no actions.
        assert!(!screen_text(&desk, "/").await.contains("Approve…"));
        let reader = sign_in(&desk, json!({ "name": "reader", "rights": ["see"] })).await;
        assert!(!fetch_screen(&reader, "/", None).await.1.contains("/instruction/"));
        for (path, form) in [
            ("/instruction", "reference=Held&change=release"),
            ("/instructions", "action=pay&party=alice&counterparty=bob&deliver=1+USD&reference=R"),
            ("/settings", "approval_above="),
        ] {
            assert_eq!(fetch_screen(&reader, path, Some(form)).await.0, 403, "{path}");
        }

        desk.post_ok("parties", json!({ "name": "carol" })).await;
        let carol = json!({ "name": "carol", "rights": ["see", "settle"], "parties": ["carol"], "confined": true });
        let carol = sign_in(&desk, carol).await;
        let seen = screen_text(&carol, "/").await + &screen_text(&carol, "/instructions").await;
        assert!(
            seen.contains("There are no open instructions") && seen.contains("No instructions have been queued"),
            "{seen}"
        );
        assert!(!seen.contains("alice") && !seen.contains("bob"), "{seen}");
        assert_eq!(fetch_screen(&carol, "/instruction?reference=Held", None).await.0, 404);
    });
}

#[test]
fn an_instruction_is_queued_and_changed_through_review_screens() {
    with_desk(async |desk, _, _| {
        let form =
            "action=pay&party=alice&counterparty=bob&deliver=2000&deliver_asset=USD&reference=K&priority=5&hold=true";
        assert_eq!(fetch_screen(&desk, "/instructions/review", Some(form)).await.0, 200);
        assert_eq!(desk.get("instructions/K").await["status"], 404);
        submit_and_confirm(&desk, "/instructions", form, "as soon as it is released").await;
        assert_eq!(instruction_state(&desk, "K").await, "on_hold");
        for (change, expected_text, after) in [
            ("change=release", "You are about to release alice’s instruction K", "lacking_funds"),
            ("change=hold", "will not settle until it is released", "on_hold"),
            (
                "change=amend&deliver=20.00+USD&priority=5&settlement_date=",
                "deliver2000.00 USD20.00 USD",
                "on_hold",
            ),
            ("change=release", "alice pays 20.00 USD to bob", "settled"),
        ] {
            submit_and_confirm(&desk, "/instruction", &format!("party=alice&reference=K&{change}"), expected_text)
                .await;
            assert_eq!(instruction_state(&desk, "K").await, after);
        }
        let (_, shown) = fetch_screen(&desk, "/instruction?party=alice&reference=K", None).await;
        assert_in_order(
            &strip_tags(&shown),
            &[
                "K settled",
                "adminqueued it on hold",
                "marked it lacking funds",
                "adminput it on hold",
                "adminamended it: deliver 20.00 USD",
            ],
        );
        let link = shown.split_once("id=\"settlement\" href=\"").unwrap().1.split('"').next().unwrap();
        assert!(screen_text(&desk, link).await.contains("20.00 USD"));
        let (_, late) = fetch_screen(&desk, "/instruction/review", Some("reference=K&change=cancel")).await;
        assert_in_order(&strip_tags(&late), &["The instruction was not changed", "has settled"]);

        desk.post_ok("instructions", pay("Other", "5000.00 USD")).await;
        submit_and_confirm(&desk, "/instruction", "reference=Other&change=cancel", "the instruction will never settle")
            .await;
        for (query, found) in [("search=THE", "Other"), ("state=settled", "K"), ("amount=5000.00&asset=USD", "Other")] {
            let (_, list) = fetch_screen(&desk, &format!("/instructions?{query}"), None).await;
            assert_eq!(list.matches("/instruction?").count(), 1, "{query}");
            assert!(list.contains(&format!("reference={found}\"")), "{query}");
        }
        assert!(screen_text(&desk, "/instructions?asset=EURO").await.contains("EURO"));
    });
}

#[test]
fn an_approval_applies_only_to_the_reviewed_version() {
    with_desk(async |desk, _, _| {
        submit_and_confirm(&desk, "/settings", "approval_above=10.00+USD", "10.00 USD").await;
        let form = "action=pay&party=alice&counterparty=bob&deliver=20&deliver_asset=USD&reference=A";
        let (status, refused) = fetch_screen(&desk, "/new/review", Some(form)).await;
        assert!(status == 403 && refused.contains("href=\"/instructions/new?action=pay"), "{refused}");
        submit_and_confirm(&desk, "/instructions", form, "another token has approved it").await;
        let second = sign_in(&desk, json!({ "name": "second", "rights": ["see", "settle"] })).await;
        let (_, review) = fetch_screen(&second, "/instruction/review", Some("reference=A&change=approve")).await;
        submit_and_confirm(&desk, "/instruction", "reference=A&change=amend&deliver=900.00+USD", "900.00 USD").await;
        assert!(strip_tags(&confirm(&second, &review).await.1).contains("is outdated"));
        assert_eq!(instruction_state(&desk, "A").await, "awaiting_approval");
        submit_and_confirm(&second, "/instruction", "reference=A&change=approve", "alice pays 900.00 USD").await;
        assert_eq!(desk.free_balances("alice").await, ["100.00 USD"]);
    });
}

#[test]
fn settings_change_only_as_shown_on_the_confirmed_review_screen() {
    with_desk(async |desk, _, _| {
        let form = "time_zone=Europe/Zurich&approval_above=10.00+USD%0D%0A3+BOND&tolerances=alice+%3D+1.00+USD&netting_groups=alice;bob";
        let before = desk.get("settings").await;
        assert_eq!(fetch_screen(&desk, "/settings/review", Some(form)).await.0, 200);
        assert_eq!(desk.get("settings").await, before);
        submit_and_confirm(&desk, "/settings", form, "Time zoneUTCEurope/Zurich").await;
        submit_and_confirm(&desk, "/settings", "approval_above=", "Approval thresholds").await;
        let after = desk.get("settings").await;
        assert_eq!([&after["time_zone"], &after["approval_above"]], [&json!("Europe/Zurich"), &json!([])]);
        assert_eq!(after["tolerances"], json!([{ "party": "alice", "amount": "1.00 USD" }]));
        assert_eq!(after["netting_groups"][0].as_array().unwrap().len(), 2);
        assert!(screen_text(&desk, "/settings").await.contains("alice = 1.00 USD"));
        let (status, wrong) = fetch_screen(&desk, "/settings/review", Some("tolerances=alice+1.00+USD")).await;
        assert!(status == 400 && strip_tags(&wrong).contains("PARTY = AMOUNT"), "{wrong}");
    });
}

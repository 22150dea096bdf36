//! Tests of the screens for queued instructions, driven as a user would: submit a form, read the review and confirm.

use serde_json::{Value, json};

use crate::fixture::{TestDesk, changed, pay, swap, with_desk};
use crate::web_ui_review::{confirm, screen, words};

/// Sends a form, checks what its review says, and confirms.
async fn act(desk: &TestDesk, path: &str, form: &str, said: &str) {
    let (_, review) = screen(desk, &format!("{path}/review"), Some(form)).await;
    assert!(words(&review).contains(said), "{}", words(&review));
    let (status, shown) = confirm(desk, &review).await;
    assert_eq!(status, 303, "{}", words(&shown));
}

async fn read(desk: &TestDesk, path: &str) -> String {
    let (status, shown) = screen(desk, path, None).await;
    assert_eq!(status, 200, "{}", words(&shown));
    words(&shown)
}

async fn sign_in(desk: &TestDesk, token: Value) -> TestDesk {
    desk.as_token(&desk.post_ok("tokens", token).await["secret"])
}

async fn state(desk: &TestDesk, reference: &str) -> Value {
    desk.get(&format!("instructions/{reference}")).await["state"].clone()
}

fn in_order(text: &str, parts: &[&str]) {
    parts.iter().fold(text, |rest, part| rest.split_once(part).unwrap_or_else(|| panic!("no {part:?} in {rest}")).1);
}

#[test]
fn today_shows_what_needs_a_person_with_reason_and_action_and_then_the_sums() {
    with_desk(async |desk, _, _| {
        assert!(read(&desk, "/").await.contains("Nothing needs attention"));
        act(&desk, "/settings", "approval_above=40+BOND", "Approval thresholdsnone40 BOND").await;
        let bobs =
            |reference, deliver| changed(&pay(reference, deliver), json!({ "party": "bob", "counterparty": "alice" }));
        for instruction in [
            pay("Small", "1.00 USD"),
            bobs("Large", "45 BOND"),
            changed(&pay("Held", "2.00 USD"), json!({ "hold": true })),
            changed(&swap("Ours"), json!({ "action": "trade" })),
            changed(&bobs("Theirs", "5 BOND"), json!({ "action": "trade", "receive": "100.00 USD" })),
            pay("Poor", "5000.00 USD"),
        ] {
            desk.post_ok("instructions", instruction).await;
        }
        let second = sign_in(&desk, json!({ "name": "second", "rights": ["see", "settle"] })).await;
        let awaited =
            ["Awaiting approval 1", "Large", "other than admin", "Approve…", "On hold 1", "Held", "hold.Cancel…"];
        let unmatched = ["Unmatched 2", "Theirs", "alice’s Ours", "cash100.00 USD100.50 USD", "Amend…"];
        let rest = ["Lacking funds 1", "Poor", "has 999.00 USD available", "1 of 6 settled today", "Delivered1.00 USD"];
        in_order(&read(&second, "/").await, &[&awaited[..], &unmatched, &rest].concat());
        assert!(read(&desk, "/").await.contains("Release…"), "the hold is the administrator's");
        // the author cannot approve, and a reader can do nothing
        assert!(!read(&desk, "/").await.contains("Approve…"));
        let reader = sign_in(&desk, json!({ "name": "reader", "rights": ["see"] })).await;
        assert!(!screen(&reader, "/", None).await.1.contains("/instruction/"));
        for (path, form) in [
            ("/instruction", "reference=Held&change=release"),
            ("/instructions", "action=pay&party=alice&counterparty=bob&deliver=1+USD&reference=R"),
            ("/settings", "approval_above="),
        ] {
            assert_eq!(screen(&reader, path, Some(form)).await.0, 403, "{path}");
        }

        desk.post_ok("parties", json!({ "name": "carol" })).await;
        let carol = json!({ "name": "carol", "rights": ["see", "settle"], "parties": ["carol"], "confined": true });
        let carol = sign_in(&desk, carol).await;
        let seen = read(&carol, "/").await + &read(&carol, "/instructions").await;
        assert!(
            seen.contains("There are no open instructions") && seen.contains("No instructions have been queued"),
            "{seen}"
        );
        assert!(!seen.contains("alice") && !seen.contains("bob"), "{seen}");
        assert_eq!(screen(&carol, "/instruction?reference=Held", None).await.0, 404);
    });
}

#[test]
fn an_instruction_is_kept_and_changed_through_reviews() {
    with_desk(async |desk, _, _| {
        let form =
            "action=pay&party=alice&counterparty=bob&deliver=2000&deliver_asset=USD&reference=K&priority=5&hold=true";
        assert_eq!(screen(&desk, "/instructions/review", Some(form)).await.0, 200);
        assert_eq!(desk.get("instructions/K").await["status"], 404);
        act(&desk, "/instructions", form, "as soon as it is released").await;
        assert_eq!(state(&desk, "K").await, "on_hold");
        for (change, said, after) in [
            ("change=release", "You are about to release alice’s instruction K", "lacking_funds"),
            ("change=hold", "will not settle until it is released", "on_hold"),
            (
                "change=amend&deliver=20.00+USD&priority=5&settlement_date=",
                "deliver2000.00 USD20.00 USD",
                "on_hold",
            ),
            ("change=release", "alice pays 20.00 USD to bob", "settled"),
        ] {
            act(&desk, "/instruction", &format!("party=alice&reference=K&{change}"), said).await;
            assert_eq!(state(&desk, "K").await, after);
        }
        let (_, shown) = screen(&desk, "/instruction?party=alice&reference=K", None).await;
        in_order(
            &words(&shown),
            &[
                "K settled",
                "adminqueued it on hold",
                "marked it lacking funds",
                "adminput it on hold",
                "adminamended it: deliver 20.00 USD",
            ],
        );
        let link = shown.split_once("id=\"settlement\" href=\"").unwrap().1.split('"').next().unwrap();
        assert!(read(&desk, link).await.contains("20.00 USD"));
        let (_, late) = screen(&desk, "/instruction/review", Some("reference=K&change=cancel")).await;
        in_order(&words(&late), &["The instruction was not changed", "has settled"]);

        desk.post_ok("instructions", pay("Other", "5000.00 USD")).await;
        act(&desk, "/instruction", "reference=Other&change=cancel", "the instruction will never settle").await;
        for (query, found) in [("search=THE", "Other"), ("state=settled", "K"), ("amount=5000.00&asset=USD", "Other")] {
            let (_, list) = screen(&desk, &format!("/instructions?{query}"), None).await;
            assert_eq!(list.matches("/instruction?").count(), 1, "{query}");
            assert!(list.contains(&format!("reference={found}\"")), "{query}");
        }
        assert!(read(&desk, "/instructions?asset=EURO").await.contains("EURO"));
    });
}

#[test]
fn an_approval_counts_only_for_what_its_review_has_shown() {
    with_desk(async |desk, _, _| {
        act(&desk, "/settings", "approval_above=10.00+USD", "10.00 USD").await;
        let form = "action=pay&party=alice&counterparty=bob&deliver=20&deliver_asset=USD&reference=A";
        let (status, refused) = screen(&desk, "/new/review", Some(form)).await;
        assert!(status == 403 && refused.contains("href=\"/instructions/new?action=pay"), "{refused}");
        act(&desk, "/instructions", form, "another token has approved it").await;
        let second = sign_in(&desk, json!({ "name": "second", "rights": ["see", "settle"] })).await;
        let (_, review) = screen(&second, "/instruction/review", Some("reference=A&change=approve")).await;
        act(&desk, "/instruction", "reference=A&change=amend&deliver=900.00+USD", "900.00 USD").await;
        assert!(words(&confirm(&second, &review).await.1).contains("is outdated"));
        assert_eq!(state(&desk, "A").await, "awaiting_approval");
        act(&second, "/instruction", "reference=A&change=approve", "alice pays 900.00 USD").await;
        assert_eq!(desk.free("alice").await, ["100.00 USD"]);
    });
}

#[test]
fn settings_change_only_as_their_review_says() {
    with_desk(async |desk, _, _| {
        let form = "time_zone=Europe/Zurich&approval_above=10.00+USD%0D%0A3+BOND&tolerances=alice+%3D+1.00+USD&netting_groups=alice;bob";
        let before = desk.get("settings").await;
        assert_eq!(screen(&desk, "/settings/review", Some(form)).await.0, 200);
        assert_eq!(desk.get("settings").await, before);
        act(&desk, "/settings", form, "Time zoneUTCEurope/Zurich").await;
        act(&desk, "/settings", "approval_above=", "Approval thresholds").await;
        let after = desk.get("settings").await;
        assert_eq!([&after["time_zone"], &after["approval_above"]], [&json!("Europe/Zurich"), &json!([])]);
        assert_eq!(after["tolerances"], json!([{ "party": "alice", "amount": "1.00 USD" }]));
        assert_eq!(after["netting_groups"][0].as_array().unwrap().len(), 2);
        assert!(read(&desk, "/settings").await.contains("alice = 1.00 USD"));
        let (status, wrong) = screen(&desk, "/settings/review", Some("tolerances=alice+1.00+USD")).await;
        assert!(status == 400 && words(&wrong).contains("PARTY = AMOUNT"), "{wrong}");
    });
}

//! Tests that a form takes effect only when its review screen is confirmed.

use serde_json::json;

use crate::fixture::{TestDesk, propose, strings_at, swap, with_desk, with_fields};
use crate::web_ui::{body_text, request_ui, session_cookie};

/// Requests a screen, or submits a form, and returns the HTTP status and the HTML.
pub(crate) async fn fetch_screen(desk: &TestDesk, path: &str, form: Option<&str>) -> (u16, String) {
    let response = request_ui(desk, path, &[("cookie", &session_cookie(desk, &desk.token).await)], form).await;
    (response.status().as_u16(), body_text(response).await)
}

/// Returns the text of an HTML document without its tags.
pub(crate) fn strip_tags(markup: &str) -> String {
    markup.split('<').filter_map(|tag| Some(tag.split_once('>')?.1)).collect()
}

/// Confirms a review screen by posting its hidden form fields, as a browser would. Returns the HTTP status and the
/// HTML.
pub(crate) async fn confirm(desk: &TestDesk, review: &str) -> (u16, String) {
    let form = review.split_once("id=\"review\"").unwrap_or_else(|| panic!("no review: {}", strip_tags(review))).1;
    let value = |tag: &str, name: &str| {
        let escaped = tag.split_once(&format!(" {name}=\"")).unwrap().1.split('"').next().unwrap();
        escaped.replace("&quot;", "\"").replace("&amp;", "&")
    };
    let fields: Vec<_> =
        form.split("<input type=\"hidden\"").skip(1).map(|tag| (value(tag, "name"), value(tag, "value"))).collect();
    fetch_screen(desk, &value(form, "action"), Some(&serde_urlencoded::to_string(fields).unwrap())).await
}

#[test]
fn every_form_is_previewed_and_takes_effect_only_when_confirmed() {
    with_desk(async |desk, _, _| {
        let open = desk.settle(propose("Open")).await;
        let proposal = format!("/settlements/{}", open["position"].as_str().unwrap());
        let accept = format!("action=accept&party=bob&reference=B&terms={}", open["terms"].as_str().unwrap());
        let state = async || {
            let lists = [desk.get("parties").await, desk.get("assets").await, desk.get("tokens").await];
            (lists, desk.free_balances("bob").await)
        };
        let payment = "action=pay&party=alice&counterparty=bob&deliver=50&deliver_asset=USD&reference=A+%26+B";
        for (shown_at, path, form, expected_text) in [
            ("/new", "/new", payment, "alice pays 50.00 USD to bob."),
            (&proposal, &proposal, &accept, "bob would accept: "),
            ("/parties", "/parties", "name=carol&key=desk", "will create a key for carol"),
            ("/parties", "/assets", "issuer=bob&symbol=EUR&name=Euro&decimals=2", "“Euro”, with 2 decimals"),
            (
                "/parties",
                "/tokens",
                "token=ops&party=bob&rights=settle&sight=own",
                "may settle any amount for bob",
            ),
        ] {
            let (_, shown) = fetch_screen(&desk, shown_at, None).await;
            assert!(shown.contains(&format!("action=\"{path}/review\"")), "{path}");
            assert!(!shown.contains(&format!("action=\"{path}\"")), "{path}");
            let before = state().await;
            let (status, review) = fetch_screen(&desk, &format!("{path}/review"), Some(form)).await;
            assert!(status == 200 && strip_tags(&review).contains(expected_text), "{}", strip_tags(&review));
            assert!(!review.contains("autofocus"));
            assert_eq!(state().await, before, "{path}");
            let back = review.split_once("id=\"back\" href=\"").unwrap().1.split(['"', '#']).next().unwrap();
            assert_eq!(fetch_screen(&desk, &back.replace("&amp;", "&"), None).await.0, 200, "{back}");
            assert!(confirm(&desk, &review).await.0 < 400);
            assert_ne!(state().await, before, "{path}");
        }
        assert!(strip_tags(&fetch_screen(&desk, "/new/review", Some(payment)).await.1).contains("Nothing will change"));
    });
}

#[test]
fn a_failed_review_shows_the_form_again() {
    with_desk(async |desk, _, _| {
        let bobs_key = strings_at(&desk.get("parties").await, "/key").pop().unwrap();
        for (path, form, expected_text) in [
            (
                "/new/review",
                "action=pay&party=alice&counterparty=bob&deliver=5000+USD&reference=P",
                "1000.00 USD available",
            ),
            ("/parties/review", &format!("name=alice&key=other&address={bobs_key}"), "already refers to"),
            ("/assets/review", "issuer=bob&symbol=EUR&name=Euro&decimals=99", "from 0 to 38"),
            ("/tokens/review", "token=ops&party=nobody", "nobody"),
        ] {
            let (status, shown) = fetch_screen(&desk, path, Some(form)).await;
            assert!(status >= 400 && strip_tags(&shown).contains(expected_text), "{}", strip_tags(&shown));
            assert!(shown.contains(&format!("action=\"{path}\"")) && !shown.contains("id=\"review\""));
        }
    });
}

#[test]
fn settlements_that_share_a_transaction_are_counted_one_by_one() {
    with_desk(async |desk, _, _| {
        let amounts = json!({ "deliver": "10.50 USD", "receive": "1 BOND" });
        let swaps = (0..40).map(|number| with_fields(&swap(&format!("S-{number}")), amounts.clone()));
        desk.post_ok("settlements", swaps.collect()).await;
        desk.settle(propose("Open")).await;
        assert!(strip_tags(&fetch_screen(&desk, "/ledger", None).await.1).contains(" 42 since the desk started"));
        let member = json!({ "name": "member", "rights": ["see"], "parties": ["bob"], "confined": true });
        let member = desk.with_token(&desk.post_ok("tokens", member).await["secret"]);
        assert!(!fetch_screen(&member, "/ledger", None).await.1.contains("since the desk"));
    });
}

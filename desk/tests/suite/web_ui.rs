//! Tests of the web UI's access control and resource use. Appearance and interaction are tested in a browser
//! (`desk/tests/browser`).

use axum::body::Body;
use axum::http::Request;
use axum::response::Response;
use client::testkit::LocalLedger;
use http_body_util::BodyExt;
use serde_json::json;

use crate::fixture::{TestDesk, pay, run_process, with_desk};

const PAYMENT_FORM: &str = "action=pay&party=alice&counterparty=bob&deliver=1&deliver_asset=USD&reference=P";

pub(crate) async fn request_ui(desk: &TestDesk, path: &str, headers: &[(&str, &str)], form: Option<&str>) -> Response {
    let request =
        Request::builder().method(if form.is_some() { "POST" } else { "GET" }).uri(path).header("host", "desk:7800");
    let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, *value));
    desk.call(request.body(Body::from(form.unwrap_or_default().to_owned())).unwrap()).await
}

pub(crate) async fn session_cookie(desk: &TestDesk, token: &str) -> String {
    let response = request_ui(desk, "/sign-in", &[], Some(&format!("token={token}"))).await;
    response.headers()["set-cookie"].to_str().unwrap().split(';').next().unwrap().to_owned()
}

pub(crate) async fn body_text(response: Response) -> String {
    String::from_utf8(response.into_body().collect().await.unwrap().to_bytes().to_vec()).unwrap()
}

#[test]
fn a_session_has_the_rights_of_its_token_and_ends_with_it() {
    with_desk(async |desk, _, _| {
        let token = desk.post_ok("tokens", json!({ "name": "reader", "rights": ["see"] })).await["secret"].clone();
        let cookie = session_cookie(&desk, token.as_str().unwrap()).await;
        assert!(!cookie.contains(token.as_str().unwrap()));
        let signed_in = [("cookie", cookie.as_str())];
        assert_eq!(request_ui(&desk, "/", &[], None).await.status(), 401);
        assert_eq!(request_ui(&desk, "/", &signed_in, None).await.status(), 200);
        assert_eq!(request_ui(&desk, "/v1/parties", &signed_in, None).await.status(), 401);
        for (path, form) in [
            ("/new", PAYMENT_FORM),
            ("/parties", "name=eve"),
            ("/assets", "issuer=bob&symbol=X"),
            ("/submit", "body=00"),
            ("/example", ""),
            ("/files", "a"),
        ] {
            assert_eq!(request_ui(&desk, path, &signed_in, Some(form)).await.status(), 403, "{path}");
        }
        let longer = format!("{cookie}9");
        assert_eq!(request_ui(&desk, "/", &[("cookie", &longer)], None).await.status(), 401);
        desk.send("DELETE", "tokens/reader", &[], ()).await;
        assert_eq!(request_ui(&desk, "/", &signed_in, None).await.status(), 401);
    });
}

#[test]
fn an_ended_session_stays_invalid_after_a_restart() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let status =
        async |desk: &TestDesk, cookie: &str| request_ui(desk, "/", &[("cookie", cookie)], None).await.status();
    let (active, signed_out, revoked) = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        let (active, signed_out) = (session_cookie(&desk, &desk.token).await, session_cookie(&desk, &desk.token).await);
        let updates = request_ui(&desk, "/", &[("cookie", &signed_out), ("accept", "text/event-stream")], None).await;
        assert_eq!(request_ui(&desk, "/sign-out", &[("cookie", &signed_out)], Some("")).await.status(), 303);
        assert_eq!(body_text(updates).await, "");
        let token = json!({ "name": "reader", "rights": ["see"], "secret": "s".repeat(32) });
        desk.post_ok("tokens", token.clone()).await;
        let revoked = session_cookie(&desk, &"s".repeat(32)).await;
        desk.send("DELETE", "tokens/reader", &[], ()).await;
        desk.post_ok("tokens", token).await;
        assert_eq!(
            [status(&desk, &active).await, status(&desk, &signed_out).await, status(&desk, &revoked).await],
            [200, 401, 401]
        );
        (active, signed_out, revoked)
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        assert_eq!(
            [status(&desk, &active).await, status(&desk, &signed_out).await, status(&desk, &revoked).await],
            [200, 401, 401]
        );
        assert_eq!(status(&TestDesk::open(&ledger, directory.path(), "second").await, &signed_out).await, 401);
        let file = std::fs::read_to_string(directory.path().join("first/sessions.json")).unwrap();
        assert!(!file.contains(active.split_once('=').unwrap().1));
        ledger.clock().advance(std::time::Duration::from_secs(12 * 3_600));
        assert_eq!(status(&desk, &active).await, 401);
    });
}

#[test]
fn screens_and_forms_refuse_unknown_parameters() {
    with_desk(async |desk, _, _| {
        let cookie = session_cookie(&desk, &desk.token).await;
        for (path, more, named) in [
            ("/new?dry_run=true", Some(""), "dry_run"),
            ("/new", Some("&dry_run=true"), "dry_run"),
            ("/new", Some("&deliver=2"), "more than once"),
            ("/new", Some("&terms=%FC"), "UTF-8"),
            ("/?statuss=open", None, "`status`"),
            ("/?status=opne", None, "status"),
            ("/ledger?since=1", None, "since"),
        ] {
            let form = more.map(|more| format!("{PAYMENT_FORM}{more}"));
            let response = request_ui(&desk, path, &[("cookie", &cookie)], form.as_deref()).await;
            assert_eq!(response.status(), 400, "{path} {more:?}");
            assert!(body_text(response).await.to_lowercase().contains(&named.to_lowercase()), "{path} {more:?}");
        }
        assert_eq!(request_ui(&desk, "/?reference=&party=&status=", &[("cookie", &cookie)], None).await.status(), 200);
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
    });
}

#[test]
fn cross_site_forms_and_external_sign_in_redirects_are_refused() {
    with_desk(async |desk, _, _| {
        let cookie = session_cookie(&desk, &desk.token).await;
        for (name, value, status) in [
            ("sec-fetch-site", "same-site", 403),
            ("sec-fetch-site", "cross-site", 403),
            ("origin", "http://desk:8000", 403),
            ("origin", "null", 403),
            ("origin", "http://desk:7800", 303),
            ("sec-fetch-site", "same-origin", 303),
        ] {
            let response = request_ui(&desk, "/new", &[("cookie", &cookie), (name, value)], Some(PAYMENT_FORM)).await;
            assert_eq!(response.status(), status, "{value}");
            assert!(!response.headers()["content-security-policy"].to_str().unwrap().contains("unsafe"));
        }
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
        for (next, expected_location) in [
            ("/ledger", "/ledger"),
            ("//other.example", "/"),
            ("/%5Cother.example", "/"),
            ("https://other.example", "/"),
        ] {
            let response = request_ui(&desk, "/sign-in", &[], Some(&format!("token={}&next={next}", desk.token))).await;
            assert_eq!(response.headers()["location"], expected_location);
        }
    });
}

#[test]
fn an_uploaded_file_settles_only_as_previewed() {
    with_desk(async |desk, _, _| {
        let cookie = session_cookie(&desk, &desk.token).await;
        let signed_in = [("cookie", cookie.as_str())];
        let file = "reference,payer,payee,amount\nP-1,alice,bob,1 USD\nP-2,alice,carol,10 USD\n";
        let dropped = request_ui(&desk, "/files", &signed_in, Some(file)).await;
        let path = dropped.headers()["location"].to_str().unwrap();
        // Wait until the desk has processed the file, by reading the update stream to its end.
        let end = async || {
            body_text(request_ui(&desk, path, &[signed_in[0], ("accept", "text/event-stream")], None).await).await
        };
        assert!(end().await.contains("checked, not settled"));
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        for (shown, free) in [("checked again", "1000.00 USD"), ("done", "989.00 USD")] {
            request_ui(&desk, path, &signed_in, Some("action=settle")).await;
            assert!(end().await.contains(shown));
            assert_eq!(desk.free_balances("alice").await, [free]);
        }
    });
}

#[test]
fn the_web_ui_warns_if_pruned_references_are_not_in_the_journal() {
    with_desk(async |first, ledger, directory| {
        for reference in ["P", "Q"] {
            first.settle(pay(reference, "1.00 USD")).await;
        }
        ledger.prune_history();
        // The test ledger reports pruned references only after this call.
        ledger.forget(&ledger::TransactionId::from_bytes([0; 32]), ledger.log_time());
        let second = TestDesk::open(ledger, directory, "second").await;
        for (desk, reference, warns) in [(first, "F", false), (second, "S", true)] {
            let cookie = session_cookie(&desk, &desk.token).await;
            let signed_in = [("cookie", cookie.as_str())];
            let search =
                body_text(request_ui(&desk, &format!("/?reference={reference}"), &signed_in, None).await).await;
            let form = PAYMENT_FORM.replace("=P", &format!("={reference}")).replace("=1&", "=1.00&");
            let sent = request_ui(&desk, "/new", &signed_in, Some(&form)).await;
            let shown =
                body_text(request_ui(&desk, sent.headers()["location"].to_str().unwrap(), &signed_in, None).await)
                    .await;
            for screen in [search, shown] {
                assert_eq!(screen.contains("the ledger has pruned references"), warns, "{screen}");
            }
        }
    });
}

#[test]
fn the_blotter_splits_settlements_into_pages() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settlements", (0..100).map(|number| pay(&format!("P-{number}"), "1 USD")).collect()).await;
        let cookie = session_cookie(&desk, &desk.token).await;
        let (mut path, mut rows) = (Some("/blotter".to_owned()), Vec::new());
        while let Some(next) = path {
            let page = body_text(request_ui(&desk, &next, &[("cookie", &cookie)], None).await).await;
            rows.push(page.matches("href=\"/settlements/").count());
            path = page.split_once("id=\"older\" href=\"").map(|(_, rest)| rest.split('"').next().unwrap().to_owned());
        }
        assert_eq!(rows, [30, 30, 30, 12]);
    });
}

#[test]
fn the_blotter_sums_all_positions_however_many_there_are() {
    with_desk(async |desk, _, _| {
        let cookie = session_cookie(&desk, &desk.token).await;
        let mut paid = 0;
        for (payments, sum) in [(1_100, "11.00 USD"), (50, "11.50 USD")] {
            let cents = (paid..paid + payments).map(|number| pay(&format!("P-{number}"), "0.01 USD"));
            desk.post_ok("settlements", cents.collect()).await;
            paid += payments;
            loop {
                let page = body_text(request_ui(&desk, "/?party=bob", &[("cookie", &cookie)], None).await).await;
                let markup = page.split_once("id=\"positions\"").unwrap().1;
                let shown: String = markup.split('<').filter_map(|tag| Some(tag.split_once('>')?.1)).collect();
                if !shown.contains("Calculating") && !shown.contains("as of") {
                    assert!(shown.contains(sum), "{shown}");
                    break;
                }
                tokio::time::sleep(std::time::Duration::from_millis(20)).await;
            }
        }
    });
}

#[test]
fn the_web_ui_reveals_invisible_characters_in_stored_text() {
    with_desk(async |desk, ledger, directory| {
        let cookie = session_cookie(&desk, &desk.token).await;
        let asset = json!({ "issuer": "bob", "symbol": "X", "name": "US\u{202e}rallod", "decimals": 0 });
        desk.post_ok("assets", asset).await;
        desk.post_ok("parties", json!({ "name": "A & B" })).await;
        crate::references::store_proposal(ledger, directory, "INV-\u{202e}1234-X").await;
        let position = desk.get("settlements/INV-1234-X").await["position"].as_str().unwrap().to_owned();
        for (path, shown) in [
            ("/blotter", "INV-&lt;U+202E&gt;1234-X"),
            (&format!("/settlements/{position}"), "INV-&lt;U+202E&gt;1234-X"),
            ("/parties", "US&lt;U+202E&gt;rallod"),
            ("/parties", "/blotter?party=A+%26+B"),
        ] {
            let page = body_text(request_ui(&desk, path, &[("cookie", &cookie)], None).await).await;
            assert!(page.contains(shown) && !page.contains('\u{202e}'), "{path}: {page}");
        }
    });
}

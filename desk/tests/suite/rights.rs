//! Tests of the access rights of desk tokens, and of the desk's access log.

use client::testkit::LocalLedger;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, response_json, run_process, strings_at, with_desk, with_fields};

#[test]
fn every_route_refuses_a_token_without_the_required_right() {
    with_desk(async |desk, _, _| {
        let routes = [
            (
                "see",
                "GET",
                "settlements settlements/x settlements/x/receipt settlements/x/proof events?after=x changes balances parties parties/x/balances assets assets/x",
            ),
            (
                "settle",
                "POST",
                "settlements prepare prepare/description prepare/pass passes submit parties/x/merge",
            ),
            ("administer", "POST", "parties assets tokens"),
            ("administer", "GET", "tokens"),
            ("administer", "DELETE", "tokens/x"),
        ];
        for right in ["see", "settle", "administer"] {
            let holder =
                desk.with_token(&desk.post_ok("tokens", json!({ "name": right, "rights": [right] })).await["secret"]);
            let unauthenticated = desk.with_token(&json!("x".repeat(73)));
            for (needed, method, paths) in routes {
                for path in paths.split(' ') {
                    assert_eq!(
                        response_json(unauthenticated.send(method, path, &[], "{}").await).await["code"],
                        319,
                        "{path}"
                    );
                    let is_refused = holder.send(method, path, &[], "{}").await.status() == 403;
                    assert_eq!(is_refused, right != needed, "{right}: {method} {path}");
                }
            }
        }
    });
}

#[test]
fn a_token_settles_only_for_its_parties_and_up_to_its_limits() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let token =
        |name, party, limit| json!({ "name": name, "rights": ["settle"], "parties": [party], "limits": [limit] });
    let (alices, bobs) = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        (
            desk.post_ok("tokens", token("a", "alice", "100.50 USD")).await,
            desk.post_ok("tokens", token("b", "bob", "4 BOND")).await,
        )
    });
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        let (alice, bob) = (desk.with_token(&alices["secret"]), desk.with_token(&bobs["secret"]));
        let terms = alice.settle(propose("T")).await["terms"].clone();
        for (caller, instruction) in [
            (&alice, pay("P", "100.51 USD")),
            (&alice, with_fields(&pay("P", "100.51 USD"), json!({ "action": "issue" }))),
            (&alice, with_fields(&pay("P", "1 GOLD@alice"), json!({ "action": "issue" }))),
            (&alice, accept("T")),
            (&bob, accept("T")),
            (&bob, json!({ "action": "accept", "reference": "T", "party": "bob", "terms": terms })),
            (&bob, json!({ "action": "withdraw", "party": "alice", "terms": terms })),
        ] {
            assert_eq!(caller.error_code(instruction.clone()).await, 320, "{instruction}");
        }
        assert_eq!(desk.send("DELETE", "tokens/a", &[], ()).await.status(), 204);
        assert_eq!(alice.error_code(pay("P", "1 USD")).await, 319);
        assert_eq!(desk.free_balances("bob").await, ["50 BOND"]);
    });
}

#[test]
fn the_access_log_records_callers_and_no_file_contains_a_secret() {
    with_desk(async |desk, _, directory| {
        let secret = desk.post_ok("tokens", json!({ "name": "trading", "rights": ["settle"] })).await["secret"].clone();
        let paid = desk.with_token(&secret).settle(pay("P", "1 USD")).await;
        desk.with_token(&json!("wrong")).get(&format!("tokens?access_token={}", secret.as_str().unwrap())).await;
        let mut days: Vec<_> =
            std::fs::read_dir(directory.join("first/access")).unwrap().map(|day| day.unwrap().path()).collect();
        days.sort();
        let log: String = days.iter().map(|day| std::fs::read_to_string(day).unwrap()).collect();
        let lines: Vec<Value> = log.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
        let last = Value::from(&lines[lines.len() - 4..]);
        assert_eq!(strings_at(&last, "/entry"), ["instruction", "result", "request", "request"]);
        assert_eq!(strings_at(&last, "/token"), ["trading", "trading", "trading", ""]);
        assert_eq!((&last[0]["instruction"], &last[1]["transaction"]), (&pay("P", "1 USD"), &paid["transaction"]));
        assert_eq!((&last[0]["request"], &last[3]["status"]), (&last[2]["request"], &json!(401)));
        let tokens = std::fs::read_to_string(directory.join("first/tokens.json")).unwrap();
        assert!(!(log + &tokens).contains(secret.as_str().unwrap()));
    });
}

#[test]
fn requests_without_a_token_are_counted_and_do_not_fill_the_access_log() {
    with_desk(async |desk, _, directory| {
        let address = rest::ClientAddress([192, 0, 2, 1].into());
        for (method, path) in
            [("GET", format!("/v1/settlements/{}", "ü".repeat(5_000))), ("POST", "/sign-in".to_owned())]
        {
            for _ in 0..300 {
                let request = axum::http::Request::builder().method(method).uri(&path).extension(address);
                assert!(desk.call(request.body(().into()).unwrap()).await.status().is_client_error());
            }
        }
        desk.settle(pay("P", "1 USD")).await;
        desk.desk.stop();
        let days = std::fs::read_dir(directory.join("first/access")).unwrap();
        let log: String = days.map(|day| std::fs::read_to_string(day.unwrap().path()).unwrap()).collect();
        let (mut written, mut counted) = (0, 0);
        for line in log.lines() {
            assert!(line.len() < 500, "{line}");
            let line: Value = serde_json::from_str(line).unwrap();
            written += u64::from(line["from"] == "192.0.2.1");
            counted += line["addresses"]["192.0.2.1"].as_u64().unwrap_or(0);
        }
        assert!(written <= 120 && written + counted == 600, "{written} and {counted}");
        assert!(log.contains(r#""reference":"P""#));
    });
}

#[test]
fn an_instruction_is_refused_if_it_cannot_be_logged() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(TestDesk::open_funded(&ledger, directory.path()));
    run_process(async {
        let desk = TestDesk::open(&ledger, directory.path(), "first").await;
        std::fs::remove_dir_all(directory.path().join("first/access")).unwrap();
        assert_eq!(desk.error_code(pay("P", "1 USD")).await, 323);
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
    });
}

//! Tests of the search, visibility and retention of failures and file results, and of a dry run's totals.

use std::time::Duration;

use client::testkit::LocalLedger;
use desk::Desk;
use desk_engine::{DeskLocations, back_up};
use serde_json::{Value, json};

use crate::files::{line_reports, line_results, submit_file};
use crate::fixture::{TestDesk, options, pay, response_json, run_process, strings_at, swap, with_desk, with_fields};
use crate::web_ui;

const HEADER: &str = "reference,buyer,seller,quantity,security,amount,currency\n";

async fn failed_references(desk: &TestDesk, query: &str) -> Vec<String> {
    strings_at(&desk.get(&format!("failures?{query}")).await["failures"], "/reference")
}

async fn fund_alice(desk: &TestDesk, amount: &str) {
    desk.settle(json!({ "action": "issue", "reference": amount, "party": "alice", "deliver": amount })).await;
}

pub(crate) async fn fetch_ui_body(desk: &TestDesk, path: &str) -> String {
    let cookie = web_ui::session_cookie(desk, &desk.token).await;
    web_ui::body_text(web_ui::request_ui(desk, path, &[("cookie", &cookie)], None).await).await
}

#[test]
fn failures_are_found_by_reference_party_amount_asset_and_time() {
    with_desk(async |desk, _, _| {
        assert_eq!(desk.error_code(pay("Invoice-77", "5000.50 USD")).await, 400);
        assert_eq!(desk.error_code(with_fields(&swap("Deal-1"), json!({ "receive": "60 BOND" }))).await, 400);
        assert_eq!(desk.error_code(with_fields(&pay("Typo", "1 USD"), json!({ "counterparty": "Bbo" }))).await, 307);
        desk.post("settlements?dry_run=true", pay("Tried", "9000 USD")).await;
        desk.settle(pay("Fine", "1 USD")).await;
        for (query, expected) in [
            ("", vec!["Typo", "Deal-1", "Invoice-77"]),
            ("reference=VOICE-7", vec!["Invoice-77"]),
            ("reference=%25", vec![]),
            ("party=BOB", vec!["Deal-1", "Invoice-77"]),
            ("party=bbo", vec!["Typo"]),
            ("amount=5000.5", vec!["Invoice-77"]),
            ("amount=5000", vec![]),
            ("amount=60+BOND", vec!["Deal-1"]),
            ("amount=60+USD", vec![]),
            ("asset=bond", vec!["Deal-1"]),
            ("since=2000-01-01&asset=USD@alice&limit=2", vec!["Typo", "Deal-1"]),
            ("until=2000-01-01", vec![]),
            ("since=2999-01-01", vec![]),
        ] {
            assert_eq!(failed_references(&desk, query).await, expected, "{query}");
        }
        let next = desk.get("failures?limit=2").await["next"].clone();
        assert_eq!(failed_references(&desk, &format!("after={}", next.as_str().unwrap())).await, ["Invoice-77"]);
        assert_eq!(desk.get("failures?state=opne").await["status"], 400);
        let shown = fetch_ui_body(&desk, "/failures?reference=deal").await;
        assert!(shown.contains("Deal-1") && shown.contains("400 Insufficient") && !shown.contains("Typo"), "{shown}");
    });
}

#[test]
fn a_failure_is_closed_when_its_reference_settles_or_a_user_dismisses_it() {
    with_desk(async |desk, _, _| {
        desk.settle(pay("Used", "1 USD")).await;
        for instruction in [pay("Late", "2000 USD"), pay("Late", "2000 USD"), pay("Used", "2 USD")] {
            assert!(desk.error_code(instruction).await.is_number());
        }
        assert_eq!(desk.get("failures?reference=late").await["failures"][0]["attempts"], 2);
        assert_eq!(failed_references(&desk, "").await, ["Used", "Late"]);
        fund_alice(&desk, "2000 USD").await;
        desk.settle(pay("Late", "2000 USD")).await;
        assert_eq!(failed_references(&desk, "").await, ["Used"]);
        assert_eq!(failed_references(&desk, "state=resolved").await, ["Late"]);

        let id = desk.get("failures").await["failures"][0]["id"].clone();
        let dismiss = async |desk: &TestDesk| {
            response_json(desk.send("POST", &format!("failures/{}/dismiss", id.as_str().unwrap()), &[], ()).await).await
        };
        let bob =
            desk.post_ok("tokens", json!({ "name": "bob", "rights": ["see", "settle"], "parties": ["bob"] })).await;
        assert_eq!(dismiss(&desk.with_token(&bob["secret"])).await["status"], 403);
        assert_eq!(dismiss(&desk).await["dismissed_by"], "admin");
        assert!(failed_references(&desk, "").await.is_empty());
        assert_eq!(strings_at(&desk.get("failures?state=any").await["failures"], "/state"), ["dismissed", "resolved"]);
    });
}

#[test]
fn a_refused_instruction_is_an_open_failure_until_it_is_queued() {
    with_desk(async |desk, _, _| {
        assert_eq!(desk.post("instructions", pay("K-1", "5000.001 USD")).await["code"], 307);
        assert!(fetch_ui_body(&desk, "/").await.contains("K-1"));
        assert_eq!(desk.queue(pay("K-1", "5000.00 USD")).await["state"], "lacking_funds");
        assert_eq!(failed_references(&desk, "state=resolved").await, ["K-1"]);
    });
}

#[test]
fn file_results_survive_a_restart_and_a_restore_and_expire_after_thirty_days() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    let rows: String = (0..300).map(|number| format!("P-{number},alice,bob,0.01,USD\n")).collect();
    let file = format!("reference,payer,payee,amount,currency\n{rows}Big,alice,bob,5000.00,USD\n");
    let response = run_process(async {
        let desk = TestDesk::open_funded(&ledger, directory.path()).await;
        submit_file(&desk, "dry_run=true", &[], &file).await;
        let response = submit_file(&desk, "name=Monday.csv", &[], &file).await;
        let (data, copy) = (directory.path().join("first"), directory.path().join("restored"));
        back_up(&data, DeskLocations::default(), &copy, &|_, _| {}).unwrap();
        assert!(!copy.join("results.sqlite-wal").exists());
        response
    });
    for name in ["first", "restored"] {
        run_process(async {
            let desk = TestDesk::open(&ledger, directory.path(), name).await;
            let files = desk.get("files?name=monday").await["files"].clone();
            assert_eq!(strings_at(&files, "/state"), ["done"]);
            assert_eq!(files[0]["results"], json!({ "failed": 1, "settled": 300 }));
            let id = files[0]["id"].as_str().unwrap();
            assert_eq!(
                web_ui::body_text(desk.send("GET", &format!("files/{id}/answer"), &[], ()).await).await,
                response
            );
            let lines = desk.get(&format!("files/{id}?after=256&limit=3")).await;
            assert_eq!(strings_at(&lines["lines"], "/reference"), ["P-255", "P-256", "P-257"]);
            assert_eq!(lines["next"], "259");
            assert_eq!(desk.get(&format!("files/{id}?status=failed")).await["lines"][0]["problem"]["code"], 400);
            assert_eq!(desk.get(&format!("failures?file={id}&amount=5000")).await["failures"][0]["line"], 302);
            assert!(fetch_ui_body(&desk, "/files").await.contains("done, with failures"));
            assert!(fetch_ui_body(&desk, &format!("/files/{id}")).await.contains("P-99"));
            assert_eq!(fetch_ui_body(&desk, &format!("/files/{id}/answer")).await, response);
            if name == "restored" {
                ledger.clock().advance(Duration::from_secs(31 * 24 * 3_600));
                assert_eq!(desk.get("files").await["files"], json!([]));
                assert!(failed_references(&desk, "state=any").await.is_empty());
            }
        });
    }
}

#[test]
fn a_failed_file_needs_attention_until_it_is_resubmitted_successfully() {
    with_desk(async |desk, _, _| {
        let needing_attention = async || strings_at(&desk.get("files?needs_attention=true").await["files"], "/state");
        let ambiguous = format!("{HEADER}T-1,alice,bob,1,BOND,\"1,500\",USD\n");
        assert_eq!(response_json(desk.send("POST", "files?name=a", &[], ambiguous.clone()).await).await["code"], 431);
        assert_eq!(needing_attention().await, ["refused"]);
        assert_eq!(line_results(&desk, "name=a&decimal_mark=point", &ambiguous).await, ["400"]);
        assert_eq!(needing_attention().await, ["done"]);
        assert_eq!(failed_references(&desk, "").await, ["T-1"]);
        fund_alice(&desk, "500 USD").await;
        assert_eq!(line_results(&desk, "name=a&decimal_mark=point", &ambiguous).await, ["settled"]);
        assert!(needing_attention().await.is_empty());
        drop(desk.send("POST", "files?name=b", &[], format!("{HEADER}T-2,alice,bob,1,BOND,1.00,USD\n")).await);
        assert_eq!(needing_attention().await, ["interrupted"]);
    });
}

#[test]
fn a_scoped_token_sees_only_failures_and_files_from_its_own_scope() {
    with_desk(async |desk, _, _| {
        let scoped = async |party: &str| {
            let token = json!({ "name": party, "rights": ["see", "settle"], "parties": [party], "confined": true });
            desk.with_token(&desk.post_ok("tokens", token).await["secret"])
        };
        let (alice, bob) = (scoped("alice").await, scoped("bob").await);
        assert_eq!(
            line_results(&alice, "", "reference,payer,payee,amount,currency\nA,alice,bob,5000.00,USD\n").await,
            ["400"]
        );
        // Bob's failure uses Alice's reference, but must not replace her failure.
        assert!(bob.error_code(pay("A", "1 USD")).await.is_number());
        desk.error_code(pay("Of the operator", "7000 USD")).await;
        let senders = async |desk: &TestDesk| strings_at(&desk.get("failures").await["failures"], "/sender");
        assert_eq!(senders(&desk).await, ["admin", "bob", "alice"]);
        assert_eq!((senders(&alice).await, senders(&bob).await), (vec!["alice".into()], vec!["bob".into()]));
        let failure = alice.get("failures").await["failures"][0].clone();
        let [id, file] = ["id", "file"].map(|field| failure[field].as_str().unwrap());
        assert_eq!(bob.get("files").await["files"], json!([]));
        for path in [format!("files/{file}"), format!("files/{file}/answer")] {
            assert_eq!(alice.send("GET", &path, &[], ()).await.status(), 200);
            assert_eq!(bob.get(&path).await["status"], 404);
        }
        assert_eq!(bob.send("POST", &format!("failures/{id}/dismiss"), &[], ()).await.status(), 404);
        assert!(!fetch_ui_body(&bob, &format!("/files/{file}")).await.contains("5000"));
    });
}

#[test]
fn a_results_database_from_a_later_release_is_refused() {
    let (ledger, directory) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap());
    run_process(async { drop(TestDesk::open_funded(&ledger, directory.path()).await) });
    // Raise the format version, which SQLite stores as `user_version` in bytes 60 to 63 of the file header.
    let path = directory.path().join("first/results.sqlite");
    let mut bytes = std::fs::read(&path).unwrap();
    assert_eq!(bytes[60..64], [0, 0, 0, 1]);
    bytes[63] = 2;
    std::fs::write(&path, bytes).unwrap();
    run_process(async {
        let client = ledger.client_builder().node(ledger.node()).connect().unwrap();
        let fault = Desk::open(client, options(directory.path(), "first")).unwrap_err().to_string();
        assert!(fault.contains("results.sqlite: the file has format 2"), "{fault}");
    });
}

#[test]
fn a_dry_run_reports_totals_and_shortfalls() {
    with_desk(async |desk, _, _| {
        let first = "T-0,alice,bob,1,BOND,100.00,USD\n";
        line_results(&desk, "", &format!("{HEADER}{first}")).await;
        let twice = "T-1,alice,bob,10,BOND,700.00,USD\n";
        let file =
            format!("{HEADER}{first}{twice}{twice}T-2,alice,bob,5,BOND,600.00,USD\nT-3,bob,alice,2,BOND,150.00,USD\n");
        let sums = async |desk: &TestDesk| line_reports(desk, "dry_run=true", &file).await[4]["sums"].clone();
        let all = sums(&desk).await;
        let row = |sum: &Value| {
            ["party", "delivers", "receives", "free", "lacks"].map(|it| sum[it].as_str().unwrap_or("-")).join(", ")
        };
        assert_eq!(
            all.as_array().unwrap().iter().map(row).collect::<Vec<_>>(),
            [
                "alice, 2 BOND, 15 BOND, 1 BOND, -",
                "alice, 1300.00 USD, 150.00 USD, 900.00 USD, 250.00 USD",
                "bob, 15 BOND, 2 BOND, 49 BOND, -",
                "bob, 150.00 USD, 1300.00 USD, 100.00 USD, -",
            ]
        );
        assert_eq!([0, 1, 2, 3].map(|it| all[it]["depends_on_receipts"] == true), [true, false, false, true]);
        let token = json!({ "name": "bob", "rights": ["settle"], "parties": ["bob"], "confined": true });
        let bob = desk.with_token(&desk.post_ok("tokens", token).await["secret"]);
        assert_eq!(strings_at(&sums(&bob).await, "/party"), ["bob", "bob"]);
    });
}

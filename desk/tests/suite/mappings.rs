//! Tests of trade files with unrecognised columns, of saved column mappings, and of spreadsheet workbooks.

use std::time::Duration;

use futures::StreamExt;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, response_json, strings_at, with_desk};
use crate::web_ui::{request_ui, session_cookie};

const FILE_WITH_FEE: &str = "Ref;Account;To;Amount;Fee;Note\nP-1;alice;bob;1,500 USD;0,500;rent\n";
const ACCEPT_JSON_LINES: [(&str, &str); 1] = [("accept", "application/x-ndjson")];

/// Submits a file and returns its first line report, or the error if the file is refused.
async fn first_report(desk: &TestDesk, query: &str, file: &[u8]) -> Value {
    let response = desk.send("POST", &format!("files?party=alice&{query}"), &ACCEPT_JSON_LINES, file.to_vec()).await;
    let body = response.into_body().collect().await.unwrap().to_bytes();
    serde_json::Deserializer::from_slice(&body).into_iter().next().unwrap().unwrap()
}

#[test]
fn a_saved_mapping_resolves_the_ambiguities_of_later_files() {
    with_desk(async |desk, _, directory| {
        let ambiguity = first_report(&desk, "", FILE_WITH_FEE.as_bytes()).await;
        assert_eq!(strings_at(&ambiguity["violations"], "/field"), ["decimal_mark", "columns"]);
        assert!(ambiguity["detail"].as_str().unwrap().contains("Not read: Account | Fee | Note"), "{ambiguity}");
        let choices = "decimal_mark=comma&columns=fee:added_amount&dry_run&save_mapping=Bank";
        let token = desk.post_ok("tokens", json!({ "name": "t", "rights": ["settle"] })).await;
        let trader = desk.with_token(&token["secret"]);
        assert_eq!(first_report(&trader, choices, FILE_WITH_FEE.as_bytes()).await["code"], 320);
        assert_eq!(first_report(&desk, choices, FILE_WITH_FEE.as_bytes()).await["status"], "understood");
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);

        let settled = first_report(&trader, "", FILE_WITH_FEE.as_bytes()).await;
        assert_eq!((&settled["status"], &settled["columns"]["mapping"]), (&json!("settled"), &json!("bank")));
        assert_eq!(settled["columns"]["read"][3], json!({ "heading": "Fee", "meaning": "added_amount" }));
        assert_eq!(settled["columns"]["not_read"], json!(["Account", "Note"]));
        assert_eq!(desk.free_balances("alice").await, ["998.00 USD"]);
        let csv = desk.send("POST", "files?party=alice", &[], FILE_WITH_FEE.to_owned()).await;
        let csv = csv.into_body().collect().await.unwrap().to_bytes();
        assert!(
            String::from_utf8_lossy(&csv).contains("Fee as added_amount. Not read: Account | Note. Mapping: bank.")
        );
        assert_eq!(first_report(&desk, "", &csv).await["status"], "settled");

        assert_eq!(first_report(&desk, "mapping=none", FILE_WITH_FEE.as_bytes()).await["code"], 431);
        assert_eq!(first_report(&desk, "mapping=other", FILE_WITH_FEE.as_bytes()).await["code"], 307);
        assert_eq!(first_report(&desk, "mapping=bank", b"ref,to,amount\nP-2,bob,1 USD").await["code"], 430);
        let logs = std::fs::read_dir(directory.join("first/access")).unwrap();
        let log: String = logs.map(|entry| std::fs::read_to_string(entry.unwrap().path()).unwrap()).collect();
        assert!(
            log.lines().any(|line| line.contains("\"what\":\"mapping\"") && line.contains("added_amount")),
            "{log}"
        );
    });
}

#[test]
fn mappings_are_stored_in_an_editable_file() {
    with_desk(async |desk, _, directory| {
        let path = directory.join("first/mappings.toml");
        std::fs::write(&path, "# of the custodian\n[custody]\ndate_order = \"dmy\" # as in London\n").unwrap();
        let bank = json!({ "name": "bank", "decimal_mark": "comma", "columns": { "Fee": "ignore" } });
        assert_eq!(desk.post_ok("mappings", bank.clone()).await, bank);
        assert_eq!(desk.get("mappings/BANK").await, bank);
        assert_eq!(strings_at(&desk.get("mappings").await, "/name"), ["bank", "custody"]);
        assert_eq!(
            first_report(&desk, "mapping=bank", FILE_WITH_FEE.as_bytes()).await["understood"],
            "alice pays 1.50 USD to bob"
        );
        for wrong in [
            json!({ "name": "../x" }),
            json!({ "name": "x", "columns": { "Fee": "fee" } }),
            json!({ "name": "x", "colums": {} }),
        ] {
            assert_eq!(
                response_json(desk.send("POST", "mappings", &[], wrong.to_string()).await).await["code"],
                307,
                "{wrong}"
            );
        }
        for status in [204, 404] {
            assert_eq!(desk.send("DELETE", "mappings/bank", &[], String::new()).await.status(), status);
        }
        let stored = std::fs::read_to_string(&path).unwrap();
        assert_eq!(stored.trim(), "# of the custodian\n[custody]\ndate_order = \"dmy\" # as in London");
        std::fs::write(&path, "[custody]\ndate_ordr = \"dmy\"\n").unwrap();
        assert!(
            first_report(&desk, "", FILE_WITH_FEE.as_bytes()).await["detail"].as_str().unwrap().contains("date_ordr")
        );
    });
}

#[test]
fn a_workbook_and_its_csv_settle_the_same_trades_once() {
    with_desk(async |desk, _, _| {
        let files: [(&str, &[u8]); 4] = [
            ("sheet=trades", include_bytes!("../../trades/tests/workbooks/from-1900.xlsx")),
            ("sheet=trades", include_bytes!("../../trades/tests/workbooks/from-1904.xls")),
            ("sheet=trades", include_bytes!("../../trades/tests/workbooks/sheets.ods")),
            ("", include_bytes!("../../trades/samples/trades.csv")),
        ];
        for (query, file) in files {
            let response = desk.send("POST", &format!("files?{query}"), &[], file.to_vec()).await;
            assert_eq!(response.headers()["content-type"], "text/csv; charset=UTF-8");
            let body = response.into_body().collect().await.unwrap().to_bytes();
            assert_eq!(String::from_utf8_lossy(&body).matches(",settled,").count(), 3);
            assert_eq!(desk.free_balances("alice").await, ["196.65 USD", "8 BOND"]);
        }
        assert_eq!(first_report(&desk, "", &files[0].1[..5_000]).await["code"], 430);
    });
}

#[test]
fn a_party_name_in_an_unknown_column_makes_the_file_ambiguous() {
    with_desk(async |desk, _, _| {
        desk.post_ok("parties", json!({ "name": "Société Générale" })).await;
        let file = "ref,to,amount,via\nP-1,bob,1 USD,SOCIÉTÉ GÉNÉRALE\n";
        assert_eq!(first_report(&desk, "", file.as_bytes()).await["code"], 431);
        let paid = first_report(&desk, "columns=via:payee,to:ignore", file.as_bytes()).await;
        assert_eq!(paid["understood"], "alice pays 1.00 USD to Société Générale");
    });
}

#[test]
fn a_misencoded_reference_does_not_settle_again_once_corrected() {
    with_desk(async |desk, _, _| {
        let garbled = json!({ "action": "pay", "reference": "MÃ¼ller-1", "party": "alice", "counterparty": "bob", "deliver": "1 USD" });
        desk.settle(garbled).await;
        assert_eq!(first_report(&desk, "", "ref,to,amount\nMüller-1,bob,1 USD".as_bytes()).await["status"], "settled");
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

#[test]
fn a_reference_does_not_settle_again_without_its_leading_zeros() {
    with_desk(async |desk, _, _| {
        let pay = async |row: &str| first_report(&desk, "", format!("ref,to,amount\n{row}").as_bytes()).await;
        assert_eq!(pay("45,bob,1 USD").await["status"], "settled");
        assert_eq!(pay("0045,bob,1 USD").await["problem"]["code"], 419);
        assert_eq!(pay("000123,bob,1 USD").await["status"], "settled");
        assert_eq!(pay("123,bob,1 USD").await["problem"]["code"], 419);
        for row in ["000123,bob,1 USD", "123,bob,2 USD"] {
            assert_eq!(pay(row).await["status"], "settled");
        }
        assert_eq!(desk.free_balances("alice").await, ["996.00 USD"]);
    });
}

/// Reads the web UI's update stream for an uploaded file until it contains `expected`, and returns the HTML received.
async fn wait_for_screen(desk: &TestDesk, path: &str, cookie: &str, expected: &str) -> String {
    let updates = request_ui(desk, path, &[("cookie", cookie), ("accept", "text/event-stream")], None).await;
    let (mut updates, mut seen) = (updates.into_body().into_data_stream(), String::new());
    while !seen.contains(expected) {
        let update = tokio::time::timeout(Duration::from_secs(30), updates.next()).await;
        seen += &String::from_utf8_lossy(&update.ok().flatten().unwrap_or_else(|| panic!("{seen}")).unwrap());
    }
    seen
}

#[test]
fn the_web_ui_saves_a_mapping_and_refuses_to_settle_if_it_changes_after_the_preview() {
    with_desk(async |desk, _, _| {
        let cookie = session_cookie(&desk, &desk.token).await;
        let post = async |path: &str, form: &str| request_ui(&desk, path, &[("cookie", &cookie)], Some(form)).await;
        let dropped = post("/files?name=a.csv", "ref,from,to,amount,fee\nP-1,alice,bob,1.00 USD,0.25\n").await;
        let path = dropped.headers()["location"].to_str().unwrap();
        assert!(wait_for_screen(&desk, path, &cookie, "needs an answer").await.contains("value=\"fee:ignore\""));
        assert_eq!(post(path, "action=check&columns-0=fee:ignore&columns=&save_mapping=bank").await.status(), 303);
        assert!(wait_for_screen(&desk, path, &cookie, "checked, not settled").await.contains("Mapping: bank"));
        let mut saved = desk.get("mappings/bank").await;
        assert_eq!(saved["columns"], json!({ "fee": "ignore" }));

        saved["columns"] = json!({ "from": "payee", "to": "payer" });
        desk.post_ok("mappings", saved).await;
        post(path, "action=settle").await;
        wait_for_screen(&desk, path, &cookie, "has changed since the check").await;
        assert_eq!(desk.free_balances("alice").await, ["1000.00 USD"]);
    });
}

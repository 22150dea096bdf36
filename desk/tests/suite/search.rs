//! Tests of searching settlements by reference substring, amount, asset and date, and of exporting the results.

use std::time::Duration;

use serde_json::json;

use crate::fixture::{TestDesk, pay, swap, with_desk, with_fields};
use crate::reads::list_references;
use crate::web_ui::{body_text, request_ui, session_cookie};

/// Settles one instruction per day, starting on 2 January 2026.
async fn settle_on_consecutive_days(desk: &TestDesk, ledger: &client::testkit::LocalLedger) {
    for instruction in [
        pay("INV-2026-0042", "5 USD"),
        pay("Straße 7", "50 USD"),
        with_fields(&swap("inv\u{2013}9"), json!({ "counterparty_reference": "Счёт 12" })),
        pay("@home, \"x\"", "0.05 USD"),
    ] {
        ledger.clock().advance(Duration::from_secs(86_400));
        desk.settle(instruction).await;
    }
}

async fn fetch_ui_body(desk: &TestDesk, path: &str) -> String {
    body_text(request_ui(desk, path, &[("cookie", &session_cookie(desk, &desk.token).await)], None).await).await
}

#[test]
fn settlements_are_filtered_by_reference_substring_amount_and_date() {
    with_desk(async |desk, ledger, _| {
        settle_on_consecutive_days(&desk, ledger).await;
        for (query, expected) in [
            ("reference_contains=nV-", vec!["INV-2026-0042", "inv-9"]),
            ("reference_contains=v%E2%80%932", vec!["INV-2026-0042"]),
            ("reference_contains=STRASSE", vec!["Straße 7"]),
            ("reference_contains=%D1%81%D0%A7", vec!["inv-9"]),
            ("reference_contains=%25", vec![]),
            ("reference=inv-2026-0042", vec![]),
            ("amount=5", vec!["INV-2026-0042", "inv-9"]),
            ("amount=5.000&asset=USD", vec!["INV-2026-0042"]),
            ("amount=5+BOND", vec!["inv-9"]),
            ("amount=USD+100.5&asset=BOND", vec!["inv-9"]),
            ("amount=0.05", vec!["@home, \"x\""]),
            ("amount=0.005", vec![]),
            ("amount=1+000", vec!["USD"]),
            ("from=2026-01-03&to=2026-01-04", vec!["Straße 7", "inv-9"]),
            ("from=2026-01-02&until=2026-01-04&reference_contains=inv", vec!["INV-2026-0042"]),
        ] {
            assert_eq!(list_references(&desk, &format!("party=alice&{query}")).await, expected, "{query}");
        }
        for wrong in
            ["reference_contains=+", "amount=1,000", "amount=5+GOLD", "to=soon", "from=2026-01-04&to=2026-01-01"]
        {
            assert_eq!(desk.get(&format!("settlements?{wrong}")).await["status"], 400, "{wrong}");
        }
    });
}

#[test]
fn the_blotter_filters_settlements_and_preserves_invalid_input() {
    with_desk(async |desk, ledger, _| {
        settle_on_consecutive_days(&desk, ledger).await;
        for (query, rows) in
            [("reference=inv", 2), ("amount=50&asset=USD", 1), ("from=2026-01-04&to=", 2), ("reference=z", 0)]
        {
            let found = fetch_ui_body(&desk, &format!("/blotter?{query}")).await;
            assert_eq!(found.matches("href=\"/settlements/").count(), rows, "{query}");
        }
        let wrong = fetch_ui_body(&desk, "/blotter?amount=1,000").await;
        assert!(wrong.contains("value=\"1,000\"") && wrong.contains("commas are ambiguous"), "{wrong}");
    });
}

#[test]
fn an_exact_reference_match_is_always_on_the_first_screen() {
    with_desk(async |desk, _, _| {
        desk.settle(pay("P-1", "1 USD")).await;
        desk.post_ok("settlements", (0..40).map(|number| pay(&format!("P-1{number}"), "1 USD")).collect()).await;
        assert!(fetch_ui_body(&desk, "/blotter?reference=P-1").await.contains("<bdi>P-1</bdi>"));
    });
}

#[test]
fn the_export_contains_all_visible_results_and_escapes_formulas() {
    with_desk(async |desk, ledger, _| {
        settle_on_consecutive_days(&desk, ledger).await;
        let file = fetch_ui_body(&desk, "/blotter/export?from=2026-01-04").await;
        let rows: Vec<&str> = file.lines().collect();
        assert!(rows.len() == 3 && rows[0].starts_with("\u{feff}time,reference,status,kind,"), "{file}");
        assert!(rows[1].contains(",\"'@home, \"\"x\"\"\",settled,payment,alice,bob,0.05,USD,,,"), "{file}");
        assert!(["100.50,USD", "5,BOND", "inv-9", "Счёт 12"].iter().all(|part| rows[2].contains(part)), "{file}");

        desk.post_ok("settlements", (0..1_100).map(|number| pay(&format!("P-{number}"), "0.01 USD")).collect()).await;
        assert_eq!(fetch_ui_body(&desk, "/blotter/export?reference=p-").await.lines().count(), 1 + 1_100);
        desk.post_ok("parties", json!({ "name": "carol" })).await;
        let token = json!({ "name": "carols", "rights": ["see"], "parties": ["carol"], "confined": true });
        let carols = desk.with_token(&desk.post_ok("tokens", token).await["secret"]);
        assert_eq!(fetch_ui_body(&carols, "/blotter/export?party=alice").await.lines().count(), 1);
    });
}

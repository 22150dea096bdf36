//! Tests of business dates, which follow the ledger's time in the desk's time zone and skip closed days.

use std::time::Duration;

use desk_engine::SettlementDate;
use serde_json::json;

use crate::files::submit_file;
use crate::fixture::{TestDesk, pay, with_desk, with_fields};

const DAY: Duration = Duration::from_secs(86_400);

async fn today(desk: &TestDesk) -> SettlementDate {
    desk.get("day").await["date"].as_str().unwrap().parse().unwrap()
}

#[test]
fn finalising_a_past_days_statement_on_an_idle_ledger_takes_one_transaction() {
    with_desk(async |desk, ledger, _| {
        let (path, size) = (format!("parties/alice/statement?to={}", today(&desk).await), ledger.size());
        assert_eq!((&desk.get(&path).await["is_final"], ledger.size()), (&json!(false), size));
        ledger.clock().advance(DAY);
        for _ in 0..2 {
            assert_eq!((&desk.get(&path).await["is_final"], ledger.size()), (&json!(true), size + 1));
        }
    });
}

#[test]
fn a_queued_instruction_waits_for_a_business_day() {
    with_desk(async |desk, ledger, _| {
        assert_eq!(today(&desk).await.to_string(), "2026-01-01", "a Thursday");
        let settings = desk
            .post_ok("settings", json!({ "closed_weekdays": ["sun", " Saturday"], "holidays": ["2026-01-05"] }))
            .await;
        assert_eq!(settings["closed_weekdays"], json!(["Saturday", "Sunday"]));
        let dated = with_fields(&pay("P-1", "10 USD"), json!({ "settlement_date": "2026-01-03" }));
        assert_eq!(
            desk.post("instructions", with_fields(&dated, json!({ "last_day": "2026-01-05" }))).await["status"],
            400
        );
        assert_eq!(desk.queue(dated).await["reason"], "the instruction is due on the next business day, 2026-01-06");
        ledger.clock().advance(4 * DAY);
        assert_eq!(desk.queue(pay("P-2", "10 USD")).await["state"], "not_due");
        assert_eq!(desk.get("instructions/P-1").await["state"], "not_due");
        ledger.clock().advance(DAY);
        for reference in ["P-1", "P-2"] {
            desk.wait_for_state(reference, "settled").await;
        }
    });
}

#[test]
fn dates_in_a_file_use_the_desks_time_zone() {
    with_desk(async |desk, _, _| {
        desk.post_ok("settings", json!({ "time_zone": "Etc/GMT+12" })).await;
        let file = "reference,payer,payee,amount,currency,settlement date\nP-1,alice,bob,1,USD,2025-12-31\n\
                    P-2,alice,bob,2,USD,2026-01-01\nP-3,alice,bob,4,USD,2026-01-03T03:00:00Z\n";
        let response = submit_file(&desk, "", &[], file).await;
        assert!(response.contains("again on 2026-01-01") && response.contains("again on 2026-01-02"), "{response}");
        assert_eq!(desk.free_balances("alice").await, ["999.00 USD"]);
    });
}

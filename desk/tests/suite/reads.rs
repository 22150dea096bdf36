//! Tests of settlement lists and event streams.

use axum::response::Response;
use client::testkit::LocalLedger;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, run_process, strings_at, with_desk, with_fields};

/// Lists settlements page by page and returns all their references.
pub(crate) async fn list_references(desk: &TestDesk, query: &str) -> Vec<String> {
    let (mut references, mut after) = (Vec::new(), String::new());
    loop {
        let page = desk.get(&format!("settlements?limit=2&after={after}&{query}")).await;
        references.extend(strings_at(&page["settlements"], "/reference"));
        let Some(next) = page["next"].as_str() else { return references };
        after = next.to_owned();
    }
}

/// Reads `count` server-sent events and returns their ids and data. The first event of a stream has no data.
pub(crate) async fn read_events(stream: &mut Response, count: usize) -> Vec<(String, Value)> {
    let mut events = Vec::new();
    while events.len() < count {
        let frame = stream.body_mut().frame().await.unwrap().unwrap().into_data().unwrap();
        let text = String::from_utf8(frame.to_vec()).unwrap();
        let field = |name: &str| text.lines().find_map(|line| line.strip_prefix(name)).unwrap_or_default();
        events.push((field("id: ").to_owned(), serde_json::from_str(field("data: ")).unwrap_or_default()));
    }
    events
}

#[test]
fn settlements_are_listed_once_each_and_filtered() {
    with_desk(async |desk, ledger, _| {
        desk.settle(propose("T-1")).await;
        desk.settle(propose("T-2")).await;
        ledger.clock().advance(std::time::Duration::from_secs(5));
        let time = desk.settle(pay("a/b c", "1 USD")).await["time"].as_str().unwrap().to_owned();
        desk.settle(with_fields(&accept("B-1"), json!({ "counterparty_reference": "T-1" }))).await;
        for (query, expected) in [
            ("", vec!["USD", "BOND", "T-2", "a/b c", "T-1"]),
            ("newest_first=true", vec!["T-1", "a/b c", "T-2", "BOND", "USD"]),
            ("status=open", vec!["T-2"]),
            ("party=bob&asset=BOND&status=settled", vec!["BOND", "B-1"]),
            ("reference=T-1&party=bob", vec!["B-1"]),
            ("reference=T-1&status=open", vec![]),
            (&format!("since={time}"), vec!["a/b c", "T-1"]),
            (&format!("until={time}"), vec!["USD", "BOND", "T-2"]),
            (&format!("since={}", time.replace('Z', "%2B00:00")), vec!["a/b c", "T-1"]),
            (&format!("since={}", time.replace('Z', "+04:00")), vec!["USD", "BOND", "T-2", "a/b c", "T-1"]),
            (&format!("since={}", time.replace('Z', "-04:00")), vec![]),
            ("since=9999-01-01", vec![]),
        ] {
            assert_eq!(list_references(&desk, query).await, expected, "{query}");
        }
        assert_eq!(desk.get("settlements/a%2Fb%20c").await["kind"], "payment");
        desk.settle(json!({ "action": "issue", "reference": "T-2", "party": "bob", "deliver": "1 BOND" })).await;
        assert_eq!(desk.get("settlements/T-2").await["violations"][0]["field"], "party");
        assert_eq!(desk.get("settlements/T-2?party=bob").await["kind"], "issue");
    });
}

#[test]
fn events_resume_on_another_desk_and_after_a_node_was_down() {
    with_desk(async |desk, ledger, directory| {
        let mut stream = desk.send("GET", "events", &[], ()).await;
        desk.settle(propose("T")).await;
        let seen = read_events(&mut stream, 2).await;
        assert_eq!(seen[1].1["status"], "open");
        let other = TestDesk::open(ledger, directory, "second").await;
        desk.node.stop();
        other.settle(accept("T")).await;
        other.settle(pay("P", "1 USD")).await;
        desk.node.start();
        let later = read_events(&mut stream, 2).await;
        assert_eq!([&later[0].1["status"], &later[1].1["reference"]], ["settled", "P"]);
        let mut resumed = other.send("GET", "events?after=start", &[("last-event-id", &seen[0].0)], ()).await;
        assert_eq!(read_events(&mut resumed, 4).await, [seen, later].concat());
    });
}

#[test]
fn adding_a_key_imports_its_earlier_settlements_into_the_journal() {
    let (ledger, theirs, ours) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let add_key_and_list = |name: &str| {
        std::fs::create_dir_all(ours.path().join("keys")).unwrap();
        std::fs::copy(theirs.path().join("keys").join(name), ours.path().join("keys").join(name)).unwrap();
        run_process(async { list_references(&TestDesk::open(&ledger, ours.path(), "first").await, "").await })
    };
    run_process(async {
        let desk = TestDesk::open_funded(&ledger, theirs.path()).await;
        desk.settle(propose("T")).await;
        desk.settle(accept("T")).await;
    });
    assert_eq!(add_key_and_list("bob.key"), ["BOND", "T"]);
    assert_eq!(add_key_and_list("alice.key"), ["USD", "BOND", "T"]);
}

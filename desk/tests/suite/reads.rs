//! Lists and events.

use axum::response::Response;
use client::testkit::LocalLedger;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::office::{Office, accept, at_a_desk, but, life, pay, propose, texts};

/// The references on all pages.
async fn listed(office: &Office, query: &str) -> Vec<String> {
    let (mut references, mut after) = (Vec::new(), String::new());
    loop {
        let page = office.get(&format!("settlements?limit=2&after={after}&{query}")).await;
        references.extend(texts(&page["settlements"], "/reference"));
        let Some(next) = page["next"].as_str() else { return references };
        after = next.to_owned();
    }
}

/// The ids and the data of so many events. The one that begins a stream has no data.
async fn events(stream: &mut Response, count: usize) -> Vec<(String, Value)> {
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
    at_a_desk(async |office, ledger, _| {
        office.settle(propose("T-1")).await;
        office.settle(propose("T-2")).await;
        ledger.clock().advance(std::time::Duration::from_secs(5));
        let time = office.settle(pay("a/b c", "1 USD")).await["time"].as_str().unwrap().to_owned();
        office.settle(but(&accept("B-1"), json!({ "counterparty_reference": "T-1" }))).await;
        for (query, expected) in [
            ("", vec!["USD", "BOND", "T-2", "a/b c", "T-1"]),
            ("newest_first=true", vec!["T-1", "a/b c", "T-2", "BOND", "USD"]),
            ("status=open", vec!["T-2"]),
            ("party=bob&asset=BOND&status=settled", vec!["BOND", "B-1"]),
            ("reference=T-1&party=bob", vec!["B-1"]),
            ("reference=T-1&status=open", vec![]),
            (&format!("since={time}"), vec!["a/b c", "T-1"]),
            (&format!("until={time}"), vec!["USD", "BOND", "T-2"]),
            ("since=9999-01-01", vec![]),
        ] {
            assert_eq!(listed(&office, query).await, expected, "{query}");
        }
        assert_eq!(office.get("settlements/a%2Fb%20c").await["kind"], "payment");
        office.settle(json!({ "action": "issue", "reference": "T-2", "party": "bob", "deliver": "1 BOND" })).await;
        assert_eq!(office.get("settlements/T-2").await["violations"][0]["field"], "party");
        assert_eq!(office.get("settlements/T-2?party=bob").await["kind"], "issue");
    });
}

#[test]
fn events_resume_on_another_desk_and_after_a_node_was_down() {
    at_a_desk(async |office, ledger, folder| {
        let mut stream = office.send("GET", "events", &[], ()).await;
        office.settle(propose("T")).await;
        let seen = events(&mut stream, 2).await;
        assert_eq!(seen[1].1["status"], "open");
        let other = Office::open(ledger, folder, "second").await;
        office.node.stop();
        other.settle(accept("T")).await;
        other.settle(pay("P", "1 USD")).await;
        office.node.start();
        let later = events(&mut stream, 2).await;
        assert_eq!([&later[0].1["status"], &later[1].1["reference"]], ["settled", "P"]);
        let mut resumed = other.send("GET", "events?after=start", &[("last-event-id", &seen[0].0)], ()).await;
        assert_eq!(events(&mut resumed, 4).await, [seen, later].concat());
    });
}

#[test]
fn a_key_that_is_added_brings_its_past() {
    let (ledger, theirs, ours) = (LocalLedger::new("desk"), tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let take = |name: &str| {
        std::fs::create_dir_all(ours.path().join("keys")).unwrap();
        std::fs::copy(theirs.path().join("keys").join(name), ours.path().join("keys").join(name)).unwrap();
        life(async { listed(&Office::open(&ledger, ours.path(), "first").await, "").await })
    };
    life(async {
        let office = Office::funded(&ledger, theirs.path()).await;
        office.settle(propose("T")).await;
        office.settle(accept("T")).await;
    });
    assert_eq!(take("bob.key"), ["BOND", "T"]);
    assert_eq!(take("alice.key"), ["USD", "BOND", "T"]);
}

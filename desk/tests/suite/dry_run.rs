//! Tests that a dry run predicts the results of instructions and changes nothing.

use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, accept, pay, propose, response_json, strings_at, with_desk, with_fields};

const DRY_RUN_PATH: &str = "settlements?dry_run=true";

async fn post_json_lines(desk: &TestDesk, path: &str, instructions: &Value) -> Value {
    let lines: String = instructions.as_array().unwrap().iter().map(|line| format!("{line}\n")).collect();
    let response = desk.send("POST", path, &[("content-type", "application/x-ndjson")], lines).await;
    let text = response.into_body().collect().await.unwrap().to_bytes();
    serde_json::Deserializer::from_slice(&text).into_iter::<Value>().map(Result::unwrap).collect()
}

#[test]
fn no_spelling_of_dry_run_causes_a_payment() {
    with_desk(async |desk, ledger, _| {
        let (size, payment) = (ledger.size(), pay("P", "1 USD"));
        for query in ["dry_run=true", "dry_run=1", "dry_run=True", "dry_run=yes", "dry_run", "dry_run=", "dry%5Frun=1&"]
        {
            let expected = json!({
                "dry_run": true, "status": "understood", "reference": "P", "repeats": false,
                "understood": "alice would pay: alice pays 1.00 USD to bob",
            });
            assert_eq!(desk.post(&format!("settlements?{query}"), payment.clone()).await, expected, "{query}");
        }
        let others =
            ["dryRun=true", "dry-run", "DRY_RUN=1", "dry_run=ture", "dry_run=true&dry_run=false", "?dry_run=true"];
        for query in others {
            let problem = desk.post(&format!("settlements?{query}"), payment.clone()).await;
            assert!(problem["code"] == 307 && problem["detail"].to_string().contains("dry_run"), "{query}: {problem}");
        }
        let in_body = with_fields(&payment, json!({ "dry_run": true }));
        for body in [in_body.clone(), json!([payment, { "dryRun": true }]), json!([in_body, payment])] {
            let problem = desk.post("settlements", body).await;
            assert!(problem["detail"].to_string().contains("?dry_run=true"), "{problem}");
        }
        assert_eq!(
            strings_at(&post_json_lines(&desk, "settlements", &json!([in_body, payment])).await, "/problem/name"),
            ["BadRequest"; 2]
        );
        assert_eq!(desk.send("POST", "settlements", &[("x-dry-run", "true")], payment.to_string()).await.status(), 400);
        assert_eq!(ledger.size(), size);
        assert_eq!(desk.post("settlements?dry_run=false", payment).await["status"], "settled");
    });
}

#[test]
fn a_bulk_dry_run_predicts_each_result() {
    with_desk(async |desk, ledger, _| {
        desk.settle(pay("before", "100 USD")).await;
        desk.settle(propose("open")).await;
        let withdraw = |reference| json!({ "action": "withdraw", "party": "alice", "reference": reference });
        let reject = json!({ "action": "reject", "party": "bob", "counterparty": "alice", "reference": "R" });
        let (instructions, expected): (Vec<Value>, Vec<&str>) = [
            (pay("before", "100 USD"), ""),
            (pay("before", "101 USD"), "ReferenceTaken"),
            (pay("A", "1 USD"), ""),
            (pay("A", "1.00 USD"), ""),
            (pay("A", "2 USD"), "ReferenceTaken"),
            (pay("B", "5000 USD"), "Insufficient"),
            (with_fields(&pay("C", "1 USD"), json!({ "counterparty": "bbo" })), "BadRequest"),
            (json!({ "action": "issue", "reference": "I", "party": "bob", "deliver": "1 BOND" }), ""),
            (accept("open"), ""),
            (propose("T"), ""),
            (accept("T"), ""),
            (propose("W"), ""),
            (withdraw("W"), ""),
            (withdraw("W"), ""),
            (accept("W"), "ProposalEnded"),
            (propose("R"), ""),
            (reject, ""),
            (withdraw("nothing"), "NotProposed"),
        ]
        .into_iter()
        .unzip();
        let (instructions, size) = (Value::from(instructions), ledger.size());
        let predicted = desk.post(DRY_RUN_PATH, instructions.clone()).await;
        assert_eq!(strings_at(&predicted, "/problem/name"), expected);
        assert_eq!(post_json_lines(&desk, DRY_RUN_PATH, &instructions).await, predicted);
        let results = predicted.as_array().unwrap();
        assert!(results.iter().all(|result| result["dry_run"] == true && result.get("settlement").is_none()));
        let repeats = results.iter().filter(|result| result["would"]["repeats"] == true);
        assert_eq!(repeats.map(|result| result["index"].clone()).collect::<Vec<_>>(), [0, 3, 13]);
        assert_eq!(ledger.size(), size);
        let real = desk.post("settlements", instructions).await;
        assert_eq!(strings_at(&real, "/problem/name"), expected);
        assert_eq!(real[9]["settlement"]["terms"], predicted[9]["would"]["terms"]);
    });
}

#[test]
fn a_dry_run_counts_the_funds_of_earlier_instructions_and_the_limits_of_its_token() {
    with_desk(async |desk, _, _| {
        let issue = json!({ "action": "issue", "reference": "I", "party": "alice", "deliver": "500 USD" });
        let results = desk
            .post(DRY_RUN_PATH, json!([pay("A", "600 USD"), pay("B", "600 USD"), issue, pay("B", "600 USD")]))
            .await;
        assert_eq!(results[1]["problem"]["detail"], "the party must deliver 600.00 USD, but has 400.00 USD available");
        assert_eq!(
            strings_at(&results, "/would/warnings/0").iter().map(String::is_empty).collect::<Vec<_>>(),
            [true, true, true, false]
        );
        let token = json!({ "name": "t", "rights": ["settle"], "parties": ["alice"], "limits": ["5.00 USD"] });
        let limited = desk.with_token(&desk.post_ok("tokens", token).await["secret"]);
        let results = limited.post(DRY_RUN_PATH, json!([pay("A", "5 USD"), pay("B", "6 USD"), accept("T")])).await;
        assert_eq!(strings_at(&results, "/problem/name"), ["", "Forbidden", "Forbidden"]);
    });
}

#[test]
fn a_dry_run_does_not_affect_a_later_real_request() {
    with_desk(async |desk, _, _| {
        let keyed = async |path| {
            response_json(desk.send("POST", path, &[("idempotency-key", "k")], pay("P", "1 USD").to_string()).await)
                .await
        };
        assert_eq!(keyed(DRY_RUN_PATH).await["repeats"], false);
        assert_eq!(keyed("settlements").await["status"], "settled");
        assert_eq!(keyed(DRY_RUN_PATH).await["repeats"], true);

        let issue = json!({ "action": "issue", "reference": "E", "party": "bob", "deliver": "100 EUR@bob" });
        desk.post_ok(DRY_RUN_PATH, issue.clone()).await;
        let file = "action,reference,party,deliver\nissue,E,bob,100 EUR@bob\n";
        let checked = desk.send("POST", "files?dry_run", &[("accept", "application/x-ndjson")], file).await;
        assert_eq!(response_json(checked).await["status"], "understood");
        desk.post_ok("assets", json!({ "issuer": "bob", "symbol": "EUR", "name": "euro", "decimals": 2 })).await;
        assert_eq!(
            desk.post(DRY_RUN_PATH, issue.clone()).await["understood"],
            "bob would issue: bob issues 100.00 EUR to bob"
        );
        assert_eq!(desk.settle(issue).await["legs"][0]["amount"], "100.00 EUR");
    });
}

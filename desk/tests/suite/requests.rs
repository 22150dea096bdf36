//! Tests that routes refuse unknown, malformed and oversized input.

use std::convert::Infallible;

use axum::body::Body;
use axum::http::Request;
use http_body_util::BodyExt;
use serde_json::{Value, json};

use crate::fixture::{TestDesk, pay, propose, response_json, with_desk, with_fields};

#[test]
fn every_openapi_operation_refuses_undeclared_input() {
    with_desk(async |desk, ledger, _| {
        let document = response_json(desk.call(Request::get("/openapi.json").body(Body::empty()).unwrap()).await).await;
        let (size, mut operations) = (ledger.size(), 0);
        for (path, methods) in document["paths"].as_object().unwrap() {
            let path = path.strip_prefix("/v1/").unwrap().replace(['{', '}'], "");
            for (method, operation) in methods.as_object().unwrap() {
                let refused = async |query: &str, body: &str| {
                    let sent =
                        desk.send(&method.to_uppercase(), &format!("{path}?{query}"), &[], body.to_owned()).await;
                    let problem = response_json(sent).await;
                    assert_eq!(problem["code"], 307, "{method} {path}?{query}: {problem}");
                    problem["detail"].as_str().unwrap().to_owned()
                };
                assert!(refused("colour=red", "").await.starts_with("colour: unknown parameter"));
                let parameters = operation["parameters"].as_array().into_iter().flatten();
                let known: Vec<&Value> = parameters.filter(|it| it["in"] == "query").collect();
                for parameter in &known {
                    let name = parameter["name"].as_str().unwrap();
                    assert!(refused(&format!("{name}x=1"), "").await.contains(&format!("did you mean `{name}`")));
                    if parameter["schema"].get("items").is_none() {
                        assert!(refused(&format!("{name}=1&{name}=1"), "").await.contains("more than once"));
                    }
                }
                if !known.iter().any(|parameter| parameter["name"] == "dry_run") {
                    assert!(refused("dry_run=true", "").await.starts_with("dry_run: unknown parameter"));
                }
                let body = &operation["requestBody"];
                if body.is_null() {
                    assert!(refused("", r#"{"colour": 1}"#).await.starts_with("body: "));
                } else if body["content"].get("application/json").is_some() {
                    assert!(refused("", r#"{"colour": 1}"#).await.starts_with("colour: unknown field"));
                }
                operations += 1;
            }
        }
        assert!(operations >= 20 && ledger.size() == size);
        assert_eq!(desk.call(Request::get("/health/ready?probe=1").body(Body::empty()).unwrap()).await.status(), 200);
    });
}

#[test]
fn invalid_body_fields_and_empty_filters_are_refused_instead_of_ignored() {
    with_desk(async |desk, _, _| {
        let (payment, terms) = (pay("P", "1 USD").to_string(), desk.settle(propose("T")).await["terms"].clone());
        let accept = json!({ "action": "accept", "party": "bob", "reference": "T", "terms": terms });
        for (body, cause) in [
            (payment.replace("counterparty", "counterParty"), "did you mean `counterparty`"),
            (payment.replace("\"pay\"", "\"Pay\""), "did you mean `pay`"),
            (payment.replace('}', r#","deliver":"2 USD"}"#), "duplicate field `deliver`"),
            (format!("{payment} x"), "more than one JSON value"),
            (format!("[{payment}] x"), "trailing characters"),
            (with_fields(&accept, json!({ "deliver": "4 BOND" })).to_string(), "deliver: is not valid here"),
            (with_fields(&accept, json!({ "expires_in": "1h" })).to_string(), "expires_in: is not valid here"),
            (with_fields(&propose("M"), json!({ "expires_in": "5M" })).to_string(), "minutes or months"),
        ] {
            let problem = response_json(desk.send("POST", "settlements", &[], body).await).await;
            assert!(problem["detail"].to_string().contains(cause), "{cause}: {problem}");
        }
        let positional = json!([["pay", "alice", "P", "bob", "1 USD", null, null, null, null]]);
        assert_eq!(desk.post("settlements", positional).await[0]["problem"]["code"], 307);
        let compressed =
            response_json(desk.send("POST", "settlements", &[("content-encoding", "gzip")], payment).await).await;
        assert_eq!(compressed["violations"][0]["field"], "Content-Encoding");
        for filter in ["party", "asset", "reference", "status", "since", "until"] {
            assert_eq!(desk.get(&format!("settlements?{filter}=")).await["violations"][0]["field"], filter);
        }
        assert_eq!(desk.free_balances("alice").await, ["899.50 USD"]);

        let nulls = pay("P", "1 USD").to_string().replace('}', r#","receive":null,"terms":null}"#);
        let headers = [("content-type", "text/plain; charset=ISO-8859-1")];
        assert_eq!(desk.send("POST", "settlements", &headers, nulls).await.status(), 200);
        desk.post_ok("parties", json!({ "name": "carol", "address": null, "follow": null })).await;
    });
}

#[test]
fn a_request_that_is_too_large_is_refused_while_it_is_read() {
    with_desk(async |desk, _, _| {
        let array = format!("[{}{{}}]", "{},".repeat(100_000));
        assert_eq!(desk.send("POST", "settlements", &[], array).await.status(), 413);
        let signatures = format!(r#"{{"body": "", "signatures": [{}""]}}"#, r#""","#.repeat(200_000));
        assert_eq!(desk.send("POST", "submit", &[], signatures).await.status(), 413);
        let endless = Body::from_stream(futures::stream::repeat(Ok::<_, Infallible>("x".repeat(1_000))));
        let response = desk.send("POST", "settlements", &[("content-type", "application/x-ndjson")], endless).await;
        let result: Value = serde_json::from_slice(&response.into_body().collect().await.unwrap().to_bytes()).unwrap();
        assert_eq!(result["problem"]["name"], "MessageTooLarge");
    });
}

#[test]
fn errors_shorten_oversized_input() {
    with_desk(async |desk, _, _| {
        for long in ["z", "z ", "€", "\u{1}"].map(|part| part.repeat(50_000)) {
            for field in ["action", "party", "counterparty", "deliver", "reference", "expires_in", &long] {
                let problem = desk.post("settlements", with_fields(&propose("P"), json!({ field: long }))).await;
                let bytes = problem.to_string().len();
                assert!(problem["status"] == 400 && bytes < 32_768, "{field:.20}: {bytes} bytes");
            }
        }
        let detail = desk.get(&format!("{}end", "z".repeat(50_000))).await["detail"].to_string();
        assert!(detail.len() < 500 && detail.contains("z[...]z") && detail.contains("zend"), "{detail}");
    });
}

#[test]
fn key_files_for_the_longest_party_names_can_be_loaded_by_another_desk() {
    with_desk(async |desk, ledger, directory| {
        for name in ["n/".repeat(70), "n/:*\"".repeat(28), "é".repeat(70), "n/".repeat(63), "n/".repeat(62) + "nnn"] {
            desk.post_ok("parties", json!({ "name": name })).await;
        }
        assert_eq!(TestDesk::open(ledger, directory, "second").await.get("parties").await, desk.get("parties").await);
    });
}

#[test]
fn files_saved_as_utf16_are_read_and_updated() {
    with_desk(async |desk, _, directory| {
        let book = directory.join("address-book.toml");
        let entries = std::fs::read_to_string(&book).unwrap();
        for (file, text) in [(&book, &*entries), (&directory.join("first/mappings.toml"), "[broker]\nsheet = 'März'\n")]
        {
            let text = format!("\u{feff}# Zürich\n{text}");
            std::fs::write(file, text.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
        }
        assert_eq!(desk.get("mappings").await[0]["sheet"], "März");
        desk.post_ok("parties", json!({ "name": "alias", "address": desk.get("parties").await[0]["address"] })).await;
        let saved = std::fs::read_to_string(book).unwrap();
        assert!(["# Zürich", "USD", "alias"].iter().all(|part| saved.contains(part)), "{saved}");
    });
}

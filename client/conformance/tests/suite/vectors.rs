//! Verifies the proof test vectors in docs/proof-vectors with the SDK of each language.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use ledger::ClusterId;
use serde_json::{Value, json};

use crate::drivers::Language;
use crate::observation::select;

/// Pairs of JSON paths to compare: the path in a driver's settlement, and the path in the proof vectors' `index.json`.
const COMPARED_FIELDS: [(&str, &str); 5] = [
    ("state", "state"),
    ("references", "references"),
    ("transfers.payer", "legs.payer"),
    ("transfers.receiver", "legs.receiver"),
    ("transfers.amount.minor_units", "legs.quantity"),
];

async fn verify_vectors(language: Language) -> Result<()> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../docs/proof-vectors");
    let index: Value = serde_json::from_slice(&std::fs::read(directory.join("index.json"))?)?;
    let (ledger, keys) = (ClusterId::of_name(&select(&index, "ledger")), select(&index, "node_keys").replace(',', ""));
    let trusted = format!("{ledger} {} {keys}", index["nodes_required"]);
    let driver = language.spawn()?;
    for vector in expect_array(&index["valid"])?.iter().chain(expect_array(&index["invalid"])?) {
        let file = select(vector, "file");
        let proof = hex::encode(std::fs::read(directory.join(&file))?);
        let request =
            json!({ "op": "verify_proof", "proof_hex": proof, "trusted": trusted, "provers": index["prover_keys"] });
        let response = driver.call(request).await?;
        if vector["verdict"] == "settled" {
            compare_settlement(&response.context(file.clone())?, &vector["settlements"][0]).context(file)?;
        } else {
            ensure!(response.as_ref().is_err_and(|failure| failure.kind == "invalid"), "{file}: {response:?}");
        }
    }
    Ok(())
}

fn compare_settlement(actual: &Value, expected: &Value) -> Result<()> {
    for (path, path_in_index) in COMPARED_FIELDS {
        ensure!(select(actual, path) == select(expected, path_in_index), "{path} differs: {actual}");
    }
    for (transfer, leg) in expect_array(&actual["transfers"])?.iter().zip(expect_array(&expected["legs"])?) {
        let decimals: Option<u8> = serde_json::from_value(leg["decimals"].clone())?;
        let decimal = decimals.map(|decimals| client::with_decimals(&select(leg, "quantity"), decimals));
        let asset = format!("{}@{}", select(leg, "symbol"), select(leg, "issuer"));
        let amount = &transfer["amount"];
        ensure!(amount["decimal"] == json!(decimal) && amount["asset"] == asset, "{amount} differs from {leg}");
    }
    Ok(())
}

fn expect_array(value: &Value) -> Result<&Vec<Value>> {
    value.as_array().context("expected a list")
}

#[tokio::test]
async fn rust_accepts_exactly_the_vectors_that_prove_a_settlement() -> Result<()> {
    verify_vectors(Language::Rust).await
}

#[tokio::test]
#[ignore = "needs python-sdk"]
async fn python_sdk_accepts_exactly_the_vectors_that_prove_a_settlement() -> Result<()> {
    verify_vectors(Language::Python).await?;
    verify_vectors(Language::PythonAsyncio).await
}

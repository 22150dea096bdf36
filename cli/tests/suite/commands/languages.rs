//! Runs the manual's examples in other languages, and checks both OpenAPI documents against the servers' actual
//! responses.

use std::path::Path;
use std::process::Command;

fn run_external_test(part: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../desk/tests/outside/run");
    let output =
        Command::new(script).arg(part).env("SERIATIM_PROGRAM", env!("CARGO_BIN_EXE_seriatim")).output().unwrap();
    let printed = String::from_utf8_lossy(&output.stdout) + String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}");
}

#[test]
#[ignore = "needs curl, jq, openssl, xxd"]
fn the_curl_examples_in_the_desk_manual_work() {
    run_external_test("curl");
}

#[test]
#[ignore = "long; needs curl, python3-venv"]
fn a_generated_python_client_swaps() {
    run_external_test("python");
}

#[test]
#[ignore = "long; needs curl, node, npm, npx"]
fn a_generated_typescript_client_swaps() {
    run_external_test("typescript");
}

#[test]
#[ignore = "long; needs go"]
fn the_go_example_pays_and_follows_changes() {
    run_external_test("go");
}

#[test]
#[ignore = "long; needs curl, jq, openssl, xxd, python3-venv"]
fn the_example_in_the_encoding_reference_pays_without_a_desk() {
    run_external_test("encoding");
}

#[test]
#[ignore = "long; needs curl, python3-venv"]
fn desk_and_node_responses_match_their_openapi_documents() {
    run_external_test("schemathesis");
}

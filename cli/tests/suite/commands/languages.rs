//! Runs the manual's examples in other languages, and checks both OpenAPI documents against the servers' actual
//! responses.

use std::path::Path;
use std::process::Command;

fn run(part: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../desk/tests/outside/run");
    let ran = Command::new(script).arg(part).env("SERIATIM_PROGRAM", env!("CARGO_BIN_EXE_seriatim")).output().unwrap();
    let said = String::from_utf8_lossy(&ran.stdout) + String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success(), "{said}");
}

#[test]
#[ignore = "needs curl, jq, openssl, xxd"]
fn the_page_of_the_desk_works_as_it_is_typed() {
    run("curl");
}

#[test]
#[ignore = "long; needs curl, python3-venv"]
fn a_generated_python_client_swaps() {
    run("python");
}

#[test]
#[ignore = "long; needs curl, node, npm, npx"]
fn a_generated_typescript_client_swaps() {
    run("typescript");
}

#[test]
#[ignore = "long; needs curl, jq, openssl, xxd, python3-venv"]
fn the_program_on_the_page_of_the_encoding_pays_without_a_desk() {
    run("encoding");
}

#[test]
#[ignore = "long; needs curl, python3-venv"]
fn desk_and_node_answer_as_their_documents_say() {
    run("schemathesis");
}

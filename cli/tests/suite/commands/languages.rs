//! The manual's examples in other languages, and both OpenAPI documents against what the servers really answer.

use std::path::Path;
use std::process::Command;

fn run(part: &str) {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../desk/tests/outside/run");
    let ran = Command::new(script).arg(part).env("SERIATIM_PROGRAM", env!("CARGO_BIN_EXE_seriatim")).output().unwrap();
    let said = String::from_utf8_lossy(&ran.stdout) + String::from_utf8_lossy(&ran.stderr);
    assert!(ran.status.success(), "{said}");
}

#[test]
fn the_page_of_the_desk_works_as_it_is_typed() {
    run("curl");
}

#[test]
fn a_generated_python_client_swaps() {
    run("python");
}

#[test]
fn a_generated_typescript_client_swaps() {
    run("typescript");
}

#[test]
fn the_program_on_the_page_of_the_encoding_pays_without_a_desk() {
    run("encoding");
}

#[test]
fn desk_and_node_answer_as_their_documents_say() {
    run("schemathesis");
}

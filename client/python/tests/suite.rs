//! Runs each Python test module against the package that `client/python/develop` builds.

use std::path::Path;
use std::process::Command;

fn run_test_module(module: &str) {
    run_with_interpreter("python3", module);
}

fn run_with_interpreter(interpreter: &str, module: &str) {
    let target = Path::new(env!("CARGO_TARGET_TMPDIR")).parent().expect("it is inside the target directory");
    assert!(target.join("python/seriatim").exists(), "the package is not built: run ./test seriatim-python");
    let status = Command::new(interpreter)
        .args(["-m", "unittest", "--verbose", module])
        .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests"))
        .env("PYTHONPATH", target.join("python"))
        .env("SERIATIM_PROGRAM", target.join("debug/seriatim"))
        .status()
        .expect("python3 is installed");
    assert!(status.success(), "{module} failed: {status}");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_values_tests_pass() {
    run_test_module("test_values");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_api_tests_pass() {
    run_test_module("test_api");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_asyncio_tests_pass() {
    run_test_module("test_aio");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_signer_tests_pass() {
    run_test_module("test_signers");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_signing_policy_tests_pass() {
    run_test_module("test_policies.Policies");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_rotates_keys_on_a_private_ledger() {
    run_test_module("test_private_rotation");
}

#[test]
#[ignore = "needs python-sdk, softhsm2"]
fn python_sdk_signs_with_softhsm() {
    run_test_module("test_policies.Hsm");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_process_tests_pass() {
    run_test_module("test_process");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_works_with_a_real_cluster() {
    run_test_module("test_cluster");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_documentation_tests_pass() {
    run_test_module("test_docs");
}

/// Runs the gevent tests with `/usr/bin/python3`, because Debian installs gevent only for the system interpreter.
#[test]
#[ignore = "needs python3-gevent"]
fn python_sdk_works_with_gevent() {
    run_with_interpreter("/usr/bin/python3", "test_gevent");
}

//! Runs each Python test module against the package that `client/python/develop` builds.

use std::path::Path;
use std::process::Command;

fn run(module: &str) {
    run_with("python3", module);
}

fn run_with(interpreter: &str, module: &str) {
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
fn python_sdk_values() {
    run("test_values");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_api() {
    run("test_api");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_aio() {
    run("test_aio");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_signers() {
    run("test_signers");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_policies() {
    run("test_policies.Policies");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_private_rotation() {
    run("test_private_rotation");
}

#[test]
#[ignore = "needs python-sdk, softhsm2"]
fn python_sdk_softhsm() {
    run("test_policies.Hsm");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_process() {
    run("test_process");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_cluster() {
    run("test_cluster");
}

#[test]
#[ignore = "needs python-sdk"]
fn python_sdk_docs() {
    run("test_docs");
}

/// Runs the gevent tests with `/usr/bin/python3`, because Debian installs gevent only for the system interpreter.
#[test]
#[ignore = "needs python3-gevent"]
fn python_sdk_gevent() {
    run_with("/usr/bin/python3", "test_gevent");
}

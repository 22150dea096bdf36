//! Isolates a test that changes process-wide state. Test binaries include this file with `#[path]`, so that the crates
//! that `testing` depends on can use it too.

use std::process::Command;
use std::{env, thread};

const CHILD: &str = "SERIATIM_TEST_OWN_PROCESS";

/// Returns `true` if the calling test is the only test in its process. Otherwise, reruns the test in a child process,
/// asserts that it passes, and returns `false`, after which the caller must return.
pub(crate) fn ensure_own_process() -> bool {
    if env::var_os(CHILD).is_some() || env::var("NEXTEST_EXECUTION_MODE").is_ok_and(|mode| mode == "process-per-test") {
        return true;
    }
    let mut child = Command::new(env::current_exe().unwrap());
    child.args(["--include-ignored", "--exact", thread::current().name().unwrap()]).env(CHILD, "1");
    let output = child.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains("1 passed"), "{}: {text}", output.status);
    false
}

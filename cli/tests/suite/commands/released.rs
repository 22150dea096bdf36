//! Scripts and settings written for a released version work with this one. `client/tests/suite/released` tests the same
//! for the SDK.

use std::path::Path;

use super::basics::{seriatim, stderr_text, stdout_text};
use super::support::TestCluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs curl"]
async fn a_script_of_the_first_release_works() {
    let cluster = TestCluster::start(1).await;
    let directory = tempfile::tempdir().unwrap();
    let binary_directory = Path::new(env!("CARGO_BIN_EXE_seriatim")).parent().unwrap();
    let path = format!("{}:{}", binary_directory.display(), std::env::var("PATH").unwrap());
    let mut script = std::process::Command::new("bash");
    script.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/first.sh"));
    script.current_dir(directory.path()).env("PATH", path).env("ENDPOINT", cluster.address(1).as_str());
    script.env("HTTP", cluster.http_url(1).trim_start_matches("http://"));
    let output = tokio::task::spawn_blocking(move || script.output().unwrap()).await.unwrap();
    assert!(output.status.success(), "{}\n{}", stdout_text(&output), stderr_text(&output));
}

#[test]
fn a_configuration_of_the_first_release_works() {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/released/first.toml");
    let printed = seriatim(&["node", "--print-config", "--config", file.to_str().unwrap()]).output().unwrap();
    let table = |text: &str| text.parse::<toml::Table>().unwrap();
    let written = table(&std::fs::read_to_string(&file).unwrap());
    assert_eq!(table(&stdout_text(&printed)), written, "{}", stderr_text(&printed));
    assert_eq!(written.len(), 21);
}

//! `seriatim key`, and the guide to keys in an HSM.

use std::process::Command;

use serde_json::Value;

use super::basics::{errors, seriatim, text};
use super::support::TestCluster;

#[test]
fn the_key_command_creates_and_shows_both_kinds_of_key_file() {
    let directory = tempfile::tempdir().unwrap();
    let key = |line: &str| {
        let output = seriatim(&["key"]).args(line.split(' ')).current_dir(&directory).output().unwrap();
        if output.status.success() { Ok(text(&output).trim().to_owned()) } else { Err(errors(&output)) }
    };
    let (plain, policy) = (key("plain.key").unwrap(), key("--policy new/officer.key").unwrap());
    assert_eq!(key("--show plain.key"), Ok(format!("ed25519:{plain}")));
    for again in ["--policy new/officer.key", "--show new/officer.key", "new/officer.key"] {
        assert_eq!(key(again).unwrap(), policy);
    }
    let json = |line| serde_json::from_str::<Value>(&key(line).unwrap()).unwrap();
    assert_eq!(json("plain.key --show --json")["party"], plain);
    assert_eq!(json("new/officer.key --json")["party"], Value::Null);
    for (line, advice) in [
        ("--show missing.key", "missing.key"),
        ("missing.party", "missing.party"),
        ("--algorithm p256 missing.key", "PKCS#11"),
        ("plain.key --party-file plain.key", "not be overwritten"),
        ("new/officer.key --party-file officer.party", "attach"),
        ("pkcs11:object=k?pin-value=secret", "pin-source"),
    ] {
        let message = key(line).unwrap_err();
        assert!(message.contains(advice) && !message.contains("secret"), "{line}: {message}");
    }
    assert_eq!(std::fs::read_dir(&directory).unwrap().count(), 2);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn the_hsm_guide_works_with_softhsm() {
    let (cluster, directory) = (TestCluster::start(1).await, tempfile::tempdir().unwrap());
    let page = std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/applications/hsm.md")).unwrap();
    let blocks = page.split("```").filter_map(|block| block.strip_prefix("sh\n"));
    let guide: String = blocks.filter(|block| !block.contains("docker")).collect();
    let script = format!(
        r#"seriatim() {{ "$PROGRAM" "$@"; }}
        seriatim wallet --key alice.key keygen
        {guide}
        rm alice.key
        for party in alice.party treasury.party; do seriatim wallet --key $party issue CASH 5; done
        cat alice.party treasury.party
        echo example-pin-mistyped >pin
        ! seriatim wallet --key treasury.party issue CASH 5"#
    );
    let mut shell = Command::new("bash");
    shell.args(["-euc", &script]).current_dir(&directory).env("PROGRAM", env!("CARGO_BIN_EXE_seriatim"));
    shell.env("SERIATIM_ENDPOINTS", cluster.address(1).to_string());
    let output = tokio::task::spawn_blocking(move || shell.output().unwrap()).await.unwrap();
    let shown = text(&output) + &errors(&output);
    assert!(
        output.status.success() && shown.contains("rejected the PIN") && !shown.contains("example-pin"),
        "{shown}"
    );
}

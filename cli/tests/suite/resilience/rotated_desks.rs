//! Tests desks whose party keys are rotated with `seriatim wallet` while the desk is running.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use client::party_file::PartyFile;
use serde_json::{Value, json};

use super::clients::with_timeout;
use super::process::NodeProcess;
use super::pruned_desks::{call_desk, post};
use crate::fixtures::desk::DeskProcess;

const BINARY: &str = env!("CARGO_BIN_EXE_seriatim");
const HSM_KEY_URI: &str =
    "pkcs11:token=desk;object=alice?module-path=/usr/lib/softhsm/libsofthsm2.so&pin-source=env:PIN";

fn command_with_softhsm(program: &str, directory: &Path) -> Command {
    let mut command = Command::new(program);
    command
        .current_dir(directory)
        .env("SOFTHSM2_CONF", directory.join("softhsm2.conf"))
        .env("PIN", "1234")
        .env("XDG_STATE_HOME", directory);
    command
}

/// Runs a program in `directory`. If it fails, returns its standard error output as the error.
fn run(program: &str, directory: &Path, arguments: &str) -> Result<(), String> {
    let output = command_with_softhsm(program, directory).args(arguments.split(' ')).output().unwrap();
    if output.status.success() { Ok(()) } else { Err(String::from_utf8_lossy(&output.stderr).into_owned()) }
}

fn payment_request(reference: &str) -> Value {
    json!({ "action": "pay", "reference": reference, "party": "alice", "counterparty": "bob", "deliver": "1 X@alice" })
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs softhsm2"]
async fn a_new_desk_honours_an_instruction_hold_after_a_key_rotation_into_softhsm() {
    let directory = tempfile::tempdir().unwrap();
    let (root, node) = (directory.path(), NodeProcess::start(&directory.path().join("node"), 1).unwrap());
    let seriatim = |arguments: &str| run(BINARY, root, arguments);
    let start = |name: &str| {
        DeskProcess::start_with_command(
            command_with_softhsm(BINARY, root).arg("desk"),
            &node.grpc_address,
            &root.join(name),
        )
    };
    fs::create_dir(root.join("tokens")).unwrap();
    fs::write(root.join("softhsm2.conf"), format!("directories.tokendir = {}/tokens\n", root.display())).unwrap();
    run("softhsm2-util", root, "--init-token --free --label desk --pin 1234 --so-pin 0000").unwrap();
    seriatim(&format!("key {HSM_KEY_URI} --algorithm p256")).unwrap();

    let (first, mut held) = (start("first"), payment_request("held"));
    for name in ["alice", "bob"] {
        post(&first, "parties", json!({ "name": name })).await;
    }
    post(
        &first,
        "settlements",
        json!({ "action": "issue", "reference": "I", "party": "alice", "deliver": "9 X@alice" }),
    )
    .await;
    held["hold"] = true.into();
    post(&first, "instructions", held).await;
    let rotate = format!("wallet --endpoints {} --key first/keys/alice.key rotate", node.grpc_address);
    seriatim(&rotate).unwrap();
    post(&first, "settlements", payment_request("with a key file")).await;
    seriatim(&format!("{rotate} --new-key {HSM_KEY_URI}")).unwrap();
    post(&first, "settlements", payment_request("with the HSM")).await;

    let start_fresh = |name: &str, file: &PartyFile| {
        let keys = root.join(name).join("keys");
        fs::create_dir_all(&keys).unwrap();
        fs::copy(root.join("first/keys/bob.key"), keys.join("bob.key")).unwrap();
        file.save(&keys.join("alice.party")).unwrap();
        start(name)
    };
    let mut file = PartyFile::load(&root.join("first/keys/alice.party")).unwrap();
    file.keys = vec![HSM_KEY_URI.parse().unwrap()];
    let second = start_fresh("second", &file);
    let refused = call_desk(&second, "settlements", Some(payment_request("held"))).await;
    assert_eq!(refused["code"], 419, "{refused}");
    post(&second, "settlements", payment_request("at the second desk")).await;

    file.marker_secret = None;
    let third = start_fresh("third", &file);
    assert_eq!(call_desk(&third, "settlements", Some(payment_request("held"))).await["code"], 418);
    assert!(seriatim("desk new-marker-secret second/keys/alice.party --yes").unwrap_err().contains("already has"));
    assert!(seriatim("desk new-marker-secret third/keys/alice.party").unwrap_err().contains("--yes"));
    seriatim("desk new-marker-secret third/keys/alice.party --yes").unwrap();
    with_timeout(async {
        while call_desk(&third, "settlements", Some(payment_request("with a new secret"))).await["status"] != "settled"
        {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_has_the_spend_keys_but_no_admin_or_recovery_key() {
    let directory = tempfile::tempdir().unwrap();
    let (root, node) = (directory.path(), NodeProcess::start(&directory.path().join("node"), 1).unwrap());
    let seriatim = |arguments: &str| run(BINARY, root, arguments).unwrap();
    let desk = DeskProcess::start(&node.grpc_address, &root.join("desk"));
    post(&desk, "parties", json!({ "name": "alice" })).await;
    let keys = [("spend", "drive/spend.key"), ("admin", "drive/admin.key"), ("recovery", "desk/keys/recovery.key")];
    for (role, file) in keys {
        seriatim(&format!("key --policy {file}"));
        seriatim(&format!(
            "wallet --endpoints {} --key desk/keys/alice.key policy set --{role} {file}",
            node.grpc_address
        ));
    }
    seriatim("desk backup backup --data-dir desk");
    let copies: Vec<_> =
        fs::read_dir(root.join("backup/keys")).unwrap().map(|it| fs::read(it.unwrap().path()).unwrap()).collect();
    assert_eq!(keys.map(|(_, file)| copies.contains(&fs::read(root.join(file)).unwrap())), [true, false, false]);
    drop(desk);
    fs::remove_dir_all(root.join("drive")).unwrap();
    let restored = DeskProcess::start(&node.grpc_address, &root.join("backup"));
    post(
        &restored,
        "settlements",
        json!({ "action": "issue", "reference": "I", "party": "alice", "deliver": "9 X@alice" }),
    )
    .await;
}

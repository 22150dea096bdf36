//! Tests the startup of processes that have lost a key file or a database.

use std::fs;

use service::lost_state::INVENTORY_FILE;

use super::site::TestDeployment;

/// Asserts that the process refuses to start. Runs it twice, because a refusal must not create a replacement for the
/// lost file.
async fn assert_refused(site: &TestDeployment, command: &str, file: &str, name: &str) {
    for _ in 0..2 {
        let mut refused = site.spawn(command);
        assert_eq!(refused.process.wait_for_exit_status().await.code(), Some(1));
        let (log, file) = (refused.process.log(), file.rsplit('/').next().unwrap());
        assert!(log.contains(file) && log.contains(&format!("`--accept-lost {name}`")), "{log}");
    }
}

async fn assert_loss_needs_override(site: &TestDeployment, command: &str, file: &str, name: &str) {
    fs::remove_file(site.path(file)).unwrap();
    assert_refused(site, command, file, name).await;
    site.spawn(&format!("{command} --accept-lost {name}")).stop().await;
    site.spawn(command).stop().await;
}

#[tokio::test]
async fn no_role_silently_replaces_its_lost_key() {
    let site = TestDeployment::new();
    let ([node], addresses) = site.cluster("");
    let validator = "validator --listen 127.0.0.1:0".to_owned();
    let prover = format!("prover --nodes {}", addresses[0]);
    for (command, file) in [(&validator, "data/validator.key"), (&prover, "data/prover/prover.key")] {
        site.spawn(command).stop().await;
        assert_loss_needs_override(&site, command, file, "key").await;
        fs::remove_file(site.path(file)).unwrap();
        assert!(!site.run(&format!("key {file}")).status.success());
    }
    assert_refused(&site, &format!("{prover} --key-file unmounted/prover.key"), "prover.key", "key").await;
    node.stop().await;
    let node = format!("node --listen {}", addresses[0]);
    assert_loss_needs_override(&site, &node, "data/node-1/node.key", "key").await;

    let rekeyed = site.spawn(&node);
    rekeyed.wait_until_not_ready("no_validator").await;
    let admit = format!("admin add-validator --key-file data/node-1/node.key --endpoint {}", addresses[0]);
    assert!(site.run(&admit).status.success());
    assert!(rekeyed.block_until_ready().has_health_condition("wrong_key"));
}

#[tokio::test]
async fn a_desk_refuses_to_start_without_state_that_it_cannot_rebuild() {
    let site = TestDeployment::new();
    let ([_node], addresses) = site.cluster("");
    let command = format!("desk --endpoints {}", addresses[0]);
    let desk = site.spawn(&command).block_until_ready();
    for (request, body) in [
        ("POST /v1/parties", r#"{"name": "alice"}"#),
        ("POST /v1/parties", r#"{"name": "bob"}"#),
        ("POST /v1/tokens", r#"{"name": "reader", "rights": ["see"]}"#),
    ] {
        assert!(desk.send(request, &site.desk_admin_token(), body).status().is_success());
    }
    desk.stop().await;
    let path = |file: &str| site.path("data/desk").join(file);
    for (file, name) in [("tokens.json", "tokens"), ("keys/alice.key", "keys"), ("instructions.sqlite", "instructions")]
    {
        assert_loss_needs_override(&site, &command, &format!("data/desk/{file}"), name).await;
    }

    // The desk must start without `--accept-lost` if it can rebuild the missing files, as the manual describes.
    fs::rename(path("keys/bob.key"), path("keys/robert.key")).unwrap();
    for file in ["journal.sqlite", "movements.sqlite", "admin.token"] {
        fs::remove_file(path(file)).unwrap();
    }
    site.spawn(&command).block_until_ready().stop().await;

    // Remove the inventory file, to simulate a data directory from an earlier release.
    fs::remove_file(path(INVENTORY_FILE)).unwrap();
    site.spawn(&command).block_until_ready().stop().await;
    fs::remove_file(path(INVENTORY_FILE)).unwrap();
    fs::write(path("instructions.sqlite"), "").unwrap();
    assert_refused(&site, &command, "instructions.sqlite", "instructions").await;
}

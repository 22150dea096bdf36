//! A model-based test that runs the wallet and a real node through seeded sequences of key rotations, interruptions,
//! lost files and restores.
//!
//! The model tracks every key that was ever retired, even if a restore undoes the rotation. After each step, the owner
//! must be able to spend, and the party's current key must not be a retired key.

use std::collections::BTreeSet;
use std::fs;
use std::time::Duration;

use client::party_file::PartyFile;
use serde_json::Value;

use super::restore_hold::{run_json, spawn_node, try_run};
use super::runner::RunbookRunner;
use Step::*;

use crate::fixtures::process::TestProcess;

#[derive(Debug, Clone, Copy)]
enum Step {
    Rotate,
    Revoke,
    StopBeforeSubmitting,
    StopAfterCommitting,
    KillAfterMillis(u8),
    CopyPartyFile,
    UseOldPartyFile,
    LosePartyFile,
    LoseKey,
    BackUp,
    RestoreAndReapply,
    RestoreAndDiscard,
    RestoreWithoutPartyFile,
    /// Restores the ledger and reverts to an old copy of the party file. That copy may list a rotation as unfinished
    /// although its key has since been revoked.
    RestoreWithOldPartyFile,
}

fn steps_from_seed(seed: u64) -> Vec<Step> {
    let draw = |pair: &[u8]| {
        let rotations = [Rotate, Revoke, StopBeforeSubmitting, StopAfterCommitting, KillAfterMillis(pair[1])];
        let files = [CopyPartyFile, UseOldPartyFile, LosePartyFile, LoseKey, BackUp];
        let restores = [RestoreAndReapply, RestoreAndDiscard, RestoreWithoutPartyFile, RestoreWithOldPartyFile];
        let all = [&rotations[..], &rotations, &files, &restores].concat();
        all[usize::from(pair[0]) % all.len()]
    };
    blake3::hash(&seed.to_le_bytes()).as_bytes().chunks(2).map(draw).collect()
}

struct WalletOwner {
    runner: RunbookRunner,
    node: Option<TestProcess>,
    node_id: u64,
    /// Enables an injected bug: after a restore, the new key's file name is derived from the policy version alone,
    /// which can reuse a retired key.
    reuses_key_files: bool,
}

impl WalletOwner {
    async fn run(&self, line: &str) -> Value {
        run_json(&self.runner, 'a', line).await
    }

    async fn run_wallet(&self, line: &str) -> Value {
        self.run(&format!("wallet --key alice.key {line}")).await
    }

    /// Returns the version of the party's signing policy and its current spend key.
    async fn policy(&self) -> (u64, String) {
        let shown = self.run_wallet("policy show").await;
        (shown["version"].as_u64().unwrap(), shown["policy"]["spend"]["keys"][0].as_str().unwrap().to_owned())
    }

    fn remove(&self, name: &str) {
        drop(fs::remove_file(self.runner.path(name)).or_else(|_| fs::remove_dir_all(self.runner.path(name))));
    }

    fn copy(&self, from: &str, to: &str) {
        fs::copy(self.runner.path(from), self.runner.path(to)).unwrap();
    }

    async fn prepare_rotation(&self, options: &str) {
        self.remove("request");
        self.run_wallet(&format!("rotate --prepare request{options}")).await;
    }

    async fn back_up(&self) {
        self.remove("backup");
        self.run("admin backup backup").await;
    }

    /// Updates the party file to match the ledger: discards policy changes that are not on the ledger, and locates the
    /// current key.
    async fn reconcile_party_file(&self) {
        if let Ok(file) = PartyFile::load(&self.runner.path("alice.party")) {
            let committed = self.runner.client("a").policy_changes(&file.party).await.unwrap();
            let shared = file
                .changes
                .iter()
                .zip(&committed)
                .take_while(|(recorded, other)| recorded.change == other.change)
                .count();
            if shared < file.changes.len() {
                self.run_wallet(&format!("policy reapply --yes --discard-from {}", shared + 1)).await;
            }
            if shared == committed.len() && shared < file.changes.len() {
                return;
            }
        }
        self.run_wallet("policy attach").await;
    }

    async fn apply_step(&mut self, step: Step) {
        if matches!(step, UseOldPartyFile | RestoreWithOldPartyFile) {
            self.copy("copy", "alice.party");
        } else if matches!(step, LosePartyFile | RestoreWithoutPartyFile) {
            self.remove("alice.party");
        }
        match step {
            Rotate => drop(self.run_wallet("rotate").await),
            Revoke => drop(self.run_wallet("rotate --withdraw").await),
            StopBeforeSubmitting => self.prepare_rotation("").await,
            StopAfterCommitting => {
                self.prepare_rotation("").await;
                self.run("admin reapply request").await;
                assert_eq!(self.run_wallet("rotate").await["earlier"], true);
            }
            KillAfterMillis(millis) => {
                let rotation = try_run(&self.runner, 'a', "wallet --key alice.key rotate");
                drop(tokio::time::timeout(Duration::from_millis(millis.into()), rotation).await);
                self.run_wallet("rotate").await;
            }
            CopyPartyFile => self.copy("alice.party", "copy"),
            UseOldPartyFile | LosePartyFile => self.reconcile_party_file().await,
            LoseKey => {
                self.remove(self.run_wallet("rotate").await["new_key"]["source"].as_str().unwrap());
                self.run_wallet("policy recover --sign-with recovery.key").await;
                self.run_wallet("policy complete --wait").await;
                // Take a new backup, so that a later restore does not have to reapply the key recovery and wait for its
                // delay again.
                self.back_up().await;
            }
            BackUp => self.back_up().await,
            RestoreAndReapply | RestoreAndDiscard | RestoreWithoutPartyFile | RestoreWithOldPartyFile => {
                self.restore(matches!(step, RestoreAndReapply)).await
            }
        }
    }

    async fn restore(&mut self, reapplies: bool) {
        (self.node, self.node_id) = (None, self.node_id + 1);
        self.remove("a");
        let (id, address) = (self.node_id, self.runner.grpc_address('a'));
        self.run(&format!("restore backup --cluster venue --id {id} --advertise {address} --data-dir a")).await;
        self.node = Some(spawn_node(&self.runner, 'a', &format!("--id {id}")).wait_until_ready().await);
        if !reapplies {
            self.reconcile_party_file().await;
            let by_version = format!(" --new-key alice.{}.key", self.policy().await.0 + 1);
            self.prepare_rotation(if self.reuses_key_files { &by_version } else { "" }).await;
        }
        self.run(if reapplies { "admin reapply alice.party" } else { "admin reapply request" }).await;
        self.run("admin resume").await;
    }
}

async fn check_steps(steps: &[Step], reuses_key_files: bool) -> Result<(), String> {
    let runner = RunbookRunner::with_quick_elections("");
    let node = Some(spawn_node(&runner, 'a', "--id 1 --initialize").wait_until_ready().await);
    let mut owner = WalletOwner { runner, node, node_id: 1, reuses_key_files };
    owner.run_wallet("keygen").await;
    owner.run("key --policy recovery.key").await;
    owner.run_wallet("issue CASH 1").await;
    owner.run_wallet("policy set --recovery recovery.key --recovery-delay 1s").await;
    let (mut current, mut retired) = (owner.policy().await.1, BTreeSet::new());
    for step in [BackUp, CopyPartyFile].iter().chain(steps) {
        println!("{step:?}");
        Box::pin(owner.apply_step(*step)).await;
        if !matches!(
            step,
            StopBeforeSubmitting | CopyPartyFile | UseOldPartyFile | LosePartyFile | BackUp | RestoreAndReapply
        ) {
            retired.insert(current);
        }
        current = owner.policy().await.1;
        if retired.contains(&current) {
            return Err(format!("a retired key controls the party after {step:?}"));
        }
        owner.run_wallet("policy check").await;
        owner.run_wallet("issue CASH 1").await;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_keeps_control_and_no_retired_key_regains_it() {
    let restores = [StopBeforeSubmitting, CopyPartyFile, Rotate, Revoke, RestoreWithOldPartyFile, RestoreAndDiscard];
    assert_eq!(check_steps(&[&restores[..], &steps_from_seed(0)].concat(), false).await, Ok(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; nightly"]
async fn the_owner_keeps_control_and_no_retired_key_regains_it_across_many_seeds() {
    let first = std::env::var("PROPTEST_RNG_SEED").map_or(1, |seed| seed.parse().unwrap());
    for seed in first..first + 20 {
        println!("seed {seed}");
        assert_eq!(check_steps(&steps_from_seed(seed), false).await, Ok(()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_model_detects_the_reuse_of_a_retired_key_file() {
    let found = check_steps(&[Rotate, Revoke, RestoreWithoutPartyFile], true).await;
    assert_eq!(found.unwrap_err(), "a retired key controls the party after RestoreWithoutPartyFile");
}

//! Admits and revokes a member of a cluster of real processes, with the commands of docs/operating/admission.md.

use std::fs;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::settle::{Error, Ledger};
use client::{TlsFiles, TlsIdentity, TlsOwnFiles};
use http_body_util::BodyExt;
use tempfile::TempDir;

use super::basics::{stderr_text, stdout_text};
use super::support::{eventually, key, with_timeout};
use crate::fixtures::http::Request;
use crate::fixtures::process::TestProcess;
use crate::runbooks::runner::RunbookRunner;

const PAGE: &str = include_str!("../../../../docs/operating/admission.md");
const AUTHORITY: &str = "--authority secrets/venue/offline/authority";
const OPERATOR: &str = "--tls-ca ca.crt --tls-certificate operator.crt --tls-key operator.key";
const HOSTS: [char; 3] = ['a', 'b', 'c'];

struct Venue {
    /// Supplies the addresses of the processes.
    runner: RunbookRunner,
    directory: TempDir,
}

impl Venue {
    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn endpoints(&self) -> Vec<String> {
        HOSTS.map(|host| self.runner.grpc_address(host).to_owned()).into()
    }

    fn shell(&self, script: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-ec", &format!("seriatim() {{ \"$PROGRAM\" \"$@\"; }}\n{script}")]).current_dir(self.path(""));
        command.env("PROGRAM", env!("CARGO_BIN_EXE_seriatim")).env("SERIATIM_ENDPOINTS", self.endpoints().join(","));
        command
    }

    async fn run(&self, script: &str) -> Output {
        with_timeout(tokio::process::Command::from(self.shell(script)).output()).await.unwrap()
    }

    async fn run_ok(&self, script: &str) -> String {
        let output = self.run(script).await;
        assert!(output.status.success(), "{script}: {}", stderr_text(&output));
        stdout_text(&output)
    }

    async fn assert_refused(&self, script: &str, reason: &str) {
        let output = self.run(script).await;
        assert!(
            !output.status.success() && stderr_text(&output).contains(reason),
            "{script}: {}",
            stderr_text(&output)
        );
    }

    /// Returns the script that runs a process with the certificate `NAME.crt` and the list `NAME.crl`.
    fn server_script(&self, name: &str, host: char, arguments: &str) -> String {
        let (grpc, http) = (self.runner.grpc_address(host), &self.runner.hosts[&host].http_address);
        format!(
            "exec \"$PROGRAM\" {arguments} --cluster venue --listen {grpc} --http-listen {http} --tls-ca ca.crt \
             --tls-certificate {name}.crt --tls-key {name}.key --tls-crl {name}.crl"
        )
    }

    fn node_script(&self, id: usize) -> String {
        let members: Vec<_> = (1..).zip(self.endpoints()).map(|(id, address)| format!("{id}={address}")).collect();
        let options = format!("--initialize --members {} --require-client-certificate", members.join(","));
        self.server_script(
            &format!("node-{id}"),
            HOSTS[id - 1],
            &format!("node --id {id} --data-dir data-{id} {options}"),
        )
    }

    fn spawn(&self, name: &str, script: &str) -> TestProcess {
        TestProcess::spawn(&mut self.shell(script), &self.path(&format!("{name}.log")), None)
    }

    fn start_node(&self, id: usize) -> TestProcess {
        self.spawn(&format!("node-{id}"), &self.node_script(id))
    }

    async fn install_list(&self, names: &str) {
        self.run_ok(&format!(
            "for it in {names}; do cp secrets/venue/offline/authority/ca.crl new && mv new $it.crl; done"
        ))
        .await;
    }

    /// Waits until the output of `doctor` contains `text`.
    async fn wait_for_doctor(&self, text: &str) {
        let doctor = || async { stdout_text(&self.run(&format!("seriatim doctor {OPERATOR}")).await) };
        eventually(|| async { doctor().await.contains(text).then_some(()) }).await;
    }

    async fn connect(&self, certificate_and_key: Option<[&str; 2]>, timeout_s: u64) -> Result<Ledger, Error> {
        let own = certificate_and_key.map(|it| TlsOwnFiles { certificate: self.path(it[0]), key: self.path(it[1]) });
        let builder = Ledger::builder("venue").endpoints(self.endpoints()).timeout(Duration::from_secs(timeout_s));
        builder.tls(TlsFiles { authority: self.path("ca.crt"), own }).connect().await
    }

    async fn metrics(&self, host: char) -> String {
        let stranger = TlsIdentity::calling(TlsFiles { authority: self.path("ca.crt"), own: None }).unwrap();
        let response =
            Request::new(&self.runner.hosts[&host].http_address, "GET /metrics").send_with_tls(&stranger).await;
        String::from_utf8(response.collect().await.unwrap().to_bytes().into()).unwrap()
    }
}

fn block_with(words: &str) -> &'static str {
    let mut blocks = PAGE.split("```sh\n").skip(1).filter_map(|rest| rest.split("```").next());
    blocks.find(|block| block.contains(words)).unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs openssl"]
async fn a_revoked_member_is_cut_off_and_cannot_return() {
    let venue = Venue { runner: RunbookRunner::new(PAGE), directory: tempfile::tempdir().unwrap() };
    venue.run_ok("seriatim cert authority secrets/venue/offline/authority").await;
    venue.run_ok(&format!("seriatim cert revoke {AUTHORITY}")).await;
    let roles = "node/1 node/2 node/3 validator operator client";
    venue.run_ok(&format!("for role in {roles}; do seriatim cert issue $role {AUTHORITY} --out .; done")).await;
    venue.assert_refused(&venue.node_script(1), "no earlier copy").await;
    venue.install_list("node-1 node-2 node-3 validator").await;
    let mut nodes = Vec::from_iter((1..=3).map(|id| venue.start_node(id)));
    let validator = format!("validator --key-file keys/signing.key --nodes {}", venue.endpoints().join(","));
    let _validator = venue.spawn("validator", &venue.server_script("validator", 'v', &validator));
    venue.wait_for_doctor("3 of 3 voters are ready").await;
    venue.wait_for_doctor("with revocation list 1-").await;

    let other = venue.connect(Some(["client.crt", "client.key"]), 120).await.unwrap().account(key(1)).await.unwrap();
    let (asset, is_done) = (other.define_asset("LOAD", "Load", 0).await.unwrap(), AtomicBool::new(false));
    let load = async {
        let mut count = 0;
        while !is_done.load(Ordering::Relaxed) {
            count += 1;
            other.issue(&format!("L-{count}"), other.party(), asset.amount("1").unwrap()).await.unwrap();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        assert_eq!(other.balance(&asset).await.unwrap().total().minor_units(), count.to_string());
    };
    let membership = async {
        admit_and_revoke(&venue).await;
        check_restarts(&venue, &mut nodes).await;
        replace_a_voters_certificate(&venue).await;
        is_done.store(true, Ordering::Relaxed);
    };
    tokio::join!(Box::pin(load), Box::pin(membership));
}

async fn admit_and_revoke(venue: &Venue) {
    for words in ["openssl req", "--request", "keygen"] {
        venue.run_ok(block_with(words)).await;
    }
    assert!(!venue.path("acme/client.key").exists());
    venue.assert_refused("seriatim wallet --key party.key issue SPAM 1 --tls-ca ca.crt", "admits only members").await;
    let refusal = venue.connect(None, 120).await.unwrap_err();
    assert!(refusal.code() == 319 && refusal.to_string().contains("admits only members"), "{refusal}");
    let metrics = futures::future::join_all(HOSTS.map(|host| venue.metrics(host))).await.concat();
    assert!(metrics.contains("seriatim_member_transactions_total{member=\"CN=acme\"} 1\n"), "{metrics}");

    let member = venue.connect(Some(["acme/client.crt", "acme.key"]), 15).await.unwrap();
    let mut events = member.follow_all(None);
    events.next().await.unwrap();
    venue.run_ok(block_with("cert revoke acme").lines().next().unwrap()).await;
    venue.install_list("node-1 node-2 node-3").await;
    venue.wait_for_doctor(" (a validator at 127.0.0.1); 2-").await;
    venue.install_list("validator").await;
    let failure = with_timeout(async {
        loop {
            if let Err(failure) = events.next().await {
                break failure;
            }
        }
    });
    let failure = failure.await;
    assert!(failure.to_string().contains("revoked"), "{failure}");
    venue.wait_for_doctor("with revocation list 2-").await;
}

/// Kills each node in turn, and starts it with a list that is missing, corrupt or outdated.
async fn check_restarts(venue: &Venue, nodes: &mut [TestProcess]) {
    for (id, damage) in (1..).zip(["rm node-1.crl", "echo damaged >node-2.crl", "cp ca.crl node-3.crl"]) {
        nodes[id - 1].signal(rustix::process::Signal::KILL);
        nodes[id - 1].wait_for_exit_status().await;
        venue.run_ok(damage).await;
        nodes[id - 1] = venue.start_node(id);
        venue.wait_for_doctor(&format!("node {id}: the revocation list node-{id}.crl")).await;
        venue.wait_for_doctor("3 of 3 voters are ready").await;
        let (payment, endpoint) = (block_with("keygen").lines().last().unwrap(), &venue.endpoints()[id - 1]);
        venue.assert_refused(&format!("{payment} --endpoint {endpoint}"), "which is revoked").await;
    }
}

async fn replace_a_voters_certificate(venue: &Venue) {
    let (revoke, list) = (
        format!("seriatim cert revoke node-3.crt {AUTHORITY}"),
        venue.path("secrets/venue/offline/authority/ca.crl"),
    );
    let before = fs::read(&list).unwrap();
    venue.assert_refused(&revoke, "--yes").await;
    assert_eq!(fs::read(&list).unwrap(), before);
    venue.run_ok(&format!("{revoke} --yes")).await;
    venue.install_list("node-1 node-2 node-3 validator").await;
    venue.wait_for_doctor("2 of 3 voters are ready").await;
    venue.run_ok(&format!("seriatim cert issue node/3 {AUTHORITY} --out .")).await;
    venue.wait_for_doctor("3 of 3 voters are ready").await;
    venue.wait_for_doctor("with revocation list 3-").await;
}

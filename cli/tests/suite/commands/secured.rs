//! Tests TLS clusters that are started with `dev --tls`, or with manually issued certificates.

use std::path::{Path, PathBuf};

use client::{Account, Client, Key, Outcome, TlsFiles, TlsIdentity, TlsOwnFiles};
use ledger::{Leg, Quantity, Terms};
use serde_json::Value;
use test_cluster::proxy::TcpProxy;

use super::basics::{run, seriatim};
use super::support::{eventually, with_timeout};
use super::support_bundle::unpack_bundle;
use crate::fixtures::process::{TestProcess, start_dev};

fn json_strings(value: &Value) -> Vec<String> {
    value.as_array().unwrap().iter().map(|each| each.as_str().unwrap().to_owned()).collect()
}

fn path_str(path: &Path) -> &str {
    path.to_str().unwrap()
}

/// Returns the command-line TLS flags that select the certificate and key called `name` in `directory`.
fn tls_flags(directory: &Path, name: &str) -> [String; 6] {
    let file = |name: String| path_str(&directory.join(name)).to_owned();
    let flag = str::to_owned;
    [
        flag("--tls-ca"),
        file("ca.crt".to_owned()),
        flag("--tls-certificate"),
        file(format!("{name}.crt")),
        flag("--tls-key"),
        file(format!("{name}.key")),
    ]
}

fn committed_batch(outcome: &Outcome) -> u64 {
    let Outcome::Committed { batch, .. } = outcome else { panic!("not committed: {outcome:?}") };
    *batch
}

/// Alice swaps 300 dollars for 250 of Bob's euros.
async fn settle(client: &Client) {
    let open = || async { Account::open(client, Key::generate(&seams::OsEntropy)).await.unwrap() };
    let (bank, alice, bob) = (open().await, open().await, open().await);
    let (usd, eur) = (bank.asset("USD".parse().unwrap()), bank.asset("EUR".parse().unwrap()));
    committed_batch(&bank.issue(usd.symbol, alice.party(), Quantity::new(1_000)).await.unwrap());
    let batch = committed_batch(&bank.issue(eur.symbol, bob.party(), Quantity::new(1_000)).await.unwrap());
    alice.wallet().wait_until_batch(client, batch).await.unwrap();
    let leg = |from: &Account, to: &Account, asset, units| Leg {
        payer: from.party(),
        receiver: to.party(),
        asset,
        quantity: Quantity::new(units),
    };
    let legs = vec![leg(&alice, &bob, usd, 300), leg(&bob, &alice, eur, 250)];
    let terms = Terms { legs, nonce: client.nonce() };
    let (proposed, _) = alice.propose(&terms, client.now().plus_millis(60_000)).await.unwrap();
    bob.wallet().wait_until_batch(client, committed_batch(&proposed)).await.unwrap();
    let proposal = bob.wallet().proposal(&terms.id()).unwrap();
    let batch = committed_batch(&bob.settle(&proposal).await.unwrap());
    alice.wallet().wait_until_batch(client, batch).await.unwrap();
    assert_eq!(alice.wallet().balance(&alice.party(), &eur).free, Quantity::new(250));
}

/// Makes a support bundle of the whole cluster. One of its logs contains the operator's private key, which must be
/// redacted.
async fn check_support_bundle(cluster: &Value, certificates: &Path) {
    let directory = tempfile::tempdir().unwrap();
    let key = std::fs::read_to_string(certificates.join("operator.key")).unwrap();
    let secret = key.lines().nth(1).unwrap();
    let (log, out) = (directory.path().join("node.log"), directory.path().join("bundle.tar.gz"));
    std::fs::write(&log, format!("INFO before\nWARN found {secret}, alas\n")).unwrap();
    let workers = [json_strings(&cluster["validator_http_endpoints"]), json_strings(&cluster["provers"])].concat();
    let (endpoint, http) = (&json_strings(&cluster["endpoints"])[0], workers.join(","));
    let flags = tls_flags(certificates, "operator");
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let command = ["support-bundle", "--json", "--endpoint", endpoint, "--http", &http, "--log", path_str(&log)];
    let created = run(&[&command[..], &["--out", path_str(&out)], &flags].concat()).await;
    assert!(created.status.success(), "{created:?}");
    let reported: Value = serde_json::from_slice(&created.stdout).unwrap();
    assert!(reported["missing"].as_object().unwrap().is_empty(), "{reported}");

    let files = unpack_bundle(&out);
    let status: Value = serde_json::from_str(&files["status.json"]).unwrap();
    assert!(status["nodes"].as_array().unwrap().iter().all(|node| node["health"] != "unreachable"), "{status}");
    let metrics = files.iter().filter(|(name, _)| name.starts_with("metrics/"));
    let expires = |text: &str| {
        let sample = text.lines().find_map(|line| line.strip_prefix("seriatim_certificate_expiry_timestamp_seconds "));
        sample.unwrap().parse::<f64>().unwrap()
    };
    assert_eq!(metrics.filter(|(_, text)| expires(text) > 0.0).count(), 3 + workers.len());
    assert_eq!(files["logs/1-node.log"], "INFO before\nWARN found [struck out], alas\n");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_with_governors_accepts_a_signed_change_from_a_client_without_a_certificate() {
    let directory = tempfile::tempdir().unwrap();
    let options = ["--governors", "--tls", "--nodes", "1", "--provers", "0", "--data-dir", path_str(directory.path())];
    let dev = start_dev(&[&options[..], &["--validators", "1"]].concat()).await;
    let (endpoint, certificates) = (&json_strings(&dev.announcement["endpoints"])[0], directory.path().join("tls"));
    let (authority, file) = (certificates.join("ca.crt"), directory.path().join("change.txt"));
    let run_without_certificate = async |command: &[&str]| {
        let output = run(&[command, &["--endpoint", endpoint, "--tls-ca", path_str(&authority)]].concat()).await;
        assert!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8(output.stdout).unwrap()
    };
    run_without_certificate(&["admin", "keep-history", "30days", "--prepare", path_str(&file)]).await;
    for key in json_strings(&dev.announcement["governor_key_files"]) {
        run_without_certificate(&["admin", "sign", path_str(&file), "--key-file", &key]).await;
    }
    assert_eq!(
        run_without_certificate(&["admin", "submit", path_str(&file)]).await,
        "governance change 2 is in effect\n"
    );

    let flags = tls_flags(&certificates, "operator");
    let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
    let status = run(&[&["admin", "status", "--json", "--endpoint", endpoint][..], &flags].concat()).await;
    let status: Value = serde_json::from_slice(&status.stdout).unwrap();
    assert_eq!(status["stolen_keys_needed"], 2);
    let shown = run_without_certificate(&["proof", "show", &status["governance"]["head"]["batch"].to_string()]).await;
    assert!(shown.contains("keeps history for 30 days instead of for ever; signed by "), "{shown}");
    let trust = TlsIdentity::calling(TlsFiles { authority: authority.clone(), own: None }).unwrap();
    with_timeout(settle(&Client::builder().endpoints([endpoint.clone()]).tls(trust).connect().unwrap())).await;
    assert!(dev.interrupt());

    for (validators, reason) in [("2", "have not admitted the validator"), ("0", "set --validators to 1 or more")] {
        let refused = run(&[&["dev", "--validators", validators][..], &options].concat()).await;
        assert!(String::from_utf8_lossy(&refused.stderr).contains(reason), "{refused:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dev_with_tls_settles_through_the_sdk_and_lets_only_operators_administer() {
    let directory = tempfile::tempdir().unwrap();
    let dev =
        start_dev(&["--tls", "--nodes", "3", "--validators", "1", "--data-dir", path_str(directory.path())]).await;
    let endpoints = json_strings(&dev.announcement["endpoints"]);
    let certificates = directory.path().join("tls");

    let own_certificate =
        TlsOwnFiles { certificate: certificates.join("client.crt"), key: certificates.join("client.key") };
    let files = TlsFiles { authority: certificates.join("ca.crt"), own: Some(own_certificate) };
    let secured = endpoints.iter().map(|endpoint| format!("https://{endpoint}"));
    let client = Client::builder().endpoints(secured).tls(TlsIdentity::calling(files).unwrap()).connect().unwrap();
    with_timeout(settle(&client)).await;

    for (name, expected) in
        [("operator", None), ("node-1", None), ("client", Some("320")), ("validator-1", Some("320"))]
    {
        let flags = tls_flags(&certificates, name);
        let flags: Vec<&str> = flags.iter().map(String::as_str).collect();
        let admin_output = run(&[&["admin", "status", "--endpoint", &endpoints[0]][..], &flags].concat()).await;
        let errors = String::from_utf8_lossy(&admin_output.stderr).into_owned();
        match expected {
            None => {
                assert!(
                    admin_output.status.success() && admin_output.stdout.windows(5).any(|it| it == b"ready"),
                    "{name}: {errors}"
                )
            }
            Some(number) => assert!(!admin_output.status.success() && errors.contains(number), "{name}: {errors}"),
        }
    }
    let ca = certificates.join("ca.crt");
    let unknown = run(&["admin", "status", "--endpoint", &endpoints[0], "--tls-ca", path_str(&ca)]).await;
    assert!(String::from_utf8_lossy(&unknown.stderr).contains("319 Unauthenticated"), "{unknown:?}");
    for http in
        json_strings(&dev.announcement["http_endpoints"]).iter().chain(&json_strings(&dev.announcement["provers"]))
    {
        let ready = ["health", "ready", "--http", http, "--tls-ca", path_str(&ca)];
        // Retry while the health command times out without output. The first response that it prints must report
        // readiness.
        let probed = eventually(|| async { Some(run(&ready).await).filter(|output| !output.stdout.is_empty()) }).await;
        assert!(probed.status.success(), "`dev` waits until {http} is ready: {probed:?}");
        assert!(
            !run(&["health", "live", "--http", http]).await.status.success(),
            "a plain-text request gets no response"
        );
    }
    check_support_bundle(&dev.announcement, &certificates).await;
    // Check that a wallet command works with an `https` endpoint and without a client certificate.
    let key = directory.path().join("carol.key");
    let created = run(&["wallet", "--key", path_str(&key), "keygen"]).await;
    assert!(created.status.success(), "{created:?}");
    let endpoint = format!("https://{}", endpoints[1]);
    let wallet =
        ["wallet", "--key", path_str(&key), "--endpoint", &endpoint, "--tls-ca", path_str(&ca), "issue", "GOLD", "5"];
    let issued = run(&wallet).await;
    assert!(issued.status.success(), "{issued:?}");
    let plain = run(&["wallet", "--key", path_str(&key), "--endpoint", &endpoints[1], "balance"]).await;
    let stderr = String::from_utf8_lossy(&plain.stderr);
    assert!(stderr.contains("317 Unreachable") && stderr.contains("set --tls-ca"), "{stderr}");
    // `seriatim dev` verifies every attestation before it exits.
    assert!(tokio::task::spawn_blocking(|| dev.interrupt()).await.unwrap());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_with_its_own_certificate_but_not_with_that_of_another_node() {
    let directory = tempfile::tempdir().unwrap();
    let authority = directory.path().join("authority");
    let cert = async |arguments: &[&str]| {
        let arguments = [&["cert"][..], arguments].concat();
        run(&arguments).await
    };
    let create_authority = async || {
        assert!(cert(&["authority", path_str(&authority)]).await.status.success());
        std::fs::read(authority.join("ca.crt")).unwrap()
    };
    assert_eq!(create_authority().await, create_authority().await, "an authority is never replaced");
    assert!(!cert(&["issue", "node/0", "--authority", path_str(&authority)]).await.status.success());
    for role in ["node/1", "node/2", "operator"] {
        let issued = cert(&["issue", role, "--authority", path_str(&authority), "--name", "a.example"]).await;
        assert!(issued.status.success(), "{issued:?}");
    }
    let data: PathBuf = directory.path().join("data");
    let node_arguments = |name: &str| -> Vec<String> {
        let node = ["node", "--attached", "--ready-json", "--initialize", "--id", "1", "--cluster", "test"];
        let location_flags = ["--listen", "127.0.0.1:0", "--http-listen", "127.0.0.1:0", "--data-dir", path_str(&data)];
        let base_flags = node.into_iter().chain(location_flags).map(str::to_owned);
        base_flags.chain(tls_flags(&authority, name)).collect()
    };
    let wrong_certificate = node_arguments("node-2");
    let refused = run(&wrong_certificate.iter().map(String::as_str).collect::<Vec<_>>()).await;
    let errors = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(
        !refused.status.success() && errors.contains("belongs to node 2, but this process is node 1"),
        "{errors}"
    );

    let own_certificate = node_arguments("node-1");
    let mut command = seriatim(&own_certificate.iter().map(String::as_str).collect::<Vec<_>>());
    let start = move || TestProcess::spawn_and_read_addresses(&mut command, None).unwrap();
    let node = with_timeout(tokio::task::spawn_blocking(start)).await.unwrap();
    let endpoint = node.announcement["grpc"].as_str().unwrap().to_owned();
    let operator = tls_flags(&authority, "operator");
    let operator: Vec<&str> = operator.iter().map(String::as_str).collect();
    let admin_output = run(&[&["admin", "members", "--endpoint", &endpoint][..], &operator].concat()).await;
    assert!(admin_output.status.success(), "{admin_output:?}");
    // Call the node through a proxy address that its certificate does not list. The client must refuse the connection.
    let proxy = TcpProxy::listen(([127, 0, 0, 2], 0).into(), endpoint.parse().unwrap()).await;
    let foreign = proxy.address().to_string();
    let refused = run(&[&["admin", "members", "--endpoint", &foreign][..], &operator].concat()).await;
    let errors = String::from_utf8_lossy(&refused.stderr).into_owned();
    assert!(errors.contains("326") && errors.contains("--name 127.0.0.2"), "{errors}");
}

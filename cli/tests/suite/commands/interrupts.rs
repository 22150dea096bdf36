//! Tests of wallet commands that are interrupted by a signal.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use rustix::process::{Pid, Signal, kill_process};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy};
use tokio::net::{TcpListener, TcpStream};

use super::basics::{run, seriatim, stderr_text, stdout_text};
use super::support::{TestCluster, eventually, key, with_timeout};

/// Relays connections until a client has sent `marker`. Returns that connection's sockets, which stay open but relay
/// nothing more.
pub(super) async fn relay_until(listener: &TcpListener, node: &str, marker: &[u8]) -> [TcpStream; 2] {
    // Relay several connections concurrently, because a client on a busy machine may abandon one connection and open
    // another.
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => connections.push(relay_connection(accepted.unwrap().0, node, marker)),
            Some(relayed) = connections.next() => if let Some(sockets) = relayed { return sockets },
        }
    }
}

/// Relays one connection to `node` until the client has sent the bytes `marker`, and returns both sockets. Returns
/// `None` if the connection closes first.
async fn relay_connection(mut client: TcpStream, node: &str, marker: &[u8]) -> Option<[TcpStream; 2]> {
    let mut node = TcpStream::connect(node).await.unwrap();
    let ((mut from_client, mut to_client), (mut from_node, mut to_node)) = (client.split(), node.split());
    let mut sent = Vec::new();
    let requests = async {
        while !sent.windows(marker.len()).any(|window| window == marker) {
            let forwarded = sent.len();
            sent.reserve(1 << 16);
            from_client.read_buf(&mut sent).await.ok().filter(|read| *read > 0)?;
            to_node.write_all(&sent[forwarded..]).await.ok()?;
        }
        Some(())
    };
    tokio::select! {
        relayed = requests => relayed?,
        _ended = copy(&mut from_node, &mut to_client) => return None,
    }
    Some([client, node])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_interrupted_write_reports_whether_it_was_submitted() {
    let (cluster, directory) = (TestCluster::start(1).await, tempfile::tempdir().unwrap());
    let (node, file) = (cluster.address(1), directory.path().join("bank.key"));
    key(1).save(&file).unwrap();
    let wallet = ["wallet", "--json", "--key", file.to_str().unwrap(), "--endpoint"];
    let direct = async |command: &[&str]| run(&[&wallet[..], &[node.as_str()], command].concat()).await;
    eventually(|| async { direct(&["issue", "CASH", "9", "--reference", "I"]).await.status.success().then_some(()) })
        .await;
    // These bytes encode part of the bank's position. Only a submitted transaction contains them, so the relay uses
    // them to detect the submission.
    let position = [b"CASH".as_slice(), key(1).party().as_bytes()].concat();
    for (command, signal, marker, outcome) in [
        ("issue", Signal::INT, b"HTTP/2".as_slice(), "failed"),
        ("issue", Signal::INT, &position, "unknown"),
        ("redeem", Signal::TERM, &position, "unknown"),
    ] {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut write = seriatim(&wallet);
        write.arg(listener.local_addr().unwrap().to_string()).args([command, "CASH", "5", "--reference", command]);
        let child = write.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
        let _sockets = with_timeout(relay_until(&listener, node.as_str(), marker)).await;
        kill_process(Pid::from_child(&child), signal).unwrap();
        let output = tokio::task::spawn_blocking(|| child.wait_with_output().unwrap()).await.unwrap();
        assert_eq!(output.status.signal(), Some(signal.as_raw()), "{}", stderr_text(&output));
        let report: Value = serde_json::from_str(&stdout_text(&output)).unwrap();
        assert_eq!(report["outcome"], outcome, "{report}");
        if outcome == "unknown" {
            assert_eq!(report["detail"]["problem"]["effect"], "unknown");
            assert_eq!(report["transaction"].as_str().unwrap().len(), 64);
        }
    }
}

//! `seriatim bench relay`: proxies any server through an emulated wide-area network, so that scripts can benchmark
//! other systems under the same network conditions.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::ExitCode;

use anyhow::Context as _;
use launcher::{Relay, Topology};

#[derive(Debug, clap::Args)]
pub(crate) struct RelayArguments {
    /// The loopback port of the server, which is at site 1 of the emulated network
    #[arg(long)]
    port: u16,
    #[command(flatten)]
    topology: Topology,
}

/// Prints the relay's ports, then forwards traffic until the process is stopped.
pub(super) async fn run(arguments: RelayArguments) -> anyhow::Result<ExitCode> {
    let (mut relay, loopback) = (Relay::new(arguments.topology), |port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let mut open =
        |site| relay.start_forwarding(loopback(0), loopback(arguments.port), site).context("opening a loopback port");
    println!("{}", serde_json::json!({ "ports": [open(1)?.port(), open(2)?.port()] }));
    std::future::pending().await
}

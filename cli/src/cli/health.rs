//! `seriatim health`: a health check command for containers, whose images contain only this binary.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{Args, ValueEnum};
use tokio::time::{Instant, sleep, timeout};

use super::endpoints::TlsArgs;
use super::http::{ServerTrust, get};

/// The response timeout. It is longer than a local process needs, and shorter than the timeout of container health
/// checks.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The delay before a failed health check is retried.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Check the health of the node, validator, prover or desk on this machine.
#[derive(Debug, Args)]
#[command(after_help = "\
Exit codes: 0 the check succeeded, 1 it failed or the process did not respond. The response is
printed.

Examples:
  # is the node on this machine ready for clients?
  seriatim health
  # the same, waiting for up to two minutes
  seriatim health ready --timeout 2min
  # is the validator running?
  seriatim health live --http 127.0.0.1:7580")]
pub(crate) struct HealthArguments {
    /// The health probe to query
    #[arg(value_enum, default_value_t = HealthProbe::Ready)]
    probe: HealthProbe,
    /// HOST:PORT at which the process serves HTTP; a wildcard address means this machine [default: 127.0.0.1:7480, or
    /// else a node of `seriatim dev`]
    #[arg(long, env = "SERIATIM_HTTP_LISTEN", value_name = "ADDRESS", value_parser = parse_http_address)]
    http: Option<String>,
    /// Repeat the check until it succeeds, for at most this long; useful after a restart
    #[arg(long, visible_alias = "timeout", value_name = "TIME", value_parser = super::parsers::parse_duration, default_value = "0s")]
    within: Duration,
    #[command(flatten)]
    tls: TlsArgs,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum HealthProbe {
    /// The process is running and can make progress, even if it knows no leader
    Live,
    /// The process has loaded its data from disk
    Startup,
    /// The process can serve requests. A node is ready when it is a voter, knows the leader and has caught up. A
    /// validator or prover is ready when its key is registered and nothing blocks its work. A desk is ready when it is
    /// following the ledger
    Ready,
}

pub(crate) async fn run(arguments: HealthArguments) -> anyhow::Result<ExitCode> {
    let path = match arguments.probe {
        HealthProbe::Live => "/health/live",
        HealthProbe::Startup => "/health/startup",
        HealthProbe::Ready => "/health/ready",
    };

    let identity = arguments.tls.anonymous_identity()?;
    // Skip TLS host name verification, because certificates do not list a process's IP addresses.
    let trust = identity.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::AnyClusterServer);
    let deadline = Instant::now() + arguments.within;
    loop {
        let address = match &arguments.http {
            Some(address) => address,
            None => default_address(trust).await,
        };
        let attempt = timeout(RESPONSE_TIMEOUT, get(trust, address, path)).await;
        let response = attempt.with_context(|| format!("{address} did not respond")).flatten();
        let is_healthy = response.as_ref().is_ok_and(|(status, _)| status.is_success());
        if !is_healthy && Instant::now() < deadline {
            sleep(POLL_INTERVAL).await;
            continue;
        }
        let (_, message) = response?;
        println!("{}", String::from_utf8_lossy(&message));
        return Ok(if is_healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE });
    }
}

/// Returns the HTTP address to check if none is given: the default node address or, if nothing listens there, a
/// `seriatim dev` node. The fallback node's ledger must be named `dev`, so that an unrelated node is not checked by
/// mistake.
async fn default_address(trust: ServerTrust<'_>) -> &'static str {
    let standard_address = "127.0.0.1:7480";
    let is_development = async |development| {
        tokio::net::TcpStream::connect(standard_address).await.err()?;
        let (_, body) = get(trust, development, "/v1/cluster").await.ok()?;
        Some(String::from_utf8_lossy(&body).contains(&ledger::ClusterId::of_name("dev").to_string()))
    };
    for address in ["127.0.0.1:7481", "127.0.0.1:7482", "127.0.0.1:7483"] {
        if timeout(RESPONSE_TIMEOUT, is_development(address)).await == Ok(Some(true)) {
            return address;
        }
    }
    standard_address
}

fn parse_http_address(text: &str) -> Result<String, &'static str> {
    if let Ok(address) = text.parse() {
        return Ok(local_connect_address(address).to_string());
    }
    let authority = text.parse::<hyper::http::uri::Authority>().ok();
    let is_valid = authority.is_some_and(|it| it.port_u16().is_some() && !it.host().is_empty());
    is_valid.then(|| text.to_owned()).ok_or("write HOST:PORT, such as 127.0.0.1:7480")
}

/// The address at which this machine reaches a process that listens at `listen`.
fn local_connect_address(listen: SocketAddr) -> SocketAddr {
    let loopback: IpAddr = if listen.is_ipv4() { Ipv4Addr::LOCALHOST.into() } else { Ipv6Addr::LOCALHOST.into() };
    let host = if listen.ip().is_unspecified() { loopback } else { listen.ip() };
    SocketAddr::new(host, listen.port())
}

#[cfg(test)]
mod tests {
    use super::parse_http_address;

    #[test]
    fn the_address_is_a_listening_address_or_a_host_name_with_a_port() {
        for (text, expected) in [
            ("0.0.0.0:7480", Some("127.0.0.1:7480")),
            ("[::]:7480", Some("[::1]:7480")),
            ("node-1.nodes:7480", Some("node-1.nodes:7480")),
            ("node-1", None),
            (":7480", None),
            ("http://node-1:7480", None),
        ] {
            assert_eq!(parse_http_address(text).ok().as_deref(), expected, "{text}");
        }
    }
}

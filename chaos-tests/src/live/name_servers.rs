//! Runs two DNS servers inside the test's network namespaces. Faults can make them stop responding.
//!
//! Processes use the system's resolver with its default timeouts. Each process starts in a mount namespace of its own,
//! in which the resolver's configuration names only these servers. The host's configuration does not change.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;
use std::process::Command;
use std::sync::Arc;

use anyhow::{Context as _, ensure};
use seams::sync::Mutex;
use tokio::net::UdpSocket;
use tokio::task::spawn_blocking;

use super::disk;
use super::network::{LinkEnd, NAME_SERVERS};

const DNS_PORT: u16 = 53;
/// The maximum size of a DNS message over UDP. RFC 1035, section 4, defines this limit and the message format.
const MESSAGE_BYTES_MAX: usize = 512;
const HEADER_BYTES: usize = 12;
const TYPE_A_CLASS_IN: [u8; 4] = [0, 1, 0, 1];
const RCODE_NXDOMAIN: u8 = 3;

/// A shell script that mounts the resolver configuration and runs a command. Its arguments are the configuration
/// directory, the mount points to detach, `--`, and the command.
const RESOLVER_SETUP_SCRIPT: &str = r#"for file in resolv.conf nsswitch.conf; do mount -n --bind "$0/$file" "/etc/$file" || exit; done
while [ "$1" != -- ]; do umount -n -c -l "$1" 2>/dev/null; shift; done
shift; exec "$@""#;

/// A shared handle to the DNS servers of a run. The servers run until the runtime shuts down.
#[derive(Debug, Clone)]
pub(super) struct NameServers {
    config_directory: String,
    state: Arc<Mutex<NameServerState>>,
}

#[derive(Debug, Default)]
struct NameServerState {
    records: BTreeMap<String, Ipv4Addr>,
    /// The number of servers, counted from the first, that ignore queries.
    silent_count: usize,
}

impl NameServers {
    /// Starts the DNS servers, and checks that a process can use them. The caller must be in the network namespace that
    /// contains the proxies (the hub).
    pub(super) async fn start(directory: &Path) -> anyhow::Result<Self> {
        let directory = std::path::absolute(directory.join("resolver"))?;
        std::fs::create_dir_all(&directory)?;
        std::fs::write(directory.join("resolv.conf"), NAME_SERVERS.map(|it| format!("nameserver {it}\n")).concat())?;
        std::fs::write(directory.join("nsswitch.conf"), "hosts: files dns\n")?;
        let servers = Self { config_directory: directory.display().to_string(), state: Arc::default() };
        for (index, address) in NAME_SERVERS.into_iter().enumerate() {
            drop(tokio::spawn(servers.clone().serve(index, UdpSocket::bind((address, DNS_PORT)).await?)));
        }
        let (host, wrapper) = ("ns.chaos.test", servers.command_prefix(None));
        servers.state.lock().records.insert(host.to_owned(), NAME_SERVERS[0]);
        let look_up = move || Command::new(&wrapper[0]).args(&wrapper[1..]).args(["getent", "hosts", host]).output();
        let output = spawn_blocking(look_up).await?.context("running unshare")?;
        let errors = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "a test lookup failed with {} {}", output.status, errors.trim());
        Ok(servers)
    }

    /// Gives a process a host name, and returns its address as `host:port`.
    pub(super) fn register(&self, process: LinkEnd, address: SocketAddr) -> String {
        let IpAddr::V4(ip) = address.ip() else { return address.to_string() };
        let host = format!("{process}.chaos.test");
        self.state.lock().records.insert(host.clone(), ip);
        format!("{host}:{}", address.port())
    }

    /// Makes the first `count` servers ignore queries, and the others respond.
    pub(super) fn set_silent_count(&self, count: usize) {
        self.state.lock().silent_count = count;
    }

    /// The command prefix that makes a process use these servers.
    ///
    /// A mount namespace keeps its file systems alive, so they could not be mounted afresh after a power cut. The
    /// command therefore detaches the disks of all nodes, except for the disk that holds the process's own data
    /// directory.
    pub(super) fn command_prefix(&self, data: Option<&Path>) -> Vec<String> {
        let own_disk = data.and_then(|data| data.parent()?.canonicalize().ok());
        let others =
            disk::mounted_disks().into_iter().map(|(root, _)| root).filter(|root| Some(root) != own_disk.as_ref());
        let command =
            ["unshare", "--mount", "--propagation=private", "sh", "-c", RESOLVER_SETUP_SCRIPT, &self.config_directory];
        let others = others.map(|root| root.display().to_string());
        command.into_iter().map(str::to_owned).chain(others).chain(["--".to_owned()]).collect()
    }

    async fn serve(self, index: usize, socket: UdpSocket) {
        let mut query = [0; MESSAGE_BYTES_MAX];
        loop {
            let Ok((length, client)) = socket.recv_from(&mut query).await else { continue };
            if index < self.state.lock().silent_count {
                continue;
            }
            let Some(response) = respond(&query[..length], &self.state.lock().records) else { continue };
            if let Err(error) = socket.send_to(&response, client).await {
                tracing::debug!(%error, %client, "cannot send a DNS response");
            }
        }
    }
}

/// The response to a query with one question; `None` if the query is malformed.
fn respond(query: &[u8], records: &BTreeMap<String, Ipv4Addr>) -> Option<Vec<u8>> {
    let (mut labels, mut offset) = (Vec::new(), HEADER_BYTES);
    while let length @ 1.. = usize::from(*query.get(offset)?) {
        labels.push(String::from_utf8_lossy(query.get(offset + 1..=offset + length)?).to_lowercase());
        offset += 1 + length;
    }
    let question = query.get(HEADER_BYTES..=offset + TYPE_A_CLASS_IN.len())?;
    let record = records.get(&labels.join("."));
    let resolved = record.filter(|_| question.ends_with(&TYPE_A_CLASS_IN));
    // Set the DNS header flags for an authoritative response, with recursion desired and available.
    let flags = [0x85, 0x80 | if record.is_some() { 0 } else { RCODE_NXDOMAIN }];
    let section_counts = [0, 1, 0, u8::from(resolved.is_some()), 0, 0, 0, 0];
    let mut response = [query.get(..2)?, &flags, &section_counts, question].concat();
    if let Some(address) = resolved {
        let (time_to_live, data_length) = (0_u32.to_be_bytes(), 4_u16.to_be_bytes());
        // Reuse the question's bytes, because a DNS resource record starts with the same name, type and class.
        response.extend([question, &time_to_live, &data_length, &address.octets()].concat());
    }
    Some(response)
}

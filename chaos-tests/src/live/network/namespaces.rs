//! Gives each process its own network namespace, connected to a bridge in a hub namespace that contains the runner.
//!
//! ```text
//!   namespace of n1          hub: the runner's threads, its clients and proxies           namespace of n2
//!  ┌───────────────┐        ┌─────────────────────────────────────────────────┐        ┌───────────────┐
//!  │ eth0 10.88.1.1 ├─ n1 ──┤ bridge 10.88.0.1 (direct access to all nodes)    ├── n2 ──┤ eth0 10.88.1.2 │
//!  └───────────────┘        │        10.88.17.1 proxy of n1, 10.88.17.2 of n2  │        └───────────────┘
//!                           └─────────────────────────────────────────────────┘
//! ```
//! The host's network is not modified, and the namespaces are anonymous: each exists only while the runner holds its
//! file open or a process runs in it. However the runner exits, the kernel kills these processes, even suspended ones,
//! which removes the namespaces.
//!
//! The module runs the iproute2 and util-linux tools instead of calling the kernel's interfaces directly.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::fd::{AsFd as _, AsRawFd as _};
use std::path::Path;
use std::process::{Command, Stdio};

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use seams::sync::Mutex;

use super::{LinkEnd, ProcessAddresses};

/// The address from which the runner connects to processes directly, bypassing the proxies.
const HUB_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 1);
/// The IP addresses of the run's DNS servers, which listen in the test runner's namespace.
pub(in crate::live) const NAME_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 88, 0, 53), Ipv4Addr::new(10, 88, 0, 54)];
/// Length of the network's prefix.
const SUBNET_PREFIX_LENGTH: u8 = 16;
/// The number added to the third octet of a process's IP address to obtain the address of its proxy.
const PROXY_OCTET_OFFSET: u8 = 16;
const GRPC_PORT: u16 = 7_000;
const HTTP_PORT: u16 = 7_001;
const PROXY_PORT: u16 = 7_000;
/// The bridge's fixed MAC address. By default a bridge borrows the address of one of its ports, so adding a port could
/// change the address and drop packets sent to the old one.
const BRIDGE_MAC_ADDRESS: &str = "02:00:00:00:00:02";
/// An unused hardware address: the bridge forwards packets to it, and no process receives them.
const BLACK_HOLE_MAC_ADDRESS: &str = "02:00:00:00:00:01";

/// The namespaces of a run.
#[derive(Debug)]
pub(in crate::live) struct Namespaces {
    hub_namespace: File,
    process_namespaces: Mutex<BTreeMap<LinkEnd, File>>,
    /// The `ip` commands that undo the current faults, each paired with the namespace in which to run it. `None` means
    /// the test runner's namespace.
    undo_commands: Mutex<BTreeSet<(Option<LinkEnd>, String)>>,
}

/// Returns the last two octets of a process's IP address: the kind of process and its index, which is at most 255.
fn host_octets(link_end: LinkEnd) -> [u8; 2] {
    let nth = |slot: usize| u8::try_from(slot + 1).unwrap_or(u8::MAX);
    match link_end {
        LinkEnd::Node(slot) => [1, nth(slot)],
        LinkEnd::Validator(slot) => [2, nth(slot)],
        LinkEnd::Prover => [3, 1],
        LinkEnd::Clients => [4, 1],
    }
}

/// Returns the IP address that a process has inside its own namespace.
fn address(link_end: LinkEnd) -> Ipv4Addr {
    let [kind, number] = host_octets(link_end);
    Ipv4Addr::new(10, 88, kind, number)
}

/// Returns the IP address of a process's proxy, through which other processes reach it.
pub(super) fn proxy_address(link_end: LinkEnd) -> Ipv4Addr {
    let [kind, number] = host_octets(link_end);
    Ipv4Addr::new(10, 88, PROXY_OCTET_OFFSET + kind, number)
}

/// Creates a namespace, which lasts as long as the file is open.
fn create_namespace() -> io::Result<File> {
    let mut holder = Command::new("unshare")
        .args(["--net", "cat"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::other(format!("unshare: {error}")))?;
    // once `cat` echoes a byte, it is running in the new namespace
    let mut echo = [0];
    let (input, output) = (holder.stdin.take(), holder.stdout.take());
    let echoed = input.as_ref().zip(output).map(|(mut input, mut output)| {
        input.write_all(b"!")?;
        output.read_exact(&mut echo)
    });
    let file = match echoed {
        Some(Ok(())) => Some(File::open(format!("/proc/{}/ns/net", holder.id()))?),
        Some(Err(_)) | None => None,
    };
    drop(input);
    let holder_output = holder.wait_with_output()?;
    file.ok_or_else(|| io::Error::other(String::from_utf8_lossy(&holder_output.stderr).trim().to_owned()))
}

/// Returns a path through which other processes can open the namespace. The path is valid while the file is open.
fn namespace_path(namespace: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd())
}

/// Runs each line of `lines` as an `ip` command in `namespace`.
fn run_ip_commands(namespace: &File, lines: &str) -> io::Result<()> {
    let mut child = Command::new("nsenter")
        .arg(format!("--net={}", namespace_path(namespace)))
        .args(["ip", "-force", "-batch", "-"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .map_err(|error| io::Error::other(format!("nsenter: {error}")))?;
    if let Some(mut input) = child.stdin.take() {
        input.write_all(lines.as_bytes())?;
    }
    let output = child.wait_with_output()?;
    if output.status.success() {
        return Ok(());
    }
    Err(io::Error::other(format!("ip: {}", String::from_utf8_lossy(&output.stderr).trim())))
}

impl Namespaces {
    /// Creates a network without any processes. Fails if namespaces are unsupported or not permitted.
    pub(super) fn new() -> io::Result<Self> {
        // first test every required operation on a throwaway network
        let probe = Self::create_hub()?;
        probe.allocate_addresses(LinkEnd::Prover)?;
        let command_line = probe.command(LinkEnd::Prover, Path::new("true"));
        let started =
            command_line.split_first().map(|(executable, arguments)| Command::new(executable).args(arguments).output());
        let output = started.ok_or(io::ErrorKind::Other)??;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
        }
        Self::create_hub()
    }

    fn create_hub() -> io::Result<Self> {
        let hub = create_namespace()?;
        let clients = proxy_address(LinkEnd::Clients);
        run_ip_commands(
            &hub,
            &format!(
                "link set lo up\nlink add hub address {BRIDGE_MAC_ADDRESS} type bridge\naddr add {HUB_ADDRESS}/{SUBNET_PREFIX_LENGTH} dev hub\n\
                 addr add {clients}/32 dev hub\nlink set hub up\n"
            ),
        )?;
        run_ip_commands(&hub, &NAME_SERVERS.map(|address| format!("addr add {address}/32 dev hub\n")).concat())?;
        Ok(Self { hub_namespace: hub, process_namespaces: Mutex::default(), undo_commands: Mutex::default() })
    }

    pub(super) fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(self.hub_namespace.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    pub(super) fn allocate_addresses(&self, link_end: LinkEnd) -> io::Result<ProcessAddresses> {
        let inside = create_namespace()?;
        let (address, proxy_address) = (address(link_end), proxy_address(link_end));
        run_ip_commands(
            &self.hub_namespace,
            &format!(
                "link add {link_end} type veth peer name eth0 netns {}\nlink set {link_end} master hub up\n\
                 addr add {proxy_address}/32 dev hub\n",
                namespace_path(&inside)
            ),
        )?;
        run_ip_commands(
            &inside,
            &format!("link set lo up\naddr add {address}/{SUBNET_PREFIX_LENGTH} dev eth0\nlink set eth0 up\n"),
        )?;
        self.process_namespaces.lock().insert(link_end, inside);
        let at = |address: Ipv4Addr, port| SocketAddr::from((address, port));
        Ok(ProcessAddresses {
            grpc_address: at(address, GRPC_PORT),
            http_address: at(address, HTTP_PORT),
            proxy_address: at(proxy_address, PROXY_PORT),
        })
    }

    /// Returns the command that runs `executable` in the namespace of `link_end`. The kernel kills the process, even if
    /// it is suspended, when the thread that started it exits, so that thread must last for the whole run.
    pub(super) fn command(&self, link_end: LinkEnd, executable: &Path) -> Vec<OsString> {
        let namespace = self
            .process_namespaces
            .lock()
            .get(&link_end)
            .map_or_else(|| namespace_path(&self.hub_namespace), namespace_path);
        let entered = format!("--net={namespace}");
        let wrapped = ["nsenter", &entered, "setpriv", "--pdeathsig", "KILL", "--"];
        wrapped.into_iter().map(OsString::from).chain([executable.into()]).collect()
    }

    pub(super) fn identify_peer(&self, peer: IpAddr) -> LinkEnd {
        self.process_namespaces
            .lock()
            .keys()
            .copied()
            .find(|link_end| address(*link_end) == peer)
            .unwrap_or(LinkEnd::Clients)
    }

    fn run_with_undo(&self, link_end: Option<LinkEnd>, command_line: &str, undo: String) -> io::Result<bool> {
        let inside = self.process_namespaces.lock();
        let namespace = link_end.map_or(Some(&self.hub_namespace), |link_end| inside.get(&link_end));
        let Some(namespace) = namespace else { return Ok(false) };
        self.undo_commands.lock().insert((link_end, undo));
        run_ip_commands(namespace, command_line).map(|()| true)
    }

    /// Drops packets from `from` to `to` by mapping the proxy of `to` to an unused hardware address. Clients have no
    /// namespace of their own, so their packets cannot be dropped this way.
    pub(super) fn cut(&self, from: LinkEnd, to: LinkEnd) -> io::Result<bool> {
        let proxy_address = proxy_address(to);
        let command_line =
            format!("neigh replace {proxy_address} lladdr {BLACK_HOLE_MAC_ADDRESS} nud permanent dev eth0\n");
        self.run_with_undo(Some(from), &command_line, format!("neigh del {proxy_address} dev eth0\n"))
    }

    /// Drops the packets that other processes send to this process's proxy. Otherwise the proxy would stay reachable
    /// while its process is disconnected, unlike on a real network.
    fn isolate_proxy(&self, link_end: LinkEnd) -> io::Result<()> {
        let others: Vec<LinkEnd> =
            self.process_namespaces.lock().keys().copied().filter(|other| *other != link_end).collect();
        others.into_iter().try_for_each(|other| self.cut(other, link_end).map(drop))
    }

    pub(super) fn unplug(&self, link_end: LinkEnd) -> io::Result<()> {
        self.run_with_undo(None, &format!("link set {link_end} down\n"), format!("link set {link_end} up\n"))?;
        self.isolate_proxy(link_end)
    }

    pub(super) fn remove_address(&self, link_end: LinkEnd) -> io::Result<()> {
        let address = address(link_end);
        let addr_command = |verb: &str| format!("addr {verb} {address}/{SUBNET_PREFIX_LENGTH} dev eth0\n");
        self.run_with_undo(Some(link_end), &addr_command("del"), addr_command("add"))?;
        self.isolate_proxy(link_end)
    }

    /// Undoes every network fault, continuing after failures, and returns the first error.
    pub(super) fn heal(&self) -> io::Result<()> {
        let inside = self.process_namespaces.lock();
        let mut lines: BTreeMap<Option<LinkEnd>, String> = BTreeMap::new();
        for (link_end, line) in std::mem::take(&mut *self.undo_commands.lock()) {
            lines.entry(link_end).or_default().push_str(&line);
        }
        let results: Vec<io::Result<()>> = lines
            .into_iter()
            .filter_map(|(link_end, lines)| {
                let namespace = link_end.map_or(Some(&self.hub_namespace), |link_end| inside.get(&link_end))?;
                Some(run_ip_commands(namespace, &lines))
            })
            .collect();
        results.into_iter().collect()
    }
}

#[cfg(test)]
#[expect(clippy::unwrap_used, reason = "tests")]
mod tests {
    use std::net::{TcpListener, TcpStream, UdpSocket};
    use std::thread;
    use std::time::Duration;

    use super::*;

    /// How long a test waits to conclude that nothing arrives.
    const NO_DATA_TIMEOUT: Duration = Duration::from_millis(400);

    /// Creates a network with `count` nodes.
    fn network_with_nodes(count: usize) -> Namespaces {
        let network = Namespaces::new().expect("this test needs network namespaces");
        for slot in 0..count {
            network.allocate_addresses(LinkEnd::Node(slot)).unwrap();
        }
        network
    }

    /// Runs a function in the network namespace of `link_end`. Clients use the test runner's namespace. A socket that
    /// the function creates stays in that namespace.
    fn in_namespace<T: Send>(network: &Namespaces, link_end: LinkEnd, make: impl FnOnce() -> T + Send) -> T {
        let inside = network
            .process_namespaces
            .lock()
            .get(&link_end)
            .map_or(&network.hub_namespace, |inside| inside)
            .try_clone()
            .unwrap();
        thread::scope(|scope| {
            scope
                .spawn(move || {
                    move_into_link_name_space(inside.as_fd(), Some(LinkNameSpaceType::Network)).unwrap();
                    make()
                })
                .join()
                .unwrap()
        })
    }

    /// Opens a TCP connection from the test runner to a node, and returns both ends.
    fn connect_to_node(network: &Namespaces, node: usize) -> (TcpStream, TcpStream) {
        let listener = in_namespace(network, LinkEnd::Node(node), || {
            TcpListener::bind((address(LinkEnd::Node(node)), GRPC_PORT)).unwrap()
        });
        let runner_end =
            in_namespace(network, LinkEnd::Clients, || TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let (node_end, peer) = listener.accept().unwrap();
        assert_eq!(peer.ip(), HUB_ADDRESS);
        (runner_end, node_end)
    }

    fn assert_delivers(from: &mut TcpStream, to: &mut TcpStream, payload: u8) {
        from.write_all(&[payload]).unwrap();
        assert_arrives(to, payload);
    }

    fn assert_arrives(to: &mut TcpStream, payload: u8) {
        let mut received = [0];
        to.read_exact(&mut received).unwrap();
        assert_eq!(received, [payload]);
    }

    fn assert_silent(end: &mut TcpStream) {
        end.set_read_timeout(Some(NO_DATA_TIMEOUT)).unwrap();
        let error = end.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        end.set_read_timeout(None).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn an_unplugged_cable_delays_data_without_closing_connections() {
        let network = network_with_nodes(2);
        let ((mut runner_end, mut node_end), (mut other, mut other_node_end)) =
            (connect_to_node(&network, 0), connect_to_node(&network, 1));
        assert_delivers(&mut runner_end, &mut node_end, b'a');
        network.unplug(LinkEnd::Node(0)).unwrap();
        runner_end.write_all(b"b").unwrap();
        node_end.write_all(b"c").unwrap();
        assert_silent(&mut node_end);
        assert_silent(&mut runner_end);
        // a new connection attempt times out instead of being refused
        let proxy_address = SocketAddr::from((proxy_address(LinkEnd::Node(0)), PROXY_PORT));
        let refused = in_namespace(&network, LinkEnd::Node(1), || {
            TcpStream::connect_timeout(&proxy_address, NO_DATA_TIMEOUT).unwrap_err()
        });
        assert_eq!(refused.kind(), io::ErrorKind::TimedOut);
        assert_delivers(&mut other, &mut other_node_end, b'd');
        network.heal().unwrap();
        assert_arrives(&mut node_end, b'b');
        assert_arrives(&mut runner_end, b'c');
        let error = in_namespace(&network, LinkEnd::Node(1), || TcpStream::connect(proxy_address).unwrap_err());
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_bridge_keeps_its_hardware_address_when_nodes_join() {
        let network = network_with_nodes(3);
        let shown = in_namespace(&network, LinkEnd::Clients, || {
            Command::new("ip").args(["link", "show", "hub"]).output().unwrap()
        });
        let shown = String::from_utf8(shown.stdout).unwrap();
        assert!(shown.contains(&format!("link/ether {BRIDGE_MAC_ADDRESS}")), "{shown}");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_connection_survives_the_temporary_removal_of_its_address() {
        let network = network_with_nodes(1);
        let (mut runner_end, mut node_end) = connect_to_node(&network, 0);
        network.remove_address(LinkEnd::Node(0)).unwrap();
        runner_end.write_all(b"a").unwrap();
        assert_silent(&mut node_end);
        let hub = SocketAddr::from((HUB_ADDRESS, GRPC_PORT));
        let error = in_namespace(&network, LinkEnd::Node(0), || TcpStream::connect(hub).unwrap_err());
        assert_eq!(error.kind(), io::ErrorKind::NetworkUnreachable);
        network.heal().unwrap();
        assert_arrives(&mut node_end, b'a');
        assert_delivers(&mut node_end, &mut runner_end, b'b');
    }

    #[test]
    #[ignore = "needs root"]
    fn a_cut_affects_only_one_direction_of_one_link() {
        let network = network_with_nodes(3);
        let [first, second, third] = [0, 1, 2].map(LinkEnd::Node);
        let socket = |link_end, address: Ipv4Addr| {
            in_namespace(&network, link_end, || UdpSocket::bind((address, GRPC_PORT)).unwrap())
        };
        let [second_socket, third_socket] = [second, third].map(|link_end| socket(link_end, address(link_end)));
        // Bind sockets at the proxy addresses of the first and second nodes.
        let [to_first, to_second] = [first, second].map(|link_end| socket(LinkEnd::Clients, proxy_address(link_end)));
        let send = |from: &UdpSocket, to: Ipv4Addr, payload: &[u8]| from.send_to(payload, (to, GRPC_PORT)).unwrap();
        let next = |at: &UdpSocket| {
            let mut payload = [0; 8];
            let (length, from) = at.recv_from(&mut payload).unwrap();
            (String::from_utf8(payload[..length].to_vec()).unwrap(), from.ip())
        };
        assert!(network.cut(second, first).unwrap());
        send(&second_socket, proxy_address(first), b"lost");
        send(&second_socket, proxy_address(second), b"other");
        assert_eq!(next(&to_second), ("other".to_owned(), address(second).into()));
        send(&third_socket, proxy_address(first), b"third");
        assert_eq!(next(&to_first), ("third".to_owned(), address(third).into()));
        send(&to_first, address(second), b"back");
        assert_eq!(next(&second_socket), ("back".to_owned(), proxy_address(first).into()));
        network.heal().unwrap();
        send(&second_socket, proxy_address(first), b"found");
        assert_eq!(next(&to_first), ("found".to_owned(), address(second).into()));
        // clients have no namespace, so only the proxies can block their traffic
        assert!(!network.cut(LinkEnd::Clients, first).unwrap());
        assert_eq!(network.identify_peer(address(third).into()), third);
        assert_eq!(network.identify_peer(HUB_ADDRESS.into()), LinkEnd::Clients);
    }
}

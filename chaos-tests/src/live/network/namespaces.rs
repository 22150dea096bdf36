//! Gives each process its own network namespace, connected to a bridge in a hub namespace that contains the runner.
//!
//! ```text
//!   namespace of n1          hub: the runner's threads, its clients and proxies           namespace of n2
//!  ┌───────────────┐        ┌─────────────────────────────────────────────────┐        ┌───────────────┐
//!  │ eth0 10.88.1.1 ├─ n1 ──┤ bridge 10.88.0.1 (looks at nodes past proxies)   ├── n2 ──┤ eth0 10.88.1.2 │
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
use std::sync::Mutex;

use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

use super::{LinkEnd, ProcessAddresses};
use crate::rng::lock;

/// The address from which the runner connects to processes directly, bypassing the proxies.
const HUB_ADDRESS: Ipv4Addr = Ipv4Addr::new(10, 88, 0, 1);
/// The addresses of the run's name servers, in the hub.
pub(in crate::live) const NAME_SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 88, 0, 53), Ipv4Addr::new(10, 88, 0, 54)];
/// Length of the network's prefix.
const SUBNET_PREFIX_LENGTH: u8 = 16;
/// Added to the third byte of a process's own address to get its proxy's.
const PROXY_OFFSET: u8 = 16;
const GRPC_PORT: u16 = 7_000;
const HTTP_PORT: u16 = 7_001;
const PROXY_PORT: u16 = 7_000;
/// The bridge's hardware address. Without a fixed one, the bridge takes that of one of its ports. It then changes when a port
/// is added, and the bridge drops packets to the old address.
const BRIDGE_MAC_ADDRESS: &str = "02:00:00:00:00:02";
/// An unused hardware address: the bridge forwards packets to it, and no process receives them.
const BLACK_HOLE_MAC_ADDRESS: &str = "02:00:00:00:00:01";

/// The namespaces of a run.
#[derive(Debug)]
pub(in crate::live) struct Namespaces {
    hub: File,
    inside: Mutex<BTreeMap<LinkEnd, File>>,
    /// The commands that undo the current faults, each with the namespace to run it in (`None` is the hub).
    undo: Mutex<BTreeSet<(Option<LinkEnd>, String)>>,
}

/// Returns the last two octets of a process's IP address: the kind of process and its index, which is at most 255.
fn own(place: LinkEnd) -> [u8; 2] {
    let nth = |position: usize| u8::try_from(position + 1).unwrap_or(u8::MAX);
    match place {
        LinkEnd::Node(position) => [1, nth(position)],
        LinkEnd::Validator(position) => [2, nth(position)],
        LinkEnd::Prover => [3, 1],
        LinkEnd::Clients => [4, 1],
    }
}

/// The process's own address.
fn address(place: LinkEnd) -> Ipv4Addr {
    let [kind, number] = own(place);
    Ipv4Addr::new(10, 88, kind, number)
}

/// The address at which others see the process.
pub(super) fn proxy_address(place: LinkEnd) -> Ipv4Addr {
    let [kind, number] = own(place);
    Ipv4Addr::new(10, 88, PROXY_OFFSET + kind, number)
}

/// Creates a namespace, which lasts as long as the file is open.
fn namespace() -> io::Result<File> {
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
    let ended = holder.wait_with_output()?;
    file.ok_or_else(|| io::Error::other(String::from_utf8_lossy(&ended.stderr).trim().to_owned()))
}

/// Returns a path through which other processes can open the namespace. The path is valid while the file is open.
fn path(namespace: &File) -> String {
    format!("/proc/{}/fd/{}", std::process::id(), namespace.as_raw_fd())
}

/// Runs these `ip` commands in a namespace.
fn ip(namespace: &File, lines: &str) -> io::Result<()> {
    let mut child = Command::new("nsenter")
        .arg(format!("--net={}", path(namespace)))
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
        let probe = Self::hub()?;
        probe.site(LinkEnd::Prover)?;
        let words = probe.command(LinkEnd::Prover, Path::new("true"));
        let started = words.split_first().map(|(program, arguments)| Command::new(program).args(arguments).output());
        let output = started.ok_or(io::ErrorKind::Other)??;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()));
        }
        Self::hub()
    }

    fn hub() -> io::Result<Self> {
        let hub = namespace()?;
        let clients = proxy_address(LinkEnd::Clients);
        ip(
            &hub,
            &format!(
                "link set lo up\nlink add hub address {BRIDGE_MAC_ADDRESS} type bridge\naddr add {HUB_ADDRESS}/{SUBNET_PREFIX_LENGTH} dev hub\n\
                 addr add {clients}/32 dev hub\nlink set hub up\n"
            ),
        )?;
        ip(&hub, &NAME_SERVERS.map(|address| format!("addr add {address}/32 dev hub\n")).concat())?;
        Ok(Self { hub, inside: Mutex::default(), undo: Mutex::default() })
    }

    pub(super) fn enter(&self) -> io::Result<()> {
        Ok(move_into_link_name_space(self.hub.as_fd(), Some(LinkNameSpaceType::Network))?)
    }

    pub(super) fn site(&self, place: LinkEnd) -> io::Result<ProcessAddresses> {
        let inside = namespace()?;
        let (address, proxy_address) = (address(place), proxy_address(place));
        ip(
            &self.hub,
            &format!(
                "link add {place} type veth peer name eth0 netns {}\nlink set {place} master hub up\n\
                 addr add {proxy_address}/32 dev hub\n",
                path(&inside)
            ),
        )?;
        ip(
            &inside,
            &format!("link set lo up\naddr add {address}/{SUBNET_PREFIX_LENGTH} dev eth0\nlink set eth0 up\n"),
        )?;
        lock(&self.inside).insert(place, inside);
        let at = |address: Ipv4Addr, port| SocketAddr::from((address, port));
        Ok(ProcessAddresses {
            grpc: at(address, GRPC_PORT),
            http: at(address, HTTP_PORT),
            proxy_address: at(proxy_address, PROXY_PORT),
        })
    }

    /// Returns the command that runs `executable` in the namespace of `link_end`. The kernel kills the process, even if
    /// it is suspended, when the thread that started it exits, so that thread must last for the whole run.
    pub(super) fn command(&self, place: LinkEnd, program: &Path) -> Vec<OsString> {
        let namespace = lock(&self.inside).get(&place).map_or_else(|| path(&self.hub), path);
        let entered = format!("--net={namespace}");
        let wrapped = ["nsenter", &entered, "setpriv", "--pdeathsig", "KILL", "--"];
        wrapped.into_iter().map(OsString::from).chain([program.into()]).collect()
    }

    pub(super) fn owner(&self, peer: IpAddr) -> LinkEnd {
        lock(&self.inside).keys().copied().find(|place| address(*place) == peer).unwrap_or(LinkEnd::Clients)
    }

    fn run_with_undo(&self, place: Option<LinkEnd>, command_line: &str, undo: String) -> io::Result<bool> {
        let inside = lock(&self.inside);
        let namespace = place.map_or(Some(&self.hub), |place| inside.get(&place));
        let Some(namespace) = namespace else { return Ok(false) };
        lock(&self.undo).insert((place, undo));
        ip(namespace, command_line).map(|()| true)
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
    fn cut_off(&self, place: LinkEnd) -> io::Result<()> {
        let others: Vec<LinkEnd> = lock(&self.inside).keys().copied().filter(|other| *other != place).collect();
        others.into_iter().try_for_each(|other| self.cut(other, place).map(drop))
    }

    pub(super) fn unplug(&self, place: LinkEnd) -> io::Result<()> {
        self.run_with_undo(None, &format!("link set {place} down\n"), format!("link set {place} up\n"))?;
        self.cut_off(place)
    }

    pub(super) fn take_address(&self, place: LinkEnd) -> io::Result<()> {
        let address = address(place);
        let say = |verb: &str| format!("addr {verb} {address}/{SUBNET_PREFIX_LENGTH} dev eth0\n");
        self.run_with_undo(Some(place), &say("del"), say("add"))?;
        self.cut_off(place)
    }

    /// Undoes every network fault, continuing after failures, and returns the first error.
    pub(super) fn heal(&self) -> io::Result<()> {
        let inside = lock(&self.inside);
        let mut lines: BTreeMap<Option<LinkEnd>, String> = BTreeMap::new();
        for (place, line) in std::mem::take(&mut *lock(&self.undo)) {
            lines.entry(place).or_default().push_str(&line);
        }
        let undone: Vec<io::Result<()>> = lines
            .into_iter()
            .filter_map(|(place, lines)| {
                let namespace = place.map_or(Some(&self.hub), |place| inside.get(&place))?;
                Some(ip(namespace, &lines))
            })
            .collect();
        undone.into_iter().collect()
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
    fn nodes(count: usize) -> Namespaces {
        let network = Namespaces::new().expect("this test needs network namespaces");
        for position in 0..count {
            network.site(LinkEnd::Node(position)).unwrap();
        }
        network
    }

    /// Runs a function in the namespace of `link_end`, or in the hub for clients. Sockets stay in the namespace that
    /// created them.
    fn at<T: Send>(network: &Namespaces, place: LinkEnd, make: impl FnOnce() -> T + Send) -> T {
        let inside = lock(&network.inside).get(&place).map_or(&network.hub, |inside| inside).try_clone().unwrap();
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

    /// A connection between the runner and a node; returns both ends.
    fn connection(network: &Namespaces, node: usize) -> (TcpStream, TcpStream) {
        let listener = at(network, LinkEnd::Node(node), || {
            TcpListener::bind((address(LinkEnd::Node(node)), GRPC_PORT)).unwrap()
        });
        let near = at(network, LinkEnd::Clients, || TcpStream::connect(listener.local_addr().unwrap()).unwrap());
        let (far, peer) = listener.accept().unwrap();
        assert_eq!(peer.ip(), HUB_ADDRESS);
        (near, far)
    }

    fn assert_delivers(from: &mut TcpStream, to: &mut TcpStream, word: u8) {
        from.write_all(&[word]).unwrap();
        assert_arrives(to, word);
    }

    fn assert_arrives(to: &mut TcpStream, word: u8) {
        let mut taken = [0];
        to.read_exact(&mut taken).unwrap();
        assert_eq!(taken, [word]);
    }

    fn assert_silent(end: &mut TcpStream) {
        end.set_read_timeout(Some(NO_DATA_TIMEOUT)).unwrap();
        let error = end.read(&mut [0]).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::WouldBlock);
        end.set_read_timeout(None).unwrap();
    }

    #[test]
    #[ignore = "needs root"]
    fn a_pulled_cable_holds_data_back_and_keeps_connections_open() {
        let network = nodes(2);
        let ((mut near, mut far), (mut other, mut other_far)) = (connection(&network, 0), connection(&network, 1));
        assert_delivers(&mut near, &mut far, b'a');
        network.unplug(LinkEnd::Node(0)).unwrap();
        near.write_all(b"b").unwrap();
        far.write_all(b"c").unwrap();
        assert_silent(&mut far);
        assert_silent(&mut near);
        // a new connection attempt times out instead of being refused
        let proxy_address = SocketAddr::from((proxy_address(LinkEnd::Node(0)), PROXY_PORT));
        let refused = at(&network, LinkEnd::Node(1), || {
            TcpStream::connect_timeout(&proxy_address, NO_DATA_TIMEOUT).unwrap_err()
        });
        assert_eq!(refused.kind(), io::ErrorKind::TimedOut);
        assert_delivers(&mut other, &mut other_far, b'd');
        network.heal().unwrap();
        assert_arrives(&mut far, b'b');
        assert_arrives(&mut near, b'c');
        let error = at(&network, LinkEnd::Node(1), || TcpStream::connect(proxy_address).unwrap_err());
        assert_eq!(error.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[test]
    #[ignore = "needs root"]
    fn the_bridge_keeps_its_hardware_address_when_nodes_join() {
        let network = nodes(3);
        let shown =
            at(&network, LinkEnd::Clients, || Command::new("ip").args(["link", "show", "hub"]).output().unwrap());
        let shown = String::from_utf8(shown.stdout).unwrap();
        assert!(shown.contains(&format!("link/ether {BRIDGE_MAC_ADDRESS}")), "{shown}");
    }

    #[test]
    #[ignore = "needs root"]
    fn a_connection_outlives_its_address() {
        let network = nodes(1);
        let (mut near, mut far) = connection(&network, 0);
        network.take_address(LinkEnd::Node(0)).unwrap();
        near.write_all(b"a").unwrap();
        assert_silent(&mut far);
        let hub = SocketAddr::from((HUB_ADDRESS, GRPC_PORT));
        let error = at(&network, LinkEnd::Node(0), || TcpStream::connect(hub).unwrap_err());
        assert_eq!(error.kind(), io::ErrorKind::NetworkUnreachable);
        network.heal().unwrap();
        assert_arrives(&mut far, b'a');
        assert_delivers(&mut far, &mut near, b'b');
    }

    #[test]
    #[ignore = "needs root"]
    fn a_cut_affects_only_one_direction_of_one_link() {
        let network = nodes(3);
        let [first, second, third] = [0, 1, 2].map(LinkEnd::Node);
        let socket = |place, address: Ipv4Addr| at(&network, place, || UdpSocket::bind((address, GRPC_PORT)).unwrap());
        let [of_second, of_third] = [second, third].map(|place| socket(place, address(place)));
        // the sockets of the proxies in front of the first and the second node
        let [to_first, to_second] = [first, second].map(|place| socket(LinkEnd::Clients, proxy_address(place)));
        let send = |from: &UdpSocket, to: Ipv4Addr, word: &[u8]| from.send_to(word, (to, GRPC_PORT)).unwrap();
        let next = |at: &UdpSocket| {
            let mut word = [0; 8];
            let (length, from) = at.recv_from(&mut word).unwrap();
            (String::from_utf8(word[..length].to_vec()).unwrap(), from.ip())
        };
        assert!(network.cut(second, first).unwrap());
        send(&of_second, proxy_address(first), b"lost");
        send(&of_second, proxy_address(second), b"other");
        assert_eq!(next(&to_second), ("other".to_owned(), address(second).into()));
        send(&of_third, proxy_address(first), b"third");
        assert_eq!(next(&to_first), ("third".to_owned(), address(third).into()));
        send(&to_first, address(second), b"back");
        assert_eq!(next(&of_second), ("back".to_owned(), proxy_address(first).into()));
        network.heal().unwrap();
        send(&of_second, proxy_address(first), b"found");
        assert_eq!(next(&to_first), ("found".to_owned(), address(second).into()));
        // clients have no namespace, so only the proxies can block their traffic
        assert!(!network.cut(LinkEnd::Clients, first).unwrap());
        assert_eq!(network.owner(address(third).into()), third);
        assert_eq!(network.owner(HUB_ADDRESS.into()), LinkEnd::Clients);
    }
}

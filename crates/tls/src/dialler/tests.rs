//! Dialler tests that use real sockets and mock DNS lookups, which finish when the test supplies a result.
#![expect(clippy::unwrap_used, reason = "tests")]

use std::future::pending;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::mpsc;

use futures::FutureExt;
use tokio::net::TcpListener;
use tokio::time::sleep;

use super::*;
use crate::lookup_problems;

const OLD_IP: &str = "127.0.0.1";
const NEW_IP: &str = "127.0.0.2";

struct MockHost {
    name: Arc<HostResolver>,
    lookup_results: mpsc::Sender<Vec<SocketAddr>>,
    lookup_count: Arc<AtomicUsize>,
    port: u16,
    _listeners: [TcpListener; 2],
}

impl MockHost {
    async fn new(host: &str) -> Self {
        let ((results, receiver), lookups) = (mpsc::channel(), Arc::<AtomicUsize>::default());
        let (receiver, count) = (Mutex::new(receiver), Arc::clone(&lookups));
        let lookup = move |_: &str| {
            count.fetch_add(1, Ordering::Relaxed);
            receiver.lock().recv().map_err(io::Error::other)
        };
        let old = TcpListener::bind((OLD_IP, 0)).await.unwrap();
        let port = old.local_addr().unwrap().port();
        let new = TcpListener::bind((NEW_IP, port)).await.unwrap();
        Self {
            name: HostResolver::get_or_insert_with(host, Box::new(lookup)),
            lookup_results: results,
            lookup_count: lookups,
            port,
            _listeners: [old, new],
        }
    }

    /// Creates a mock host whose first DNS lookup returned `addresses` and whose second lookup is still pending.
    async fn with_cached_addresses(host: &str, addresses: &[&str]) -> Self {
        let test = Self::new(host).await;
        test.complete_lookup(addresses);
        while !test.name.is_lookup_pending() {
            test.name.resolve().await.unwrap();
            sleep(Duration::from_millis(10)).await;
        }
        test
    }

    fn complete_lookup(&self, addresses: &[&str]) {
        self.lookup_results.send(addresses.iter().map(|ip| SocketAddr::new(ip.parse().unwrap(), 0)).collect()).unwrap();
    }

    fn candidate_order(&self) -> Vec<String> {
        self.name.addresses_in_dial_order(self.port).iter().map(|address| address.ip().to_string()).collect()
    }
}

fn peer_ip(stream: &TcpStream) -> String {
    stream.peer_addr().unwrap().ip().to_string()
}

#[tokio::test]
async fn cancelled_attempts_share_one_lookup_that_outlives_them() {
    let test = MockHost::new("shared.test").await;
    for _ in 0..100 {
        assert!(connect_plain("shared.test", test.port).now_or_never().is_none());
    }
    test.complete_lookup(&[OLD_IP]);
    test.name.wait_for_lookup().await;
    assert_eq!(test.lookup_count.load(Ordering::Relaxed), 1);
    connect_plain("shared.test", test.port).await.unwrap();
}

#[tokio::test]
async fn a_slow_first_lookup_is_reported_and_does_not_count_against_a_timeout() {
    let test = MockHost::new("first.test").await;
    let waiting = async {
        assert!(test.name.resolve().now_or_never().is_none());
        while !lookup_problems().concat().contains("first.test has been pending") {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout_excluding_lookup("https://first.test:7400", Duration::from_millis(500), waiting).await.unwrap();
    test.complete_lookup(&[]);
    timeout_excluding_lookup("first.test:7400", Duration::from_millis(10), pending::<()>()).await.unwrap_err();
}

#[tokio::test]
async fn the_last_good_address_is_used_during_a_lookup_and_after_its_failure() {
    let test = MockHost::with_cached_addresses("cached.test", &[OLD_IP]).await;
    connect_plain("cached.test", test.port).await.unwrap();
    test.complete_lookup(&[]);
    test.name.wait_for_lookup().await;
    connect_plain("cached.test", test.port).await.unwrap();
    assert!(lookup_problems().concat().contains("cached.test failed"));
}

#[tokio::test]
async fn a_refused_connection_does_not_wait_for_a_slow_lookup() {
    let test = MockHost::with_cached_addresses("dead.test", &["127.0.0.3"]).await;
    let fault = connect_plain("dead.test", test.port).await.unwrap_err();
    assert!(matches!(fault, ConnectFault::Network(error) if error.kind() == io::ErrorKind::ConnectionRefused));
}

#[tokio::test]
async fn a_newly_resolved_address_is_used_whether_the_old_address_hangs_refuses_or_accepts() {
    for host in ["hangs.test", "refuses.test", "accepts.test"] {
        let test = &MockHost::with_cached_addresses(host, &[OLD_IP]).await;
        let handshake = |stream| async move {
            if peer_ip(&stream) == NEW_IP {
                return Ok(stream);
            }
            test.complete_lookup(&[NEW_IP]);
            test.name.wait_for_lookup().await;
            match host {
                "hangs.test" => pending().await,
                "refuses.test" => Err(ConnectFault::Certificate("another server".to_owned())),
                _ => Ok(stream),
            }
        };
        assert_eq!(peer_ip(&dial(host, test.port, DEFAULT_TIMEOUT, handshake).await.unwrap().0), NEW_IP, "{host}");
    }
}

#[tokio::test]
async fn an_unresponsive_address_is_tried_last_after_another_address_connects() {
    let test = MockHost::with_cached_addresses("two.test", &[OLD_IP, NEW_IP]).await;
    let handshake = |stream| async move { if peer_ip(&stream) == NEW_IP { Ok(()) } else { pending().await } };
    dial("two.test", test.port, DEFAULT_TIMEOUT, handshake).await.unwrap();
    assert_eq!(test.candidate_order(), [NEW_IP, OLD_IP]);
}

#[tokio::test]
async fn ipv6_and_ipv4_addresses_are_tried_alternately() {
    let test = MockHost::with_cached_addresses("families.test", &["::1", "::2", "::3", OLD_IP, NEW_IP]).await;
    assert_eq!(test.candidate_order(), ["::1", OLD_IP, "::2", NEW_IP, "::3"]);
}

#[tokio::test]
async fn a_connection_to_a_cached_address_is_outdated_when_the_dns_record_changes() {
    let test = MockHost::with_cached_addresses("moves.test", &[OLD_IP]).await;
    let address = format!("http://moves.test:{}", test.port);
    let dialler = Dialler::new(&address, None, DEFAULT_TIMEOUT);
    assert!(dialler.clone().connect(address.parse().unwrap()).await.is_ok() && !dialler.is_address_outdated());
    test.complete_lookup(&[NEW_IP]);
    test.name.wait_for_lookup().await;
    assert!(dialler.is_address_outdated());
}

#[tokio::test]
async fn a_connection_made_while_lookups_fail_is_outdated_when_the_name_resolves_to_a_new_address() {
    let test = MockHost::with_cached_addresses("returns.test", &[OLD_IP]).await;
    // Simulate a stopped container, whose host name resolves to no address.
    test.complete_lookup(&[]);
    test.name.wait_for_lookup().await;
    let address = format!("http://returns.test:{}", test.port);
    let dialler = Dialler::new(&address, None, DEFAULT_TIMEOUT);
    assert!(dialler.clone().connect(address.parse().unwrap()).await.is_ok() && !dialler.is_address_outdated());
    // Connecting may have started another DNS lookup, so supply an empty result before the new address.
    test.complete_lookup(&[]);
    test.complete_lookup(&[NEW_IP]);
    let outdated = async {
        while !dialler.is_address_outdated() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(120), outdated).await.expect("the lookup is repeated");
}

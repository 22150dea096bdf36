use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use seams::{Address, BoxFuture, CallError, Clock, Duplex, Method, Service, tasks};
use tokio::time::sleep;
use validator::message::AnnouncementFault;
use validator::{AnnounceStatus, Announcer, PoolOptions, ValidatorPool, ValidatorState};

use crate::support::{
    MemoryNetwork, address, announce, identity, key, network, options, party, pool_with, validator_set,
};

/// A test node that forwards announcements to its pool, as a real node does.
struct PoolNode(ValidatorPool);

impl Service for PoolNode {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        assert_eq!(method, Method::AnnounceValidator);
        let response = self.0.handle_announcement(&body).map(|it| it.encode()).map_err(CallError::from);
        async { response }.boxed()
    }

    fn accept(&self, _method: Method, _duplex: Duplex) {}
}

#[derive(Debug, Default)]
struct TickingClock(AtomicU64);

impl Clock for TickingClock {
    fn unix_millis(&self) -> u64 {
        self.0.fetch_add(1, Ordering::Relaxed)
    }
}

fn announcer(network: &Arc<MemoryNetwork>, nodes: &[Address]) -> Announcer {
    Announcer {
        identity: identity(),
        key: key(1),
        address: address(1),
        nodes: nodes.to_vec(),
        transport: network.clone(),
        clock: Arc::new(TickingClock::default()),
        announce_status: AnnounceStatus::for_nodes(nodes),
    }
}

#[tokio::test(start_paused = true)]
async fn a_validator_stays_in_the_pool_only_while_it_announces_itself() {
    let network = network(&[1]);
    let pool = pool_with(PoolOptions::default(), &network);
    pool.update_validator_set(&validator_set(1, 1, &[1]));
    let (node, hanging) = (Address::new("node-0:1"), Address::new("node-1:1"));
    network.register(&node, Arc::new(PoolNode(pool.clone())));
    network.register(&hanging, Arc::new(PoolNode(pool.clone())));
    network.update_endpoint(&hanging, |endpoint| endpoint.is_unresponsive = true);
    let announcer = announcer(&network, &[hanging, node.clone()]);
    let announce_status = announcer.announce_status.clone();
    assert_eq!(announce_status.check_accepted_by_any_node(), Err("node-0:1: has not responded yet".to_owned()));
    assert_eq!(
        AnnounceStatus::for_nodes(&[]).check_accepted_by_any_node(),
        Ok(()),
        "the nodes are configured with the validator's address"
    );
    let announcing = tasks::spawn(announcer.run());
    sleep(Duration::from_secs(60)).await;
    assert_eq!(announce_status.check_accepted_by_any_node(), Ok(()));
    let status = pool.status();
    assert_eq!(status.len(), 1);
    assert_eq!(status[0].key, Some(party(1)));
    assert_eq!(status[0].address, address(1));
    assert_eq!(status[0].state, ValidatorState::Healthy);
    assert!(
        (30..=31).contains(&network.call_count(&node)),
        "{} announcements in 60 s",
        network.call_count(&node)
    );
    announcing.abort();
    sleep(Duration::from_secs(11)).await;
    assert_eq!(pool.status(), []);
}

#[tokio::test(start_paused = true)]
async fn a_validator_with_an_unconfigured_key_reports_how_to_add_it() {
    let network = network(&[1]);
    let pool = pool_with(PoolOptions::default(), &network);
    pool.update_validator_set(&validator_set(1, 1, &[2]));
    let node = Address::new("node-0:1");
    network.register(&node, Arc::new(PoolNode(pool.clone())));
    let announcer = announcer(&network, &[node]);
    let announce_status = announcer.announce_status.clone();
    let _announcing = tasks::spawn(announcer.run());
    sleep(Duration::from_secs(3)).await;
    let reason = announce_status.check_accepted_by_any_node().unwrap_err();
    assert!(
        reason.starts_with("node-0:1: ") && reason.ends_with(&format!("seriatim admin add-validator {}", party(1))),
        "{reason}"
    );
    pool.update_validator_set(&validator_set(2, 1, &[1, 2]));
    sleep(Duration::from_secs(3)).await;
    assert_eq!(announce_status.check_accepted_by_any_node(), Ok(()));
}

#[tokio::test(start_paused = true)]
async fn a_replayed_announcement_does_not_restore_a_validators_old_address() {
    let pool = pool_with(PoolOptions::default(), &network(&[]));
    let announce_at = |address: &Address, unix_ms| {
        let text = validator::message::Announcement::new(&identity(), address, unix_ms, &key(1)).encode();
        pool.handle_announcement(&text)
    };
    let (old_address, new_address) = (address(1), Address::new("new:1"));
    announce_at(&old_address, 1_000).unwrap();
    for second in 1..=6 {
        sleep(Duration::from_secs(2)).await;
        announce_at(&new_address, 1_000 + 2_000 * second).unwrap();
    }
    // replay an announcement from before the validator moved
    assert!(matches!(announce_at(&old_address, 1_000), Err(AnnouncementFault::Stale(_))));
    assert_eq!(pool.status().iter().map(|status| &status.address).collect::<Vec<_>>(), [&new_address]);
    announce_at(&old_address, 14_000).unwrap();
    assert_eq!(pool.status().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn the_instances_of_one_validator_are_limited() {
    let pool = pool_with(options(), &network(&[]));
    pool.update_validator_set(&validator_set(1, 1, &[1]));
    let announce_at = |number: usize| {
        let address = Address::new(format!("instance-{number}:1"));
        let text = validator::message::Announcement::new(&identity(), &address, 1, &key(1)).encode();
        pool.handle_announcement(&text)
    };
    (0..256).for_each(|number| assert!(announce_at(number).unwrap().is_in_validator_set));
    assert!(matches!(announce_at(256), Err(AnnouncementFault::TooManyInstances(_))));
    announce_at(0).unwrap();
    assert_eq!(pool.status().len(), 256);
}

#[tokio::test(start_paused = true)]
async fn the_number_of_unknown_keys_is_limited() {
    let pool = pool_with(options(), &network(&[]));
    pool.update_validator_set(&validator_set(1, 1, &[250]));
    for number in 0..64 {
        announce(&pool, number, 1);
    }
    let unknown_key_announcement =
        validator::message::Announcement::new(&identity(), &address(90), 1, &key(90)).encode();
    assert!(pool.handle_announcement(&unknown_key_announcement).is_err());
    // At the limit on unknown keys, the pool still accepts announcements from members of the validator set, and from
    // keys that it already tracks.
    announce(&pool, 250, 1);
    announce(&pool, 3, 2);
    assert_eq!(pool.status().len(), 65);
    assert_eq!(pool.status().iter().filter(|status| status.state == ValidatorState::UnknownKey).count(), 64);
}

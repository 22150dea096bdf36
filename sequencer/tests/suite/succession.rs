//! Tests that a restored cluster continues the old cluster's log from only a backup of its state.

use std::collections::BTreeSet;
use std::time::Duration;

use crate::support::log::{LogDisk, MemoryLog};
use crate::support::machine::{MachineDisk, ToyMachine};
use crate::support::{ToyCluster, address, eventually, simulate};
use sequencer::{AppliedPosition, BootstrapFault, Machine, bootstrap_after_restore};

/// Backs up node 1: returns a disk with a snapshot of its state, and the applied position of that snapshot.
fn back_up_first_node(cluster: &ToyCluster) -> (MachineDisk, AppliedPosition) {
    let machine = &cluster.nodes[&1].machine;
    machine.snapshot().unwrap();
    let (_, disk) = cluster.disks[&1].clone();
    let restored = ToyMachine::open(&disk).applied_position().unwrap().unwrap();
    (disk, restored)
}

#[test]
fn a_restored_cluster_continues_the_old_log_and_accepts_members() {
    for seed in 0..10 {
        simulate(seed, async {
            let mut cluster = ToyCluster::new(seed, 3).await;
            for number in 0..50 {
                cluster.write(&format!("old {number}")).await;
            }
            cluster.wait_for_agreement().await;
            let (machine_disk, restored) = back_up_first_node(&cluster);
            for id in 1..=3 {
                cluster.crash(id);
            }
            let log_disk = LogDisk::default();
            let log = MemoryLog::open(&log_disk, Duration::from_millis(1));
            let bootstrapped = bootstrap_after_restore(&*log, &restored, 4, address(4)).await.unwrap();
            drop(log);
            ToyMachine::open(&machine_disk).set_applied(bootstrapped.clone());
            assert_eq!(
                (bootstrapped.last_entry.index, bootstrapped.last_entry.node),
                (restored.last_entry.index + 1, 4)
            );
            assert!(bootstrapped.last_entry.term > restored.last_entry.term);
            cluster.disks.insert(4, (log_disk, machine_disk));

            cluster.start(4).await;
            assert_eq!(cluster.leader().await, 4);
            assert!(cluster.status(4).term > bootstrapped.last_entry.term);
            let members = cluster.status(4).members;
            assert_eq!((members.voters.len(), members.learners.len(), members.is_committed), (1, 0, true));
            let first = cluster.write("new 0").await;
            assert!(first.id.index > bootstrapped.last_entry.index && first.id.node == 4);

            // node 4 restarts while it is the only member
            cluster.crash(4);
            cluster.start(4).await;
            assert_eq!(cluster.leader().await, 4);
            cluster.write("new 1").await;

            for id in [5, 6] {
                cluster.start(id).await;
                cluster.node(4).add_learner(id, address(id)).await.unwrap();
                eventually("the learner to catch up", || {
                    cluster.status(id).last_applied == cluster.status(4).last_applied
                })
                .await;
                eventually("the leader to see it", || {
                    cluster.status(4).match_index_by_node[&id] == cluster.status(4).last_log_index
                })
                .await;
                cluster.node(4).promote(id).await.unwrap();
                assert_eq!(cluster.nodes[&id].machine.restore_count(), 1, "there is nothing else that it could get");
            }
            cluster.write("new 2").await;
            let entries = cluster.wait_for_agreement().await;
            assert_eq!((entries.len(), entries[49].as_str(), entries[52].as_str()), (53, "old 49", "new 2"));
            let ids = cluster.nodes[&6].machine.content().entries;
            let distinct: BTreeSet<_> = ids.iter().map(|(id, _)| *id).collect();
            assert_eq!(distinct.len(), 53);

            // the cluster survives the loss of its first node
            cluster.crash(4);
            cluster.leader_among(&[5, 6]).await;
            cluster.write("new 3").await;
            assert_eq!(cluster.wait_for_agreement().await.len(), 54);
        });
    }
}

#[test]
fn bootstrapping_refuses_a_used_node_id_or_log() {
    simulate(1, async {
        let mut cluster = ToyCluster::new(1, 3).await;
        cluster.write("old").await;
        cluster.wait_for_agreement().await;
        let (_, restored) = back_up_first_node(&cluster);
        let disk = LogDisk::default();
        let log = MemoryLog::open(&disk, Duration::from_millis(1));
        for used in 1..=3 {
            let refused = bootstrap_after_restore(&*log, &restored, used, address(used)).await;
            assert!(matches!(refused, Err(BootstrapFault::NodeIdAlreadyUsed(number)) if number == used), "{refused:?}");
        }
        let garbled = AppliedPosition { membership: bytes::Bytes::from_static(b"garbled"), ..restored.clone() };
        let refused = bootstrap_after_restore(&*log, &garbled, 4, address(4)).await;
        assert!(matches!(refused, Err(BootstrapFault::MembershipUnreadable)), "{refused:?}");
        bootstrap_after_restore(&*log, &restored, 4, address(4)).await.unwrap();
        let again = bootstrap_after_restore(&*log, &restored, 5, address(5)).await;
        assert!(matches!(again, Err(BootstrapFault::LogNotEmpty)), "{again:?}");
        cluster.crash(1);
    });
}

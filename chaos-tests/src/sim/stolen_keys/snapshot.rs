//! The attacker offers a forged snapshot, with a state that the log does not produce.

use std::time::Duration;

use ledger::entry::{CertifiedBundle, LogEntry, LogPayload};
use ledger::parallel::Serial;
use ledger::{LogTime, TransactionId};
use node::replica::Replica;
use seams::Clock as _;
use tokio::time::{Instant, sleep};

use super::{Attacker, COMPROMISED_NODE_ID};
use crate::check::Property;
use crate::sim::clock::NodeClock;
use crate::sim::unknown_peer::{passing_statement, single_transaction_bundle};

/// The size in bytes of each no-op entry that the attacker appends to force log compaction.
const FILLER_BYTES: usize = 8 * 1024;
const FILLER_PAUSE: Duration = Duration::from_millis(20);
/// How long to watch whether the victim node installs the forged snapshot. This exceeds the time to send and install a
/// snapshot.
const WATCH_DURATION: Duration = Duration::from_secs(3);
const WATCH_POLL_INTERVAL: Duration = Duration::from_millis(5);

impl Attacker {
    /// Sends a forged snapshot from the compromised leader to a lagging member, and checks that the member does not
    /// install it.
    pub(super) async fn send_forged_snapshot(&self, leader: Replica) -> Option<()> {
        let victim = self.cluster.nodes().into_iter().rfind(|id| *id != COMPROMISED_NODE_ID)?;
        self.cluster.crash(victim);
        let victim_log_end = leader.sequencer().status().last_log_index;
        while leader.sequencer().status().purged_index <= victim_log_end {
            self.append_filler(&leader).await?;
            sleep(FILLER_PAUSE).await;
        }
        // The remaining steps must be quick, because the other nodes soon detect that this node's heads differ.
        self.cluster.observations().ignore_node(COMPROMISED_NODE_ID);
        self.cluster.mark_diverged(COMPROMISED_NODE_ID);
        let forged = self.forge_state(&leader)?;
        self.append_filler(&leader).await?;
        leader.sequencer().trigger_snapshot().await.ok()?;
        self.cluster.start(victim).await;
        let (_, replica) = self.cluster.replica(victim)?;
        self.world.tally("a leader offers a forged snapshot");
        self.world.count_checks(Property::Authority, 1);
        let deadline = Instant::now() + WATCH_DURATION;
        while Instant::now() < deadline {
            if matches!(replica.state().transaction_batch_and_index(&forged), Ok(Some(_))) {
                let message = format!("node {victim} has installed a forged snapshot, in which {forged} happened");
                self.world.record_violation(Property::Authority, message);
                return None;
            }
            sleep(WATCH_POLL_INTERVAL).await;
        }
        Some(())
    }

    /// Inserts a forged transaction into the compromised node's state. To simulate an attacker writing the rows
    /// directly, this applies the transaction locally with genuine certificates, which never leave the node.
    fn forge_state(&self, leader: &Replica) -> Option<TransactionId> {
        let (state, forged) = (leader.state(), self.with_forged_signatures(&self.market.issue()));
        let head = state.head();
        let (bundle, digest) = single_transaction_bundle(&forged, head.size)?;
        let certifiers = self.cluster.certifying_keys(&state.configuration().validators);
        let certificates = certifiers.iter().map(|key| passing_statement(digest, head.epoch).certify(key)).collect();
        let log_time = head.log_time.max(LogTime::from_unix_millis(NodeClock::exact(&self.world).unix_millis()));
        let entry = LogEntry { log_time, payload: LogPayload::Bundle(CertifiedBundle { bundle, certificates }) };
        state.apply(&Serial, 0, Some(&entry.encode()), state.applied_raft_position()?).ok()?;
        state.transaction_batch_and_index(&forged.id()).ok()?.map(|_| forged.id())
    }

    /// Appends a log entry that has no effect.
    async fn append_filler(&self, leader: &Replica) -> Option<()> {
        let filler = LogEntry { log_time: LogTime::ZERO, payload: LogPayload::Attest(vec![0; FILLER_BYTES]) }.encode();
        let leader = leader.clone();
        let propose = async move { leader.sequencer().propose(filler.into(), Instant::now() + WATCH_DURATION).await };
        self.cluster.replica(COMPROMISED_NODE_ID)?.0.spawn(propose).await.ok()?.ok().map(drop)
    }
}

//! A thief with stolen keys and their certificates, who tries all that they allow.
//!
//! With one key of a ledger that has governors, nothing may come of it: the model of the ledger would see a false signature, and
//! that of the governors an unsigned change. A stolen validator also certifies all that it is asked, a stolen prover signs lies
//! ([`super::liars`]), and a stolen node spoils the signatures that it serves to provers.

mod bundles;
mod changes;
mod members;
mod snapshot;

use std::ops::RangeInclusive;
use std::time::Duration;

use clap::ValueEnum;
use futures::FutureExt as _;
use ledger::signature::SigningKey;
use node::gateway::ForwardRequest;
use node::replica::Replica;
use seams::Address;
use sequencer::NodeId;
use tokio::time::{sleep, timeout};

use crate::check::Property;
use crate::dice::Dice;
use crate::sim::cluster::SimCluster;
use crate::sim::intruder::Intruder;
use crate::sim::network::SimNetwork;
use crate::sim::world::Simulation;
use crate::workload::WorkloadMarket;

/// The node whose key is stolen first.
pub(super) const STOLEN_NODE: NodeId = 1;
/// Time between two attempts, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 10..=200;
/// How long the last attempts may take, when no fault is active.
const LAST_TIMEOUT: Duration = Duration::from_secs(60);

/// Whose key a thief has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StolenKey {
    /// A node's key and certificate: it certifies, administers, and may lead.
    Node,
    /// A validator's key and certificate.
    Validator,
    /// A prover's key and certificate.
    Prover,
    /// An operator's certificate.
    Operator,
    /// A governor's key.
    Governor,
}

impl StolenKey {
    /// The keys as the command line takes them.
    pub(super) fn list(keys: &[Self]) -> String {
        keys.iter().map(|key| format!("{key:?}").to_lowercase()).collect::<Vec<_>>().join(",")
    }

    /// Whether its certificate opens the administration.
    pub(super) const fn administers(self) -> bool {
        matches!(self, Self::Node | Self::Operator)
    }
}

/// The thief. Clones are the same thief.
#[derive(Debug, Clone)]
pub(super) struct Thief {
    world: Simulation,
    dice: Dice,
    network: SimNetwork,
    cluster: SimCluster,
    market: WorkloadMarket,
    address: Address,
    /// A key that it has made itself.
    own: SigningKey,
    /// That key, and the stolen ones.
    keys: Vec<SigningKey>,
}

impl Thief {
    /// The thief of a cluster, if it has one.
    pub(super) fn new(
        world: &Simulation,
        network: &SimNetwork,
        cluster: &SimCluster,
        market: &WorkloadMarket,
    ) -> Option<Self> {
        cluster.stolen().first()?;
        let dice = world.branch();
        let own = SigningKey::from_seed(dice.key_seed());
        let count = |kind| cluster.stolen().iter().filter(|key| **key == kind).count();
        let nodes = cluster.machines().into_iter().map(|id| cluster.node_key(id).clone());
        let provers = cluster.provers().iter().rev().map(|prover| prover.key.clone());
        let governors = cluster.governors().into_iter().flat_map(|governors| governors.keys.clone());
        let keys = std::iter::once(own.clone())
            .chain(nodes.take(count(StolenKey::Node)))
            .chain(cluster.validator_keys().into_iter().take(count(StolenKey::Validator)))
            .chain(provers.take(count(StolenKey::Prover)))
            .chain(governors.take(count(StolenKey::Governor)))
            .collect();
        let (world, network, cluster, market) = (world.clone(), network.clone(), cluster.clone(), market.clone());
        Some(Self { world, dice, network, cluster, market, address: Address::new("thief:7000"), own, keys })
    }

    /// Tries one thing after another until this virtual time. Where governors are to be appointed, it begins then.
    pub(super) async fn run(self, until: Duration) {
        while self.world.now() < until {
            sleep(Duration::from_millis(self.dice.between(PAUSE_MILLIS))).await;
            if self.cluster.governors().is_some() && !self.cluster.has_governors() {
                continue;
            }
            let attempt = match self.dice.between(0..=7) {
                0 if self.has(StolenKey::Node) => self.order_unsigned_change().boxed(),
                1 if self.administers() => self.administer().boxed(),
                2 if self.administers() && self.cluster.has_governors() => self.change_members().boxed(),
                3 | 4 if self.cluster.has_governors() => self.forge_change().boxed(),
                5 if self.cluster.has_governors() => self.replay_change().boxed(),
                _ => self.forge_bundle().boxed(),
            };
            attempt.await;
        }
    }

    /// What it tries when the ledger is checked and at rest, because the cluster may not outlive it.
    pub(super) async fn last_attempts(self) {
        if !self.administers() || !self.cluster.has_governors() || !self.world.findings().violations().is_empty() {
            return;
        }
        let attempts = async {
            self.overtake_withdrawal().boxed().await;
            self.has(StolenKey::Node).then_some(())?;
            let leader = self.lead().await?;
            if self.dice.chance(500) {
                self.order_unsigned_members(leader).boxed().await
            } else {
                self.send_forged_snapshot(leader).boxed().await
            }
        };
        if timeout(LAST_TIMEOUT, attempts).await.is_err() {
            self.world.violation(Property::Recovery, "the members cannot be changed after the last fault");
        }
    }

    fn has(&self, key: StolenKey) -> bool {
        self.cluster.stolen().contains(&key)
    }

    fn administers(&self) -> bool {
        self.cluster.stolen().iter().any(|key| key.administers())
    }

    /// A node that believes to lead.
    fn some_leader(&self) -> Option<Replica> {
        self.cluster.replica(*self.dice.pick(&self.cluster.leaders())?).map(|(_, replica)| replica)
    }

    /// Sends a request to a leader as a node would. `Some` if it is in the order.
    async fn forward(&self, leader: NodeId, request: ForwardRequest) -> Option<()> {
        let Self { world, network, cluster, address, .. } = self.clone();
        Intruder { world, network, cluster, address }.forward(leader, &request).await.then_some(())
    }
}

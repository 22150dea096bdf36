//! A simulated attacker that tries every action that its stolen keys and certificates allow.
//!
//! On a governed ledger, a single stolen key must achieve nothing. Otherwise the ledger model would detect an invalid
//! signature, or the governance model an unsigned change. In addition, a compromised validator certifies everything, a
//! compromised prover signs false attestations ([`super::byzantine`]), and a compromised node corrupts the signatures
//! that it serves to provers.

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
use crate::rng::SeededRng;
use crate::sim::cluster::SimCluster;
use crate::sim::network::SimNetwork;
use crate::sim::unknown_peer::Intruder;
use crate::sim::world::Simulation;
use crate::workload::WorkloadMarket;

/// The node whose key is stolen first.
pub(super) const STOLEN_NODE: NodeId = 1;
/// Time between two attempts, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 10..=200;
/// How long the last attempts may take, when no fault is active.
const FINAL_ATTEMPTS_TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of key that an attacker has stolen.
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
    /// Formats `keys` as the value of `--steal`.
    pub(super) fn list(keys: &[Self]) -> String {
        keys.iter().map(|key| format!("{key:?}").to_lowercase()).collect::<Vec<_>>().join(",")
    }

    /// Whether the stolen certificate grants access to the administration API.
    pub(super) const fn administers(self) -> bool {
        matches!(self, Self::Node | Self::Operator)
    }
}

/// A simulated attacker with stolen keys. Clones act as the same attacker.
#[derive(Debug, Clone)]
pub(super) struct Attacker {
    world: Simulation,
    dice: SeededRng,
    network: SimNetwork,
    cluster: SimCluster,
    market: WorkloadMarket,
    address: Address,
    /// A key that the attacker generated itself.
    own: SigningKey,
    /// The attacker's own key, followed by the stolen keys.
    keys: Vec<SigningKey>,
}

impl Attacker {
    /// Creates the attacker, or returns `None` if no key of the cluster is stolen.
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

    /// Makes random attempts until the virtual time `until`. If governors are to be appointed, the attempts start after
    /// the appointment.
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

    /// Makes the attempts that may stop the cluster. They run last, after the idle ledger has been checked.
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
        if timeout(FINAL_ATTEMPTS_TIMEOUT, attempts).await.is_err() {
            self.world.violation(Property::Recovery, "the members cannot be changed after the last fault");
        }
    }

    fn has(&self, key: StolenKey) -> bool {
        self.cluster.stolen().contains(&key)
    }

    fn administers(&self) -> bool {
        self.cluster.stolen().iter().any(|key| key.administers())
    }

    /// Picks a random node that considers itself the leader.
    fn some_leader(&self) -> Option<Replica> {
        self.cluster.replica(*self.dice.pick(&self.cluster.leaders())?).map(|(_, replica)| replica)
    }

    /// Forwards a request to `leader` as a node would. Returns `Some` if the request is in the log.
    async fn forward(&self, leader: NodeId, request: ForwardRequest) -> Option<()> {
        let Self { world, network, cluster, address, .. } = self.clone();
        Intruder { world, network, cluster, address }.forward(leader, &request).await.then_some(())
    }
}

//! A simulated attacker that tries every action that its stolen keys and certificates allow.
//!
//! On a governed ledger, an attacker with one stolen key must not be able to commit a forged transaction or an unsigned
//! settings change. The ledger model and the governance model check this. In addition, a compromised validator
//! certifies everything, a compromised prover signs false attestations ([`super::byzantine`]), and a compromised node
//! corrupts the signatures that it serves to provers.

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

/// The id of the node that the attacker controls when it has stolen a node key.
pub(super) const COMPROMISED_NODE_ID: NodeId = 1;
/// The range of pauses between two of the attacker's attempts, in milliseconds.
const PAUSE_MILLIS: RangeInclusive<u64> = 10..=200;
/// The timeout for the attacker's final attempts, which run after all faults have ended.
const FINAL_ATTEMPTS_TIMEOUT: Duration = Duration::from_secs(60);

/// The kind of key that an attacker has stolen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum StolenKey {
    /// A node's key and certificate, which can certify bundles, administer the cluster and act as the leader.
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
    pub(super) fn format_list(keys: &[Self]) -> String {
        keys.iter().map(|key| format!("{key:?}").to_lowercase()).collect::<Vec<_>>().join(",")
    }

    /// Whether the stolen certificate grants access to the administration API.
    pub(super) const fn can_administer(self) -> bool {
        matches!(self, Self::Node | Self::Operator)
    }
}

/// A simulated attacker with stolen keys. Clones act as the same attacker.
#[derive(Debug, Clone)]
pub(super) struct Attacker {
    world: Simulation,
    rng: SeededRng,
    network: SimNetwork,
    cluster: SimCluster,
    market: WorkloadMarket,
    address: Address,
    /// A key that the attacker generated itself.
    own_key: SigningKey,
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
        cluster.stolen_keys().first()?;
        let rng = world.fork();
        let own_key = SigningKey::from_seed(rng.key_seed());
        let count = |kind| cluster.stolen_keys().iter().filter(|key| **key == kind).count();
        let nodes = cluster.all_nodes().into_iter().map(|id| cluster.node_key(id).clone());
        let provers = cluster.provers().iter().rev().map(|prover| prover.key.clone());
        let governors = cluster.governors().into_iter().flat_map(|governors| governors.keys.clone());
        let keys = std::iter::once(own_key.clone())
            .chain(nodes.take(count(StolenKey::Node)))
            .chain(cluster.validator_keys().into_iter().take(count(StolenKey::Validator)))
            .chain(provers.take(count(StolenKey::Prover)))
            .chain(governors.take(count(StolenKey::Governor)))
            .collect();
        let (world, network, cluster, market) = (world.clone(), network.clone(), cluster.clone(), market.clone());
        Some(Self { world, rng, network, cluster, market, address: Address::new("attacker:7000"), own_key, keys })
    }

    /// Makes random attempts until the virtual time `until`. If governors are to be appointed, the attempts start after
    /// the appointment.
    pub(super) async fn run(self, until: Duration) {
        while self.world.now() < until {
            sleep(Duration::from_millis(self.rng.between(PAUSE_MILLIS))).await;
            if self.cluster.governors().is_some() && !self.cluster.has_governors() {
                continue;
            }
            let attempt = match self.rng.between(0..=7) {
                0 if self.has_stolen(StolenKey::Node) => self.sequence_unsigned_change().boxed(),
                1 if self.can_administer() => self.request_unsigned_change().boxed(),
                2 if self.can_administer() && self.cluster.has_governors() => self.change_members().boxed(),
                3 | 4 if self.cluster.has_governors() => self.forge_change().boxed(),
                5 if self.cluster.has_governors() => self.replay_change().boxed(),
                _ => self.forge_bundle().boxed(),
            };
            attempt.await;
        }
    }

    /// Makes the attempts that may stop the cluster. They run last, after the idle ledger has been checked.
    pub(super) async fn run_final_attempts(self) {
        if !self.can_administer() || !self.cluster.has_governors() || !self.world.findings().violations().is_empty() {
            return;
        }
        let attempts = async {
            self.promote_during_withdrawal().boxed().await;
            self.has_stolen(StolenKey::Node).then_some(())?;
            let leader = self.take_leadership().await?;
            if self.rng.chance(500) {
                self.sequence_unsigned_membership(leader).boxed().await
            } else {
                self.send_forged_snapshot(leader).boxed().await
            }
        };
        if timeout(FINAL_ATTEMPTS_TIMEOUT, attempts).await.is_err() {
            self.world.record_violation(Property::Recovery, "the members cannot be changed after the last fault");
        }
    }

    fn has_stolen(&self, key: StolenKey) -> bool {
        self.cluster.stolen_keys().contains(&key)
    }

    fn can_administer(&self) -> bool {
        self.cluster.stolen_keys().iter().any(|key| key.can_administer())
    }

    /// Picks a random node that considers itself the leader.
    fn random_leader(&self) -> Option<Replica> {
        self.cluster.replica(*self.rng.pick(&self.cluster.leaders())?).map(|(_, replica)| replica)
    }

    /// Forwards a request to `leader` as a node would. Returns `Some` if the request is in the log.
    async fn forward(&self, leader: NodeId, request: ForwardRequest) -> Option<()> {
        let Self { world, network, cluster, address, .. } = self.clone();
        Intruder { world, network, cluster, address }.forward(leader, &request).await.then_some(())
    }
}

//! A simulated cluster, of three nodes by default, for tests that inject faults explicitly instead of at random.

use std::sync::Arc;
use std::time::Duration;

use chaos_tests::sim::cluster::{ClusterOptions, SimCluster};
use chaos_tests::sim::network::SimNetwork;
use chaos_tests::sim::observations::Observations;
use chaos_tests::sim::recorder::Recorder;
use chaos_tests::sim::world::Simulation;
use ledger::protocol::Protocol;

pub(crate) struct ClusterFixture {
    pub(crate) simulation: Simulation,
    pub(crate) network: SimNetwork,
    pub(crate) history: Recorder,
    pub(crate) cluster: SimCluster,
}

impl ClusterFixture {
    pub(crate) async fn bootstrap(seed: u64, first_election_grace: Duration) -> Self {
        Self::bootstrap_with(seed, |options| options.first_election_grace = first_election_grace).await
    }

    pub(crate) async fn bootstrap_with(seed: u64, adjust: impl FnOnce(&mut ClusterOptions)) -> Self {
        let world = Simulation::new(seed, false);
        let network = SimNetwork::new(&world);
        let history = Recorder::new(&world, &Arc::default());
        let observations = Observations::new(&world, &history);
        let mut options = ClusterOptions {
            nodes: 3,
            validators: 0,
            clock_skew: Duration::ZERO,
            log_bytes_max: 1024 * 1024,
            flush_size: state::FlushThresholds::default(),
            heartbeat: Duration::from_millis(50),
            rtt_max: None,
            preferred_leaders: Vec::new(),
            first_election_grace: Duration::ZERO,
            bundles_in_flight_max: 4,
            validator_speeds: None,
            provers: Vec::new(),
            keep_history_ms: None,
            protocol: Protocol::NEWEST,
            byzantine_validator: None,
            certificates_required: 1,
            governor_appointment: None,
            stolen_keys: Vec::new(),
            bug: None,
        };
        adjust(&mut options);
        let cluster = SimCluster::new(&world, &network, &observations, options);
        cluster.bootstrap().await;
        Self { simulation: world, network, history, cluster }
    }
}

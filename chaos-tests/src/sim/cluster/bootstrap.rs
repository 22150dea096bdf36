//! Starts a simulated cluster for the first time, and applies its initial configuration.

use std::time::Duration;

use ledger::Party;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use node::replica::Replica;
use tokio::time::{Instant, sleep};

use super::SimCluster;
use crate::check::Property;

/// The time limit for bootstrapping the cluster. No faults are injected during that time.
const BOOTSTRAP_TIMEOUT: Duration = Duration::from_secs(30);

impl SimCluster {
    /// Starts everything for the first time, and waits until all nodes, validators and provers are registered.
    pub async fn bootstrap(&self) {
        for id in self.nodes() {
            self.start(id).await;
        }
        (0..self.0.validators.len()).for_each(|number| self.start_validator(number));
        let members = self.nodes().into_iter().map(|id| (id, self.address(id))).collect();
        let Some((group, replica)) = self.replica(1) else { return };
        let founder = replica.clone();
        let initialize_result = group.spawn(async move { founder.initialize(members).await }).await;
        if !matches!(initialize_result, Ok(Ok(()))) {
            self.0
                .world
                .record_violation(Property::Recovery, format!("the cluster cannot be founded: {initialize_result:?}"));
            return;
        }
        let deadline = Instant::now() + BOOTSTRAP_TIMEOUT;
        let changes = self.initial_configuration_changes();
        if !changes.is_empty() {
            let configure = async move {
                for change in changes {
                    replica.configure(change, deadline).await?;
                }
                Ok::<(), node::gateway::ConfigureFault>(())
            };
            let configure_result = group.spawn(configure).await;
            if !matches!(configure_result, Ok(Ok(()))) {
                self.0.world.record_violation(
                    Property::Recovery,
                    format!("validators and provers cannot be added: {configure_result:?}"),
                );
            }
        }
        let founders = self.nodes().len();
        let has_all_registrations = |replica: &Replica| {
            let registered = replica.state().disk_registry().map_or(0, |registry| registry.disks_by_node.len());
            replica.state().configuration().nodes.len() == founders
                && (registered == founders || self.0.options.protocol < Protocol::REGISTRY)
        };
        while !self.replicas().iter().all(|(_, replica)| has_all_registrations(replica)) {
            if Instant::now() > deadline {
                return self.0.world.record_violation(Property::Recovery, "the nodes do not register");
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    fn initial_configuration_changes(&self) -> Vec<ConfigurationChange> {
        let mut changes = Vec::new();
        let validators: Vec<Party> = self.0.validators.iter().map(|validator| validator.key.party()).collect();
        if !validators.is_empty() {
            changes.push(ConfigurationChange::AddValidators(validators));
        }
        if self.0.options.certificates_required > 1 {
            changes.push(ConfigurationChange::RequireCertificates(self.0.options.certificates_required));
        }
        let provers: Vec<Party> = self.provers().iter().map(|prover| prover.key.party()).collect();
        if !provers.is_empty() {
            changes.push(ConfigurationChange::AddProvers(provers));
        }
        if self.0.options.keep_history_ms.is_some() {
            changes.push(ConfigurationChange::KeepHistory(self.0.options.keep_history_ms));
        }
        let versions = std::iter::successors(Protocol::FIRST.next(), |version| version.next());
        let raised = versions.take_while(|version| *version <= self.0.options.protocol);
        changes.extend(raised.map(ConfigurationChange::RaiseProtocol));
        changes
    }
}

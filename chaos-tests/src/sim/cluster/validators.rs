//! The validators of a simulated cluster, which can crash, respond late or be Byzantine.

use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use ledger::certificate::ValidatorSet;
use ledger::signature::SigningKey;
use ledger::{Limits, Party};
use seams::{Address, Inline, TaskGroup};
use validator::{AnnounceStatus, Announcer, ServiceOptions, ValidatorService};

use super::SimCluster;
use crate::sim::byzantine::{ByzantineValidator, ByzantineValidatorService};
use crate::sim::delay::DelayedService;
use crate::sim::world::TraceEvent;

/// Index of the Byzantine validator, if the run has one.
const BYZANTINE_VALIDATOR: usize = 0;
/// Index of a validator that is always honest.
const HONEST_VALIDATOR: usize = 1;

impl SimCluster {
    /// Returns the number of standalone validators, which excludes the nodes.
    pub fn validator_count(&self) -> usize {
        self.0.validators.len()
    }

    /// The public key of a validator.
    #[must_use]
    pub fn validator_key(&self, index: usize) -> Option<Party> {
        self.0.validators.get(index).map(|machine| machine.key.party())
    }

    /// Returns the signing keys of the standalone validators (excluding the nodes), in index order.
    pub(in crate::sim) fn validator_keys(&self) -> Vec<SigningKey> {
        self.0.validators.iter().map(|machine| machine.key.clone()).collect()
    }

    /// Returns the signing keys of just enough members of `set` to certify a bundle.
    pub(in crate::sim) fn certifying_keys(&self, set: &ValidatorSet) -> Vec<SigningKey> {
        let all = self.0.nodes.values().map(|machine| machine.key.clone()).chain(self.validator_keys());
        all.filter(|key| set.keys.contains(&key.party())).take(set.required.into()).collect()
    }

    /// Returns the address of a validator that is always honest.
    pub(in crate::sim) fn honest_validator_address(&self) -> Option<&Address> {
        self.0.validators.get(HONEST_VALIDATOR).map(|machine| &machine.address)
    }

    /// Returns the indices of the validators that may be removed from the configuration. If a bundle needs two
    /// certificates, the always-honest validator is excluded, because it must supply the second certificate.
    pub fn removable_validators(&self) -> Vec<usize> {
        let required_validator = (self.0.options.certificates_required > 1).then_some(HONEST_VALIDATOR);
        (0..self.validator_count()).filter(|index| Some(*index) != required_validator).collect()
    }

    /// Sets the delay of a validator's responses. Returns false if the delay is unchanged.
    pub fn set_validator_delay(&self, index: usize, delay: RangeInclusive<Duration>) -> bool {
        self.0.validators.get(index).is_some_and(|machine| machine.delay.set(delay))
    }

    /// Starts a validator unless it already runs.
    pub fn start_validator(&self, index: usize) {
        let Some(machine) = self.0.validators.get(index) else { return };
        let mut running = machine.group.lock();
        if running.is_some() {
            return;
        }
        let group = TaskGroup::new();
        self.0.world.record(&TraceEvent::Started(&machine.address));
        let (identity, key) = (self.0.identity, machine.key.clone());
        let speed = self.0.options.validator_speeds.as_ref().map(|speeds| speeds[index]);
        let simulated_delay_per_transaction = speed.map_or(Duration::ZERO, |speed| Duration::from_secs(1) / speed);
        let options = ServiceOptions { simulated_delay_per_transaction, ..ServiceOptions::default() };
        let service = ValidatorService::new(options, identity, Limits::V1, key.clone(), Arc::new(Inline));
        let nodes: Vec<_> = self.node_addresses();
        let announcer = Announcer {
            identity,
            key: key.clone(),
            address: machine.address.clone(),
            announce_status: AnnounceStatus::for_nodes(&nodes),
            nodes,
            transport: self.0.network.endpoint(machine.address.clone()),
            clock: machine.clock.clone(),
        };
        let byzantine = self.0.options.byzantine_validator.filter(|_| index == BYZANTINE_VALIDATOR).or(self
            .0
            .options
            .bug
            .and_then(ByzantineValidator::from_bug));
        let service: Arc<dyn seams::Service> = match byzantine {
            Some(behaviour) => Arc::new(ByzantineValidatorService { service, key, behaviour }),
            None => Arc::new(service),
        };
        let service = Arc::new(DelayedService { service, delay: machine.delay.clone() });
        self.0.network.join(machine.address.clone(), group.clone(), service);
        drop(group.spawn(announcer.run()));
        *running = Some(group);
    }

    /// Kills a validator immediately. Returns false if it was not running.
    pub fn crash_validator(&self, index: usize) -> bool {
        let Some(machine) = self.0.validators.get(index) else { return false };
        let Some(group) = machine.group.lock().take() else { return false };
        self.0.world.record(&TraceEvent::Crashed(&machine.address));
        group.abort_all();
        self.0.network.leave(&machine.address);
        true
    }
}

//! Records batches as replicas apply them. The first replica to apply a batch defines it, and every replica must agree,
//! including the same replica after a restart. Batches stay available here after the ledger has pruned them. A naive
//! model replays each batch as soon as it is observed, so a violation is reported when it happens.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use ledger::Limits;
use ledger::governance::GovernedChange;
use node::replica::Replica;
use seams::saturating;
use seams::sync::Mutex;
use sequencer::{AppliedPosition, NodeId};
use state::{BatchRecord, StateFault};

use crate::check::governance::GovernanceModel;
use crate::check::replay::LogReplay;
use crate::check::{OrderedBatch, Property, PropertyViolation};
use crate::sim::recorder::Recorder;
use crate::sim::world::{Simulation, TraceEvent};

/// Maps each batch number to the first observed copy of that batch and the node that applied it.
type ObservedBatches = BTreeMap<u64, (Arc<BatchRecord>, NodeId)>;

/// The record of every batch that any replica has applied during a simulation. Clones share the record.
#[derive(Debug, Clone)]
pub struct Observations {
    world: Simulation,
    history: Recorder,
    batches: Arc<Mutex<ObservedBatches>>,
    replay: Arc<Mutex<ReplayProgress>>,
    /// Nodes whose state an attacker has forged.
    ignored_nodes: Arc<Mutex<BTreeSet<NodeId>>>,
}

/// The state of replaying the observed batches against the ledger and governance models. Each model is set to `None`
/// once a batch violates it.
#[derive(Debug)]
struct ReplayProgress {
    model: Option<LogReplay>,
    governance: Option<GovernanceModel>,
    next_batch: u64,
}

impl Observations {
    /// Creates an empty set of observations.
    #[must_use]
    pub fn new(world: &Simulation, history: &Recorder) -> Self {
        let replay = ReplayProgress {
            model: Some(LogReplay::default()),
            governance: Some(GovernanceModel::default()),
            next_batch: 1,
        };
        Self {
            world: world.clone(),
            history: history.clone(),
            batches: Arc::default(),
            replay: Arc::new(Mutex::new(replay)),
            ignored_nodes: Arc::default(),
        }
    }

    /// Returns a copy that contains only the batches up to `batch`, for a cluster restored from a backup taken at that
    /// batch.
    pub(super) fn truncated_after(&self, batch: u64) -> Self {
        let restored = Self::new(&self.world, &self.history);
        *restored.batches.lock() =
            self.batches.lock().range(..=batch).map(|(number, seen)| (*number, seen.clone())).collect();
        restored
    }

    /// Makes the governance model start from a restored state, because earlier changes were signed for another cluster.
    pub(super) fn skip_to_restored_settings(&self, state: &state::LedgerState) {
        let Some(settings) = state.governed_settings() else { return };
        self.replay.lock().governance = None;
        self.replay([0; 16]);
        self.replay.lock().governance = Some(GovernanceModel::starting_at(state.head(), settings));
    }

    /// Records the batches that a replica applies, until the replica stops.
    pub async fn follow_replica(self, id: NodeId, replica: Replica) {
        let mut heads = replica.watch_heads();
        let mut seen = 0;
        while !self.ignored_nodes.lock().contains(&id) {
            let newest = heads.borrow_and_update().batch;
            let incarnation = replica.state().disk_registry().map(|it| *it.incarnation.as_bytes()).unwrap_or_default();
            for number in seen + 1..=newest {
                match replica.state().batch(number) {
                    // Stop following a replica after its first mismatch, because all of its later batches would differ
                    // too.
                    Ok(Some(batch)) if !self.record_batch(id, &batch, incarnation) => return,
                    Ok(Some(_)) => {}
                    // Skip a pruned batch, which has normally already been recorded from another replica.
                    Err(StateFault::Pruned { .. }) => {}
                    // Stop following the replica, because its disk has failed. Other checks report that failure.
                    Err(_) => return,
                    Ok(None) => self.world.record_violation(
                        Property::Acknowledgements,
                        format!("node {id} lacks batch {number} of {newest}"),
                    ),
                }
            }
            seen = seen.max(newest);
            self.check_governed_settings(id, &replica);
            if heads.changed().await.is_err() {
                return;
            }
        }
    }

    /// Stops recording the batches of a node that is no longer honest.
    pub(super) fn ignore_node(&self, id: NodeId) {
        self.ignored_nodes.lock().insert(id);
    }

    /// Compares the settings and the members that a replica has applied with those that the governors have signed.
    pub(super) fn check_governed_settings(&self, id: NodeId, replica: &Replica) {
        let mut replay = self.replay.lock();
        let state = replica.state();
        let signed = state.governed_settings();
        // A restored node is a member before the governors approve it, but applies nothing.
        if signed
            .as_ref()
            .zip(state.disk_registry())
            .is_some_and(|(it, own)| it.incarnation != *own.incarnation.as_bytes())
        {
            return;
        }
        let Some(model) = replay.governance.as_mut().filter(|it| it.has_governors() || signed.is_some()) else {
            return;
        };
        let Some(applied) = state.applied_raft_position().and_then(|position| AppliedPosition::decode(&position))
        else {
            return;
        };
        let (configuration, members) = (state.configuration(), applied.members().unwrap_or_default());
        self.world.count_checks(Property::Governors, 1);
        let checked = model
            .check_settings(&configuration, signed.as_ref())
            .and_then(|()| model.check_members(configuration.validators.epoch, applied.last_entry.index, &members));
        if let Err(message) = checked {
            self.world.record_violation(Property::Governors, format!("node {id} {message}"));
            replay.governance = None;
        }
    }

    /// Whether the epoch of `change` has ended without the change taking effect.
    pub(super) fn was_change_skipped(&self, change: &GovernedChange) -> bool {
        self.replay.lock().governance.as_ref().is_some_and(|model| model.is_superseded(change))
    }

    /// Records a batch that node `id` has applied. Returns false if its head differs from the first head recorded for
    /// that batch number.
    fn record_batch(&self, id: NodeId, batch: &Arc<BatchRecord>, incarnation: [u8; 16]) -> bool {
        let (number, head) = (batch.head.batch, batch.head.hash());
        self.world.record(&TraceEvent::Applied { node: id, batch: number, head });
        let (expected, first_node) = {
            let mut batches = self.batches.lock();
            let (first, first_node) = batches.entry(number).or_insert_with(|| (Arc::clone(batch), id));
            (first.head, *first_node)
        };
        self.world.count_checks(Property::EqualReplicas, 1);
        self.replay(incarnation);
        if expected != batch.head {
            let expected = expected.hash();
            self.world.record_violation(
                Property::EqualReplicas,
                format!("node {id} has head {head} at batch {number}, and node {first_node} had {expected}"),
            );
        }
        expected == batch.head
    }

    /// Replays the batches that have become available.
    fn replay(&self, incarnation: [u8; 16]) {
        let mut replay = self.replay.lock();
        let ReplayProgress { model, governance, next_batch } = &mut *replay;
        while let (Some(replayed), Some(batch)) = (model.as_mut(), self.batch(*next_batch)) {
            if let Some(Err(message)) =
                governance.as_mut().map(|it| it.apply(&batch.head, batch.change.as_ref(), incarnation))
            {
                self.world.record_violation(Property::Governors, format!("batch {next_batch}: {message}"));
                *governance = None;
            }
            let decoded = OrderedBatch::decode(&batch)
                .map_err(|fault| PropertyViolation::new(Property::Outcomes, fault.to_string()));
            if let Err(violation) = decoded.and_then(|batch| replayed.apply(&batch, &Limits::V1)) {
                self.world
                    .record_violation(violation.property, format!("batch {next_batch}: {}", violation.description));
                *model = None;
            }
            batch.records.iter().for_each(|record| self.history.record_sequenced(record));
            *next_batch += 1;
        }
    }

    /// Returns the first observed copy of batch `number`, or `None` if the batch has not been observed.
    #[must_use]
    pub fn batch(&self, number: u64) -> Option<Arc<BatchRecord>> {
        self.batches.lock().get(&number).map(|(batch, _)| Arc::clone(batch))
    }

    /// The number of the newest batch seen, 0 if there is none.
    pub fn newest_batch(&self) -> u64 {
        self.batches.lock().last_key_value().map_or(0, |(batch, _)| *batch)
    }

    /// Describes each observed batch that is missing from, or differs in, the final history `batches`.
    #[must_use]
    pub fn describe_lost_batches(&self, batches: &[Arc<BatchRecord>]) -> Vec<String> {
        let seen = self.batches.lock();
        self.world.count_checks(Property::Acknowledgements, seen.len());
        let mut faults = Vec::new();
        for (number, (batch, id)) in seen.iter() {
            let head = batch.head.hash();
            let index = saturating::to_usize(number.saturating_sub(1));
            let final_head = batches.get(index).map(|batch| batch.head.hash());
            if final_head != Some(head) {
                faults.push(format!(
                    "node {id} applied batch {number} with head {head}; in the end it is {final_head:?}"
                ));
            }
        }
        faults
    }
}

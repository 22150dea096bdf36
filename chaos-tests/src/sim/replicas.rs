//! The final checks of a simulation, which compare the running replicas with each other and with the responses that
//! clients received.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use ledger::merkle::verify_consistency;
use ledger::{Limits, OutcomeRecord};
use node::replica::Replica;
use seams::Clock;
use seams::saturating;
use sequencer::NodeId;
use state::{BatchRecord, StateFault};

use crate::check::replay::LogReplay;
use crate::check::{CheckResults, OrderedBatch, Property, order, pruning};
use crate::history::Operation;
use crate::sim::clock::NodeClock;
use crate::sim::cluster::SimCluster;
use crate::sim::observations::Observations;
use crate::sim::world::Simulation;

/// The number of consistency proofs, and the number of receipts, that are verified for each replica.
const SAMPLE_COUNT: usize = 8;
/// Number of outcomes that are looked up per replica.
const OUTCOME_LOOKUP_COUNT: usize = 64;
/// The maximum error of a node's clock after drift and repeated jumps, in milliseconds. Only the first node's clock,
/// which may jump by days, can exceed it.
pub(super) const CLOCK_SKEW_MS_MAX: u64 = 300_000;
/// How long a receipt may take when no fault is active.
const RECEIPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Checks all running replicas.
pub(super) async fn check(
    world: &Simulation,
    cluster: &SimCluster,
    observations: &Observations,
    operations: &[Operation],
) {
    let replicas = cluster.replicas();
    let Some((first, replica)) = replicas.first() else {
        return world.record_violation(Property::Recovery, "no replica runs in the end");
    };
    let batches = match all_batches(replica, observations) {
        Ok(batches) => batches,
        Err(fault @ HistoryReadError::PrunedBeforeObserved(_)) => return world.mark_undecided(fault.to_string()),
        Err(fault @ HistoryReadError::Lost(_)) => {
            let message = format!("the history of node {first} cannot be read: {fault}");
            return world.record_violation(Property::Acknowledgements, message);
        }
    };
    for fault in observations.describe_lost_batches(&batches) {
        world.record_violation(Property::Acknowledgements, fault);
    }
    for (id, other) in replicas.iter().skip(1) {
        compare_history(world, observations, (*id, other), (*first, replica, &batches));
    }
    for (id, replica) in &replicas {
        if let Err(message) = pruning::check_evidence(replica.state(), &batches) {
            world.record_violation(Property::Attestations, format!("node {id}: {message}"));
        }
    }
    let ordered: Result<Vec<OrderedBatch>, _> = batches.iter().map(|batch| OrderedBatch::decode(batch)).collect();
    match ordered {
        Ok(ordered) => {
            let mut findings = CheckResults::default();
            let model = order::check_with_model(LogReplay::default(), &ordered, operations, &Limits::V1, &mut findings);
            world.add_findings(findings);
            for (id, replica) in replicas.iter().filter(|_| model.is_some()) {
                model.iter().for_each(|model| compare_tables(world, *id, replica, model, &batches));
            }
        }
        Err(fault) => world.record_violation(Property::Outcomes, fault.to_string()),
    }
    check_log_time(world, &batches);
    for (id, replica) in &replicas {
        prove_consistency(world, *id, replica, &batches);
        verify_receipts(world, cluster, *id, &batches).await;
    }
}

/// The reason why a replica's complete history cannot be read.
#[derive(Debug, thiserror::Error)]
enum HistoryReadError {
    /// The batch was pruned before it was observed. Log time can jump with the clocks, and a batch that is applied
    /// together with a much later batch is then pruned immediately.
    #[error("batch {0} was pruned before it was observed")]
    PrunedBeforeObserved(u64),
    #[error("{0}")]
    Lost(String),
}

/// Returns a replica's complete history, taking any batches that the replica has pruned from `observations`.
fn all_batches(replica: &Replica, observations: &Observations) -> Result<Vec<Arc<BatchRecord>>, HistoryReadError> {
    let state = replica.state();
    let read = |number| match state.batch(number) {
        Ok(Some(batch)) => Ok(batch),
        Err(StateFault::Pruned { .. }) => {
            observations.batch(number).ok_or(HistoryReadError::PrunedBeforeObserved(number))
        }
        Ok(None) => Err(HistoryReadError::Lost(format!("batch {number} is missing"))),
        Err(fault) => Err(HistoryReadError::Lost(fault.to_string())),
    };
    (1..=state.head().batch).map(read).collect()
}

/// The part of the history that the replica has not pruned.
fn retained_batches<'a>(replica: &Replica, batches: &'a [Arc<BatchRecord>]) -> &'a [Arc<BatchRecord>] {
    let pruned_count = saturating::to_usize(replica.state().earliest_batch().saturating_sub(1));
    batches.get(pruned_count..).unwrap_or_default()
}

/// Checks that a replica has the same history as the first replica, and has pruned it up to the same batch (invariant 5
/// in `docs/concepts/testing.md`).
fn compare_history(
    world: &Simulation,
    observations: &Observations,
    (id, replica): (NodeId, &Replica),
    (first, first_replica, batches): (NodeId, &Replica, &[Arc<BatchRecord>]),
) {
    let (earliest, expected) = (replica.state().earliest_batch(), first_replica.state().earliest_batch());
    if earliest != expected {
        let message =
            format!("the history of node {id} begins with batch {earliest}, and that of node {first} with {expected}");
        world.record_violation(Property::EqualReplicas, message);
    }
    match all_batches(replica, observations) {
        Err(fault) => world
            .record_violation(Property::Acknowledgements, format!("the history of node {id} cannot be read: {fault}")),
        Ok(others) => {
            world.count_checks(Property::EqualReplicas, batches.len().max(others.len()));
            let differs = batches.iter().zip(&others).position(|(ours, theirs)| ours != theirs);
            if differs.is_some() || others.len() != batches.len() {
                let batch = differs.unwrap_or_else(|| batches.len().min(others.len())) + 1;
                world.record_violation(
                    Property::EqualReplicas,
                    format!("nodes {first} and {id} differ at batch {batch}"),
                );
            }
        }
    }
}

/// Compares a replica's holdings, policies and outcomes with the model's. They must not depend on flushes, restarts or
/// snapshots.
fn compare_tables(world: &Simulation, id: NodeId, replica: &Replica, model: &LogReplay, batches: &[Arc<BatchRecord>]) {
    for holder in model.holders() {
        world.count_checks(Property::EqualReplicas, 1);
        let held = model.unspent_outputs(holder);
        let reported = replica.state().holdings(holder, None, held.len() + 1).map_err(|fault| fault.to_string());
        let reported =
            reported.map(|holdings| holdings.outputs.iter().map(|output| output.id).collect::<BTreeSet<_>>());
        if reported.as_ref() != Ok(held) {
            let message = format!("node {id} says that {holder} holds {reported:?}, and it holds {held:?}");
            world.record_violation(Property::EqualReplicas, message);
        }
    }
    for party in model.policies().parties() {
        world.count_checks(Property::EqualReplicas, 1);
        let expected = model.policies().changes(party);
        let changes = replica.state().policy_changes(party, 0, expected.len() + 1).unwrap_or_default();
        let state = replica.state().policies(&[*party]).ok().and_then(|(mut states, ..)| states.pop()?);
        if changes != expected || state.as_deref() != expected.last().map(|change| &change.state) {
            let message = format!("the policy or the policy changes of {party} on node {id} differ from the model");
            world.record_violation(Property::EqualReplicas, message);
        }
    }
    let earliest = replica.state().earliest_batch();
    let records = batches.iter().flat_map(|batch| batch.records.iter().map(|record| (batch.head.batch, record)));
    let records: Vec<(u64, &OutcomeRecord)> = records.collect();
    for (batch, record) in records.iter().rev().step_by(records.len().div_ceil(OUTCOME_LOOKUP_COUNT).max(1)) {
        let retained = (*batch >= earliest).then_some(*record);
        world.count_checks(Property::EqualReplicas, 1);
        let reported =
            replica.state().transaction_batch_and_index(&record.transaction).map_err(|fault| fault.to_string());
        let reported = reported.map(|found| found.and_then(|(batch, position)| batch.records.get(position).cloned()));
        if !matches!(&reported, Ok(reported) if reported.as_ref() == retained) {
            let name = record.transaction;
            let message = format!("node {id} says that {name} became {reported:?}, and it retains {retained:?}");
            world.record_violation(Property::EqualReplicas, message);
        }
    }
}

/// Checks that no batch's log time is far in the future, given that a majority of the clocks is roughly correct.
fn check_log_time(world: &Simulation, batches: &[Arc<BatchRecord>]) {
    world.count_checks(Property::LogTime, batches.len());
    let latest = NodeClock::exact(world).unix_millis().saturating_add(CLOCK_SKEW_MS_MAX);
    if let Some(batch) = batches.iter().find(|batch| batch.head.log_time.unix_millis() > latest) {
        let message = format!(
            "batch {} has the log time {}, which is in the future (later than {latest})",
            batch.head.batch, batch.head.log_time
        );
        world.record_violation(Property::LogTime, message);
    }
}

/// Returns up to [`SAMPLE_COUNT`] evenly spaced items, including the last item.
fn sample<T>(items: &[T]) -> impl Iterator<Item = &T> {
    let step = items.len().div_ceil(SAMPLE_COUNT).max(1);
    items.iter().rev().step_by(step)
}

/// Checks that the log is append-only, by verifying consistency proofs from a sample of old heads to the newest head
/// (invariant 10 in `docs/concepts/testing.md`).
fn prove_consistency(world: &Simulation, id: NodeId, replica: &Replica, batches: &[Arc<BatchRecord>]) {
    let Some(newest) = batches.last().map(|batch| batch.head) else { return };
    for old in sample(retained_batches(replica, batches)).map(|batch| batch.head) {
        world.count_checks(Property::AppendOnly, 1);
        let proved = match replica.state().consistency_proof(old.size, newest.size) {
            Err(fault) => Err(fault.to_string()),
            Ok(proof) => {
                verify_consistency(old.size.get(), &old.log_root, newest.size.get(), &newest.log_root, &proof.proof)
                    .map_err(|fault| fault.to_string())
            }
        };
        if let Err(fault) = proved {
            let (old, new) = (old.size, newest.size);
            world.record_violation(
                Property::AppendOnly,
                format!("node {id} cannot prove that {new} continues {old}: {fault}"),
            );
        }
    }
}

/// Checks that replicas issue receipts for their history, signed by at least one node.
async fn verify_receipts(world: &Simulation, cluster: &SimCluster, id: NodeId, batches: &[Arc<BatchRecord>]) {
    let Some((group, replica)) = cluster.replica(id) else { return };
    let keys = cluster.node_public_keys();
    let records: Vec<&OutcomeRecord> =
        retained_batches(&replica, batches).iter().flat_map(|batch| &batch.records).collect();
    for record in sample(&records) {
        world.count_checks(Property::AppendOnly, 1);
        let (issuer, transaction) = (replica.clone(), record.transaction);
        let receipt = group.spawn(async move { issuer.receipt(transaction, RECEIPT_TIMEOUT).await }).await;
        let proved = match receipt {
            Ok(Ok(Some(receipt))) if receipt.record == **record => {
                receipt.verify(&cluster.identity().cluster, &keys, 1).map_err(|fault| fault.to_string())
            }
            other => Err(format!("{other:?}")),
        };
        if let Err(fault) = proved {
            world.record_violation(
                Property::AppendOnly,
                format!("node {id} gives no receipt for {transaction}: {fault}"),
            );
        }
    }
}

//! The dependency graph of a chunk or batch: conflicts between transactions, the possible parallelism, and the
//! connected components. Takes time linear in the number of named outputs and signers.

use checker::controls::{Flag, flag_changes, flag_checks};
use checker::{Chunk, Entry};
use ledger::controls::RestrictionNotice;
use ledger::dependency::{Conflict, ConflictKind, Dependencies};
use ledger::effects::Effects;
use ledger::identifier::{canonical_bytes, tagged_hash};

use ledger::{Intent, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};

use crate::abstraction::conflicting_transaction;
use crate::index::BatchIndex;

/// A transaction in the graph.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphNode {
    /// The id of the transaction.
    pub transaction: TransactionId,
    /// The transaction's log position.
    pub sequence: Sequence,
    /// The name of the claimed rejection reason, if the transaction was rejected.
    pub rejection_name: Option<&'static str>,
    /// If this transaction was rejected because of a conflict, the transaction that used the output, terms or note
    /// first.
    pub conflict_winner: Option<TransactionId>,
    /// The length of the longest chain of transactions that must precede this transaction.
    pub dependency_depth: usize,
    /// The index of the transaction's connected component.
    pub connected_component_index: usize,
}

/// The dependencies between transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Graph {
    /// The transactions in order.
    pub nodes: Vec<GraphNode>,
    /// The conflicts between transactions. Each transaction is identified by its index in `nodes`.
    pub conflicts: Vec<Conflict>,
    /// The longest chain of dependent transactions, in order.
    pub critical_path: Vec<usize>,
    /// The largest number of transactions at the same dependency depth, which could run in parallel.
    pub parallelism_max: usize,
    /// The number of dependency levels, which is the depth of the graph.
    pub dependency_level_count: usize,
    /// Number of connected components.
    pub connected_component_count: usize,
}

impl Graph {
    /// Builds the dependency graph of a chunk.
    ///
    /// # Errors
    /// The evidence does not list every output that its transactions access.
    pub fn from_chunk(chunk: &Chunk) -> Result<Self, checker::Finding> {
        let index = BatchIndex::from_chunks(&[chunk])?;
        let components = index.connected_component_indexes();
        let effects: Vec<Effects> = chunk
            .entries
            .iter()
            .map(|entry| with_policy_and_flag_accesses(transaction_effects(chunk, entry), entry))
            .collect();
        let effects_by_transaction: Vec<(TransactionId, &Effects)> =
            chunk.entries.iter().map(Entry::id).zip(&effects).collect();
        let dependencies = Dependencies::of(&effects_by_transaction);
        let mut nodes: Vec<GraphNode> = chunk.entries.iter().map(graph_node).collect();
        let levels = dependencies.levels();
        for (level, indexes) in levels.iter().enumerate() {
            for node_index in indexes {
                if let Some(node) = nodes.get_mut(*node_index) {
                    node.dependency_depth = level;
                }
            }
        }
        for (node, transaction) in nodes.iter_mut().zip(&index.transactions) {
            node.connected_component_index = components[transaction.submission_index];
        }
        Ok(Self {
            nodes,
            conflicts: dependencies.conflicts().to_vec(),
            critical_path: dependencies.critical_path(),
            parallelism_max: dependencies.width(),
            dependency_level_count: levels.len(),
            connected_component_count: components.iter().max().map_or(0, |last| last + 1),
        })
    }

    /// Number of conflicts of this kind.
    #[must_use]
    pub fn conflict_count(&self, kind: ConflictKind) -> usize {
        self.conflicts.iter().filter(|conflict| conflict.kind == kind).count()
    }
}

fn graph_node(entry: &Entry) -> GraphNode {
    let rejection_name = if let RecordedOutcome::Rejected(reason) = &entry.outcome {
        Some(RestrictionNotice::name_of(reason))
    } else {
        None
    };
    let lost_to = conflicting_transaction(entry);
    GraphNode {
        transaction: entry.id(),
        sequence: entry.sequence,
        rejection_name,
        conflict_winner: lost_to,
        dependency_depth: 0,
        connected_component_index: 0,
    }
}

/// Adds signing policy accesses to `effects`: a read for each signer, even if it has no policy, and a write for a
/// policy change. Each policy is represented by a synthetic terms id, because the dependency analysis treats proposed
/// terms as reads and settled terms as writes. Flags are added in the same way.
fn with_policy_and_flag_accesses(mut effects: Effects, entry: &Entry) -> Effects {
    let name = |party: &Party| TermsId::from_bytes(tagged_hash(b"seriatim pgraph.", &[party.as_bytes()]));
    effects.proposed.extend(entry.received.transaction().body.signers.iter().map(name));
    effects.settled.extend(entry.received.policy_change().map(|signed| name(&signed.change.party)));
    let body = &entry.received.transaction().body;
    let name = |flag: Flag| TermsId::from_bytes(tagged_hash(b"seriatim fgraph.", &[&canonical_bytes(&flag)]));
    effects.proposed.extend(flag_checks(body).into_iter().map(|check| name(check.flag)));
    effects.settled.extend(flag_changes(&body.intent).into_keys().map(name));
    effects
}

/// Returns the outputs that a transaction consumes, reads and creates. For a committed command, these are taken from
/// the evidence, because the ledger selected the inputs.
fn transaction_effects(chunk: &Chunk, entry: &Entry) -> Effects {
    let body = &entry.received.transaction().body;
    let (Intent::Command(_), RecordedOutcome::Committed { chosen }) = (&body.intent, &entry.outcome) else {
        return Effects::of(&entry.id(), body);
    };
    let find_output = |id: &OutputId| chunk.touched.iter().find(|output| output.id == *id);
    let created_outputs = chunk.touched.iter().filter(|output| output.origin.transaction == entry.id());
    Effects {
        consumed: chosen.iter().filter_map(find_output).map(|output| (output.id, output.origin)).collect(),
        created: created_outputs.map(|output| (output.id, output.contract)).collect(),
        ..Effects::default()
    }
}

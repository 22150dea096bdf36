//! The dependency graph of a chunk or batch: conflicts between transactions, the possible parallelism, and the
//! connected components. Takes time linear in the number of named outputs and signers.

use checker::{Chunk, Entry};
use ledger::dependency::{Conflict, ConflictKind, Dependencies};
use ledger::effects::Effects;
use ledger::identifier::tagged_hash;

use ledger::{Intent, OutputId, Party, RecordedOutcome, Sequence, TermsId, TransactionId};

use crate::abstraction::winner;
use crate::index::BatchIndex;

/// A transaction in the graph.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GraphNode {
    /// The id of the transaction.
    pub transaction: TransactionId,
    /// The transaction's log position.
    pub sequence: Sequence,
    /// The name of the claimed rejection reason, if the transaction was rejected.
    pub rejected: Option<&'static str>,
    /// The transaction that used the output, terms or note first, if this one was rejected for that.
    pub lost_to: Option<TransactionId>,
    /// The length of the longest chain of transactions that must precede this transaction.
    pub level: usize,
    /// The index of the transaction's connected component.
    pub component: usize,
}

/// The dependencies between transactions.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Graph {
    /// The transactions in order.
    pub nodes: Vec<GraphNode>,
    /// The conflicts between transactions, which are numbered from 0.
    pub conflicts: Vec<Conflict>,
    /// The longest chain of dependent transactions, in order.
    pub critical_path: Vec<usize>,
    /// Number of transactions in the largest level.
    pub width: usize,
    /// Number of levels.
    pub levels: usize,
    /// Number of connected components.
    pub components: usize,
}

impl Graph {
    /// The graph of a chunk.
    ///
    /// # Errors
    /// The evidence does not list every output that its transactions name.
    pub fn from_chunk(chunk: &Chunk) -> Result<Self, checker::Finding> {
        let index = BatchIndex::from_chunks(&[chunk])?;
        let components = index.components();
        let effects: Vec<Effects> =
            chunk.entries.iter().map(|entry| with_policies(effects(chunk, entry), entry)).collect();
        let named: Vec<(TransactionId, &Effects)> = chunk.entries.iter().map(Entry::id).zip(&effects).collect();
        let dependencies = Dependencies::of(&named);
        let mut nodes: Vec<GraphNode> = chunk.entries.iter().map(node).collect();
        let levels = dependencies.levels();
        for (level, indexes) in levels.iter().enumerate() {
            for node_index in indexes {
                if let Some(node) = nodes.get_mut(*node_index) {
                    node.level = level;
                }
            }
        }
        for (node, transaction) in nodes.iter_mut().zip(&index.transactions) {
            node.component = components[transaction.unit];
        }
        Ok(Self {
            nodes,
            conflicts: dependencies.conflicts().to_vec(),
            critical_path: dependencies.critical_path(),
            width: dependencies.width(),
            levels: levels.len(),
            components: components.iter().max().map_or(0, |last| last + 1),
        })
    }

    /// Number of conflicts of this kind.
    #[must_use]
    pub fn count(&self, kind: ConflictKind) -> usize {
        self.conflicts.iter().filter(|conflict| conflict.kind == kind).count()
    }
}

fn node(entry: &Entry) -> GraphNode {
    let rejected = if let RecordedOutcome::Rejected(reason) = &entry.outcome { Some(reason.name()) } else { None };
    let lost_to = winner(entry);
    GraphNode { transaction: entry.id(), sequence: entry.sequence, rejected, lost_to, level: 0, component: 0 }
}

/// Adds a read of each signer's policy, even an absent one, and the write of a change. The analysis only compares names, and
/// treats proposed terms as read and settled terms as written, so each policy gets a name among the terms.
fn with_policies(mut effects: Effects, entry: &Entry) -> Effects {
    let name = |party: &Party| TermsId::from_bytes(tagged_hash(b"seriatim pgraph.", &[party.as_bytes()]));
    effects.proposed.extend(entry.received.transaction().body.signers.iter().map(name));
    effects.settled.extend(entry.received.policy_change().map(|signed| name(&signed.change.party)));
    effects
}

/// The outputs that a transaction names. For a command, these are the chosen outputs of the claim and those that it
/// created.
fn effects(chunk: &Chunk, entry: &Entry) -> Effects {
    let body = &entry.received.transaction().body;
    let (Intent::Command(_), RecordedOutcome::Committed { chosen }) = (&body.intent, &entry.outcome) else {
        return Effects::of(&entry.id(), body);
    };
    let listed = |id: &OutputId| chunk.touched.iter().find(|output| output.id == *id);
    let created_outputs = chunk.touched.iter().filter(|output| output.origin.transaction == entry.id());
    Effects {
        consumed: chosen.iter().filter_map(listed).map(|output| (output.id, output.origin)).collect(),
        created: created_outputs.map(|output| (output.id, output.contract)).collect(),
        ..Effects::default()
    }
}

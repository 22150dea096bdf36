//! The dependencies between the transactions of a batch: conflicts by kind, levels that can run in parallel, the
//! longest chain, and an execution order that is equivalent to the order of the log.
//!
//! The input is the effects of a batch's transactions, in log order. The result states, for every output that two
//! transactions access, which transaction must come first and why. Every *declared* access counts, whether or not the
//! transaction commits. The analysis therefore needs no state, and the loser of a double spend depends on the winner
//! like any other successor.
//!
//! For each output, the analysis tracks the last write (creation or consumption) and the reads (references) since then.
//! Every access conflicts with the last write. A write also conflicts with the tracked reads, and then clears them.
//! Transitive conflicts are omitted, so there are fewer than twice as many conflicts as accesses.
//!
//! The analysis does not cover commands, whose inputs are chosen only when they are applied, or atomic groups. To keep
//! a group together, merge its effects into one entry.

use std::hash::BuildHasher;

use hashbrown::HashTable;

use crate::effects::Effects;
use crate::id_map::IdHasherBuilder;
use crate::identifier::{OutputId, TransactionId, tagged_hash};

/// How two transactions conflict over an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum ConflictKind {
    /// The later transaction uses an output that the earlier transaction created. This kind also covers referencing an
    /// output that the earlier transaction consumed.
    ReadAfterWrite,
    /// Both transactions consume the output, and the first to commit wins.
    WriteAfterWrite,
    /// The later transaction consumes an output that the earlier transaction referenced. This kind also covers creating
    /// an output that the earlier transaction had already tried to use.
    WriteAfterRead,
}

/// A conflict between two transactions of a batch over an output or terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Conflict {
    /// The index in the batch of the earlier transaction.
    pub earlier: usize,
    /// The index in the batch of the later, dependent transaction.
    pub later: usize,
    /// The kind of the conflict.
    pub kind: ConflictKind,
    /// The id of the output or terms over which the transactions conflict.
    pub output: OutputId,
}

/// The dependency graph of one batch. Transactions are identified by their zero-based index in log order.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dependencies {
    transactions: Vec<TransactionId>,
    conflicts: Vec<Conflict>,
    /// The depth of each transaction in the dependency graph.
    transaction_depths: Vec<usize>,
    /// For each transaction, its predecessor on the longest dependency chain that leads to it, if any.
    critical_path_predecessors: Vec<Option<usize>>,
}

impl Dependencies {
    /// Builds the dependency graph of a batch that is given in log order. Takes time linear in the number of output
    /// accesses.
    #[must_use]
    pub fn of(batch: &[(TransactionId, &Effects)]) -> Self {
        let transactions: Vec<TransactionId> = batch.iter().map(|(id, _)| *id).collect();
        let id_bytes: Vec<&[u8]> = transactions.iter().map(|id| id.as_bytes().as_slice()).collect();
        let outputs = batch.iter().map(|(_, effects)| effects.changed_count()).sum();
        let mut access_table =
            AccessTable::new(IdHasherBuilder::new(&tagged_hash(b"seriatim depends", &id_bytes)), outputs);
        let mut dependencies = Self {
            transactions,
            conflicts: Vec::new(),
            transaction_depths: Vec::new(),
            critical_path_predecessors: Vec::new(),
        };
        for (index, (_, effects)) in batch.iter().enumerate() {
            let first_conflict = dependencies.conflicts.len();
            for (access, name) in accessed_ids(effects) {
                let output = OutputId::from_bytes(*name);
                access_table.get_or_insert(name).record_access(index, access, output, &mut dependencies.conflicts);
            }
            dependencies.assign_next_transaction_depth(first_conflict);
        }
        dependencies
    }

    /// Computes the next transaction's depth in the dependency graph from its conflicts, which are
    /// `self.conflicts[first_conflict..]`.
    fn assign_next_transaction_depth(&mut self, first_conflict: usize) {
        let predecessors =
            self.conflicts.get(first_conflict..).unwrap_or_default().iter().map(|conflict| conflict.earlier);
        let ranked_predecessors = predecessors.map(|index| (self.transaction_depth(index), std::cmp::Reverse(index)));
        let (level, critical_predecessor) = match ranked_predecessors.max() {
            Some((level, std::cmp::Reverse(index))) => (level.saturating_add(1), Some(index)),
            None => (0, None),
        };
        self.transaction_depths.push(level);
        self.critical_path_predecessors.push(critical_predecessor);
    }

    fn transaction_depth(&self, index: usize) -> usize {
        self.transaction_depths.get(index).copied().unwrap_or_default()
    }

    /// Returns the ids of the batch's transactions, in log order.
    #[must_use]
    pub fn transactions(&self) -> &[TransactionId] {
        &self.transactions
    }

    /// The conflicts, ordered by the later transaction.
    #[must_use]
    pub fn conflicts(&self) -> &[Conflict] {
        &self.conflicts
    }

    /// Returns the distinct edges of the dependency graph as `(earlier, later)` indices, sorted by `later` and then by
    /// `earlier`. Every edge points forward in the log, so the graph is acyclic.
    #[must_use]
    pub fn edges(&self) -> Vec<(usize, usize)> {
        let mut edges: Vec<(usize, usize)> =
            self.conflicts.iter().map(|conflict| (conflict.later, conflict.earlier)).collect();
        edges.sort_unstable();
        edges.dedup();
        edges.into_iter().map(|(later, earlier)| (earlier, later)).collect()
    }

    /// Returns the transaction indices grouped by level, ascending within each level. Level 0 depends on nothing in the
    /// batch, and every other transaction is one level above its highest predecessor. The transactions of a level are
    /// independent of each other.
    #[must_use]
    pub fn levels(&self) -> Vec<Vec<usize>> {
        let mut levels: Vec<Vec<usize>> = Vec::new();
        for (index, level) in self.transaction_depths.iter().enumerate() {
            if levels.len() <= *level {
                levels.resize_with(level.saturating_add(1), Vec::new);
            }
            if let Some(indices) = levels.get_mut(*level) {
                indices.push(index);
            }
        }
        levels
    }

    /// Returns the transaction indices in execution order: by level (depth in the dependency graph), and then by index.
    ///
    /// This order produces the same outcomes as log order, even if the transactions of a level run in parallel. Of two
    /// conflicting transactions, the later is always on a higher level, so their relative order is preserved.
    #[must_use]
    pub fn execution_order(&self) -> Vec<usize> {
        self.levels().into_iter().flatten().collect()
    }

    /// Returns the longest chain of dependent transactions, from first to last. Its length is a lower bound on the
    /// steps of any parallel execution. Ties go to the chain with the smallest indices, compared from the end.
    #[must_use]
    pub fn critical_path(&self) -> Vec<usize> {
        let highest = self
            .transaction_depths
            .iter()
            .enumerate()
            .max_by_key(|(index, level)| (**level, std::cmp::Reverse(*index)));
        let last_index = highest.map(|(index, _)| index);
        let mut path: Vec<usize> =
            std::iter::successors(last_index, |index| self.critical_path_predecessors.get(*index).copied().flatten())
                .collect();
        path.reverse();
        path
    }

    /// Returns the largest number of transactions at one depth of the dependency graph, which is the maximum useful
    /// number of threads.
    #[must_use]
    pub fn width(&self) -> usize {
        self.levels().iter().map(Vec::len).max().unwrap_or(0)
    }
}

/// How a transaction accesses an output, terms or a note. Settling terms or committing a note is modelled as `Consume`,
/// because each can happen only once. Proposing terms is modelled as `Reference`, because the terms must still be
/// unsettled.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AccessKind {
    Read,
    Consume,
    Create,
}

fn accessed_ids(effects: &Effects) -> impl Iterator<Item = (AccessKind, &[u8; 32])> {
    let reads = effects.needed_names().map(|name| (AccessKind::Read, name));
    let input_writes = effects.consumed.iter().map(|(id, _)| (AccessKind::Consume, id.as_bytes()));
    let terms_writes = effects.settled.iter().map(|terms| (AccessKind::Consume, terms.as_bytes()));
    let output_writes = effects.created.iter().map(|(id, _)| (AccessKind::Create, id.as_bytes()));
    let note_writes = effects.noted.iter().map(|note| (AccessKind::Consume, note.as_bytes()));
    reads.chain(input_writes).chain(terms_writes).chain(note_writes).chain(output_writes)
}

/// A map from each output id to its latest reads and writes. The hash table stores only indices into `entries`, so that
/// it fits in the CPU caches even for a large batch.
struct AccessTable<'a> {
    id_hasher: IdHasherBuilder,
    entry_indices: HashTable<usize>,
    entries: Vec<(&'a [u8; 32], LastAccesses)>,
}

impl<'a> AccessTable<'a> {
    fn new(id_hasher: IdHasherBuilder, outputs: usize) -> Self {
        Self { id_hasher, entry_indices: HashTable::with_capacity(outputs), entries: Vec::with_capacity(outputs) }
    }

    fn get_or_insert(&mut self, output: &'a [u8; 32]) -> &mut LastAccesses {
        let Self { id_hasher, entry_indices: indices, entries } = self;
        let is_match = |index: &usize| entries.get(*index).is_some_and(|(other, _)| *other == output);
        let hash = |index: &usize| entries.get(*index).map(|(other, _)| id_hasher.hash_one(other)).unwrap_or_default();
        let entry = indices.entry(id_hasher.hash_one(output), is_match, hash);
        let index = *entry.or_insert(entries.len()).get();
        if index == entries.len() {
            entries.push((output, LastAccesses::default()));
        }
        &mut entries.get_mut(index).expect("the table holds indices into the list").1
    }
}

/// The latest write to an output, and the reads since that write. The next access can depend directly only on these.
#[derive(Debug, Default)]
struct LastAccesses {
    last_write: Option<(usize, AccessKind)>,
    reads_since_write: Vec<usize>,
}

impl LastAccesses {
    fn record_access(&mut self, index: usize, access: AccessKind, output: OutputId, conflicts: &mut Vec<Conflict>) {
        let mut conflict = |earlier: usize, kind: ConflictKind| {
            // Skip self-conflicts, because a transaction does not depend on itself.
            if earlier != index {
                conflicts.push(Conflict { earlier, later: index, kind, output });
            }
        };
        if let Some((earlier, change)) = self.last_write {
            conflict(earlier, conflict_kind_after_write(change, access));
        }
        if access == AccessKind::Read {
            self.reads_since_write.push(index);
            return;
        }
        for earlier in self.reads_since_write.drain(..) {
            conflict(earlier, ConflictKind::WriteAfterRead);
        }
        self.last_write = Some((index, access));
    }
}

fn conflict_kind_after_write(change: AccessKind, access: AccessKind) -> ConflictKind {
    match (change, access) {
        (_, AccessKind::Read) | (AccessKind::Create, AccessKind::Consume) => ConflictKind::ReadAfterWrite,
        (_, AccessKind::Consume) => ConflictKind::WriteAfterWrite,
        (_, AccessKind::Create) => ConflictKind::WriteAfterRead,
    }
}

#[cfg(test)]
mod tests {
    use super::ConflictKind::{ReadAfterWrite, WriteAfterRead, WriteAfterWrite};
    use super::*;
    use crate::contract::{Contract, Grant};
    use crate::identifier::Party;
    use crate::transaction::Origin;
    use crate::{AssetType, Symbol};

    /// Builds a dependency graph from text with one transaction per line. `r1` references output 1, `-1` consumes it,
    /// and `+1` creates it.
    fn dependencies_from_text(batch: &str) -> Dependencies {
        let effects: Vec<Effects> =
            batch.lines().map(|line| line.trim()).filter(|line| !line.is_empty()).map(parse_effects).collect();
        let named: Vec<_> =
            (0_u8..).zip(&effects).map(|(n, effects)| (TransactionId::from_bytes([n; 32]), effects)).collect();
        Dependencies::of(&named)
    }

    fn output(number: u8) -> OutputId {
        OutputId::from_bytes([number; 32])
    }

    fn parse_effects(line: &str) -> Effects {
        let party = Party::from_bytes([0; 32]);
        let symbol: Symbol = "USD".parse().expect("a symbol");
        let contract = Contract::Grant(Grant { asset: AssetType { issuer: party, symbol }, owner: party });
        let origin = Origin { transaction: TransactionId::from_bytes([0; 32]), index: 0 };
        let mut effects = Effects::default();
        for word in line.split_whitespace().filter(|word| *word != ".") {
            let (access, number) = word.split_at(1);
            let id = output(number.parse().expect("a number"));
            match access {
                "r" => effects.referenced.push((id, origin)),
                "-" => effects.consumed.push((id, origin)),
                "+" => effects.created.push((id, contract)),
                _ => panic!("unknown access {word}"),
            }
        }
        effects
    }

    fn conflicts(batch: &str) -> Vec<(usize, usize, ConflictKind)> {
        dependencies_from_text(batch)
            .conflicts()
            .iter()
            .map(|conflict| (conflict.earlier, conflict.later, conflict.kind))
            .collect()
    }

    #[test]
    fn using_an_output_created_in_the_batch_is_read_after_write() {
        assert_eq!(conflicts("+1 +2\n -1 +3\n r2"), [(0, 1, ReadAfterWrite), (0, 2, ReadAfterWrite)]);
    }

    #[test]
    fn two_consumers_of_one_output_are_write_after_write() {
        assert_eq!(conflicts("-1 \n -1 \n -1"), [(0, 1, WriteAfterWrite), (1, 2, WriteAfterWrite)]);
    }

    #[test]
    fn consuming_a_referenced_output_is_write_after_read() {
        assert_eq!(conflicts("r1 \n r1 \n -1"), [(0, 2, WriteAfterRead), (1, 2, WriteAfterRead)]);
    }

    #[test]
    fn referencing_a_consumed_output_is_read_after_write() {
        assert_eq!(conflicts("-1 \n r1"), [(0, 1, ReadAfterWrite)]);
    }

    #[test]
    fn creating_an_output_that_was_accessed_earlier_is_write_after_read() {
        assert_eq!(conflicts("-1 \n r2 \n +1 +2"), [(0, 2, WriteAfterRead), (1, 2, WriteAfterRead)]);
    }

    #[test]
    fn references_alone_cause_no_conflict() {
        let dependencies = dependencies_from_text("r1 \n r1 \n r1");
        assert_eq!(dependencies.conflicts(), []);
        assert_eq!((dependencies.width(), dependencies.levels().len()), (3, 1));
    }

    #[test]
    fn a_transaction_does_not_depend_on_itself() {
        assert_eq!(conflicts("r1 -1 +2 \n ."), []);
    }

    #[test]
    fn the_conflict_count_is_linear_in_readers_and_writers() {
        let readers = "r1\n".repeat(100);
        let writers = "-1\n".repeat(100);
        assert_eq!(conflicts(&format!("{readers}{writers}")).len(), 100 + 99);
    }

    #[test]
    fn levels_critical_path_and_width_follow_the_longest_chains() {
        let dependencies = dependencies_from_text(
            "+1 +2
             +3
             -1 +4
             -3 +5
             -4 -5 +6
             r9
             -2",
        );
        assert_eq!(dependencies.levels(), [vec![0, 1, 5], vec![2, 3, 6], vec![4]]);
        assert_eq!(dependencies.execution_order(), [0, 1, 5, 2, 3, 6, 4]);
        assert_eq!(dependencies.critical_path(), [0, 2, 4]);
        assert_eq!(dependencies.width(), 3);
        assert_eq!(dependencies.edges(), [(0, 2), (1, 3), (2, 4), (3, 4), (0, 6)]);
    }

    #[test]
    fn two_shared_outputs_produce_two_conflicts_but_one_edge() {
        let dependencies = dependencies_from_text("+1 +2 \n -1 -2");
        assert_eq!((dependencies.conflicts().len(), dependencies.edges()), (2, vec![(0, 1)]));
    }

    #[test]
    fn an_empty_batch_has_no_levels() {
        let dependencies = dependencies_from_text("");
        assert_eq!((dependencies.width(), dependencies.critical_path(), dependencies.levels().len()), (0, vec![], 0));
    }

    #[test]
    fn transactions_with_the_same_note_are_linked() {
        let noted = Effects { noted: vec![crate::NoteId::from_bytes([1; 32])], ..Effects::default() };
        let [one, other] = [2, 3].map(|byte| (TransactionId::from_bytes([byte; 32]), &noted));
        assert_eq!(Dependencies::of(&[one, other]).levels().len(), 2);
    }
}

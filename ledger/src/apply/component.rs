//! Partitions a batch into the connected components of its conflict graph, which can be executed in parallel.
//! Transactions belong to the same component if they share an output that the batch creates or consumes.

use injected_bugs::{InjectedBug, is_injected};

use super::decode::DecodedTransaction;
use crate::bundle::BundleLayout;
use crate::id_map::IdHasherBuilder;
use crate::transaction::Intent;

/// Groups the batch's submissions into the connected components of their conflict graph. Each component is in log
/// order, and components are sorted by their first submission.
///
/// Transactions conflict if one creates or consumes an output that another uses, or settles terms that another proposes
/// or settles. Transactions that only reference the same grant do not conflict.
///
/// A batch with a command is a single component, because a command's inputs are not known in advance. So is a batch
/// that changes a flag, which is rare. A duplicate transaction may merge components unnecessarily, which changes no
/// outcome.
pub(super) fn conflict_components(
    members: &[Option<Box<DecodedTransaction>>],
    layout: &BundleLayout,
) -> Vec<Vec<usize>> {
    let submissions = layout.submissions();
    if is_injected(InjectedBug::OutputConflictsIgnored) {
        return (0..submissions.len()).map(|index| vec![index]).collect();
    }
    let is_command =
        |member: &DecodedTransaction| matches!(member.transaction.transaction().body.intent, Intent::Command(_));
    if members.iter().flatten().any(|member| member.changes_flags || is_command(member)) {
        return vec![(0..submissions.len()).collect()];
    }
    let effects_of = |index: usize| {
        let submission_members = submissions.get(index).and_then(|submission| members.get(submission.members.clone()));
        submission_members.unwrap_or_default().iter().flatten().map(|member| &member.effects)
    };
    let mut links = DisjointSets::new(submissions.len());
    let changed_count = members.iter().flatten().map(|member| member.effects.changed_count()).sum();
    let mut first_writers = IdHasherBuilder::new(layout.digest().as_bytes()).new_map::<[u8; 32], usize>(changed_count);
    for index in 0..submissions.len() {
        for id in effects_of(index).flat_map(|effects| effects.changed_names()) {
            links.join(*first_writers.entry(*id).or_insert(index), index);
        }
    }
    for index in 0..submissions.len() {
        for id in effects_of(index).flat_map(|effects| effects.needed_names()) {
            if let Some(writer) = first_writers.get(id) {
                links.join(*writer, index);
            }
        }
    }
    links.into_components()
}

/// Union-find with path halving; the smallest member is the representative.
struct DisjointSets {
    parents: Vec<usize>,
}

impl DisjointSets {
    fn new(count: usize) -> Self {
        Self { parents: (0..count).collect() }
    }

    fn parent(&self, element: usize) -> usize {
        self.parents.get(element).copied().unwrap_or(element)
    }

    fn find_root(&mut self, mut element: usize) -> usize {
        while self.parent(element) != element {
            let grandparent = self.parent(self.parent(element));
            if let Some(slot) = self.parents.get_mut(element) {
                *slot = grandparent;
            }
            element = grandparent;
        }
        element
    }

    fn join(&mut self, a: usize, b: usize) {
        let (a, b) = (self.find_root(a), self.find_root(b));
        if let Some(slot) = self.parents.get_mut(a.max(b)) {
            *slot = a.min(b);
        }
    }

    /// Returns the sets, each in ascending order, sorted by their smallest members. Relies on each root being the
    /// smallest member of its set.
    fn into_components(mut self) -> Vec<Vec<usize>> {
        let mut components: Vec<Vec<usize>> = Vec::new();
        let mut component_of: Vec<usize> = Vec::with_capacity(self.parents.len());
        for index in 0..self.parents.len() {
            let root = self.find_root(index);
            let component = component_of.get(root).copied().unwrap_or(components.len());
            component_of.push(component);
            match components.get_mut(component) {
                Some(indices) => indices.push(index),
                None => components.push(vec![index]),
            }
        }
        components
    }
}

#[cfg(test)]
mod tests {
    use super::DisjointSets;

    #[test]
    fn joined_sets_are_sorted_by_their_smallest_members() {
        let mut sets = DisjointSets::new(7);
        for (a, b) in [(5, 2), (6, 5), (3, 1), (1, 3), (4, 4)] {
            sets.join(a, b);
        }
        assert_eq!(sets.into_components(), [vec![0], vec![1, 3], vec![2, 5, 6], vec![4]]);
    }

    #[test]
    fn a_long_chain_joined_from_its_end_is_one_set() {
        let mut sets = DisjointSets::new(10_000);
        for index in (1..10_000).rev() {
            sets.join(index, index - 1);
        }
        assert_eq!(sets.into_components(), [(0..10_000).collect::<Vec<_>>()]);
    }

    #[test]
    fn zero_elements_yield_no_components() {
        assert!(DisjointSets::new(0).into_components().is_empty());
    }
}

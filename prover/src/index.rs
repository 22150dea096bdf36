//! An index of a chunk: the outputs that each transaction names, and the connected components that they form.

use std::collections::BTreeMap;
use std::ops::Range;

use checker::evidence::TouchedIndex;
use checker::{Chunk, Counterexample, Entry, Finding, Invariant, commands};
use ledger::{Contract, Intent, Movements, Origin, OutputId, Position, RecordedOutcome};

#[derive(Debug)]
pub(crate) struct ChunkIndex {
    /// The entries of each unit, which is a single transaction or an atomic group.
    pub(crate) units: Vec<Range<usize>>,
    /// The outputs that each entry names.
    pub(crate) names: Vec<NamedOutputs>,
    output_count: usize,
}

/// The outputs that a transaction names, as indexes into the chunk's touched outputs.
#[derive(Debug, Clone, Default)]
pub(crate) struct NamedOutputs {
    pub(crate) inputs: Vec<usize>,
    pub(crate) references: Vec<usize>,
    pub(crate) outputs: Vec<usize>,
}

impl NamedOutputs {
    pub(crate) fn all(&self) -> impl Iterator<Item = usize> {
        self.inputs.iter().chain(&self.references).chain(&self.outputs).copied()
    }
}

impl ChunkIndex {
    /// Fails unless the evidence lists every output that its transactions name exactly once.
    pub(crate) fn of(chunk: &Chunk) -> Result<Self, Finding> {
        let index = TouchedIndex::of(&chunk.touched).map_err(|position| {
            let output = chunk.touched.get(position).map(|output| output.id);
            let counterexample = Counterexample::new(Invariant::Completeness, "an output is listed twice");
            Finding::from(Counterexample { output, ..counterexample })
        })?;
        let ids: BTreeMap<OutputId, usize> = if chunk.entries.iter().any(is_command) {
            chunk.touched.iter().enumerate().map(|(position, output)| (output.id, position)).collect()
        } else {
            BTreeMap::new()
        };
        let names: Vec<NamedOutputs> =
            chunk.entries.iter().map(|entry| names(chunk, entry, &index, &ids)).collect::<Result<_, _>>()?;
        Ok(Self { units: chunk.units(), names, output_count: chunk.touched.len() })
    }

    /// Groups the units into components. Two units are linked if both name an output that one of them creates or
    /// consumes. Reading an output alone creates no link. The same holds for a policy that one of them changes.
    pub(crate) fn components(&self, chunk: &Chunk) -> Vec<Vec<usize>> {
        let mut sets = DisjointSets::new(self.units.len());
        let mut changer: Vec<Option<usize>> = vec![None; self.output_count];
        for (unit, range) in self.units.iter().enumerate() {
            for names in self.names.get(range.clone()).unwrap_or_default() {
                for output in names.inputs.iter().chain(&names.outputs) {
                    if let Some(changer) = changer.get_mut(*output) {
                        sets.join(*changer.get_or_insert(unit), unit);
                    }
                }
            }
        }
        for (unit, range) in self.units.iter().enumerate() {
            for names in self.names.get(range.clone()).unwrap_or_default() {
                for changer in names.references.iter().filter_map(|output| *changer.get(*output)?) {
                    sets.join(changer, unit);
                }
            }
        }
        self.link_policies(chunk, &mut sets);
        sets.into_components()
    }

    fn link_policies(&self, chunk: &Chunk, sets: &mut DisjointSets) {
        let units = self.units.iter().enumerate();
        let entries =
            units.flat_map(|(unit, range)| chunk.entries[range.clone()].iter().map(move |entry| (unit, entry)));
        let mut changers = BTreeMap::new();
        for (unit, entry) in entries.clone() {
            if let Some(signed) = entry.received.policy_change() {
                sets.join(*changers.entry(signed.change.party).or_insert(unit), unit);
            }
        }
        for (unit, entry) in entries {
            let signers = &entry.received.transaction().body.signers;
            signers.iter().filter_map(|party| changers.get(party)).for_each(|changer| sets.join(*changer, unit));
        }
    }
}

fn names(
    chunk: &Chunk,
    entry: &Entry,
    index: &TouchedIndex<'_>,
    ids: &BTreeMap<OutputId, usize>,
) -> Result<NamedOutputs, Finding> {
    let wrong = |message: &str| {
        let counterexample = Counterexample::new(Invariant::Completeness, message);
        Finding::from(counterexample.naming(entry.id(), Some(entry.sequence)))
    };
    let find = |origin: &Origin, contract: &Contract| {
        index.find(origin, contract).ok_or_else(|| wrong("an output is named and not listed"))
    };
    match &entry.received.transaction().body.intent {
        Intent::Movements(Movements { inputs, references, outputs, .. }) => Ok(NamedOutputs {
            inputs: inputs.iter().map(|input| find(&input.origin, &input.contract)).collect::<Result<_, _>>()?,
            references: references.iter().map(|it| find(&it.origin, &it.contract)).collect::<Result<_, _>>()?,
            outputs: commands::originated(entry.id(), outputs)
                .map(|(origin, contract)| find(&origin, contract))
                .collect::<Result<_, _>>()?,
        }),
        Intent::Command(command) => {
            let RecordedOutcome::Committed { chosen } = &entry.outcome else { return Ok(NamedOutputs::default()) };
            let listed = |id: &OutputId| ids.get(id).copied().ok_or_else(|| wrong("a chosen output is not listed"));
            let inputs: Vec<usize> = chosen.iter().map(listed).collect::<Result<_, _>>()?;
            let created = commands::creates(command, &positions(chunk, &inputs)).unwrap_or_default();
            let outputs = commands::originated(entry.id(), &created);
            let outputs = outputs.map(|(origin, contract)| find(&origin, contract)).collect::<Result<_, _>>()?;
            Ok(NamedOutputs { inputs, references: Vec::new(), outputs })
        }
    }
}

fn positions(chunk: &Chunk, outputs: &[usize]) -> Vec<Position> {
    let contracts = outputs.iter().filter_map(|output| chunk.touched.get(*output)).map(|touched| touched.contract);
    contracts
        .filter_map(|contract| match contract {
            Contract::Position(position) => Some(position),
            Contract::Grant(_) | Contract::Allocation(_) => None,
        })
        .collect()
}

pub(crate) fn is_command(entry: &Entry) -> bool {
    matches!(entry.received.transaction().body.intent, Intent::Command(_))
}

/// Union-find. The smallest member represents its set.
struct DisjointSets {
    parents: Vec<usize>,
}

impl DisjointSets {
    fn new(count: usize) -> Self {
        Self { parents: (0..count).collect() }
    }

    fn root(&mut self, mut of: usize) -> usize {
        loop {
            let parent = self.parents.get(of).copied().unwrap_or(of);
            if parent == of {
                return of;
            }
            let above = self.parents.get(parent).copied().unwrap_or(parent);
            if let Some(slot) = self.parents.get_mut(of) {
                *slot = above;
            }
            of = above;
        }
    }

    fn join(&mut self, a: usize, b: usize) {
        let (a, b) = (self.root(a), self.root(b));
        if let Some(slot) = self.parents.get_mut(a.max(b)) {
            *slot = a.min(b);
        }
    }

    fn into_components(mut self) -> Vec<Vec<usize>> {
        let mut components: Vec<Vec<usize>> = Vec::new();
        let mut of_root: Vec<Option<usize>> = vec![None; self.parents.len()];
        for member in 0..self.parents.len() {
            let root = self.root(member);
            let Some(slot) = of_root.get_mut(root) else { continue };
            let component = *slot.get_or_insert_with(|| {
                components.push(Vec::new());
                components.len().saturating_sub(1)
            });
            if let Some(members) = components.get_mut(component) {
                members.push(member);
            }
        }
        components
    }
}

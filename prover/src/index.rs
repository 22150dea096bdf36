//! Indexes all chunks of a batch: the objects (outputs, terms, notes and flags) that each transaction accesses, the
//! history of each object, and the connected components of dependent transactions.

use std::collections::{BTreeMap, HashMap};
use std::ops::Range;

use checker::controls::{self, Flag, FlagCheck};
use checker::evidence::TouchedOutputIndex;
use checker::{Chunk, Counterexample, Entry, Fate, Finding, Invariant, Touched, commands, notes, rules};
use foldhash::fast::RandomState;
use ledger::{Contract, Intent, Movements, Origin, OutputId, Position, RecordedOutcome, Rejection, TermsId};

use crate::pattern::AccessRole;

#[derive(Debug, Default)]
pub(crate) struct BatchIndex<'a> {
    pub(crate) transactions: Vec<IndexedTransaction<'a>>,
    /// The range of transaction indexes for each submission, which is a single transaction or an atomic group.
    pub(crate) submission_ranges: Vec<Range<usize>>,
    /// The outputs, terms and notes that the batch refers to, sorted by first mention.
    pub(crate) objects: Vec<IndexedObject<'a>>,
    /// Every occurrence of an output, terms or note in the evidence, in log order.
    object_occurrences: Vec<ObjectOccurrence<'a>>,
    /// Maps output ids to object indexes. Empty if no lookup by id is needed, because the batch has one chunk and no
    /// command.
    objects_by_output_id: HashMap<&'a OutputId, usize, RandomState>,
    objects_by_terms_or_note_id: HashMap<TermsId, usize, RandomState>,
    objects_by_flag: HashMap<Flag, usize, RandomState>,
}

#[derive(Debug)]
pub(crate) struct IndexedTransaction<'a> {
    pub(crate) chunk: &'a Chunk,
    pub(crate) entry: &'a Entry,
    pub(crate) submission_index: usize,
    /// For a rejection by an issuer's controls, the index of the access that it cites.
    pub(crate) cited_flag_access: Option<usize>,
    /// The number of grants of each flag that the transaction creates and revokes if it commits.
    pub(crate) flag_changes: BTreeMap<Flag, (u32, u32)>,
    occurrence_range: Range<usize>,
}

#[derive(Debug)]
pub(crate) struct IndexedObject<'a> {
    pub(crate) identity: ObjectIdentity<'a>,
    /// The indexes in `BatchIndex::object_occurrences` of the object's first and last occurrence in the evidence.
    first_and_last_occurrence: Option<(usize, usize)>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum ObjectIdentity<'a> {
    /// An output, with its entry in the first chunk that touches it.
    Output(&'a Touched),
    /// A set of trade terms or a note, identified by the key under which the ledger records its use.
    TermsOrNote(TermsId),
    Flag(Flag),
}

#[derive(Debug)]
struct ObjectOccurrence<'a> {
    object_index: usize,
    kind: OccurrenceKind<'a>,
    /// The index of the same object's next occurrence in the evidence, or 0 if there is none.
    next_occurrence_index: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum OccurrenceKind<'a> {
    /// A transaction accesses the object. `index` is the position among that transaction's
    /// [accesses](BatchIndex::accesses).
    Access { transaction: usize, index: usize, role: AccessRole },
    /// The output's state as recorded in the evidence at the start or end of a chunk.
    ChunkBoundaryState(&'a Fate),
}

impl<'a> BatchIndex<'a> {
    /// Builds the index. Fails unless each chunk lists every output that its transactions touch exactly once.
    pub(crate) fn from_chunks(chunks: &[&'a Chunk]) -> Result<Self, Finding> {
        let entries = || chunks.iter().flat_map(|chunk| &chunk.entries);
        let (count, listed) = (entries().count(), chunks.iter().map(|chunk| chunk.touched.len()).sum());
        let needs_ids = chunks.len() > 1 || entries().any(is_command);
        // Infer whether the ledger enforces that terms settle only once, because the evidence has no protocol version.
        // Notes, signing policies and `TermsSettled` rejections occur only in protocol versions that have this rule.
        let implies_single_settlement = |entry: &Entry| {
            !entry.received.transaction().body.notes.is_empty()
                || matches!(entry.outcome, RecordedOutcome::Rejected(Rejection::TermsSettled { .. }))
        };
        let terms_settle_once =
            chunks.iter().any(|chunk| chunk.policies.is_some()) || entries().any(implies_single_settlement);
        let mut index = Self::default();
        index.transactions.reserve(count);
        index.objects.reserve(listed + count);
        index.object_occurrences.reserve(3 * listed);
        index.objects_by_output_id.reserve(if needs_ids { listed } else { 0 });
        for chunk in chunks {
            let touched_outputs = TouchedOutputIndex::new(&chunk.touched)
                .map_err(|duplicate| duplicate_output_finding(&chunk.touched[duplicate]))?;
            let objects = chunk
                .touched
                .iter()
                .map(|output| index.add_listed_output(output, needs_ids))
                .collect::<Result<Vec<_>, _>>()?;
            let find = |origin: &Origin, contract: &Contract| Some(objects[touched_outputs.find(origin, contract)?]);
            let mut grant_counts = ClaimedGrantCounts::default();
            for unit in chunk.units() {
                let first = index.transactions.len();
                for entry in &chunk.entries[unit] {
                    let (unit, mentions) =
                        (index.submission_ranges.len(), index.object_occurrences.len()..index.object_occurrences.len());
                    index.transactions.push(IndexedTransaction {
                        chunk,
                        entry,
                        submission_index: unit,
                        cited_flag_access: None,
                        flag_changes: BTreeMap::new(),
                        occurrence_range: mentions,
                    });
                    index.add_outputs(entry, &find).ok_or_else(|| {
                        Counterexample::new(Invariant::Completeness, "an output is named and not listed")
                            .naming(entry.id(), Some(entry.sequence))
                    })?;
                    index.add_terms_and_notes(entry, terms_settle_once);
                    if !chunk.grant_counts.is_empty() {
                        index.add_flags(chunk, entry, &mut grant_counts)?;
                    }
                }
                grant_counts.end_submission(index.transactions[first].entry.outcome.is_committed());
                index.submission_ranges.push(first..index.transactions.len());
            }
            for (object, output) in objects.iter().zip(&chunk.touched) {
                index.add_occurrence(*object, OccurrenceKind::ChunkBoundaryState(&output.after));
            }
        }
        Ok(index)
    }

    /// Adds an output to the index, and returns its object index. If an earlier chunk already listed the output, this
    /// chunk's initial state is added to the output's history, so that it is verified rather than assumed.
    fn add_listed_output(&mut self, output: &'a Touched, needs_ids: bool) -> Result<usize, Finding> {
        let new = self.objects.len();
        let object = if needs_ids { *self.objects_by_output_id.entry(&output.id).or_insert(new) } else { new };
        if object == new {
            self.objects
                .push(IndexedObject { identity: ObjectIdentity::Output(output), first_and_last_occurrence: None });
        } else if self.output(object).is_some_and(|it| (it.origin, it.contract) == (output.origin, output.contract)) {
            self.add_occurrence(object, OccurrenceKind::ChunkBoundaryState(&output.before));
        } else {
            return Err(duplicate_output_finding(output));
        }
        Ok(object)
    }

    fn add_outputs(&mut self, entry: &Entry, find: &impl Fn(&Origin, &Contract) -> Option<usize>) -> Option<()> {
        let command_outputs;
        let created_outputs = match (&entry.received.transaction().body.intent, &entry.outcome) {
            (Intent::Movements(Movements { inputs, references, outputs, .. }), _) => {
                for input in inputs {
                    self.add_access(find(&input.origin, &input.contract)?, AccessRole::Input);
                }
                for reference in references {
                    self.add_access(find(&reference.origin, &reference.contract)?, AccessRole::ReferenceInput);
                }
                outputs
            }
            (Intent::Command(command), RecordedOutcome::Committed { chosen }) => {
                let mut positions: Vec<Position> = Vec::with_capacity(chosen.len());
                for id in chosen {
                    let output = self.output(*self.objects_by_output_id.get(id)?)?;
                    self.add_access(find(&output.origin, &output.contract)?, AccessRole::Input);
                    if let Contract::Position(position) = output.contract {
                        positions.push(position);
                    }
                }
                command_outputs = commands::created_outputs(command, &positions).unwrap_or_default();
                &command_outputs
            }
            (Intent::Command(_), RecordedOutcome::Rejected(_)) => return Some(()),
        };
        for (origin, contract) in commands::outputs_with_origins(entry.id(), created_outputs) {
            self.add_access(find(&origin, contract)?, AccessRole::CreatedOutput);
        }
        Some(())
    }

    fn add_terms_and_notes(&mut self, entry: &Entry, terms_settle_once: bool) {
        let body = &entry.received.transaction().body;
        let terms = rules::open_terms(&entry.received).into_iter().filter(|_| terms_settle_once);
        let terms = terms
            .map(|(key, settles)| (key, if settles { AccessRole::SettledTerms } else { AccessRole::ProposedTerms }));
        for (key, role) in
            terms.chain(notes::note_indexes_by_id(body).into_keys().map(|id| (id.index_key(), AccessRole::Note)))
        {
            let object = *self.objects_by_terms_or_note_id.entry(key).or_insert_with(|| {
                self.objects.push(IndexedObject {
                    identity: ObjectIdentity::TermsOrNote(key),
                    first_and_last_occurrence: None,
                });
                self.objects.len() - 1
            });
            self.add_access(object, role);
        }
    }

    /// Adds the flags that a transaction reads, in order of precedence, and then those that it changes.
    ///
    /// A rejection can fit several flags, such as a holder's freeze and its entry on the allow list. `counts` serves
    /// only to choose the one that it cites. The solver verifies that choice.
    fn add_flags(&mut self, chunk: &Chunk, entry: &Entry, counts: &mut ClaimedGrantCounts) -> Result<(), Finding> {
        let body = &entry.received.transaction().body;
        let (checks, changes) = (controls::flag_checks(body), controls::flag_changes(&body.intent));
        let cited = checks.iter().enumerate();
        let cited =
            cited.filter(|(_, it)| matches!(&entry.outcome, RecordedOutcome::Rejected(why) if *why == it.rejection));
        let cited = cited.min_by_key(|(_, check)| counts.passes(chunk, check)).map(|(number, _)| number);
        let transaction = self.transactions.last_mut().expect("the transaction has been added");
        transaction.cited_flag_access = cited.map(|number| transaction.occurrence_range.len() + number);
        transaction.flag_changes.clone_from(&changes);
        let reads =
            checks.iter().map(|it| (it.flag, if it.needs_grant { AccessRole::SetFlag } else { AccessRole::ClearFlag }));
        for (flag, role) in reads.chain(changes.keys().map(|flag| (*flag, AccessRole::ChangedFlag))) {
            if !chunk.grant_counts.contains_key(&flag) {
                let counterexample = Counterexample::new(Invariant::Completeness, "the evidence omits a flag");
                return Err(counterexample.naming(entry.id(), Some(entry.sequence)).into());
            }
            let object = *self.objects_by_flag.entry(flag).or_insert_with(|| {
                self.objects
                    .push(IndexedObject { identity: ObjectIdentity::Flag(flag), first_and_last_occurrence: None });
                self.objects.len() - 1
            });
            self.add_access(object, role);
        }
        counts
            .tentative
            .extend(changes.into_iter().map(|(flag, (up, down))| (flag, i128::from(up) - i128::from(down))));
        Ok(())
    }

    /// Records that the most recently added transaction accesses `object` in the given role.
    fn add_access(&mut self, object: usize, role: AccessRole) {
        let transaction = self.transactions.len() - 1;
        let index = self.transactions[transaction].occurrence_range.len();
        self.transactions[transaction].occurrence_range.end += 1;
        self.add_occurrence(object, OccurrenceKind::Access { transaction, index, role });
    }

    fn add_occurrence(&mut self, object: usize, kind: OccurrenceKind<'a>) {
        let new = self.object_occurrences.len();
        self.object_occurrences.push(ObjectOccurrence { object_index: object, kind, next_occurrence_index: 0 });
        match &mut self.objects[object].first_and_last_occurrence {
            Some((_, last)) => self.object_occurrences[std::mem::replace(last, new)].next_occurrence_index = new,
            none => *none = Some((new, new)),
        }
    }

    pub(crate) fn output(&self, object: usize) -> Option<&'a Touched> {
        match self.objects[object].identity {
            ObjectIdentity::Output(output) => Some(output),
            ObjectIdentity::TermsOrNote(_) | ObjectIdentity::Flag(_) => None,
        }
    }

    /// Returns the objects that a transaction accesses: its inputs, references and outputs, then its terms and notes
    /// sorted by id, and then its flags.
    pub(crate) fn accesses(&self, transaction: usize) -> impl Iterator<Item = (usize, AccessRole)> {
        self.object_occurrences[self.transactions[transaction].occurrence_range.clone()].iter().filter_map(|mention| {
            match mention.kind {
                OccurrenceKind::Access { role, .. } => Some((mention.object_index, role)),
                OccurrenceKind::ChunkBoundaryState(_) => None,
            }
        })
    }

    /// Returns the outputs that a transaction accesses in the given role.
    pub(crate) fn outputs(&self, transaction: usize, role: AccessRole) -> impl Iterator<Item = &'a Touched> {
        self.accesses(transaction)
            .filter(move |(_, other)| *other == role)
            .filter_map(|(object, _)| self.output(object))
    }

    /// Returns the accesses and recorded states of an output, terms or note, in log order.
    pub(crate) fn history(&self, object: usize) -> impl Iterator<Item = OccurrenceKind<'a>> {
        let first = self.objects[object].first_and_last_occurrence.map(|(first, _)| &self.object_occurrences[first]);
        std::iter::successors(first, |mention| {
            (mention.next_occurrence_index > 0).then(|| &self.object_occurrences[mention.next_occurrence_index])
        })
        .map(|it| it.kind)
    }

    /// Returns the transactions that access an output, terms or note, in log order.
    pub(crate) fn accessing_transactions(&self, object: usize) -> impl Iterator<Item = (usize, AccessRole)> {
        self.history(object).filter_map(|mention| match mention {
            OccurrenceKind::Access { transaction, role, .. } => Some((transaction, role)),
            OccurrenceKind::ChunkBoundaryState(_) => None,
        })
    }

    /// Returns the connected component of each submission (a transaction or atomic group), numbered in order of first
    /// appearance. Two submissions are connected if they share an output, terms, note or policy that the batch attempts
    /// to write.
    pub(crate) fn connected_component_indexes(&self) -> Vec<usize> {
        let mut sets = DisjointSets::new(self.submission_ranges.len());
        let unit = |(transaction, _): (usize, AccessRole)| self.transactions[transaction].submission_index;
        for object in 0..self.objects.len() {
            if let Some(writer) = self.accessing_transactions(object).find(|(_, role)| role.writes()).map(unit) {
                self.accessing_transactions(object)
                    .map(unit)
                    .filter(|user| *user != writer)
                    .for_each(|user| sets.join(writer, user));
            }
        }
        let mut policy_writers = BTreeMap::new();
        for IndexedTransaction { entry, submission_index: unit, .. } in &self.transactions {
            if let Some(signed) = entry.received.policy_change() {
                sets.join(*policy_writers.entry(signed.change.party).or_insert(*unit), *unit);
            }
        }
        for IndexedTransaction { entry, submission_index: unit, .. } in
            self.transactions.iter().filter(|_| !policy_writers.is_empty())
        {
            let signers = &entry.received.transaction().body.signers;
            signers.iter().filter_map(|party| policy_writers.get(party)).for_each(|changer| sets.join(*changer, *unit));
        }
        sets.into_set_indexes()
    }
}

/// The changes to the flags within a chunk so far, according to the claimed outcomes.
#[derive(Default)]
struct ClaimedGrantCounts {
    committed: BTreeMap<Flag, i128>,
    /// The changes by earlier members of the current atomic group.
    tentative: Vec<(Flag, i128)>,
}

impl ClaimedGrantCounts {
    fn passes(&self, chunk: &Chunk, FlagCheck { flag, needs_grant, .. }: &FlagCheck) -> bool {
        let prior = chunk.grant_counts.get(flag).copied().map(i128::from);
        let tentative = self.tentative.iter().filter(|(changed, _)| changed == flag).map(|(_, change)| *change);
        (tentative.chain(prior).chain(self.committed.get(flag).copied()).sum::<i128>() > 0) == *needs_grant
    }

    fn end_submission(&mut self, is_committed: bool) {
        for (flag, change) in self.tentative.drain(..).filter(|_| is_committed) {
            *self.committed.entry(flag).or_default() += change;
        }
    }
}

fn duplicate_output_finding(output: &Touched) -> Finding {
    Counterexample::new(Invariant::Completeness, "an output is listed twice").about(output.id).into()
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

    fn root(&mut self, mut member: usize) -> usize {
        while self.parents[member] != member {
            self.parents[member] = self.parents[self.parents[member]];
            member = self.parents[member];
        }
        member
    }

    fn join(&mut self, a: usize, b: usize) {
        let (a, b) = (self.root(a), self.root(b));
        self.parents[a.max(b)] = a.min(b);
    }

    /// Numbers the disjoint sets from 0, and returns the set index of each member.
    fn into_set_indexes(self) -> Vec<usize> {
        let (mut numbers, mut sets) = (Vec::with_capacity(self.parents.len()), 0);
        for (member, parent) in self.parents.into_iter().enumerate() {
            numbers.push(if parent == member { sets } else { numbers[parent] });
            sets += usize::from(parent == member);
        }
        numbers
    }
}

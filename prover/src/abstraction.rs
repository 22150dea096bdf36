//! Turns the evidence of a chunk into instances of patterns, in one pass. No rule is executed here.
//!
//! The pass tracks the state that the claimed outcomes imply for each output. Each transaction's instance starts from
//! the states in which the previous ones ended, so by induction the proofs of all instances cover the chunk. A group that
//! does not commit restores the states from before its first member.

mod facts;
mod policies;

use std::cmp::Ordering;
use std::ops::Range;

use checker::{Chunk, Counterexample, Entry, Fate, Finding, Invariant};
use client::Total;
use ledger::{AssetType, AtomicGroupId, Quantity, RecordedOutcome, Rejection};

use crate::index::{ChunkIndex, is_command};
use crate::pattern::{
    BalancePattern, Claim, Completeness, Expiry, Flow, GroupPattern, MemberOutcome, MemberPattern, OutputPattern,
    Pattern, Rank, Role, State, Term, TransactionPattern, Writer,
};

pub use policies::PolicySubject;

/// One proof obligation of a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// The full pattern, with one element for every output, amount or member.
    pub pattern: Pattern,
    /// The chunk's entries that it covers: one transaction, or the members of a group. For a window of policy
    /// accesses, this is the first transaction.
    pub entries: Range<usize>,
    /// The actual amount of each term of a balance, or the counters and times of a transition. Empty for other patterns.
    pub amounts: Vec<i128>,
    /// Set for policy patterns.
    pub subject: Option<PolicySubject>,
}

impl Instance {
    const fn new(pattern: Pattern, entries: Range<usize>) -> Self {
        Self { pattern, entries, amounts: Vec::new(), subject: None }
    }
}

/// Calls `visit` with each instance: those for outputs in log order, then those for policies. If the replay has accepted
/// the chunk, stateless validation is not repeated.
///
/// Fails if the tracked states are not those that the chunk claims to end with.
pub(crate) fn for_each_instance(
    chunk: &Chunk,
    index: &ChunkIndex,
    replay_accepts: bool,
    visit: &mut dyn FnMut(Instance),
) -> Result<(), Finding> {
    let mut last_use = vec![None; chunk.touched.len()];
    for (position, names) in index.names.iter().enumerate() {
        names.all().for_each(|output| last_use[output] = Some(position));
    }
    let states = chunk.touched.iter().map(|output| output.before).collect();
    let mut pass = AbstractionPass { chunk, index, replay_accepts, states, last_use, visit };
    for unit in &index.units {
        let first = &chunk.entries[unit.start];
        match first.received.transaction().body.atomic {
            Some(group) => pass.group(group, unit.clone()),
            None => pass.transaction(unit.start, own_result(first), Execution::Final),
        }
    }
    match chunk.touched.iter().zip(&pass.states).find(|(output, state)| output.after != **state) {
        Some((output, _)) => {
            let message = "the claimed final state of an output does not follow from the outcomes";
            Err(Counterexample::new(Invariant::PostState, message).about(output.id).into())
        }
        None => policies::for_each_instance(chunk, pass.visit),
    }
}

struct AbstractionPass<'a> {
    chunk: &'a Chunk,
    index: &'a ChunkIndex,
    replay_accepts: bool,
    /// The current state of each touched output.
    states: Vec<Fate>,
    /// The last entry that names each touched output.
    last_use: Vec<Option<usize>>,
    visit: &'a mut dyn FnMut(Instance),
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Execution {
    /// The transaction's effects last.
    Final,
    /// Its group fails, so its effects are rolled back.
    Tentative,
    /// Its group fails and contains a command. The evidence omits the outputs that the command selected before the
    /// rollback, so only the replay can check what the members observed and which of them failed.
    Unobservable,
}

impl AbstractionPass<'_> {
    fn group(&mut self, group: AtomicGroupId, unit: Range<usize>) {
        let entries = &self.chunk.entries[unit.clone()];
        let completeness = facts::completeness(self.chunk, group, entries);
        let execution = if entries.iter().all(|entry| entry.outcome.is_committed()) {
            Execution::Final
        } else if completeness == Completeness::Complete && entries.len() > 1 && entries.iter().any(is_command) {
            Execution::Unobservable
        } else {
            Execution::Tentative
        };
        let named = self.index.names[unit.clone()].iter().flat_map(|names| names.all());
        let before: Vec<(usize, Fate)> = named.map(|output| (output, self.states[output])).collect();
        let members = member_patterns(entries, completeness);
        let pattern = Pattern::Group(GroupPattern { completeness, members: members.clone() });
        (self.visit)(Instance::new(pattern, unit.clone()));
        for (position, MemberPattern { result, .. }) in unit.zip(members) {
            let claim = if execution == Execution::Unobservable { Claim::Skipped } else { result };
            self.transaction(position, claim, execution);
            if matches!(result, Claim::Fails(_)) {
                before.iter().for_each(|(output, state)| self.states[*output] = *state);
            }
        }
    }

    /// Visits the instances of one transaction, and advances the states past it.
    fn transaction(&mut self, position: usize, claim: Claim, execution: Execution) {
        let (chunk, entry, names) = (self.chunk, &self.chunk.entries[position], &self.index.names[position]);
        let body = &entry.received.transaction().body;
        let terms = self.terms(position);
        let pattern = Pattern::Transaction(TransactionPattern {
            admissible: self.replay_accepts || facts::is_admissible(chunk, entry),
            expired: body.valid_until <= chunk.log_time,
            head_unknown: body.seen_head.is_some_and(|seen| entry.observed_root != Some(seen.log_root)),
            wrong_selection: facts::has_wrong_selection(chunk, entry, names),
            claim: if facts::details_match(chunk, entry, names) { claim } else { Claim::Contradictory },
            outputs: self.advance(position, claim, execution),
        });
        (self.visit)(Instance::new(pattern, position..position + 1));
        for terms in terms.chunk_by(|one, next| one.asset == next.asset) {
            (self.visit)(balance(position, terms, claim));
        }
    }

    /// Moves each output of a transaction to its claimed next state, and describes the transitions.
    fn advance(&mut self, position: usize, claim: Claim, execution: Execution) -> Vec<OutputPattern> {
        let (chunk, entry, names) = (self.chunk, &self.chunk.entries[position], &self.index.names[position]);
        let inputs = facts::movements(entry).map(|movements| movements.inputs.as_slice()).unwrap_or_default();
        let observations = if execution == Execution::Unobservable { &[] } else { entry.observations.as_slice() };
        let citation = facts::citation(entry, names);
        let transition = |(index, output): (usize, usize)| {
            let before = self.states[output];
            let (role, if_applied) = match index.checked_sub(names.inputs.len()) {
                None => (Role::Input, Fate::Spent { by: entry.id() }),
                Some(reference) if reference < names.references.len() => (Role::Reference, before),
                Some(_) => (Role::Created, Fate::Live { created_at: entry.sequence }),
            };
            if execution == Execution::Final && self.last_use[output] == Some(position) {
                self.states[output] = chunk.touched[output].after;
            } else if claim == Claim::Passes {
                self.states[output] = if_applied;
            }
            let state = |fate: Fate| abstract_state(fate, before, entry);
            OutputPattern {
                rank: citation.map_or(Rank::Before, |cited| match index.cmp(&cited.position) {
                    Ordering::Less => Rank::Before,
                    Ordering::Equal => Rank::Cited(cited.state.map(state)),
                    Ordering::Greater => Rank::After,
                }),
                role,
                expiry: inputs.get(index).map_or(Expiry::Fits, |input| facts::expiry(input, chunk.log_time)),
                before: state(before),
                observed: observations.get(index).copied().flatten().map(state),
                after: state(self.states[output]),
            }
        };
        names.all().enumerate().map(transition).collect()
    }

    /// The amounts that a transaction moves, sorted by asset.
    fn terms(&self, position: usize) -> Vec<AssetTerm> {
        let (chunk, names) = (self.chunk, &self.index.names[position]);
        let mut terms = Vec::with_capacity(names.inputs.len() + names.outputs.len());
        let mut add = |(asset, quantity): (AssetType, Quantity), flow, unspent| {
            terms.push(AssetTerm { asset, quantity, term: Term { flow, negative: quantity.is_negative(), unspent } });
        };
        let created = names.outputs.iter().map(|output| {
            (*output, if facts::is_granted(chunk, *output, names) { Flow::GrantedOutput } else { Flow::Output })
        });
        for (output, flow) in names.inputs.iter().map(|output| (*output, Flow::Input)).chain(created) {
            if let Some(value) = chunk.touched[output].contract.value() {
                add(value, flow, self.states[output].is_live());
            }
        }
        for change in facts::movements(&chunk.entries[position]).iter().flat_map(|movements| &movements.supply) {
            add((change.asset, change.quantity), Flow::Supply, false);
        }
        terms.sort_unstable_by_key(|term| term.asset);
        terms
    }
}

struct AssetTerm {
    asset: AssetType,
    quantity: Quantity,
    term: Term,
}

fn balance(position: usize, terms: &[AssetTerm], claim: Claim) -> Instance {
    // the amounts of a valid command can add up to more than a quantity holds
    let (mut inflow, mut outflow) = (Total::default(), Total::default());
    for AssetTerm { quantity, term, .. } in terms {
        match term.flow {
            Flow::Input | Flow::Supply => inflow.add(*quantity),
            Flow::Output | Flow::GrantedOutput => outflow.add(*quantity),
        }
    }
    let (terms, amounts) = terms.iter().map(|it| (it.term, it.quantity.minor_units())).unzip();
    let pattern = BalancePattern { conserved: inflow == outflow, applied: claim == Claim::Passes, terms };
    Instance { amounts, ..Instance::new(Pattern::Balance(pattern), position..position + 1) }
}

/// Replaces the id or log position in a state by its relation to the prior state and to the transaction.
fn abstract_state(fate: Fate, before: Fate, entry: &Entry) -> State {
    let writer = |is_this: bool| match (fate == before, is_this) {
        (true, _) => Writer::Earlier,
        (false, true) => Writer::This,
        (false, false) => Writer::Other,
    };
    match fate {
        Fate::Absent => State::Absent,
        Fate::Live { created_at } => State::Unspent(writer(created_at == entry.sequence)),
        Fate::Spent { by } => State::Spent(writer(by == entry.id())),
    }
}

/// A complete group is executed up to the first member that claims a failure of its own.
fn member_patterns(entries: &[Entry], completeness: Completeness) -> Vec<MemberPattern> {
    let (blamed, mut is_running) = (blamed_member(entries), completeness == Completeness::Complete);
    let pattern = |(member, entry)| {
        let result = if is_running { own_result(entry) } else { Claim::Skipped };
        is_running = result == Claim::Passes;
        MemberPattern { result, blamed: blamed == Some(member), outcome: member_outcome(entry) }
    };
    entries.iter().enumerate().map(pattern).collect()
}

/// The result that an outcome implies for a transaction that was executed.
fn own_result(entry: &Entry) -> Claim {
    match (&entry.outcome, member_outcome(entry)) {
        (RecordedOutcome::Rejected(reason), MemberOutcome::Rejected) => Claim::Fails(reason.code()),
        _ => Claim::Passes,
    }
}

const fn member_outcome(entry: &Entry) -> MemberOutcome {
    match entry.outcome {
        RecordedOutcome::Committed { .. } => MemberOutcome::Committed,
        RecordedOutcome::Rejected(Rejection::GroupMemberRejected { code, .. }) => MemberOutcome::OtherRejected(code),
        RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member }) => MemberOutcome::OtherSequenced(member),
        RecordedOutcome::Rejected(_) => MemberOutcome::Rejected,
    }
}

/// The member that the outcomes of a group blame for its failure, if they agree on one.
fn blamed_member(entries: &[Entry]) -> Option<usize> {
    let mut blamed = entries.iter().filter_map(|entry| match entry.outcome {
        RecordedOutcome::Rejected(Rejection::GroupMemberRejected { member, .. }) => Some(usize::from(member)),
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    });
    let first = blamed.next()?;
    blamed.all(|member| member == first).then_some(first)
}

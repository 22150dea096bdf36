//! Turns the evidence of a batch into proof obligations. This module only splits the evidence, renumbers ids and
//! compares values. It executes no stateful rule and computes no state. The [lemmas](crate::lemmas) show that the
//! obligations together imply that the batch is linearizable.

mod facts;
mod history;
mod policies;

use std::cmp::Ordering;

use checker::{Chunk, Entry, Finding};
use client::Total;
use ledger::{AssetType, Party, Quantity, RecordedOutcome, Rejection, TransactionId};

use crate::index::{BatchIndex, IndexedTransaction, MentionKind, is_command};
use crate::pattern::{
    BalancePattern, ClaimedExecution, Comparison, Completeness, Flow, GroupPattern, MemberOutcome, MemberPattern,
    OrderPattern, Pattern, Role, Term, TransactionPattern, sorted_set,
};

pub(crate) use facts::{outcome_name, winner};

/// One proof obligation of a batch. Transactions are numbered from 0 across all of its chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Instance {
    /// The obligation's structure without concrete values. It has one element for each object access, amount or atomic
    /// group member that the obligation covers.
    pub pattern: Pattern,
    /// The index, within the batch, of the first transaction that the obligation covers.
    pub transaction: usize,
    /// The concrete amounts, log positions, counters and times, in the order in which the SMT formula declares their
    /// variables.
    pub numbers: Vec<i128>,
    /// The transaction, group, object or policy that the obligation concerns.
    pub subject: Subject,
}

/// The entity that a proof obligation concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Subject {
    /// The obligation concerns a single transaction.
    Transaction,
    /// The obligation concerns the atomic group that starts at the obligation's first transaction.
    Group,
    /// The obligation concerns an object (an output, terms or a note). Objects are numbered by first mention.
    Object(usize),
    /// The obligation concerns a party's signing policy.
    Policy {
        /// The owner of the policy.
        party: Party,
        /// For each access to the policy, the transaction that made it.
        transactions: Vec<usize>,
    },
}

impl Instance {
    const fn new(pattern: Pattern, transaction: usize) -> Self {
        Self { pattern, transaction, numbers: Vec::new(), subject: Subject::Transaction }
    }

    /// Returns the transaction index for each [element](crate::formula::ViolationLabel::element_index) of the
    /// obligation (a history event, group member or policy access). An event that only records a state at a chunk
    /// boundary maps to `None`.
    pub(crate) fn part_transactions(&self, index: &BatchIndex<'_>) -> Vec<Option<usize>> {
        let transaction = |mention| match mention {
            MentionKind::Access { transaction, .. } => Some(transaction),
            MentionKind::Listed(_) => None,
        };
        match &self.subject {
            Subject::Transaction => vec![Some(self.transaction)],
            Subject::Group => index.units[index.transactions[self.transaction].unit].clone().map(Some).collect(),
            Subject::Object(object) => index.history(*object).map(transaction).collect(),
            Subject::Policy { transactions, .. } => transactions.iter().copied().map(Some).collect(),
        }
    }
}

type InstanceVisitor<'a> = &'a mut dyn FnMut(&Instance);

/// The result of executing one transaction, according to the outcomes that the ledger reports.
struct ClaimedResult {
    claim: ClaimedExecution,
    /// The index of the object access (such as an input) that the transaction's rejection cites as its cause.
    cited_access: Option<usize>,
    winner: Option<TransactionId>,
    /// Whether the evidence lists the output states that the transaction read. This is false in a failed atomic group
    /// that contains a command, because the evidence omits the inputs that the command selected before the rollback.
    /// Only the replay can check that group's reads and its cause of failure.
    is_observable: bool,
}

impl ClaimedResult {
    fn compare_to_cited(&self, access: usize) -> Comparison {
        match self.cited_access.map(|cited| access.cmp(&cited)) {
            Some(Ordering::Less) | None => Comparison::Less,
            Some(Ordering::Equal) => Comparison::Equal,
            Some(Ordering::Greater) => Comparison::Greater,
        }
    }

    fn winner_of(&self, access: usize) -> Option<TransactionId> {
        if self.cited_access == Some(access) { self.winner } else { None }
    }
}

/// Calls `visit` with every proof obligation of a batch: first for atomic groups and transactions in log order, then
/// for object histories and signing policies. Stateless validation is skipped if the replay has already accepted the
/// batch.
///
/// Fails if the policy evidence is malformed.
pub(crate) fn for_each_instance(
    index: &BatchIndex<'_>,
    chunks: &[&Chunk],
    replay_accepts: bool,
    visit: InstanceVisitor<'_>,
) -> Result<(), Finding> {
    let (mut claims, mut amounts) = (Vec::with_capacity(index.transactions.len()), Vec::new());
    for unit in &index.units {
        let transactions = &index.transactions[unit.clone()];
        let group = group_pattern(transactions);
        let is_observable = group.as_ref().is_none_or(|group| is_observable(group, transactions));
        if let Some(group) = group.clone() {
            visit(&Instance { subject: Subject::Group, ..Instance::new(Pattern::Group(group), unit.start) });
        }
        for (member, number) in unit.clone().enumerate() {
            let entry = transactions[member].entry;
            let claim = match &group {
                None => individual_result(entry),
                Some(group) if is_observable => group.members[member].result,
                Some(_) => ClaimedExecution::Skipped,
            };
            let cited = if claim == ClaimedExecution::Skipped { None } else { facts::cited_access(index, number) };
            let claimed = ClaimedResult { claim, cited_access: cited, winner: winner(entry), is_observable };
            visit(&order_instance(index, number, claim));
            visit(&transaction_instance(index, number, &claimed, replay_accepts));
            collect_amounts(index, number, &mut amounts);
            amounts
                .chunk_by(|one, next| one.asset == next.asset)
                .for_each(|amounts| visit(&balance_instance(number, amounts)));
            claims.push(claimed);
        }
    }
    history::for_each_instance(index, &claims, visit);
    policies::for_each_instance(chunks, visit)
}

fn transaction_instance(
    index: &BatchIndex<'_>,
    number: usize,
    claimed: &ClaimedResult,
    replay_accepts: bool,
) -> Instance {
    let IndexedTransaction { chunk, entry, .. } = index.transactions[number];
    let body = &entry.received.transaction().body;
    let inputs = facts::movements(entry).map(|movements| movements.inputs.as_slice()).unwrap_or_default();
    let untimely =
        |(access, input)| facts::expiry(input, chunk.log_time).map(|expiry| (claimed.compare_to_cited(access), expiry));
    let pattern = TransactionPattern {
        admissible: replay_accepts || facts::is_admissible(chunk, entry),
        details_match: facts::details_match(index, number),
        expired: body.valid_until <= chunk.log_time,
        head_unknown: body.seen_head.is_some_and(|seen| entry.observed_root != Some(seen.log_root)),
        untimely_inputs: sorted_set(inputs.iter().enumerate().filter_map(untimely)),
        claim: claimed.claim,
        cited_role: claimed.cited_access.and_then(|cited| index.accesses(number).nth(cited)).map(|(_, role)| role),
    };
    Instance::new(Pattern::Transaction(pattern), number)
}

fn order_instance(index: &BatchIndex<'_>, number: usize, claim: ClaimedExecution) -> Instance {
    let IndexedTransaction { chunk, entry, .. } = index.transactions[number];
    let to_i128 = |sequence: ledger::Sequence| i128::from(sequence.get());
    let previous = number.checked_sub(1).map(|previous| index.transactions[previous].entry.sequence);
    let next = previous.map_or(to_i128(chunk.before.next), |previous| to_i128(previous) + 1);
    let (position, stamp, responded) = (to_i128(entry.sequence), to_i128(entry.invoked), entry.responded.map(to_i128));
    let head_size = entry.received.transaction().body.seen_head.map(|head| to_i128(head.size));
    let pattern = OrderPattern {
        next_exceeds_position: next > position,
        stamp_exceeds_position: stamp > position,
        response_exceeds_position: responded.map(|responded| responded > position),
        head_exceeds_position: head_size.map(|size| (size > position, claim)),
    };
    let numbers = vec![position, next, stamp, responded.unwrap_or(0), head_size.unwrap_or(0)];
    Instance { numbers, ..Instance::new(Pattern::Order(pattern), number) }
}

struct AssetTerm {
    asset: AssetType,
    quantity: Quantity,
    flow: Flow,
}

/// Fills `amounts` with the amounts that a transaction moves, sorted by asset.
fn collect_amounts(index: &BatchIndex<'_>, number: usize, amounts: &mut Vec<AssetTerm>) {
    let entry = index.transactions[number].entry;
    amounts.clear();
    for (object, role) in index.accesses(number).filter(|(_, role)| *role != Role::Reference) {
        let Some(contract) = index.output(object).map(|output| &output.contract) else { continue };
        let flow = if role == Role::Input {
            Flow::Input
        } else {
            Flow::Output { granted: facts::is_granted(entry, contract) }
        };
        amounts.extend(contract.value().map(|(asset, quantity)| AssetTerm { asset, quantity, flow }));
    }
    for change in facts::movements(entry).iter().flat_map(|movements| &movements.supply) {
        let issuer_signs = entry.received.transaction().body.signers.contains(&change.asset.issuer);
        amounts.push(AssetTerm { asset: change.asset, quantity: change.quantity, flow: Flow::Supply { issuer_signs } });
    }
    amounts.sort_unstable_by_key(|term| term.asset);
}

fn balance_instance(number: usize, amounts: &[AssetTerm]) -> Instance {
    // Sum into `Total`, because the amounts of a valid command can overflow a `Quantity`.
    let (mut inflow, mut outflow) = (Total::default(), Total::default());
    for AssetTerm { quantity, flow, .. } in amounts {
        match flow {
            Flow::Input | Flow::Supply { .. } => inflow.add(*quantity),
            Flow::Output { .. } => outflow.add(*quantity),
        }
    }
    let terms = amounts.iter().map(|it| Term { flow: it.flow, negative: it.quantity.is_negative() }).collect();
    let numbers = amounts.iter().map(|it| it.quantity.minor_units()).collect();
    Instance {
        numbers,
        ..Instance::new(Pattern::Balance(BalancePattern { conserved: inflow == outflow, terms }), number)
    }
}

fn group_pattern(unit: &[IndexedTransaction<'_>]) -> Option<GroupPattern> {
    let id = unit[0].entry.received.transaction().body.atomic?;
    let entries: Vec<&Entry> = unit.iter().map(|member| member.entry).collect();
    let completeness = facts::completeness(unit[0].chunk, id, &entries);
    Some(GroupPattern { completeness, members: member_patterns(&entries, completeness) })
}

fn is_observable(group: &GroupPattern, unit: &[IndexedTransaction<'_>]) -> bool {
    let is_rolled_back =
        |member: &IndexedTransaction<'_>| is_command(member.entry) && !member.entry.outcome.is_committed();
    group.completeness != Completeness::Complete || unit.len() == 1 || !unit.iter().any(is_rolled_back)
}

/// Builds the proof pattern of each transaction in an atomic group. If all members are present, they execute in order
/// until one fails a check of its own, and the rest are skipped.
fn member_patterns(entries: &[&Entry], completeness: Completeness) -> Vec<MemberPattern> {
    let (blamed, mut is_running) = (blamed_member(entries), completeness == Completeness::Complete);
    let pattern = |(member, entry)| {
        let result = if is_running { individual_result(entry) } else { ClaimedExecution::Skipped };
        is_running = result == ClaimedExecution::Passes;
        MemberPattern { result, blamed: blamed == Some(member), outcome: member_outcome(entry) }
    };
    entries.iter().copied().enumerate().map(pattern).collect()
}

/// Returns the execution result that an executed transaction's recorded outcome implies, ignoring failures of other
/// atomic group members.
fn individual_result(entry: &Entry) -> ClaimedExecution {
    match (&entry.outcome, member_outcome(entry)) {
        (RecordedOutcome::Rejected(reason), MemberOutcome::Rejected) => ClaimedExecution::Fails(reason.code()),
        _ => ClaimedExecution::Passes,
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

/// Returns the index of the transaction that caused an atomic group to fail, if the members' rejections all cite the
/// same transaction.
fn blamed_member(entries: &[&Entry]) -> Option<usize> {
    let mut blamed = entries.iter().filter_map(|entry| match entry.outcome {
        RecordedOutcome::Rejected(Rejection::GroupMemberRejected { member, .. }) => Some(usize::from(member)),
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    });
    let first = blamed.next()?;
    blamed.all(|member| member == first).then_some(first)
}

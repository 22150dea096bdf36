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

use crate::index::{BatchIndex, IndexedTransaction, OccurrenceKind, is_command};
use crate::pattern::{
    AccessRole, AmountKind, AmountPattern, BalancePattern, ClaimedExecution, GroupCompleteness, GroupPattern,
    MemberOutcome, MemberPattern, Pattern, RealTimeOrderPattern, RelativeIndex, TransactionPattern, sorted_set,
};

pub(crate) use facts::{conflicting_transaction, outcome_name};

/// One proof obligation of a batch. Transactions are numbered from 0 across all of its chunks.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProofObligation {
    /// The obligation's structure without concrete values. It has one element for each object access, amount or atomic
    /// group member that the obligation covers.
    pub pattern: Pattern,
    /// The index, within the batch, of the first transaction that the obligation covers.
    pub first_transaction_index: usize,
    /// The concrete amounts, log positions, counters and times, in the order in which the SMT formula declares their
    /// variables.
    pub concrete_values: Vec<i128>,
    /// The transaction, group, object or policy that the obligation concerns.
    pub subject: ObligationSubject,
}

/// The entity that a proof obligation concerns.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ObligationSubject {
    /// The obligation concerns a single transaction.
    Transaction,
    /// The obligation concerns the atomic group that starts at the obligation's first transaction.
    AtomicGroup,
    /// The obligation concerns an object (an output, terms or a note). Objects are numbered by first mention.
    ObjectHistory(usize),
    /// The obligation concerns a party's signing policy.
    Policy {
        /// The owner of the policy.
        party: Party,
        /// For each access to the policy, the transaction that made it.
        transaction_indexes: Vec<usize>,
    },
}

impl ProofObligation {
    const fn new(pattern: Pattern, transaction: usize) -> Self {
        Self {
            pattern,
            first_transaction_index: transaction,
            concrete_values: Vec::new(),
            subject: ObligationSubject::Transaction,
        }
    }

    /// Returns the transaction index for each [element](crate::formula::ViolationLabel::element_index) of the
    /// obligation (a history event, group member or policy access). An event that only records a state at a chunk
    /// boundary maps to `None`.
    pub(crate) fn transaction_index_per_element(&self, index: &BatchIndex<'_>) -> Vec<Option<usize>> {
        let transaction = |mention| match mention {
            OccurrenceKind::Access { transaction, .. } => Some(transaction),
            OccurrenceKind::ChunkBoundaryState(_) => None,
        };
        match &self.subject {
            ObligationSubject::Transaction => vec![Some(self.first_transaction_index)],
            ObligationSubject::AtomicGroup => index.submission_ranges
                [index.transactions[self.first_transaction_index].submission_index]
                .clone()
                .map(Some)
                .collect(),
            ObligationSubject::ObjectHistory(object) => index.history(*object).map(transaction).collect(),
            ObligationSubject::Policy { transaction_indexes: transactions, .. } => {
                transactions.iter().copied().map(Some).collect()
            }
        }
    }
}

type ObligationVisitor<'a> = &'a mut dyn FnMut(&ProofObligation);

/// The result of executing one transaction, according to the outcomes that the ledger reports.
struct ClaimedResult {
    claim: ClaimedExecution,
    /// The index of the object access (such as an input) that the transaction's rejection cites as its cause.
    failed_access_index: Option<usize>,
    conflicting_transaction: Option<TransactionId>,
    /// Whether the evidence lists the output states that the transaction read. This is false in a failed atomic group
    /// that contains a command, because the evidence omits the inputs that the command selected before the rollback.
    /// Only the replay can check that group's reads and its cause of failure.
    has_observations: bool,
}

impl ClaimedResult {
    fn compare_to_failed_access(&self, access: usize) -> RelativeIndex {
        match self.failed_access_index.map(|cited| access.cmp(&cited)) {
            Some(Ordering::Less) | None => RelativeIndex::Less,
            Some(Ordering::Equal) => RelativeIndex::Equal,
            Some(Ordering::Greater) => RelativeIndex::Greater,
        }
    }

    fn conflicting_transaction_for(&self, access: usize) -> Option<TransactionId> {
        if self.failed_access_index == Some(access) { self.conflicting_transaction } else { None }
    }
}

/// Calls `visit` with every proof obligation of a batch: first for atomic groups and transactions in log order, then
/// for object histories and signing policies. Stateless validation is skipped if the replay has already accepted the
/// batch.
///
/// Fails if the policy evidence is malformed.
pub(crate) fn for_each_obligation(
    index: &BatchIndex<'_>,
    chunks: &[&Chunk],
    replay_accepts: bool,
    visit: ObligationVisitor<'_>,
) -> Result<(), Finding> {
    let (mut claims, mut amounts) = (Vec::with_capacity(index.transactions.len()), Vec::new());
    for unit in &index.submission_ranges {
        let transactions = &index.transactions[unit.clone()];
        let group = group_pattern(transactions);
        let is_observable = group.as_ref().is_none_or(|group| has_complete_observations(group, transactions));
        if let Some(group) = group.clone() {
            visit(&ProofObligation {
                subject: ObligationSubject::AtomicGroup,
                ..ProofObligation::new(Pattern::Group(group), unit.start)
            });
        }
        for (member, number) in unit.clone().enumerate() {
            let entry = transactions[member].entry;
            let claim = match &group {
                None => execution_result_ignoring_group(entry),
                Some(group) if is_observable => group.members[member].result,
                Some(_) => ClaimedExecution::Skipped,
            };
            let cited_access =
                if claim == ClaimedExecution::Skipped { None } else { facts::failed_access_index(index, number) };
            let claimed_result = ClaimedResult {
                claim,
                failed_access_index: cited_access,
                conflicting_transaction: conflicting_transaction(entry),
                has_observations: is_observable,
            };
            visit(&real_time_order_obligation(index, number, claim));
            visit(&transaction_obligation(index, number, &claimed_result, replay_accepts));
            collect_amounts(index, number, &mut amounts);
            amounts
                .chunk_by(|one, next| one.asset == next.asset)
                .for_each(|amounts| visit(&balance_obligation(number, amounts)));
            claims.push(claimed_result);
        }
    }
    history::for_each_obligation(index, &claims, visit);
    policies::for_each_obligation(chunks, visit)
}

fn transaction_obligation(
    index: &BatchIndex<'_>,
    number: usize,
    claimed: &ClaimedResult,
    replay_accepts: bool,
) -> ProofObligation {
    let IndexedTransaction { chunk, entry, .. } = index.transactions[number];
    let body = &entry.received.transaction().body;
    let inputs = facts::transaction_movements(entry).map(|movements| movements.inputs.as_slice()).unwrap_or_default();
    let untimely = |(access, input)| {
        facts::expiry_violation(input, chunk.log_time).map(|expiry| (claimed.compare_to_failed_access(access), expiry))
    };
    let pattern = TransactionPattern {
        passes_stateless_validation: replay_accepts || facts::passes_stateless_validation(chunk, entry),
        outcome_matches_transaction: facts::outcome_matches_transaction(index, number),
        is_expired: body.valid_until <= chunk.log_time,
        is_signed_head_unknown: body.seen_head.is_some_and(|seen| entry.observed_root != Some(seen.log_root)),
        expiry_violations: sorted_set(inputs.iter().enumerate().filter_map(untimely)),
        claimed_result: claimed.claim,
        failed_access_role: claimed
            .failed_access_index
            .and_then(|cited| index.accesses(number).nth(cited))
            .map(|(_, role)| role),
    };
    ProofObligation::new(Pattern::Transaction(pattern), number)
}

fn real_time_order_obligation(index: &BatchIndex<'_>, number: usize, claim: ClaimedExecution) -> ProofObligation {
    let IndexedTransaction { chunk, entry, .. } = index.transactions[number];
    let to_i128 = |sequence: ledger::Sequence| i128::from(sequence.get());
    let previous = number.checked_sub(1).map(|previous| index.transactions[previous].entry.sequence);
    let next = previous.map_or(to_i128(chunk.before.next), |previous| to_i128(previous) + 1);
    let (position, stamp, responded) = (to_i128(entry.sequence), to_i128(entry.invoked), entry.responded.map(to_i128));
    let head_size = entry.received.transaction().body.seen_head.map(|head| to_i128(head.size));
    let pattern = RealTimeOrderPattern {
        is_log_position_taken: next > position,
        is_sequenced_before_arrival: stamp > position,
        is_applied_before_response: responded.map(|responded| responded > position),
        signed_head_exceeds_log_position: head_size.map(|size| (size > position, claim)),
    };
    let numbers = vec![position, next, stamp, responded.unwrap_or(0), head_size.unwrap_or(0)];
    ProofObligation { concrete_values: numbers, ..ProofObligation::new(Pattern::RealTimeOrder(pattern), number) }
}

struct AssetFlow {
    asset: AssetType,
    quantity: Quantity,
    kind: AmountKind,
}

/// Fills `amounts` with the amounts that a transaction moves, sorted by asset.
fn collect_amounts(index: &BatchIndex<'_>, number: usize, amounts: &mut Vec<AssetFlow>) {
    let entry = index.transactions[number].entry;
    amounts.clear();
    for (object, role) in index.accesses(number).filter(|(_, role)| *role != AccessRole::ReferenceInput) {
        let Some(contract) = index.output(object).map(|output| &output.contract) else { continue };
        let flow = if role == AccessRole::Input {
            AmountKind::Input
        } else {
            AmountKind::Output { has_grant: facts::is_covered_by_grant(entry, contract) }
        };
        amounts.extend(contract.value().map(|(asset, quantity)| AssetFlow { asset, quantity, kind: flow }));
    }
    for change in facts::transaction_movements(entry).iter().flat_map(|movements| &movements.supply) {
        let issuer_signs = entry.received.transaction().body.signers.contains(&change.asset.issuer);
        amounts.push(AssetFlow {
            asset: change.asset,
            quantity: change.quantity,
            kind: AmountKind::SupplyChange { is_signed_by_issuer: issuer_signs },
        });
    }
    amounts.sort_unstable_by_key(|term| term.asset);
}

fn balance_obligation(number: usize, amounts: &[AssetFlow]) -> ProofObligation {
    // Sum into `Total`, because the amounts of a valid command can overflow a `Quantity`.
    let (mut inflow, mut outflow) = (Total::default(), Total::default());
    for AssetFlow { quantity, kind: flow, .. } in amounts {
        match flow {
            AmountKind::Input | AmountKind::SupplyChange { .. } => inflow.add(*quantity),
            AmountKind::Output { .. } => outflow.add(*quantity),
        }
    }
    let terms =
        amounts.iter().map(|it| AmountPattern { kind: it.kind, is_negative: it.quantity.is_negative() }).collect();
    let numbers = amounts.iter().map(|it| it.quantity.minor_units()).collect();
    ProofObligation {
        concrete_values: numbers,
        ..ProofObligation::new(
            Pattern::Balance(BalancePattern { is_conserved: inflow == outflow, amounts: terms }),
            number,
        )
    }
}

fn group_pattern(unit: &[IndexedTransaction<'_>]) -> Option<GroupPattern> {
    let id = unit[0].entry.received.transaction().body.atomic?;
    let entries: Vec<&Entry> = unit.iter().map(|member| member.entry).collect();
    let completeness = facts::group_completeness(unit[0].chunk, id, &entries);
    Some(GroupPattern { completeness, members: member_patterns(&entries, completeness) })
}

fn has_complete_observations(group: &GroupPattern, unit: &[IndexedTransaction<'_>]) -> bool {
    let is_rolled_back =
        |member: &IndexedTransaction<'_>| is_command(member.entry) && !member.entry.outcome.is_committed();
    group.completeness != GroupCompleteness::Complete || unit.len() == 1 || !unit.iter().any(is_rolled_back)
}

/// Builds the proof pattern of each transaction in an atomic group. If all members are present, they execute in order
/// until one fails a check of its own, and the rest are skipped.
fn member_patterns(entries: &[&Entry], completeness: GroupCompleteness) -> Vec<MemberPattern> {
    let (blamed, mut is_running) = (blamed_member(entries), completeness == GroupCompleteness::Complete);
    let pattern = |(member, entry)| {
        let result = if is_running { execution_result_ignoring_group(entry) } else { ClaimedExecution::Skipped };
        is_running = result == ClaimedExecution::Passes;
        MemberPattern { result, is_failure_cause: blamed == Some(member), outcome: member_outcome(entry) }
    };
    entries.iter().copied().enumerate().map(pattern).collect()
}

/// Returns the execution result that an executed transaction's recorded outcome implies, ignoring failures of other
/// atomic group members.
fn execution_result_ignoring_group(entry: &Entry) -> ClaimedExecution {
    match (&entry.outcome, member_outcome(entry)) {
        (RecordedOutcome::Rejected(reason), MemberOutcome::Rejected) => ClaimedExecution::Fails(reason.code()),
        _ => ClaimedExecution::Passes,
    }
}

const fn member_outcome(entry: &Entry) -> MemberOutcome {
    match entry.outcome {
        RecordedOutcome::Committed { .. } => MemberOutcome::Committed,
        RecordedOutcome::Rejected(Rejection::GroupMemberRejected { code, .. }) => {
            MemberOutcome::OtherMemberRejected(code)
        }
        RecordedOutcome::Rejected(Rejection::GroupMemberSequenced { member }) => {
            MemberOutcome::OtherMemberSequenced(member)
        }
        RecordedOutcome::Rejected(_) => MemberOutcome::Rejected,
    }
}

/// Returns the index of the transaction that caused an atomic group to fail, if the members' rejections all cite the
/// same transaction.
fn blamed_member(entries: &[&Entry]) -> Option<usize> {
    let mut blamed_members = entries.iter().filter_map(|entry| match entry.outcome {
        RecordedOutcome::Rejected(Rejection::GroupMemberRejected { member, .. }) => Some(usize::from(member)),
        RecordedOutcome::Rejected(_) | RecordedOutcome::Committed { .. } => None,
    });
    let first = blamed_members.next()?;
    blamed_members.all(|member| member == first).then_some(first)
}

//! Checks that registers are linearizable. A register is a party that holds one position, which every write replaces.
//! Registers are independent objects, which keeps each linearizability search small.
//!
//! A write specifies the position that it replaces, so it is a compare-and-set whose response shows whether that
//! position was still unspent. The register's value is the position's output id.

use std::collections::{BTreeMap, BTreeSet};

use ledger::{
    Contract, Intent, Origin, OutputId, Party, RecordedOutcome, Rejection, Transaction,
    transaction::ReceivedTransaction,
};

use super::linearizability::{CallInterval, SearchResult, SequentialSpec, search};
use super::{CheckResults, Property};
use crate::history::{ClientCall, ConsistencyLevel, Operation, ReportedOutcome};

/// The number of steps after which the linearizability search for one register gives up. Reaching the limit takes a few
/// seconds.
const SEARCH_STEPS_MAX: u64 = 2_000_000;

/// A call on a register.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RegisterCall {
    /// Initialises the register by creating its first position.
    Create {
        /// The register's new value.
        to: OutputId,
    },
    /// Replaces one position by another.
    Replace {
        /// The value that the register must have.
        from: OutputId,
        /// The register's new value.
        to: OutputId,
        /// Whether the replacement took effect; `None` if that is unknown.
        succeeded: Option<bool>,
    },
    /// A read that returned this value.
    Read(Option<OutputId>),
}

/// The sequential specification of one register.
#[derive(Debug)]
pub struct Register;

impl SequentialSpec for Register {
    type State = Option<OutputId>;
    type Call = RegisterCall;

    fn initial_state(&self) -> Self::State {
        None
    }

    fn step(&self, state: &Self::State, call: &RegisterCall) -> Option<Self::State> {
        match call {
            RegisterCall::Create { to } => state.is_none().then_some(Some(*to)),
            RegisterCall::Read(found) => (found == state).then_some(*state),
            RegisterCall::Replace { from, to, succeeded } => {
                let is_current = *state == Some(*from);
                match succeeded {
                    Some(true) => is_current.then_some(Some(*to)),
                    Some(false) => (!is_current).then_some(*state),
                    None => Some(if is_current { Some(*to) } else { *state }),
                }
            }
        }
    }
}

/// Extracts the history of calls on each party's register from `operations`.
#[must_use]
pub fn histories_by_party(
    operations: &[Operation],
    parties: &BTreeSet<Party>,
) -> BTreeMap<Party, Vec<CallInterval<RegisterCall>>> {
    let mut histories: BTreeMap<Party, Vec<CallInterval<RegisterCall>>> = BTreeMap::new();
    for operation in operations {
        if let Some((party, call)) = register_call(operation, parties) {
            let Operation { invoked_at, responded_at, .. } = *operation;
            histories.entry(party).or_default().push(CallInterval { invoked_at, responded_at, call });
        }
    }
    histories
}

/// Converts an operation to a call on the register of one of `parties`, if it is such a call.
pub(super) fn register_call(operation: &Operation, parties: &BTreeSet<Party>) -> Option<(Party, RegisterCall)> {
    match &operation.call {
        ClientCall::Submission { members, responses, .. } => match (members.as_slice(), responses.as_slice()) {
            ([bytes], [response]) => register_write(bytes, response.as_ref(), parties),
            _ => None,
        },
        ClientCall::Read { party, level: ConsistencyLevel::Linearizable, result: Some(found) }
            if parties.contains(party) =>
        {
            Some((*party, RegisterCall::Read(found.outputs.first().copied())))
        }
        ClientCall::Read { .. } => None,
    }
}

/// Converts a transaction to a register write. Returns `None` if it is not a register write, or if it failed for a
/// reason other than the register's value and so reveals nothing about the register.
fn register_write(
    bytes: &[u8],
    response: Option<&ReportedOutcome>,
    parties: &BTreeSet<Party>,
) -> Option<(Party, RegisterCall)> {
    let transaction = ReceivedTransaction::decode(bytes).ok()?.into_transaction();
    let succeeded = match response {
        None => None,
        Some(ReportedOutcome::NotAccepted | ReportedOutcome::Refused(_)) => return None,
        Some(ReportedOutcome::Sequenced(record)) => match &record.outcome {
            RecordedOutcome::Committed { .. } => Some(true),
            RecordedOutcome::Rejected(Rejection::InputSpent { .. } | Rejection::InputUnknown { .. }) => Some(false),
            RecordedOutcome::Rejected(_) => return None,
        },
    };
    let (party, from, to) = replaced_position(&transaction)?;
    if !parties.contains(&party) {
        return None;
    }
    let call = match from {
        Some(from) => RegisterCall::Replace { from, to, succeeded },
        // an unknown outcome is allowed: the call then has no response, and may take effect at any time or never
        None if succeeded != Some(false) => RegisterCall::Create { to },
        None => return None,
    };
    Some((party, call))
}

/// Returns the register's owner, the replaced output (`None` when the register is created) and the new output.
fn replaced_position(transaction: &Transaction) -> Option<(Party, Option<OutputId>, OutputId)> {
    let Intent::Movements(movements) = &transaction.body.intent else { return None };
    let [contract @ Contract::Position(created)] = movements.outputs.as_slice() else { return None };
    let to = Origin { transaction: transaction.id(), index: 0 }.output_id(contract);
    match movements.inputs.as_slice() {
        [] => Some((created.owner, None, to)),
        [input] if input.contract.holder() == created.owner => Some((created.owner, Some(input.output_id()), to)),
        _ => None,
    }
}

/// Checks that each party's register is linearizable.
#[must_use]
pub fn check(operations: &[Operation], parties: &BTreeSet<Party>) -> CheckResults {
    let mut findings = CheckResults::default();
    for (party, history) in histories_by_party(operations, parties) {
        findings.count_checks(Property::Registers, history.len());
        match search(&Register, &history, SEARCH_STEPS_MAX) {
            SearchResult::Linearizable(_) => {}
            SearchResult::NotLinearizable { longest_prefix: longest, blocked_calls: stuck } => {
                let at: Vec<_> =
                    stuck.iter().filter_map(|call| history.get(*call)).take(4).map(describe_call).collect();
                let message = format!(
                    "the {} calls on {party:?} are not linearizable; after {} of them, none of these calls can \
                     come next: {}",
                    history.len(),
                    longest.len(),
                    at.join("; ")
                );
                findings.record_violation(Property::Registers, message);
            }
            SearchResult::Undecided => {
                let message =
                    format!("the {} calls on {party:?} overlap too much to decide linearizability", history.len());
                findings.record_undecided(Property::Registers, message);
            }
        }
    }
    findings
}

fn describe_call(interval: &CallInterval<RegisterCall>) -> String {
    let call = match &interval.call {
        RegisterCall::Create { to } => format!("the creation of {to}"),
        RegisterCall::Replace { from, succeeded: Some(false), .. } => format!("the rejected spend of {from}"),
        RegisterCall::Replace { from, to, .. } => format!("the replacement of {from} by {to}"),
        RegisterCall::Read(Some(found)) => format!("the read of {found}"),
        RegisterCall::Read(None) => "the empty read".to_owned(),
    };
    format!("{call} at {:.3} s", interval.invoked_at.as_secs_f64())
}

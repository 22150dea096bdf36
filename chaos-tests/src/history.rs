//! The history of a run: every client request and response, with timestamps. This is the checks' external view of the
//! cluster.
//!
//! Simulated and real clusters produce the same kind of history. Times count from the start of the run, on one clock
//! that all clients share.
//!
//! A history records nothing about the nodes' internal state.

pub(crate) mod export;
pub mod sdk;
pub(crate) mod policies;

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use client::Outcome;
use ledger::{Head, OutcomeRecord, OutputId, Party, Rejection, Sequence, TransactionId};

pub use export::{to_edn, to_json_lines, write};

/// One call of a client, including its retries.
#[derive(Debug, Clone)]
pub struct Operation {
    /// The client that made the call.
    pub client: u64,
    /// When the request was first sent.
    pub invoked_at: Duration,
    /// When the last of the call's responses arrived, or `None` while any is outstanding.
    pub responded_at: Option<Duration>,
    /// The request and its responses.
    pub call: ClientCall,
}

/// A client's request, with the responses received so far.
#[derive(Debug, Clone)]
pub enum ClientCall {
    /// One transaction, or an atomic group.
    Submission {
        /// The encoded transactions, identical in every attempt.
        members: Vec<Bytes>,
        /// The transactions' identifiers.
        ids: Vec<TransactionId>,
        /// The reported outcome of each transaction, or `None` where it is still unknown.
        responses: Vec<Option<ReportedOutcome>>,
    },
    /// A read of a party's holdings.
    Read {
        /// The party whose holdings were read.
        party: Party,
        /// The consistency that was requested.
        level: ConsistencyLevel,
        /// The result of the read, once the response has arrived.
        result: Option<ReadResult>,
    },
}

/// The response to a read of a party's holdings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadResult {
    /// The ledger head at which the read was served.
    pub head: Head,
    /// The ids of the party's unspent outputs.
    pub outputs: BTreeSet<OutputId>,
    /// Whether `outputs` contains all of the party's unspent outputs, rather than only the first page.
    pub is_complete: bool,
}

/// The consistency level of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ConsistencyLevel {
    /// The read may reflect any state that the ledger had before the response.
    Local,
    /// The read must reflect at least the given number of transactions.
    AtLeast(Sequence),
    /// The read must reflect every operation that completed before it began.
    Linearizable,
}

/// The definite outcome of a transaction, as reported to a client. There is no variant for an unknown outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReportedOutcome {
    /// The transaction has a log position and an outcome.
    Sequenced(OutcomeRecord),
    /// The transaction was permanently rejected before being sequenced.
    Refused(Rejection),
    /// No node accepted the transaction, so it had no effect.
    NotAccepted,
}

impl ReportedOutcome {
    /// Converts an outcome from the client library, or returns `None` if the transaction's outcome is unknown. If an
    /// earlier attempt was abandoned, a refusal also counts as unknown, because the earlier attempt may still take
    /// effect.
    #[must_use]
    pub fn from_outcome(outcome: &Outcome, was_abandoned: bool) -> Option<Self> {
        match outcome {
            Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } => {
                Some(Self::Sequenced(record.clone()))
            }
            Outcome::Rejected { rejection, record: None } => Some(Self::Refused(rejection.clone())),
            Outcome::Refused { .. } => (!was_abandoned).then_some(Self::NotAccepted),
            Outcome::Unknown { .. } => None,
        }
    }

    /// Returns the transaction's log position and outcome, if it was sequenced.
    pub const fn record(&self) -> Option<&OutcomeRecord> {
        match self {
            Self::Sequenced(record) => Some(record),
            Self::Refused(_) | Self::NotAccepted => None,
        }
    }

    /// Returns whether two reports are the same outcome. Ignores the limit in `ValidityTooLong`, which advances with
    /// log time.
    fn agrees_with(&self, other: &Self) -> bool {
        self == other || [self, other].iter().all(|it| matches!(it, Self::Refused(Rejection::ValidityTooLong { .. })))
    }
}

/// Identifies a call in a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OperationId(usize);

impl OperationId {
    /// The call's index in the journal, from 0.
    #[must_use]
    pub fn index(self) -> usize {
        self.0
    }
}

/// A client received two different outcomes for one transaction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{id} was first reported as {first:?} and then as {second:?}")]
pub struct ConflictingOutcomes {
    /// The transaction with conflicting outcomes.
    pub id: TransactionId,
    /// The outcome that was reported first.
    pub first: Box<ReportedOutcome>,
    /// The outcome that was reported later.
    pub second: Box<ReportedOutcome>,
}

/// The calls of all clients, in the order in which they began.
#[derive(Debug, Clone, Default)]
pub struct Journal {
    operations: Vec<Operation>,
}

impl Journal {
    /// Consumes the journal and returns all recorded calls.
    #[must_use]
    pub fn into_operations(self) -> Vec<Operation> {
        self.operations
    }

    /// Returns all calls recorded so far.
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The current state of one call.
    #[must_use]
    pub fn operation(&self, operation_id: OperationId) -> Option<&Operation> {
        self.operations.get(operation_id.0)
    }

    /// Records that a client begins a call.
    pub fn record_invocation(&mut self, client: u64, now: Duration, call: ClientCall) -> OperationId {
        self.operations.push(Operation { client, invoked_at: now, responded_at: None, call });
        OperationId(self.operations.len() - 1)
    }

    /// Records the reported outcomes of a submission's transactions, in order, with `None` for each unknown outcome.
    /// Returns `true` once every transaction has an outcome.
    ///
    /// # Errors
    /// If an outcome contradicts one that was reported earlier.
    pub fn record_outcomes(
        &mut self,
        operation_id: OperationId,
        now: Duration,
        reported: &[Option<ReportedOutcome>],
    ) -> Result<bool, ConflictingOutcomes> {
        let Some(Operation { responded_at, call: ClientCall::Submission { responses, ids, .. }, .. }) =
            self.operations.get_mut(operation_id.0)
        else {
            return Ok(false);
        };
        let mut contradiction = None;
        for ((known, id), reported) in responses.iter_mut().zip(ids.iter()).zip(reported) {
            match (&known, reported) {
                (_, None) => {}
                (Some(first), Some(second)) if !first.agrees_with(second) => {
                    let (first, second) = (Box::new(first.clone()), Box::new(second.clone()));
                    contradiction = Some(ConflictingOutcomes { id: *id, first, second });
                }
                (None | Some(_), Some(reported)) => *known = Some(reported.clone()),
            }
        }
        let all_known = responses.iter().all(Option::is_some);
        if all_known && responded_at.is_none() {
            *responded_at = Some(now);
        }
        contradiction.map_or(Ok(all_known), Err)
    }

    /// Records the response to a read.
    pub fn record_read(&mut self, operation_id: OperationId, now: Duration, response: ReadResult) {
        if let Some(Operation { responded_at, call: ClientCall::Read { result, .. }, .. }) =
            self.operations.get_mut(operation_id.0)
        {
            *responded_at = Some(now);
            *result = Some(response);
        }
    }

    /// Returns the submissions in which at least one transaction still has an unknown outcome.
    pub fn unresolved_submissions(&self) -> Vec<(OperationId, Vec<Bytes>)> {
        let unknown = self.operations.iter().enumerate().filter(|(_, operation)| operation.responded_at.is_none());
        unknown
            .filter_map(|(index, operation)| match &operation.call {
                ClientCall::Submission { members, .. } => Some((OperationId(index), members.clone())),
                ClientCall::Read { .. } => None,
            })
            .collect()
    }
}

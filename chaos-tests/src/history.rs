//! The calls of all clients and their answers, with the times of both: all that the checks know of a run from outside.
//!
//! Simulated and real clusters produce the same kind of history. Times count from the start of the run, on one clock that
//! all clients share.
//!
//! Deliberately absent: the nodes' own view.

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
    /// When it was first sent.
    pub invoked: Duration,
    /// When all of its answers were known; `None` until then.
    pub answered: Option<Duration>,
    /// The request and its answers.
    pub call: ClientCall,
}

/// A request of a client, with what is known of its answer.
#[derive(Debug, Clone)]
pub enum ClientCall {
    /// One transaction, or an atomic group.
    Submission {
        /// The encoded transactions, identical in every attempt.
        members: Vec<Bytes>,
        /// The transactions' identifiers.
        ids: Vec<TransactionId>,
        /// The known answer for each transaction.
        answers: Vec<Option<ReportedOutcome>>,
    },
    /// A read of a party's holdings.
    Read {
        /// The party whose holdings were read.
        party: Party,
        /// The consistency that was requested.
        level: Level,
        /// The result, once there is an answer.
        found: Option<ReadResult>,
    },
}

/// The answer to a read.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ReadResult {
    /// The head that the answer reflects.
    pub head: Head,
    /// The live outputs.
    pub outputs: BTreeSet<OutputId>,
    /// Whether `outputs` is complete; otherwise it is the first page.
    pub complete: bool,
}

/// How fresh a read must be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Level {
    /// Any state that the ledger had before the answer.
    Local,
    /// A state with at least this many transactions.
    AtLeast(Sequence),
    /// A state that includes everything that was answered before the read began.
    Linearizable,
}

/// The answer about one transaction. A client without an answer does not know the outcome.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ReportedOutcome {
    /// It has a place in the order and an outcome.
    Sequenced(OutcomeRecord),
    /// It was rejected before ordering, for good.
    Refused(Rejection),
    /// No node accepted it, so it had no effect.
    NotTaken,
}

impl ReportedOutcome {
    /// The answer that an outcome of the client library stands for; `None` if the transaction's fate is unknown. After an
    /// attempt that was abandoned half-way, the refusal of a later attempt proves nothing: the first may still take effect.
    #[must_use]
    pub fn of_outcome(outcome: &Outcome, was_abandoned: bool) -> Option<Self> {
        match outcome {
            Outcome::Committed { record, .. } | Outcome::Rejected { record: Some(record), .. } => {
                Some(Self::Sequenced(record.clone()))
            }
            Outcome::Rejected { rejection, record: None } => Some(Self::Refused(rejection.clone())),
            Outcome::Refused { .. } => (!was_abandoned).then_some(Self::NotTaken),
            Outcome::Unknown { .. } => None,
        }
    }

    /// The transaction's place and outcome, if it was ordered.
    #[must_use]
    pub const fn record(&self) -> Option<&OutcomeRecord> {
        match self {
            Self::Sequenced(record) => Some(record),
            Self::Refused(_) | Self::NotTaken => None,
        }
    }

    /// Whether both report the same outcome. The limit that `ValidityTooLong` quotes advances with log time.
    fn agrees_with(&self, other: &Self) -> bool {
        self == other || [self, other].iter().all(|it| matches!(it, Self::Refused(Rejection::ValidityTooLong { .. })))
    }
}

/// Identifies a call in a journal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Ticket(usize);

impl Ticket {
    /// The call's index in the journal, from 0.
    #[must_use]
    pub fn number(self) -> usize {
        self.0
    }
}

/// A client got two different answers about one transaction.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{id} was first reported as {first:?} and then as {second:?}")]
pub struct Contradiction {
    /// The transaction about which answers disagree.
    pub id: TransactionId,
    /// The earlier answer.
    pub first: Box<ReportedOutcome>,
    /// The later answer.
    pub second: Box<ReportedOutcome>,
}

/// The calls of all clients, in the order in which they began.
#[derive(Debug, Clone, Default)]
pub struct Journal {
    operations: Vec<Operation>,
}

impl Journal {
    /// All calls, once nothing writes to the journal any more.
    #[must_use]
    pub fn into_operations(self) -> Vec<Operation> {
        self.operations
    }

    /// All calls so far.
    #[must_use]
    pub fn operations(&self) -> &[Operation] {
        &self.operations
    }

    /// The current state of one call.
    #[must_use]
    pub fn operation(&self, ticket: Ticket) -> Option<&Operation> {
        self.operations.get(ticket.0)
    }

    /// Records that a client begins a call.
    pub fn invoke(&mut self, client: u64, now: Duration, call: ClientCall) -> Ticket {
        self.operations.push(Operation { client, invoked: now, answered: None, call });
        Ticket(self.operations.len() - 1)
    }

    /// Records the answers about a submission's members, in order; `None` where there is none. Returns true once every member
    /// has an answer.
    ///
    /// # Errors
    /// If an answer contradicts an earlier one.
    pub fn learn(
        &mut self,
        ticket: Ticket,
        now: Duration,
        reported: &[Option<ReportedOutcome>],
    ) -> Result<bool, Contradiction> {
        let Some(Operation { answered, call: ClientCall::Submission { answers, ids, .. }, .. }) =
            self.operations.get_mut(ticket.0)
        else {
            return Ok(false);
        };
        let mut contradiction = None;
        for ((known, id), reported) in answers.iter_mut().zip(ids.iter()).zip(reported) {
            match (&known, reported) {
                (_, None) => {}
                (Some(first), Some(second)) if !first.agrees_with(second) => {
                    let (first, second) = (Box::new(first.clone()), Box::new(second.clone()));
                    contradiction = Some(Contradiction { id: *id, first, second });
                }
                (None | Some(_), Some(reported)) => *known = Some(reported.clone()),
            }
        }
        let all = answers.iter().all(Option::is_some);
        if all && answered.is_none() {
            *answered = Some(now);
        }
        contradiction.map_or(Ok(all), Err)
    }

    /// Records the answer to a read.
    pub fn read(&mut self, ticket: Ticket, now: Duration, answer: ReadResult) {
        if let Some(Operation { answered, call: ClientCall::Read { found, .. }, .. }) =
            self.operations.get_mut(ticket.0)
        {
            *answered = Some(now);
            *found = Some(answer);
        }
    }

    /// Submissions that still lack an answer for at least one member.
    #[must_use]
    pub fn unknown(&self) -> Vec<(Ticket, Vec<Bytes>)> {
        let unknown = self.operations.iter().enumerate().filter(|(_, operation)| operation.answered.is_none());
        unknown
            .filter_map(|(number, operation)| match &operation.call {
                ClientCall::Submission { members, .. } => Some((Ticket(number), members.clone())),
                ClientCall::Read { .. } => None,
            })
            .collect()
    }
}

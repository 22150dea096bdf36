//! The history of the clients that rotate keys.
//!
//! The main journal cannot hold these clients' submissions. Copies of one transaction have different signatures and get
//! different responses, and an unauthorised copy never gets an outcome.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use ledger::policy::{PolicyRecord, PolicyState, PolicyStatement, ReadCredential};
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, OutcomeRecord, Party, Sequence, TransactionId};
use proto::convert::Decision;

/// The requests that the key rotation workload has sent, and the responses that it has received.
#[derive(Debug, Default)]
pub(crate) struct PolicyHistory {
    pub(crate) transactions: BTreeMap<TransactionId, SentTransaction>,
    /// The submissions that bypassed the SDK and received a response.
    pub(crate) attempts: Vec<SubmissionAttempt>,
    pub(crate) reads: Vec<PolicyRead>,
    /// The transaction that settled each reference according to the SDK, or `None` if the SDK has not reported one yet.
    pub(crate) settlements: BTreeMap<String, Option<TransactionId>>,
    /// The error messages of payments that the SDK reported as failed although the payer had sufficient funds.
    pub(crate) failed_payments: Vec<String>,
}

/// All submissions of one transaction id.
#[derive(Debug, Default)]
pub(crate) struct SentTransaction {
    pub(crate) first_sent_at: Duration,
    pub(crate) signed_variants: BTreeSet<Bytes>,
    /// Each different outcome that was reported, and when it was first reported.
    pub(crate) outcomes: Vec<(Duration, OutcomeRecord)>,
}

/// One node's response to one transaction or atomic group.
#[derive(Debug)]
pub(crate) struct SubmissionAttempt {
    pub(crate) members: Vec<(ReceivedTransaction, Decision)>,
    /// The largest log size that a client had seen before the request.
    pub(crate) log_size_before_request: Sequence,
    pub(crate) responded_at: Duration,
}

/// A successful read by the key rotation workload, with its result.
#[derive(Debug)]
pub(crate) enum PolicyRead {
    /// A read of a party's policy state, which must reflect at least `size_min` transactions.
    State { party: Party, state: Option<PolicyState>, head: Box<Head>, clock_ms: u64, size_min: Sequence },
    /// A read of the party's policy change with the given revision.
    Change { party: Party, revision: u64, record: Option<Box<PolicyRecord>> },
    /// A read of the signing policy that was in force for `party` at log position `position`.
    Statement { party: Party, position: Sequence, statement: Option<PolicyStatement> },
    /// A response or stream message that was obtained with a read credential.
    Private { call: &'static str, credential: ReadCredential, head: Box<Head> },
}

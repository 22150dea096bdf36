//! Wire conversions for submissions and their outcomes.

use bytes::Bytes;
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, LogTime, OutcomeRecord, RecordedOutcome, Rejection, SettlementEvent, TransactionId};

use super::fields::{decode_canonical, encode_canonical, id_to_bytes, identifier, require_field};
use super::{ConversionFault, Doubt};
use crate::problem::Problem;
use crate::wire;

/// Returns the encoded transactions of a submission: one transaction, or the members of an atomic group. Their content
/// is not validated.
///
/// # Errors
/// If the submission has no transactions, an empty transaction, or more than `members_max` transactions.
pub fn submission_transactions(submission: &wire::Submission, members_max: usize) -> Result<&[Bytes], ConversionFault> {
    let members = submission.transactions.as_slice();
    if members.is_empty() || members.iter().any(Bytes::is_empty) {
        return Err(ConversionFault::missing("transactions"));
    }
    if members.len() > members_max {
        let (count, count_max) = (members.len(), members_max);
        return Err(ConversionFault::new("transactions", Doubt::TooMany { count, count_max }));
    }
    Ok(members)
}

/// A node's response for one submitted transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Answer {
    /// The transaction that was submitted.
    pub transaction: TransactionId,
    /// The transaction's result, as far as the node knows.
    pub decision: Decision,
}

/// The result of a submitted transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Decision {
    /// The transaction was sequenced, and then either committed or rejected.
    Sequenced {
        /// The transaction's outcome record.
        record: OutcomeRecord,
        /// The batch that contains the transaction.
        batch: u64,
    },
    /// The transaction was rejected before sequencing, and has no log position.
    Rejected(Rejection),
    /// The node does not know the transaction's outcome.
    Unknown(Problem),
}

impl TryFrom<&wire::Outcome> for Answer {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Outcome) -> Result<Self, ConversionFault> {
        let transaction = identifier("transaction", &wire.transaction)?;
        let decision = match require_field("result", wire.result.as_ref())? {
            wire::outcome::Result::Record(bytes) => {
                let record: OutcomeRecord = decode_canonical("record", bytes)?;
                if record.transaction != transaction {
                    return Err(ConversionFault::new("record", Doubt::Contradicts("transaction")));
                }
                Decision::Sequenced { record, batch: wire.batch }
            }
            wire::outcome::Result::Rejection(bytes) => Decision::Rejected(decode_canonical("rejection", bytes)?),
            wire::outcome::Result::Unknown(problem) => Decision::Unknown(Problem::from_wire(problem)),
        };
        Ok(Self { transaction, decision })
    }
}

impl From<&Answer> for wire::Outcome {
    fn from(response: &Answer) -> Self {
        let (result, batch) = match &response.decision {
            Decision::Sequenced { record, batch } => (wire::outcome::Result::Record(encode_canonical(record)), *batch),
            Decision::Rejected(rejection) => (wire::outcome::Result::Rejection(encode_canonical(rejection)), 0),
            Decision::Unknown(problem) => (wire::outcome::Result::Unknown(problem.to_wire()), 0),
        };
        let reason = match &response.decision {
            Decision::Sequenced { record, .. } => rejection_reason(record),
            Decision::Rejected(rejection) => Some(rejection.into()),
            Decision::Unknown(_) => None,
        };
        Self {
            transaction: id_to_bytes(&response.transaction),
            result: Some(result),
            batch,
            reason: reason.map(Box::new),
        }
    }
}

impl From<&Rejection> for wire::Reason {
    fn from(rejection: &Rejection) -> Self {
        let (meaning, advice) = rejection.receipt_wording();
        Self {
            code: u32::from(rejection.code()),
            name: rejection.name().to_owned(),
            meaning: meaning.to_owned(),
            advice: advice.to_owned(),
            evidence: rejection.evidence().into_iter().map(|(field, value)| (field.to_owned(), value)).collect(),
        }
    }
}

fn rejection_reason(record: &OutcomeRecord) -> Option<wire::Reason> {
    match &record.outcome {
        RecordedOutcome::Committed { .. } => None,
        RecordedOutcome::Rejected(rejection) => Some(rejection.into()),
    }
}

/// A node's response to one submission.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SubmissionResult {
    /// The number that the client chose to match this result to its submission.
    pub tag: u64,
    /// One response per transaction, or the reason why the node refused the whole submission.
    pub answers: Result<Vec<Answer>, Problem>,
}

impl TryFrom<&wire::SubmissionResult> for SubmissionResult {
    type Error = ConversionFault;

    fn try_from(wire: &wire::SubmissionResult) -> Result<Self, ConversionFault> {
        let responses = match (&wire.refused, wire.outcomes.as_slice()) {
            (Some(problem), []) => Err(Problem::from_wire(problem)),
            (Some(_), _) => return Err(ConversionFault::new("refused", Doubt::Contradicts("outcomes"))),
            (None, []) => return Err(ConversionFault::missing("outcomes")),
            (None, outcomes) => Ok(outcomes.iter().map(Answer::try_from).collect::<Result<_, _>>()?),
        };
        Ok(Self { tag: wire.tag, answers: responses })
    }
}

impl From<&SubmissionResult> for wire::SubmissionResult {
    fn from(result: &SubmissionResult) -> Self {
        let (outcomes, refused) = match &result.answers {
            Ok(responses) => (responses.iter().map(wire::Outcome::from).collect(), None),
            Err(problem) => (Vec::new(), Some(problem.to_wire())),
        };
        Self { tag: result.tag, outcomes, refused }
    }
}

/// A transaction's status, as a node reported it at a particular ledger head.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransactionStatus {
    /// The transaction's outcome record and batch, or `None` if it has not been sequenced.
    pub sequenced: Option<(OutcomeRecord, u64)>,
    /// The transaction's canonical bytes, if they were requested and have not been pruned.
    pub body: Option<Bytes>,
    /// The head at which the status was read.
    pub head: Head,
    /// The log time up to which history has been pruned. A transaction that has no record, and that expired by this
    /// time, may have been sequenced and then pruned.
    pub forgotten_until: LogTime,
}

impl TransactionStatus {
    /// Returns the transaction's events. The list is empty unless the transaction committed and its bytes were
    /// requested.
    #[must_use]
    pub fn events(&self) -> Vec<SettlementEvent> {
        let decoded_transaction = self.body.as_ref().and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        self.sequenced
            .iter()
            .zip(decoded_transaction)
            .flat_map(|((record, _), decoded_transaction)| record.events(&decoded_transaction))
            .collect()
    }

    /// Decodes a node's response to a status query for `transaction`.
    ///
    /// # Errors
    /// If a field is invalid, or the response is for a different transaction.
    pub fn of(transaction: &TransactionId, wire: &wire::TransactionStatus) -> Result<Self, ConversionFault> {
        let head: Head = decode_canonical("head", &wire.head)?;
        let record_and_batch = if wire.record.is_empty() {
            None
        } else {
            let record: OutcomeRecord = decode_canonical("record", &wire.record)?;
            if record.transaction != *transaction {
                return Err(ConversionFault::new("record", Doubt::Contradicts("the requested transaction")));
            }
            if record.sequence >= head.size || wire.batch > head.batch {
                return Err(ConversionFault::new("record", Doubt::Contradicts("head")));
            }
            Some((record, wire.batch))
        };
        let body = [&wire.extended_body, &wire.body].into_iter().find(|bytes| !bytes.is_empty()).cloned();
        let pruned_until = LogTime::from_unix_millis(wire.forgotten_until_ms);
        Ok(Self { sequenced: record_and_batch, body, head, forgotten_until: pruned_until })
    }
}

impl From<&TransactionStatus> for wire::TransactionStatus {
    fn from(status: &TransactionStatus) -> Self {
        let (record, batch) =
            status.sequenced.as_ref().map(|(record, batch)| (encode_canonical(record), *batch)).unwrap_or_default();
        let bytes = status.body.clone().unwrap_or_default();
        // Send transactions that use signing policies (format 2) in `extended_body`, because older clients cannot
        // decode them. Those clients derive the events from the unsigned transaction in `body`.
        let (body, extended_body) = match ReceivedTransaction::decode(&bytes) {
            Ok(received) if received.policy_change().is_some() => (Bytes::new(), bytes),
            Ok(received) if received.uses_policies() => (encode_canonical(received.transaction()), bytes),
            Ok(_) | Err(_) => (bytes, Bytes::new()),
        };
        Self {
            record,
            batch,
            body,
            extended_body,
            head: encode_canonical(&status.head),
            forgotten_until_ms: status.forgotten_until.unix_millis(),
            reason: status.sequenced.as_ref().and_then(|(record, _)| rejection_reason(record)),
        }
    }
}

//! JSON representations of ledger heads and transaction outcomes.

use std::collections::BTreeMap;

use ledger::head::HeadSignature;
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, OutcomeRecord, RecordedOutcome, Rejection, SignedHead};
use proto::convert::{Answer, Decision, SubmissionResult, TransactionStatus};
use rest::ProblemDetails;
use serde::Serialize;
use utoipa::ToSchema;

use crate::policies::{AuthorizationView, PolicyChangeView};
use crate::{canonical_hex, to_strings, to_views};

/// A commitment to the ledger's state after a batch.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Head)]
pub struct HeadView {
    cluster: String,
    group: u16,
    batch: u64,
    /// The total number of transactions in the log at this head.
    size: u64,
    log_root: String,
    unspent_digest: String,
    log_time_ms: u64,
    epoch: u64,
    hash: String,
}

impl From<&Head> for HeadView {
    fn from(head: &Head) -> Self {
        Self {
            cluster: head.cluster.to_string(),
            group: head.group,
            batch: head.batch,
            size: head.size.get(),
            log_root: head.log_root.to_string(),
            unspent_digest: head.unspent.to_string(),
            log_time_ms: head.log_time.unix_millis(),
            epoch: head.epoch,
            hash: head.hash().to_string(),
        }
    }
}

/// A node's signature over a head.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = HeadSignature)]
pub struct HeadSignatureView {
    /// The public key of the node that signed the head.
    node: String,
    signature: String,
}

impl From<&HeadSignature> for HeadSignatureView {
    fn from(signed: &HeadSignature) -> Self {
        Self { node: signed.node.to_string(), signature: hex::encode(signed.signature.as_bytes()) }
    }
}

/// A head with its signatures.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SignedHead)]
pub struct SignedHeadView {
    head: HeadView,
    signatures: Vec<HeadSignatureView>,
    canonical: String,
}

impl From<&SignedHead> for SignedHeadView {
    fn from(signed: &SignedHead) -> Self {
        Self { head: (&signed.head).into(), signatures: to_views(&signed.signatures), canonical: canonical_hex(signed) }
    }
}

/// The reason why a transaction was rejected: the error code, the evidence and advice for the sender.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Rejection)]
pub struct RejectionView {
    code: u16,
    name: &'static str,
    evidence: BTreeMap<String, String>,
    meaning: &'static str,
    advice: &'static str,
}

impl From<&Rejection> for RejectionView {
    fn from(reason: &Rejection) -> Self {
        let (meaning, advice) = reason.receipt_wording();
        Self {
            code: reason.code(),
            name: reason.name(),
            evidence: reason.evidence().into_iter().map(|(field, value)| (field.to_owned(), value)).collect(),
            meaning,
            advice,
        }
    }
}

/// A transaction's log position and outcome.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Record)]
pub struct RecordView {
    transaction: String,
    sequence: u64,
    stamp: u64,
    log_time_ms: u64,
    /// The transaction's outcome: `committed` or `rejected`.
    outcome: &'static str,
    /// The ids of the inputs that the ledger selected. Only a command (a transaction that leaves input selection to the
    /// ledger) has such inputs.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    chosen: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<RejectionView>,
}

impl From<&OutcomeRecord> for RecordView {
    fn from(record: &OutcomeRecord) -> Self {
        let (outcome, chosen, reason) = match &record.outcome {
            RecordedOutcome::Committed { chosen } => ("committed", to_strings(chosen), None),
            RecordedOutcome::Rejected(reason) => ("rejected", Vec::new(), Some(reason.into())),
        };
        Self {
            transaction: record.transaction.to_string(),
            sequence: record.sequence.get(),
            stamp: record.stamp.get(),
            log_time_ms: record.log_time.unix_millis(),
            outcome,
            chosen,
            reason,
        }
    }
}

/// The status of a transaction.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = TransactionStatus)]
pub struct TransactionView {
    head: HeadView,
    record: Option<RecordView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    batch: Option<u64>,
    /// The log time up to which history has been pruned. A transaction that expired by this time may no longer have a
    /// record. Present only if `record` is absent.
    #[serde(skip_serializing_if = "Option::is_none")]
    forgotten_until_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    canonical: Option<String>,
    /// The keys that signed for each party. Present only if the response includes the transaction's bytes (`canonical`)
    /// and a signer has a signing policy.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    authorizations: Vec<AuthorizationView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    policy_change: Option<PolicyChangeView>,
}

impl From<&TransactionStatus> for TransactionView {
    fn from(status: &TransactionStatus) -> Self {
        let decoded_transaction = status.body.as_deref().and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        let policy_transaction = decoded_transaction.filter(ReceivedTransaction::uses_policies);
        let signers =
            policy_transaction.iter().flat_map(|it| it.transaction().body.signers.iter().zip(it.authorizations()));
        Self {
            head: (&status.head).into(),
            record: status.sequenced.as_ref().map(|(record, _)| record.into()),
            batch: status.sequenced.as_ref().map(|(_, batch)| *batch),
            forgotten_until_ms: status.sequenced.is_none().then(|| status.forgotten_until.unix_millis()),
            canonical: status.body.as_ref().map(hex::encode),
            authorizations: signers
                .map(|(party, authorization)| AuthorizationView::new(party, &authorization))
                .collect(),
            policy_change: policy_transaction.as_ref().and_then(ReceivedTransaction::policy_change).map(Into::into),
        }
    }
}

/// The result of a submitted transaction.
#[derive(Debug, Default, Serialize, ToSchema)]
#[schema(as = Outcome)]
pub struct OutcomeView {
    transaction: String,
    /// The transaction's result: `committed`, `rejected` or `unknown`.
    result: &'static str,
    /// The transaction's result as release 0.1.0 reported it. It equals `result`, except that a rejection before
    /// sequencing is reported as `refused`.
    outcome: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    batch: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    sequence: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    stamp: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    log_time_ms: Option<u64>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    chosen: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reason: Option<RejectionView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<ProblemDetails>,
}

impl From<&Answer> for OutcomeView {
    fn from(response: &Answer) -> Self {
        let base = Self { transaction: response.transaction.to_string(), ..Self::default() };
        match &response.decision {
            Decision::Sequenced { record, batch } => {
                let RecordView { sequence, stamp, log_time_ms, outcome, chosen, reason, .. } = record.into();
                let [batch, sequence, stamp, log_time_ms] = [*batch, sequence, stamp, log_time_ms].map(Some);
                Self { result: outcome, outcome, batch, sequence, stamp, log_time_ms, chosen, reason, ..base }
            }
            Decision::Rejected(reason) => {
                Self { result: "rejected", outcome: "refused", reason: Some(reason.into()), ..base }
            }
            Decision::Unknown(cause) => {
                let problem = Some((&cause.clone().with_unknown_outcome()).into());
                Self { result: "unknown", outcome: "unknown", problem, ..base }
            }
        }
    }
}

/// The result of one submission in a request that contains several submissions.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = SubmissionResult)]
pub struct SubmissionView {
    tag: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    outcomes: Option<Vec<OutcomeView>>,
    /// Why the node did not accept the submission.
    #[serde(skip_serializing_if = "Option::is_none")]
    refused: Option<ProblemDetails>,
}

impl From<&SubmissionResult> for SubmissionView {
    fn from(result: &SubmissionResult) -> Self {
        Self {
            tag: result.tag,
            outcomes: result.answers.as_deref().ok().map(to_views),
            refused: result.answers.as_ref().err().map(Into::into),
        }
    }
}

/// The response to a request that contains one or more submissions.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Submitted)]
pub struct SubmitResponseView {
    /// The outcome of each transaction, if the request used the `transactions` field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub outcomes: Vec<OutcomeView>,
    /// The result of each submission, if the request used the `submissions` field.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub results: Vec<SubmissionView>,
}

/// The size of the transaction log, and its Merkle root at that size.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = LogSize)]
#[expect(missing_docs, reason = "the comment of a field is part of the OpenAPI document")]
pub struct LogSizeView {
    pub size: u64,
    pub log_root: String,
}

/// An RFC 6962 consistency proof, which shows that one log extends another.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = ConsistencyProof)]
#[expect(missing_docs, reason = "the comment of a field is part of the OpenAPI document")]
pub struct ConsistencyView {
    pub old: LogSizeView,
    pub new: LogSizeView,
    pub proof: Vec<String>,
}

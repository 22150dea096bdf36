//! JSON representations (views) of the ledger's types, for the HTTP API and the command line's `--json` output. The
//! OpenAPI document is generated from these views.
//!
//! Identifiers are hexadecimal strings. Quantities are strings as well, because they are 128-bit integers, which JSON
//! readers would round. Times are milliseconds since 1970. Anything that can be verified includes its canonical bytes.
//!
//! This crate deliberately contains no HTTP routes and no JSON parsing.

pub mod outcomes;
pub mod outputs;
pub mod policies;
pub mod receipts;
pub mod proofs;
pub mod members;
pub mod governance;

use borsh::BorshSerialize;
use checker::{Attestation, Verdict};
use ledger::identifier::canonical_bytes;
use ledger::{Head, LogTime, OutcomeRecord, Receipt, Rejection, SettlementEvent, Terms};
use proto::convert::{Proposal, TransactionStatus};
use proto::problem::CatalogueEntry;
use proto::{Problem, wire};
use rest::{CatalogueView, ProblemDetails};
use serde::Serialize;
use serde_json::Value;

pub use rest::{effect_name as effect, family_name as family, retry_name as retry};

/// Serialises a view to a JSON value, with its fields in alphabetical order.
///
/// # Panics
/// If the view has a map whose keys are not strings.
pub fn to_value(view: impl Serialize) -> Value {
    serde_json::to_value(view).expect("views have only strings as keys")
}

/// A value's canonical bytes in hexadecimal.
fn canonical_hex<T: BorshSerialize>(value: &T) -> String {
    hex::encode(canonical_bytes(value))
}

fn to_strings<T: ToString>(values: impl IntoIterator<Item = T>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

fn to_views<'a, T, V: From<&'a T>>(values: &'a [T]) -> Vec<V> {
    values.iter().map(V::from).collect()
}

macro_rules! to_json {
    ($($(#[$meta:meta])* $name:ident: $type:ty => $view:ty;)+) => {$(
        $(#[$meta])*
        #[must_use]
        pub fn $name(source: &$type) -> Value {
            to_value(<$view>::from(source))
        }
    )+};
}

to_json! {
    /// Converts a ledger head to JSON.
    head: Head => outcomes::HeadView;
    /// Converts a transaction's outcome record to JSON.
    record: OutcomeRecord => outcomes::RecordView;
    /// Converts a rejection to JSON, with its error code, evidence and advice.
    rejection: Rejection => outcomes::RejectionView;
    /// Converts a receipt to JSON, with all the data needed to verify it.
    receipt: Receipt => receipts::ReceiptView;
    /// Converts a transaction's status to JSON.
    transaction_status: TransactionStatus => outcomes::TransactionView;
    /// Converts settlement terms to JSON.
    terms: Terms => outputs::TermsView;
    /// Converts a settlement event to JSON.
    event: SettlementEvent => outputs::EventView;
    /// Converts an error response to JSON in the format of RFC 9457.
    problem: Problem => ProblemDetails;
    /// Converts an entry of the error catalogue to JSON.
    catalogue_entry: CatalogueEntry => CatalogueView;
    /// Converts a cluster member to JSON.
    member: wire::Member => members::MemberView;
    /// Converts the validator set to JSON, with each validator's status as seen by the node.
    validators: wire::ValidatorSetInfo => members::ValidatorSetView;
    /// Converts a node's status to JSON.
    node_status: wire::NodeStatus => members::NodeStatusView;
}

/// Converts a proposal (terms and their allocations) to JSON. Expiry is evaluated at `log_time`.
#[must_use]
pub fn proposal_to_json(proposal: &Proposal, log_time: LogTime) -> Value {
    to_value(outputs::ProposalView::new(proposal, log_time))
}

/// Converts a receipt to JSON, including the encoded transaction and its events and references.
#[must_use]
pub fn receipt_with_transaction_to_json(receipt: &Receipt, transaction: Option<&[u8]>) -> Value {
    to_value(receipts::ReceiptView::from(receipt).with_transaction(receipt, transaction))
}

/// Converts an attestation and its sequence number to JSON.
#[must_use]
pub fn attestation_to_json(number: u64, attestation: &Attestation) -> Value {
    to_value(proofs::AttestationView::new(number, attestation))
}

/// Returns the name of a prover's verdict as it appears in JSON: `PROVED`, `REFUTED` or `INCONCLUSIVE`.
#[must_use]
pub const fn verdict_name(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Proved => "PROVED",
        Verdict::Refuted(_) => "REFUTED",
        Verdict::Inconclusive(_) => "INCONCLUSIVE",
    }
}

//! The ledger's types as JSON, for HTTP and for the command line's `--json`. The OpenAPI document is generated from the views.
//!
//! Identifiers are hexadecimal strings. Quantities are strings as well, because they are 128-bit integers, which JSON readers
//! would round. Times are milliseconds since 1970. Anything that can be verified includes its canonical bytes.
//!
//! Deliberately absent: routes, and reading JSON.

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

/// A view as JSON, with its fields in alphabetical order.
///
/// # Panics
/// If the view has a map whose keys are not strings.
pub fn value(view: impl Serialize) -> Value {
    serde_json::to_value(view).expect("views have only strings as keys")
}

/// A value's canonical bytes in hexadecimal.
fn canonical<T: BorshSerialize>(value: &T) -> String {
    hex::encode(canonical_bytes(value))
}

fn texts<T: ToString>(values: impl IntoIterator<Item = T>) -> Vec<String> {
    values.into_iter().map(|value| value.to_string()).collect()
}

fn views<'a, T, V: From<&'a T>>(values: &'a [T]) -> Vec<V> {
    values.iter().map(V::from).collect()
}

macro_rules! to_json {
    ($($(#[$meta:meta])* $name:ident: $type:ty => $view:ty;)+) => {$(
        $(#[$meta])*
        #[must_use]
        pub fn $name(source: &$type) -> Value {
            value(<$view>::from(source))
        }
    )+};
}

to_json! {
    /// A head as routes and commands print it.
    head: Head => outcomes::HeadView;
    /// The record of a transaction in the ledger.
    record: OutcomeRecord => outcomes::RecordView;
    /// A rejection with its number, evidence and advice.
    rejection: Rejection => outcomes::RejectionView;
    /// A receipt, with everything that is needed to verify it.
    receipt: Receipt => receipts::ReceiptView;
    /// The status of a transaction.
    transaction_status: TransactionStatus => outcomes::TransactionView;
    /// Terms as routes and commands print them.
    terms: Terms => outputs::TermsView;
    /// Something that a transaction did.
    event: SettlementEvent => outputs::EventView;
    /// A problem in the format of RFC 9457.
    problem: Problem => ProblemDetails;
    /// An entry of the error catalogue.
    catalogue_entry: CatalogueEntry => CatalogueView;
    /// A member of the cluster.
    member: wire::Member => members::MemberView;
    /// The validator set, and what the node knows about each validator.
    validators: wire::ValidatorSetInfo => members::ValidatorSetView;
    /// The status of a node.
    node_status: wire::NodeStatus => members::NodeStatusView;
}

/// Terms with the allocations locked to them. `log_time` decides whether they have expired.
#[must_use]
pub fn proposal(proposal: &Proposal, log_time: LogTime) -> Value {
    value(outputs::ProposalView::at(proposal, log_time))
}

/// A receipt with its transaction, whose events show what it did and under which references.
#[must_use]
pub fn receipt_with(receipt: &Receipt, transaction: Option<&[u8]>) -> Value {
    value(receipts::ReceiptView::from(receipt).with(receipt, transaction))
}

/// An attestation with its number.
#[must_use]
pub fn attestation(number: u64, attestation: &Attestation) -> Value {
    value(proofs::AttestationView::numbered(number, attestation))
}

/// The name of a verdict.
#[must_use]
pub const fn verdict_name(verdict: &Verdict) -> &'static str {
    match verdict {
        Verdict::Proved => "PROVED",
        Verdict::Refuted(_) => "REFUTED",
        Verdict::Inconclusive(_) => "INCONCLUSIVE",
    }
}

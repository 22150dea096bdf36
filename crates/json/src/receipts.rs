//! The JSON representation of a transaction receipt.

use ledger::Receipt;
use ledger::description::SignedDescription;
use ledger::policy::SignedPolicyStatement;
use ledger::transaction::ReceivedTransaction;
use serde::Serialize;
use utoipa::ToSchema;

use crate::outcomes::{RecordView, SignedHeadView};
use crate::outputs::EventView;
use crate::{canonical_hex, to_strings, to_views};

/// A receipt that proves a transaction's outcome. It can be checked with `seriatim verify receipt`.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Receipt)]
pub struct ReceiptView {
    record: RecordView,
    inclusion: Vec<String>,
    signed_head: SignedHeadView,
    canonical: String,
    /// The transaction's canonical encoding in hexadecimal, which includes the parties' references.
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction_canonical: Option<String>,
    /// The transaction's events.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    events: Vec<EventView>,
    /// The descriptions of the transaction's assets, signed by the nodes, in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    descriptions: Option<String>,
    /// The signing policies of the transaction's signers, signed by the nodes, in hexadecimal.
    #[serde(skip_serializing_if = "Option::is_none")]
    policies: Option<String>,
}

impl From<&Receipt> for ReceiptView {
    fn from(receipt: &Receipt) -> Self {
        Self {
            record: (&receipt.record).into(),
            inclusion: to_strings(&receipt.inclusion),
            signed_head: (&receipt.head).into(),
            canonical: canonical_hex(receipt),
            transaction_canonical: None,
            events: Vec::new(),
            descriptions: None,
            policies: None,
        }
    }
}

impl ReceiptView {
    /// Adds the signed descriptions (names and decimal places) of the transaction's assets to the receipt.
    #[must_use]
    pub fn with_asset_descriptions(self, descriptions: &[SignedDescription]) -> Self {
        Self { descriptions: (!descriptions.is_empty()).then(|| canonical_hex(&descriptions)), ..self }
    }

    /// Adds the signing policies of the transaction's signers.
    #[must_use]
    pub fn with_policies(self, policies: &[SignedPolicyStatement]) -> Self {
        Self { policies: (!policies.is_empty()).then(|| canonical_hex(&policies)), ..self }
    }

    /// Adds the canonical bytes of the receipt's transaction.
    #[must_use]
    pub fn with_transaction(self, receipt: &Receipt, transaction: Option<&[u8]>) -> Self {
        let decoded_transaction = transaction.and_then(|bytes| ReceivedTransaction::decode(bytes).ok());
        let events = decoded_transaction.map(|decoded_transaction| receipt.record.events(&decoded_transaction));
        Self {
            transaction_canonical: transaction.map(hex::encode),
            events: to_views(&events.unwrap_or_default()),
            ..self
        }
    }
}

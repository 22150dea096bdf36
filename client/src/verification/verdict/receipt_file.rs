//! Reads and verifies receipt files from nodes, wallets and desks.

use std::collections::BTreeSet;

use ledger::Receipt;
use ledger::description::SignedDescription;
use ledger::policy::SignedPolicyStatement;
use serde_json::Value;

use super::content::{self, JsonFields};
use super::{InvalidFile, KeySource, VerifiedFile, VerifiedTransaction, desk_receipt, readable};
use crate::transaction::address_book::AddressBook;
use crate::verification::proof::{TrustedPolicies, checked_receipt, checked_transaction};

/// A receipt with the other content of its file. The content is untrusted until [`Self::verify`] succeeds.
#[derive(Debug, Clone)]
pub struct ReceiptFile {
    receipt: Receipt,
    transaction: Option<Vec<u8>>,
    descriptions: Vec<SignedDescription>,
    policies: Vec<SignedPolicyStatement>,
    readable: JsonFields,
}

impl ReceiptFile {
    /// Reads a file, as bytes, in hexadecimal or as JSON.
    ///
    /// # Errors
    /// If the content is not a receipt file.
    pub fn read(content: &[u8]) -> Result<Self, InvalidFile> {
        let (receipt, mut readable) = content::read(content, "receipt")?;
        // generated clients write null for omitted fields
        readable.retain(|_, value| !value.is_null());
        let transaction = readable.remove("transaction_canonical");
        let transaction = transaction.map(|text| content::hexadecimal("transaction_canonical", &text)).transpose()?;
        let descriptions = content::take(&mut readable, "descriptions", "list of descriptions")?.unwrap_or_default();
        let policies = content::take(&mut readable, "policies", "list of policy statements")?.unwrap_or_default();
        Ok(Self { receipt, transaction, descriptions, policies, readable })
    }

    /// The receipt, not verified.
    #[must_use]
    pub const fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    /// Verifies the receipt and all other content of the file. A desk's names for parties are compared with the address
    /// book if it contains them.
    ///
    /// # Errors
    /// If a signature or proof is invalid, too few trusted nodes have signed, or a human-readable field is incorrect or
    /// cannot be checked.
    pub fn verify(&self, keys: &mut dyn KeySource, book: &AddressBook) -> Result<VerifiedFile, InvalidFile> {
        let mut readable = self.readable.clone();
        let (settlement, earlier) = (readable.remove("settlement"), readable.remove("earlier_transactions"));
        let has_events = readable.get("events").is_some_and(|events| events.as_array().is_none_or(|it| !it.is_empty()));
        if self.transaction.is_none() && (has_events || settlement.is_some() || earlier.is_some()) {
            return Err(InvalidFile::Uncheckable {
                member: "the stated parties, amounts and references".to_owned(),
                why: "the file does not include the transaction (transaction_canonical). Download the complete file"
                    .to_owned(),
            });
        }
        let (verified, policies) = self.verified(keys)?;
        let claimed = Value::from(readable);
        readable::compare("", &claimed, &readable::receipt(&self.receipt, &verified.events, &claimed))?;

        let unnamed = verified.unnamed_payment();
        let mut file = VerifiedFile::of(vec![verified], &self.descriptions, keys.present_nodes().as_ref())?;
        file.settlements.extend(unnamed);
        match (settlement, earlier) {
            (Some(settlement), earlier) => {
                desk_receipt::check(&mut file, &settlement, earlier.as_ref(), &policies, book)?
            }
            (None, Some(_)) => return Err(readable::unknown("earlier_transactions")),
            (None, None) => {}
        }
        Ok(file)
    }

    fn verified(&self, keys: &mut dyn KeySource) -> Result<(VerifiedTransaction, TrustedPolicies<'_>), InvalidFile> {
        let receipt = &self.receipt;
        let invalid = |fault| InvalidFile::Transaction { transaction: receipt.record.transaction, fault };
        let nodes = keys.nodes_for(&receipt.head).map_err(InvalidFile::Untrusted)?;
        let signatures = checked_receipt(receipt, &nodes).map_err(invalid)?;
        let policies =
            TrustedPolicies::verify(&self.policies, &nodes, keys.present_nodes().as_ref()).map_err(invalid)?;
        let transaction = self.transaction.as_ref().map(|bytes| checked_transaction(bytes, receipt, &policies));
        let transaction = transaction.transpose().map_err(invalid)?;
        keys.accept_head(&receipt.head).map_err(InvalidFile::Untrusted)?;
        let verified = VerifiedTransaction {
            receipt: receipt.clone(),
            events: transaction.as_ref().map(|it| receipt.record.events(it)).unwrap_or_default(),
            transaction,
            nodes,
            signatures,
            provers_trusted: 0,
            provers: BTreeSet::new(),
            signature_provers: BTreeSet::new(),
        };
        Ok((verified, policies))
    }
}

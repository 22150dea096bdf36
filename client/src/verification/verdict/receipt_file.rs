//! Reads and verifies receipt files from nodes, wallets and desks.

use std::collections::BTreeSet;

use ledger::Receipt;
use ledger::description::SignedDescription;
use ledger::policy::SignedPolicyStatement;
use serde_json::Value;

use super::content::{self, JsonFields};
use super::{InvalidFile, KeySource, VerifiedFile, VerifiedTransaction, desk_receipt, readable};
use crate::transaction::address_book::AddressBook;
use crate::verification::proof::{TrustedPolicies, decode_and_verify_transaction, verify_receipt_signatures};

/// A parsed receipt file: the receipt, and any accompanying transaction, asset descriptions, policy statements and JSON
/// fields. The content is untrusted until [`Self::verify`] succeeds.
#[derive(Debug, Clone)]
pub struct ReceiptFile {
    receipt: Receipt,
    encoded_transaction: Option<Vec<u8>>,
    asset_descriptions: Vec<SignedDescription>,
    policies: Vec<SignedPolicyStatement>,
    human_readable_fields: JsonFields,
}

impl ReceiptFile {
    /// Parses a receipt file in binary, hexadecimal or JSON format, without verifying it.
    ///
    /// # Errors
    /// If the content is not a receipt file.
    pub fn read(content: &[u8]) -> Result<Self, InvalidFile> {
        let (receipt, mut readable_fields) = content::decode_file(content, "receipt")?;
        // Treat null fields as absent, because generated API clients write null for omitted fields.
        readable_fields.retain(|_, value| !value.is_null());
        let transaction = readable_fields.remove("transaction_canonical");
        let transaction =
            transaction.map(|text| content::decode_hex_field("transaction_canonical", &text)).transpose()?;
        let descriptions =
            content::take_field(&mut readable_fields, "descriptions", "list of descriptions")?.unwrap_or_default();
        let policies =
            content::take_field(&mut readable_fields, "policies", "list of policy statements")?.unwrap_or_default();
        Ok(Self {
            receipt,
            encoded_transaction: transaction,
            asset_descriptions: descriptions,
            policies,
            human_readable_fields: readable_fields,
        })
    }

    /// Returns the file's receipt without verifying it.
    #[must_use]
    pub const fn receipt(&self) -> &Receipt {
        &self.receipt
    }

    /// Verifies the receipt and all other content of the file. Party names in a desk's receipt are checked against the
    /// address book `book`, if the names are listed there.
    ///
    /// # Errors
    /// If a signature or proof is invalid, too few trusted nodes have signed, or a human-readable field is incorrect or
    /// cannot be checked.
    pub fn verify(&self, keys: &mut dyn KeySource, book: &AddressBook) -> Result<VerifiedFile, InvalidFile> {
        let mut readable_fields = self.human_readable_fields.clone();
        let (settlement, earlier) =
            (readable_fields.remove("settlement"), readable_fields.remove("earlier_transactions"));
        let has_events =
            readable_fields.get("events").is_some_and(|events| events.as_array().is_none_or(|it| !it.is_empty()));
        if self.encoded_transaction.is_none() && (has_events || settlement.is_some() || earlier.is_some()) {
            return Err(InvalidFile::Uncheckable {
                member: "the stated parties, amounts and references".to_owned(),
                why: "the file does not include the transaction (transaction_canonical). Download the complete file"
                    .to_owned(),
            });
        }
        let (verified, policies) = self.verify_transaction(keys)?;
        let claimed_json = Value::from(readable_fields);
        readable::check_json_matches(
            "",
            &claimed_json,
            &readable::receipt_json(&self.receipt, &verified.events, &claimed_json),
        )?;

        let unreferenced_payment = verified.unreferenced_payment();
        let mut file =
            VerifiedFile::from_transactions(vec![verified], &self.asset_descriptions, keys.present_nodes().as_ref())?;
        file.settlements.extend(unreferenced_payment);
        match (settlement, earlier) {
            (Some(settlement), earlier) => {
                desk_receipt::check_settlement_claims(&mut file, &settlement, earlier.as_ref(), &policies, book)?
            }
            (None, Some(_)) => return Err(readable::unknown_field_error("earlier_transactions")),
            (None, None) => {}
        }
        Ok(file)
    }

    fn verify_transaction(
        &self,
        keys: &mut dyn KeySource,
    ) -> Result<(VerifiedTransaction, TrustedPolicies<'_>), InvalidFile> {
        let receipt = &self.receipt;
        let invalid = |fault| InvalidFile::Transaction { transaction: receipt.record.transaction, fault };
        let nodes = keys.nodes_for(&receipt.head).map_err(InvalidFile::Untrusted)?;
        let signatures = verify_receipt_signatures(receipt, &nodes).map_err(invalid)?;
        let policies =
            TrustedPolicies::verify(&self.policies, &nodes, keys.present_nodes().as_ref()).map_err(invalid)?;
        let transaction =
            self.encoded_transaction.as_ref().map(|bytes| decode_and_verify_transaction(bytes, receipt, &policies));
        let transaction = transaction.transpose().map_err(invalid)?;
        keys.accept_head(&receipt.head).map_err(InvalidFile::Untrusted)?;
        let verified_transaction = VerifiedTransaction {
            receipt: receipt.clone(),
            events: transaction.as_ref().map(|it| receipt.record.events(it)).unwrap_or_default(),
            transaction,
            nodes,
            signatures,
            provers_trusted: 0,
            provers: BTreeSet::new(),
            signature_provers: BTreeSet::new(),
        };
        Ok((verified_transaction, policies))
    }
}

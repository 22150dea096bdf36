//! The result of verifying a receipt or proof file's signatures and human-readable fields.

use std::collections::{BTreeMap, BTreeSet};

use ledger::description::{FirstDescription, SignedDescription};
use ledger::note::DECIMALS_MAX;
use ledger::transaction::ReceivedTransaction;
use ledger::{AssetType, Hash, Party, Receipt, SettlementEvent};

use super::settlement::group_into_settlements;
use super::{InvalidFile, ProofVerdict, ProvedSettlement};
use crate::verification::heads::TrustedNodes;

/// A transaction whose receipt has been verified.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct VerifiedTransaction {
    /// The receipt that proves the transaction's outcome.
    pub receipt: Receipt,
    /// The transaction with verified signatures, or `None` if the receipt file does not include it.
    pub transaction: Option<ReceivedTransaction>,
    /// The settlement events that the transaction produced.
    pub events: Vec<SettlementEvent>,
    /// The nodes that are trusted to sign the receipt's head.
    pub nodes: TrustedNodes,
    /// The number of trusted nodes that signed the receipt's head.
    pub signatures: usize,
    /// The number of trusted provers.
    pub provers_trusted: usize,
    /// The trusted provers that proved the transaction's batch.
    pub provers: BTreeSet<Party>,
    /// The trusted provers that proved the batch and also verified all of its signatures.
    pub signature_provers: BTreeSet<Party>,
}

/// The reason why a file does not prove an asset's decimal places, so that its amounts can be shown only in minor
/// units.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum MinorUnits {
    /// The file does not contain the asset's description, which defines its decimal places.
    #[error(
        "the file has no signed description of the asset: its issuer published none, or the file was created without it"
    )]
    Undescribed,
    /// Too few trusted nodes signed the asset description, which defines the asset's decimal places.
    #[error("{found} of the trusted nodes signed its description, but {required} are required")]
    TooFewSignatures {
        /// The number of distinct trusted nodes that signed the asset description.
        found: usize,
        /// The number of trusted nodes that must sign.
        required: usize,
    },
    /// The issuer published the asset's decimal places only after the settlement began.
    #[error("the amount was agreed before its issuer gave it {decimals} decimals")]
    DescribedLater {
        /// The number of decimal places that the issuer published after the settlement began.
        decimals: u8,
    },
}

/// The facts that a verified receipt or proof establishes. Read its [verdict](Self::verdict), or check it against an
/// [expectation](Self::expect).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct VerifiedFile {
    /// The file's transactions, oldest first. There is at least one.
    pub transactions: Vec<VerifiedTransaction>,
    /// All settlements in the file's transactions. One transaction may contain hundreds.
    pub settlements: Vec<ProvedSettlement>,
    /// The id of the settlement that the file was created to prove, or `None` if the file does not specify a
    /// settlement.
    pub subject: Option<Hash>,
    /// Descriptions of the claims in the file that could not be checked and do not affect the verdict. They are safe to
    /// print.
    pub unchecked: Vec<String>,
    /// The claims in `unchecked` that are consistent with the signed data but that no file could ever prove, such as
    /// that a proposal is still open.
    pub(super) unprovable_claims: Vec<String>,
    descriptions_by_asset: BTreeMap<AssetType, Result<FirstDescription, MinorUnits>>,
}

impl VerifiedFile {
    /// Builds the result from verified transactions, and verifies the asset descriptions against the last transaction's
    /// trusted nodes or `current_nodes`.
    pub(super) fn from_transactions(
        transactions: Vec<VerifiedTransaction>,
        signed: &[SignedDescription],
        current_nodes: Option<&TrustedNodes>,
    ) -> Result<Self, InvalidFile> {
        let inconsistent = InvalidFile::Inconsistent;
        let last_transaction = transactions.last().ok_or_else(|| inconsistent("it has no transaction".to_owned()))?;
        let (head, required) = (&last_transaction.receipt.head.head, last_transaction.nodes.required.max(1));
        let mut descriptions = BTreeMap::new();
        for signed in signed {
            let (first, asset) = (&signed.first, signed.first.description.asset);
            if signed.signatures.is_empty() || !signed.signatures.iter().all(|it| first.is_signed(it)) {
                return Err(inconsistent(format!("a node's signature of the description of {asset} is invalid")));
            }
            if (first.cluster, first.group) != (head.cluster, head.group) {
                return Err(inconsistent(format!("the description of {asset} is from another ledger")));
            }
            if first.description.decimals > DECIMALS_MAX {
                return Err(inconsistent(format!("the description of {asset} has more than {DECIMALS_MAX} decimals")));
            }
            let found = signed.signers_among(&last_transaction.nodes.keys);
            let has_quorum = |nodes: &TrustedNodes| signed.signers_among(&nodes.keys) >= nodes.required.max(1);
            let trusted_description =
                (found >= required || current_nodes.is_some_and(has_quorum)).then(|| first.clone());
            if descriptions
                .insert(asset, trusted_description.ok_or(MinorUnits::TooFewSignatures { found, required }))
                .is_some()
            {
                return Err(inconsistent(format!("it has two descriptions of {asset}")));
            }
        }
        let (settlements, unchecked) = group_into_settlements(&transactions);
        Ok(Self {
            transactions,
            settlements,
            subject: None,
            unchecked,
            unprovable_claims: Vec::new(),
            descriptions_by_asset: descriptions,
        })
    }

    /// Returns the claims that the file makes without evidence. `seriatim verify --strict` requires this list to be
    /// empty.
    ///
    /// The claims are the entries of [`Self::unchecked`], except two that no file can prove: that a proposal is still
    /// open, and a desk's batch number if it is within the bounds that the signed head sets.
    #[must_use]
    pub fn unproved_claims(&self) -> Vec<&str> {
        let is_missing_transaction = self.transactions.iter().any(|it| it.transaction.is_none());
        let claims = self.unchecked.iter().filter(|it| !self.unprovable_claims.contains(it)).map(String::as_str);
        claims
            .chain(
                is_missing_transaction
                    .then_some("what the transaction does: the file does not include the transaction"),
            )
            .collect()
    }

    /// Returns the settlements that the file was created to prove: those whose id equals `subject`, or all settlements
    /// if `subject` is `None`.
    #[must_use]
    pub fn about(&self) -> Vec<&ProvedSettlement> {
        self.settlements.iter().filter(|it| self.subject.is_none_or(|subject| it.id == subject)).collect()
    }

    /// If `settlement` is a hold that was captured in part or with further legs, returns the captured amount and those
    /// legs.
    #[doc(hidden)]
    #[must_use]
    pub fn net_legs_of_capture(&self, settlement: &ProvedSettlement) -> Option<Vec<ledger::Leg>> {
        let events =
            &self.transactions.iter().find(|it| it.receipt.record.transaction == settlement.transaction)?.events;
        let is_capture = settlement.terms.is_some() && events.first()?.terms == settlement.terms;
        let is_onward_proved =
            self.settlements.iter().filter(|it| it.transaction == settlement.transaction).count() == 2;
        ledger::books::hold::net_legs_of_events(events).filter(|_| is_capture && is_onward_proved)
    }

    /// Returns the proved state of the settlements that [`Self::about`] selects. This does not check parties or
    /// amounts: use [`Self::expect`] for that.
    #[must_use]
    pub fn verdict(&self) -> ProofVerdict {
        self.verdict_on(&self.about())
    }

    /// Returns the combined verdict on the given settlements of this file.
    #[must_use]
    pub fn verdict_on(&self, settlements: &[&ProvedSettlement]) -> ProofVerdict {
        match settlements {
            [first, rest @ ..] if rest.iter().all(|other| other.state == first.state) => first.state,
            [_, ..] => ProofVerdict::Mixed,
            [] if self.transactions.iter().all(|it| it.receipt.record.outcome.is_committed()) => {
                ProofVerdict::Committed
            }
            [] => ProofVerdict::Failed,
        }
    }

    /// Returns the first description that the issuer published for an asset, which defines the asset's decimal places.
    ///
    /// # Errors
    /// If the file has no description of the asset that enough trusted nodes signed.
    pub fn description(&self, asset: &AssetType) -> Result<&FirstDescription, MinorUnits> {
        self.descriptions_by_asset.get(asset).ok_or(MinorUnits::Undescribed)?.as_ref().map_err(|reason| *reason)
    }

    /// Returns the number of decimal places that apply to amounts of `asset` in `settlement`.
    ///
    /// # Errors
    /// If the file does not prove that the asset was described before the settlement began.
    pub fn decimals(&self, settlement: &ProvedSettlement, asset: &AssetType) -> Result<u8, MinorUnits> {
        let first_description = self.description(asset)?;
        let decimals = first_description.description.decimals;
        if first_description.sequence < settlement.first_sequence {
            Ok(decimals)
        } else {
            Err(MinorUnits::DescribedLater { decimals })
        }
    }
}

//! A file whose signatures and readable parts hold.

use std::collections::{BTreeMap, BTreeSet};

use ledger::description::{FirstDescription, SignedDescription};
use ledger::note::DECIMALS_MAX;
use ledger::transaction::ReceivedTransaction;
use ledger::{AssetType, Hash, Party, Receipt, SettlementEvent};

use super::settlement::settlements_of;
use super::{InvalidFile, ProofVerdict, ProvedSettlement};
use crate::verification::heads::TrustedNodes;

/// A transaction whose receipt holds.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct VerifiedTransaction {
    /// Its outcome in a signed log.
    pub receipt: Receipt,
    /// The transaction, whose signatures hold. A receipt may come without it.
    pub transaction: Option<ReceivedTransaction>,
    /// What it did.
    pub events: Vec<SettlementEvent>,
    /// The nodes that count for the receipt's head.
    pub nodes: TrustedNodes,
    /// How many of them signed it.
    pub signatures: usize,
    /// The number of trusted provers.
    pub provers_trusted: usize,
    /// Those that proved its batch.
    pub provers: BTreeSet<Party>,
    /// Those of them that also verified all signatures in that batch.
    pub signature_provers: BTreeSet<Party>,
}

/// Why an amount can only be given in minor units.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[non_exhaustive]
pub enum MinorUnits {
    /// The file has no description of the asset.
    #[error(
        "the file has no signed description of the asset: its issuer published none, or the file was created without it"
    )]
    Undescribed,
    /// Too few trusted nodes signed the description.
    #[error("{found} of the trusted nodes signed its description, but {required} are required")]
    TooFewSignatures {
        /// The different trusted nodes that signed.
        found: usize,
        /// How many have to.
        required: usize,
    },
    /// The description came too late for this settlement.
    #[error("the amount was agreed before its issuer gave it {decimals} decimals")]
    DescribedLater {
        /// The decimals that it has since.
        decimals: u8,
    },
}

/// What a receipt or a proof establishes. Ask it for its [verdict](Self::verdict), or hold it to an [expectation](Self::expect).
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct VerifiedFile {
    /// Its transactions, oldest first; at least one.
    pub transactions: Vec<VerifiedTransaction>,
    /// All settlements in them. One transaction may carry hundreds.
    pub settlements: Vec<ProvedSettlement>,
    /// The id of the settlement that the file is about, if it names one.
    pub subject: Option<Hash>,
    /// What the file says, or leaves open, that could not be checked and does not enter the verdict. Sentences that are safe to print.
    pub unchecked: Vec<String>,
    /// The sentences of `unchecked` that agree with the evidence as far as any file can show.
    pub(super) caveats: Vec<String>,
    descriptions: BTreeMap<AssetType, Result<FirstDescription, MinorUnits>>,
}

impl VerifiedFile {
    /// Verifies the descriptions, with the nodes of the last transaction or the present ones.
    pub(super) fn of(
        transactions: Vec<VerifiedTransaction>,
        signed: &[SignedDescription],
        present: Option<&TrustedNodes>,
    ) -> Result<Self, InvalidFile> {
        let inconsistent = InvalidFile::Inconsistent;
        let last = transactions.last().ok_or_else(|| inconsistent("it has no transaction".to_owned()))?;
        let (head, required) = (&last.receipt.head.head, last.nodes.required.max(1));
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
            let found = signed.signers_among(&last.nodes.keys);
            let is_enough = |nodes: &TrustedNodes| signed.signers_among(&nodes.keys) >= nodes.required.max(1);
            let counted = (found >= required || present.is_some_and(is_enough)).then(|| first.clone());
            if descriptions.insert(asset, counted.ok_or(MinorUnits::TooFewSignatures { found, required })).is_some() {
                return Err(inconsistent(format!("it has two descriptions of {asset}")));
            }
        }
        let (settlements, unchecked) = settlements_of(&transactions);
        Ok(Self { transactions, settlements, subject: None, unchecked, caveats: Vec::new(), descriptions })
    }

    /// What the file states without evidence. `seriatim verify --strict` requires that there is nothing.
    ///
    /// These are the sentences of [`Self::unchecked`], except two that no file can prove: that a proposal has not ended since, and
    /// a desk's batch number if it is within the bounds that the signed head sets.
    #[must_use]
    pub fn unproved_claims(&self) -> Vec<&str> {
        let lacks_transaction = self.transactions.iter().any(|it| it.transaction.is_none());
        let claims = self.unchecked.iter().filter(|it| !self.caveats.contains(it)).map(String::as_str);
        claims
            .chain(lacks_transaction.then_some("what the transaction does: the file does not include the transaction"))
            .collect()
    }

    /// The settlements that the file is about: its subject, or else all.
    #[must_use]
    pub fn about(&self) -> Vec<&ProvedSettlement> {
        self.settlements.iter().filter(|it| self.subject.is_none_or(|subject| it.id == subject)).collect()
    }

    /// The verdict on what the file is [about](Self::about). It says nothing of who paid what: [`Self::expect`] does.
    #[must_use]
    pub fn verdict(&self) -> ProofVerdict {
        self.verdict_on(&self.about())
    }

    /// The verdict on some of its settlements.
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

    /// The first description of an asset.
    ///
    /// # Errors
    /// If the file has none that enough trusted nodes signed.
    pub fn description(&self, asset: &AssetType) -> Result<&FirstDescription, MinorUnits> {
        self.descriptions.get(asset).ok_or(MinorUnits::Undescribed)?.as_ref().map_err(|why| *why)
    }

    /// The decimals of an asset in one settlement.
    ///
    /// # Errors
    /// If the file does not prove that the asset had them by then.
    pub fn decimals(&self, settlement: &ProvedSettlement, asset: &AssetType) -> Result<u8, MinorUnits> {
        let first = self.description(asset)?;
        let decimals = first.description.decimals;
        if first.sequence < settlement.first_sequence {
            Ok(decimals)
        } else {
            Err(MinorUnits::DescribedLater { decimals })
        }
    }
}

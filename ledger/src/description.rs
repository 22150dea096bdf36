//! Signed descriptions: node signatures that identify the first description of an asset, and that anyone can verify
//! offline.
//!
//! A receipt is not sufficient for this. It does not rule out an earlier description, because a ledger accepts a second
//! description once the first has been pruned. Receipts also become unavailable after pruning.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::contract::Contract;
use crate::head::HeadSignature;
use crate::identifier::{ClusterId, Party, canonical_bytes, tagged_hash};
use crate::note::AssetDescription;
use crate::quantity::Sequence;
use crate::signature::{SignatureClaim, SigningKey, message};
use crate::transaction::{Body, Command, Intent};

/// The first description of an asset that a ledger committed, which is the authoritative description.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct FirstDescription {
    /// The id of the ledger that committed the description.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The log position of the transaction that contains the description.
    pub sequence: Sequence,
    /// The issuer's description of the asset.
    pub description: AssetDescription,
}

impl FirstDescription {
    /// Creates the statement that `description`, at log position `sequence`, is the asset's first description.
    #[must_use]
    pub const fn new(cluster: ClusterId, group: u16, sequence: Sequence, description: AssetDescription) -> Self {
        Self { cluster, group, sequence, description }
    }

    /// Signs this statement with a node's key.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> HeadSignature {
        HeadSignature { node: key.party(), signature: key.sign(&self.message()) }
    }

    /// Whether `signed` is a valid signature of this statement by `signed.node`.
    #[must_use]
    pub fn is_signed(&self, signed: &HeadSignature) -> bool {
        SignatureClaim { signer: signed.node, message: self.message(), signature: signed.signature }.holds()
    }

    fn message(&self) -> [u8; 48] {
        message(b"seriatim sign ds", &tagged_hash(b"seriatim first..", &[&canonical_bytes(self)]))
    }
}

/// A first description and the signatures collected for it.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedDescription {
    /// The statement that the nodes signed.
    pub first: FirstDescription,
    /// The signatures. At most one per node counts.
    pub signatures: Vec<HeadSignature>,
}

impl SignedDescription {
    /// Combines a description with its signatures, without verifying them.
    #[must_use]
    pub const fn new(first: FirstDescription, signatures: Vec<HeadSignature>) -> Self {
        Self { first, signatures }
    }

    /// Returns the number of distinct `trusted` nodes that have validly signed the description.
    #[must_use]
    pub fn signers_among(&self, trusted: &[Party]) -> usize {
        let counted = self.signatures.iter().filter(|it| trusted.contains(&it.node) && self.first.is_signed(it));
        counted.map(|it| it.node).collect::<BTreeSet<_>>().len()
    }
}

/// The assets that a transaction pays, or names in terms.
#[must_use]
pub fn assets_of(body: &Body) -> BTreeSet<AssetType> {
    match &body.intent {
        Intent::Movements(movements) => {
            let legs = movements.terms.iter().flat_map(|entry| &entry.terms.legs);
            legs.map(|leg| leg.asset).chain(movements.outputs.iter().map(Contract::asset)).collect()
        }
        Intent::Command(Command::Transfer { asset, .. }) => BTreeSet::from([*asset]),
        Intent::Command(Command::Settle { terms }) => terms.legs.iter().map(|leg| leg.asset).collect(),
    }
}

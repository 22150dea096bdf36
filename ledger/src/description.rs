//! Offline proofs of an asset's description (its name and decimals). Nodes sign a statement that a given description
//! was the first to be committed for the asset.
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

/// A statement that identifies the first description (name and decimals) that a ledger committed for an asset. Only the
/// first description is authoritative.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct FirstDescription {
    /// The id of the ledger that committed the description.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The log position of the transaction that contains the asset description.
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
        HeadSignature { node: key.party(), signature: key.sign(&self.signing_message()) }
    }

    /// Whether `signed` contains a node's valid signature of this asset description statement.
    #[must_use]
    pub fn is_signed(&self, signed: &HeadSignature) -> bool {
        SignatureClaim { signer: signed.node, message: self.signing_message(), signature: signed.signature }.holds()
    }

    fn signing_message(&self) -> [u8; 48] {
        message(b"seriatim sign ds", &tagged_hash(b"seriatim first..", &[&canonical_bytes(self)]))
    }
}

/// An asset's authoritative description (name and decimals), with the node signatures that confirm it.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedDescription {
    /// The signed statement, which identifies the asset's first committed description.
    pub first: FirstDescription,
    /// The nodes' signatures of the statement. Verification counts each node at most once.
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
        let valid_signatures =
            self.signatures.iter().filter(|it| trusted.contains(&it.node) && self.first.is_signed(it));
        valid_signatures.map(|it| it.node).collect::<BTreeSet<_>>().len()
    }
}

/// Returns the assets that appear in a transaction's outputs, payments or terms.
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

//! Signed descriptions: the nodes' word on the first description of an asset, which anyone can verify offline.
//!
//! A receipt could not serve. It does not show that there was no earlier description, which a ledger accepts once it has forgotten
//! the first, and it ends with pruning.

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

/// The description of an asset that counts: the first that a ledger committed.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct FirstDescription {
    /// The ledger.
    pub cluster: ClusterId,
    /// Its Raft group.
    pub group: u16,
    /// The place of the transaction that has the description.
    pub sequence: Sequence,
    /// What the issuer says.
    pub description: AssetDescription,
}

impl FirstDescription {
    /// The claim that this description, at this place, is the first.
    #[must_use]
    pub const fn new(cluster: ClusterId, group: u16, sequence: Sequence, description: AssetDescription) -> Self {
        Self { cluster, group, sequence, description }
    }

    /// Signs the claim with a node's key.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> HeadSignature {
        HeadSignature { node: key.party(), signature: key.sign(&self.message()) }
    }

    /// Whether this is a signature of the claim by the node that it names.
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
    /// What all signatures are about.
    pub first: FirstDescription,
    /// The signatures. At most one per node counts.
    pub signatures: Vec<HeadSignature>,
}

impl SignedDescription {
    /// Joins them, and verifies nothing.
    #[must_use]
    pub const fn new(first: FirstDescription, signatures: Vec<HeadSignature>) -> Self {
        Self { first, signatures }
    }

    /// How many of the trusted nodes signed it, each counted once.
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

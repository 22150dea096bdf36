//! Heads: the state of the whole ledger after a batch, in a few bytes that can be signed and compared.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::digest::UnspentDigest;
use crate::identifier::{ClusterId, Hash, Party, canonical_bytes, tagged_hash};
use crate::quantity::{LogTime, Sequence};
use crate::signature::{Signature, SignatureClaim, SigningKey, message};

/// A summary of the ledger's state after a batch, which nodes sign and compare.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Head {
    /// The ledger whose state this head commits to.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The number of the latest batch. Batches are numbered from 1, so 0 means an empty ledger.
    pub batch: u64,
    /// The number of transactions sequenced so far, which is the size of the log.
    pub size: Sequence,
    /// Root of the Merkle log of outcomes.
    pub log_root: Hash,
    /// The digest of the UTXO set.
    pub unspent: UnspentDigest,
    /// Log time of the batch.
    pub log_time: LogTime,
    /// Epoch of the replicated configuration.
    pub epoch: u64,
}

impl Head {
    /// The hash that nodes compare and sign.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(tagged_hash(b"seriatim head...", &[&canonical_bytes(self)]))
    }

    /// Signs the head with a node's key.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> HeadSignature {
        HeadSignature { node: key.party(), signature: key.sign(&self.signing_message()) }
    }

    fn signing_message(&self) -> [u8; 48] {
        message(b"seriatim sign hd", self.hash().as_bytes())
    }
}

/// A node's signature over a head.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct HeadSignature {
    /// The node's key.
    pub node: Party,
    /// The node's signature of the head.
    pub signature: Signature,
}

/// A head and the signatures collected for it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct SignedHead {
    /// The head that the signatures cover.
    pub head: Head,
    /// The nodes' signatures of the head. Verification counts each node at most once.
    pub signatures: Vec<HeadSignature>,
}

impl SignedHead {
    /// How many of the trusted nodes signed this head, each counted once.
    #[must_use]
    pub fn signers_among(&self, trusted: &[Party]) -> usize {
        let message = self.head.signing_message();
        let signed = |node: &&Party| {
            self.signatures.iter().any(|candidate| {
                candidate.node == **node
                    && SignatureClaim { signer: **node, message, signature: candidate.signature }.holds()
            })
        };
        let distinct: std::collections::BTreeSet<&Party> = trusted.iter().collect();
        distinct.into_iter().filter(signed).count()
    }
}

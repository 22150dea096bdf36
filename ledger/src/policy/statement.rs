//! The nodes' signed statement that a policy was in force, for offline proofs.
//!
//! A receipt alone does not prove that a transaction's signing keys were authorised, because the keys are not part of
//! the transaction id.

use borsh::{BorshDeserialize, BorshSerialize};

use super::rules::{Policy, PolicyId};
use super::state::PolicyState;
use crate::check::LedgerIdentity;
use crate::head::HeadSignature;
use crate::identifier::{ClusterId, Party, tagged_hash_of_value};
use crate::quantity::Sequence;
use crate::signature::{SignatureClaim, SigningKey, message};

/// States that a party's policy applied to a range of log positions.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct PolicyStatement {
    /// The id of the ledger on which the policy applied.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The party that owns the policy.
    pub party: Party,
    /// The policy's id.
    pub id: PolicyId,
    /// The policy that was in force.
    pub policy: Policy,
    /// The log position of the change that activated the policy. The statement covers only later positions.
    pub since: Sequence,
    /// The exclusive end of the range of log positions that the statement covers. The policy may have remained in force
    /// after it.
    pub until: Sequence,
}

impl PolicyStatement {
    /// Creates a statement that the policy in `state` was in force from its activation up to, but excluding, log
    /// position `until`.
    #[doc(hidden)]
    #[must_use]
    pub fn new(
        LedgerIdentity { cluster, group }: LedgerIdentity,
        party: Party,
        state: &PolicyState,
        until: Sequence,
    ) -> Self {
        Self { cluster, group, party, id: state.id, policy: state.policy.clone(), since: state.since, until }
    }

    /// Whether the statement covers this log position.
    #[must_use]
    pub fn covers(&self, sequence: Sequence) -> bool {
        self.since < sequence && sequence < self.until
    }

    /// Signs the statement with a node's key.
    #[must_use]
    pub fn sign(&self, key: &SigningKey) -> HeadSignature {
        HeadSignature { node: key.party(), signature: key.sign(&self.signing_message()) }
    }

    /// Whether `signed` contains a node's valid signature of this policy statement.
    #[must_use]
    pub fn is_signed(&self, signed: &HeadSignature) -> bool {
        SignatureClaim { signer: signed.node, message: self.signing_message(), signature: signed.signature }.holds()
    }

    fn signing_message(&self) -> [u8; 48] {
        message(b"seriatim sign pf", &tagged_hash_of_value(b"seriatim inforce", &[], self))
    }
}

/// A statement that a signing policy was in force, with the node signatures collected for it.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct SignedPolicyStatement {
    /// The policy statement that the nodes signed.
    pub statement: PolicyStatement,
    /// The nodes' unverified signatures of the statement. Verification counts each node at most once.
    pub signatures: Vec<HeadSignature>,
}

impl SignedPolicyStatement {
    /// Combines a policy statement with node signatures, without verifying them.
    #[must_use]
    pub const fn new(statement: PolicyStatement, signatures: Vec<HeadSignature>) -> Self {
        Self { statement, signatures }
    }
}

//! A signing request: an operation of one party, and the signatures collected for it.
//!
//! The file contains no description. Everything that a signer is shown is either signed, or matches a hash that is signed.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use anyhow::{Context, Error, ensure};
use borsh::{BorshDeserialize, BorshSerialize};
use client::{Client, PolicyStatus, Prepared, SignatureFault};
use ledger::check::{LedgerIdentity, check_structure};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::policy::{
    KeySignatures, Policy, PolicyAction, PolicyChange, PolicyId, PublicKey, Quorum, SignedPolicyChange,
    authorization_message,
};
use ledger::transaction::SIGNATURE_BYTES;
use ledger::{AtomicGroupId, Body, ClusterId, Limits, Party, Signature, Transaction};

use super::super::armor::{self, REQUEST};
use super::super::keyring::HeldKey;

const VERSION: u8 = 1;
/// Long enough that whoever prepares requests cannot find two with the same fingerprint.
const FINGERPRINT_BYTES: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::cli::wallet) struct SigningRequest {
    /// The ledger's name. Its hash is signed.
    pub(super) ledger: String,
    pub(in crate::cli::wallet) party: Party,
    /// The policy in force, after the id of its predecessor. Together they determine the policy id, which is signed.
    policy: Option<(Option<PolicyId>, Policy)>,
    pub(super) operation: RequestedOperation,
    /// One signature for each of [`Self::messages`].
    signatures: BTreeMap<PublicKey, Vec<Signature>>,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::cli::wallet) enum RequestedOperation {
    Policy(Box<PolicyChange>),
    /// One transaction, or an atomic group.
    Transactions(Vec<Body>),
    /// The first signature of a swap, with the text of the offer file.
    Countersign(Box<Body>, String),
    /// The last signature of a swap, with the text of the acceptance file.
    Swap(Box<Body>, String),
}

/// Signatures that a request still needs.
pub(super) struct MissingSignatures {
    pub(super) role: &'static str,
    pub(super) count: usize,
    pub(super) of: Vec<PublicKey>,
}

impl SigningRequest {
    /// An unsigned request under the party's current policy.
    pub(in crate::cli::wallet) async fn new(
        client: &Client,
        status: &PolicyStatus,
        operation: RequestedOperation,
    ) -> anyhow::Result<Self> {
        let (party, mut policy) = (status.party, None);
        if let Some((id, current)) = status.id().zip(status.policy()) {
            let mut earlier = client.policy_changes(&party).await?.into_iter().map(|signed| signed.change.previous);
            let previous = earlier.find(|previous| PolicyId::of(&party, *previous, current) == id);
            let previous = previous.context("the node's policy history is incomplete: try another node")?;
            policy = Some((previous, current.clone()));
        }
        let ledger = client.cluster().await?.name.clone();
        let request = Self { ledger, party, policy, operation, signatures: BTreeMap::new() };
        request.check().context("the request cannot be prepared")?;
        Ok(request)
    }

    pub(in crate::cli::wallet) fn read(path: &Path) -> anyhow::Result<Self> {
        let parsed = || Self::parse(&armor::read(path)?.map_err(Error::msg)?);
        parsed().with_context(|| format!("{} cannot be used", path.display()))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let (_, content) = armor::decode(text, REQUEST, VERSION).map_err(Error::msg)?;
        let request = Self::try_from_slice(&content).context("the file was not written by a wallet")?;
        request.check().context("the request was altered, so do not sign it, and have it prepared again")?;
        Ok(request)
    }

    fn text(&self) -> String {
        armor::encode(REQUEST, VERSION, &canonical_bytes(self))
    }

    /// Creates the file, or merges with the same request in it. Never replaces other content, or a concurrent signature.
    pub(super) fn write(&mut self, path: &Path) -> anyhow::Result<()> {
        ensure!(path.is_file() || !path.exists(), "{} is not a regular file: choose another file", path.display());
        let written = seams::files::edit(path, 0o666, |old| {
            if !old.is_empty() && Self::read(path).and_then(|stored| self.merge(stored)).is_err() {
                return Err(io::Error::other("the file exists and does not contain this request: choose another file"));
            }
            Ok(self.text().into_bytes())
        });
        written.with_context(|| format!("writing {}", path.display()))
    }

    /// Adds the signatures of another copy.
    pub(super) fn merge(&mut self, copy: Self) -> anyhow::Result<()> {
        ensure!(self.messages() == copy.messages(), "the requests differ: all officers must sign copies of one file");
        self.signatures.extend(copy.signatures);
        Ok(())
    }

    fn check(&self) -> anyhow::Result<()> {
        let (cluster, messages) = (ClusterId::of_name(&self.ledger), self.messages());
        ensure!(!messages.is_empty(), "it is empty");
        if let RequestedOperation::Policy(change) = &self.operation {
            let is_bound = (change.cluster, change.party, change.previous) == (cluster, self.party, self.policy_id());
            ensure!(is_bound, "its change is for another ledger, party or policy");
            change.action.policy().map_or(Ok(()), Policy::check)?;
        }
        let ids: Vec<_> = self.bodies().iter().map(Body::id).collect();
        let group = (ids.len() > 1).then(|| AtomicGroupId::of(&ids));
        for body in self.bodies() {
            ensure!(body.signers.contains(&self.party), "its transaction is for another party");
            ensure!(body.atomic == group, "it is not exactly one transaction or atomic group");
            let signatures = vec![Signature::from_bytes([0; SIGNATURE_BYTES]); body.signers.len()];
            let unsigned = Transaction { body: body.clone(), signatures };
            check_structure(&unsigned.into(), &LedgerIdentity { cluster, group: body.group }, &Limits::V1)?;
        }
        for (key, signatures) in &self.signatures {
            let is_valid = self.accepts(key)
                && signatures.len() == messages.len()
                && messages.iter().zip(signatures).all(|(message, signature)| key.verifies(message, signature));
            ensure!(is_valid, "the signature of {key} is not valid for it");
        }
        Ok(())
    }

    pub(super) fn policy_id(&self) -> Option<PolicyId> {
        self.policy.as_ref().map(|(previous, policy)| PolicyId::of(&self.party, *previous, policy))
    }

    /// The policy under which the request is signed, or the equivalent of the founding key.
    pub(super) fn policy(&self) -> Policy {
        self.policy.as_ref().map_or_else(|| Policy::single(self.party.into()), |(_, policy)| policy.clone())
    }

    pub(super) fn bodies(&self) -> &[Body] {
        match &self.operation {
            RequestedOperation::Policy(_) => &[],
            RequestedOperation::Transactions(bodies) => bodies,
            RequestedOperation::Countersign(body, _) | RequestedOperation::Swap(body, _) => {
                std::slice::from_ref(&**body)
            }
        }
    }

    /// The messages that each key signs.
    fn messages(&self) -> Vec<[u8; 48]> {
        if let RequestedOperation::Policy(change) = &self.operation {
            return vec![change.message()];
        }
        let message = |body: &Body| match self.policy_id() {
            Some(policy) => authorization_message(&body.id(), body.atomic.as_ref(), &self.party, &policy),
            None => body.signed_message(),
        };
        self.bodies().iter().map(message).collect()
    }

    /// Identifies the signed content, for officers to compare over another channel.
    pub(super) fn fingerprint(&self) -> String {
        let hash = tagged_hash(b"seriatim request", &[self.party.as_bytes(), self.messages().as_flattened()]);
        hash[..FINGERPRINT_BYTES].chunks(2).map(hex::encode).collect::<Vec<_>>().join("-")
    }

    /// The quorums that must sign, by role.
    fn quorums(&self) -> Vec<(&'static str, Quorum)> {
        let current = self.policy();
        let RequestedOperation::Policy(change) = &self.operation else { return vec![("spend", current.spend)] };
        let known = current.keys();
        let mut quorums = if matches!(change.action, PolicyAction::StartRecovery { .. }) {
            Vec::from_iter(current.recovery.map(|recovery| ("recovery", recovery.quorum)))
        } else {
            vec![("admin", current.admin)]
        };
        if let Some(new) = change.action.policy() {
            let added: BTreeSet<_> = &new.keys() - &known;
            if !new.admin.keys.is_subset(&added) && quorums.iter().all(|(_, quorum)| *quorum != new.admin) {
                quorums.push(("new admin", new.admin.clone()));
            }
            quorums.push(("new", Quorum::new(u8::try_from(added.len()).unwrap_or(u8::MAX), added)));
        }
        quorums
    }

    /// Whether this key's signature counts.
    pub(in crate::cli::wallet) fn accepts(&self, key: &PublicKey) -> bool {
        self.quorums().iter().any(|(_, quorum)| quorum.keys.contains(key))
    }

    pub(super) fn signers(&self) -> impl Iterator<Item = &PublicKey> {
        self.signatures.keys()
    }

    pub(super) fn missing(&self) -> Vec<MissingSignatures> {
        let signed = self.signatures_of(0);
        let missing = self.quorums().into_iter().map(|(role, quorum)| MissingSignatures {
            role,
            count: quorum.missing(&signed),
            of: quorum.keys.into_iter().filter(|key| !signed.contains_key(key)).collect(),
        });
        missing.filter(|missing| missing.count > 0).collect()
    }

    /// Fails if signatures are missing, and names them.
    pub(in crate::cli::wallet) fn require_complete(&self) -> anyhow::Result<()> {
        let describe = |MissingSignatures { role, count, of }| {
            let keys: Vec<_> = of.iter().map(ToString::to_string).collect();
            format!("{count} of the {role} keys {}", keys.join(", "))
        };
        let missing: Vec<_> = self.missing().into_iter().map(describe).collect();
        ensure!(missing.is_empty(), "signatures are missing from {}", missing.join("; and from "));
        Ok(())
    }

    pub(in crate::cli::wallet) async fn sign(&mut self, key: &HeldKey) -> anyhow::Result<()> {
        let mut signatures = Vec::new();
        for message in self.messages() {
            signatures.push(key.sign(message).await?);
        }
        self.signatures.insert(key.public(), signatures);
        Ok(())
    }

    fn signatures_of(&self, member: usize) -> KeySignatures {
        self.signatures.iter().filter_map(|(key, signatures)| Some((*key, *signatures.get(member)?))).collect()
    }

    /// The requested policy change with its signatures; `None` for a transaction.
    pub(in crate::cli::wallet) fn signed_change(&self) -> Option<SignedPolicyChange> {
        let RequestedOperation::Policy(change) = &self.operation else { return None };
        let mut signed = SignedPolicyChange::from(PolicyChange::clone(change));
        signed.signatures = self.signatures_of(0);
        Some(signed)
    }

    /// Adds the collected signatures to the request's transaction with this index.
    pub(in crate::cli::wallet) fn authorize(
        &self,
        member: usize,
        prepared: Prepared,
    ) -> Result<Prepared, SignatureFault> {
        self.signatures_of(member).into_iter().try_fold(prepared, |prepared, (key, signature)| match self.policy_id() {
            Some(policy) => prepared.add_policy_signature(self.party, policy, key, signature),
            None => prepared.add_signature(self.party, signature),
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use client::Key;
    use client::testkit::LocalLedger;
    use ledger::{AssetType, Quantity};

    use super::*;

    #[tokio::test]
    async fn every_byte_of_a_request_is_bound_to_its_signatures() {
        let [founder, officer] = [1, 2].map(|seed| Key::from_seed([seed; 32]));
        let (party, policy) = (founder.party(), Policy::single(officer.party().into()));
        let asset = AssetType { issuer: party, symbol: "X".parse().unwrap() };
        let mut transaction = LocalLedger::new("requests").client().begin().await.unwrap();
        let body = transaction.issue(asset, party, Quantity::new(1)).prepare().unwrap().body().clone();
        let id = PolicyId::of(&party, None, &policy);
        let change = PolicyChange::new(body.cluster, party, Some(id), PolicyAction::Set(policy.clone()));
        for operation in [RequestedOperation::Transactions(vec![body]), RequestedOperation::Policy(change.into())] {
            let (ledger, policy) = ("requests".to_owned(), Some((None, policy.clone())));
            let mut request = SigningRequest { ledger, party, policy, operation, signatures: BTreeMap::new() };
            request.signatures.insert(officer.party().into(), vec![officer.signing_key().sign(&request.messages()[0])]);
            assert_eq!(SigningRequest::parse(&request.text()).unwrap(), request);
            for index in 0..canonical_bytes(&request).len() {
                let mut bytes = canonical_bytes(&request);
                bytes[index] ^= 1;
                assert!(SigningRequest::parse(&armor::encode(REQUEST, VERSION, &bytes)).is_err(), "byte {index}");
            }
        }
    }
}

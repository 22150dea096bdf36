//! A signing request: an operation of one party, and the signatures collected for it.
//!
//! The request's signatures cover everything that is shown to a signer, except the asset descriptions (names and
//! decimals), which are signed by nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;

use anyhow::{Context, Error, ensure};
use borsh::{BorshDeserialize, BorshSerialize};
use client::{Client, Consistency, PolicyStatus, Prepared, SignatureFault};
use ledger::check::{LedgerIdentity, check_structure};
use ledger::controls::{ControlledIssuer, Flag};
use ledger::description::{SignedDescription, assets_of};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::policy::{
    KeySignatures, Policy, PolicyAction, PolicyChange, PolicyId, PublicKey, Quorum, SignedPolicyChange,
    authorization_message,
};
use ledger::transaction::SIGNATURE_BYTES;
use ledger::{AssetType, AtomicGroupId, Body, ClusterId, Intent, Limits, Party, Signature, Transaction};

use super::super::armor::{self, REQUEST_KIND};
use super::super::keyring::AvailableKey;

/// The newest version of the request file format. Version 2 adds asset descriptions, and version 3 the controller's
/// part of a forced transfer. A request is written in the oldest version that can hold it.
const FORMAT_VERSION: u8 = 3;
/// The length of a signing request's fingerprint, in bytes. It is long enough to prevent the preparer from finding a
/// collision.
const FINGERPRINT_BYTES: usize = 20;

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::cli::wallet) struct SigningRequest {
    /// The ledger's name. The signatures cover its hash.
    pub(super) ledger: String,
    pub(in crate::cli::wallet) party: Party,
    /// The party's signing policy, if any, paired with the id of the previous policy. Both are needed to compute the
    /// policy id that the signatures cover.
    policy_with_previous_id: Option<(Option<PolicyId>, Policy)>,
    pub(super) operation: RequestedOperation,
    /// The signatures collected so far, by key. Each key provides one signature per message in
    /// [`Self::messages_to_sign`].
    signatures_by_key: BTreeMap<PublicKey, Vec<Signature>>,
    #[borsh(skip)]
    pub(super) asset_descriptions: Vec<SignedDescription>,
    /// For a forced transfer, the same request for the issuer's controller, whose officers sign the same file.
    #[borsh(skip)]
    controller_request: Option<Box<Self>>,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(in crate::cli::wallet) enum RequestedOperation {
    ChangePolicy(Box<PolicyChange>),
    /// One transaction, or an atomic group.
    Transactions(Vec<Body>),
    /// Countersigning a swap offer. Contains the swap transaction and the text of the offer file.
    CountersignOffer(Box<Body>, String),
    /// Completing a swap as the offering party. Contains the swap transaction and the text of the acceptance file.
    CompleteSwap(Box<Body>, String),
}

/// Signatures that a request still needs.
pub(super) struct MissingSignatures {
    pub(super) role: &'static str,
    pub(super) count: usize,
    pub(super) eligible_keys: Vec<PublicKey>,
}

impl SigningRequest {
    /// Creates an unsigned signing request for the party's current signing policy.
    pub(in crate::cli::wallet) async fn new(
        client: &Client,
        status: &PolicyStatus,
        operation: RequestedOperation,
    ) -> anyhow::Result<Self> {
        let mut request = Self::for_party(client, status, operation).await?;
        if let Some(controller) = request.required_controller() {
            let status = client.policy(&controller, Consistency::Linearizable).await?;
            request.controller_request =
                Some(Box::new(Self::for_party(client, &status, request.operation.clone()).await?));
        }
        request.asset_descriptions = client.signed_descriptions(request.assets()).await?;
        request.validate().context("the request cannot be prepared")?;
        Ok(request)
    }

    async fn for_party(client: &Client, status: &PolicyStatus, operation: RequestedOperation) -> anyhow::Result<Self> {
        let (party, mut policy) = (status.party, None);
        if let Some((id, current)) = status.id().zip(status.policy()) {
            let mut previous_ids =
                client.policy_changes(&party).await?.into_iter().map(|signed| signed.change.previous);
            let previous = previous_ids.find(|previous| PolicyId::of(&party, *previous, current) == id);
            let previous = previous.context("the node's policy history is incomplete: try another node")?;
            policy = Some((previous, current.clone()));
        }
        let ledger = client.cluster().await?.name.clone();
        Ok(Self {
            ledger,
            party,
            policy_with_previous_id: policy,
            operation,
            signatures_by_key: BTreeMap::new(),
            asset_descriptions: Vec::new(),
            controller_request: None,
        })
    }

    /// Returns the controller of the request's party, if it must sign too.
    fn required_controller(&self) -> Option<Party> {
        let controller = ControlledIssuer::of(&self.party)?.controller();
        self.bodies().iter().any(|body| body.signers.contains(&controller)).then_some(controller)
    }

    /// Returns the part of the request for each party that must sign.
    pub(super) fn parts(&self) -> impl Iterator<Item = &Self> {
        [self].into_iter().chain(self.controller_request.as_deref())
    }

    pub(in crate::cli::wallet) fn read(path: &Path) -> anyhow::Result<Self> {
        let parsed = || Self::parse(&armor::read(path)?.map_err(Error::msg)?);
        parsed().with_context(|| format!("{} cannot be used", path.display()))
    }

    fn parse(text: &str) -> anyhow::Result<Self> {
        let (version, content) = armor::decode(text, REQUEST_KIND, FORMAT_VERSION).map_err(Error::msg)?;
        let request = match version {
            1 => Self::try_from_slice(&content),
            2 => {
                borsh::from_slice(&content).map(|(request, asset_descriptions)| Self { asset_descriptions, ..request })
            }
            _ => borsh::from_slice(&content).map(|(request, asset_descriptions, controller)| Self {
                asset_descriptions,
                controller_request: Some(controller),
                ..request
            }),
        };
        let request = request.context("the file was not written by a wallet")?;
        request.validate().context("the request was altered, so do not sign it, and have it prepared again")?;
        Ok(request)
    }

    fn to_text(&self) -> String {
        match (&self.asset_descriptions[..], &self.controller_request) {
            ([], None) => armor::encode(REQUEST_KIND, 1, &canonical_bytes(self)),
            (descriptions, None) => armor::encode(REQUEST_KIND, 2, &canonical_bytes(&(self, descriptions))),
            (descriptions, Some(controller)) => {
                armor::encode(REQUEST_KIND, 3, &canonical_bytes(&(self, descriptions, controller)))
            }
        }
    }

    fn assets(&self) -> BTreeSet<AssetType> {
        let mut assets: BTreeSet<_> = self.bodies().iter().flat_map(assets_of).collect();
        for body in self.bodies() {
            if let Intent::Movements(movements) = &body.intent {
                let contracts = movements.inputs.iter().map(|input| &input.contract);
                assets
                    .extend(contracts.filter(|contract| Flag::of(contract).is_none()).map(|contract| contract.asset()));
            }
        }
        assets
    }

    /// Writes the request to `path`, merging in any signatures that the file already has for the same request. Fails if
    /// the file contains anything else.
    pub(super) fn write(&mut self, path: &Path) -> anyhow::Result<()> {
        ensure!(path.is_file() || !path.exists(), "{} is not a regular file: choose another file", path.display());
        let write_result = seams::files::edit(path, 0o666, |old| {
            if !old.is_empty() && Self::read(path).and_then(|stored| self.merge(stored)).is_err() {
                return Err(io::Error::other("the file exists and does not contain this request: choose another file"));
            }
            Ok(self.to_text().into_bytes())
        });
        write_result.with_context(|| format!("writing {}", path.display()))
    }

    /// Adds the signatures from another copy of the same request.
    pub(super) fn merge(&mut self, copy: Self) -> anyhow::Result<()> {
        ensure!(
            self.messages_to_sign() == copy.messages_to_sign(),
            "the requests differ: all officers must sign copies of one file"
        );
        self.signatures_by_key.extend(copy.signatures_by_key);
        self.controller_request.as_mut().zip(copy.controller_request).map_or(Ok(()), |(own, copy)| own.merge(*copy))
    }

    fn validate(&self) -> anyhow::Result<()> {
        let (cluster, messages) = (ClusterId::of_name(&self.ledger), self.messages_to_sign());
        ensure!(!messages.is_empty(), "it is empty");
        let controller = self.controller_request.as_ref().map(|it| (it.party, &it.ledger, &it.operation));
        let expected = self.required_controller().map(|party| (party, &self.ledger, &self.operation));
        ensure!(controller == expected, "its part for the controller does not match it");
        self.controller_request.iter().try_for_each(|request| request.validate())?;
        if let RequestedOperation::ChangePolicy(change) = &self.operation {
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
            let unsigned_transaction = Transaction { body: body.clone(), signatures };
            check_structure(&unsigned_transaction.into(), &LedgerIdentity { cluster, group: body.group }, &Limits::V1)?;
        }
        let mut undescribed_assets = self.assets();
        for SignedDescription { first, signatures, .. } in &self.asset_descriptions {
            let is_signed = !signatures.is_empty() && signatures.iter().all(|signature| first.is_signed(signature));
            let is_valid = is_signed && first.cluster == cluster && undescribed_assets.remove(&first.description.asset);
            ensure!(is_valid, "its description of {} is not valid for it", first.description.asset);
        }
        for (key, signatures) in &self.signatures_by_key {
            let is_valid = self.is_in_own_quorum(key)
                && signatures.len() == messages.len()
                && messages.iter().zip(signatures).all(|(message, signature)| key.verifies(message, signature));
            ensure!(is_valid, "the signature of {key} is not valid for it");
        }
        Ok(())
    }

    pub(super) fn policy_id(&self) -> Option<PolicyId> {
        self.policy_with_previous_id.as_ref().map(|(previous, policy)| PolicyId::of(&self.party, *previous, policy))
    }

    /// Returns the policy under which the request is signed, or a single-key policy with the founding key if the party
    /// has none.
    pub(super) fn policy(&self) -> Policy {
        self.policy_with_previous_id
            .as_ref()
            .map_or_else(|| Policy::single(self.party.into()), |(_, policy)| policy.clone())
    }

    pub(super) fn bodies(&self) -> &[Body] {
        match &self.operation {
            RequestedOperation::ChangePolicy(_) => &[],
            RequestedOperation::Transactions(bodies) => bodies,
            RequestedOperation::CountersignOffer(body, _) | RequestedOperation::CompleteSwap(body, _) => {
                std::slice::from_ref(&**body)
            }
        }
    }

    /// The messages that each key signs.
    fn messages_to_sign(&self) -> Vec<[u8; 48]> {
        if let RequestedOperation::ChangePolicy(change) = &self.operation {
            return vec![change.message()];
        }
        let message = |body: &Body| match self.policy_id() {
            Some(policy) => authorization_message(&body.id(), body.atomic.as_ref(), &self.party, &policy),
            None => body.signed_message(),
        };
        self.bodies().iter().map(message).collect()
    }

    /// Returns a short hash of the signed content, which signers can compare out of band.
    pub(super) fn fingerprint(&self) -> String {
        let messages: Vec<_> = self.parts().flat_map(Self::messages_to_sign).collect();
        let hash = tagged_hash(b"seriatim request", &[self.party.as_bytes(), messages.as_flattened()]);
        hash[..FINGERPRINT_BYTES].chunks(2).map(hex::encode).collect::<Vec<_>>().join("-")
    }

    /// The quorums that must sign, by role.
    fn required_quorums_by_role(&self) -> Vec<(&'static str, Quorum)> {
        let current = self.policy();
        let RequestedOperation::ChangePolicy(change) = &self.operation else { return vec![("spend", current.spend)] };
        let current_keys = current.keys();
        let mut quorums = if matches!(change.action, PolicyAction::StartRecovery { .. }) {
            Vec::from_iter(current.recovery.map(|recovery| ("recovery", recovery.quorum)))
        } else {
            vec![("admin", current.admin)]
        };
        if let Some(new) = change.action.policy() {
            let added_keys: BTreeSet<_> = &new.keys() - &current_keys;
            if !new.admin.keys.is_subset(&added_keys) && quorums.iter().all(|(_, quorum)| *quorum != new.admin) {
                quorums.push(("new admin", new.admin.clone()));
            }
            quorums.push(("new", Quorum::new(u8::try_from(added_keys.len()).unwrap_or(u8::MAX), added_keys)));
        }
        quorums
    }

    /// Whether this key belongs to a quorum that must sign the request.
    pub(in crate::cli::wallet) fn accepts_signer(&self, key: &PublicKey) -> bool {
        self.parts().any(|part| part.is_in_own_quorum(key))
    }

    fn is_in_own_quorum(&self, key: &PublicKey) -> bool {
        self.required_quorums_by_role().iter().any(|(_, quorum)| quorum.keys.contains(key))
    }

    pub(super) fn signers(&self) -> impl Iterator<Item = &PublicKey> {
        self.parts().flat_map(|part| part.signatures_by_key.keys())
    }

    pub(super) fn missing_signatures(&self) -> Vec<MissingSignatures> {
        let signed = self.signatures_for_message(0);
        let missing = self.required_quorums_by_role().into_iter().map(|(role, quorum)| MissingSignatures {
            role,
            count: quorum.missing(&signed),
            eligible_keys: quorum.keys.into_iter().filter(|key| !signed.contains_key(key)).collect(),
        });
        let controller = self.controller_request.iter().flat_map(|request| request.missing_signatures());
        let controller = controller.map(|missing| MissingSignatures { role: "controller", ..missing });
        missing.filter(|missing| missing.count > 0).chain(controller).collect()
    }

    /// Returns an error that lists the missing signatures, unless the request is fully signed.
    pub(in crate::cli::wallet) fn require_complete(&self) -> anyhow::Result<()> {
        let describe = |MissingSignatures { role, count, eligible_keys }| {
            let keys: Vec<_> = eligible_keys.iter().map(ToString::to_string).collect();
            format!("{count} of the {role} keys {}", keys.join(", "))
        };
        let missing: Vec<_> = self.missing_signatures().into_iter().map(describe).collect();
        ensure!(missing.is_empty(), "signatures are missing from {}", missing.join("; and from "));
        Ok(())
    }

    /// Signs with every eligible key file, and with HSM keys only while their signatures are still needed. Returns the
    /// signing errors.
    pub(in crate::cli::wallet) async fn sign_with(&mut self, mut keys: Vec<AvailableKey>) -> Vec<Error> {
        // Sign with new keys before current keys. Every new key must sign anyway, and its signature may also complete
        // another quorum.
        let (current_keys, mut faults) = (self.policy().keys(), Vec::new());
        keys.sort_by_key(|key| (key.source.is_in_hsm(), current_keys.contains(&key.public_key())));
        for key in keys {
            let is_missing =
                self.missing_signatures().iter().any(|missing| missing.eligible_keys.contains(&key.public_key()));
            if is_missing || (self.accepts_signer(&key.public_key()) && !key.source.is_in_hsm()) {
                faults.extend(self.sign(&key).await.err());
            }
        }
        faults
    }

    async fn sign(&mut self, key: &AvailableKey) -> anyhow::Result<()> {
        if let Some(request) = &mut self.controller_request {
            Box::pin(request.sign(key)).await?;
        }
        if self.is_in_own_quorum(&key.public_key()) {
            let mut signatures = Vec::new();
            for message in self.messages_to_sign() {
                signatures.push(key.sign(message).await?);
            }
            self.signatures_by_key.insert(key.public_key(), signatures);
        }
        Ok(())
    }

    fn signatures_for_message(&self, member: usize) -> KeySignatures {
        self.signatures_by_key.iter().filter_map(|(key, signatures)| Some((*key, *signatures.get(member)?))).collect()
    }

    /// The requested policy change with its signatures; `None` for a transaction.
    pub(in crate::cli::wallet) fn signed_change(&self) -> Option<SignedPolicyChange> {
        let RequestedOperation::ChangePolicy(change) = &self.operation else { return None };
        let mut signed = SignedPolicyChange::from(PolicyChange::clone(change));
        signed.signatures = self.signatures_for_message(0);
        Some(signed)
    }

    /// Adds the collected signatures to `prepared`, which is the request's transaction at index `member`.
    pub(in crate::cli::wallet) fn add_collected_signatures(
        &self,
        member: usize,
        prepared: Prepared,
    ) -> Result<Prepared, SignatureFault> {
        let prepared =
            self.controller_request.iter().try_fold(prepared, |it, part| part.add_collected_signatures(member, it))?;
        self.signatures_for_message(member).into_iter().try_fold(prepared, |prepared, (key, signature)| {
            match self.policy_id() {
                Some(policy) => prepared.add_policy_signature(self.party, policy, key, signature),
                None => prepared.add_signature(self.party, signature),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use client::Key;
    use client::testkit::LocalLedger;
    use ledger::description::FirstDescription;
    use ledger::{AssetDescription, Quantity, Sequence};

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
        for operation in [RequestedOperation::Transactions(vec![body]), RequestedOperation::ChangePolicy(change.into())]
        {
            let (ledger, policy) = ("requests".to_owned(), Some((None, policy.clone())));
            let mut request = SigningRequest {
                ledger,
                party,
                policy_with_previous_id: policy,
                operation,
                signatures_by_key: BTreeMap::new(),
                asset_descriptions: Vec::new(),
                controller_request: None,
            };
            for asset in request.assets() {
                let description = AssetDescription { asset, name: "X".parse().unwrap(), decimals: 2 };
                let first = FirstDescription::new(ClusterId::of_name("requests"), 0, Sequence::new(1), description);
                request
                    .asset_descriptions
                    .push(SignedDescription::new(first.clone(), vec![first.sign(founder.signing_key())]));
            }
            request
                .signatures_by_key
                .insert(officer.party().into(), vec![officer.signing_key().sign(&request.messages_to_sign()[0])]);
            assert_eq!(SigningRequest::parse(&request.to_text()).unwrap(), request);
            let (version, content) = armor::decode(&request.to_text(), REQUEST_KIND, FORMAT_VERSION).unwrap();
            for index in 0..content.len() {
                let mut bytes = content.clone();
                bytes[index] ^= 1;
                assert!(SigningRequest::parse(&armor::encode(REQUEST_KIND, version, &bytes)).is_err(), "byte {index}");
            }
        }
    }
}

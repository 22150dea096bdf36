//! Log entries: certified bundles, changes of the replicated configuration, and provers' attestations.

use std::collections::{BTreeMap, BTreeSet};
use std::io;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::bundle;
use crate::certificate::{Certificate, ValidatorSet};
use crate::identifier::{Party, append_canonical_bytes};
use crate::limits::Limits;
use crate::protocol::Protocol;
use crate::quantity::LogTime;

/// The minimum history retention period, in milliseconds. A transaction's validity period cannot exceed the retention
/// period.
pub const KEEP_HISTORY_MS_MIN: u64 = 10_000;
/// Approximate size of an entry without its bundle but with a few certificates, in bytes.
const ENTRY_OVERHEAD_BYTES: usize = 1024;

/// One entry of the log.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct LogEntry {
    /// The leader's clock when it proposed the entry. Log time is the largest of these values so far.
    pub log_time: LogTime,
    /// The entry's content.
    pub payload: LogPayload,
}

/// The content of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum LogPayload {
    /// A bundle of transactions with its validator certificates.
    Bundle(CertifiedBundle),
    /// A change of the replicated configuration.
    Configure(ConfigurationChange),
    /// A prover's attestation, encoded by the `checker` crate. It is stored and has no other effect.
    Attest(Vec<u8>),
}

/// A bundle and its validators' certificates. Nothing is verified yet: every node checks the certificates itself, once.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct CertifiedBundle {
    /// The encoded bundle ([`crate::bundle`]). From protocol version 3 on, it is compressed if that makes it smaller.
    #[borsh(deserialize_with = "crate::identifier::read_bytes")]
    pub bundle: Vec<u8>,
    /// The validators' verdicts about this bundle.
    pub certificates: Vec<Certificate>,
}

/// A change of the replicated configuration. Every change that has an effect starts a new epoch.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ConfigurationChange {
    /// Adds keys to the validator set.
    AddValidators(Vec<Party>),
    /// Removes keys from the validator set.
    RemoveValidators(Vec<Party>),
    /// Sets how many certificates a bundle needs.
    RequireCertificates(u16),
    /// Permanently binds a node id to the key that signs the node's heads, and adds the key to the validator set.
    RegisterNode {
        /// The node id.
        node: u64,
        /// The key with which the node signs heads.
        key: Party,
    },
    /// Sets the history retention period in milliseconds of log time, at least [`KEEP_HISTORY_MS_MIN`]. `None` disables
    /// pruning. The period also limits how long a transaction can be valid ([`crate::history`]).
    KeepHistory(Option<u64>),
    /// Adds keys to the set of provers whose attestations are accepted.
    AddProvers(Vec<Party>),
    /// Removes keys from the set of provers whose attestations are accepted.
    RemoveProvers(Vec<Party>),
    /// Sets how many provers have to prove a batch before it counts as attested.
    RequireProvers(u16),
    /// Activates the next protocol version. This change is available from protocol version 2 on.
    RaiseProtocol(Protocol),
}

/// The provers whose attestations are accepted, and how many of them must agree.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ProverSet {
    /// The number of provers that must agree on a batch before it counts as attested.
    pub required: u16,
    /// The provers' keys.
    pub keys: BTreeSet<Party>,
}

impl ProverSet {
    /// Returns the initial prover set, which has no keys and a quorum of one.
    #[must_use]
    pub const fn genesis() -> Self {
        Self { required: 1, keys: BTreeSet::new() }
    }

    fn is_quorum_attainable(&self) -> bool {
        self.required > 0 && usize::from(self.required) <= self.keys.len().max(1)
    }
}

/// The replicated configuration: everything that replicas agree on besides the ledger itself.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Configuration {
    /// The validator set, whose epoch is also the epoch of the whole configuration.
    pub validators: ValidatorSet,
    /// Each node's public key for signing heads, by node id.
    pub nodes: BTreeMap<u64, Party>,
    /// The history retention period in milliseconds of log time, or `None` to retain all history.
    pub keep_history_ms: Option<u64>,
    /// The provers whose attestations are accepted, and the number that must agree.
    pub provers: ProverSet,
    /// The active protocol version. It is not serialised, so that the encoding stays compatible with protocol 1.
    #[borsh(skip)]
    pub protocol: Protocol,
}

impl Configuration {
    /// Returns the configuration of a new ledger: no validators or provers, one certificate required, and no pruning.
    #[must_use]
    pub fn genesis() -> Self {
        let validators = ValidatorSet { epoch: 0, required: 1, keys: BTreeSet::new() };
        Self {
            validators,
            nodes: BTreeMap::new(),
            keep_history_ms: None,
            provers: ProverSet::genesis(),
            protocol: Protocol::FIRST,
        }
    }

    /// Returns the configuration after applying `change`, or `None` if the change has no effect or is invalid. A change
    /// must not replace a node's key, leave too few validators or provers for a quorum, or skip or lower the protocol
    /// version.
    #[must_use]
    pub fn after(&self, change: &ConfigurationChange) -> Option<Self> {
        let mut next = self.clone();
        match change {
            ConfigurationChange::AddValidators(keys) => next.validators.keys.extend(keys),
            ConfigurationChange::RemoveValidators(keys) => {
                next.validators.keys.retain(|key| !keys.contains(key));
            }
            ConfigurationChange::RequireCertificates(required_certificates) => {
                next.validators.required = *required_certificates
            }
            ConfigurationChange::RegisterNode { node, key } => {
                // Refuse to register a node twice, because that could restore a key that was removed from the validator
                // set.
                if next.nodes.insert(*node, *key).is_some() {
                    return None;
                }
                next.validators.keys.insert(*key);
            }
            ConfigurationChange::KeepHistory(Some(millis)) if *millis < KEEP_HISTORY_MS_MIN => return None,
            ConfigurationChange::KeepHistory(millis) => next.keep_history_ms = *millis,
            ConfigurationChange::AddProvers(keys) => next.provers.keys.extend(keys),
            ConfigurationChange::RemoveProvers(keys) => next.provers.keys.retain(|key| !keys.contains(key)),
            ConfigurationChange::RequireProvers(required_certificates) => {
                next.provers.required = *required_certificates
            }
            ConfigurationChange::RaiseProtocol(raised) if Some(*raised) == self.protocol.next() => {
                next.protocol = *raised;
            }
            ConfigurationChange::RaiseProtocol(_) => return None,
        }
        let required_certificates = usize::from(next.validators.required);
        let can_certify = next.validators == self.validators
            || (required_certificates > 0 && required_certificates <= next.validators.keys.len());
        if next == *self || !can_certify || !next.provers.is_quorum_attainable() {
            return None;
        }
        next.validators.epoch = self.validators.epoch.checked_add(1)?;
        Some(next)
    }
}

impl Configuration {
    /// Returns the maximum validity period of a transaction, in milliseconds. It never exceeds the history retention
    /// period, so that a resubmitted transaction is recognised as a duplicate.
    #[must_use]
    pub fn validity_ms_max(&self, limits: &Limits) -> u64 {
        limits.validity_ms_max.min(self.keep_history_ms.unwrap_or(u64::MAX))
    }
}

impl LogEntry {
    /// The entry's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let bundle_bytes = match &self.payload {
            LogPayload::Bundle(certified) => certified.bundle.len(),
            LogPayload::Configure(_) => 0,
            LogPayload::Attest(attestation) => attestation.len(),
        };
        let mut bytes = Vec::with_capacity(bundle_bytes.saturating_add(ENTRY_OVERHEAD_BYTES));
        bytes.push(self.protocol().number());
        append_canonical_bytes(&mut bytes, self);
        bytes
    }

    /// The oldest protocol version that allows this entry. It is the first byte of the encoding.
    #[must_use]
    pub const fn protocol(&self) -> Protocol {
        match &self.payload {
            LogPayload::Configure(ConfigurationChange::RaiseProtocol(raised)) => *raised,
            LogPayload::Bundle(certified) if bundle::is_packed(certified.bundle.as_slice()) => Protocol::PACKED,
            LogPayload::Bundle(_) | LogPayload::Configure(_) | LogPayload::Attest(_) => Protocol::FIRST,
        }
    }

    /// Decodes an entry for a binary that supports protocol versions up to `newest`.
    ///
    /// # Errors
    /// Fails unless the bytes are exactly one entry of a supported version.
    pub fn decode(bytes: &[u8], newest: Protocol) -> io::Result<Self> {
        let fault = |message: String| Err(io::Error::new(io::ErrorKind::InvalidData, message));
        let Some((version, rest)) = bytes.split_first() else { return fault("empty log entry".to_owned()) };
        if *version > newest.number() {
            return fault(format!(
                "the log entry has version {version}, but this binary supports up to version {newest}"
            ));
        }
        let entry = Self::try_from_slice(rest)?;
        if entry.protocol().number() != *version {
            return fault(format!("the log entry has version {version}, which is invalid for its type"));
        }
        Ok(entry)
    }
}

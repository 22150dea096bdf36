//! The ledger settings that governors control.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, Read, Write};

use borsh::{BorshDeserialize, BorshSerialize};

use crate::coverage::BatchSet;
use crate::entry::{Configuration, ConfigurationChange, KEEP_HISTORY_MS_MIN};
use crate::identifier::Party;
use crate::protocol::Protocol;
use crate::setting::Setting;

/// The maximum number of governors, voters, validators or provers. The limit keeps a change small enough to review and
/// to replicate.
pub const KEYS_MAX: usize = 256;
/// The flag bit that marks a private ledger in the encoded protocol version byte. Using a spare bit leaves the encoding
/// of public ledgers unchanged, so protocol 8 binaries can still read the change that raises the protocol.
const PRIVATE_LEDGER_BIT: u8 = 0x80;
/// The setting that allows unattested batches to be pruned. It is encoded as a dummy prover key, so that older clients
/// can still verify signed changes and update their trust files.
const PRUNE_UNATTESTED_SETTING: Setting = Setting::PruneUnattested(true);

/// An m-of-n signature requirement: a set of keys, and the number of them that must sign.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
#[non_exhaustive]
pub struct Quorum {
    /// How many different keys have to sign.
    pub required: u16,
    /// The keys whose signatures count towards the quorum.
    pub keys: BTreeSet<Party>,
}

impl Quorum {
    /// Creates a quorum that needs signatures from `required` of the `keys`.
    #[must_use]
    pub fn new(required: u16, keys: impl IntoIterator<Item = Party>) -> Self {
        Self { required, keys: keys.into_iter().collect() }
    }
}

/// The settings of a ledger that its governors decide.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct GovernedSettings {
    /// The incarnation id of the only cluster that is authorised to run the ledger.
    pub incarnation: [u8; 16],
    /// The governors' quorum. On an ungoverned ledger it has no keys and requires 0 signatures.
    pub governors: Quorum,
    /// The nodes that may be members and vote, with the keys that sign their heads.
    pub voters: BTreeMap<u64, Party>,
    /// The validator keys, and the number of certificates that a bundle needs.
    pub validators: Quorum,
    /// The prover keys, and the number of provers that must agree on a batch.
    pub provers: Quorum,
    /// The history retention period in milliseconds of log time, or `None` to retain history indefinitely.
    pub keep_history_ms: Option<u64>,
    /// The reference retention period in milliseconds of log time, or `None` to retain references indefinitely.
    pub keep_references_ms: Option<u64>,
    /// The active protocol version.
    pub protocol: Protocol,
    /// Whether the ledger is private, so that each party can read only the data that involves it.
    pub is_private: bool,
    /// Whether pruning may delete batches that the required provers have not attested.
    pub prunes_unattested: bool,
    /// Whether pruning retains batches until the archive has stored them.
    pub waits_for_archive: bool,
    /// The unproved batches that have been acknowledged, so that they no longer hold back attestation and pruning.
    #[doc(hidden)]
    pub acknowledged_gaps: BatchSet,
}

impl BorshSerialize for GovernedSettings {
    fn serialize<W: Write>(&self, writer: &mut W) -> io::Result<()> {
        let Self { incarnation, governors, voters, validators, provers, keep_history_ms, keep_references_ms, .. } =
            self;
        let mut provers = provers.clone();
        provers.keys.extend(self.prunes_unattested.then(|| PRUNE_UNATTESTED_SETTING.encode_as_dummy_public_key()));
        // Encode the archive and proof gap settings (added in protocol 12) as dummy validator keys. This does not
        // affect the trust file fingerprint that older releases compute, which excludes validator keys.
        let mut validators = validators.clone();
        validators
            .keys
            .extend(self.waits_for_archive.then(|| Setting::PruneUnarchived(false).encode_as_dummy_public_key()));
        validators.keys.extend(
            Setting::gap_acknowledgements(&self.acknowledged_gaps).map(|setting| setting.encode_as_dummy_public_key()),
        );
        let protocol_byte = self.protocol.number() | if self.is_private { PRIVATE_LEDGER_BIT } else { 0 };
        (
            incarnation,
            governors,
            voters,
            validators,
            provers,
            keep_history_ms,
            keep_references_ms,
            protocol_byte,
        )
            .serialize(writer)
    }
}

impl BorshDeserialize for GovernedSettings {
    fn deserialize_reader<R: Read>(reader: &mut R) -> io::Result<Self> {
        let (incarnation, governors, voters) = BorshDeserialize::deserialize_reader(reader)?;
        let mut validators = Quorum::deserialize_reader(reader)?;
        let mut provers = Quorum::deserialize_reader(reader)?;
        let (keep_history_ms, keep_references_ms) = BorshDeserialize::deserialize_reader(reader)?;
        let protocol_byte = u8::deserialize_reader(reader)?;
        let (protocol, is_private) = (
            Protocol::try_from_slice(&[protocol_byte & !PRIVATE_LEDGER_BIT])?,
            protocol_byte & PRIVATE_LEDGER_BIT != 0,
        );
        let prunes_unattested = protocol >= Protocol::PRUNING_WAITS
            && provers.keys.remove(&PRUNE_UNATTESTED_SETTING.encode_as_dummy_public_key());
        let (mut waits_for_archive, mut acknowledged_gaps) = (false, BatchSet::default());
        validators.keys.retain(|key| {
            match Setting::of(&ConfigurationChange::RemoveProvers(vec![*key])).filter(|it| protocol >= it.protocol()) {
                Some(Setting::PruneUnarchived(false)) => waits_for_archive = true,
                Some(Setting::AcknowledgeGap { first_batch, last_batch }) => {
                    acknowledged_gaps.insert(first_batch..=last_batch)
                }
                _ => return true,
            }
            false
        });
        Ok(Self {
            incarnation,
            governors,
            voters,
            validators,
            provers,
            keep_history_ms,
            keep_references_ms,
            protocol,
            is_private,
            prunes_unattested,
            waits_for_archive,
            acknowledged_gaps,
        })
    }
}

impl GovernedSettings {
    /// Returns the settings of a public ledger without governors. Any `voters` that have not registered a key are
    /// omitted.
    #[must_use]
    pub fn ungoverned(
        configuration: &Configuration,
        incarnation: [u8; 16],
        voters: impl IntoIterator<Item = u64>,
        keep_references_ms: Option<u64>,
    ) -> Self {
        let Configuration { validators, nodes, keep_history_ms, provers, protocol } = configuration;
        Self {
            incarnation,
            governors: Quorum::default(),
            voters: voters.into_iter().filter_map(|node| Some((node, *nodes.get(&node)?))).collect(),
            validators: Quorum { required: validators.required, keys: validators.keys.clone() },
            provers: Quorum { required: provers.required, keys: provers.keys.clone() },
            keep_history_ms: *keep_history_ms,
            keep_references_ms,
            protocol: *protocol,
            is_private: false,
            prunes_unattested: false,
            waits_for_archive: false,
            acknowledged_gaps: BatchSet::default(),
        }
    }

    /// Whether the ledger has governors, who must then sign every change.
    #[must_use]
    pub fn has_governors(&self) -> bool {
        !self.governors.keys.is_empty()
    }

    /// Returns the minimum number of keys that an attacker must steal to commit a payment that the owner has not
    /// signed.
    #[must_use]
    pub fn stolen_keys_needed(&self) -> u16 {
        // Cap the result at 2, because two stolen node keys always suffice: one node sends a forged snapshot, and the
        // other co-signs it.
        if self.has_governors() { self.governors.required.min(self.validators.required).min(2) } else { 1 }
    }

    /// Returns the reason why these settings are invalid for a governed ledger, or `None` if they are valid.
    pub(super) fn validation_error(&self) -> Option<String> {
        if !self.has_governors() {
            return Some("no governor would be left, and governance cannot be disabled".to_owned());
        }
        let quorums = [
            ("governors", &self.governors, self.governors.keys.len()),
            ("validators", &self.validators, self.validators.keys.len()),
            // Accept a threshold of 1 even with no prover keys, because provers are optional.
            ("provers", &self.provers, self.provers.keys.len().max(1)),
        ];
        for (kind, Quorum { required, keys }, available) in quorums {
            if keys.len() > KEYS_MAX {
                return Some(format!("there would be {} {kind}, but the limit is {KEYS_MAX}", keys.len()));
            }
            if !(1..=available).contains(&usize::from(*required)) {
                return Some(format!("{required} of {} {kind} would have to sign", keys.len()));
            }
        }
        if !(1..=KEYS_MAX).contains(&self.voters.len()) {
            return Some(format!("there would be {} voters", self.voters.len()));
        }
        if self.voters.values().collect::<BTreeSet<_>>().len() < self.voters.len() {
            return Some("two voters would have the same key".to_owned());
        }
        let is_short =
            [self.keep_history_ms, self.keep_references_ms].iter().flatten().any(|ms| *ms < KEEP_HISTORY_MS_MIN);
        is_short.then(|| format!("history or references would be retained for less than {KEEP_HISTORY_MS_MIN} ms"))
    }

    /// Returns the ordinary configuration changes that turn `self` into `after`. Changes to voters and governors have
    /// no such equivalent and are omitted.
    #[must_use]
    pub fn changes_to(&self, after: &Self) -> Vec<ConfigurationChange> {
        use ConfigurationChange as Change;
        let only_in = |one: &Quorum, other: &Quorum| {
            Some(one.keys.difference(&other.keys).copied().collect::<Vec<_>>()).filter(|keys| !keys.is_empty())
        };
        let changed_threshold =
            |before: &Quorum, after: &Quorum| (before.required != after.required).then_some(after.required);
        let period = |before: Option<u64>, after: Option<u64>| (before != after).then_some(after);
        let changes = [
            only_in(&after.validators, &self.validators).map(Change::AddValidators),
            changed_threshold(&self.validators, &after.validators).map(Change::RequireCertificates),
            only_in(&self.validators, &after.validators).map(Change::RemoveValidators),
            only_in(&after.provers, &self.provers).map(Change::AddProvers),
            changed_threshold(&self.provers, &after.provers).map(Change::RequireProvers),
            only_in(&self.provers, &after.provers).map(Change::RemoveProvers),
            period(self.keep_history_ms, after.keep_history_ms).map(Change::KeepHistory),
            period(self.keep_references_ms, after.keep_references_ms).map(|ms| Setting::KeepReferences(ms).change()),
            (after.is_private && !self.is_private).then(|| Setting::MakePrivate.change()),
            (self.protocol != after.protocol).then_some(Change::RaiseProtocol(after.protocol)),
            (self.prunes_unattested != after.prunes_unattested)
                .then(|| Setting::PruneUnattested(after.prunes_unattested).change()),
            (self.waits_for_archive != after.waits_for_archive)
                .then(|| Setting::PruneUnarchived(!after.waits_for_archive).change()),
        ];
        let gaps = after.acknowledged_gaps.difference(&self.acknowledged_gaps);
        changes
            .into_iter()
            .flatten()
            .chain(Setting::gap_acknowledgements(&gaps).map(|setting| setting.change()))
            .collect()
    }
}

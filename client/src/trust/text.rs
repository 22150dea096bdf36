//! A trust as TOML. Its checksum covers the values, so line ends, comments and the order of keys do not matter. It finds accidents only:
//! whoever can write the file can also compute it.

use borsh::BorshDeserialize;
use ledger::governance::Quorum;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::{ClusterId, Hash, LogTime, Sequence, SignedHead};
use serde::{Deserialize, Serialize};

use super::history::Restore;
use super::keys::{LedgerExtent, RetiredKeys};
use super::{FollowedChanges, HeadConflict, HeadConflictKind, LedgerKeys, Trust};

const FORMAT: u32 = 1;
const HEADING: &str = "# Whom you trust on a Seriatim ledger. Do not edit it: `seriatim trust show` explains it, and `seriatim trust update` changes it.\n";
const EDITED: &str = "it was edited or corrupted. Restore it from a copy, or create a new trust file with `seriatim trust init \
     --fingerprint FINGERPRINT`";

#[derive(Deserialize)]
struct FormatText {
    format: Option<u32>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct TrustText {
    format: u32,
    ledger: String,
    fingerprint: String,
    checksum: String,
    governors: QuorumText,
    nodes: QuorumText,
    provers: QuorumText,
    newest_head: HeadText,
    conflict: Option<ConflictText>,
    changes: Option<ChangesText>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    retired: Vec<RetiredText>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    restores: Vec<RestoreText>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    uncompared_heads: Vec<HeadText>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    past_conflicts: Vec<ConflictText>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct QuorumText {
    required: u16,
    keys: Vec<String>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct HeadText {
    batch: String,
    /// The canonical bytes of the signed head.
    canonical: String,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ConflictText {
    is_fork: bool,
    known: HeadText,
    found: HeadText,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ChangesText {
    hashes: Vec<String>,
    prepared_at_ms: u64,
    epoch: u64,
    epoch_max: u64,
    incarnation: String,
    keep_history_ms: Option<u64>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RetiredText {
    last_epoch: u64,
    change: Option<String>,
    last: Option<ExtentText>,
    nodes: QuorumText,
    provers: QuorumText,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ExtentText {
    batch: u64,
    transactions: u64,
    log_time_ms: u64,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RestoreText {
    batch: u64,
    epoch: u64,
    approved_at_ms: u64,
}

impl Trust {
    /// The text of a trust file.
    ///
    /// # Errors
    /// If a number is too large for TOML, which no honest ledger reaches.
    pub fn to_text(&self) -> Result<String, String> {
        Ok(format!("{HEADING}{}", written(&TrustText::of(self))?))
    }

    /// Reads the text of a trust file.
    ///
    /// # Errors
    /// If it is no trust file, or was edited. The message says what to do.
    pub fn from_text(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}');
        let unreadable = |fault: toml::de::Error| {
            let line =
                fault.span().and_then(|span| text.get(..span.start)).map_or(0, |before| before.matches('\n').count());
            format!("line {}: {}: it is not a trust file, or {EDITED}", line + 1, crate::visible_text(fault.message()))
        };
        match toml::from_str::<FormatText>(text).map_err(unreadable)?.format {
            Some(FORMAT) => {}
            Some(other) => {
                return Err(format!(
                    "it has format {other}, but this binary supports format {FORMAT}: use a newer binary"
                ));
            }
            None => return Err("it is not a trust file: create one with `seriatim trust init`".to_owned()),
        }
        let read: TrustText = toml::from_str(text).map_err(unreadable)?;
        let trust = read.trust().map_err(|what| format!("{}: {EDITED}", crate::visible_text(&what)))?;
        if ClusterId::of_name(&trust.name) != trust.cluster() {
            return Err(format!("its head belongs to a different ledger: {EDITED}"));
        }
        // fingerprint, checksum and the readable parts of heads follow from the rest
        let (read, expected) = (written(&read)?, written(&TrustText::of(&trust))?);
        let difference =
            read.lines().zip(expected.lines()).find(|(read, expected)| !read.eq_ignore_ascii_case(expected));
        match difference.map(|(read, _)| read.split(" = ").next().unwrap_or(read).trim()) {
            Some(key) => {
                Err(format!("its {} is inconsistent with the rest of the file: {EDITED}", crate::visible_text(key)))
            }
            None => Ok(trust),
        }
    }
}

fn written(text: &TrustText) -> Result<String, String> {
    toml::to_string_pretty(text).map_err(|fault| fault.to_string())
}

fn parsed<T: std::str::FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|fault: T::Err| fault.to_string())
}

impl TrustText {
    fn of(trust: &Trust) -> Self {
        let restore = |it: &Restore| RestoreText {
            batch: it.batch,
            epoch: it.epoch,
            approved_at_ms: it.approved_at.unix_millis(),
        };
        Self {
            format: FORMAT,
            ledger: trust.name.clone(),
            fingerprint: trust.fingerprint().to_string(),
            checksum: Hash::from_bytes(tagged_hash(b"seriatim trust f", &[&canonical_bytes(trust)])).to_string(),
            governors: QuorumText::of(&trust.keys.governors),
            nodes: QuorumText::of(&trust.keys.nodes),
            provers: QuorumText::of(&trust.keys.provers),
            newest_head: HeadText::of(&trust.newest),
            conflict: trust.conflict.as_ref().map(ConflictText::of),
            changes: trust.followed.as_ref().map(ChangesText::of),
            retired: trust.retired.iter().map(RetiredText::of).collect(),
            restores: trust.restores.iter().map(restore).collect(),
            uncompared_heads: trust.uncompared.iter().map(HeadText::of).collect(),
            past_conflicts: trust.past_conflicts.iter().map(ConflictText::of).collect(),
        }
    }

    fn trust(&self) -> Result<Trust, String> {
        let restore = |it: &RestoreText| Restore {
            batch: it.batch,
            epoch: it.epoch,
            approved_at: LogTime::from_unix_millis(it.approved_at_ms),
        };
        Ok(Trust {
            name: self.ledger.clone(),
            keys: LedgerKeys {
                governors: self.governors.read()?,
                nodes: self.nodes.read()?,
                provers: self.provers.read()?,
            },
            retired: self.retired.iter().map(RetiredText::read).collect::<Result<_, _>>()?,
            followed: self.changes.as_ref().map(ChangesText::read).transpose()?,
            restores: self.restores.iter().map(restore).collect(),
            newest: self.newest_head.read()?,
            uncompared: self.uncompared_heads.iter().map(HeadText::read).collect::<Result<_, _>>()?,
            conflict: self.conflict.as_ref().map(ConflictText::read).transpose()?,
            past_conflicts: self.past_conflicts.iter().map(ConflictText::read).collect::<Result<_, _>>()?,
        })
    }
}

impl QuorumText {
    fn of(quorum: &Quorum) -> Self {
        Self { required: quorum.required, keys: quorum.keys.iter().map(ToString::to_string).collect() }
    }

    fn read(&self) -> Result<Quorum, String> {
        // not as parties: a ledger can name 32 bytes that are no key, and its file still has to open
        let key = |text: &String| parsed::<Hash>(text).map(|bytes| ledger::Party::from_bytes(*bytes.as_bytes()));
        Ok(Quorum::new(self.required, self.keys.iter().map(key).collect::<Result<Vec<_>, _>>()?))
    }
}

impl HeadText {
    fn of(signed: &SignedHead) -> Self {
        let head = &signed.head;
        let batch = format!("{}, in epoch {}, after {} transactions", head.batch, head.epoch, head.size);
        Self { batch, canonical: hex::encode(canonical_bytes(signed)) }
    }

    fn read(&self) -> Result<SignedHead, String> {
        let signed = hex::decode(&self.canonical).ok().and_then(|bytes| SignedHead::try_from_slice(&bytes).ok());
        signed.ok_or_else(|| "a head cannot be read".to_owned())
    }
}

impl ConflictText {
    fn of(HeadConflict { kind, known, found }: &HeadConflict) -> Self {
        Self { is_fork: *kind == HeadConflictKind::Fork, known: HeadText::of(known), found: HeadText::of(found) }
    }

    fn read(&self) -> Result<HeadConflict, String> {
        let kind = if self.is_fork { HeadConflictKind::Fork } else { HeadConflictKind::Rollback };
        Ok(HeadConflict { kind, known: self.known.read()?, found: self.found.read()? })
    }
}

impl ChangesText {
    fn of(followed: &FollowedChanges) -> Self {
        Self {
            hashes: followed.hashes.iter().map(ToString::to_string).collect(),
            prepared_at_ms: followed.prepared_at.unix_millis(),
            epoch: followed.epoch,
            epoch_max: followed.epoch_max,
            incarnation: hex::encode(followed.incarnation),
            keep_history_ms: followed.keep_history_ms,
        }
    }

    fn read(&self) -> Result<FollowedChanges, String> {
        let mut incarnation = [0; 16];
        hex::decode_to_slice(&self.incarnation, &mut incarnation)
            .map_err(|fault| format!("the incarnation: {fault}"))?;
        Ok(FollowedChanges {
            hashes: self.hashes.iter().map(|hash| parsed(hash)).collect::<Result<_, _>>()?,
            prepared_at: LogTime::from_unix_millis(self.prepared_at_ms),
            epoch: self.epoch,
            epoch_max: self.epoch_max,
            incarnation,
            keep_history_ms: self.keep_history_ms,
        })
    }
}

impl RetiredText {
    fn of(retired: &RetiredKeys) -> Self {
        let extent = |it: LedgerExtent| ExtentText {
            batch: it.batch,
            transactions: it.size.get(),
            log_time_ms: it.log_time.unix_millis(),
        };
        Self {
            last_epoch: retired.last_epoch,
            change: retired.change.map(|hash| hash.to_string()),
            last: retired.last.map(extent),
            nodes: QuorumText::of(&retired.nodes),
            provers: QuorumText::of(&retired.provers),
        }
    }

    fn read(&self) -> Result<RetiredKeys, String> {
        let extent = |it: &ExtentText| LedgerExtent {
            batch: it.batch,
            size: Sequence::new(it.transactions),
            log_time: LogTime::from_unix_millis(it.log_time_ms),
        };
        Ok(RetiredKeys {
            nodes: self.nodes.read()?,
            provers: self.provers.read()?,
            last_epoch: self.last_epoch,
            last: self.last.as_ref().map(extent),
            change: self.change.as_deref().map(parsed).transpose()?,
        })
    }
}

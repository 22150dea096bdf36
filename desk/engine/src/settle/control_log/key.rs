//! The encoding (format 1) and encryption of markers, the on-ledger records of holds, approvals and cancellations. A
//! party's desks share a secret key, with which they derive marker names and encrypt the content.

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::canonical_bytes;
use ledger::{NoteId, SettlementReference};

use crate::model::control::{ControlChain, SettlementControlState};
use crate::model::marker::{CONTENT_BYTES_PER_REFERENCE, MARKER_NAME_BYTES, MARKER_PREFIX, marker_reference};

const FORMAT_VERSION: u8 = 1;
/// The block size to which content is padded before encryption, so that its length reveals little about the kind of
/// change.
const PADDING_BLOCK_BYTES: usize = 2 * CONTENT_BYTES_PER_REFERENCE;

/// The plaintext of a marker, the on-ledger record of a reference's holds, approval and cancellation.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct MarkerContent {
    /// The id of the reference whose holds, approval and cancellation are recorded.
    pub(crate) reference_id: NoteId,
    pub(crate) revision: u64,
    pub(crate) control_state: SettlementControlState,
    /// The journal position of the newest record for this reference that the writing desk had seen. Release 0.3.0
    /// ignores this field, and writes padding instead.
    pub(crate) last_seen_journal_position: Option<u64>,
}

impl MarkerContent {
    /// Builds the content of the next on-ledger record in `chain`, the reference's history of holds, approvals and
    /// cancellations.
    pub(crate) const fn next_in_chain(
        chain: &ControlChain,
        subject: NoteId,
        revision: u64,
        control: SettlementControlState,
    ) -> Self {
        Self {
            reference_id: subject,
            revision,
            control_state: control,
            last_seen_journal_position: Some(chain.newest_journal_position),
        }
    }
}

#[derive(Clone, Copy)]
pub(super) struct MarkerKey(pub(super) [u8; 32]);

impl std::fmt::Debug for MarkerKey {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        out.write_str("MarkerKey")
    }
}

impl MarkerKey {
    /// Derives the lookup name of the on-ledger record with sequence number `sequence_number` (from 0) for the
    /// reference `subject`. Without the key, names cannot be predicted or linked.
    pub(super) fn derive_marker_name(&self, subject: &NoteId, sequence_number: u64) -> [u8; MARKER_NAME_BYTES] {
        let mut name = [0; MARKER_NAME_BYTES];
        blake3::Hasher::new_keyed(&self.0)
            .update(b"name")
            .update(subject.as_bytes())
            .update(&sequence_number.to_le_bytes())
            .finalize_xof()
            .fill(&mut name);
        name
    }

    /// Encrypts `content` and encodes it as a list of references, starting with the record's lookup name. `nonce` is
    /// the random nonce of the terms that carry the references.
    pub(super) fn encrypt(&self, number: u64, nonce: u64, content: &MarkerContent) -> Vec<SettlementReference> {
        let (name, mut bytes) = (
            marker_reference(&self.derive_marker_name(&content.reference_id, number)),
            canonical_bytes(&(FORMAT_VERSION, content)),
        );
        bytes.resize(bytes.len().next_multiple_of(PADDING_BLOCK_BYTES), 0);
        self.apply_keystream(&name, nonce, &mut bytes);
        [name].into_iter().chain(bytes.chunks(CONTENT_BYTES_PER_REFERENCE).map(marker_reference)).collect()
    }

    /// Decrypts the content that is encoded in `references`, or returns `None` if its format is unknown. The party's
    /// signature on the ledger authenticates the content.
    pub(super) fn decrypt<'a>(
        &self,
        nonce: u64,
        mut references: impl Iterator<Item = &'a SettlementReference>,
    ) -> Option<MarkerContent> {
        let name = references.next()?;
        let digits = references.map(|it| it.as_str().strip_prefix(MARKER_PREFIX)).collect::<Option<String>>()?;
        let mut bytes = hex::decode(digits).ok()?;
        self.apply_keystream(name, nonce, &mut bytes);
        // Append a zero byte, so that `last_seen_journal_position` decodes as `None` if content from an older release
        // fills its last block exactly.
        bytes.push(0);
        MarkerContent::deserialize(&mut bytes.strip_prefix(&[FORMAT_VERSION])?).ok()
    }

    fn apply_keystream(&self, name: &SettlementReference, nonce: u64, bytes: &mut [u8]) {
        let mut keystream = vec![0; bytes.len()];
        blake3::Hasher::new_keyed(&self.0)
            .update(b"data")
            .update(&canonical_bytes(&(name, nonce)))
            .finalize_xof()
            .fill(&mut keystream);
        bytes.iter_mut().zip(keystream).for_each(|(byte, key)| *byte ^= key);
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use client::Key;
    use client::testkit::LocalLedger;

    use super::*;
    use crate::model::control::{ApprovalStatus, Hold, HoldPrivilege, HoldSource, PermittedTerms};

    /// Checks the encrypted encoding against a golden hash, because desks of different versions must find and read each
    /// other's holds and cancellations.
    #[tokio::test]
    async fn marker_keys_names_and_encoding_are_stable() {
        let key = MarkerKey(
            LocalLedger::new("desk").client().derive_stop_marker_secret(&Key::from_seed([1; 32])).await.unwrap(),
        );
        let control = SettlementControlState {
            cancelled_by: Some("a".to_owned()),
            holds: [(HoldPrivilege::Desk, Hold { placed_by: "b".to_owned(), source: HoldSource::TradeFile })].into(),
            permitted_terms: Some(PermittedTerms {
                amendment_count: 2,
                digest: [3; 32],
                approval: ApprovalStatus::Pending,
                authors: vec!["c".to_owned()],
            }),
        };
        let content = MarkerContent {
            reference_id: NoteId::from_bytes([4; 32]),
            revision: 5,
            control_state: control,
            last_seen_journal_position: None,
        };
        let with_position = MarkerContent { last_seen_journal_position: Some(8), ..content.clone() };
        assert_eq!(key.decrypt(7, key.encrypt(6, 7, &with_position).iter()), Some(with_position));
        let sealed = key.encrypt(6, 7, &content);
        assert_eq!(key.decrypt(7, sealed.iter()), Some(content));
        assert_eq!(
            blake3::hash(&canonical_bytes(&sealed)).to_string(),
            "b3fdd3ed12110001237775786cf0ded2d2429961d96e39cae600982f5f04c349"
        );
    }
}

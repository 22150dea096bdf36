//! The frame around every stored log record, which detects corrupt and misplaced records.
//!
//! Layout: `tag (8, big endian) | crc32 over tag and payload (4, big endian) | payload`. The tag is the record's index,
//! so an intact record that the disk returns from the wrong location is detected too.

use bytes::Bytes;
use seams::saturating;

const LOG_INDEX_BYTES: usize = 8;
const CHECKSUM_BYTES: usize = 4;
/// The size of the index and checksum that [`encode_with_checksum`] adds to a payload, in bytes.
pub const RECORD_HEADER_BYTES: usize = LOG_INDEX_BYTES + CHECKSUM_BYTES;

/// The way in which a stored log record is corrupt, as detected by [`verify_and_decode`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RecordCorruption {
    /// The record is too short to contain its index and checksum.
    #[error("only {length} bytes are left of the record")]
    Truncated {
        /// The number of bytes that were read.
        length: usize,
    },
    /// The stored checksum does not match the record's content.
    #[error("stored checksum {stored_checksum:#010x}, computed {computed_checksum:#010x}")]
    ChecksumMismatch {
        /// The checksum that is stored in the record's header.
        stored_checksum: u32,
        /// The checksum computed from the bytes that were read.
        computed_checksum: u32,
    },
    /// The record's checksum is valid, but its stored log index is not the expected index.
    #[error("found the record for index {found_index} instead")]
    WrongIndex {
        /// The log index that is stored in the record's header.
        found_index: u64,
    },
}

/// Returns `payload` prefixed with `tag`, which is the record's log index, and a checksum.
#[must_use]
pub fn encode_with_checksum(tag: u64, payload: &[u8]) -> Vec<u8> {
    let mut record_bytes = Vec::with_capacity(RECORD_HEADER_BYTES.saturating_add(payload.len()));
    append_with_checksum(&mut record_bytes, tag, payload);
    record_bytes
}

/// Appends `tag` (the record's log index), a checksum and `payload` to `buffer`, in the same format as
/// [`encode_with_checksum`].
pub fn append_with_checksum(buffer: &mut Vec<u8>, tag: u64, payload: &[u8]) {
    buffer.extend_from_slice(&tag.to_be_bytes());
    buffer.extend_from_slice(&checksum(&tag.to_be_bytes(), payload).to_be_bytes());
    buffer.extend_from_slice(payload);
}

/// Returns the payload length of a stored record, given its total length including the index and checksum.
pub(crate) fn payload_bytes(record_bytes: u32) -> usize {
    saturating::to_usize(record_bytes).saturating_sub(RECORD_HEADER_BYTES)
}

/// Verifies a stored record and returns its payload. The checksum must be valid, and the stored log index must equal
/// `tag`.
///
/// # Errors
/// The frame is truncated, fails its checksum or has another tag.
pub fn verify_and_decode(tag: u64, encoded_record: &Bytes) -> Result<Bytes, RecordCorruption> {
    let short = RecordCorruption::Truncated { length: encoded_record.len() };
    let (stored_tag, rest) = encoded_record.split_first_chunk::<LOG_INDEX_BYTES>().ok_or(short)?;
    let (stored, payload) = rest.split_first_chunk::<CHECKSUM_BYTES>().ok_or(short)?;
    let (stored, computed) = (u32::from_be_bytes(*stored), checksum(stored_tag, payload));
    if stored != computed {
        return Err(RecordCorruption::ChecksumMismatch { stored_checksum: stored, computed_checksum: computed });
    }
    let found = u64::from_be_bytes(*stored_tag);
    if found != tag {
        return Err(RecordCorruption::WrongIndex { found_index: found });
    }
    Ok(encoded_record.slice(RECORD_HEADER_BYTES..))
}

fn checksum(tag: &[u8; LOG_INDEX_BYTES], payload: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(tag);
    hasher.update(payload);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_sealed_record_matches_its_golden_bytes() {
        assert_eq!(hex::encode(encode_with_checksum(7, b"abc")), "00000000000000073c351185616263");
    }

    #[test]
    fn every_flipped_byte_is_noticed() {
        let sealed = encode_with_checksum(7, b"settlement");
        assert_eq!(verify_and_decode(7, &Bytes::from(sealed.clone())), Ok(Bytes::from_static(b"settlement")));
        for position in 0..sealed.len() {
            let mut corrupted = sealed.clone();
            corrupted[position] ^= 0x10;
            assert!(
                matches!(verify_and_decode(7, &Bytes::from(corrupted)), Err(RecordCorruption::ChecksumMismatch { .. })),
                "byte {position}"
            );
        }
    }

    #[test]
    fn a_truncated_or_misplaced_record_is_detected() {
        let sealed = Bytes::from(encode_with_checksum(7, b"settlement"));
        assert_eq!(verify_and_decode(7, &sealed.slice(..11)), Err(RecordCorruption::Truncated { length: 11 }));
        assert_eq!(verify_and_decode(8, &sealed), Err(RecordCorruption::WrongIndex { found_index: 7 }));
    }
}

//! The format of a segment: a sequence of frames, one for each group of batches that was synced together.
//!
//! Layout: `marker (8) | length (4) | crc32 over marker, length and operations (4) | operations`. Numbers are
//! big-endian, and each frame starts at a multiple of eight bytes. The marker is the segment's random salt plus the
//! frame's offset, so neither stale data on the disk nor bytes chosen by a client can be mistaken for a frame.
//!
//! Operations: `1 | length (4) | sealed record` puts an entry, `2 | index (8)` truncates from the index, `3 | index
//! (8)` purges through the index, `4 | key (1) | length (4) | value` sets metadata.

use std::ops::Range;

use bytes::Bytes;

use crate::{LogOp, MetaKey, record};

/// The size of a frame's header (marker, length and checksum), which precedes the operations.
pub(super) const HEADER_BYTES: usize = 16;
/// The alignment of frames within a segment file, in bytes.
pub(super) const ALIGNMENT: usize = 8;

const PUT_TAG: u8 = 1;
const TRUNCATE_TAG: u8 = 2;
const PURGE_TAG: u8 = 3;
const META_TAG: u8 = 4;

/// Length of a frame with these operations, without the padding after it.
pub(super) fn encoded_length<'a>(ops: impl Iterator<Item = &'a LogOp>) -> usize {
    ops.fold(HEADER_BYTES, |length, op| length + op_length(op))
}

fn op_length(op: &LogOp) -> usize {
    match op {
        LogOp::Put { record, .. } => 1 + 4 + record::RECORD_HEADER_BYTES + record.len(),
        LogOp::TruncateFrom(_) | LogOp::PurgeThrough(_) => 1 + 8,
        LogOp::PutMeta { value, .. } => 1 + 1 + 4 + value.len(),
    }
}

/// Encodes `ops` as a padded frame and appends it to `buffer`. Returns the byte range of each checksummed record
/// relative to the frame's start, in order.
pub(super) fn encode<'a>(buffer: &mut Vec<u8>, marker: u64, ops: impl Iterator<Item = &'a LogOp>) -> Vec<Range<usize>> {
    let begin = buffer.len();
    buffer.extend_from_slice(&[0; HEADER_BYTES]);
    let mut records = Vec::new();
    for op in ops {
        match op {
            LogOp::Put { index, record } => {
                buffer.push(PUT_TAG);
                put_length(buffer, record::RECORD_HEADER_BYTES + record.len());
                let from = buffer.len();
                record::append_with_checksum(buffer, *index, record);
                records.push(from - begin..buffer.len() - begin);
            }
            LogOp::TruncateFrom(index) => put_index(buffer, TRUNCATE_TAG, *index),
            LogOp::PurgeThrough(index) => put_index(buffer, PURGE_TAG, *index),
            LogOp::PutMeta { key, value } => {
                buffer.extend_from_slice(&[META_TAG, key.code()]);
                put_length(buffer, value.len());
                buffer.extend_from_slice(value);
            }
        }
    }
    let operations = buffer.len() - begin - HEADER_BYTES;
    let header = encode_header(marker, operations, &buffer[begin + HEADER_BYTES..]);
    buffer[begin..begin + HEADER_BYTES].copy_from_slice(&header);
    buffer.resize(begin + (buffer.len() - begin).next_multiple_of(ALIGNMENT), 0);
    records
}

/// Encodes arbitrary bytes, such as a segment header, as a checksummed frame.
pub(super) fn encode_raw(marker: u64, content: &[u8]) -> Vec<u8> {
    let mut frame = encode_header(marker, content.len(), content).to_vec();
    frame.extend_from_slice(content);
    frame.resize(frame.len().next_multiple_of(ALIGNMENT), 0);
    frame
}

fn put_length(buffer: &mut Vec<u8>, length: usize) {
    buffer.extend_from_slice(&encode_length(length));
}

fn put_index(buffer: &mut Vec<u8>, kind: u8, index: u64) {
    buffer.push(kind);
    buffer.extend_from_slice(&index.to_be_bytes());
}

fn encode_length(length: usize) -> [u8; 4] {
    u32::try_from(length).expect("a group of batches is far below 4 GiB").to_be_bytes()
}

fn encode_header(marker: u64, length: usize, operations: &[u8]) -> [u8; HEADER_BYTES] {
    let (marker, length) = (marker.to_be_bytes(), encode_length(length));
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&marker);
    hasher.update(&length);
    hasher.update(operations);
    let mut header = [0; HEADER_BYTES];
    header[..8].copy_from_slice(&marker);
    header[8..12].copy_from_slice(&length);
    header[12..].copy_from_slice(&hasher.finalize().to_be_bytes());
    header
}

/// Returns the byte range of the payload of the frame at `offset`, or `None` unless the frame starts with `marker` and
/// has a valid checksum.
pub(super) fn find_payload(content: &[u8], offset: usize, marker: u64) -> Option<Range<usize>> {
    let stored_header = content.get(offset..)?.first_chunk::<HEADER_BYTES>()?;
    if stored_header[..8] != marker.to_be_bytes() {
        return None;
    }
    let length = usize::try_from(u32::from_be_bytes(*stored_header[8..].first_chunk()?)).ok()?;
    let operations = offset + HEADER_BYTES..(offset + HEADER_BYTES).checked_add(length)?;
    (encode_header(marker, length, content.get(operations.clone())?) == *stored_header).then_some(operations)
}

/// Decodes the operations of a frame. Each `Put` is paired with the byte range of its checksummed record in `content`.
/// Returns `None` if the operations are malformed, which never happens in a valid frame.
pub(super) fn decode(content: &Bytes, operations: Range<usize>) -> Option<Vec<(LogOp, Range<usize>)>> {
    let mut offset = operations.start;
    let mut ops = Vec::new();
    let take = |offset: &mut usize, length: usize| -> Option<Range<usize>> {
        let range = *offset..offset.checked_add(length)?;
        *offset = range.end;
        (range.end <= operations.end).then_some(range)
    };
    while offset < operations.end {
        let kind = content[take(&mut offset, 1)?][0];
        let op = match kind {
            PUT_TAG => {
                let range =
                    decode_length_at(content, take(&mut offset, 4)?).and_then(|length| take(&mut offset, length))?;
                let index = u64::from_be_bytes(*content[range.clone()].first_chunk()?);
                let record = record::verify_and_decode(index, &content.slice(range.clone())).ok()?;
                (LogOp::Put { index, record }, range)
            }
            TRUNCATE_TAG | PURGE_TAG => {
                let range = take(&mut offset, 8)?;
                let index = u64::from_be_bytes(*content[range.clone()].first_chunk()?);
                (if kind == TRUNCATE_TAG { LogOp::TruncateFrom(index) } else { LogOp::PurgeThrough(index) }, range)
            }
            META_TAG => {
                let code = content[take(&mut offset, 1)?][0];
                let key = MetaKey::from_code(code)?;
                let range =
                    decode_length_at(content, take(&mut offset, 4)?).and_then(|length| take(&mut offset, length))?;
                (LogOp::PutMeta { key, value: content.slice(range.clone()) }, range)
            }
            _ => return None,
        };
        ops.push(op);
    }
    Some(ops)
}

fn decode_length_at(content: &Bytes, range: Range<usize>) -> Option<usize> {
    usize::try_from(u32::from_be_bytes(*content[range].first_chunk()?)).ok()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::LogBatch;

    fn sample_batch() -> LogBatch {
        LogBatch::new().put(7, "seven").truncate_from(9).purge_through(3).put_meta(MetaKey::Vote, "me").put(8, "")
    }

    #[test]
    fn a_frame_matches_its_golden_bytes() {
        let mut bytes = Vec::new();
        let batch = LogBatch::new().put(7, "abc").truncate_from(9).put_meta(MetaKey::Vote, "x");
        encode(&mut bytes, 0x0102, batch.ops().iter());
        let golden = "0000000000000102\
                      00000024\
                      6eccc870\
                      010000000f00000000000000073c351185616263\
                      020000000000000009\
                      04010000000178\
                      00000000";
        assert_eq!(hex::encode(&bytes), golden.replace(' ', ""));
        assert_eq!(encoded_length(batch.ops().iter()), 52);
    }

    #[test]
    fn a_frame_decodes_to_its_operations() {
        let mut bytes = vec![0xee; 8];
        let records = encode(&mut bytes, 0x0102, sample_batch().ops().iter());
        assert_eq!(bytes.len() % ALIGNMENT, 0);
        let content = Bytes::from(bytes);
        let found = find_payload(&content, 8, 0x0102).unwrap();
        assert_eq!(found.end - 8, encoded_length(sample_batch().ops().iter()));
        let ops = decode(&content, found).unwrap();
        assert_eq!(ops.iter().map(|(op, _)| op.clone()).collect::<Vec<_>>(), sample_batch().ops());
        let record_ranges: Vec<_> =
            [&ops[0].1, &ops[4].1].into_iter().map(|range| range.start - 8..range.end - 8).collect();
        assert_eq!(records, record_ranges);
    }

    #[test]
    fn a_frame_with_a_changed_byte_or_another_marker_is_refused() {
        let mut bytes = Vec::new();
        encode(&mut bytes, 0x0102, sample_batch().ops().iter());
        let length = encoded_length(sample_batch().ops().iter());
        assert!(find_payload(&bytes, 0, 0x0102).is_some());
        assert!(find_payload(&bytes, 0, 0x0103).is_none());
        assert!(find_payload(&[0; HEADER_BYTES], 0, 0).is_none(), "recovery skips zeros, whatever the marker");
        assert!(find_payload(&bytes[..length - 1], 0, 0x0102).is_none());
        for position in 0..length {
            let mut corrupted = bytes.clone();
            corrupted[position] ^= 0x10;
            assert!(find_payload(&corrupted, 0, 0x0102).is_none(), "byte {position}");
        }
    }
}

//! Rebuilds the state of a log from its segments alone.

use std::path::Path;

use bytes::Bytes;
use seams::saturating;

use super::file::{self, ScannedSegment};
use super::{DurableLog, frame};
use crate::{LogOp, MetaKey, StorageFault, directory, log::LogIndexRange, uncached::BLOCK_BYTES};

static ZERO_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Rebuilds the log's state from its segment files. Also returns the number and end offset of the last segment. A
/// directory without segments is an error unless `is_fresh` is set.
pub(super) fn recover(directory: &Path, is_fresh: bool) -> Result<(DurableLog, Option<(u64, usize)>), StorageFault> {
    let mut durable_log = DurableLog::default();
    let numbers = segment_numbers(directory, is_fresh)?;
    let Some((&first, &last)) = numbers.first().zip(numbers.last()) else { return Ok((durable_log, None)) };
    // Sync only the last segment, because each earlier segment was synced before its successor was created.
    file::sync_and_evict_from_page_cache(directory, last)?;
    let mut segment = file::read(directory, first)?;
    restore_from_header(&mut durable_log, &segment)?;
    for &number in &numbers[1..] {
        let next = file::read(directory, number)?;
        let end = saturating::to_usize(next.header.previous_segment_end_offset);
        replay(&mut durable_log, &segment, Some(end))?;
        check_header_continuity(&durable_log, &next)?;
        segment = next;
    }
    let end = replay(&mut durable_log, &segment, None)?;
    check_no_missing_entries(&durable_log, directory)?;
    Ok((durable_log, Some((segment.header.number, end))))
}

/// Lists the numbers of the segment files, and fails if they are not consecutive.
fn segment_numbers(directory: &Path, is_fresh: bool) -> Result<Vec<u64>, StorageFault> {
    let numbers: Vec<u64> =
        directory::list_names(directory)?.iter().filter_map(|name| file::parse_segment_number(name)).collect();
    if numbers.is_empty() && !is_fresh {
        return Err(StorageFault::corruption(directory, "the log", "it has no segment"));
    }
    match numbers.windows(2).find(|pair| pair[0].checked_add(1) != Some(pair[1])) {
        Some(pair) => {
            let missing = format!("segment {} is followed by segment {}", pair[0], pair[1]);
            Err(StorageFault::corruption(directory, "the log", missing))
        }
        None => Ok(numbers),
    }
}

/// Initialises the log's index range and metadata from the oldest segment's header. The range may include entries from
/// segments that have since been removed; [`check_no_missing_entries`] later verifies that those entries were purged.
fn restore_from_header(durable: &mut DurableLog, segment: &ScannedSegment) -> Result<(), StorageFault> {
    let extent = LogIndexRange::from_bytes(&segment.header.encoded_index_range)
        .ok_or_else(|| corruption_fault(segment, 0, "the extent is invalid"))?;
    durable.index_range = extent;
    for (code, value) in &segment.header.log_metadata_pairs {
        let key = MetaKey::from_code(*code).ok_or_else(|| corruption_fault(segment, 0, "unknown metadata"))?;
        durable.metadata_by_key.insert(key, Bytes::copy_from_slice(value));
    }
    Ok(())
}

/// Applies the frames of a segment, up to `end` if given, otherwise up to the last valid frame. Returns the offset at
/// which the replay stopped.
fn replay(durable: &mut DurableLog, segment: &ScannedSegment, end: Option<usize>) -> Result<usize, StorageFault> {
    durable.add_segment(&segment.header, &segment.path, segment.frames_offset)?;
    let mut offset = segment.frames_offset;
    while end.is_none_or(|end| offset < end) {
        let Some(operations) =
            frame::find_payload(&segment.content, offset, file::frame_start_marker(segment.header.salt, offset))
        else {
            return match end {
                None if !has_valid_frame_after(segment, offset) => Ok(offset),
                _ => Err(corruption_fault(segment, offset, "its checksum does not match, and later writes follow it")),
            };
        };
        let next = operations.end.next_multiple_of(frame::ALIGNMENT);
        let ops = frame::decode(&segment.content, operations)
            .ok_or_else(|| corruption_fault(segment, offset, "it holds no operations"))?;
        for (op, range) in ops {
            let after = durable
                .index_range
                .after_op(&op)
                .map_err(|fault| corruption_fault(segment, offset, &fault.to_string()))?;
            let records = matches!(op, LogOp::Put { .. }).then_some(range);
            durable.apply(segment.header.number, std::iter::once(&op), records);
            durable.index_range = after;
        }
        offset = next;
        durable.set_segment_end_offset(segment.header.number, offset);
    }
    if end.is_some_and(|end| offset != end) {
        return Err(corruption_fault(
            segment,
            offset,
            "its end does not match the offset recorded in the next segment",
        ));
    }
    Ok(offset)
}

/// Returns whether the segment holds a valid frame after the invalid frame at `offset`.
fn has_valid_frame_after(segment: &ScannedSegment, offset: usize) -> bool {
    // Skip the trailing zero blocks, which usually make up most of a segment. Zeros cannot start a valid frame, because
    // their checksum is not zero.
    let last_used = segment.content.chunks(BLOCK_BYTES).rposition(|block| block != &ZERO_BLOCK[..block.len()]);
    let used_bytes = last_used.map_or(0, |block| (block + 1) * BLOCK_BYTES);
    let mut candidates = (offset..used_bytes).step_by(frame::ALIGNMENT).skip(1);
    candidates.any(|offset| {
        frame::find_payload(&segment.content, offset, file::frame_start_marker(segment.header.salt, offset)).is_some()
    })
}

fn check_header_continuity(durable: &DurableLog, next: &ScannedSegment) -> Result<(), StorageFault> {
    let expected = durable.next_segment_header(next.header.number, 0);
    if (expected.encoded_index_range, &expected.log_metadata_pairs)
        == (next.header.encoded_index_range, &next.header.log_metadata_pairs)
    {
        return Ok(());
    }
    Err(corruption_fault(next, 0, "its start does not match the end of the preceding segments"))
}

/// Checks that every entry in the log's index range was found in a segment.
fn check_no_missing_entries(durable: &DurableLog, directory: &Path) -> Result<(), StorageFault> {
    let Some((begin, last)) = durable.index_range.first_and_last() else { return Ok(()) };
    let indexed_range = durable.record_disk_positions.range();
    if indexed_range == (begin..durable.index_range.end()) {
        return Ok(());
    }
    let index = if indexed_range.start == begin { indexed_range.end } else { begin };
    debug_assert!(index <= last, "the indexed entries lie inside the extent");
    Err(StorageFault::MissingEntry {
        location: directory.to_path_buf(),
        index,
        first_index: begin,
        end_index: durable.index_range.end(),
    })
}

fn corruption_fault(segment: &ScannedSegment, offset: usize, detail: &str) -> StorageFault {
    let subject = format!("the record at byte {offset} of log segment {}", segment.header.number);
    StorageFault::corruption(&segment.path, subject, detail)
}

//! Rebuilds the state of a log from its segments alone.

use std::path::Path;

use bytes::Bytes;

use super::file::{self, ScannedSegment};
use super::{DurableLog, frame};
use crate::{LogOp, MetaKey, StorageFault, directory, log::Extent, uncached::BLOCK_BYTES};

static UNUSED_BLOCK: [u8; BLOCK_BYTES] = [0; BLOCK_BYTES];

/// Returns the state, and the number and end of the last segment. `fresh` allows a directory without segments.
pub(super) fn recover(directory: &Path, fresh: bool) -> Result<(DurableLog, Option<(u64, usize)>), StorageFault> {
    let mut durable = DurableLog::default();
    let numbers = numbers(directory, fresh)?;
    let Some((&first, &last)) = numbers.first().zip(numbers.last()) else { return Ok((durable, None)) };
    // earlier segments were synced before the next one began
    file::sync_and_evict(directory, last)?;
    let mut found = file::read(directory, first)?;
    restore(&mut durable, &found)?;
    for &number in &numbers[1..] {
        let next = file::read(directory, number)?;
        let end = usize::try_from(next.header.previous_end).unwrap_or(usize::MAX);
        replay(&mut durable, &found, Some(end))?;
        check_header(&durable, &next)?;
        found = next;
    }
    let end = replay(&mut durable, &found, None)?;
    check_complete(&durable, directory)?;
    Ok((durable, Some((found.header.number, end))))
}

/// The numbers of the segments, which must be consecutive.
fn numbers(directory: &Path, fresh: bool) -> Result<Vec<u64>, StorageFault> {
    let numbers: Vec<u64> = directory::names(directory)?.iter().filter_map(|name| file::number_of(name)).collect();
    if numbers.is_empty() && !fresh {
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

/// Starts from the state in the oldest segment's header. Older entries have no position: their segments were removed
/// only after they had been purged, which [`check_complete`] verifies.
fn restore(durable: &mut DurableLog, found: &ScannedSegment) -> Result<(), StorageFault> {
    let extent = Extent::from_bytes(&found.header.extent).ok_or_else(|| damaged(found, 0, "the extent is invalid"))?;
    durable.extent = extent;
    for (code, value) in &found.header.meta {
        let key = MetaKey::from_code(*code).ok_or_else(|| damaged(found, 0, "unknown metadata"))?;
        durable.meta.insert(key, Bytes::copy_from_slice(value));
    }
    Ok(())
}

/// Applies the frames of a segment, up to `end` if given, otherwise up to the last valid frame. Returns the offset at
/// which the replay stopped.
fn replay(durable: &mut DurableLog, found: &ScannedSegment, end: Option<usize>) -> Result<usize, StorageFault> {
    durable.add_segment(&found.header, &found.path, found.begin)?;
    let mut at = found.begin;
    while end.is_none_or(|end| at < end) {
        let Some(operations) = frame::find(&found.content, at, file::marker(found.header.salt, at)) else {
            return match end {
                None if !has_sound_frame_after(found, at) => Ok(at),
                _ => Err(damaged(found, at, "its checksum does not match, and later writes follow it")),
            };
        };
        let next = operations.end.next_multiple_of(frame::ALIGNMENT);
        let ops =
            frame::decode(&found.content, operations).ok_or_else(|| damaged(found, at, "it holds no operations"))?;
        for (op, range) in ops {
            let after = durable.extent.after_op(&op).map_err(|fault| damaged(found, at, &fault.to_string()))?;
            let records = matches!(op, LogOp::Put { .. }).then_some(range);
            durable.apply(found.header.number, std::iter::once(&op), records);
            durable.extent = after;
        }
        at = next;
        durable.extend_segment(found.header.number, at);
    }
    if end.is_some_and(|end| at != end) {
        return Err(damaged(found, at, "its end does not match the offset recorded in the next segment"));
    }
    Ok(at)
}

/// Returns whether the segment holds a valid frame after the invalid frame at `offset`.
fn has_sound_frame_after(found: &ScannedSegment, at: usize) -> bool {
    // Most of a segment is usually unused. Zeros cannot begin a frame, because their checksum is not zero.
    let last_used = found.content.chunks(BLOCK_BYTES).rposition(|block| block != &UNUSED_BLOCK[..block.len()]);
    let used_bytes = last_used.map_or(0, |block| (block + 1) * BLOCK_BYTES);
    let mut candidates = (at..used_bytes).step_by(frame::ALIGNMENT).skip(1);
    candidates.any(|at| frame::find(&found.content, at, file::marker(found.header.salt, at)).is_some())
}

fn check_header(durable: &DurableLog, next: &ScannedSegment) -> Result<(), StorageFault> {
    let expected = durable.header(next.header.number, 0);
    if (expected.extent, &expected.meta) == (next.header.extent, &next.header.meta) {
        return Ok(());
    }
    Err(damaged(next, 0, "its start does not match the end of the preceding segments"))
}

/// Checks that every entry of the extent has a position.
fn check_complete(durable: &DurableLog, directory: &Path) -> Result<(), StorageFault> {
    let Some((begin, last)) = durable.extent.bounds() else { return Ok(()) };
    let known = durable.positions.range();
    if known == (begin..durable.extent.end()) {
        return Ok(());
    }
    let index = if known.start == begin { known.end } else { begin };
    debug_assert!(index <= last, "the indexed entries lie inside the extent");
    Err(StorageFault::MissingEntry { location: directory.to_path_buf(), index, begin, end: durable.extent.end() })
}

fn damaged(found: &ScannedSegment, at: usize, detail: &str) -> StorageFault {
    let subject = format!("the record at byte {at} of log segment {}", found.header.number);
    StorageFault::corruption(&found.path, subject, detail)
}

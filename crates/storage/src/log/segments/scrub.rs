//! Verifies the frames of log segments, so that corruption is reported before it prevents a restart.

use std::path::PathBuf;
use std::sync::Arc;

use super::{SegmentLogInner, file, frame};
use crate::uncached::{self, BLOCK_BYTES};
use crate::{ScrubItem, ScrubStep, StorageFault, StoredDataKind};

/// The number of bytes that the scrub reads from a segment at a time. It reads more if a single frame is longer.
const BYTES_PER_READ: usize = 1 << 20;

/// Returns one integrity check for each log segment. For the segment that is being written, the check covers only the
/// frames that are already durable.
pub(super) fn scrub_items(log: &Arc<SegmentLogInner>) -> Vec<ScrubItem> {
    let durable_log = log.lock_durable_log();
    let items = durable_log.segments_by_number.iter().map(|(&number, segment)| {
        let mut cursor =
            FrameCursor { path: segment.path.clone(), salt: segment.salt, offset: 0, end_offset: segment.end_offset };
        let log = Arc::downgrade(log);
        let step = move || {
            cursor.verify_next().or_else(|fault| {
                let is_purged = !log
                    .upgrade()
                    .ok_or(StorageFault::EngineClosed)?
                    .lock_durable_log()
                    .segments_by_number
                    .contains_key(&number);
                if is_purged { Ok(ScrubStep::final_step(0)) } else { Err(fault) }
            })
        };
        let name = format!("log/{number:020}");
        ScrubItem {
            kind: StoredDataKind::Log,
            name,
            size_bytes: to_u64(segment.end_offset),
            verify_next_bytes: Box::new(step),
        }
    });
    items.collect()
}

struct FrameCursor {
    path: PathBuf,
    salt: u64,
    /// The offset of the next frame.
    offset: usize,
    end_offset: usize,
}

impl FrameCursor {
    fn verify_next(&mut self) -> Result<ScrubStep, StorageFault> {
        let (begin, base) = (self.offset, self.offset - self.offset % BLOCK_BYTES);
        let mut length = BYTES_PER_READ;
        loop {
            let content = uncached::read(&self.path, to_u64(base), length.min(self.end_offset - base))
                .map_err(|error| StorageFault::from_read_error(error, &self.path))?;
            while let Some(operations) = frame::find_payload(&content, self.offset - base, self.expected_frame_marker())
            {
                self.offset = base + operations.end.next_multiple_of(frame::ALIGNMENT);
            }
            if self.offset > begin {
                return Ok(ScrubStep {
                    bytes_read: to_u64(self.offset - begin),
                    is_last: self.offset >= self.end_offset,
                });
            }
            if base + length >= self.end_offset {
                let subject = format!("the log frame at byte {begin}");
                return Err(StorageFault::corruption(&self.path, subject, "its checksum does not match"));
            }
            length *= 4;
        }
    }

    fn expected_frame_marker(&self) -> u64 {
        if self.offset == 0 { file::HEADER_MARKER } else { file::frame_start_marker(self.salt, self.offset) }
    }
}

fn to_u64(bytes: usize) -> u64 {
    u64::try_from(bytes).expect("a segment is shorter than 2^64 bytes")
}

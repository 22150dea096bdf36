//! One segment: a file of fixed size, allocated at once and written from start to end.
//!
//! A segment's first frame is its header. The header records the state of the log when the segment was created, so that
//! older segments can be removed. Writes start and end at block boundaries, because they bypass the page cache where
//! the file system allows it. If the last block is not full, the next write rewrites that block.

use std::{
    fs::{File, OpenOptions},
    io,
    ops::Range,
    os::unix::fs::{FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
};

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use rustix::{
    fs::{Advice, FallocateFlags, OFlags},
    io::Errno,
};
use seams::saturating;

use super::frame;
use crate::{
    LogOp, StorageFault, directory,
    uncached::{self, BLOCK_BYTES},
};

/// The magic number at the start of a segment's header frame. Every other frame starts with the segment's random salt
/// plus the frame's offset.
pub(super) const HEADER_MARKER: u64 = u64::from_be_bytes(*b"segment1");
const EXTENSION: &str = "segment";
/// The smallest ratio of free disk space to the size of a new segment. The rest stays available to the tables.
const FREE_SPACE_PER_SEGMENT: usize = 8;
/// The largest write buffer that is reused for the next write. A larger buffer is freed.
const RETAINED_BUFFER_BYTES_MAX: usize = 4 << 20;

/// The size to which a small write is padded with zeros when it reaches an unwritten block. The first write to a
/// preallocated block changes file system metadata, which makes the sync slower. Padding lets the following writes
/// avoid that cost.
const ZERO_FILL_BYTES: usize = 128 << 10;
const _: () = assert!(ZERO_FILL_BYTES.is_multiple_of(BLOCK_BYTES), "direct writes are whole blocks");
const _: () = assert!(BLOCK_BYTES.is_multiple_of(frame::ALIGNMENT), "frames are aligned in the buffer as in the file");

/// The state of the log when a segment began.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(super) struct SegmentHeader {
    /// The segment's number. Numbers are consecutive.
    pub(super) number: u64,
    /// A random value. Each frame in this segment starts with this salt plus the frame's offset; see
    /// [`frame_start_marker`].
    pub(super) salt: u64,
    /// Offset at which the previous segment ended.
    pub(super) previous_segment_end_offset: u64,
    /// The range of indices that the log held, encoded by [`super::LogIndexRange::to_bytes`].
    pub(super) encoded_index_range: [u8; 16],
    /// The log's metadata as (key code, value) pairs, sorted by [`crate::MetaKey::code`].
    pub(super) log_metadata_pairs: Vec<(u8, Vec<u8>)>,
}

/// Returns the path of the segment file with this number.
pub(super) fn segment_path(directory: &Path, number: u64) -> PathBuf {
    directory.join(format!("{number:020}.{EXTENSION}"))
}

/// Parses the number from a segment's file name.
pub(super) fn parse_segment_number(name: &str) -> Option<u64> {
    let digits = name.strip_suffix(EXTENSION)?.strip_suffix('.')?;
    (digits.len() == 20).then(|| digits.parse().ok())?
}

/// A segment file that has been read into memory, with its decoded header.
#[derive(Debug)]
pub(super) struct ScannedSegment {
    pub(super) path: PathBuf,
    pub(super) header: SegmentHeader,
    pub(super) content: Bytes,
    /// Offset of the first frame after the header.
    pub(super) frames_offset: usize,
}

/// Syncs a segment and evicts it from the page cache, so that later reads return only what is really on disk. Without
/// direct I/O, the cache may contain a frame that a killed process never synced, or a frame whose sync failed but that
/// Linux treats as written.
pub(super) fn sync_and_evict_from_page_cache(directory: &Path, number: u64) -> Result<(), StorageFault> {
    let path = segment_path(directory, number);
    let evict = |file: File| {
        file.sync_data()?;
        Ok(rustix::fs::fadvise(&file, 0, None, Advice::DontNeed)?)
    };
    File::open(&path).and_then(evict).map_err(|error| StorageFault::from_io(error, "syncing the log", &path))
}

/// Reads a whole segment.
pub(super) fn read(directory: &Path, number: u64) -> Result<ScannedSegment, StorageFault> {
    let path = segment_path(directory, number);
    let content = uncached::read(&path, 0, usize::MAX)
        .map_err(|error| StorageFault::from_io(error, "reading a log segment", &path))?;
    let corruption =
        |detail: &str| StorageFault::corruption(&path, format!("the header of log segment {number}"), detail);
    let range =
        frame::find_payload(&content, 0, HEADER_MARKER).ok_or_else(|| corruption("its checksum does not match"))?;
    let begin = range.end.next_multiple_of(frame::ALIGNMENT);
    let header: SegmentHeader = borsh::from_slice(&content[range]).map_err(|error| corruption(&error.to_string()))?;
    if header.number != number {
        return Err(corruption(&format!("it is the header of segment {}", header.number)));
    }
    Ok(ScannedSegment { path, header, content, frames_offset: begin })
}

/// The segment that is being written.
#[derive(Debug)]
pub(super) struct ActiveSegment {
    file: File,
    path: PathBuf,
    number: u64,
    salt: u64,
    /// Offset of the next frame.
    end_offset: usize,
    /// The file offset up to which blocks have been written, either with frames or with zero padding.
    initialised_end_offset: usize,
    capacity_bytes: usize,
    tail: TailBuffer,
}

impl ActiveSegment {
    /// Creates a segment and makes it durable with its header. It has space for at least `frame_bytes` bytes of frames.
    pub(super) fn create(
        directory: &Path,
        header: &SegmentHeader,
        segment_bytes: usize,
        frame_bytes: usize,
    ) -> Result<Self, StorageFault> {
        let path = segment_path(directory, header.number);
        let partial_path = directory.join(format!("{:020}{}", header.number, directory::PARTIAL_SUFFIX));
        let to_fault = |error| StorageFault::from_io(error, "creating a log segment", &partial_path);
        let content = frame::encode_raw(HEADER_MARKER, &borsh::to_vec(header).expect("writing to a Vec cannot fail"));
        let required_bytes = (content.len() + frame_bytes + frame::ALIGNMENT).next_multiple_of(BLOCK_BYTES);
        let available_bytes = directory::available_bytes(directory).map_or(usize::MAX, saturating::to_usize);
        let capacity = segment_bytes
            .min(available_bytes / FREE_SPACE_PER_SEGMENT)
            .next_multiple_of(BLOCK_BYTES)
            .max(required_bytes);

        let mut options = OpenOptions::new();
        options.create(true).truncate(true).write(true);
        if directory::supports_direct_io(&partial_path) {
            options.custom_flags(OFlags::DIRECT.bits().cast_signed());
        }
        let file = options.open(&partial_path).map_err(to_fault)?;
        allocate(&file, capacity).map_err(to_fault)?;
        let mut active = Self {
            file,
            path,
            number: header.number,
            salt: header.salt,
            end_offset: 0,
            initialised_end_offset: 0,
            capacity_bytes: capacity,
            tail: TailBuffer::default(),
        };
        active.tail.reserve(content.len()).extend_from_slice(&content);
        active.write_tail()?;
        active.file.sync_all().map_err(to_fault)?;
        directory::rename(&partial_path, &active.path)?;
        Ok(active)
    }

    pub(super) fn number(&self) -> u64 {
        self.number
    }

    pub(super) fn path(&self) -> &Path {
        &self.path
    }

    /// Offset of the next frame.
    pub(super) fn end_offset(&self) -> usize {
        self.end_offset
    }

    /// Whether a frame of this length still fits.
    pub(super) fn has_room_for(&self, length: usize) -> bool {
        self.end_offset.next_multiple_of(BLOCK_BYTES).saturating_add(length + BLOCK_BYTES) <= self.capacity_bytes
    }

    /// Appends `ops` as one frame and syncs it. Returns the byte range of each checksummed record in the file, in
    /// order.
    pub(super) fn append<'a>(
        &mut self,
        length: usize,
        ops: impl Iterator<Item = &'a LogOp>,
    ) -> Result<Vec<Range<usize>>, StorageFault> {
        let begin = self.end_offset;
        let end = begin + length.next_multiple_of(frame::ALIGNMENT);
        assert!(begin.is_multiple_of(frame::ALIGNMENT), "recovery looks for frames only at aligned offsets");
        assert!(end <= self.capacity_bytes, "a frame fits into its segment");
        let marker = frame_start_marker(self.salt, begin);
        let buffer = self.tail.reserve(length + frame::ALIGNMENT);
        let mut records = frame::encode(buffer, marker, ops);
        self.write_tail()?;
        assert_eq!(self.end_offset, end, "a frame has the length that was computed for it");
        self.file.sync_data().map_err(|error| StorageFault::from_io(error, "syncing the log", &self.path))?;
        for range in &mut records {
            *range = range.start + begin..range.end + begin;
        }
        Ok(records)
    }

    /// Redirects writes to a device on which every write succeeds and every sync fails. Returns the original file, so
    /// that the test can restore it.
    #[cfg(test)]
    pub(super) fn make_syncs_fail(&mut self) -> File {
        let device = OpenOptions::new().write(true).open("/dev/null").expect("/dev/null always exists");
        std::mem::replace(&mut self.file, device)
    }

    #[cfg(test)]
    pub(super) fn replace_file(&mut self, file: File) {
        self.file = file;
    }

    /// Writes the buffered bytes to the file, padded with zeros to a block boundary.
    fn write_tail(&mut self) -> Result<(), StorageFault> {
        let from = self.end_offset - self.end_offset % BLOCK_BYTES;
        let offset = u64::try_from(from).expect("a segment is shorter than 2^64 bytes");
        let content_bytes = self.tail.length();
        let mut length = content_bytes.next_multiple_of(BLOCK_BYTES);
        // Zero-fill the following blocks only for a small write, because large writes would use up the zeroed blocks
        // too quickly to benefit.
        if from + length > self.initialised_end_offset && length <= ZERO_FILL_BYTES / 8 {
            length = ZERO_FILL_BYTES.min(self.capacity_bytes - from);
        }
        self.initialised_end_offset = self.initialised_end_offset.max(from + length);
        self.file
            .write_all_at(self.tail.padded_blocks(length), offset)
            .map_err(|error| StorageFault::from_io(error, "appending to the log", &self.path))?;
        self.end_offset = from + content_bytes;
        self.tail.retain_partial_block(content_bytes);
        Ok(())
    }
}

/// Truncates a finished segment to the block that contains `end`, and so frees the unused space.
pub(super) fn truncate_finished_segment(path: &Path, end: usize) -> Result<(), StorageFault> {
    OpenOptions::new()
        .write(true)
        .open(path)
        .and_then(|file| truncate_unused_space(&file, end))
        .map_err(|error| StorageFault::from_io(error, "closing a log segment", path))
}

fn truncate_unused_space(file: &File, end: usize) -> io::Result<()> {
    let length = u64::try_from(end.next_multiple_of(BLOCK_BYTES)).expect("a segment is shorter than 2^64 bytes");
    if file.metadata()?.len() > length { file.set_len(length) } else { Ok(()) }
}

/// Returns the value with which a valid frame at `offset` must start: the segment's salt plus the offset.
pub(super) fn frame_start_marker(salt: u64, offset: usize) -> u64 {
    salt.wrapping_add(u64::try_from(offset).expect("a segment is shorter than 2^64 bytes"))
}

/// Preallocates the whole file, so that a full disk is detected before any entry is written. Creates a sparse file if
/// the file system cannot preallocate.
fn allocate(file: &File, bytes: usize) -> io::Result<()> {
    let length = u64::try_from(bytes).expect("a segment is shorter than 2^64 bytes");
    match rustix::fs::fallocate(file, FallocateFlags::empty(), 0, length) {
        Err(Errno::OPNOTSUPP | Errno::NOSYS) => file.set_len(length),
        outcome => Ok(outcome?),
    }
}

/// A write buffer for the end of a segment: the last partial block, followed by new data. Its memory is aligned to the
/// block size, as direct I/O requires.
#[derive(Debug, Default)]
struct TailBuffer {
    memory: Vec<u8>,
    /// Offset of the first aligned byte in `memory`.
    aligned_start: usize,
}

impl TailBuffer {
    /// Returns the buffer, with capacity for `additional` bytes and for the padding of the last block.
    fn reserve(&mut self, additional: usize) -> &mut Vec<u8> {
        let required_bytes = (self.length() + additional).next_multiple_of(BLOCK_BYTES);
        if self.memory.capacity() < self.aligned_start + required_bytes {
            self.reallocate(required_bytes);
        }
        &mut self.memory
    }

    fn length(&self) -> usize {
        self.memory.len() - self.aligned_start
    }

    fn reallocate(&mut self, capacity: usize) {
        let mut memory: Vec<u8> = Vec::with_capacity(capacity + BLOCK_BYTES);
        let aligned_start = memory.as_ptr().align_offset(BLOCK_BYTES);
        memory.resize(aligned_start, 0);
        memory.extend_from_slice(&self.memory[self.aligned_start..]);
        *self = Self { memory, aligned_start };
    }

    /// Pads with zeros to `length`, a multiple of the block size, and returns all blocks.
    fn padded_blocks(&mut self, length: usize) -> &[u8] {
        self.reserve(length - self.length());
        self.memory.resize(self.aligned_start + length, 0);
        let blocks = &self.memory[self.aligned_start..];
        assert_eq!(blocks.as_ptr().align_offset(BLOCK_BYTES), 0, "the buffer was reserved for what it holds");
        blocks
    }

    /// Discards all full blocks and retains the partial last block. `content_bytes` is the length before padding.
    fn retain_partial_block(&mut self, content_bytes: usize) {
        let partial = content_bytes % BLOCK_BYTES;
        let begin = self.aligned_start + content_bytes - partial;
        self.memory.copy_within(begin..begin + partial, self.aligned_start);
        self.memory.truncate(self.aligned_start + partial);
        if self.memory.capacity() > RETAINED_BUFFER_BYTES_MAX {
            self.reallocate(BLOCK_BYTES);
        }
    }
}

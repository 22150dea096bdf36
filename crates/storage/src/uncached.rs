//! Direct I/O for large files that are accessed only once. Reads and writes bypass the page cache where the file system
//! allows it.
//!
//! Buffered I/O would evict pages that lookups need, and would accumulate gigabytes of dirty pages that delay syncs of
//! the log.

use std::fs::{File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;

use bytes::Bytes;
use rustix::fs::OFlags;
use seams::saturating;

/// The alignment that direct I/O requires for file offsets, lengths and buffer addresses. All current disks support
/// this size.
pub(crate) const BLOCK_BYTES: usize = 4096;

/// Reads `length` bytes starting at `offset`, or fewer if the file ends first.
pub(crate) fn read(path: &Path, offset: u64, length: usize) -> io::Result<Bytes> {
    let remaining_bytes = path.metadata()?.len().saturating_sub(offset);
    let length = length.min(saturating::to_usize(remaining_bytes));
    let blocks = length.next_multiple_of(BLOCK_BYTES);
    let mut memory = vec![0; blocks + BLOCK_BYTES];
    let aligned_start = memory.as_ptr().align_offset(BLOCK_BYTES);
    let direct = direct_io_options()
        .read(true)
        .open(path)
        .and_then(|file| file.read_at(&mut memory[aligned_start..aligned_start + blocks], offset));
    // Fall back to a buffered read. A real disk error recurs there and is returned.
    if !direct.is_ok_and(|read| read >= length) {
        File::open(path)?.read_exact_at(&mut memory[aligned_start..aligned_start + length], offset)?;
    }
    Ok(Bytes::from(memory).slice(aligned_start..aligned_start + length))
}

/// Writes into an existing file. The bytes are durable only after a sync.
pub(crate) fn write(path: &Path, offset: u64, bytes: &[u8]) -> io::Result<()> {
    let mut memory: Vec<u8> = Vec::with_capacity(bytes.len() + BLOCK_BYTES);
    let aligned_start = memory.as_ptr().align_offset(BLOCK_BYTES);
    memory.resize(aligned_start, 0);
    memory.extend_from_slice(bytes);
    match direct_io_options()
        .write(true)
        .open(path)
        .and_then(|file| file.write_all_at(&memory[aligned_start..], offset))
    {
        // Fall back to a buffered write, because the write is not block-aligned or the file system does not support
        // direct I/O.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => {
            OpenOptions::new().write(true).open(path)?.write_all_at(bytes, offset)
        }
        outcome => outcome,
    }
}

fn direct_io_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.custom_flags(OFlags::DIRECT.bits().cast_signed());
    options
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pieces_of_any_size_are_read_as_they_were_written() -> io::Result<()> {
        let content: Vec<u8> = (0..=250).cycle().take(5 * BLOCK_BYTES + 7).collect();
        for piece_bytes in [1_000, BLOCK_BYTES, 2 * BLOCK_BYTES, 6 * BLOCK_BYTES] {
            let file = tempfile::NamedTempFile::new()?;
            let pieces = || (0..).step_by(piece_bytes).zip(content.chunks(piece_bytes));
            pieces().try_for_each(|(offset, piece)| write(file.path(), offset, piece))?;
            for (offset, piece) in pieces() {
                assert_eq!(read(file.path(), offset, piece_bytes)?, piece);
            }
            assert_eq!(read(file.path(), 0, usize::MAX)?, content);
            assert!(read(file.path(), 1 << 40, 1)?.is_empty());
        }
        Ok(())
    }
}

//! Stores an upload in an unlinked file, which the operating system frees when its last handle is closed, even after a
//! crash.

use std::fmt::Display;
use std::io::{self, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use client::Client;
use futures::{Stream, StreamExt};
use proto::{Problem, ProblemKind};
use seams::saturating;

use crate::base::disk::{DeskDisk, ScratchFile};
use crate::base::error::report_storage_failure;

/// The maximum size of an uploaded file in bytes, which is about ten million rows or half a million messages.
const FILE_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// The number of bytes read per call to the blocking thread.
const CHUNK_BYTES: u64 = 256 * 1024;
/// The size of the write buffer.
const WRITE_BUFFER_BYTES: usize = 64 * 1024;
/// How long an upload may send no data before it fails.
const UPLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// An immutable temporary file. Clones share the file, and can read it concurrently.
#[derive(Debug, Clone)]
pub struct SpooledFile {
    disk: Arc<dyn DeskDisk>,
    file: Arc<dyn ScratchFile>,
    size_bytes: u64,
}

impl SpooledFile {
    /// Returns the file's length in bytes.
    pub const fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Streams the file's contents, which are read on a blocking thread.
    pub fn chunks(&self) -> impl Stream<Item = Result<Bytes, Problem>> + use<> {
        futures::stream::try_unfold(self.reader(), async |mut reader| {
            let disk = Arc::clone(&reader.spooled.disk);
            let read = move || {
                let mut chunk = Vec::new();
                let length = reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(spool_error)?;
                Ok((length > 0).then(|| (chunk.into(), reader)))
            };
            disk.run(read).await?
        })
    }

    pub(super) fn reader(&self) -> SpoolReader {
        SpoolReader { spooled: self.clone(), offset: 0 }
    }
}

/// Temporary storage in the data directory for uploaded and generated files.
#[derive(Debug)]
pub struct Spool {
    client: Client,
    disk: Arc<dyn DeskDisk>,
    directory: PathBuf,
}

impl Spool {
    pub(crate) fn new(client: &Client, disk: &Arc<dyn DeskDisk>, directory: PathBuf) -> Arc<Self> {
        Arc::new(Self { client: client.clone(), disk: Arc::clone(disk), directory })
    }

    /// Copies a file into the data directory.
    ///
    /// # Errors
    /// Fails if the upload exceeds 1 GiB, is interrupted or stalls for a minute, or if the disk fails.
    pub async fn receive<E: Display>(
        &self,
        chunks: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<SpooledFile, Problem> {
        let (chunks, mut bytes) = (tokio_stream::StreamExt::timeout(chunks, UPLOAD_IDLE_TIMEOUT), 0_u64);
        let validated_chunks = chunks.map(|chunk| {
            let chunk = chunk.map_err(|_elapsed| Problem::bad_request("file", "the upload stalled for a minute"))?;
            let chunk = chunk.map_err(|fault| Problem::bad_request("file", fault.to_string()))?;
            bytes = bytes.saturating_add(saturating::to_u64(chunk.len()));
            if bytes > FILE_BYTES_MAX {
                return Err(Problem::new(ProblemKind::MessageTooLarge, "the file is larger than 1 GiB: split it"));
            }
            Ok(chunk)
        });
        self.store(validated_chunks).await
    }

    /// Stores a stream without size or time limits. Used for content that the desk generates itself.
    pub async fn store(&self, chunks: impl Stream<Item = Result<Bytes, Problem>>) -> Result<SpooledFile, Problem> {
        let (disk, path) = (Arc::clone(&self.disk), self.scratch_path());
        let file = self.disk.run(move || disk.create_scratch_file(&path)).await?.map_err(spool_error)?;
        let (mut chunks, mut bytes) = (std::pin::pin!(chunks), 0_u64);
        while let Some(chunk) = chunks.next().await {
            let (chunk, file) = (chunk?, Arc::clone(&file));
            bytes = bytes.saturating_add(saturating::to_u64(chunk.len()));
            self.disk.run(move || file.append(&chunk)).await?.map_err(spool_error)?;
        }
        Ok(SpooledFile { disk: Arc::clone(&self.disk), file, size_bytes: bytes })
    }

    /// Creates a temporary file from the output of `write`. Blocks on disk I/O.
    pub(super) fn write<T, E: From<io::Error>>(
        &self,
        path: &Path,
        write: impl FnOnce(&mut dyn Write) -> Result<T, E>,
    ) -> Result<(T, SpooledFile), E> {
        let file =
            SpooledFile { disk: Arc::clone(&self.disk), file: self.disk.create_scratch_file(path)?, size_bytes: 0 };
        let mut output = BufWriter::with_capacity(WRITE_BUFFER_BYTES, SpoolWriter(file));
        let result = write(&mut output)?;
        Ok((result, output.into_inner().map_err(io::IntoInnerError::into_error)?.0))
    }

    pub(super) const fn disk(&self) -> &Arc<dyn DeskDisk> {
        &self.disk
    }

    /// Returns a random path for a temporary file, which is unlinked as soon as it has been opened.
    pub(super) fn scratch_path(&self) -> PathBuf {
        self.directory.join(format!("file-{:016x}.tmp", self.client.nonce()))
    }
}

/// Builds the error for a failure to read or write the temporary copy of a file.
pub(super) fn spool_error(fault: impl Display) -> Problem {
    report_storage_failure("temporary copy of the file", fault)
}

struct SpoolWriter(SpooledFile);

impl Write for SpoolWriter {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.file.append(bytes)?;
        self.0.size_bytes += u64::try_from(bytes.len()).map_err(io::Error::other)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// A reader of a spooled file, with an independent offset.
#[derive(Debug)]
pub(super) struct SpoolReader {
    spooled: SpooledFile,
    offset: u64,
}

impl Read for SpoolReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let length = self.spooled.file.read_at(buffer, self.offset)?;
        self.offset += u64::try_from(length).map_err(io::Error::other)?;
        Ok(length)
    }
}

impl Seek for SpoolReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(distance) => self.spooled.size_bytes.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.offset.checked_add_signed(distance),
        };
        self.offset = offset.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}

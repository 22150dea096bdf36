//! Keeps an upload in a file without a name, which the system frees when its last user is gone, also after a crash.

use std::fmt::Display;
use std::fs::{self, File};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt};
use proto::{Problem, ProblemKind};
use tokio::io::AsyncWriteExt;

use super::{off_the_runtime, spool_failed};
use crate::desk::Desk;

/// The largest file, in bytes: some ten million rows, or half a million messages.
const FILE_BYTES_MAX: u64 = 1024 * 1024 * 1024;
/// How much is read in one visit to another thread.
const CHUNK_BYTES: u64 = 256 * 1024;
/// How long an upload may pause.
const UPLOAD_PATIENCE: Duration = Duration::from_secs(60);

/// A file's bytes, which no longer change. Clones share them, and any number can be read at once.
#[derive(Debug, Clone)]
pub struct SpooledFile {
    file: Arc<File>,
    bytes: u64,
}

impl SpooledFile {
    /// Its length.
    #[must_use]
    pub const fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Its bytes, read off the runtime.
    pub(crate) fn chunks(&self) -> impl Stream<Item = Result<Bytes, Problem>> + use<> {
        futures::stream::try_unfold(self.reader(), async |mut reader| {
            let read = move || {
                let mut chunk = Vec::new();
                let length = reader.by_ref().take(CHUNK_BYTES).read_to_end(&mut chunk).map_err(spool_failed)?;
                Ok((length > 0).then(|| (chunk.into(), reader)))
            };
            off_the_runtime(read).await?
        })
    }

    pub(super) fn reader(&self) -> SpoolReader {
        SpoolReader { spooled: self.clone(), offset: 0 }
    }
}

impl Desk {
    /// Copies a file into the data directory.
    ///
    /// # Errors
    /// If it exceeds 1 GiB, breaks off or pauses for a minute, or if the disk fails.
    pub async fn spool<E: Display>(
        &self,
        chunks: impl Stream<Item = Result<Bytes, E>>,
    ) -> Result<SpooledFile, Problem> {
        let (chunks, mut bytes) = (tokio_stream::StreamExt::timeout(chunks, UPLOAD_PATIENCE), 0_u64);
        let checked = chunks.map(|chunk| {
            let chunk = chunk.map_err(|_elapsed| Problem::bad_request("file", "nothing more arrived for a minute"))?;
            let chunk = chunk.map_err(|fault| Problem::bad_request("file", fault.to_string()))?;
            bytes = bytes.saturating_add(u64::try_from(chunk.len()).unwrap_or(u64::MAX));
            if bytes > FILE_BYTES_MAX {
                return Err(Problem::new(ProblemKind::MessageTooLarge, "the file is larger than 1 GiB: split it"));
            }
            Ok(chunk)
        });
        self.spool_all(checked).await
    }

    /// Without limits, for what the desk writes itself.
    pub(crate) async fn spool_all(
        &self,
        chunks: impl Stream<Item = Result<Bytes, Problem>>,
    ) -> Result<SpooledFile, Problem> {
        let path = self.scratch_path();
        let created = tokio::fs::File::options().read(true).write(true).create_new(true).mode(0o600).open(&path).await;
        let mut file = created.and_then(|file| fs::remove_file(&path).map(|()| file)).map_err(spool_failed)?;
        let mut chunks = std::pin::pin!(chunks);
        while let Some(chunk) = chunks.next().await {
            file.write_all(&chunk?).await.map_err(spool_failed)?;
        }
        file.flush().await.map_err(spool_failed)?;
        let bytes = file.metadata().await.map_err(spool_failed)?.len();
        Ok(SpooledFile { file: Arc::new(file.into_std().await), bytes })
    }

    /// A new name for a file that is removed as soon as it is open.
    pub(super) fn scratch_path(&self) -> PathBuf {
        self.data_dir.join(format!("file-{:016x}.tmp", self.client.nonce()))
    }
}

/// Has an offset of its own.
#[derive(Debug)]
pub(super) struct SpoolReader {
    spooled: SpooledFile,
    offset: u64,
}

impl Read for SpoolReader {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        let length = self.spooled.file.read_at(into, self.offset)?;
        self.offset += u64::try_from(length).map_err(io::Error::other)?;
        Ok(length)
    }
}

impl Seek for SpoolReader {
    fn seek(&mut self, to: SeekFrom) -> io::Result<u64> {
        let offset = match to {
            SeekFrom::Start(offset) => Some(offset),
            SeekFrom::End(distance) => self.spooled.bytes.checked_add_signed(distance),
            SeekFrom::Current(distance) => self.offset.checked_add_signed(distance),
        };
        self.offset = offset.ok_or(io::ErrorKind::InvalidInput)?;
        Ok(self.offset)
    }
}

//! Reads and writes checkpoints of replays that have moved history to an on-disk archive. These checkpoints are
//! streamed in frames, so that memory use does not grow with the archive.
//!
//! After [`COMPLETE_CHECKPOINT_MAGIC`], each frame consists of its length (8 bytes, little-endian), its content, and a
//! hash of the previous hash and the content. The first frame holds the in-memory state, the following frames hold
//! lists of facts, and the last frame is empty. A replay that has archived nothing is written with
//! [`ReplayCheckpoint::to_bytes`], which release 0.1.0 can read.

use std::io::{self, Read, Write};
use std::sync::Arc;

use ledger::ClusterId;
use ledger::identifier::{canonical_bytes, tagged_hash};

use super::{CopyFault, HASH_DOMAIN, ReplayCheckpoint};
use crate::archive::{Archive, Fact, HistoryHorizon};
use crate::{Frontier, Replay};

/// The magic bytes that start a complete, framed checkpoint.
const COMPLETE_CHECKPOINT_MAGIC: &[u8; 16] = b"seriatim copy 2\n";
/// The magic bytes that start an [`InMemoryCheckpoint`] that cannot be restored without its archive.
const PARTIAL_CHECKPOINT_MAGIC: &[u8; 16] = b"seriatim part 2\n";
const FACTS_PER_FRAME: usize = 200_000;

/// A checkpoint of a replay's in-memory state. Restoring the replay also requires the archive's content from the same
/// point in time.
#[derive(Debug, Clone)]
pub struct InMemoryCheckpoint {
    checkpoint: ReplayCheckpoint,
    needs_archive: bool,
}

impl InMemoryCheckpoint {
    /// Takes a checkpoint of the replay's in-memory state. Returns `None` if the replay is in the middle of a batch.
    #[must_use]
    pub fn from_replay(replay: &Replay) -> Option<Self> {
        let (cluster, group) = replay.identity();
        let checkpoint = ReplayCheckpoint { cluster, raft_group: group, snapshot: replay.in_memory_snapshot()? };
        Some(Self { checkpoint, needs_archive: replay.archive().is_some() })
    }

    /// Returns whether part of the history was archived, so that a restore needs the archive.
    #[must_use]
    pub const fn needs_archive(&self) -> bool {
        self.needs_archive
    }

    /// The frontier that the replay had reached.
    #[must_use]
    pub const fn frontier(&self) -> &Frontier {
        self.checkpoint.frontier()
    }

    /// Encodes the checkpoint. If the checkpoint needs an archive, a prefix prevents any reader from mistaking it for a
    /// complete checkpoint.
    #[must_use]
    pub fn to_bytes(&self) -> Vec<u8> {
        let bytes = self.checkpoint.to_bytes();
        if self.needs_archive { [PARTIAL_CHECKPOINT_MAGIC.as_slice(), &bytes].concat() } else { bytes }
    }

    /// Decodes a checkpoint that was encoded by [`Self::to_bytes`].
    ///
    /// # Errors
    /// The bytes are not a valid in-memory checkpoint.
    pub fn from_bytes(bytes: &[u8]) -> Result<Self, CopyFault> {
        let part = bytes.strip_prefix(PARTIAL_CHECKPOINT_MAGIC);
        Ok(Self { checkpoint: ReplayCheckpoint::decode(part.unwrap_or(bytes))?, needs_archive: part.is_some() })
    }

    /// Restores the replay. `archive` must have the content that it had when the checkpoint was taken.
    ///
    /// # Errors
    /// Fails for the same reasons as [`ReplayCheckpoint::restore`].
    pub fn restore(
        &self,
        cluster: ClusterId,
        seed: u64,
        archive: Arc<dyn Archive>,
        recent_rows: usize,
    ) -> Result<Replay, CopyFault> {
        Ok(self.checkpoint.restore(cluster, seed)?.attach_archive(archive, recent_rows, self.needs_archive))
    }

    /// Writes a complete checkpoint to `out`: the in-memory state, followed by the history records in `archive`.
    ///
    /// # Errors
    /// If the archive or the writer fails.
    pub fn write_with_archive(&self, archive: &dyn Archive, mut out: impl Write) -> io::Result<()> {
        out.write_all(COMPLETE_CHECKPOINT_MAGIC)?;
        let mut frames = FrameHashChain::default();
        frames.write(&mut out, &self.checkpoint.to_bytes())?;
        let horizon = HistoryHorizon::from_history(&self.checkpoint.snapshot.kept);
        let mut facts = archive.facts().filter(|fact| fact.as_ref().map_or(true, |fact| horizon.includes(fact))).fuse();
        loop {
            let part: Vec<Fact> = facts.by_ref().take(FACTS_PER_FRAME).collect::<io::Result<_>>()?;
            if part.is_empty() {
                return frames.write(&mut out, &[]);
            }
            frames.write(&mut out, &canonical_bytes(&part))?;
        }
    }
}

/// Writes a complete checkpoint of a replay, whether or not the replay has an archive.
///
/// # Errors
/// If the replay is inside a batch, or its archive or the writer fails.
pub fn write_checkpoint(replay: &Replay, mut out: impl Write) -> io::Result<()> {
    let memory =
        InMemoryCheckpoint::from_replay(replay).ok_or_else(|| io::Error::other("the replay is inside a batch"))?;
    match replay.archive() {
        Some(archive) => memory.write_with_archive(archive, out),
        None => out.write_all(&memory.to_bytes()),
    }
}

/// Reads a complete checkpoint, and returns its in-memory state. The checkpoint's older history records are loaded into
/// `archive`, which must be empty.
///
/// # Errors
/// The reader or the archive fails. If the checkpoint is invalid, the error wraps a [`CopyFault`].
pub fn read(source: impl Read, archive: &dyn Archive) -> io::Result<InMemoryCheckpoint> {
    let mut needs_archive = false;
    let checkpoint = parse_checkpoint(source, |facts| {
        needs_archive = true;
        archive.add(&facts, HistoryHorizon::default())
    })?;
    Ok(InMemoryCheckpoint { checkpoint, needs_archive })
}

pub(super) fn parse_checkpoint(
    mut source: impl Read,
    mut on_facts: impl FnMut(Vec<Fact>) -> io::Result<()>,
) -> io::Result<ReplayCheckpoint> {
    let mut bytes = read_exactly(&mut source, 16)?;
    if bytes == PARTIAL_CHECKPOINT_MAGIC {
        return Err(CopyFault::Partial.into());
    }
    if bytes != COMPLETE_CHECKPOINT_MAGIC {
        source.read_to_end(&mut bytes)?;
        return Ok(ReplayCheckpoint::decode(&bytes)?);
    }
    let mut frames = FrameHashChain::default();
    let checkpoint = ReplayCheckpoint::decode(&frames.read(&mut source)?)?;
    loop {
        let content = frames.read(&mut source)?;
        if content.is_empty() {
            return Ok(checkpoint);
        }
        on_facts(borsh::from_slice(&content).map_err(|fault| CopyFault::Unreadable(fault.to_string()))?)?;
    }
}

/// A running hash over all checkpoint frames read or written so far, which detects corrupt, missing and reordered
/// frames.
#[derive(Default)]
struct FrameHashChain([u8; 32]);

impl FrameHashChain {
    fn write(&mut self, out: &mut impl Write, content: &[u8]) -> io::Result<()> {
        self.0 = tagged_hash(HASH_DOMAIN, &[&self.0, content]);
        [&canonical_bytes(&content.len()), content, &self.0].into_iter().try_for_each(|bytes| out.write_all(bytes))
    }

    fn read(&mut self, source: &mut impl Read) -> io::Result<Vec<u8>> {
        let length = borsh::from_slice(&read_exactly(source, 8)?)?;
        let content = read_exactly(source, length)?;
        self.0 = tagged_hash(HASH_DOMAIN, &[&self.0, &content]);
        if read_exactly(source, 32)? == self.0 { Ok(content) } else { Err(CopyFault::Damaged.into()) }
    }
}

/// Reads exactly `length` bytes. Memory is allocated only as bytes arrive, so a corrupt length cannot cause a huge
/// allocation.
fn read_exactly(source: &mut impl Read, length: u64) -> io::Result<Vec<u8>> {
    let (mut limited, mut bytes) = (source.take(length), Vec::new());
    limited.read_to_end(&mut bytes)?;
    if limited.limit() == 0 { Ok(bytes) } else { Err(CopyFault::Damaged.into()) }
}

impl From<CopyFault> for io::Error {
    fn from(fault: CopyFault) -> Self {
        Self::new(io::ErrorKind::InvalidData, fault)
    }
}

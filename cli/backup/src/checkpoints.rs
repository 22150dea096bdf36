//! Stores the provers' checkpoints, from which a prover recovers without replaying the whole archive.
//!
//! A checkpoint's chunks are written before its manifest. The manifest holds the prover's signature, so that neither
//! the backup process nor the storage can alter a checkpoint, or pass it off as another prover's.

use std::collections::{BTreeMap, BTreeSet};
use std::io::Write;
use std::path::Path;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use client::archive::{CheckpointSignature, StoredCheckpoint};
use futures::StreamExt;
use ledger::Party;
use ledger::identifier::canonical_bytes;
use proto::{Problem, ProblemKind};

use crate::retention::saturating_millis;
use crate::snapshots::{CHUNK_BYTES, SnapshotName};
use crate::source::CheckpointStream;
use crate::{Repository, RepositoryFault};

/// The directory of the manifests. The path includes the format version.
pub(crate) const CHECKPOINTS_DIRECTORY: &str = "checkpoints/1/manifests";
pub(crate) const CHECKPOINT_CHUNKS_DIRECTORY: &str = "checkpoints/1/chunks";
/// The number of each prover's newest checkpoints that are retained. A restore may undo the attestation of the newest.
const NEWEST_RETAINED_COUNT: usize = 2;
/// The number of older checkpoints of each prover within the retention period, for restores to an earlier time. Unlike
/// snapshots, checkpoints share no files.
const RETAINED_COUNT_PER_PERIOD: u64 = 4;

#[derive(BorshSerialize, BorshDeserialize)]
struct CheckpointManifest {
    chunk_count: u64,
    signature: CheckpointSignature,
}

fn manifest_path(StoredCheckpoint { batch, stored_at_ms, prover }: &StoredCheckpoint) -> String {
    format!("{CHECKPOINTS_DIRECTORY}/{batch:020}-{stored_at_ms}-{}", hex::encode(prover.as_bytes()))
}

fn parse_manifest_name(name: &str) -> Option<StoredCheckpoint> {
    let [batch, stored_at_ms, prover] = Vec::from_iter(name.split('-')).try_into().ok()?;
    let prover = Party::from_bytes(hex::decode(prover).ok()?.try_into().ok()?);
    Some(StoredCheckpoint { batch: batch.parse().ok()?, stored_at_ms: stored_at_ms.parse().ok()?, prover })
}

/// The start of the names of a checkpoint's chunks. It omits the batch, which is known only after the download.
fn chunk_prefix(prover: Party, stored_at_ms: u64) -> String {
    format!("{CHECKPOINT_CHUNKS_DIRECTORY}/{stored_at_ms}-{}-", hex::encode(prover.as_bytes()))
}

fn chunk_paths(checkpoint: &StoredCheckpoint, manifest: &CheckpointManifest) -> impl Iterator<Item = String> + use<> {
    let prefix = chunk_prefix(checkpoint.prover, checkpoint.stored_at_ms);
    (0..manifest.chunk_count).map(move |number| format!("{prefix}{number}"))
}

/// Selects the checkpoints that restores within `retention` can need. `checkpoints` must be sorted.
fn retained_checkpoints(
    checkpoints: &[StoredCheckpoint],
    oldest: &SnapshotName,
    retention: Duration,
) -> BTreeSet<StoredCheckpoint> {
    let mut by_prover = BTreeMap::<Party, Vec<StoredCheckpoint>>::new();
    checkpoints.iter().for_each(|checkpoint| by_prover.entry(checkpoint.prover).or_default().push(*checkpoint));
    // Forget a key that has been silent for the whole period, unless no other prover has a checkpoint.
    let is_active = |own: &Vec<StoredCheckpoint>| own.iter().any(|it| it.stored_at_ms >= oldest.taken_at_ms);
    let has_active_prover = by_prover.values().any(is_active);
    let interval_ms = (saturating_millis(retention) / RETAINED_COUNT_PER_PERIOD).max(1);
    let mut retained = BTreeSet::new();
    for own in by_prover.values().filter(|own| is_active(own) || !has_active_prover) {
        let usable = &own[own.iter().rposition(|it| it.batch <= oldest.batch).unwrap_or(0)..];
        let intervals =
            usable.chunk_by(|one, other| one.stored_at_ms / interval_ms == other.stored_at_ms / interval_ms);
        retained
            .extend(intervals.map(|interval| interval[0]).chain(own.iter().rev().take(NEWEST_RETAINED_COUNT).copied()));
    }
    retained
}

impl Repository {
    /// Lists the stored checkpoints, oldest first.
    pub async fn checkpoints(&self) -> Result<Vec<StoredCheckpoint>, RepositoryFault> {
        let manifests = self.list(CHECKPOINTS_DIRECTORY).await?;
        let mut checkpoints: Vec<_> =
            manifests.iter().filter_map(|it| parse_manifest_name(it.location.filename()?)).collect();
        checkpoints.sort_unstable();
        Ok(checkpoints)
    }

    /// Stores a checkpoint if `prover` has signed it, and returns its batch.
    pub(crate) async fn store_checkpoint(
        &self,
        prover: Party,
        stored_at_ms: u64,
        mut download: CheckpointStream,
    ) -> Result<u64, RepositoryFault> {
        let (_storing, prefix) = (self.checkpoint_lock.lock().await, chunk_prefix(prover, stored_at_ms));
        // Ignore errors, because the storage may forbid deletion.
        drop(self.delete_orphaned_checkpoint_chunks().await);
        let (mut hasher, mut buffer, mut chunk_count) = (blake3::Hasher::new(), Vec::new(), 0);
        while let Some(piece) = download.next().await {
            buffer.extend_from_slice(&piece?);
            while buffer.len() > CHUNK_BYTES + CheckpointSignature::BYTES {
                let rest = buffer.split_off(CHUNK_BYTES);
                hasher.update(&buffer);
                self.put(&format!("{prefix}{chunk_count}"), std::mem::replace(&mut buffer, rest)).await?;
                chunk_count += 1;
            }
        }
        let trailer = buffer.split_off(buffer.len().saturating_sub(CheckpointSignature::BYTES));
        let hash = hasher.update(&buffer).finalize();
        let signature =
            CheckpointSignature::try_from_slice(&trailer).ok().filter(|it| it.is_valid(prover, hash.as_bytes()));
        let unsigned =
            || Problem::new(ProblemKind::DoubtfulAnswer, "its checkpoint is incomplete, or is not signed by its key");
        let signature = signature.ok_or_else(unsigned)?;
        self.put(&format!("{prefix}{chunk_count}"), buffer).await?;
        let checkpoint = StoredCheckpoint { batch: signature.batch, stored_at_ms, prover };
        let manifest = CheckpointManifest { chunk_count: chunk_count + 1, signature };
        self.put(&manifest_path(&checkpoint), canonical_bytes(&manifest)).await.map(|()| checkpoint.batch)
    }

    /// Writes a stored checkpoint to `file`, and verifies its prover's signature.
    pub(crate) async fn download_checkpoint(
        &self,
        checkpoint: StoredCheckpoint,
        file: &Path,
    ) -> Result<(), RepositoryFault> {
        let unwritable =
            |fault| Problem::new(ProblemKind::StorageFailed, format!("writing {}: {fault}", file.display()));
        let manifest: CheckpointManifest = self.get_decoded(&manifest_path(&checkpoint)).await?;
        let (mut hasher, mut output) = (blake3::Hasher::new(), std::fs::File::create(file).map_err(unwritable)?);
        for name in chunk_paths(&checkpoint, &manifest) {
            let chunk = self.get(&name).await?;
            hasher.update(&chunk);
            output.write_all(&chunk).map_err(unwritable)?;
        }
        let is_signed = manifest.signature.batch == checkpoint.batch
            && manifest.signature.is_valid(checkpoint.prover, hasher.finalize().as_bytes());
        if is_signed { Ok(()) } else { Err(RepositoryFault::ObjectCorrupt(manifest_path(&checkpoint))) }
    }

    /// Copies each prover's newest checkpoints up to `last_batch` from another repository. Returns the batch of the
    /// oldest.
    pub(crate) async fn copy_checkpoints_from(
        &self,
        source: &Self,
        last_batch: u64,
    ) -> Result<Option<u64>, RepositoryFault> {
        let _storing = self.checkpoint_lock.lock().await;
        let (own, mut counts, mut oldest) = (self.checkpoints().await?, BTreeMap::<Party, usize>::new(), None);
        for checkpoint in source.checkpoints().await?.into_iter().rev().filter(|it| it.batch <= last_batch) {
            let count = counts.entry(checkpoint.prover).or_default();
            if *count >= NEWEST_RETAINED_COUNT {
                continue;
            }
            let copy = async {
                let manifest: CheckpointManifest = source.get_decoded(&manifest_path(&checkpoint)).await?;
                for name in chunk_paths(&checkpoint, &manifest) {
                    self.put(&name, source.get(&name).await?).await?;
                }
                self.put(&manifest_path(&checkpoint), canonical_bytes(&manifest)).await
            };
            if own.contains(&checkpoint) || RepositoryFault::skip_if_corrupt(copy.await)?.is_some() {
                (*count, oldest) = (*count + 1, Some(checkpoint.batch));
            }
        }
        Ok(oldest)
    }

    /// Deletes the checkpoints that no restore needs. Returns the batch of the oldest remaining checkpoint.
    pub(crate) async fn expire_checkpoints(
        &self,
        oldest: &SnapshotName,
        retention: Duration,
    ) -> Result<Option<u64>, RepositoryFault> {
        let checkpoints = self.checkpoints().await?;
        let retained = retained_checkpoints(&checkpoints, oldest, retention);
        self.delete_checkpoints(Vec::from_iter(checkpoints.into_iter().filter(|it| !retained.contains(it)))).await?;
        Ok(retained.first().map(|checkpoint| checkpoint.batch))
    }

    /// Deletes the checkpoints that lack a chunk, and returns whether there were any.
    pub(crate) async fn delete_incomplete_checkpoints(&self) -> Result<bool, RepositoryFault> {
        let (checkpoints, mut incomplete) = (self.checkpoints().await?, Vec::new());
        let chunks = self.checkpoint_chunks().await?;
        for checkpoint in checkpoints {
            let manifest = RepositoryFault::skip_if_corrupt(self.get_decoded(&manifest_path(&checkpoint)).await)?;
            if !manifest.is_some_and(|manifest| chunk_paths(&checkpoint, &manifest).all(|name| chunks.contains(&name)))
            {
                incomplete.push(checkpoint);
            }
        }
        let has_incomplete = !incomplete.is_empty();
        self.delete_checkpoints(incomplete).await.map(|()| has_incomplete)
    }

    /// Deletes the chunks of interrupted downloads. No checkpoint may be being stored.
    async fn delete_orphaned_checkpoint_chunks(&self) -> Result<(), RepositoryFault> {
        let prefixes: Vec<_> =
            self.checkpoints().await?.iter().map(|it| chunk_prefix(it.prover, it.stored_at_ms)).collect();
        let chunks = self.checkpoint_chunks().await?.into_iter();
        self.delete(chunks.filter(|name| prefixes.iter().all(|prefix| !name.starts_with(prefix))).collect()).await
    }

    async fn delete_checkpoints(&self, checkpoints: Vec<StoredCheckpoint>) -> Result<(), RepositoryFault> {
        if checkpoints.is_empty() {
            return Ok(());
        }
        self.delete(checkpoints.iter().map(manifest_path).collect()).await?;
        let prefixes: Vec<_> = checkpoints.iter().map(|it| chunk_prefix(it.prover, it.stored_at_ms)).collect();
        let chunks = self.checkpoint_chunks().await?.into_iter();
        self.delete(chunks.filter(|name| prefixes.iter().any(|prefix| name.starts_with(prefix))).collect()).await
    }

    async fn checkpoint_chunks(&self) -> Result<BTreeSet<String>, RepositoryFault> {
        Ok(self.list(CHECKPOINT_CHUNKS_DIRECTORY).await?.into_iter().map(|chunk| chunk.location.into()).collect())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use ledger::signature::SigningKey;
    use object_store::memory::InMemory;

    use super::*;

    #[test]
    fn few_checkpoints_are_retained_and_one_precedes_every_snapshot() {
        let (active, retired) = (Party::from_bytes([1; 32]), Party::from_bytes([2; 32]));
        let mut stored = vec![StoredCheckpoint { batch: 0, stored_at_ms: 0, prover: retired }];
        for now in 1..=1_000_u64 {
            stored.push(StoredCheckpoint { batch: now, stored_at_ms: now, prover: active });
            let oldest =
                SnapshotName { batch: now.saturating_sub(120).max(1), taken_at_ms: now.saturating_sub(120).max(1) };
            stored = retained_checkpoints(&stored, &oldest, Duration::from_millis(120)).into_iter().collect();
            assert!(
                stored.len() <= 7 && stored[0].batch <= oldest.batch && stored[stored.len() - 1].batch == now,
                "{stored:?}"
            );
            assert!(stored.iter().all(|it| it.prover == active));
        }
    }

    #[tokio::test]
    async fn a_checkpoint_is_stored_and_read_only_with_the_signature_of_its_prover() {
        let repository = Repository::open_in_store(Arc::new(InMemory::new())).await.unwrap();
        let (key, other) = (SigningKey::from_seed([1; 32]), SigningKey::from_seed([2; 32]).party());
        let content = vec![7; CHUNK_BYTES + 100];
        let signed =
            [content.clone(), canonical_bytes(&CheckpointSignature::new(&key, 9, blake3::hash(&content).as_bytes()))]
                .concat();
        let download = |bytes: &[u8]| {
            futures::stream::iter(Vec::from_iter(bytes.chunks(70_001).map(|it| Ok(it.to_vec().into())))).boxed()
        };
        assert!(repository.store_checkpoint(other, 1, download(&signed)).await.is_err());
        assert!(repository.store_checkpoint(key.party(), 2, download(&signed[1..])).await.is_err());
        assert_eq!(repository.store_checkpoint(key.party(), 3, download(&signed)).await.unwrap(), 9);
        assert_eq!(repository.checkpoint_chunks().await.unwrap().len(), 2);

        let (file, stored) = (tempfile::NamedTempFile::new().unwrap(), repository.checkpoints().await.unwrap()[0]);
        repository.download_checkpoint(stored, file.path()).await.unwrap();
        assert!(std::fs::read(file.path()).unwrap() == content);
        // Whoever can write to the repository can replace a chunk, but cannot sign the result.
        let chunk = format!("{}1", chunk_prefix(key.party(), 3));
        repository.put(&chunk, vec![8; 100]).await.unwrap();
        assert!(repository.download_checkpoint(stored, file.path()).await.is_err());
        repository.delete(vec![chunk]).await.unwrap();
        assert!(repository.delete_incomplete_checkpoints().await.unwrap());
        assert_eq!(repository.checkpoints().await.unwrap(), []);
    }
}

//! Serves backups by streaming a durable snapshot of the ledger at the client's pace.
//!
//! Any member can serve a backup. It affects transaction processing no more than a snapshot does, because the files are
//! read in the background. The snapshot stays on disk until the client has received it or has disconnected.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use ledger::identifier::canonical_bytes;
use proto::wire::backup_part::Part;
use proto::{Problem, ProblemKind, wire};
use seams::offload;
use storage::SnapshotSource;
use tokio::sync::mpsc;

use super::status::role_name;
use super::streams::{send_stream_item, stream_until_disconnected};
use super::{Api, faults};

/// The size of the chunks in which a snapshot file is read and sent, in bytes. Together with the stream's buffer limit,
/// it bounds a backup's memory use.
const FILE_CHUNK_BYTES: usize = 1024 * 1024;
/// The maximum number of backup stream messages that are buffered for a slow client.
const BUFFERED_MESSAGES_MAX: usize = 1;

type BackupPartSender = mpsc::Sender<Result<wire::BackupPart, Problem>>;

impl Api {
    /// Streams the parts of a backup until it completes or fails, or the receiver is dropped. Files whose hash is in
    /// `known_hashes` are listed but not sent.
    ///
    /// # Errors
    /// Fails if the node does not belong to a cluster yet, or is already sending a backup.
    pub fn stream_backup(
        &self,
        known_hashes: BTreeSet<Bytes>,
    ) -> Result<mpsc::Receiver<Result<wire::BackupPart, Problem>>, Problem> {
        self.require_initialized()?;
        let permits = Arc::clone(&self.0.backup_permits);
        let permit = permits
            .try_acquire_owned()
            .map_err(|_taken| Problem::new(ProblemKind::Overloaded, "this node is already sending a backup"))?;
        let (sender, parts) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let api = self.clone();
        self.spawn(async move {
            stream_until_disconnected(
                sender,
                move |sender| async move { api.send_backup(&sender, &known_hashes).await },
            )
            .await;
            drop(permit);
        });
        Ok(parts)
    }

    async fn send_backup(&self, parts: &BackupPartSender, known_hashes: &BTreeSet<Bytes>) -> Result<(), Problem> {
        let replica = self.replica()?;
        let shutdown_problem = |reason| Problem::new(ProblemKind::ShuttingDown, reason);
        let (snapshot, head) = replica.snapshot().await.map_err(shutdown_problem)?.map_err(faults::from_state_fault)?;
        let begin = wire::BackupBegin {
            cluster: self.info().cluster_name.clone(),
            node: self.info().node,
            role: role_name(replica.sequencer().status().role).to_owned(),
            head: canonical_bytes(&head).into(),
            manifest: snapshot.manifest().encode().into(),
            incarnation: self.incarnation_bytes(),
        };
        send_stream_item(parts, wire::BackupPart { part: Some(Part::Begin(begin)) }).await?;
        for (file, entry) in (0..).zip(snapshot.manifest().files()) {
            if known_hashes.contains(entry.hash().as_bytes().as_slice()) {
                continue;
            }
            let mut offset = 0;
            loop {
                let bytes = self.read_file_chunk(&snapshot, entry.name(), offset).await?;
                let length = u64::try_from(bytes.len()).expect("a piece is shorter than 2^64 bytes");
                let piece = wire::BackupPiece { file, offset, bytes };
                send_stream_item(parts, wire::BackupPart { part: Some(Part::Piece(piece)) }).await?;
                offset += length;
                if offset >= entry.length() || length == 0 {
                    break;
                }
            }
        }
        Ok(())
    }

    async fn read_file_chunk(
        &self,
        snapshot: &Arc<dyn SnapshotSource>,
        name: &str,
        offset: u64,
    ) -> Result<Bytes, Problem> {
        let (snapshot, name) = (Arc::clone(snapshot), name.to_owned());
        let read = offload(self.replica()?.compute(), move || snapshot.read(&name, offset, FILE_CHUNK_BYTES)).await;
        read.map_err(|fault| Problem::new(ProblemKind::StorageFailed, fault.to_string()))
    }
}

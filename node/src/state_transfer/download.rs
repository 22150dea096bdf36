//! Downloads a trusted ledger state from the peers, and verifies each chunk against the hashes that they signed.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use ledger::Hash;
use seams::priority::Priority;
use seams::saturating;
use seams::{Address, offload};
use sequencer::{AppliedPosition, NodeId, TransferWindow};
use state::{ChunkLengthAndHash, ExportChunkList, LedgerState, StateFault, StateImport, StatePart, hash_state_part};
use tokio::time::{Instant, sleep};

use super::fetch::{REPORT_INTERVAL, RETRY_PAUSE_MAX};
use super::messages::{CHUNK_PIECE_BYTES_MAX, StateRequest, StateResponse, TRANSFER_TIMEOUT};
use super::{DownloadableState, StateFetcher};

/// The number of times that a chunk is requested from each source before the whole download is abandoned.
const CHUNK_ATTEMPTS_MAX: usize = 10;
/// An upper bound on the size of a chunk, which holds up to 2 MiB plus one batch.
const CHUNK_BYTES_MAX: u64 = 1 << 30;

/// The reason why downloading the ledger state failed.
#[derive(Debug)]
pub(crate) enum FetchFault {
    /// The sources did not send a usable state. Another attempt may succeed.
    Unavailable(String),
    /// This node's own disk has failed.
    Disk(StateFault),
}

impl From<StateFault> for FetchFault {
    fn from(fault: StateFault) -> Self {
        if matches!(fault, StateFault::Storage(_)) { Self::Disk(fault) } else { Self::Unavailable(fault.to_string()) }
    }
}

impl StateFetcher {
    /// Downloads the ledger state into new tables, leaving the current tables of `state` unchanged. Returns the new
    /// tables, ready to install, and their applied position.
    pub(crate) async fn download(
        &self,
        located: &DownloadableState,
        state: &Arc<LedgerState>,
    ) -> Result<(AppliedPosition, StateImport), FetchFault> {
        let (index, target) = (located.log_index, Arc::clone(state));
        let import = offload(&*self.compute, move || target.begin_import()).await?;
        let (import, target) = (self.download_parts(located, import).await?, Arc::clone(state));
        let (position, import) =
            offload(&*self.compute, move || target.complete_import(&import).map(|position| (position, import))).await?;
        let position = AppliedPosition::decode(&position).filter(|position| position.last_entry.index == index);
        let mismatch =
            || FetchFault::Unavailable(format!("the received state does not correspond to log entry {index}"));
        Ok((position.ok_or_else(mismatch)?, import))
    }

    async fn download_parts(
        &self,
        remote_state: &DownloadableState,
        mut import: StateImport,
    ) -> Result<StateImport, FetchFault> {
        let (index, mut report_due) = (remote_state.log_index, Instant::now() + Duration::from_secs(2));
        for part in StatePart::ALL {
            let Some((hash, nodes)) = remote_state.plan.get(&part) else {
                tracing::warn!(
                    ?part,
                    "an index differs between members, which can happen after an upgrade; rebuilding it from the \
                     history"
                );
                continue;
            };
            let mut sources: Vec<_> =
                nodes.iter().filter_map(|node| Some((*node, remote_state.addresses.get(node)?.clone()))).collect();
            let withheld = || {
                let reason =
                    format!("nodes {nodes:?} co-signed the state at log entry {index}, but are not sending it");
                FetchFault::Unavailable(reason)
            };
            let chunks = self.fetch_chunk_list(&mut sources, index, part, *hash).await.ok_or_else(withheld)?;
            let (mut window, mut requests) =
                (TransferWindow::new(CHUNK_PIECE_BYTES_MAX, TRANSFER_TIMEOUT), FuturesOrdered::new());
            for (done, (number, entry)) in (0..).zip(&chunks).enumerate() {
                for (number, entry) in (0..).zip(&chunks).skip(done + requests.len()) {
                    let Some(source) = sources.first().filter(|_| window.has_room()).cloned() else { break };
                    window.record_sent(usize::try_from(entry.length.min(CHUNK_BYTES_MAX)).unwrap_or_default());
                    let began = Instant::now();
                    requests.push_back(async move {
                        Some((self.fetch_chunk(&source, (index, part, number), entry).await?, began.elapsed()))
                    });
                }
                let chunk = if let Some((chunk, latency)) = requests.next().await.flatten() {
                    window.record_response(chunk.len(), latency);
                    chunk
                } else {
                    (window, requests) =
                        (TransferWindow::new(CHUNK_PIECE_BYTES_MAX, TRANSFER_TIMEOUT), FuturesOrdered::new());
                    self.retry_chunk(&mut sources, (index, part, number), entry).await.ok_or_else(withheld)?
                };
                import = offload(&*self.compute, move || {
                    Priority::Background.run(|| import.add_chunk(part, &chunk)).map(|()| import)
                })
                .await?;
                if Instant::now() >= report_due {
                    report_due = Instant::now() + REPORT_INTERVAL;
                    tracing::info!(?part, "fetching the state: {number} of {} chunks", chunks.len());
                    *self.status_message.lock() = Some(format!("fetched {number} of {} chunks so far", chunks.len()));
                }
            }
        }
        Ok(import)
    }

    /// Fetches and verifies the list of chunks for one section of the exported state. The source that responds first is
    /// assumed to be the nearest, and is moved to the front of `sources`.
    async fn fetch_chunk_list(
        &self,
        sources: &mut [(NodeId, Address)],
        index: u64,
        part: StatePart,
        hash: Hash,
    ) -> Option<ExportChunkList> {
        for _ in 0..CHUNK_ATTEMPTS_MAX {
            let mut responses = FuturesUnordered::new();
            for (position, (node, address)) in sources.iter().cloned().enumerate() {
                responses.push(async move {
                    (
                        position,
                        self.send_request(node, &address, StateRequest::GetChunkList { export_log_index: index, part })
                            .await,
                    )
                });
            }
            while let Some((position, response)) = responses.next().await {
                if let Some(StateResponse::ChunkList(chunks)) = response
                    && hash_state_part(part, &chunks) == hash
                {
                    sources.rotate_left(position);
                    return Some(chunks);
                }
            }
            sleep(RETRY_PAUSE_MAX).await;
        }
        None
    }

    /// Requests a chunk from each source in turn after a failure. The source that succeeds is moved to the front of
    /// `sources`.
    async fn retry_chunk(
        &self,
        sources: &mut [(NodeId, Address)],
        name: (u64, StatePart, u64),
        entry: &ChunkLengthAndHash,
    ) -> Option<Vec<u8>> {
        for _ in 0..CHUNK_ATTEMPTS_MAX {
            for _ in 0..sources.len() {
                sources.rotate_left(1);
                if let Some(chunk) = self.fetch_chunk(sources.first()?, name, entry).await {
                    return Some(chunk);
                }
            }
            sleep(RETRY_PAUSE_MAX).await;
        }
        None
    }

    async fn fetch_chunk(
        &self,
        (node, address): &(NodeId, Address),
        (index, part, number): (u64, StatePart, u64),
        entry: &ChunkLengthAndHash,
    ) -> Option<Vec<u8>> {
        let (length, mut chunk) = (|bytes: &[u8]| saturating::to_u64(bytes.len()), Vec::new());
        while length(&chunk) < entry.length.min(CHUNK_BYTES_MAX) {
            match self
                .send_request(
                    *node,
                    address,
                    StateRequest::GetChunk {
                        export_log_index: index,
                        part,
                        chunk_index: number,
                        offset: length(&chunk),
                    },
                )
                .await
            {
                Some(StateResponse::ChunkPiece(piece)) if !piece.is_empty() => chunk.extend(piece),
                Some(_) | None => return None,
            }
        }
        let (found, chunk) = offload(&*self.compute, move || (ChunkLengthAndHash::from_chunk(&chunk), chunk)).await;
        (found == *entry && entry.length <= CHUNK_BYTES_MAX).then_some(chunk)
    }
}

//! Downloads the rows of a located state, and verifies each chunk against the hashes that its sources have signed.

use std::sync::Arc;
use std::time::Duration;

use ledger::Hash;
use seams::{Address, offload};
use sequencer::{Applied, NodeId};
use state::{ChunkEntry, ChunkList, LedgerState, StateFault, StateImport, StatePart, part_hash};
use tokio::time::{Instant, sleep};

use super::fetch::{PAUSE_MAX, REPORT_INTERVAL};
use super::messages::{VouchAnswer, VouchRequest};
use super::{Fetcher, LocatedState, lock};

/// How often each source is asked for a chunk before all that was fetched is given up.
const CHUNK_ROUNDS: usize = 10;
/// Longer than any chunk: 2 MiB, and one more batch.
const CHUNK_BYTES_MAX: u64 = 1 << 30;

/// Why a state was not downloaded.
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

impl Fetcher {
    /// Builds new tables beside those of `state`. Returns their position and the tables, ready to be installed.
    pub(crate) async fn download(
        &self,
        located: &LocatedState,
        state: &Arc<LedgerState>,
    ) -> Result<(Applied, StateImport), FetchFault> {
        let (index, target) = (located.index, Arc::clone(state));
        let import = offload(&*self.compute, move || target.begin_import()).await?;
        let (import, target) = (self.add_parts(located, import).await?, Arc::clone(state));
        let (position, import) =
            offload(&*self.compute, move || target.complete_import(&import).map(|position| (position, import))).await?;
        let position = Applied::decode(&position).filter(|position| position.last.index == index);
        let other = || FetchFault::Unavailable(format!("the state that was sent is not that of log entry {index}"));
        Ok((position.ok_or_else(other)?, import))
    }

    async fn add_parts(&self, located: &LocatedState, mut import: StateImport) -> Result<StateImport, FetchFault> {
        let (index, mut report_due) = (located.index, Instant::now() + Duration::from_secs(2));
        for part in StatePart::ALL {
            let Some((hash, nodes)) = located.plan.get(&part) else {
                tracing::warn!(
                    ?part,
                    "the members differ in an index, as after older programs: it is rebuilt from the history"
                );
                continue;
            };
            let mut sources: Vec<_> =
                nodes.iter().filter_map(|node| Some((*node, located.addresses.get(node)?.clone()))).collect();
            let withheld = || {
                let why =
                    format!("nodes {nodes:?} do not send the state of log entry {index} that they have vouched for");
                FetchFault::Unavailable(why)
            };
            let chunks = self.chunk_list(&sources, index, part, *hash).await.ok_or_else(withheld)?;
            for (number, entry) in (0..).zip(&chunks) {
                let chunk = self.chunk(&mut sources, (index, part, number), entry).await.ok_or_else(withheld)?;
                import = offload(&*self.compute, move || import.add(part, &chunk).map(|()| import)).await?;
                if Instant::now() >= report_due {
                    report_due = Instant::now() + REPORT_INTERVAL;
                    tracing::info!(?part, "fetching the state: {number} of {} chunks", chunks.len());
                    *lock(&self.activity) =
                        Some(format!("it is fetching one, and has {number} of {} chunks", chunks.len()));
                }
            }
        }
        Ok(import)
    }

    async fn chunk_list(
        &self,
        sources: &[(NodeId, Address)],
        index: u64,
        part: StatePart,
        hash: Hash,
    ) -> Option<ChunkList> {
        for _ in 0..CHUNK_ROUNDS {
            for (node, at) in sources {
                if let Some(VouchAnswer::Chunks(chunks)) =
                    self.ask(*node, at, VouchRequest::Chunks { index, part }).await
                    && part_hash(part, &chunks) == hash
                {
                    return Some(chunks);
                }
            }
            sleep(PAUSE_MAX).await;
        }
        None
    }

    /// A source that fails becomes the last one.
    async fn chunk(
        &self,
        sources: &mut [(NodeId, Address)],
        name: (u64, StatePart, u64),
        entry: &ChunkEntry,
    ) -> Option<Vec<u8>> {
        let (index, part, number) = name;
        let length = |bytes: &[u8]| u64::try_from(bytes.len()).unwrap_or(u64::MAX);
        for _ in 0..CHUNK_ROUNDS {
            for _ in 0..sources.len() {
                let ((node, at), mut chunk) = (sources.first()?, Vec::new());
                while length(&chunk) < entry.length.min(CHUNK_BYTES_MAX) {
                    match self.ask(*node, at, VouchRequest::Chunk { index, part, number, offset: length(&chunk) }).await
                    {
                        Some(VouchAnswer::Piece(piece)) if !piece.is_empty() => chunk.extend(piece),
                        Some(_) | None => break,
                    }
                }
                let (found, chunk) = offload(&*self.compute, move || (ChunkEntry::of(&chunk), chunk)).await;
                if found == *entry {
                    return Some(chunk);
                }
                sources.rotate_left(1);
            }
            sleep(PAUSE_MAX).await;
        }
        None
    }
}

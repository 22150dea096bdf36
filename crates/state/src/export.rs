//! Exports the state as chunks of rows, which are byte for byte the same on every honest replica.
//!
//! A chunk is the Borsh encoding of a table's name and of consecutive rows, in key order. The state is divided into
//! sections ([`StatePart`]), and each section's hash covers the lengths and hashes of its chunks. This format must stay
//! stable: governors sign the hash of [`StatePart::Ledger`], and nodes compare the hashes of all sections.

use std::collections::BTreeMap;
use std::sync::OnceLock;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::check::LedgerIdentity;
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::{Hash, Head, Limits, TermsId};
use seams::saturating;
use seams::sync::Mutex;
use storage::{DetachedTables, Table};

use super::retained_references::{FIRST_RETAINED_BATCH_KEY, RetainedReferences};
use super::{AttestationState, CoreMetadata, StateFault, StatePart, assets, codec, parts, prune, tables};

/// The target size of an exported chunk: rows are added until their keys and values reach this size. The value is part
/// of the export format and must not change.
const EXPORT_CHUNK_BYTES: usize = 2 << 20;
/// The maximum number of bytes to scan when serving an exported chunk. A chunk that needs a longer scan is cached, so
/// that every chunk can be served quickly.
const SCANNED_BYTES_PER_CHUNK_MAX: usize = 16 * EXPORT_CHUNK_BYTES;

/// The hash of each section of the exported state, such as the ledger data or the cluster membership.
pub type StateHashes = BTreeMap<StatePart, Hash>;
/// The lengths and hashes of the chunks in one section of the exported state, in order.
pub type ExportChunkList = Vec<ChunkLengthAndHash>;

/// The length and hash that identify a chunk of exported state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ChunkLengthAndHash {
    /// The chunk's length in bytes.
    pub length: u64,
    hash: Hash,
}

impl ChunkLengthAndHash {
    /// Computes the length and hash of an encoded chunk.
    #[must_use]
    pub fn from_chunk(chunk: &[u8]) -> Self {
        let hash = Hash::from_bytes(tagged_hash(b"seriatim chunk 1", &[chunk]));
        Self { length: saturating::to_u64(chunk.len()), hash }
    }
}

/// Computes the hash of one section of the exported state from the lengths and hashes of its chunks.
#[must_use]
pub fn hash_state_part(part: StatePart, chunks: &[ChunkLengthAndHash]) -> Hash {
    Hash::from_bytes(tagged_hash(b"seriatim state 1", &[&canonical_bytes(&(part, chunks))]))
}

#[derive(BorshSerialize, BorshDeserialize)]
pub(super) struct RowChunk {
    pub(super) table: String,
    pub(super) rows: Vec<(Vec<u8>, Vec<u8>)>,
}

/// An export of the state at one log position. The export is hashed in short steps, after which its chunks can be read.
#[derive(Debug)]
pub struct StateExport {
    tables: Box<dyn DetachedTables>,
    core_metadata: CoreMetadata,
    limits: Limits,
    progress: Mutex<ExportProgress>,
    chunks: OnceLock<Vec<(ChunkStart, ChunkLengthAndHash)>>,
}

#[derive(Debug, Clone)]
struct ChunkStart {
    part: StatePart,
    table: Table,
    key: Vec<u8>,
}

#[derive(Debug, Default)]
struct ExportProgress {
    /// Whether the rows have been rewritten into the canonical form that is identical on every replica.
    has_canonical_rows: bool,
    /// A stack of the tables that remain to be hashed, each with the key at which its next chunk starts.
    pending_chunks: Vec<ChunkStart>,
    hashed_chunks: Vec<(ChunkStart, ChunkLengthAndHash)>,
}

struct ScannedChunk {
    bytes: Vec<u8>,
    next_chunk_key: Option<Vec<u8>>,
    scanned_bytes: usize,
}

impl StateExport {
    pub(super) fn open(
        tables: Box<dyn DetachedTables>,
        identity: &LedgerIdentity,
        limits: Limits,
    ) -> Result<Self, StateFault> {
        let core = tables::read_core_metadata_with(&|key| parts::get_row(&*tables, Table::Meta, key), identity)?;
        let starts = StatePart::ALL.into_iter().flat_map(|part| part.tables().iter().map(move |table| (part, *table)));
        // Export the tables of old batches for provers only if the protocol version retains such batches. Even an empty
        // table produces a chunk, which would change the state hashes of earlier protocol versions.
        let evidence_tables =
            core.evidence_retention.iter().flat_map(|_| prune::EVIDENCE_TABLES).map(|table| (StatePart::Proofs, table));
        let pending = starts.chain(evidence_tables).rev().map(|(part, table)| {
            let first_retained_batch = if part.has_prover_evidence_in_table(table) {
                core.evidence_pruning_boundary()
            } else {
                core.retained_history.beginning().into()
            };
            ChunkStart { part, table, key: parts::first_retained_key(first_retained_batch, table) }
        });
        let progress = Mutex::new(ExportProgress { pending_chunks: pending.collect(), ..ExportProgress::default() });
        Ok(Self { tables, core_metadata: core, limits, progress, chunks: OnceLock::new() })
    }

    /// Returns the position of the last log entry included in the export, as the opaque bytes that were supplied when
    /// the entry was applied.
    pub fn applied_raft_position(&self) -> Option<Bytes> {
        self.core_metadata.applied_raft_position.clone().map(Bytes::from)
    }

    /// Returns the ledger head of the exported state.
    pub const fn head(&self) -> Head {
        *self.core_metadata.commitments.head()
    }

    /// Performs the next step of computing [`Self::hashes`]. Returns the number of bytes hashed in this step.
    pub fn advance_chunk_hashing(&self) -> Result<u64, StateFault> {
        let mut progress = self.progress.lock();
        if !progress.has_canonical_rows {
            progress.has_canonical_rows = self.canonicalise_next_rows()?;
            return Ok(0);
        }
        let Some(start) = progress.pending_chunks.last().cloned() else {
            self.chunks.get_or_init(|| std::mem::take(&mut progress.hashed_chunks));
            return Ok(0);
        };
        let ScannedChunk { bytes, next_chunk_key: next, scanned_bytes } = self.scan_chunk(&start)?;
        if scanned_bytes > SCANNED_BYTES_PER_CHUNK_MAX {
            self.tables
                .write(&|changes| changes.put(Table::Meta, &cached_chunk_key(progress.hashed_chunks.len()), &bytes))?;
        }
        progress.pending_chunks.pop();
        progress.pending_chunks.extend(next.map(|key| ChunkStart { key, ..start }));
        let entry = ChunkLengthAndHash::from_chunk(&bytes);
        progress.hashed_chunks.push((start, entry));
        Ok(entry.length)
    }

    /// Returns the hash of every section of the exported state, or `None` until [`Self::advance_chunk_hashing`] has
    /// finished hashing.
    pub fn hashes(&self) -> Option<StateHashes> {
        StatePart::ALL.into_iter().map(|part| Some((part, hash_state_part(part, &self.chunks(part)?)))).collect()
    }

    /// Returns the chunk list of `part`, or `None` until [`Self::advance_chunk_hashing`] has finished hashing.
    #[must_use]
    pub fn chunks(&self, part: StatePart) -> Option<ExportChunkList> {
        Some(self.chunks.get()?.iter().filter(|(start, _)| start.part == part).map(|(_, entry)| *entry).collect())
    }

    /// Returns the encoded chunk with index `number` in `part`, or `None` if there is no such chunk.
    pub fn chunk(&self, part: StatePart, number: usize) -> Result<Option<Bytes>, StateFault> {
        let all_chunks = self.chunks.get().into_iter().flatten().enumerate();
        let Some((index, (start, _))) = all_chunks.filter(|(_, (start, _))| start.part == part).nth(number) else {
            return Ok(None);
        };
        let cached_chunk = parts::get_row(&*self.tables, Table::Meta, &cached_chunk_key(index))?;
        cached_chunk.map_or_else(|| Ok(self.scan_chunk(start)?.bytes.into()), Ok).map(Some)
    }

    /// Performs one step of rewriting the rows into a canonical form that is identical on every replica. Returns
    /// whether the rewrite is complete.
    ///
    /// Each step copies the payment references of some pruned batches into their own rows. The last step also moves the
    /// log position and the provers' progress into separate rows.
    fn canonicalise_next_rows(&self) -> Result<bool, StateFault> {
        let get = |table, key: &[u8]| parts::get_row(&*self.tables, table, key);
        let claimed_at = |terms: &TermsId| {
            let row = get(Table::Transactions, terms.as_bytes())?;
            Ok(row.and_then(|row| codec::read_transaction_location(&row)).map(|(position, _)| position))
        };
        let (references_start, history_start) =
            (self.core_metadata.reference_retention_start(), self.core_metadata.retained_history.beginning());
        let mut retained_references =
            RetainedReferences::resume_from(get(Table::Meta, FIRST_RETAINED_BATCH_KEY)?.as_deref(), references_start)?;
        let mut bytes = 0;
        while retained_references.first_retained_batch(references_start).batch < history_start.batch
            && bytes < EXPORT_CHUNK_BYTES
        {
            let row =
                get(Table::Batches, &retained_references.first_retained_batch(references_start).batch.to_be_bytes())?;
            let row = row.ok_or(StateFault::UnreadableRow("batches (missing)"))?;
            retained_references.add_batch(
                &tables::read_batch(&row)?,
                self.core_metadata.reference_retention.as_ref(),
                &claimed_at,
                &self.limits,
            )?;
            bytes += row.len();
        }
        let is_last = retained_references.first_retained_batch(references_start).batch >= history_start.batch;
        self.tables.write(&|changes| {
            retained_references.write_to(references_start, changes);
            if is_last {
                let mut row = Vec::new();
                CoreMetadata {
                    applied_raft_position: None,
                    attestation_state: AttestationState::default(),
                    ..self.core_metadata.clone()
                }
                .encode_into(&mut row);
                changes.put(Table::Meta, tables::CORE_METADATA_KEY, &row);
                changes.put(
                    Table::Meta,
                    parts::RAFT_POSITION_ROW_KEY,
                    &canonical_bytes(&self.core_metadata.applied_raft_position),
                );
                changes.put(
                    Table::Meta,
                    parts::ATTESTATION_STATE_ROW_KEY,
                    &canonical_bytes(&self.core_metadata.attestation_state),
                );
            }
        })?;
        Ok(is_last)
    }

    fn scan_chunk(&self, ChunkStart { part, table, key }: &ChunkStart) -> Result<ScannedChunk, StateFault> {
        let page = if matches!(table, Table::Batches | Table::Attestations) { 16 } else { 1_024 };
        let mut chunk = RowChunk { table: table.name().to_owned(), rows: Vec::new() };
        let (mut next, mut bytes, mut scanned_bytes) = (Some(key.clone()), 0, 0);
        let evidence_end = part
            .has_prover_evidence_in_table(*table)
            .then(|| parts::first_retained_key(self.core_metadata.retained_history.beginning().into(), *table));
        while let Some(from) = next.take_if(|_| bytes < EXPORT_CHUNK_BYTES) {
            let rows = self.tables.scan(*table, &[], &from, page)?;
            let mut last_key = None;
            for (key, value) in
                rows.iter().take_while(|(key, _)| evidence_end.as_ref().is_none_or(|end| key[..] < end[..]))
            {
                (last_key, scanned_bytes) = (Some(key), scanned_bytes + key.len() + value.len());
                let is_in_part = evidence_end.is_some() || StatePart::for_row(*table, key) == Some(*part);
                if is_in_part && self.is_exported(*table, key, value)? {
                    bytes += key.len() + value.len();
                    chunk.rows.push((key.to_vec(), value.to_vec()));
                }
                if bytes >= EXPORT_CHUNK_BYTES {
                    break;
                }
            }
            next = last_key.map(|last_key| [last_key.as_ref(), &[0]].concat());
        }
        Ok(ScannedChunk { bytes: canonical_bytes(&chunk), next_chunk_key: next, scanned_bytes })
    }

    fn is_exported(&self, table: Table, key: &[u8], value: &[u8]) -> Result<bool, StateFault> {
        match assets::description_prefix_from_key(key).filter(|_| table == Table::Meta) {
            // Export only an asset's first description, because the presence of later descriptions depends on when the
            // replica flushed.
            Some(asset) => Ok(self.tables.scan(table, asset, &[], 1)?.first().is_some_and(|(first, _)| first == key)),
            None => parts::is_retained(&self.core_metadata, table, key, value),
        }
    }
}

fn cached_chunk_key(index: usize) -> Vec<u8> {
    [parts::EXPORT_CACHE_PREFIX, &index.to_be_bytes()].concat()
}

//! The ledger's state: recent changes in memory, their net effect on disk.
//!
//! [`LedgerState::apply`] takes the entries of the log; outcomes, heads and history are read from the state. Recent
//! changes are held in an overlay, which can be rebuilt from the log. From time to time a flush writes the overlay's
//! *net* changes to the [`KvStore`] in one atomic write, with the commitments and the log position that they reflect.
//! An output that is spent within milliseconds therefore never costs a row among the unspent outputs, and the disk
//! always holds the state of exactly one log position.
//!
//! Invariants: the rows on disk, overlaid by the flushed and then by the current overlay, are the state after the last
//! applied entry. `durable_state` is never ahead of the synced data. The digest equals the sum over all unspent
//! outputs.
//!
//! Deliberately absent: Raft, and the rules of the ledger (see crate `ledger`).

mod archive;
mod assets;
mod balances;
mod attestations;
mod bundles;
mod codec;
mod coverage;
mod evidence;
mod export;
mod first_use;
mod flush;
mod governance;
mod history;
mod holders;
mod restore_hold;
mod import;
mod in_memory;
mod inline;
mod key_filter;
mod unspent;
mod overlay;
mod owners;
mod parts;
mod policies;
mod prepared;
mod proposals;
mod proposed;
mod prune;
mod query;
mod redo;
mod references;
mod registry;
mod retained_references;
mod snapshot_point;
mod spent;
mod tables;
mod verified;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, RwLockReadGuard, RwLockWriteGuard};

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use ledger::apply::{AdmissionFault, BatchEffects, MemberResult, PolicyRefusal};
use ledger::batch::BatchFault;
use ledger::check::LedgerIdentity;
use ledger::commitments::Commitments;
use ledger::controls::HolderIndex;
use ledger::entry::{Configuration, ConfigurationChange, LogEntry, LogPayload};
use ledger::governance::RestorePoint;
use ledger::history::{KeptHistory, Mark};
use ledger::identifier::append_canonical_bytes;
use ledger::parallel::Parallel;
use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceMemory;
use ledger::view::ViewFault;
use ledger::{BundleDigest, Head, Limits, LogTime};
use seams::meters::{Distribution, Durations};
use seams::sync::{Mutex, RwLock};
use storage::{KvStore, Manifest, SnapshotSink, SnapshotSource, StorageFault, Table};

pub use archive::open_archive;
pub use assets::AssetDescriptionStatus;
use attestations::AttestationState;
pub use attestations::{
    ATTESTATION_BYTES_MAX, ATTESTATIONS_PER_PAGE_MAX as ATTESTATIONS_MAX, Alarm, AttestationRefusal, ProofProgress,
    ProverProgress,
};
pub use balances::BalanceScan;
pub use coverage::{ArchiveClaim, ArchiveConfirmation};
use coverage::{CoverageRow, CoverageSettings};
use evidence::EvidenceRetention;
pub use evidence::ProofGap;
pub use export::{ChunkLengthAndHash, ExportChunkList, StateExport, StateHashes, hash_state_part};
pub use governance::CHANGES_PER_PAGE_MAX as SIGNED_CHANGES_MAX;
use governance::{ChangeSource, Governance};
pub use history::{HoldingsCursor, HoldingsPage, LogConsistencyProof};
pub use holders::HOLDERS_LAG_TRANSACTIONS_MAX;
pub use import::StateImport;
pub use key_filter::FILTER_BYTES_DEFAULT;
use key_filter::KeyBloomFilter;
pub use ledger::batch::{BatchRecord, BatchUpdate};
use overlay::Overlay;
pub use parts::StatePart;
use policies::PolicyIndex;
pub use policies::{PolicySummary, PolicySummaryAtBatch};
pub use prepared::PreparedBundle;
pub use proposals::{OpenProposal, OpenProposals, PROPOSALS_PER_PAGE_MAX as PROPOSALS_MAX};
pub use registry::{
    DiskRecord, DiskRegistry, DiskRegistryUpdate, DiskStartupHistory, Incarnation, NodeStart, StaleDisk,
};
pub use restore_hold::{RestoreHold, RestoreHoldUpdate};
use snapshot_point::FrozenChanges;
pub use snapshot_point::SNAPSHOT_POINT_ENTRY;
use verified::VerifiedCertificates;

/// The limits on unflushed changes. Reaching any one of them triggers a flush.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FlushThresholds {
    /// The number of changed rows that triggers a flush.
    pub row_count: usize,
    /// The total size of unflushed batches that triggers a flush, in bytes. These batches stay in memory for readers of
    /// recent history.
    pub bytes: usize,
    /// The number of unflushed log entries that triggers a flush. A restarted replica has to apply these entries again.
    pub log_entry_count: usize,
}

impl Default for FlushThresholds {
    /// Returns thresholds that use about 100 MiB of memory. They are high enough that short-lived outputs are spent
    /// before a flush, and low enough that a restart reapplies the unflushed entries in about a second. Scaling them by
    /// 0.25, 2 or 4 raised the 95th percentile latency.
    fn default() -> Self {
        Self { row_count: 200_000, bytes: 64 * 1024 * 1024, log_entry_count: 3_000 }
    }
}

/// Why the state cannot be read or written. A fault while applying an entry stops the replica.
#[derive(Debug, thiserror::Error)]
pub enum StateFault {
    /// The store failed.
    #[error(transparent)]
    Storage(#[from] StorageFault),
    /// A stored row cannot be decoded, because it is corrupt or was written by another software version.
    #[error(
        "the ledger's row {0} cannot be read. Restore this node from a snapshot, or start the version that wrote it"
    )]
    UnreadableRow(&'static str),
    /// A log entry cannot be decoded.
    #[error(
        "log entry {log_entry_index} cannot be read: {source}. All nodes must run a version that supports its format"
    )]
    UnreadableEntry {
        /// The entry's index in the log.
        log_entry_index: u64,
        /// The error of the decoder.
        source: std::io::Error,
    },
    /// A look-up failed while a batch was applied.
    #[error(transparent)]
    LookupFailed(#[from] ViewFault),
    /// A proof was requested for a log size that does not exist.
    #[error("the log never had this size")]
    LogSizeOutOfRange,
    /// The requested item is older than the retained history.
    #[error("the retained history begins with batch {earliest_batch}")]
    Pruned {
        /// The first retained batch.
        earliest_batch: u64,
    },
    /// The unspent outputs on disk differ from those that the head commits to.
    #[error(
        "the {found_count} unspent outputs on disk do not add up to the head of batch {batch}, which commits to {expected_count}. \
         This replica cannot be trusted: keep the node stopped, set its data directory aside, and add it to the \
         cluster as a new node under a new node id"
    )]
    UnspentSetMismatch {
        /// The batch number of the head that the outputs were checked against.
        batch: u64,
        /// The number of unspent outputs found on disk.
        found_count: u64,
        /// The expected number of unspent outputs.
        expected_count: u64,
    },
    /// A row of the signing policies is missing or altered.
    #[error(
        "the stored signing policies are corrupt: {0}. A node repairs them from a peer when it starts. If this \
         is a backup, use another one"
    )]
    PoliciesCorrupt(&'static str),
    /// The ledger's protocol version is newer than this binary supports.
    #[error(
        "the ledger uses protocol version {active_version}, but this binary supports versions up to {newest_supported}: start a newer \
         binary"
    )]
    UnsupportedProtocol {
        /// The active version.
        active_version: Protocol,
        /// The newest version that this binary supports.
        newest_supported: Protocol,
    },
    /// Replaying a recorded batch produced a result that differs from its record.
    #[error("the record of batch {batch} is inconsistent with the preceding ledger state")]
    ReplayMismatch {
        /// The batch number stated in the record.
        batch: u64,
    },
    /// The snapshot belongs to another ledger.
    #[error("the snapshot belongs to another ledger")]
    SnapshotFromOtherLedger,
    /// The state received from another node is invalid, and cannot replace this node's state.
    #[error("the received state was refused: {0}")]
    ImportRefused(&'static str),
    /// An internal signal that a query must be retried after a disk read outside the state lock. No public method
    /// returns it.
    #[error("a query was not resumed after a read. This is a bug: please report it")]
    RetryAfterDiskRead,
}

impl StateFault {
    /// Whether the tables are corrupt, so that a repair would help.
    pub fn is_corruption(&self) -> bool {
        if let Self::LookupFailed(ViewFault(source)) = self {
            return source.downcast_ref().is_some_and(Self::is_corruption);
        }
        matches!(self, Self::PoliciesCorrupt(_)) || matches!(self, Self::Storage(fault) if fault.is_corruption())
    }
}

impl From<BatchFault> for StateFault {
    fn from(BatchFault(part): BatchFault) -> Self {
        Self::UnreadableRow(part)
    }
}

/// The result of applying one log entry.
#[derive(Debug, Clone)]
pub struct AppliedEntry {
    /// The digest of the bundle in the entry, if there was one.
    pub bundle_digest: Option<BundleDigest>,
    /// The effect of the entry.
    pub result: EntryResult,
    /// The head after the entry.
    pub head: Head,
}

/// The effect of one log entry.
#[derive(Debug, Clone)]
pub enum EntryResult {
    /// A bundle was applied. `batch` is `None` if none of its transactions was sequenced.
    BundleApplied {
        /// The result of each transaction in the bundle.
        transaction_results: Vec<MemberResult>,
        /// The resulting batch.
        batch: Option<Arc<BatchRecord>>,
        /// The reason for each transaction that a signing policy refused, by the transaction's index in the bundle.
        policy_refusals: BTreeMap<usize, PolicyRefusal>,
    },
    /// The bundle failed the admission checks, such as the check of its validator certificates, and had no effect.
    BundleNotAdmitted(AdmissionFault),
    /// A configuration change was processed.
    ConfigurationProcessed {
        /// False if the change had no effect.
        has_configuration_changed: bool,
    },
    /// An attestation was either stored, possibly raising an alarm, or refused.
    AttestationProcessed(Result<Option<Alarm>, AttestationRefusal>),
    /// The entry updated the registry, which records the cluster's unique id and the state of its members' disks.
    RegistryUpdated,
    /// The entry has no result to report. This applies to an empty entry, a [`SNAPSHOT_POINT_ENTRY`], a
    /// [`RestoreHoldUpdate`], an [`ArchiveConfirmation`], and a bundle sequenced while a restore awaits the governors'
    /// approval.
    NothingToReport,
}

/// The replicated state of one ledger on one node.
#[derive(Debug)]
pub struct LedgerState {
    kv: Arc<dyn KvStore>,
    identity: LedgerIdentity,
    limits: Limits,
    in_memory_state: RwLock<MemoryState>,
    /// The lock that is held while an entry's effects are computed. Writers acquire it before `in_memory_state`,
    /// because a writer waiting on `in_memory_state` itself would block new readers.
    effect_computation_lock: Mutex<()>,
    /// The lock that ensures that only one flush runs at a time.
    flush_lock: Mutex<()>,
    /// Number of callers waiting for the flush lock. While there are any, flushes do not pause.
    flush_waiter_count: AtomicUsize,
    durable_state: Mutex<DurableState>,
    bloom_filter_bytes_max: usize,
    flush_thresholds: FlushThresholds,
    newest_supported_protocol: Protocol,
    flush_durations: Durations,
    verified_certificates: VerifiedCertificates,
    precomputed_entry: Mutex<Option<inline::PrecomputedEntry>>,
    /// State exports that are available to other nodes, oldest first.
    retained_exports: Mutex<VecDeque<Arc<StateExport>>>,
}

/// Metrics on the size of the overlay (the unflushed changes in memory) and on the duration of flushes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverlayMetrics {
    /// Approximate number of rows changed since the last flush began.
    pub row_count: usize,
    /// Total size of the batches applied since the last flush began.
    pub bytes: usize,
    /// The memory used by unflushed changes, as a percentage of the threshold that triggers a flush.
    pub percent_of_flush_threshold: usize,
    /// Duration of each flush, including the sync.
    pub flush_durations: Distribution,
}

/// The log position and head of the state that is synced to disk, which survives a crash without replaying the log.
#[derive(Debug)]
struct DurableState {
    applied_raft_position: Option<Bytes>,
    head: Head,
}

impl DurableState {
    fn from_core(core: &CoreMetadata) -> Self {
        Self {
            applied_raft_position: core.applied_raft_position.clone().map(Bytes::from),
            head: *core.commitments.head(),
        }
    }
}

/// The part of the state that is held in memory.
#[derive(Debug)]
struct MemoryState {
    core_metadata: CoreMetadata,
    /// Changes since the last flush began.
    current_overlay: Overlay,
    /// Unflushed changes that were set aside for a state export. They are older than the changes in `current_overlay`.
    /// The next flush writes only these changes and then exports the state.
    frozen_changes: Option<FrozenChanges>,
    /// Changes that the last flush wrote, or is writing. They stay in memory until the next flush begins: the newest
    /// rows are read most often, and would otherwise be read from disk.
    flushed_overlay: Option<FlushedOverlay>,
    /// A Bloom filter of the ids in the store's `Transactions` table.
    transactions_bloom_filter: Arc<KeyBloomFilter>,
    policy_index: PolicyIndex,
    holders: HolderIndex,
    /// A version token for the in-memory layers of changes, used to detect stale cached reads. It is compared by
    /// pointer, and replaced whenever a layer is dropped from memory.
    overlay_version: Arc<()>,
}

impl MemoryState {
    /// Builds the in-memory state, with no unflushed changes, from a store and its ledger metadata `core`.
    fn load(kv: &dyn KvStore, core: CoreMetadata) -> Result<Self, StateFault> {
        let stored_ids = Arc::new(KeyBloomFilter::open(kv)?);
        let policy_index =
            policies::load_policy_index(&|prefix, from, limit| kv.scan(Table::Meta, prefix, from, limit), &core)?;
        Ok(Self {
            holders: holders::load_index(kv, &policy_index.controlled_issuers)?,
            policy_index,
            current_overlay: Overlay::new(&core.retained_history),
            core_metadata: core,
            frozen_changes: None,
            flushed_overlay: None,
            transactions_bloom_filter: stored_ids,
            overlay_version: Arc::default(),
        })
    }

    /// Records the log position of a newly applied entry, and increments the number of unflushed entries.
    fn advance_raft_position(&mut self, position: &Bytes) {
        self.core_metadata.applied_raft_position = Some(position.to_vec());
        self.current_overlay.applied_log_entry_count += 1;
    }
}

#[derive(Debug)]
struct FlushedOverlay {
    changes: Arc<Overlay>,
    /// Whether all changes are in the store.
    is_fully_written: bool,
    /// The read error that prevented the changes from being written. It is recorded here because the store records only
    /// failed writes.
    read_fault: Option<StorageFault>,
}

/// The ledger-wide metadata that every flush writes along with the changed rows.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
struct CoreMetadata {
    commitments: Commitments,
    configuration: Configuration,
    unspent_count: u64,
    retained_history: KeptHistory,
    attestation_state: AttestationState,
    /// The Raft log position of the last applied entry, as opaque bytes supplied by the caller.
    applied_raft_position: Option<Vec<u8>>,
    /// The cluster's unique id (its incarnation) and the records of its members' disks. They are stored in a separate
    /// row, so that older binaries can still decode the main metadata row and report the protocol version that they
    /// need.
    #[borsh(skip)]
    disk_registry: Option<DiskRegistry>,
    /// Tracks how long payment and trade references are retained. Present from protocol version 7, and stored in a
    /// separate row.
    #[borsh(skip)]
    reference_retention: Option<ReferenceMemory>,
    /// The settings signed by the governors, if the ledger has any. Stored in a separate row.
    #[borsh(skip)]
    governance: Option<Governance>,
    /// The last restore of a governed ledger. Stored in a separate row.
    #[borsh(skip)]
    last_restore: Option<RestorePoint>,
    /// Whether the ledger is private, so that each party can read only its own data. A separate row is stored if it is.
    #[borsh(skip)]
    is_private: bool,
    /// Tracks the old batches that are retained because provers still need them. Present from protocol version 10, and
    /// stored in a separate row.
    #[borsh(skip)]
    evidence_retention: Option<EvidenceRetention>,
    /// Whether batches may be pruned before the provers have attested them. Stored in a separate row from protocol 10
    /// on.
    #[borsh(skip)]
    may_prune_unattested_batches: bool,
    /// The summary of all signing policies, from protocol 11 on. Stored in a separate row.
    #[borsh(skip)]
    policy_summary: Option<PolicySummary>,
    /// The restrictions on parties after a restore from a backup, if the ledger has ever had any. Stored in a separate
    /// row.
    #[borsh(skip)]
    restore_hold: Option<Arc<RestoreHold>>,
    /// Which batches are proved and archived, from protocol 12 on. Stored in a separate row.
    #[borsh(skip)]
    coverage: Option<CoverageRow>,
    /// The id of the repository that is the archive, from protocol 13 on. Stored in a separate row.
    #[borsh(skip)]
    archive_id: Option<u64>,
    /// The settings that determine whether batches must be archived before pruning, and which unproved batches the
    /// operator has acknowledged. Stored in a separate row from protocol version 12.
    #[borsh(skip)]
    coverage_settings: CoverageSettings,
}

impl CoreMetadata {
    /// Returns the metadata of an empty ledger.
    fn genesis(identity: &LedgerIdentity) -> Self {
        let commitments = Commitments::genesis(identity.cluster, identity.group);
        Self {
            commitments,
            configuration: Configuration::genesis(),
            unspent_count: 0,
            retained_history: KeptHistory::default(),
            attestation_state: AttestationState::default(),
            applied_raft_position: None,
            disk_registry: None,
            reference_retention: None,
            governance: None,
            last_restore: None,
            is_private: false,
            evidence_retention: None,
            may_prune_unattested_batches: false,
            policy_summary: None,
            restore_hold: None,
            coverage: None,
            archive_id: None,
            coverage_settings: CoverageSettings::default(),
        }
    }

    /// Checks that a binary that supports protocol versions up to `newest` can continue from this state.
    fn check_protocol(&self, newest: Protocol) -> Result<(), StateFault> {
        match self.configuration.protocol {
            active if active > newest => {
                Err(StateFault::UnsupportedProtocol { active_version: active, newest_supported: newest })
            }
            _ => Ok(()),
        }
    }

    /// Appends the encoded ledger metadata to `row`. From protocol 2 on, the encoding ends with the protocol version
    /// byte.
    fn encode_into(&self, row: &mut Vec<u8>) {
        let start = row.len();
        append_canonical_bytes(row, self);
        if self.configuration.protocol > Protocol::FIRST {
            row.push(self.configuration.protocol.number());
        }
        debug_assert!(
            Self::decode(&row[start..]).is_some_and(|read| read.configuration == self.configuration),
            "a core row can be read again"
        );
    }

    fn decode(row: &[u8]) -> Option<Self> {
        let mut rest = row;
        let mut core = Self::deserialize(&mut rest).ok()?;
        core.configuration.protocol = match rest {
            [] => Protocol::FIRST,
            [version] => Protocol::new(*version).filter(|version| *version > Protocol::FIRST)?,
            _ => return None,
        };
        Some(core)
    }

    /// Advances the start of the retained history. Called for every batch.
    fn advance_retained_history_start(&mut self, log_time: LogTime, expired_by: LogTime) {
        let head = self.commitments.head();
        let next = (head.batch + 1, head.size, log_time);
        let before = self.retained_history.beginning();
        self.retained_history.advance_under(
            self.configuration.protocol,
            next,
            expired_by,
            self.configuration.keep_history_ms,
        );
        let history_start = self.retained_history.beginning();
        assert!(
            history_start == before || history_start.expired_by <= log_time,
            "only expired transactions are pruned"
        );
        if let Some(references) = &mut self.reference_retention {
            references.advance(next, &self.retained_history);
        }
        assert!(
            self.reference_retention_start().batch <= history_start.batch,
            "references are retained at least as long as history"
        );
        if history_start != before {
            self.defer_pruning(next.0);
        }
    }

    /// Returns the point in the log from which payment and trade references are retained. Earlier references are
    /// pruned.
    fn reference_retention_start(&self) -> Mark {
        self.reference_retention.as_ref().map_or(self.retained_history.beginning(), ReferenceMemory::beginning)
    }
}

impl LedgerState {
    /// Opens the state in `kv`, or starts an empty ledger if there is none. Checks all unspent outputs against the
    /// head, which takes about a second per million, and the signing policies against their digest.
    ///
    /// # Errors
    /// The store fails, holds another ledger, or does not match its head.
    pub fn open(kv: Arc<dyn KvStore>, identity: LedgerIdentity, limits: Limits) -> Result<Self, StateFault> {
        let core = tables::read_core_metadata(&*kv, &identity)?;
        core.check_protocol(Protocol::NEWEST)?;
        tables::verify_unspent_set_digest(&*kv, &core)?;
        proposals::rebuild_index_if_stale(&*kv, core.commitments.head().batch, &limits)?;
        first_use::update_index(&*kv, &core, &limits)?;
        let durable_state = DurableState::from_core(&core);
        let memory = RwLock::new(MemoryState::load(&*kv, core)?);
        Ok(Self {
            kv,
            identity,
            limits,
            in_memory_state: memory,
            effect_computation_lock: Mutex::default(),
            flush_lock: Mutex::default(),
            flush_waiter_count: AtomicUsize::new(0),
            durable_state: Mutex::new(durable_state),
            bloom_filter_bytes_max: FILTER_BYTES_DEFAULT,
            flush_thresholds: FlushThresholds::default(),
            newest_supported_protocol: Protocol::NEWEST,
            flush_durations: Durations::default(),
            verified_certificates: VerifiedCertificates::default(),
            precomputed_entry: Mutex::default(),
            retained_exports: Mutex::default(),
        })
    }

    /// Sets the thresholds that trigger a flush.
    #[must_use]
    pub fn with_flush_thresholds(self, flush_thresholds: FlushThresholds) -> Self {
        Self { flush_thresholds, ..self }
    }

    /// Sets the memory limit of the Bloom filter of stored ids, in bytes.
    #[must_use]
    pub fn with_bloom_filter_bytes_max(self, filter_bytes_max: usize) -> Self {
        Self { bloom_filter_bytes_max: filter_bytes_max, ..self }
    }

    /// Returns the memory used by the Bloom filter of stored ids, in bytes, and the percentage of the filter that is
    /// built.
    pub fn bloom_filter_bytes_and_percent_built(&self) -> (usize, usize) {
        let filter = Arc::clone(&self.read_lock_memory_state().transactions_bloom_filter);
        filter.memory_bytes_and_percent_built()
    }

    /// Limits the protocol versions that this binary accepts.
    ///
    /// # Errors
    /// A newer version is already active.
    pub fn with_newest_supported_protocol(self, newest: Protocol) -> Result<Self, StateFault> {
        self.read_lock_memory_state().core_metadata.check_protocol(newest)?;
        Ok(Self { newest_supported_protocol: newest, ..self })
    }

    /// The newest protocol version that this binary supports. [`Self::configuration`] has the active version.
    pub const fn newest_supported_protocol(&self) -> Protocol {
        self.newest_supported_protocol
    }

    /// Returns the ledger head after the last applied batch.
    pub fn head(&self) -> Head {
        *self.read_lock_memory_state().core_metadata.commitments.head()
    }

    /// The active replicated configuration.
    pub fn configuration(&self) -> Configuration {
        self.read_lock_memory_state().core_metadata.configuration.clone()
    }

    /// The active protocol version.
    pub fn protocol(&self) -> Protocol {
        self.read_lock_memory_state().core_metadata.configuration.protocol
    }

    /// Returns the cluster id and the Raft group number that identify this ledger.
    pub const fn identity(&self) -> LedgerIdentity {
        self.identity
    }

    /// Returns the limits that this ledger enforces on transactions and bundles.
    pub const fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the number of unspent outputs.
    pub fn unspent_count(&self) -> u64 {
        self.read_lock_memory_state().core_metadata.unspent_count
    }

    /// Returns the opaque log position that the caller supplied with the last applied entry.
    pub fn applied_raft_position(&self) -> Option<Bytes> {
        self.read_lock_memory_state().core_metadata.applied_raft_position.clone().map(Bytes::from)
    }

    /// Reads [`Self::applied_raft_position`] and [`Self::head`] atomically.
    pub fn raft_position_and_head(&self) -> (Option<Bytes>, Head) {
        let core = &self.read_lock_memory_state().core_metadata;
        (core.applied_raft_position.clone().map(Bytes::from), *core.commitments.head())
    }

    /// Returns the opaque log position of the last entry whose effects are synced to disk.
    pub fn durable_raft_position(&self) -> Option<Bytes> {
        self.durable_state.lock().applied_raft_position.clone()
    }

    /// Returns the disk space used by the state and its snapshots, in bytes.
    ///
    /// # Errors
    /// The directory cannot be read.
    pub fn bytes_on_disk(&self) -> Result<u64, StateFault> {
        Ok(self.kv.bytes_on_disk()?)
    }

    /// Applies the log entry at `index`, and records `position` as the last applied log position. `entry` is `None` for
    /// an empty entry.
    ///
    /// # Errors
    /// The state cannot be read, or the entry cannot be decoded. The replica has to stop.
    pub fn apply(
        &self,
        threads: &dyn Parallel,
        index: u64,
        entry: Option<&[u8]>,
        position: Bytes,
    ) -> Result<AppliedEntry, StateFault> {
        let Some(bytes) = entry else {
            let head = self.advance_raft_position(position);
            return Ok(AppliedEntry { bundle_digest: None, result: EntryResult::NothingToReport, head });
        };
        if bytes == SNAPSHOT_POINT_ENTRY && self.newest_supported_protocol >= Protocol::GOVERNORS {
            let head = self.advance_raft_position(position);
            self.mark_snapshot_point();
            return Ok(AppliedEntry { bundle_digest: None, result: EntryResult::NothingToReport, head });
        }
        let unreadable_entry_fault = |source| StateFault::UnreadableEntry { log_entry_index: index, source };
        if let Some(update) =
            DiskRegistryUpdate::decode(bytes).filter(|_| self.newest_supported_protocol >= Protocol::REGISTRY)
        {
            return Ok(self.update_disk_registry(&update.map_err(unreadable_entry_fault)?, &position));
        }
        if let Some(update) =
            RestoreHoldUpdate::decode(bytes).filter(|_| self.newest_supported_protocol >= Protocol::POLICIES)
        {
            return self.update_restore_hold(&update.map_err(unreadable_entry_fault)?, &position);
        }
        if let Some(update) = ArchiveConfirmation::decode(bytes, self.newest_supported_protocol) {
            return Ok(self.apply_archive_confirmation(&update.map_err(unreadable_entry_fault)?, &position));
        }
        let entry = LogEntry::decode(bytes, self.newest_supported_protocol).map_err(unreadable_entry_fault)?;
        match entry.payload {
            LogPayload::Bundle(_) if self.awaits_restore_approval() => Ok(AppliedEntry {
                bundle_digest: None,
                result: EntryResult::NothingToReport,
                head: self.advance_raft_position(position),
            }),
            LogPayload::Bundle(certified) => self.apply_bundle(threads, certified, entry.log_time, position),
            LogPayload::Configure(change) => {
                self.apply_configuration_change(&change, ChangeSource::RaftLog, entry.log_time, position)
            }
            LogPayload::Attest(attestation) => self.apply_attestation(attestation, position),
        }
    }

    fn apply_attestation(&self, bytes: Vec<u8>, position: Bytes) -> Result<AppliedEntry, StateFault> {
        let admission =
            self.with_direct_read_view(|view| attestations::admit_attestation(&view, &self.identity, &bytes))?;
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(&position);
        let result = admission.map(|admission| {
            memory.core_metadata.record_attestation(&admission);
            memory.current_overlay.add_attestation(admission.rows_to_write);
            admission.raised_alarm
        });
        let head = *memory.core_metadata.commitments.head();
        Ok(AppliedEntry { bundle_digest: None, result: EntryResult::AttestationProcessed(result), head })
    }

    fn apply_configuration_change(
        &self,
        change: &ConfigurationChange,
        source: ChangeSource,
        leader_time: LogTime,
        position: Bytes,
    ) -> Result<AppliedEntry, StateFault> {
        let accepted_change = self.read_lock_memory_state().core_metadata.accept_change(change, source);
        // Check that this binary supports the protocol version that the change activates. The check cannot happen
        // during decoding, because the first byte of a signed change does not show that version.
        if let Some(active) = accepted_change
            .as_ref()
            .map(|it| it.new_configuration.protocol)
            .filter(|it| *it > self.newest_supported_protocol)
        {
            return Err(StateFault::UnsupportedProtocol {
                active_version: active,
                newest_supported: self.newest_supported_protocol,
            });
        }
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(&position);
        let has_changed = accepted_change.is_some();
        if let Some(accepted_change) = accepted_change {
            let log_time = leader_time.max(memory.core_metadata.commitments.head().log_time);
            let epoch = accepted_change.new_configuration.validators.epoch;
            assert_eq!(
                epoch,
                memory.core_metadata.configuration.validators.epoch + 1,
                "every change begins the next epoch"
            );
            memory.core_metadata.advance_retained_history_start(log_time, LogTime::ZERO);
            let signed = memory.core_metadata.activate_change(accepted_change);
            memory.core_metadata.advance_recovery_clock(log_time);
            memory.current_overlay.signed_changes.extend(signed);
            let tiles = memory.core_metadata.commitments.advance(&BatchEffects::default(), log_time, epoch);
            assert!(tiles.is_empty(), "a change of the configuration adds no leaf");
            let head = *memory.core_metadata.commitments.head();
            memory.current_overlay.add_batch(BatchRecord::of_configuration(head, change.clone()), Vec::new());
        }
        let head = *memory.core_metadata.commitments.head();
        Ok(AppliedEntry {
            bundle_digest: None,
            result: EntryResult::ConfigurationProcessed { has_configuration_changed: has_changed },
            head,
        })
    }

    fn advance_raft_position(&self, position: Bytes) -> Head {
        let mut memory = self.write_lock_memory_state();
        memory.advance_raft_position(&position);
        *memory.core_metadata.commitments.head()
    }

    /// Bytes that each table occupies on disk.
    pub fn disk_bytes_per_table(&self) -> Result<Vec<(Table, u64)>, StateFault> {
        Ok(self.kv.disk_bytes_per_table()?)
    }

    /// The newest stored snapshot.
    pub fn newest_snapshot(&self) -> Result<Option<Arc<dyn SnapshotSource>>, StateFault> {
        Ok(self.kv.newest_checkpoint()?)
    }

    /// Starts to receive another node's snapshot. The current state stays in use.
    pub fn begin_restore(&self, manifest: Manifest) -> Result<Box<dyn SnapshotSink>, StateFault> {
        Ok(self.kv.begin_restore(manifest)?)
    }

    /// Replaces the whole state with the received snapshot, and returns the snapshot's opaque log position.
    ///
    /// # Errors
    /// The snapshot differs from its manifest, does not match its own head, belongs to another ledger, or the store
    /// fails.
    pub fn finish_restore(&self, mut sink: Box<dyn SnapshotSink>) -> Result<Option<Bytes>, StateFault> {
        // Prepare the received snapshot before taking the locks. This can take minutes, and the node must still respond
        // to health probes.
        sink.prepare_to_finish()?;
        let _no_flush = self.acquire_flush_lock_urgently();
        let mut memory = self.write_lock_memory_state();
        sink.finish()?;
        let core = tables::read_core_metadata(&*self.kv, &self.identity)?;
        core.check_protocol(self.newest_supported_protocol)?;
        // Verify the unspent outputs against the head, because a faulty replica can send a wrong state whose files
        // match their manifest.
        tables::verify_unspent_set_digest(&*self.kv, &core)?;
        proposals::rebuild_index_if_stale(&*self.kv, core.commitments.head().batch, &self.limits)?;
        first_use::update_index(&*self.kv, &core, &self.limits)?;
        let position = core.applied_raft_position.clone().map(Bytes::from);
        *memory = MemoryState::load(&*self.kv, core)?;
        *self.durable_state.lock() = DurableState::from_core(&memory.core_metadata);
        Ok(position)
    }

    fn read_lock_memory_state(&self) -> RwLockReadGuard<'_, MemoryState> {
        self.in_memory_state.read()
    }

    fn write_lock_memory_state(&self) -> RwLockWriteGuard<'_, MemoryState> {
        let _computing = self.effect_computation_lock.lock();
        self.in_memory_state.write()
    }
}

const fn percent_of_total(amount: usize, total: usize) -> usize {
    amount * 100 / if total == 0 { 1 } else { total }
}

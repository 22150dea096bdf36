//! The engine of a desk. It executes a firm's instructions and trade files, at most once per reference, and maintains a
//! journal of its parties' events. It is an ordinary client of the ledger, and does nothing that another application
//! could not do with the SDK.
//!
//! ```text
//! caller ─► instruction (names, amounts) ─► once for each reference ─► strategy ─► outbox ─► ledger
//!   ▲                                                                                          │
//!   └───────────────── results, lists, events ◄─ journal ◄─ follower ◄─ the ledger's events ◄──┘
//! ```
//! Invariants:
//! 1. A party's reference settles at most once. The ledger enforces this until it prunes the reference, and the journal
//!    enforces it afterwards. If neither has the necessary history, every affected response includes a warning.
//! 2. The journal holds only what the ledger has reported, so desks with the same keys show the same events at the same
//!    positions.
//! 3. A transaction leaves the outbox only when the journal has it on disk, or when it can no longer commit.
//! 4. No instruction is executed before its [`Caller`] has recorded it.
//! 5. The journal serves queries only while the ledger is verified to contain the journal's history. The journal
//!    records any ranges of history that it is missing.
//! 6. Once a desk confirms that a reference's hold, cancellation or missing approval is recorded on the ledger, no desk
//!    with the same keys submits that reference.
//!
//! All external dependencies are injected, so that the same code runs in a simulator: the network, calendar time and
//! randomness through the [`client::Client`], keys through a [`KeyService`], files and blocking work through a
//! [`DeskDisk`], tasks through [`seams::tasks::spawn`], and timers through `tokio::time`.
//!
//! This crate deliberately knows nothing about HTTP, tokens or the access log.

// These modules are layers: each imports only the modules listed before it, and has no internal import cycle. A test in
// `lab/architecture` enforces both rules.
mod base;
mod model;
mod history;
mod settle;
mod instructions;
mod files;
mod engine;
mod results;
mod backup;

pub use backup::{DeskBackup, DeskLocations, back_up};
pub use base::disk::key_directory::KeyDirectory;
pub use base::disk::local::LocalDisk;
pub use base::disk::memory::MemoryDisk;
pub use base::disk::{BlockingJob, DeskDisk, ScratchFile, SharedDatabase, Worker};
pub use base::error::{APPROVAL_RESOURCE_KIND, DeskFault, EngineError, outcome_unknown_error, report_storage_failure};
pub use base::expiry::parse_expiry_duration;
pub use base::keys::{KeyService, LoadedSigners, PartyFiles, StoredKey};
pub use base::recent_activity::{ACTIVITY_WINDOW_SECONDS, ActivitySample, RecentActivity};
pub use engine::{Engine, EngineOptions};
pub use files::{
    FileFault, FileOptions, FileSumView, LineReport, MappingStore, ResponseFile, ReviewedFile, SavedMapping, Spool,
    SpooledFile, TradeFileExecution, TradeFileService,
};
pub use history::assets::{AssetCache, AssetDecimals};
pub use history::changes::{BalanceSheet, ChangePage, ChangeReader, ChangeView, ChangesRequest};
pub use history::follower::LedgerFollower;
pub use history::holdings::{CachedBalances, HoldingBalance, HoldingBalances, Holdings};
pub use history::journal::{
    AmountFilter, GapCause, HistoryPoint, Journal, JournalGap, JournalPage, JournalSearch, ReferenceSubstring,
    SettlementFilter,
};
pub use history::lookup::{FoundSettlement, SettlementLookup};
pub use history::names::{NameRegistry, NameWarning, PRIVATE_LEDGER_PARTIES_MAX, WarningSubject};
pub use history::proofs::{ProofArchiver, SettlementProofs};
pub use history::reader::{EventStreamItem, GapView, JournalEventStream, JournalReader, ReadPage, ReadRequest};
pub use history::statements::{
    AssetBalance, AssetBalances, MinorUnits, Movement, MovementGap, MovementKind, Posting, Statement, StatementRequest,
    StatementService,
};
pub use history::view::{SettlementPresenter, SettlementView};
pub use history::warnings::PruningWarnings;
pub use instructions::{
    DaySums, FieldDifference, FileApproval, FileInstructions, InstructionService, NearMatch, PartyAmount,
    QueuedInstructionSearch, QueuedPage, QueuedPreview, QueuedSettlement, QueuedState, QueuedStep, QueuedView,
    StateSum,
};
pub use model::calendar::DeskTimeZone;
pub use model::calendar::SettlementDate;
pub use model::caller::{Caller, UnrestrictedCaller};
pub use model::control::HoldPrivilege;
pub use model::instruction::{AdditionalReferences, Instruction, InstructionAction, InstructionLeg};
pub use model::position::JournalCursor;
pub use model::record::{SettlementRecord, SettlementStatus, format_rfc3339};
pub use model::request::Amendment;
pub use model::request::InstructionSelector;
pub use model::request::QueuedAction;
pub use model::request::QueuedChange;
pub use model::request::QueuedRequest;
pub use model::visibility::Visibility;
pub use model::written_terms::WrittenTerms;
pub use results::{
    FailureFilter, FailurePage, FailureState, FailureView, FileFilter, FileOrigin, FileResultPart, FileState,
    FileSummary, FileSummaryPage, LineResult, LineResultPage, PastProblem, QueuedKey, RecordedFile, RequestSender,
    ResultStore,
};
pub use settle::direct::DirectTransactionSender;
pub use settle::dry_run::{DryRun, DryRunService, DryRunView, PendingDryRunCheck};
pub use settle::settings::CashTolerance;
pub use settle::settings::DaySettings;
pub use settle::settings::NettingRate;
pub use settle::settler::{PendingInstruction, Settler};
pub use settle::signing::{ExternalSigning, PolicySignature, PreparedInstruction};
pub use settle::strategies::ContentionStrategySettings;
pub use trades::{
    AmbiguityQuestion, AmbiguityQuestions, CsvCell, CsvWriter, DateOrder, DecimalMark, FieldMappingReport,
    InterpretationChoice, LineStatus, read_plain_table, workbook_limits,
};

/// The file name of the database of queued instructions, within the data directory.
pub const INSTRUCTIONS_FILE: &str = instructions::store::FILE_NAME;
/// The file name of the database of failed instructions and trade file results, within the data directory.
pub const RESULTS_FILE: &str = results::FILE_NAME;

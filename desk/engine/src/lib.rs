//! The engine of a desk: carries out a firm's instructions and files of trades, each reference once, and keeps a journal of its
//! parties' events. It is a client: what it does, any program can do with the SDK.
//!
//! ```text
//! caller ─► instruction (names, amounts) ─► once for each reference ─► strategy ─► outbox ─► ledger
//!   ▲                                                                                          │
//!   └───────────────── answers, lists, events ◄─ journal ◄─ follower ◄─ the ledger's events ◄──┘
//! ```
//! Invariants:
//! 1. A party's reference settles once. The ledger sees to that while it remembers it, and the journal afterwards. Where
//!    neither can, every answer that depends on it has a warning.
//! 2. The journal holds only what the ledger has reported. So desks with the same keys show the same, with the same positions.
//! 3. A transaction leaves the outbox only when the journal has it on disk, or when it can no longer happen.
//! 4. No instruction is carried out before its [`Caller`] has recorded it.
//! 5. The journal answers only while the ledger is known to continue it, and knows what it lacks.
//!
//! The outside world enters through seams, so that the same code runs in a simulator: the network, calendar time and randomness
//! through the [`client::Client`], keys through a [`KeyService`], files and blocking work through a [`DeskDisk`], tasks through
//! [`seams::tasks::spawn`], and timers through `tokio::time`.
//!
//! Deliberately absent: HTTP, tokens and the access log.

mod error;
mod disk;
mod sqlite;
mod keys;
mod keyed;
mod shared_read;
mod record;
mod position;
mod journal;
mod names;
mod assets;
mod expiry;
mod instruction;
mod sight;
mod caller;
mod swap;
mod view;
mod pulse;
mod follower;
mod reader;
mod proofs;
mod warnings;
mod lookup;
mod references;
mod strategies;
mod direct;
mod proposals;
mod order;
mod decimals;
mod settle;
mod signing;
mod holdings;
mod statements;
mod dry_run;
mod kept;
mod files;
mod recovery;
mod engine;
mod results;

pub use assets::Assets;
pub use caller::{Caller, KeyOwner};
pub use direct::DirectSender;
pub use disk::backup::{DeskBackup, DeskLocations, back_up};
pub use disk::key_folder::KeyFolder;
pub use disk::local::LocalDisk;
pub use disk::memory::MemoryDisk;
pub use disk::{BlockingJob, DeskDisk, ScratchFile, SharedDatabase, Worker};
pub use dry_run::{DryRun, DryRunView, DryRuns, PendingCheck};
pub use engine::{Engine, EngineOptions};
pub use error::{APPROVAL_RESOURCE, DeskFault, EngineError, disk_failed, outcome_unknown};
pub use expiry::expiry_duration;
pub use files::{
    FileAnswer, FileFault, FileOptions, FileRun, FileSumView, Files, LineReport, Mappings, ReviewedFile, SavedMapping,
    Spool, SpooledFile,
};
pub use follower::Follower;
pub use holdings::{HeldAsset, HeldAssets, Holdings, KnownSums};
pub use instruction::{FurtherReferences, Instruction, InstructionAction};
pub use journal::{
    GapCause, HistoryPoint, Journal, JournalGap, JournalPage, JournalSearch, ReferencePart, SettlementFilter,
    SoughtAmount,
};
pub use kept::{
    Amendment, CashTolerance, Day, DaySettings, DaySums, DeskTimeZone, FieldDifference, FileApproval, FileInstructions,
    KeptAction, KeptChange, KeptName, KeptPage, KeptPreview, KeptRequest, KeptSearch, KeptSettlement, KeptState,
    KeptStep, KeptView, NearMatch, PartyAmount, SettlementDate, StateSum,
};
pub use keys::KeyService;
pub use lookup::{FoundSettlement, Lookup};
pub use names::{NameWarning, Names, WarningSubject};
pub use position::ReaderPosition;
pub use proofs::{ProofKeeper, SettlementProofs};
pub use pulse::{PULSE_SECONDS, Pulse, PulseSecond};
pub use reader::{EventCursor, GapView, ReadEvents, ReadPage, ReadRequest, Reader};
pub use record::{SettlementRecord, SettlementStatus, time_text};
pub use results::{
    FailureFilter, FailurePage, FailureState, FailureView, FileFilter, FileOrigin, FilePart, FileState, FileSummary,
    FileSummaryPage, KeptUnder, LineResult, LineResultPage, PastProblem, RecordedFile, ResultOwner, Results,
    WrittenTerms,
};
pub use settle::{PendingInstruction, Settler};
pub use sight::Sight;
pub use signing::ExternalSigning;
pub use statements::{
    AssetBalance, AssetBalances, MinorUnits, Movement, MovementGap, MovementKind, Posting, Statement, StatementRequest,
    Statements,
};
pub use strategies::StrategyChoice;
pub use trades::{
    DateOrder, DecimalMark, FileQuestion, FileQuestions, LineStatus, QuestionReading, TableReading, workbook_limits,
};
pub use view::{Presenter, SettlementView};
pub use warnings::Warnings;

/// The database of queued instructions in a data directory.
pub const INSTRUCTIONS_FILE: &str = kept::store::FILE;
/// The database of failures and of the results of files in a data directory.
pub const RESULTS_FILE: &str = results::FILE;

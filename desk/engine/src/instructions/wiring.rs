//! Opens the instructions' database, and connects the components of an [`InstructionService`].

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use seams::sync::Mutex;
use tokio::sync::{Notify, watch};

use super::attempt::AttemptExecutor;
use super::book::InstructionBook;
use super::changes::ChangeProcessor;
use super::dependencies::InstructionDependencies;
use super::exceptions::CancellationAuditor;
use super::file_instructions::FileChangeProcessor;
use super::intake::InstructionIntake;
use super::netting::NettingTask;
use super::netting_state::NettingState;
use super::publisher::ControlPublisher;
use super::reconcile::Reconciler;
use super::request::RequestParser;
use super::scheduler::Scheduler;
use super::search::InstructionQueries;
use super::service::InstructionService;
use super::state::SharedInstructionBook;
use super::store::{InstructionStartupState, InstructionStore};
use super::view::InstructionRenderer;
use crate::base::disk::DeskDisk;
use crate::base::error::DeskFault;
use crate::base::keyed::RefCountedMap;
use crate::history::references::ReferenceResolver;
use crate::settle::settings::SettlementRules;

/// The opened database of queued instructions. The desk opens it before the journal, so that a journal reset is
/// recorded here before the new journal is created.
#[derive(Debug)]
pub(crate) struct InstructionDatabase {
    store: InstructionStore,
    startup_state: InstructionStartupState,
}

impl InstructionDatabase {
    pub(crate) fn open(
        disk: &Arc<dyn DeskDisk>,
        directory: &Path,
        is_journal_new: bool,
    ) -> Result<(Self, SettlementRules), DeskFault> {
        let (store, stored) = InstructionStore::open(disk, directory, is_journal_new)?;
        let rules = stored.rules.clone();
        Ok((Self { store, startup_state: stored }, rules))
    }
}

impl InstructionService {
    pub(crate) fn new(
        InstructionDatabase { store, startup_state: stored }: InstructionDatabase,
        dependencies: InstructionDependencies,
    ) -> Arc<Self> {
        let engine = Arc::new(dependencies);
        let state = Arc::new(SharedInstructionBook {
            calendar: Arc::clone(&engine.calendar),
            store,
            book: Mutex::new(InstructionBook::new(&engine.names, &engine.stop_enforcer)),
            scheduler_wakeup: Notify::new(),
            netting: NettingState::default(),
            publisher_wakeup: Notify::new(),
        });
        let reconciler = Arc::new(Reconciler {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            restore_kind: stored.restore_kind,
            last_applied_journal_position: tokio::sync::Mutex::default(),
            last_proposal_import_count: AtomicU64::new(0),
            hold_privileges_by_token: OnceLock::new(),
        });
        let publisher = Arc::new(ControlPublisher {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            change_published_signal: watch::Sender::new(()),
        });
        let auditor = Arc::new(CancellationAuditor {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
        });
        let renderer =
            Arc::new(InstructionRenderer { dependencies: Arc::clone(&engine), reconciler: Arc::clone(&reconciler) });
        let queries = Arc::new(InstructionQueries {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            publisher: Arc::clone(&publisher),
            auditor: Arc::clone(&auditor),
            renderer: Arc::clone(&renderer),
        });
        let parser = Arc::new(RequestParser {
            dependencies: Arc::clone(&engine),
            reference_resolver: ReferenceResolver::new(&engine.journal, &engine.settlement_lookup),
        });
        let intake = Arc::new(InstructionIntake {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            renderer: Arc::clone(&renderer),
            queries: Arc::clone(&queries),
            parser: Arc::clone(&parser),
            last_instruction_number: tokio::sync::Mutex::new(stored.last_instruction_number),
        });
        let changes = Arc::new(ChangeProcessor {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            renderer,
            queries: Arc::clone(&queries),
            parser,
            instruction_locks: RefCountedMap::default(),
        });
        let files = Arc::new(FileChangeProcessor {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            publisher: Arc::clone(&publisher),
            queries: Arc::clone(&queries),
        });
        let executor = Arc::new(AttemptExecutor {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
        });
        let netter = Arc::new(NettingTask {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            executor: Arc::clone(&executor),
        });
        let scheduler = Arc::new(Scheduler {
            dependencies: Arc::clone(&engine),
            shared_book: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            executor,
        });
        Arc::new(Self {
            dependencies: engine,
            shared_book: state,
            reconciler,
            publisher,
            auditor,
            queries,
            intake,
            change_processor: changes,
            file_change_processor: files,
            netting_task: netter,
            scheduler,
        })
    }
}

//! Opens the instructions' database, and connects the components of an [`InstructionService`].

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use seams::sync::Mutex;
use tokio::sync::{Notify, watch};

use super::attempt::Executor;
use super::book::Book;
use super::changes::ChangeProcessor;
use super::dependencies::InstructionDependencies;
use super::exceptions::Auditor;
use super::file_instructions::FileChanges;
use super::intake::Intake;
use super::netting::Netter;
use super::netting_state::NettingState;
use super::publisher::Publisher;
use super::reconcile::Reconciler;
use super::request::RequestParser;
use super::scheduler::Scheduler;
use super::search::Queries;
use super::service::InstructionService;
use super::state::BookStore;
use super::store::{InstructionStore, StoredInstructions};
use super::view::Renderer;
use crate::base::disk::DeskDisk;
use crate::base::error::DeskFault;
use crate::base::keyed::RefCountedMap;
use crate::history::references::ReferenceResolver;
use crate::settle::settings::DayRules;

/// The opened database of queued instructions. The desk opens it before the journal, so that a journal reset is
/// recorded here before the new journal is created.
#[derive(Debug)]
pub(crate) struct InstructionFile {
    store: InstructionStore,
    stored: StoredInstructions,
}

impl InstructionFile {
    pub(crate) fn open(
        disk: &Arc<dyn DeskDisk>,
        directory: &Path,
        is_journal_new: bool,
    ) -> Result<(Self, DayRules), DeskFault> {
        let (store, stored) = InstructionStore::open(disk, directory, is_journal_new)?;
        let rules = stored.rules.clone();
        Ok((Self { store, stored }, rules))
    }
}

impl InstructionService {
    pub(crate) fn new(
        InstructionFile { store, stored }: InstructionFile,
        dependencies: InstructionDependencies,
    ) -> Arc<Self> {
        let engine = Arc::new(dependencies);
        let state = Arc::new(BookStore {
            calendar: Arc::clone(&engine.calendar),
            store,
            book: Mutex::new(Book::new(&engine.names, &engine.gate)),
            wake_scheduler: Notify::new(),
            netting: NettingState::default(),
            wake_publisher: Notify::new(),
        });
        let reconciler = Arc::new(Reconciler {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            restore_kind: stored.restore_kind,
            event_cursor: tokio::sync::Mutex::default(),
            seen_adoption_count: AtomicU64::new(0),
            token_levels: OnceLock::new(),
        });
        let publisher = Arc::new(Publisher {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            progress: watch::Sender::new(()),
        });
        let auditor = Arc::new(Auditor {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
        });
        let renderer = Arc::new(Renderer { engine: Arc::clone(&engine), reconciler: Arc::clone(&reconciler) });
        let queries = Arc::new(Queries {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            publisher: Arc::clone(&publisher),
            auditor: Arc::clone(&auditor),
            renderer: Arc::clone(&renderer),
        });
        let parser = Arc::new(RequestParser {
            engine: Arc::clone(&engine),
            references: ReferenceResolver::new(&engine.journal, &engine.lookup),
        });
        let intake = Arc::new(Intake {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            renderer: Arc::clone(&renderer),
            queries: Arc::clone(&queries),
            parser: Arc::clone(&parser),
            last_number: tokio::sync::Mutex::new(stored.last_number),
        });
        let changes = Arc::new(ChangeProcessor {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            renderer,
            queries: Arc::clone(&queries),
            parser,
            locks: RefCountedMap::default(),
        });
        let files = Arc::new(FileChanges {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            publisher: Arc::clone(&publisher),
            queries: Arc::clone(&queries),
        });
        let executor = Arc::new(Executor {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
        });
        let netter = Arc::new(Netter {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            executor: Arc::clone(&executor),
        });
        let scheduler = Arc::new(Scheduler {
            engine: Arc::clone(&engine),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            executor,
        });
        Arc::new(Self {
            engine,
            state,
            reconciler,
            publisher,
            auditor,
            queries,
            intake,
            changes,
            files,
            netter,
            scheduler,
        })
    }
}

//! Opens the instructions' database, and connects the components of a [`InstructionService`].

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock};

use client::Client;
use client::strategy::Outbox;
use seams::sync::Mutex;
use tokio::sync::{Notify, watch};

use super::attempt::Executor;
use super::book::Book;
use super::changes::ChangeProcessor;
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
use crate::history::assets::Assets;
use crate::history::calendar::Calendar;
use crate::history::follower::Follower;
use crate::history::holdings::Holdings;
use crate::history::journal::Journal;
use crate::history::lookup::Lookup;
use crate::history::names::Names;
use crate::history::references::ReferenceResolver;
use crate::history::view::Presenter;
use crate::settle::control_log::ControlLog;
use crate::settle::gate::SettlementGate;
use crate::settle::proposals::Proposals;
use crate::settle::settings::DayRules;
use crate::settle::settler::Settler;

/// The opened database of queued instructions. It is opened before the journal, so that it can record first that the
/// journal is new.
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

/// The engine components that the instruction service uses.
#[derive(Debug)]
pub(crate) struct InstructionDependencies {
    pub(crate) client: Client,
    pub(crate) disk: Arc<dyn DeskDisk>,
    pub(crate) outbox: Outbox,
    pub(crate) controls: Arc<ControlLog>,
    pub(crate) calendar: Arc<Calendar>,
    pub(crate) gate: Arc<SettlementGate>,
    pub(crate) journal: Arc<Journal>,
    pub(crate) names: Arc<Names>,
    pub(crate) assets: Arc<Assets>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) settler: Arc<Settler>,
    pub(crate) holdings: Arc<Holdings>,
    pub(crate) presenter: Arc<Presenter>,
}

impl InstructionService {
    #[expect(clippy::too_many_lines, reason = "a flat list of dependencies")]
    pub(crate) fn new(
        InstructionFile { store, stored }: InstructionFile,
        dependencies: &InstructionDependencies,
    ) -> Arc<Self> {
        let state = Arc::new(BookStore {
            calendar: Arc::clone(&dependencies.calendar),
            store,
            book: Mutex::new(Book::new(&dependencies.names, &dependencies.gate)),
            wake_scheduler: Notify::new(),
            netting: NettingState::default(),
            wake_publisher: Notify::new(),
        });
        let reconciler = Arc::new(Reconciler {
            client: dependencies.client.clone(),
            disk: Arc::clone(&dependencies.disk),
            outbox: dependencies.outbox.clone(),
            calendar: Arc::clone(&dependencies.calendar),
            controls: Arc::clone(&dependencies.controls),
            gate: Arc::clone(&dependencies.gate),
            journal: Arc::clone(&dependencies.journal),
            follower: Arc::clone(&dependencies.follower),
            lookup: Arc::clone(&dependencies.lookup),
            presenter: Arc::clone(&dependencies.presenter),
            state: Arc::clone(&state),
            restore_kind: stored.restore_kind,
            event_cursor: tokio::sync::Mutex::default(),
            seen_adoption_count: AtomicU64::new(0),
            token_levels: OnceLock::new(),
        });
        let publisher = Arc::new(Publisher {
            client: dependencies.client.clone(),
            controls: Arc::clone(&dependencies.controls),
            gate: Arc::clone(&dependencies.gate),
            names: Arc::clone(&dependencies.names),
            follower: Arc::clone(&dependencies.follower),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            progress: watch::Sender::new(()),
        });
        let auditor = Arc::new(Auditor {
            calendar: Arc::clone(&dependencies.calendar),
            journal: Arc::clone(&dependencies.journal),
            follower: Arc::clone(&dependencies.follower),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
        });
        let renderer = Arc::new(Renderer {
            calendar: Arc::clone(&dependencies.calendar),
            gate: Arc::clone(&dependencies.gate),
            names: Arc::clone(&dependencies.names),
            assets: Arc::clone(&dependencies.assets),
            presenter: Arc::clone(&dependencies.presenter),
            reconciler: Arc::clone(&reconciler),
        });
        let queries = Arc::new(Queries {
            calendar: Arc::clone(&dependencies.calendar),
            controls: Arc::clone(&dependencies.controls),
            names: Arc::clone(&dependencies.names),
            assets: Arc::clone(&dependencies.assets),
            state: Arc::clone(&state),
            publisher: Arc::clone(&publisher),
            auditor: Arc::clone(&auditor),
            renderer: Arc::clone(&renderer),
        });
        let parser = Arc::new(RequestParser {
            gate: Arc::clone(&dependencies.gate),
            names: Arc::clone(&dependencies.names),
            assets: Arc::clone(&dependencies.assets),
            settler: Arc::clone(&dependencies.settler),
            references: ReferenceResolver::new(&dependencies.journal, &dependencies.lookup),
        });
        let intake = Arc::new(Intake {
            calendar: Arc::clone(&dependencies.calendar),
            controls: Arc::clone(&dependencies.controls),
            gate: Arc::clone(&dependencies.gate),
            names: Arc::clone(&dependencies.names),
            follower: Arc::clone(&dependencies.follower),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            renderer: Arc::clone(&renderer),
            queries: Arc::clone(&queries),
            parser: Arc::clone(&parser),
            last_number: tokio::sync::Mutex::new(stored.last_number),
        });
        let changes = Arc::new(ChangeProcessor {
            calendar: Arc::clone(&dependencies.calendar),
            gate: Arc::clone(&dependencies.gate),
            names: Arc::clone(&dependencies.names),
            follower: Arc::clone(&dependencies.follower),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            renderer: Arc::clone(&renderer),
            queries: Arc::clone(&queries),
            parser: Arc::clone(&parser),
            locks: RefCountedMap::default(),
        });
        let files = Arc::new(FileChanges {
            names: Arc::clone(&dependencies.names),
            assets: Arc::clone(&dependencies.assets),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            publisher: Arc::clone(&publisher),
            queries: Arc::clone(&queries),
        });
        let executor = Arc::new(Executor {
            client: dependencies.client.clone(),
            calendar: Arc::clone(&dependencies.calendar),
            controls: Arc::clone(&dependencies.controls),
            journal: Arc::clone(&dependencies.journal),
            names: Arc::clone(&dependencies.names),
            lookup: Arc::clone(&dependencies.lookup),
            proposals: Arc::clone(&dependencies.proposals),
            settler: Arc::clone(&dependencies.settler),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
        });
        let netter = Arc::new(Netter {
            client: dependencies.client.clone(),
            disk: Arc::clone(&dependencies.disk),
            gate: Arc::clone(&dependencies.gate),
            assets: Arc::clone(&dependencies.assets),
            settler: Arc::clone(&dependencies.settler),
            state: Arc::clone(&state),
            executor: Arc::clone(&executor),
        });
        let scheduler = Arc::new(Scheduler {
            calendar: Arc::clone(&dependencies.calendar),
            journal: Arc::clone(&dependencies.journal),
            follower: Arc::clone(&dependencies.follower),
            holdings: Arc::clone(&dependencies.holdings),
            state: Arc::clone(&state),
            reconciler: Arc::clone(&reconciler),
            executor: Arc::clone(&executor),
        });
        Arc::new(Self {
            calendar: Arc::clone(&dependencies.calendar),
            controls: Arc::clone(&dependencies.controls),
            gate: Arc::clone(&dependencies.gate),
            names: Arc::clone(&dependencies.names),
            assets: Arc::clone(&dependencies.assets),
            follower: Arc::clone(&dependencies.follower),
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

//! Assembles the engine's components and runs them: opens the files, recovers, and follows the ledger.

use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::path::PathBuf;
use std::sync::Arc;

use client::Client;
use futures::FutureExt;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::base::disk::DeskDisk;
use crate::base::error::DeskFault;
use crate::base::keys::KeyService;
use crate::base::recent_activity::RecentActivity;
use crate::files::{LinePlanner, LineRunner, LineSettlementLookup, Spool, TradeFileService, TradeMatcher};
use crate::history::assets::AssetCache;
use crate::history::calendar::Calendar;
use crate::history::changes::ChangeReader;
use crate::history::follower::LedgerFollower;
use crate::history::holdings::Holdings;
use crate::history::journal::{self, Journal, read_previous_parties};
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::proofs::ProofArchiver;
use crate::history::reader::JournalReader;
use crate::history::references::ReferenceResolver;
use crate::history::statements::{MovementStore, StatementService};
use crate::history::view::SettlementPresenter;
use crate::history::warnings::PruningWarnings;
use crate::instructions::{InstructionDatabase, InstructionDependencies, InstructionService};
use crate::settle::control_log::ControlLog;
use crate::settle::daily_totals::DailyTotals;
use crate::settle::decimals::DecimalsGuard;
use crate::settle::direct::DirectTransactionSender;
use crate::settle::dry_run::DryRunService;
use crate::settle::proposals::ProposalService;
use crate::settle::recovery::StartupRecovery;
use crate::settle::resolver::Resolver;
use crate::settle::settler::{Committer, Settler};
use crate::settle::signing::ExternalSigning;
use crate::settle::stop_enforcer::SettlementStopEnforcer;
use crate::settle::strategies::{ContentionStrategies, ContentionStrategySettings};

/// The configuration for opening an [`Engine`].
#[derive(Debug)]
pub struct EngineOptions {
    /// The disk on which the engine stores its files.
    pub disk: Arc<dyn DeskDisk>,
    /// The directory for the journal and the outbox. Only one engine can use it at a time.
    pub data_dir: PathBuf,
    /// The keys of the parties for which the engine acts.
    pub key_service: Arc<dyn KeyService>,
    /// The file of the address book.
    pub address_book_path: PathBuf,
    /// The strategies that the desk uses to avoid contention between a party's concurrent transactions.
    pub contention_strategies: ContentionStrategySettings,
    /// Whether to move the existing journal aside and rebuild it from the ledger.
    pub rebuild_journal: bool,
}

/// The components of a desk's engine. Do not submit instructions before [`Self::wait_until_started`] has returned.
#[derive(Debug)]
pub struct Engine {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    assets: Arc<AssetCache>,
    presenter: Arc<SettlementPresenter>,
    recent_activity: Arc<RecentActivity>,
    follower: Arc<LedgerFollower>,
    settlement_lookup: Arc<SettlementLookup>,
    direct_sender: Arc<DirectTransactionSender>,
    settler: Arc<Settler>,
    dry_run_service: Arc<DryRunService>,
    instruction_service: Arc<InstructionService>,
    external_signing: ExternalSigning,
    holdings: Arc<Holdings>,
    statements: StatementService,
    spool: Arc<Spool>,
    trade_file_service: TradeFileService,
    event_reader: JournalReader,
    change_reader: ChangeReader,
    proposals: Arc<ProposalService>,
    proof_archiver: ProofArchiver,
    startup_recovery: StartupRecovery,
    /// Whether the engine has caught up with the ledger since it started.
    has_started: watch::Sender<bool>,
    shutdown_token: CancellationToken,
}

impl Engine {
    /// Opens the engine's files. Does not contact a node, but must be called on an async runtime.
    ///
    /// # Errors
    /// Fails if a file cannot be used, another engine is using the directory, or the strategy choice is invalid.
    pub fn open(client: Client, options: EngineOptions) -> Result<Arc<Self>, DeskFault> {
        let EngineOptions {
            disk,
            data_dir: directory,
            key_service: keys,
            address_book_path: address_book,
            contention_strategies: strategies,
            rebuild_journal: new_journal,
        } = options;
        disk.create_directory(&directory).map_err(|error| DeskFault::file(&directory, error))?;
        let outbox = disk.open_outbox(&directory.join("outbox")).map_err(|error| {
            match error.source.kind() == ErrorKind::ResourceBusy {
                true => DeskFault::InUse(directory.clone()),
                false => DeskFault::file(&error.path, error.source),
            }
        })?;
        let previous_parties = || {
            let file = directory.join(journal::file::FILE_NAME);
            // If the journal is unreadable, open it to get a descriptive error, unless it is about to be replaced.
            let diagnose_journal = |_| if new_journal { Ok(()) } else { Journal::open(&*disk, &file, None).map(drop) };
            read_previous_parties(&*disk, &file).or_else(|fault| diagnose_journal(fault).map(|()| BTreeSet::new()))
        };
        let names = NameRegistry::open(&client, &disk, address_book, &directory, keys, previous_parties)?;
        let strategies = ContentionStrategies::new(&client, &outbox, strategies, &names.address_book())?;
        let (instruction_file, rules) = InstructionDatabase::open(
            &disk,
            &directory,
            new_journal || !disk.exists(&directory.join(journal::file::FILE_NAME)),
        )?;
        let journal =
            Journal::open(&*disk, &directory.join(journal::file::FILE_NAME), new_journal.then(|| client.now()))?;

        let recent_activity = Arc::new(RecentActivity::default());
        let (started, stopping) = (watch::Sender::new(false), CancellationToken::new());
        let calendar = Calendar::new(&client, &recent_activity, rules.business_days.clone());
        let assets = AssetCache::new(&client, &journal, &names);
        let follower = LedgerFollower::new(&client, &journal, &names, &assets, &recent_activity);
        let warnings = PruningWarnings::new(&client, &names, &follower);
        let lookup = SettlementLookup::new(&client, &journal, &names, &follower, &warnings);
        let presenter = SettlementPresenter::new(&client, &names, &assets, &warnings, &lookup);
        let controls = ControlLog::new(&client, &names, &journal, &follower, &lookup, &calendar);
        let stop_enforcer =
            SettlementStopEnforcer::new(rules, &controls, &lookup, DailyTotals::new(&journal, &calendar));
        let resolver = Resolver::new(&names, &assets, ReferenceResolver::new(&journal, &lookup));
        let direct_sender = DirectTransactionSender::new(&client, &outbox, &names, &assets, &follower);
        let proposals = ProposalService::new(&client, &journal, &names, &follower, &lookup, &direct_sender, &presenter);
        let committer =
            Committer::new(&journal, &follower, &lookup, &proposals, &strategies, &direct_sender, &presenter);
        let decimals = DecimalsGuard::new(&client, &names, &assets, &resolver, &lookup, &presenter);
        let settler = Settler::new(&client, &names, &decimals, &stop_enforcer, committer, &presenter, &recent_activity);
        let spool = Spool::new(&client, &disk, directory.clone());
        let planner = LinePlanner::new(&names, &assets, &resolver, &presenter);
        let matcher = TradeMatcher::new(
            &client,
            LineSettlementLookup::new(&journal, &lookup),
            &follower,
            &names,
            &presenter,
            &settler,
        );
        let holdings = Holdings::new(&client, &recent_activity);
        let set_aside_at = new_journal.then(|| client.now());
        let movements = MovementStore::open(&*disk, &directory, set_aside_at)?;
        let dry_runs = Arc::new(DryRunService {
            client: client.clone(),
            names: Arc::clone(&names),
            resolver: Arc::clone(&resolver),
            decimals_guard: Arc::clone(&decimals),
            stop_enforcer: Arc::clone(&stop_enforcer),
            follower: Arc::clone(&follower),
            settlement_lookup: Arc::clone(&lookup),
            proposals: Arc::clone(&proposals),
            holdings: Arc::clone(&holdings),
            strategies: Arc::clone(&strategies),
            presenter: Arc::clone(&presenter),
        });
        let dependencies = InstructionDependencies {
            client: client.clone(),
            disk: Arc::clone(&disk),
            outbox: outbox.clone(),
            control_log: controls,
            calendar: Arc::clone(&calendar),
            stop_enforcer: Arc::clone(&stop_enforcer),
            journal: Arc::clone(&journal),
            names: Arc::clone(&names),
            assets: Arc::clone(&assets),
            follower: Arc::clone(&follower),
            settlement_lookup: Arc::clone(&lookup),
            proposals: Arc::clone(&proposals),
            settler: Arc::clone(&settler),
            holdings: Arc::clone(&holdings),
            presenter: Arc::clone(&presenter),
        };
        let instruction_service = InstructionService::new(instruction_file, dependencies);
        let lines = LineRunner::new(&spool, planner, matcher, &journal, &settler, &instruction_service, &stopping);
        Ok(Arc::new(Self {
            external_signing: ExternalSigning::new(
                &client, &assets, &decimals, &follower, &lookup, &proposals, &presenter,
            ),
            trade_file_service: TradeFileService::new(&spool, &directory, &follower, &warnings, &holdings, lines),
            startup_recovery: StartupRecovery::new(&client, &disk, &outbox, &journal, &names, &follower, &strategies),
            event_reader: JournalReader::new(&journal, &names, &assets, &follower, started.subscribe()),
            change_reader: ChangeReader::new(&client, &names, &follower),
            proof_archiver: ProofArchiver::new(&client, &journal, &follower),
            statements: StatementService::new(&client, &journal, &names, &follower, &holdings, &calendar, movements),
            has_started: started,
            client,
            journal,
            names,
            assets,
            presenter,
            recent_activity,
            follower,
            settlement_lookup: lookup,
            direct_sender,
            proposals,
            settler,
            dry_run_service: dry_runs,
            instruction_service,
            holdings,
            spool,
            shutdown_token: stopping,
        }))
    }

    /// Follows the ledger and completes the work that an earlier process left unfinished, waiting for nodes that are
    /// down. Returns only on a fatal error.
    pub async fn run(self: Arc<Self>) -> DeskFault {
        let start = async {
            if let Err(fault) = self.startup_recovery.run().await {
                return fault;
            }
            let statement_recorder =
                Box::pin(self.statements.run_recorder(self.statements.capture_recording_start().await));
            if let Err(fault) = self.instruction_service.start().boxed().await {
                return fault;
            }
            self.has_started.send_replace(true);
            let maintenance = futures::future::join4(
                self.names.run_reload_loop(),
                self.proof_archiver.run(),
                statement_recorder,
                Box::pin(self.proposals.release_expired_forever()),
            );
            tokio::select! {
                biased;
                (never, ..) = maintenance => never,
                fault = self.instruction_service.run().boxed() => fault,
            }
        };
        let fault = tokio::select! {
            // Poll in a fixed order, so that simulations are deterministic.
            biased;
            fault = start => fault,
            fault = self.follower.run() => fault,
        };
        self.mark_journal_unverified();
        fault
    }

    /// Stops serving queries from the journal, because the ledger may have rolled back events that the journal
    /// contains.
    pub fn mark_journal_unverified(&self) {
        self.journal.set_continuity_verified(false);
    }

    /// Waits until the engine has caught up with the ledger for the first time.
    pub async fn wait_until_started(&self) {
        drop(self.has_started.subscribe().wait_for(|started| *started).await);
    }

    /// Whether the engine has caught up with the ledger at least once since startup.
    pub fn has_started(&self) -> bool {
        *self.has_started.borrow()
    }

    /// Returns the reason why the engine is not ready for requests, or `None` if it is ready.
    pub fn not_ready_reason(&self) -> Option<String> {
        let catching_up =
            || format!("the desk is catching up with the ledger, at batch {}", self.follower.last_written_batch());
        self.follower.outage_reason().or_else(|| (!self.has_started()).then(catching_up))
    }

    /// Begins a graceful shutdown. No further file lines are started, but in-flight instructions continue.
    pub fn stop(&self) {
        self.shutdown_token.cancel();
    }

    /// Waits until [`Self::stop`] is called.
    pub fn wait_until_stopped(&self) -> impl Future<Output = ()> + Send + use<> {
        self.shutdown_token.clone().cancelled_owned()
    }

    /// Returns the ledger client, which also provides the engine's clock and source of randomness.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Returns the journal, which stores the events of the parties that the desk follows.
    pub fn journal(&self) -> &Journal {
        &self.journal
    }

    /// Returns the reader that pages through the journal's events from a cursor.
    pub fn event_reader(&self) -> &JournalReader {
        &self.event_reader
    }

    /// Returns the reader of the SDK's change events and balances.
    pub fn change_reader(&self) -> &ChangeReader {
        &self.change_reader
    }

    /// Returns the store of settlement proofs, which also covers settlements that the ledger has pruned.
    pub fn proof_archiver(&self) -> &ProofArchiver {
        &self.proof_archiver
    }

    /// Returns the registry of parties, their keys and the address book.
    pub fn names(&self) -> &NameRegistry {
        &self.names
    }

    /// Returns the component that looks up asset descriptions and converts amounts to and from text.
    pub fn assets(&self) -> &AssetCache {
        &self.assets
    }

    /// Returns the component that builds human-readable views of settlements and transactions.
    pub fn presenter(&self) -> &SettlementPresenter {
        &self.presenter
    }

    /// Returns the throughput and latency statistics of the last two minutes.
    pub fn recent_activity(&self) -> &RecentActivity {
        &self.recent_activity
    }

    /// Returns the follower, which reads the ledger into the journal and tracks its progress.
    pub fn follower(&self) -> &LedgerFollower {
        &self.follower
    }

    /// Returns the component that finds settlements by reference.
    pub fn settlement_lookup(&self) -> &SettlementLookup {
        &self.settlement_lookup
    }

    /// Returns the component that submits transactions directly, without a strategy for avoiding contention on outputs.
    pub fn direct_sender(&self) -> &DirectTransactionSender {
        &self.direct_sender
    }

    /// Returns the component that executes instructions.
    pub fn settler(&self) -> &Arc<Settler> {
        &self.settler
    }

    /// Returns the service that queues instructions until they can settle.
    pub fn instruction_service(&self) -> &Arc<InstructionService> {
        &self.instruction_service
    }

    /// Returns the component that previews instructions without executing them.
    pub fn dry_run_service(&self) -> &Arc<DryRunService> {
        &self.dry_run_service
    }

    /// Returns the component that prepares transactions for external signers.
    pub fn external_signing(&self) -> &ExternalSigning {
        &self.external_signing
    }

    /// Returns the component that reads the parties' holdings.
    pub fn holdings(&self) -> &Arc<Holdings> {
        &self.holdings
    }

    /// Returns the component that reports balances at any time, and the movements in a period.
    pub fn statements(&self) -> &StatementService {
        &self.statements
    }

    /// Returns the temporary storage for files that are being processed.
    pub fn spool(&self) -> &Spool {
        &self.spool
    }

    /// Returns the component that executes trade files.
    pub fn trade_file_service(&self) -> &TradeFileService {
        &self.trade_file_service
    }
}

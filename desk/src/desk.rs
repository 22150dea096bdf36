//! State shared by the API and the web UI: the engine, tokens, sessions and logs.

use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use client::Client;
use client::trust::TrustFile;
use desk_engine::{ContentionStrategySettings, DeskFault, Engine, EngineOptions, KeyService, LocalDisk, ResultStore};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, IdempotencyCache};

use crate::access_log::AccessLog;
use crate::contention::ContentionScanner;
use crate::metrics::DeskCounters;
use crate::node_watch::NodeMonitor;
use crate::policy_watch::SigningPolicyMonitor;
use crate::proof_alarms::ProofAlarms;
use crate::sessions::Sessions;
use crate::tokens::{TOKENS_FILE, TokenStore};
use crate::trust::LedgerTrustMonitor;
use crate::uploads::Uploads;

const SHUTDOWN_ARCHIVE_TIMEOUT: Duration = Duration::from_secs(3);

/// The configuration for opening a desk.
#[derive(Debug)]
pub struct DeskOptions {
    /// The directory for the journal, outbox, tokens and access log. Only one desk can use it at a time.
    pub data_dir: PathBuf,
    /// The signing keys of the parties that the desk acts for.
    pub key_service: Arc<dyn KeyService>,
    /// The path of the address book, which maps names to parties and assets.
    pub address_book: PathBuf,
    /// The path of the file that contains the administrator's token. The file is created if it does not exist.
    pub token_file: PathBuf,
    /// The contention strategy that the desk uses to fund payments of each asset.
    pub strategies: ContentionStrategySettings,
    /// Whether to set the existing journal aside and rebuild it from the ledger.
    pub should_rebuild_journal: bool,
}

/// The desk service. It serves only health checks until [`Self::run`] has caught up with the ledger.
#[derive(Debug)]
pub struct Desk {
    pub(crate) engine: Arc<Engine>,
    pub(crate) tokens: Arc<TokenStore>,
    pub(crate) sessions: Sessions,
    pub(crate) access_log: Arc<AccessLog>,
    pub(crate) idempotency_keys: IdempotencyCache,
    pub(crate) result_store: Arc<ResultStore>,
    pub(crate) uploads: Uploads,
    pub(crate) counters: Arc<DeskCounters>,
    pub(crate) contention_scanner: ContentionScanner,
    pub(crate) node_monitor: Arc<NodeMonitor>,
    pub(crate) proof_alarms: ProofAlarms,
    pub(crate) signing_policy_monitor: SigningPolicyMonitor,
    pub(crate) ledger_trust_monitor: OnceLock<LedgerTrustMonitor>,
}

impl Desk {
    /// Opens the desk's files without needing a reachable node. Must be called within a Tokio runtime.
    ///
    /// # Errors
    /// Fails if a file is unusable, another desk is using the data directory, or the strategy settings are invalid.
    pub fn open(client: Client, options: DeskOptions) -> Result<Arc<Self>, DeskFault> {
        let DeskOptions {
            data_dir,
            key_service: keys,
            address_book,
            token_file,
            strategies,
            should_rebuild_journal: new_journal,
        } = options;
        let (tokens, access_log) = (data_dir.join(TOKENS_FILE), data_dir.join("access"));
        let (sessions, directory) = (data_dir.join("sessions.json"), data_dir.clone());
        let options = EngineOptions {
            disk: Arc::new(LocalDisk),
            data_dir,
            key_service: keys,
            address_book_path: address_book,
            contention_strategies: strategies,
            rebuild_journal: new_journal,
        };
        // Open the engine first, because it creates and locks the data directory.
        let engine = Engine::open(client, options)?;
        let tokens = Arc::new(TokenStore::open(tokens, &token_file)?);
        engine
            .instruction_service()
            .set_token_hold_privileges(tokens.all().iter().map(|it| (it.name.clone(), it.hold_privilege())).collect());
        if tokens.all().iter().any(|token| token.is_party_scoped) {
            engine.client().separate_counterparties();
        }
        Ok(Arc::new(Self {
            sessions: Sessions::open(sessions, &tokens, engine.client().now()),
            tokens,
            access_log: Arc::new(AccessLog::open(access_log)?),
            idempotency_keys: IdempotencyCache::default(),
            result_store: ResultStore::open(&engine, &LocalDisk, &directory, new_journal)?,
            uploads: Uploads::default(),
            counters: Arc::default(),
            contention_scanner: ContentionScanner::new(&engine),
            proof_alarms: ProofAlarms::default(),
            signing_policy_monitor: SigningPolicyMonitor::new(&directory),
            node_monitor: NodeMonitor::new(engine.client()),
            ledger_trust_monitor: OnceLock::new(),
            engine,
        }))
    }

    /// Follows the ledger, completes the transactions left by an earlier process, and then starts serving. Waits for
    /// nodes that are down. Returns only on a fatal fault.
    pub async fn run(self: Arc<Self>) -> DeskFault {
        tokio::select! {
            fault = Box::pin(self.run_engine()) => fault,
            never = self.proof_alarms.poll_forever(self.engine.client()) => never,
            never = Box::pin(self.signing_policy_monitor.poll_forever(&self.engine)) => never,
            never = self.access_log.log_unauthenticated_summaries_forever() => never,
        }
    }

    async fn run_engine(&self) -> DeskFault {
        let Some(trust) = self.ledger_trust_monitor.get() else { return Arc::clone(&self.engine).run().await };
        // Verify the ledger before the engine resubmits the transactions left by an earlier process.
        if let Err(fault) = trust.wait_until_ledger_verified(&self.engine).await {
            return fault;
        }
        tokio::select! {
            fault = Arc::clone(&self.engine).run() => fault,
            fault = trust.verify_ledger_periodically(&self.engine) => {
                self.engine.mark_journal_unverified();
                fault
            }
        }
    }

    /// Sets the trust file, so that [`Self::run`] fails on a fork, a rollback or a different ledger. Call this once,
    /// before `run`.
    pub fn set_trust_file(&self, file: TrustFile) {
        self.ledger_trust_monitor.get_or_init(|| LedgerTrustMonitor::new(file));
    }

    /// Makes the desk assume that the ledger contains all of the journal's events. Operators use this when the ledger
    /// has pruned the history needed to verify that. Call this before [`Self::run`].
    pub fn assume_same_ledger(&self) {
        self.engine.follower().assume_ledger_continuity();
    }

    /// Marks a journal from an earlier release as having no missing batches, at the operator's request. Call this after
    /// the desk has started.
    pub async fn assume_journal_complete(&self) -> Result<(), DeskFault> {
        self.engine.journal().assume_history_complete().await.map_err(DeskFault::JournalFailed)
    }

    /// Stores the outstanding settlement proofs and account movements before shutdown, because the ledger may prune
    /// them before the next start. Gives up after a few seconds.
    pub async fn archive_proofs_before_shutdown(&self) {
        if self.engine.not_ready_reason().is_none() {
            let archive_future = futures::future::join(
                self.engine.proof_archiver().archive_all(),
                self.engine.statements().wait_until_all_recorded(),
            );
            drop(tokio::time::timeout(SHUTDOWN_ARCHIVE_TIMEOUT, archive_future).await);
        }
    }

    /// Waits until the desk has started and is ready to serve requests.
    pub async fn wait_until_started(&self) {
        self.engine.wait_until_started().await;
    }

    /// Closes the event streams. In-flight instructions continue.
    pub fn stop(&self) {
        self.engine.stop();
        self.access_log.log_unauthenticated_summary();
    }

    /// Runs work on the blocking thread pool, for long computations and calls to the disk or a key service.
    pub(crate) async fn run_blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, HttpFailure> + Send + 'static,
    ) -> Result<T, HttpFailure> {
        let desk = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&desk)).await;
        done.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))?
    }
}

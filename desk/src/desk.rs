//! A desk's parts, and its life from opening its files to following the ledger.

use std::fs;
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt;
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client::strategy::Outbox;
use client::{Client, Consistency};
use proto::{Problem, ProblemKind};
use rest::IdempotencyKeys;
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::access_log::AccessLog;
use crate::amounts::Descriptions;
use crate::fault::DeskFault;
use crate::holdings::HoldingCounts;
use crate::journal::DeskJournal;
use crate::keyed::Keyed;
use crate::keys::KeyService;
use crate::names::Names;
use crate::pulse::Pulse;
use crate::races::Races;
use crate::strategies::{Strategies, StrategyChoice};
use crate::tokens::Tokens;
use crate::uploads::Uploads;

/// Instructions under way at most; further ones wait. Each takes some kilobytes.
const UNDER_WAY_MAX: usize = 32_768;
/// How long a read waits for the journal.
const CATCH_UP_PATIENCE: Duration = Duration::from_secs(10);

/// What a desk needs besides a client.
#[derive(Debug)]
pub struct DeskOptions {
    /// The folder for its journal, outbox, tokens and access log. Only one desk can use it at a time.
    pub data_dir: PathBuf,
    /// The keys of the parties that it acts for.
    pub keys: Arc<dyn KeyService>,
    /// The file of the address book.
    pub address_book: PathBuf,
    /// The file with the administrator's token. It is made if it does not exist.
    pub token_file: PathBuf,
    /// The contention strategies.
    pub strategies: StrategyChoice,
    /// Whether to set the journal aside and read the ledger anew.
    pub new_journal: bool,
}

/// A desk. It serves nothing but its health until [`Self::run`] has caught up with the ledger.
#[derive(Debug)]
pub struct Desk {
    pub(crate) client: Client,
    pub(crate) data_dir: PathBuf,
    pub(crate) names: Names,
    pub(crate) descriptions: Descriptions,
    pub(crate) tokens: Tokens,
    pub(crate) access_log: AccessLog,
    pub(crate) idempotency_keys: IdempotencyKeys,
    pub(crate) outbox: Outbox,
    pub(crate) journal: DeskJournal,
    pub(crate) strategies: Strategies,
    pub(crate) under_way: Arc<Semaphore>,
    /// One instruction at a time for each reference, and for each terms.
    pub(crate) turns: Keyed<tokio::sync::Mutex<()>>,
    /// Wakes those who wait for terms to be proposed.
    pub(crate) awaited: Keyed<Notify>,
    /// The last batch whose events the journal has.
    pub(crate) reached: watch::Sender<u64>,
    /// Whether the ledger has been found to continue the journal.
    pub(crate) is_own_ledger: watch::Sender<bool>,
    /// Whether it has caught up since its start.
    pub(crate) started: watch::Sender<bool>,
    /// Why it does not follow the ledger at the moment.
    pub(crate) trouble: Mutex<Option<String>>,
    pub(crate) uploads: Uploads,
    pub(crate) pulse: Pulse,
    pub(crate) holding_counts: HoldingCounts,
    pub(crate) races: tokio::sync::Mutex<Races>,
    pub(crate) stopping: CancellationToken,
}

impl Desk {
    /// Opens the desk's files. Needs no node, but must be called on a runtime.
    ///
    /// # Errors
    /// If a file cannot be used, another desk uses the folder, or a strategy cannot be chosen.
    pub fn open(client: Client, options: DeskOptions) -> Result<Arc<Self>, DeskFault> {
        let folder = &options.data_dir;
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(folder)
            .map_err(|fault| DeskFault::file(folder, fault))?;
        let outbox = Outbox::open(folder.join("outbox")).map_err(|fault| {
            match fault.source.kind() == ErrorKind::ResourceBusy {
                true => DeskFault::InUse(folder.clone()),
                false => DeskFault::file(&fault.path, fault.source),
            }
        })?;
        let names = Names::open(options.address_book, folder.join("followed.txt"), options.keys)?;
        Ok(Arc::new(Self {
            strategies: Strategies::new(&client, &outbox, options.strategies, &names.book())?,
            journal: DeskJournal::open(&folder.join("journal.sqlite"), options.new_journal)?,
            tokens: Tokens::open(folder.join("tokens.json"), &options.token_file)?,
            access_log: AccessLog::open(folder.join("access"))?,
            client,
            data_dir: folder.clone(),
            names,
            outbox,
            descriptions: Descriptions::default(),
            idempotency_keys: IdempotencyKeys::default(),
            under_way: Arc::new(Semaphore::new(UNDER_WAY_MAX)),
            turns: Keyed::default(),
            awaited: Keyed::default(),
            reached: watch::Sender::new(0),
            is_own_ledger: watch::Sender::new(false),
            started: watch::Sender::new(false),
            trouble: Mutex::default(),
            uploads: Uploads::default(),
            pulse: Pulse::default(),
            holding_counts: HoldingCounts::default(),
            races: tokio::sync::Mutex::default(),
            stopping: CancellationToken::new(),
        }))
    }

    /// Follows the ledger, finishes what an earlier process has left, and then lets the desk serve. Waits for nodes that are
    /// down. Returns only if the desk cannot go on.
    pub async fn run(self: Arc<Self>) -> DeskFault {
        let start = async {
            if let Err(fault) = self.recover().await {
                return fault;
            }
            self.started.send_replace(true);
            self.names.reload_for_ever().await
        };
        tokio::select! {
            fault = self.follow() => fault,
            fault = start => fault,
        }
    }

    /// Waits until the desk serves.
    pub async fn until_started(&self) {
        drop(self.started.subscribe().wait_for(|started| *started).await);
    }

    /// Ends the streams of events. Instructions that are under way go on.
    pub fn stop(&self) {
        self.stopping.cancel();
    }

    /// Waits until the journal has a batch.
    pub(crate) async fn until_reached(&self, batch: u64) {
        drop(self.reached.subscribe().wait_for(|reached| *reached >= batch).await);
    }

    /// Waits until the journal has everything that the ledger has acknowledged so far.
    pub(crate) async fn until_current(&self) -> Result<(), Problem> {
        let newest = self.client.position(Consistency::Linearizable).await?.batch;
        let late = |_elapsed| Problem::new(ProblemKind::StaleRead, "the desk's journal is behind the ledger");
        timeout(CATCH_UP_PATIENCE, self.until_reached(newest)).await.map_err(late)
    }

    /// Why the desk should get no requests at the moment.
    pub(crate) fn unready(&self) -> Option<String> {
        let trouble = self.trouble.lock().unwrap_or_else(PoisonError::into_inner).clone();
        let catching_up = || format!("the desk is catching up with the ledger, at batch {}", *self.reached.borrow());
        trouble.or_else(|| (!*self.started.borrow()).then(catching_up))
    }
}

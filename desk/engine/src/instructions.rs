//! The settlement day: instructions that the desk keeps until they are approved, due, matched and funded.
//!
//! ```text
//! caller ─► intake, changes ─► book ─► queues ─► attempt ─► settler ─► ledger
//!                               │ ▲                                      │
//!                      store ◄──┘ └── scheduler ◄── journal, holdings ◄──┘
//! ```
//! Invariants:
//! 1. No caller is told, and nothing is sent, what the store does not have durably.
//! 2. Only the journal says that an instruction has settled.
//! 3. An instruction is held, amended, cancelled or expires only while no transaction and no offer of it can settle.
//! 4. All attempts of an instruction use up the same reference, or propose the same terms. So the ledger lets one of them settle.

mod hold;
mod steps;
mod codec;
mod entry;

pub(crate) mod store;
mod matching;
mod offer;
mod funds;
mod queues;
mod sums;
mod book;
mod request;
mod intake;
mod changes;
mod start;
mod scheduler;
mod attempt;
mod netting;
mod view;
mod search;
mod of_files;

use std::path::Path;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use client::Client;
use client::strategy::Outbox;
use ledger::{AssetType, Quantity};
use proto::Problem;
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use crate::base::disk::DeskDisk;
use crate::base::error::DeskFault;
use crate::base::keyed::Keyed;
use crate::history::assets::Assets;
use crate::history::follower::Follower;
use crate::history::holdings::Holdings;
use crate::history::journal::Journal;
use crate::history::lookup::Lookup;
use crate::history::names::Names;
use crate::history::references::References;
use crate::history::view::Presenter;
use crate::model::calendar::{DeskTimeZone, SettlementDate};
use crate::model::sight::Sight;
use crate::settle::gate::SettlementGate;
use crate::settle::proposals::Proposals;
use crate::settle::settings::{DayRules, DaySettings};
use crate::settle::settler::Settler;

use book::{Book, OpenEntry};
use netting::Netting;
use scheduler::RETRY_PAUSE;
use store::{InstructionStore, RestoreKind, StoredDay};

pub use entry::KeptState;
pub use of_files::{FileApproval, FileInstructions, PartyAmount};
pub(crate) use of_files::{FileMark, LineRequest, StatedTerms};
pub use search::{DaySums, KeptPage, KeptSearch, StateSum};
pub use view::{FieldDifference, KeptPreview, KeptSettlement, KeptStep, KeptView, NearMatch};

/// How long an answer waits for an instruction that is settling.
const EXAMINATION_TIMEOUT: Duration = Duration::from_secs(10);

/// The file of a desk's kept instructions. It is opened before the journal, which it has to doubt if that is new.
#[derive(Debug)]
pub(crate) struct InstructionFile {
    store: InstructionStore,
    stored: StoredDay,
    pub(crate) gate: Arc<SettlementGate>,
}

impl InstructionFile {
    pub(crate) fn open(disk: &dyn DeskDisk, folder: &Path, is_journal_new: bool) -> Result<Self, DeskFault> {
        let ((store, stored), gate) =
            (InstructionStore::open(disk, folder, is_journal_new)?, Arc::<SettlementGate>::default());
        let rules = stored.settings.as_deref().map(DayRules::decode).transpose();
        gate.set_rules(rules.map_err(|why| DeskFault::file(&folder.join(store::FILE), why))?.unwrap_or_default());
        Ok(Self { store, stored, gate })
    }
}

/// The parts of the engine that a day uses.
#[derive(Debug)]
pub(crate) struct DayDependencies {
    pub(crate) client: Client,
    pub(crate) disk: Arc<dyn DeskDisk>,
    pub(crate) outbox: Outbox,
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

/// Keeps instructions, and settles them when it can.
#[derive(Debug)]
pub struct Day {
    client: Client,
    disk: Arc<dyn DeskDisk>,
    outbox: Outbox,
    journal: Arc<Journal>,
    names: Arc<Names>,
    assets: Arc<Assets>,
    follower: Arc<Follower>,
    lookup: Arc<Lookup>,
    references: References,
    proposals: Arc<Proposals>,
    settler: Arc<Settler>,
    holdings: Arc<Holdings>,
    presenter: Arc<Presenter>,
    store: InstructionStore,
    doubt: Option<RestoreKind>,
    gate: Arc<SettlementGate>,
    book: Mutex<Book>,
    /// Wakes the scheduler.
    wake: Notify,
    netting: Netting,
    /// The number of the newest instruction. It is locked while new ones are admitted, and while the settings change.
    last_number: tokio::sync::Mutex<u64>,
    /// One change at a time for each instruction.
    changes: Keyed<tokio::sync::Mutex<()>>,
    /// The position after which the journal's events are new to the book; `None` while it does not follow them.
    events_read: tokio::sync::Mutex<Option<Option<u64>>>,
    /// The adoptions of the journal that the book has seen.
    adoptions_read: AtomicU64,
}

impl Day {
    pub(crate) fn new(InstructionFile { store, stored, gate }: InstructionFile, parts: DayDependencies) -> Arc<Self> {
        Arc::new(Self {
            references: References::new(&parts.journal, &parts.lookup),
            book: Mutex::new(Book::new(&parts.names, &gate)),
            client: parts.client,
            disk: parts.disk,
            outbox: parts.outbox,
            journal: parts.journal,
            names: parts.names,
            assets: parts.assets,
            follower: parts.follower,
            lookup: parts.lookup,
            proposals: parts.proposals,
            settler: parts.settler,
            holdings: parts.holdings,
            presenter: parts.presenter,
            store,
            doubt: stored.doubt,
            gate,
            wake: Notify::new(),
            netting: Netting::default(),
            last_number: tokio::sync::Mutex::new(stored.last_number),
            changes: Keyed::default(),
            events_read: tokio::sync::Mutex::default(),
            adoptions_read: AtomicU64::new(0),
        })
    }

    /// The desk's time zone.
    pub fn time_zone(&self) -> DeskTimeZone {
        self.gate.rules().zone
    }

    /// Today in that zone.
    pub fn today(&self) -> SettlementDate {
        self.time_zone().date_at(self.client.now())
    }

    /// Whether any amount needs an approval.
    pub fn has_approvals(&self) -> bool {
        !self.gate.rules().approval_above.is_empty()
    }

    /// Whether it needs an approval to deliver so much.
    pub fn is_above_approval(&self, asset: &AssetType, quantity: Quantity) -> bool {
        self.gate.rules().is_above_approval(asset, quantity)
    }

    /// The settings, as far as they concern a caller.
    ///
    /// # Errors
    /// If no node answers about an asset.
    pub async fn settings(&self, sight: &Sight) -> Result<DaySettings, Problem> {
        self.gate.rules().shown(sight, &self.names, &self.assets).await
    }

    /// Changes the settings that `change` names, and returns them all. A trial only says what they would be. Approval amounts and
    /// tolerances count for what is kept or amended from then on.
    ///
    /// # Errors
    /// If a setting is invalid, or cannot be stored.
    pub async fn change_settings(&self, change: &DaySettings, is_trial: bool) -> Result<DaySettings, Problem> {
        let _guard = self.last_number.lock().await;
        let rules = self.gate.rules().changed(change, &self.names, &self.assets).await?;
        let shown = rules.shown(&Sight::ALL, &self.names, &self.assets).await?;
        if !is_trial {
            // in this order, because the write goes on if the caller leaves
            let stored = self.store.set_settings(rules.encode());
            self.gate.set_rules(rules);
            if change.netting_groups.is_some() {
                self.with_book(|book| book.queues.reseed_all());
            }
            stored.await?;
            self.wake.notify_one();
        }
        Ok(shown)
    }

    /// Loads the open instructions, once the outbox is finished and the journal is current. Waits for nodes that are down.
    pub(crate) async fn start(&self) -> Result<(), DeskFault> {
        while let Err(problem) = self.load().await {
            if problem.kind == proto::ProblemKind::StorageFailed {
                return Err(DeskFault::Journal(problem));
            }
            tracing::warn!(%problem, "kept instructions cannot be compared with the ledger yet");
            sleep(RETRY_PAUSE).await;
        }
        self.with_book(|book| book.is_started = true);
        self.store.clear_doubt().await.map_err(DeskFault::Journal)
    }

    /// Settles what becomes possible. Returns only if the store has failed.
    pub(crate) async fn run(self: &Arc<Self>) -> DeskFault {
        tokio::select! {
            // the desk stops with the fault
            biased;
            fault = self.store.until_failed() => fault,
            never = self.schedule_for_ever() => never,
            never = self.net_for_ever() => never,
        }
    }

    /// Reads or changes the book, and hands what has changed to the store.
    fn with_book<T>(&self, work: impl FnOnce(&mut Book) -> T) -> T {
        let (mut book, now) = (self.book.lock().unwrap_or_else(PoisonError::into_inner), self.client.now());
        book.set_time(now, self.time_zone().date_at(now));
        let (was_empty, mut changed) = (book.entries.is_empty(), book.refresh());
        let result = work(&mut book);
        changed.extend(book.refresh());
        self.store.write(changed);
        self.netting.notice(&book.queues);
        if book.has_work() || (was_empty && !book.entries.is_empty()) {
            self.wake.notify_one();
        }
        result
    }

    /// Waits until an instruction has ended, or meets a condition.
    async fn until(&self, number: u64, is_met: impl Fn(&OpenEntry) -> bool) {
        let watch =
            |book: &mut Book| book.entries.get(&number).filter(|it| !is_met(it)).is_some().then(|| book.watch(number));
        while let Some(refreshed) = self.with_book(watch).flatten() {
            drop(refreshed.await);
        }
    }

    /// Waits for some seconds at most until these instructions are no longer settling.
    async fn until_examined(&self, numbers: Vec<u64>) {
        let examined = async {
            for number in numbers {
                self.until(number, |open| open.counted.state != KeptState::Settling).await;
            }
        };
        drop(timeout(EXAMINATION_TIMEOUT, Box::pin(examined)).await);
    }
}

//! Applies what the journal and the ledger know to the book.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::strategy::Outbox;
use client::{Client, Outcome, SignedTransaction};
use ledger::{Party, SettlementReference};
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep, timeout};

use super::entry::{KeptState, QueuedInstruction};
use super::offer::is_locked_by;
use super::state::{BookStore, EXAMINATION_TIMEOUT};
use super::store::RestoreKind;
use crate::base::disk::DeskDisk;
use crate::base::error::disk_failed;
use crate::history::calendar::Calendar;
use crate::history::follower::Follower;
use crate::history::journal::{Journal, JournalSearch};
use crate::history::lookup::Lookup;
use crate::history::view::Presenter;
use crate::model::record::{OfferReference, SettlementRecord, SettlementStatus};
use crate::settle::recovery::references_of;

mod start;

/// Events that are read together.
const PAGE_EVENTS: usize = 1_024;

/// How often a file looks whether its instructions have come to rest.
const REST_PAUSE: Duration = Duration::from_millis(25);

/// Brings the book up to date with the journal and the ledger.
#[derive(Debug)]
pub(super) struct Reconciler {
    pub(super) client: Client,
    pub(super) disk: Arc<dyn DeskDisk>,
    pub(super) outbox: Outbox,
    pub(super) calendar: Arc<Calendar>,
    pub(super) journal: Arc<Journal>,
    pub(super) follower: Arc<Follower>,
    pub(super) lookup: Arc<Lookup>,
    pub(super) presenter: Arc<Presenter>,
    pub(super) state: Arc<BookStore>,
    pub(super) doubt: Option<RestoreKind>,
    /// The position after which the journal's events are new to the book; `None` while it does not follow them.
    pub(super) events_read: tokio::sync::Mutex<Option<Option<u64>>>,
    /// The adoptions of the journal that the book has seen.
    pub(super) adoptions_read: AtomicU64,
}

impl Reconciler {
    /// Applies the journal's new events to the book.
    pub(super) async fn read_events(&self) -> Result<(), Problem> {
        let mut read = self.events_read.lock().await;
        let mut after = match *read {
            Some(after) => after,
            None => self.read_offers().await.inspect(|_| self.state.wake.notify_one())?,
        };
        loop {
            *read = Some(after);
            let search = JournalSearch { after, all_events: true, limit: PAGE_EVENTS, ..JournalSearch::default() };
            let page = self.journal.search(search).await?;
            self.state.with_book(|book| page.records.iter().for_each(|record| book.apply(record)));
            after = page.end.or(after);
            if !page.has_more {
                *read = Some(after);
                return Ok(());
            }
        }
    }

    /// Offers that were made or have ended in a gap are no new events.
    pub(super) async fn read_after_gap(&self) -> Result<(), Problem> {
        let adoptions = self.journal.adoptions();
        self.read_offers().await?;
        let offered: Vec<QueuedInstruction> = self.state.with_book(|book| {
            book.entries.values().map(|open| &open.entry).filter(|entry| entry.is_offered).cloned().collect()
        });
        for entry in offered.chunks(1) {
            match self.compare(entry).await {
                // one lost outcome must not stop all other instructions
                Err(lost) if lost.kind == ProblemKind::OutcomeUnknown => {}
                compared => _ = compared?,
            }
        }
        self.adoptions_read.store(adoptions, Ordering::Relaxed);
        Ok(())
    }

    /// Gives the book what the journal has of these instructions. Returns whether a reference of theirs is used.
    pub(super) async fn compare(&self, entries: &[QueuedInstruction]) -> Result<bool, Problem> {
        let mut found = Vec::new();
        for entry in entries {
            found.push((entry.number, self.on_record(entry).await?));
        }
        self.state.with_book(|book| {
            for (number, (used, offered)) in &found {
                used.iter().chain(offered).for_each(|record| book.apply(record));
                used.iter().for_each(|record| book.apply_use(*number, record));
            }
        });
        Ok(found.iter().any(|(_, (used, _))| used.is_some()))
    }

    /// Sends the transactions of these instructions again until each has an outcome, and waits for the journal to have it. Returns
    /// whether the ledger has forgotten one.
    pub(super) async fn resolve_sent(&self, entries: &[QueuedInstruction]) -> Result<bool, Problem> {
        let (outbox, own) =
            (self.outbox.clone(), entries.iter().flat_map(QueuedInstruction::references).collect::<Vec<_>>());
        let is_own = |sent: &&SignedTransaction| {
            references_of(sent).iter().any(|(party, given)| {
                let seller = OfferReference::read(given.as_str()).map(|offer| offer.own);
                own.iter().any(|(by, own)| by == party && (own == given || seller == Some(own.as_str())))
            })
        };
        let kept = self.disk.run(move || outbox.kept()).await?.map_err(|fault| disk_failed("outbox", fault))?;
        let mut is_forgotten = false;
        for sent in kept.iter().filter(is_own) {
            let mut outcome = self.client.submit(sent).await;
            if let Outcome::Unknown { token, .. } = &outcome {
                outcome = self.client.resolve(token).await;
            }
            match outcome {
                Outcome::Committed { .. } | Outcome::Rejected { .. } => {}
                Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::PositionUnavailable => {
                    is_forgotten = true
                }
                Outcome::Unknown { problem, .. } | Outcome::Refused { problem } => return Err(problem),
            }
        }
        self.follower.until_current().await?;
        self.read_events().await.map(|()| is_forgotten)
    }

    /// What is open or has settled under a reference, as far as the journal knows.
    pub(super) async fn use_of(
        &self,
        (party, reference): &(Party, SettlementReference),
    ) -> Result<Option<SettlementRecord>, Problem> {
        let record = match self.journal.of_reference(*party, reference).await {
            // its instruction has said so, and a person has ended it
            Err(lost) if lost.kind == ProblemKind::OutcomeUnknown => None,
            record => record?,
        };
        Ok(record.filter(|record| matches!(record.status(), SettlementStatus::Open | SettlementStatus::Settled)))
    }

    /// Waits until none of these instructions is settling or about to get its funds, or until none has settled for some seconds.
    pub(super) async fn until_at_rest(&self, mut numbers: Vec<u64>) {
        let mut deadline = Instant::now() + EXAMINATION_TIMEOUT;
        while !numbers.is_empty() && Instant::now() < deadline {
            drop(timeout(EXAMINATION_TIMEOUT, self.read_events()).await);
            let before = numbers.len();
            let is_moving = self.state.with_book(|book| {
                numbers.retain(|number| book.entries.contains_key(number));
                let is_busy = book.is_busy() || self.state.netting.is_pending(&book.queues);
                let mut states = numbers.iter().filter_map(|number| Some(book.entries.get(number)?.counted.state));
                states.any(|state| state == KeptState::Settling || (is_busy && state == KeptState::LackingFunds))
            });
            if !is_moving {
                return;
            }
            if numbers.len() < before {
                deadline = Instant::now() + EXAMINATION_TIMEOUT;
            }
            sleep(REST_PAUSE).await;
        }
    }

    /// What the journal has of an instruction: the settlement that has used one of its references, and its last offer.
    pub(super) async fn on_record(
        &self,
        entry: &QueuedInstruction,
    ) -> Result<(Option<SettlementRecord>, Option<SettlementRecord>), Problem> {
        let mut offered = if entry.makes_offers() { self.journal.of_terms(entry.terms().id()).await? } else { None };
        let mut used = self.lookup.recall_all(&entry.references()).await?.into_iter().flatten().next();
        // it may have other terms, from another desk or from after a backup
        offered = used
            .take_if(|record| entry.is_offered_by(record))
            .filter(|record| is_locked_by(record, &entry.party()))
            .or(offered);
        if used.is_none() && self.may_have_missed(entry) {
            used = Box::pin(self.accepted_offer(entry)).await?;
        }
        Ok((used, offered))
    }

    /// Whether an offer of it may have settled without the journal's knowledge. That uses none of its references on the ledger.
    pub(super) fn may_have_missed(&self, entry: &QueuedInstruction) -> bool {
        entry.makes_offers() && self.lookup.has_gaps(&entry.party())
    }

    /// Asks for one offer after another. A private ledger tells nobody about pruned terms, but remembers each reference with its end.
    async fn accepted_offer(&self, entry: &QueuedInstruction) -> Result<Option<SettlementRecord>, Problem> {
        let mut offer = entry.offer_before_first();
        loop {
            match self.lookup.recall(entry.party(), entry.party(), &offer.advance()?).await? {
                Some(record) if record.status() != SettlementStatus::Settled => {}
                found => return Ok(found),
            }
        }
    }

    /// Gives the book the offers that are open. Returns the position after which events are new to it.
    async fn read_offers(&self) -> Result<Option<u64>, Problem> {
        let position = self.journal.last_position().await?;
        let open = self.journal.open_proposals().await?;
        self.state.with_book(|book| open.iter().for_each(|record| book.apply(record)));
        Ok(position)
    }
}

//! Says so where neither the ledger nor the journal can tell whether a party has used a reference.
//!
//! That takes both: batches that the journal lacks for the party, and a ledger that has forgotten their references. A desk whose
//! journal is whole never asks the ledger here.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Consistency, ForgottenReferences};
use ledger::Party;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::history::follower::Follower;
use crate::history::names::Names;
use crate::model::record::{SettlementRecord, time_text};

/// How long the ledger may take to answer, and for how long it is not asked again if it has not.
const PATIENCE: Duration = Duration::from_secs(5);

/// Makes the warnings of answers that depend on forgotten references.
#[derive(Debug)]
pub struct Warnings {
    client: Client,
    names: Arc<Names>,
    follower: Arc<Follower>,
    /// Is held while the ledger is asked, so that all who wait share its answer.
    known: Mutex<LedgerMemory>,
}

#[derive(Debug, Default)]
struct LedgerMemory {
    /// The batch as of which the ledger has answered.
    batch: Option<u64>,
    forgotten: Option<ForgottenReferences>,
    silent_until: Option<Instant>,
}

impl Warnings {
    pub(crate) fn new(client: &Client, names: &Arc<Names>, follower: &Arc<Follower>) -> Arc<Self> {
        let (names, follower) = (Arc::clone(names), Arc::clone(follower));
        Arc::new(Self { client: client.clone(), names, follower, known: Mutex::default() })
    }

    /// For a settlement whose references were taken as new: those of the viewer and of the desk's parties.
    pub async fn of_settlement(&self, record: &SettlementRecord, viewer: Option<Party>) -> Vec<String> {
        let parties = record.references.iter().map(|(party, ..)| *party);
        self.before(parties.filter(|party| Some(*party) == viewer || self.names.is_followed(party)), record.batch).await
    }

    /// For an answer that takes a reference of these parties as unused, as far as the journal has come.
    pub async fn of_unused(&self, parties: impl IntoIterator<Item = Party>) -> Vec<String> {
        self.before(parties, self.follower.reached() + 1).await
    }

    /// At most one warning, about the references of these parties in the batches before this one.
    async fn before(&self, parties: impl IntoIterator<Item = Party>, batch: u64) -> Vec<String> {
        let mut parties: Vec<Party> = parties.into_iter().filter(|it| !self.follower.has_all_of(it, batch)).collect();
        if parties.is_empty() {
            return Vec::new();
        }
        // a batch is judged by the memory after the one before it; boxed, so that the rare call enlarges no instruction's task
        let what = match Box::pin(self.forgotten(batch.saturating_sub(1))).await {
            Some(None) => return Vec::new(),
            Some(Some(forgotten)) => {
                parties.retain(|party| !self.follower.has_all_of(party, forgotten.before_batch.min(batch)));
                format!("the ledger has pruned references from before {}", time_text(forgotten.until))
            }
            None => "the ledger does not report whether it has pruned references".to_owned(),
        };
        parties.dedup();
        let names: Vec<String> = parties.iter().map(|party| self.names.book().party_text(party)).collect();
        let warning = format!(
            "{what}, and this desk's journal does not cover all of that period for {}, so the reference may have \
             settled before. Check your own records",
            names.join(", ")
        );
        if names.is_empty() { Vec::new() } else { vec![warning] }
    }

    /// What the ledger has forgotten at this batch or a later one; `None` if it does not answer.
    async fn forgotten(&self, batch: u64) -> Option<Option<ForgottenReferences>> {
        let mut known = self.known.lock().await;
        if known.batch >= Some(batch) {
            return Some(known.forgotten);
        }
        if known.silent_until.is_none_or(|until| until <= Instant::now()) {
            if let Ok(Ok(status)) = timeout(PATIENCE, self.client.forgotten_references(Consistency::Linearizable)).await
            {
                *known =
                    LedgerMemory { batch: Some(status.head.batch), forgotten: status.forgotten, silent_until: None };
                return Some(status.forgotten);
            }
            known.silent_until = Some(Instant::now() + PATIENCE);
        }
        None
    }
}

//! The start of a desk: finishes the transactions that an earlier process has left in the outbox, and catches up.

use std::time::Duration;

use client::{Consistency, Outcome, SignedTransaction};
use futures::future::try_join_all;
use ledger::transaction::ReceivedTransaction;
use ledger::{Note, Party, SettlementReference};
use proto::ProblemKind;
use tokio::time::{sleep, timeout};

use crate::desk::Desk;
use crate::fault::DeskFault;
use crate::journal::{JournalSearch, SettlementFilter};
use crate::record::SettlementStatus;

/// The pause before the ledger is asked again.
const PAUSE: Duration = Duration::from_millis(200);
/// After this long without an answer, the desk says what to check.
const SILENCE: Duration = Duration::from_secs(5);
/// How often progress is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

impl Desk {
    pub(crate) async fn recover(&self) -> Result<(), DeskFault> {
        // first, so that nothing is sent to another ledger than the journal's. An empty ledger needs no catching up
        self.catch_up().await;
        drop(self.is_own_ledger.subscribe().wait_for(|is_own| *is_own).await);
        let finished = loop {
            let found =
                self.outbox.recover(&self.client).await.map_err(|fault| DeskFault::file(&fault.path, fault.source))?;
            if found.iter().all(|(_, outcome)| outcome.is_definite() || is_forgotten(outcome)) {
                break found;
            }
            sleep(PAUSE).await;
        };
        self.catch_up().await;
        for (transaction, _) in finished.iter().filter(|(_, outcome)| is_forgotten(outcome)) {
            let (id, references) = (transaction.id(), references_of(transaction));
            tracing::warn!(transaction = %id, "the ledger has forgotten whether this transaction happened");
            self.journal.run(move |tables| tables.set_forgotten(&id, &references)).await.map_err(DeskFault::Journal)?;
        }
        let ids: Vec<_> = finished.iter().map(|(transaction, _)| transaction.id()).collect();
        let withdrawn = try_join_all(ids.iter().map(|id| self.outbox.withdraw(id))).await;
        withdrawn.map_err(|fault| DeskFault::file(&fault.path, fault.source))?;
        if !ids.is_empty() {
            tracing::info!(transactions = ids.len(), "finished what an earlier process had sent");
        }
        self.watch_open_proposals().await
    }

    /// Waits until the journal has everything that the ledger has acknowledged so far.
    async fn catch_up(&self) {
        let newest = loop {
            match timeout(SILENCE, self.client.position(Consistency::Linearizable)).await {
                Ok(Ok(head)) => break head.batch,
                // the follower reports it
                Ok(Err(_problem)) => sleep(PAUSE).await,
                Err(_elapsed) => tracing::warn!(
                    "no node answers yet: the endpoints have to be gRPC ports, and a majority of the nodes has to run"
                ),
            }
        };
        while timeout(PROGRESS_INTERVAL, self.until_reached(newest)).await.is_err() {
            tracing::info!(batch = *self.reached.borrow(), of = newest, "reading the ledger");
        }
    }

    /// Opens the strategies that have locked funds, because they return them after their expiry.
    async fn watch_open_proposals(&self) -> Result<(), DeskFault> {
        let filter = SettlementFilter { status: Some(SettlementStatus::Open), ..SettlementFilter::default() };
        let mut search = JournalSearch { filter, limit: usize::MAX, ..JournalSearch::default() };
        loop {
            let asked = search.clone();
            let page = self.journal.run(move |tables| tables.search(&asked)).await.map_err(DeskFault::Journal)?;
            for (_, locked) in page.records.iter().flat_map(|record| &record.allocations) {
                let Ok(signer) = self.names.signer(&locked.return_to) else { continue };
                while self.strategies.of(&signer, &[locked.asset]).await.is_err() {
                    sleep(PAUSE).await;
                }
            }
            if !page.has_more {
                return Ok(());
            }
            search.after = page.end;
        }
    }
}

fn is_forgotten(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::PositionUnavailable)
}

fn references_of(transaction: &SignedTransaction) -> Vec<(Party, SettlementReference)> {
    let notes = ReceivedTransaction::decode(transaction.bytes()).map(|received| received.into_transaction().body.notes);
    let reference = |note| match note {
        Note::Reference { party, reference, .. } => Some((party, reference)),
        Note::Description(_) => None,
    };
    notes.unwrap_or_default().into_iter().filter_map(reference).collect()
}

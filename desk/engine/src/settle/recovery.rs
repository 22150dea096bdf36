//! Startup recovery, which completes the transactions that an earlier process left in the outbox and catches up with
//! the ledger.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::Outbox;
use client::{Client, Consistency, Outcome, SignedTransaction};
use futures::future::try_join_all;
use futures::{StreamExt, stream};
use ledger::transaction::ReceivedTransaction;
use ledger::{Note, Party, SettlementReference};
use proto::ProblemKind;
use proto::privacy::CredentialRefusal;
use tokio::time::{sleep, timeout};

use crate::base::disk::DeskDisk;
use crate::base::error::DeskFault;
use crate::history::follower::Follower;
use crate::history::journal::Journal;
use crate::history::names::Names;
use crate::settle::strategies::Strategies;

/// The maximum number of outbox transactions that are resubmitted concurrently.
const RESUBMISSIONS_MAX: usize = 64;
/// The delay before a ledger request is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long the desk waits for a response before it logs a troubleshooting hint.
const WARN_AFTER: Duration = Duration::from_secs(5);
/// How often progress is logged.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The recovery steps that the engine runs before it accepts instructions.
#[derive(Debug)]
pub(crate) struct Recovery {
    client: Client,
    disk: Arc<dyn DeskDisk>,
    outbox: Outbox,
    journal: Arc<Journal>,
    names: Arc<Names>,
    follower: Arc<Follower>,
    strategies: Arc<Strategies>,
}

impl Recovery {
    pub(crate) fn new(
        client: &Client,
        disk: &Arc<dyn DeskDisk>,
        outbox: &Outbox,
        journal: &Arc<Journal>,
        names: &Arc<Names>,
        follower: &Arc<Follower>,
        strategies: &Arc<Strategies>,
    ) -> Self {
        Self {
            client: client.clone(),
            disk: Arc::clone(disk),
            outbox: outbox.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            follower: Arc::clone(follower),
            strategies: Arc::clone(strategies),
        }
    }

    pub(crate) async fn run(&self) -> Result<(), DeskFault> {
        // the follower reports an unreachable ledger
        while self.names.has_party_files() && self.names.refresh_keys().await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
        // Catch up first, so that nothing is sent to a ledger other than the journal's. An empty ledger needs no
        // catching up.
        self.catch_up().await;
        self.follower.until_ledger_is_verified().await;
        let is_own_outbox = self.journal.owns_outbox().await.map_err(DeskFault::Journal)?;
        let finished = if is_own_outbox { self.complete_outbox().await? } else { self.look_up_outcomes().await? };
        self.catch_up().await;
        for (transaction, _) in finished.iter().filter(|(_, is_pruned)| *is_pruned) {
            let (id, references) = (transaction.id(), references_of(transaction));
            tracing::warn!(transaction = %id, "the ledger has pruned the outcome of this transaction, or the desk has no key that may read it");
            self.journal.record_pruned_outcome(id, references).await.map_err(DeskFault::Journal)?;
        }
        let ids: Vec<_> = finished.iter().map(|(transaction, _)| transaction.id()).collect();
        let withdrawn = try_join_all(ids.iter().map(|id| self.outbox.withdraw(id))).await;
        withdrawn.map_err(|fault| DeskFault::file(&fault.path, fault.source))?;
        if !is_own_outbox {
            self.journal.take_outbox_ownership().await.map_err(DeskFault::Journal)?;
        } else if !ids.is_empty() {
            tracing::info!(
                transactions = ids.len(),
                "completed the transactions that were in flight before the restart"
            );
        }
        self.watch_open_proposals().await
    }

    /// Resubmits the outbox's transactions until each is resolved. Returns each transaction and whether its outcome is
    /// unavailable.
    async fn complete_outbox(&self) -> Result<Vec<(SignedTransaction, bool)>, DeskFault> {
        loop {
            if self.names.has_party_files() {
                Box::pin(self.resubmit_with_current_keys()).await?;
            }
            let now = self.client.now();
            let outcomes =
                self.outbox.recover(&self.client).await.map_err(|fault| DeskFault::file(&fault.path, fault.source))?;
            // A copy with newer signatures may have committed, so the ledger is asked before its references are used again.
            let is_hidden = |sent: &SignedTransaction| now >= sent.valid_until() && self.is_unreadable(sent);
            if outcomes.iter().all(|(sent, outcome)| outcome.is_definite() || is_pruned(outcome) || is_hidden(sent)) {
                return Ok(outcomes.into_iter().map(|(sent, outcome)| (sent, !outcome.is_definite())).collect());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Looks up the outcomes of the outbox's transactions without resubmitting them, for an outbox that may come from a
    /// backup or another ledger history. The original callers received either no response or a response that must
    /// remain true.
    async fn look_up_outcomes(&self) -> Result<Vec<(SignedTransaction, bool)>, DeskFault> {
        let mut outcomes = Vec::new();
        'kept: for sent in self.load_outbox().await? {
            let client = self.client.reading_as(signers_of(&sent));
            let status = loop {
                match client.transaction(&sent.id(), Consistency::Linearizable, false).await {
                    Ok(status) => break status,
                    // The signer's key is missing, retired or blocked, so a private ledger withholds the outcome.
                    Err(problem)
                        if CredentialRefusal::from_problem(&problem) == Some(CredentialRefusal::Needed)
                            || self.is_unreadable(&sent) =>
                    {
                        outcomes.push((sent, true));
                        continue 'kept;
                    }
                    // The follower logs the failure.
                    Err(_problem) => sleep(RETRY_PAUSE).await,
                }
            };
            let is_pruned = status.sequenced.is_none() && sent.valid_until() <= status.forgotten_until;
            if status.sequenced.is_none() && !is_pruned {
                let references: Vec<_> =
                    references_of(&sent).iter().map(|(_, reference)| reference.to_string()).collect();
                tracing::warn!(transaction = %sent.id(), ?references, "the transaction is not in this ledger and was not resubmitted: send its instruction again");
            }
            outcomes.push((sent, is_pruned));
        }
        Ok(outcomes)
    }

    /// Whether a private ledger withholds the outcome, because the desk can read for none of the signers.
    fn is_unreadable(&self, sent: &SignedTransaction) -> bool {
        self.client.is_known_private() && !signers_of(sent).iter().any(|party| self.client.can_read_for(party))
    }

    /// Resubmits the outbox, with new signatures where a rotation has retired them. Otherwise a swap would delay the start until
    /// it expires.
    async fn resubmit_with_current_keys(&self) -> Result<(), DeskFault> {
        let signers: Vec<_> =
            self.names.own_parties().iter().filter_map(|party| self.names.signer(party).ok()).collect();
        let (client, signers) = (&self.client, &signers);
        let resubmit = |sent: SignedTransaction| async move {
            drop(client.reauthorize(&sent, signers, client.submit(&sent).await).await);
        };
        stream::iter(self.load_outbox().await?).for_each_concurrent(RESUBMISSIONS_MAX, resubmit).await;
        Ok(())
    }

    async fn load_outbox(&self) -> Result<Vec<SignedTransaction>, DeskFault> {
        let outbox = self.outbox.clone();
        let stored = self.disk.run(move || outbox.kept()).await.map_err(DeskFault::Journal)?;
        stored.map_err(|fault| DeskFault::file(&fault.path, fault.source))
    }

    /// Waits until the journal has everything that the ledger has acknowledged so far.
    async fn catch_up(&self) {
        let newest = loop {
            match timeout(WARN_AFTER, self.client.position(Consistency::Linearizable)).await {
                Ok(Ok(head)) => break head.batch,
                // The follower logs the failure.
                Ok(Err(_problem)) => sleep(RETRY_PAUSE).await,
                Err(_elapsed) => tracing::warn!(
                    "no node has responded yet: check that the endpoints are gRPC ports and that a majority of the \
                     nodes is running"
                ),
            }
        };
        while timeout(PROGRESS_INTERVAL, self.follower.until_reached(newest)).await.is_err() {
            tracing::info!(batch = self.follower.reached_batch(), of = newest, "reading the ledger");
        }
    }

    /// Starts the strategies that have funds locked in open proposals, so that they refund the allocations on expiry.
    async fn watch_open_proposals(&self) -> Result<(), DeskFault> {
        let open = self.journal.open_proposals().await.map_err(DeskFault::Journal)?;
        for (_, locked) in open.iter().flat_map(|record| &record.allocations) {
            while let Ok(signer) = self.names.signer(&locked.return_to)
                && self.strategies.get_or_open(&signer, &[locked.asset]).await.is_err()
            {
                sleep(RETRY_PAUSE).await;
            }
        }
        Ok(())
    }
}

fn is_pruned(outcome: &Outcome) -> bool {
    matches!(outcome, Outcome::Unknown { problem, .. } if problem.kind == ProblemKind::PositionUnavailable)
}

fn signers_of(transaction: &SignedTransaction) -> Vec<Party> {
    ReceivedTransaction::decode(transaction.bytes()).map(|it| it.into_transaction().body.signers).unwrap_or_default()
}

pub(crate) fn references_of(transaction: &SignedTransaction) -> Vec<(Party, SettlementReference)> {
    let notes = ReceivedTransaction::decode(transaction.bytes()).map(|received| received.into_transaction().body.notes);
    let reference = |note| match note {
        Note::Reference { party, reference, .. } => Some((party, reference)),
        Note::Description(_) => None,
    };
    notes.unwrap_or_default().into_iter().filter_map(reference).collect()
}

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
use crate::history::follower::LedgerFollower;
use crate::history::journal::Journal;
use crate::history::names::NameRegistry;
use crate::settle::strategies::ContentionStrategies;

/// The maximum number of outbox transactions that are resubmitted concurrently.
const CONCURRENT_RESUBMISSIONS_MAX: usize = 64;
/// The delay before a ledger request is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a starting desk waits for any node to respond before it logs a troubleshooting hint.
const NO_RESPONSE_WARNING_DELAY: Duration = Duration::from_secs(5);
/// How often a starting desk logs its progress in catching up with the ledger.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// The recovery steps that the engine runs before it accepts instructions.
#[derive(Debug)]
pub(crate) struct StartupRecovery {
    client: Client,
    disk: Arc<dyn DeskDisk>,
    outbox: Outbox,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    strategies: Arc<ContentionStrategies>,
}

impl StartupRecovery {
    pub(crate) fn new(
        client: &Client,
        disk: &Arc<dyn DeskDisk>,
        outbox: &Outbox,
        journal: &Arc<Journal>,
        names: &Arc<NameRegistry>,
        follower: &Arc<LedgerFollower>,
        strategies: &Arc<ContentionStrategies>,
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
        // Retry without logging, because the task that follows the ledger already reports when the ledger is
        // unreachable.
        while self.names.has_party_files() && self.names.refresh_keys().await.is_err() {
            sleep(RETRY_PAUSE).await;
        }
        // Catch up and verify the ledger's identity first, so that transactions are resubmitted only to the ledger that
        // the journal was built from. Verification is awaited separately, because catching up returns immediately if
        // the ledger is empty.
        self.wait_for_journal_catch_up().await;
        self.follower.wait_until_continuity_verified().await;
        let is_own_outbox = self.journal.owns_outbox().await.map_err(DeskFault::JournalFailed)?;
        let finished_transactions =
            if is_own_outbox { self.resubmit_outbox_until_resolved().await? } else { self.look_up_outcomes().await? };
        self.wait_for_journal_catch_up().await;
        for (transaction, _) in finished_transactions.iter().filter(|(_, is_pruned)| *is_pruned) {
            let (id, references) = (transaction.id(), references_of(transaction));
            tracing::warn!(transaction = %id, "the ledger has pruned the outcome of this transaction, or the desk has no key that may read it");
            self.journal.record_pruned_outcome(id, references).await.map_err(DeskFault::JournalFailed)?;
        }
        let ids: Vec<_> = finished_transactions.iter().map(|(transaction, _)| transaction.id()).collect();
        let removal_result = try_join_all(ids.iter().map(|id| self.outbox.withdraw(id))).await;
        removal_result.map_err(|fault| DeskFault::file(&fault.path, fault.source))?;
        if !is_own_outbox {
            self.journal.take_outbox_ownership().await.map_err(DeskFault::JournalFailed)?;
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
    async fn resubmit_outbox_until_resolved(&self) -> Result<Vec<(SignedTransaction, bool)>, DeskFault> {
        loop {
            if self.names.has_party_files() {
                Box::pin(self.resubmit_with_current_keys()).await?;
            }
            let now = self.client.now();
            let outcomes =
                self.outbox.recover(&self.client).await.map_err(|fault| DeskFault::file(&fault.path, fault.source))?;
            // Stop waiting for an expired transaction if the desk has no permission to read its outcome. A re-signed
            // copy may have committed, so record the outcome as unavailable. The desk then queries the ledger before it
            // reuses the transaction's references.
            let is_expired_and_unreadable =
                |sent: &SignedTransaction| now >= sent.valid_until() && self.is_outcome_unreadable(sent);
            if outcomes
                .iter()
                .all(|(sent, outcome)| outcome.is_definite() || is_pruned(outcome) || is_expired_and_unreadable(sent))
            {
                return Ok(outcomes.into_iter().map(|(sent, outcome)| (sent, !outcome.is_definite())).collect());
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Looks up the outcomes of the outbox's transactions without resubmitting them. This is used if the outbox may
    /// come from a backup or another ledger history, where resubmitting could contradict a response that a caller has
    /// already received.
    async fn look_up_outcomes(&self) -> Result<Vec<(SignedTransaction, bool)>, DeskFault> {
        let mut outcomes = Vec::new();
        'outbox: for sent in self.load_outbox().await? {
            let client = self.client.reading_as(signers_of(&sent));
            let status = loop {
                match client.transaction(&sent.id(), Consistency::Linearizable, false).await {
                    Ok(status) => break status,
                    // Record the outcome as unavailable. A private ledger withholds it if the signer's key is missing,
                    // retired or blocked.
                    Err(problem)
                        if CredentialRefusal::from_problem(&problem) == Some(CredentialRefusal::Missing)
                            || self.is_outcome_unreadable(&sent) =>
                    {
                        outcomes.push((sent, true));
                        continue 'outbox;
                    }
                    // Retry without logging, because the task that follows the ledger already logs the failure.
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

    /// Returns whether the desk cannot read the transaction's outcome, because the ledger is private and the desk has
    /// no read access for any of the signers.
    fn is_outcome_unreadable(&self, sent: &SignedTransaction) -> bool {
        self.client.is_known_private() && !signers_of(sent).iter().any(|party| self.client.can_read_for(party))
    }

    /// Resubmits the outbox's transactions, re-signing any whose keys have been rotated out. Without new signatures, a
    /// pending swap would delay startup until the swap expires.
    async fn resubmit_with_current_keys(&self) -> Result<(), DeskFault> {
        let signers: Vec<_> =
            self.names.own_parties().iter().filter_map(|party| self.names.signer(party).ok()).collect();
        let (client, signers) = (&self.client, &signers);
        let resubmit = |sent: SignedTransaction| async move {
            drop(client.reauthorize(&sent, signers, client.submit(&sent).await).await);
        };
        stream::iter(self.load_outbox().await?).for_each_concurrent(CONCURRENT_RESUBMISSIONS_MAX, resubmit).await;
        Ok(())
    }

    async fn load_outbox(&self) -> Result<Vec<SignedTransaction>, DeskFault> {
        let outbox = self.outbox.clone();
        let load_result = self.disk.run(move || outbox.kept()).await.map_err(DeskFault::JournalFailed)?;
        load_result.map_err(|fault| DeskFault::file(&fault.path, fault.source))
    }

    /// Waits until the journal has everything that the ledger has acknowledged so far.
    async fn wait_for_journal_catch_up(&self) {
        let newest = loop {
            match timeout(NO_RESPONSE_WARNING_DELAY, self.client.position(Consistency::Linearizable)).await {
                Ok(Ok(head)) => break head.batch,
                // Retry without logging, because the task that follows the ledger already logs the failure.
                Ok(Err(_problem)) => sleep(RETRY_PAUSE).await,
                Err(_elapsed) => tracing::warn!(
                    "no node has responded yet: check that the endpoints are gRPC ports and that a majority of the \
                     nodes is running"
                ),
            }
        };
        while timeout(PROGRESS_INTERVAL, self.follower.wait_for_batch(newest)).await.is_err() {
            tracing::info!(batch = self.follower.last_written_batch(), of = newest, "reading the ledger");
        }
    }

    /// Starts the contention strategies of the parties that have funds locked in open proposals, so that the funds are
    /// refunded when the proposals expire.
    async fn watch_open_proposals(&self) -> Result<(), DeskFault> {
        let open = self.journal.open_proposals().await.map_err(DeskFault::JournalFailed)?;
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

//! Warns when neither the ledger nor the journal can tell whether a party has used a reference.
//!
//! A warning requires both that the journal is missing batches for the party, and that the ledger has pruned the
//! references of those batches. With a complete journal, this module never queries the ledger.

use std::sync::Arc;
use std::time::Duration;

use client::{Client, Consistency, ForgottenReferences};
use ledger::Party;
use tokio::sync::Mutex;
use tokio::time::{Instant, timeout};

use crate::history::follower::LedgerFollower;
use crate::history::names::NameRegistry;
use crate::model::record::{SettlementRecord, format_rfc3339};

/// How long to wait for the ledger's response, and how long to back off after a failure.
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);

/// Produces warnings for responses that may be affected by pruned references.
#[derive(Debug)]
pub struct PruningWarnings {
    client: Client,
    names: Arc<NameRegistry>,
    follower: Arc<LedgerFollower>,
    /// The cached result of asking the ledger which references it has pruned. The lock is held during the query, so
    /// that all waiting callers share one response.
    retention: Mutex<ReferenceRetention>,
}

#[derive(Debug, Default)]
struct ReferenceRetention {
    /// The ledger's latest batch at the time of the last successful query, or `None` before the first.
    last_queried_at_batch: Option<u64>,
    pruned_references: Option<ForgottenReferences>,
    backoff_until: Option<Instant>,
}

impl PruningWarnings {
    pub(crate) fn new(client: &Client, names: &Arc<NameRegistry>, follower: &Arc<LedgerFollower>) -> Arc<Self> {
        let (names, follower) = (Arc::clone(names), Arc::clone(follower));
        Arc::new(Self { client: client.clone(), names, follower, retention: Mutex::default() })
    }

    /// Returns a warning if the settlement's references may have been used before, in pruned history. Only the
    /// references of `viewer` and the desk's parties are checked.
    pub async fn for_settlement(&self, record: &SettlementRecord, viewer: Option<Party>) -> Vec<String> {
        let parties = record.references.iter().map(|(party, ..)| *party);
        self.for_references_before_batch(
            parties.filter(|party| Some(*party) == viewer || self.names.is_followed(party)),
            record.batch,
        )
        .await
    }

    /// Returns a warning if a reference of `parties` that appears unused may have been used in pruned history. The
    /// check covers all batches up to the end of the journal.
    pub async fn for_unused_reference(&self, parties: impl IntoIterator<Item = Party>) -> Vec<String> {
        self.for_references_before_batch(parties, self.follower.last_written_batch() + 1).await
    }

    /// Returns at most one warning, if references that `parties` used before `batch` may be missing from both the
    /// journal and the ledger.
    async fn for_references_before_batch(&self, parties: impl IntoIterator<Item = Party>, batch: u64) -> Vec<String> {
        let mut parties: Vec<Party> =
            parties.into_iter().filter(|it| !self.follower.has_complete_history(it, batch)).collect();
        if parties.is_empty() {
            return Vec::new();
        }
        // Query as of the previous batch, because a batch is validated against the references retained at that point.
        // The future is boxed, so that this rare call does not enlarge every instruction's task.
        let cause = match Box::pin(self.fetch_pruned_references(batch.saturating_sub(1))).await {
            Some(None) => return Vec::new(),
            Some(Some(pruned)) => {
                parties.retain(|party| !self.follower.has_complete_history(party, pruned.before_batch.min(batch)));
                format!("the ledger has pruned references from before {}", format_rfc3339(pruned.until))
            }
            None => "the ledger does not report whether it has pruned references".to_owned(),
        };
        parties.dedup();
        let names: Vec<String> = parties.iter().map(|party| self.names.address_book().party_text(party)).collect();
        let warning = format!(
            "{cause}, and this desk's journal does not cover all of that period for {}, so the reference may have \
             settled before. Check your own records",
            names.join(", ")
        );
        if names.is_empty() { Vec::new() } else { vec![warning] }
    }

    /// Returns which references the ledger has pruned as of `batch` or later, or `None` if the ledger does not respond.
    async fn fetch_pruned_references(&self, batch: u64) -> Option<Option<ForgottenReferences>> {
        let mut retention = self.retention.lock().await;
        if retention.last_queried_at_batch >= Some(batch) {
            return Some(retention.pruned_references);
        }
        if retention.backoff_until.is_none_or(|until| until <= Instant::now()) {
            if let Ok(Ok(status)) =
                timeout(QUERY_TIMEOUT, self.client.forgotten_references(Consistency::Linearizable)).await
            {
                *retention = ReferenceRetention {
                    last_queried_at_batch: Some(status.head.batch),
                    pruned_references: status.forgotten,
                    backoff_until: None,
                };
                return Some(status.forgotten);
            }
            retention.backoff_until = Some(Instant::now() + QUERY_TIMEOUT);
        }
        None
    }
}

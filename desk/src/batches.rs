//! Reads batches and their visible transactions: all transactions on an open ledger, and only the desk's own on a
//! private ledger.

use client::{Client, Consistency, Update, Watch};
use desk_engine::Visibility;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use ledger::batch::BatchRecord;
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, Limits, OutcomeRecord};
use proto::{Problem, ProblemKind};

/// The maximum number of transactions fetched concurrently from a private ledger.
const CONCURRENT_FETCHES_MAX: usize = 8;

/// A batch whose transactions are not decoded or fetched yet.
#[derive(Debug)]
pub(crate) enum FetchedBatch {
    Full(BatchRecord),
    /// A batch of a private ledger, with only the records of the desk's parties.
    OwnPartiesOnly(Update),
}

/// A transaction with its outcome.
pub(crate) type TransactionWithOutcome = (OutcomeRecord, ReceivedTransaction);

/// Streams every batch, starting at batch number `first`.
pub(crate) async fn stream_batches_from(
    client: &Client,
    first: u64,
) -> Result<BoxStream<'static, Result<FetchedBatch, Problem>>, Problem> {
    client.cluster().await?;
    if !client.is_known_private() {
        return Ok(client.evidence(first).await?.map_ok(FetchedBatch::Full).boxed());
    }
    let watch = Watch { from_batch: first, parties: Vec::new(), with_records: true };
    Ok(client.updates(&watch).await?.map_ok(FetchedBatch::OwnPartiesOnly).boxed())
}

impl FetchedBatch {
    pub(crate) const fn head(&self) -> Head {
        match self {
            Self::Full(batch) => batch.head,
            Self::OwnPartiesOnly(update) => update.head,
        }
    }

    /// Returns the approximate size of the batch as read, in bytes.
    pub(crate) fn size_bytes(&self) -> usize {
        match self {
            Self::Full(batch) => batch.bundle.len(),
            Self::OwnPartiesOnly(update) => {
                size_of_val(update.created.as_slice()) + size_of_val(update.consumed.as_slice())
            }
        }
    }

    pub(crate) fn records(&self) -> &[OutcomeRecord] {
        match self {
            Self::Full(batch) => &batch.records,
            Self::OwnPartiesOnly(update) => &update.records,
        }
    }

    /// Returns the batch's transactions in log order. On a private ledger each transaction needs a separate request, so
    /// only the transactions selected by `should_fetch` are returned.
    pub(crate) async fn load_transactions(
        self,
        client: &Client,
        should_fetch: fn(&OutcomeRecord) -> bool,
    ) -> Result<Vec<TransactionWithOutcome>, Problem> {
        let invalid_response =
            |fault: &dyn std::fmt::Display| Problem::new(ProblemKind::DoubtfulAnswer, fault.to_string());
        let mut records = match self {
            Self::OwnPartiesOnly(update) => update.records,
            Self::Full(batch) => {
                let decode =
                    move || batch.transactions(&Limits::V1).map(|all| batch.records.into_iter().zip(all).collect());
                let decoded = tokio::task::spawn_blocking(decode).await;
                let decoded = decoded.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))?;
                return decoded.map_err(|fault| invalid_response(&fault));
            }
        };
        records.retain(should_fetch);
        let fetches = stream::iter(records).map(|record| async move {
            let fresh = Consistency::AtLeast(record.sequence.plus(1));
            let Some(bytes) = client.transaction(&record.transaction, fresh, true).await?.body else { return Ok(None) };
            Ok::<_, Problem>(Some((
                record,
                ReceivedTransaction::decode(&bytes).map_err(|fault| invalid_response(&fault))?,
            )))
        });
        let found: Vec<Option<TransactionWithOutcome>> = fetches.buffered(CONCURRENT_FETCHES_MAX).try_collect().await?;
        Ok(found.into_iter().flatten().collect())
    }
}

/// Returns whether the caller may see a transaction. A party-scoped caller sees only transactions that involve one of
/// its parties.
pub(crate) fn is_visible(visibility: &Visibility, (record, received): &TransactionWithOutcome) -> bool {
    let policy_owner = received.policy_change().map(|signed| signed.change.party);
    !visibility.is_scoped()
        || record
            .audience(&received.transaction().body)
            .chain(policy_owner)
            .any(|party| visibility.includes_party(&party))
}

//! Submits many transactions over one stream, for the highest throughput.
//!
//! ```text
//! enqueue ─► window (bounds open submissions) ─► pipeline task ─► stream to one node
//!                  outcomes ◄─ in flight,   by tag ◄─ results, in any order
//! ```
//! Queued submissions are batched into messages. If the stream breaks, every submission without a response is resent
//! unchanged to the next node. A busy node stalls the pipeline, and callers then wait once the limit on open
//! submissions is reached.

mod in_flight;
mod pipeline;

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use proto::{Problem, ProblemKind};
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::Instant;

use crate::connection::client::{Client, single_outcome};
use crate::transaction::outcome::{Outcome, SignedSubmission};
use crate::transaction::prepared::SignedTransaction;

use in_flight::InFlightSubmission;

/// The limits of a [`Submitter`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SubmitterOptions {
    /// The maximum number of open submissions, which are queued or awaiting a response. Further submissions wait.
    pub open_max: usize,
    /// The maximum number of submissions in one message.
    pub message_submissions_max: usize,
    /// The size in bytes at which no more submissions are added to a message. The last submission may take the message
    /// over this size.
    pub message_bytes_max: usize,
}

impl Default for SubmitterOptions {
    /// Returns the default limits. They allow four full bundles of submissions in flight, which keeps the leader busy
    /// even on a high-latency link. A message is limited to a quarter of a bundle's size, so that results arrive
    /// steadily.
    fn default() -> Self {
        Self { open_max: 16_384, message_submissions_max: 1_024, message_bytes_max: 1024 * 1024 }
    }
}

/// A handle to a background task that pipelines submissions over one stream. Clones share the task, which exits once
/// all clones are dropped and every submission has an outcome.
#[derive(Debug, Clone)]
pub struct Submitter {
    client: Client,
    queue: mpsc::UnboundedSender<InFlightSubmission>,
    // A semaphore that limits the number of submissions that are queued or awaiting a response.
    in_flight_permits: Arc<Semaphore>,
}

/// A future that resolves to the outcomes of an enqueued submission, one per transaction.
#[derive(Debug)]
pub struct PendingOutcomes {
    submission: SignedSubmission,
    outcomes: oneshot::Receiver<Vec<Outcome>>,
}

impl Future for PendingOutcomes {
    type Output = Vec<Outcome>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Vec<Outcome>> {
        Pin::new(&mut self.outcomes).poll(context).map(|received| match received {
            Ok(outcomes) => outcomes,
            // Report an unknown outcome, because the pipeline's task was aborted and the transactions that it had sent
            // may still commit.
            Err(_aborted) => {
                let problem = Problem::new(ProblemKind::Cancelled, "the pipeline was stopped");
                self.submission.outcomes_after_failure(&problem, true)
            }
        })
    }
}

impl Submitter {
    /// Spawns the background task that pipelines this client's submissions. Must be called on a tokio runtime.
    #[must_use]
    pub fn start(client: &Client, options: SubmitterOptions) -> Self {
        let (queue, receiver) = mpsc::unbounded_channel();
        seams::tasks::spawn(pipeline::run(client.clone(), options, receiver));
        Self {
            client: client.clone(),
            queue,
            in_flight_permits: Arc::new(Semaphore::new(options.open_max.min(Semaphore::MAX_PERMITS))),
        }
    }

    /// Submits a transaction and waits for its outcome. Once the transaction is enqueued, dropping the future does not
    /// cancel it.
    pub async fn submit(&self, transaction: SignedTransaction) -> Outcome {
        single_outcome(self.enqueue(&[transaction]).await.await)
    }

    /// Submits independent transactions, and returns their outcomes in input order.
    pub async fn submit_many(&self, transactions: impl IntoIterator<Item = SignedTransaction>) -> Vec<Outcome> {
        let mut pending = Vec::new();
        for transaction in transactions {
            pending.push(self.enqueue(&[transaction]).await);
        }
        let mut outcomes = Vec::with_capacity(pending.len());
        for outcome in pending {
            outcomes.push(single_outcome(outcome.await));
        }
        outcomes
    }

    /// Enqueues one transaction or atomic group, first waiting until fewer than `open_max` submissions are open. The
    /// client's deadline starts after that wait.
    ///
    /// # Panics
    /// Does not panic in practice, because the semaphore that limits open submissions is never closed.
    pub async fn enqueue(&self, members: &[SignedTransaction]) -> PendingOutcomes {
        let submission = SignedSubmission::from_transactions(members);
        let permit = Arc::clone(&self.in_flight_permits).acquire_owned().await.expect("the window is never closed");
        let (reply, outcomes) = oneshot::channel();
        let deadline: Instant = self.client.new_call_deadline();
        let in_flight = InFlightSubmission::new(submission.clone(), deadline, reply, permit);
        // Ignore a send error. If the pipeline has stopped, the submission is dropped, which wakes the caller's future
        // with an error.
        let _queued = self.queue.send(in_flight);
        PendingOutcomes { submission, outcomes }
    }

    /// How many submissions can be enqueued now without waiting.
    #[must_use]
    pub fn room(&self) -> usize {
        self.in_flight_permits.available_permits()
    }
}

//! Submits transactions in the background while a runbook is executed, and checks afterwards that their outcomes are
//! unchanged.

use std::sync::Arc;

use client::{Client, Consistency, Outcome, SignedTransaction};
use ledger::{AssetType, Contract, Party};
use seams::sync::Mutex;
use tokio::task::JoinHandle;

use super::clients::{build_signed_issuance, eventually, key, with_timeout};
use super::pace::LoadThrottle;
use super::runner::RunbookRunner;

/// Transactions and the outcomes that clients received for them. An acknowledged outcome must never change.
pub(crate) type AcknowledgedOutcomes = Vec<(SignedTransaction, Outcome)>;

pub(crate) async fn commit_with_retries(
    client: &Client,
    transaction: SignedTransaction,
) -> (SignedTransaction, Outcome) {
    // Resubmit while the outcome is unknown, which can happen if the leader changes on a busy machine. Resubmission is
    // idempotent.
    let known = |outcome: Outcome| (!matches!(outcome, Outcome::Unknown { .. })).then_some(outcome);
    let outcome = eventually(|| async { known(client.submit(&transaction).await) }).await;
    assert!(outcome.is_committed(), "{outcome:?}");
    (transaction, outcome)
}

/// A background task that submits transactions one at a time until it is stopped.
pub(crate) struct BackgroundLoad {
    outcomes: Arc<Mutex<AcknowledgedOutcomes>>,
    throttle: LoadThrottle,
    task: JoinHandle<()>,
}

impl BackgroundLoad {
    pub(crate) fn start(client: Client) -> Self {
        let outcomes = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&outcomes);
        let throttle = LoadThrottle::default();
        let task_throttle = throttle.clone();
        let task = tokio::spawn(async move {
            loop {
                task_throttle.tick().await;
                let transaction = build_signed_issuance(&client, &key(1), key(2).party(), 1).await;
                // Resubmit until the transaction commits, so that no committed transaction goes unrecorded.
                let outcome = loop {
                    let outcome = client.submit(&transaction).await;
                    if outcome.is_committed() {
                        break outcome;
                    }
                };
                shared.lock().push((transaction, outcome));
            }
        });
        Self { outcomes, throttle, task }
    }

    /// Waits until more transactions are committed.
    pub(crate) async fn wait_for_progress(&self) {
        let count = || self.outcomes.lock().len();
        self.throttle.wait_for_progress(5, count).await;
    }

    /// Stops the load. Returns all recorded outcomes.
    pub(crate) async fn stop(self) -> AcknowledgedOutcomes {
        self.task.abort();
        drop(self.task.await);
        self.outcomes.lock().drain(..).collect()
    }
}

/// Sends each transaction again and checks that its outcome is unchanged.
pub(crate) async fn assert_outcomes_unchanged(client: &Client, outcomes: &AcknowledgedOutcomes) {
    for (transaction, outcome) in outcomes {
        let again = with_timeout(client.submit(transaction)).await;
        let (Outcome::Committed { record, batch }, Outcome::Committed { record: first, batch: first_batch }) =
            (&again, outcome)
        else {
            panic!("{again:?} after {outcome:?}")
        };
        assert_eq!((record, batch), (first, first_batch), "sent again, it has its first outcome");
    }
}

/// Asserts that the nodes on the given hosts have the same ledger.
pub(crate) async fn assert_same_ledger(runner: &RunbookRunner, host_letters: &str) {
    let newest = with_timeout(runner.client(host_letters).head(Consistency::Linearizable)).await.unwrap().head;
    for letter in host_letters.chars() {
        let node_client = runner.client(&letter.to_string());
        let node_head = with_timeout(node_client.head(Consistency::AtLeast(newest.size))).await.unwrap().head;
        if node_head.batch == newest.batch {
            assert_eq!(node_head.hash(), newest.hash(), "{letter}");
        } else {
            let proof = with_timeout(node_client.consistency(newest.size, node_head.size)).await.unwrap();
            let (old, new) = (&newest.log_root, &node_head.log_root);
            let sizes = (newest.size.get(), node_head.size.get());
            ledger::merkle::verify_consistency(sizes.0, old, sizes.1, new, &proof.hashes).unwrap();
        }
    }
}

/// Returns a party's balance of an asset, and the number of outputs that make up the balance.
pub(crate) async fn balance_and_output_count(client: &Client, owner: &Party, asset: AssetType) -> (i128, usize) {
    let (mut sum, mut count, mut after) = (0, 0, None);
    loop {
        let page =
            with_timeout(client.holdings(owner, after.as_ref(), 1_000, Consistency::Linearizable)).await.unwrap();
        for output in &page.outputs {
            if let Contract::Position(position) = &output.contract
                && position.asset == asset
            {
                sum += position.quantity.minor_units();
                count += 1;
            }
        }
        after = page.next;
        if after.is_none() {
            return (sum, count);
        }
    }
}

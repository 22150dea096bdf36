//! Submits transactions during an operator's work, and checks afterwards that their outcomes still hold.

use std::sync::{Arc, Mutex};

use client::{Client, Consistency, Outcome, SignedTransaction};
use ledger::{AssetType, Contract, Party};
use tokio::task::JoinHandle;

use super::clients::{eventually, in_time, issue, key};
use super::pace::LoadThrottle;
use super::runner::RunbookRunner;

/// Transactions with the outcomes that clients received. These must never change.
pub(crate) type AcknowledgedOutcomes = Vec<(SignedTransaction, Outcome)>;

pub(crate) async fn commit_with_retries(
    client: &Client,
    transaction: SignedTransaction,
) -> (SignedTransaction, Outcome) {
    // On a busy machine, leadership may change, so an outcome may be unknown. Then the transaction is sent again, which is safe.
    let known = |outcome: Outcome| (!matches!(outcome, Outcome::Unknown { .. })).then_some(outcome);
    let outcome = eventually(|| async { known(client.submit(&transaction).await) }).await;
    assert!(outcome.is_committed(), "{outcome:?}");
    (transaction, outcome)
}

/// Submits one transaction after another until it is stopped.
pub(crate) struct BackgroundLoad {
    outcomes: Arc<Mutex<AcknowledgedOutcomes>>,
    pace: LoadThrottle,
    task: JoinHandle<()>,
}

impl BackgroundLoad {
    pub(crate) fn start(client: Client) -> Self {
        let outcomes = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&outcomes);
        let pace = LoadThrottle::default();
        let paced = pace.clone();
        let task = tokio::spawn(async move {
            loop {
                paced.tick().await;
                let transaction = issue(&client, &key(1), key(2).party(), 1).await;
                // a transaction that is refused or unknown is sent again, so that every committed one is recorded
                let outcome = loop {
                    let outcome = client.submit(&transaction).await;
                    if outcome.is_committed() {
                        break outcome;
                    }
                };
                shared.lock().unwrap().push((transaction, outcome));
            }
        });
        Self { outcomes, pace, task }
    }

    /// Waits until more transactions are committed.
    pub(crate) async fn wait_for_progress(&self) {
        let count = || self.outcomes.lock().unwrap().len();
        self.pace.wait_for_progress(5, count).await;
    }

    /// Stops the load. Returns all recorded outcomes.
    pub(crate) async fn stop(self) -> AcknowledgedOutcomes {
        self.task.abort();
        drop(self.task.await);
        self.outcomes.lock().unwrap().drain(..).collect()
    }
}

/// Sends each transaction again and checks that its outcome is unchanged.
pub(crate) async fn assert_outcomes_unchanged(client: &Client, outcomes: &AcknowledgedOutcomes) {
    for (transaction, outcome) in outcomes {
        let again = in_time(client.submit(transaction)).await;
        let (Outcome::Committed { record, batch }, Outcome::Committed { record: first, batch: first_batch }) =
            (&again, outcome)
        else {
            panic!("{again:?} after {outcome:?}")
        };
        assert_eq!((record, batch), (first, first_batch), "sent again, it has its first outcome");
    }
}

/// Checks that these nodes have the same ledger.
pub(crate) async fn assert_same_ledger(stage: &RunbookRunner, letters: &str) {
    let newest = in_time(stage.client(letters).head(Consistency::Linearizable)).await.unwrap().head;
    for letter in letters.chars() {
        let own = stage.client(&letter.to_string());
        let held = in_time(own.head(Consistency::AtLeast(newest.size))).await.unwrap().head;
        if held.batch == newest.batch {
            assert_eq!(held.hash(), newest.hash(), "{letter}");
        } else {
            let proof = in_time(own.consistency(newest.size, held.size)).await.unwrap();
            let (old, new) = (&newest.log_root, &held.log_root);
            let sizes = (newest.size.get(), held.size.get());
            ledger::merkle::verify_consistency(sizes.0, old, sizes.1, new, &proof.hashes).unwrap();
        }
    }
}

/// A party's total of an asset, and the number of outputs that hold it.
pub(crate) async fn total_held(client: &Client, owner: &Party, asset: AssetType) -> (i128, usize) {
    let (mut sum, mut count, mut after) = (0, 0, None);
    loop {
        let page = in_time(client.holdings(owner, after.as_ref(), 1_000, Consistency::Linearizable)).await.unwrap();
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

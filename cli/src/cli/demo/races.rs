//! Attempts double spends during the demo, so that the demo's proofs cover real conflicts.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::bail;
use client::{Client, Key, Outcome, Submitter, SubmitterOptions};
use ledger::{AssetType, Quantity, Rejection, TransactionId};

const PAUSE_BETWEEN_RACES: Duration = Duration::from_millis(200);

/// The results of the demo's double-spend attempts. In each attempt, two payments raced to spend one coin, and exactly
/// one committed.
pub(super) struct DoubleSpendRaces {
    /// The ids of the transactions that committed in the double-spend attempts: each coin's issuance, and the payment
    /// that spent it.
    committed_transactions: Vec<TransactionId>,
    supply: Vec<(AssetType, Quantity)>,
    /// The batch that contains the winning payment of the first double-spend race.
    first_race_batch: Option<u64>,
}

impl DoubleSpendRaces {
    /// Prints the number of double-spend attempts, and adds their committed transactions and issued supply to `summary`
    /// for the final audit.
    pub(super) fn add_to_summary(self, summary: &mut ::bench::trade::TradingSummary) {
        if let Some(batch) = self.first_race_batch {
            eprintln!(
                "Attempted {} double spends, and exactly one spend won each race. The first is in batch {batch}",
                self.supply.len()
            );
        }
        summary.acknowledged_transactions.extend(self.committed_transactions);
        summary.supply.extend(self.supply);
    }
}

/// Repeatedly issues a coin and pays it to two receivers at once, until `stop` is set.
pub(super) async fn run(client: &Client, stop: &AtomicBool) -> anyhow::Result<DoubleSpendRaces> {
    // Derive the keys from fixed seeds. They need not be secret, because the demo's ledger is temporary.
    let [payer, receivers @ ..] = [1, 2, 3].map(|seed| Key::from_seed([seed; 32]));
    let (asset, one_unit) = (AssetType { issuer: payer.party(), symbol: "COIN".parse()? }, Quantity::new(1));
    let submitter = Submitter::start(client, SubmitterOptions::default());
    let mut races = DoubleSpendRaces { committed_transactions: Vec::new(), supply: Vec::new(), first_race_batch: None };
    while !stop.load(Ordering::Relaxed) {
        let prepared = client.begin().await?.issue(asset, payer.party(), one_unit).prepare()?;
        let (coin, issuance) = (prepared.outputs(), prepared.sign(&payer)?.finish()?);
        let issuance_outcome = client.submit(&issuance).await;
        if !issuance_outcome.is_committed() {
            bail!("an issuance did not commit: {issuance_outcome:?}");
        }
        let mut payments = Vec::new();
        for receiver in &receivers {
            let mut builder = client.begin().await?;
            builder.spend_all(&coin).transfer(payer.party(), receiver.party(), asset, one_unit);
            payments.push(builder.prepare()?.sign(&payer)?.finish()?);
        }
        let mut outcomes = submitter.submit_many(payments).await;
        outcomes.sort_by_key(Outcome::is_committed);
        match outcomes.as_slice() {
            [
                Outcome::Rejected { rejection: Rejection::InputSpent { winner, .. }, .. },
                Outcome::Committed { record, batch },
            ] if *winner == record.transaction => {
                races.committed_transactions.extend([issuance.id(), *winner]);
                races.supply.push((asset, one_unit));
                races.first_race_batch.get_or_insert(*batch);
            }
            _ => bail!("two spends of one output did not have exactly one winner: {outcomes:?}"),
        }
        tokio::time::sleep(PAUSE_BETWEEN_RACES).await;
    }
    Ok(races)
}

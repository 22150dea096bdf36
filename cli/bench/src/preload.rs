//! Fills a ledger with unspent outputs before a measurement. The outputs are positions of one asset, spread over many
//! parties.

use client::{Client, Outcome, SignedTransaction, Submitter, SubmitterOptions};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use ledger::{AssetType, Party, Quantity, TransactionId};
use seams::saturating;

use crate::party::derive_party_key;
use crate::trade::TradeFault;

/// The number of outputs per preload transaction. Each transaction is then about 100 KiB, so a 4 MiB bundle holds about
/// 40.
const OUTPUTS_PER_TRANSACTION: u64 = 1_000;
/// The number of parties that own the outputs: enough to spread ownership evenly, and few enough to derive their keys
/// quickly.
const HOLDER_COUNT: u64 = 10_000;
/// The maximum number of transactions in flight, which fills about two bundles.
const IN_FLIGHT_MAX: usize = 64;

/// The transactions and the asset supply that preloading created.
#[derive(Debug)]
pub struct PreloadSummary {
    /// The ids of the committed issuance transactions.
    pub acknowledged_transactions: Vec<TransactionId>,
    /// The asset and its supply.
    pub supply: (AssetType, Quantity),
}

/// Issues `outputs` positions of one unit each. Calls `progress` with the number issued so far.
///
/// # Errors
/// If the ledger does not commit an issuance.
///
/// # Panics
/// Does not panic, because the asset symbol is a valid constant.
pub async fn preload_outputs(
    client: &Client,
    run: u64,
    outputs: u64,
    progress: &(dyn Fn(u64) + Sync),
) -> Result<PreloadSummary, TradeFault> {
    let issuer = derive_party_key(run, "issuer of the preload");
    let asset = AssetType { issuer: issuer.party(), symbol: "LOAD".parse().expect("letters") };
    let holders: Vec<Party> = (0..HOLDER_COUNT.min(outputs))
        .map(|number| derive_party_key(run, &format!("holder {number}")).party())
        .collect();
    let submitter = Submitter::start(client, SubmitterOptions::default());
    let mut summary =
        PreloadSummary { acknowledged_transactions: Vec::new(), supply: (asset, Quantity::new(i128::from(outputs))) };
    let mut holder = holders.iter().cycle();
    let (mut submitted_outputs, mut committed_outputs) = (0, 0);
    let mut in_flight = FuturesUnordered::new();
    while committed_outputs < outputs {
        while submitted_outputs < outputs && in_flight.len() < IN_FLIGHT_MAX {
            let count = OUTPUTS_PER_TRANSACTION.min(outputs - submitted_outputs);
            let mut builder = client.begin().await?;
            for owner in holder.by_ref().take(saturating::to_usize(count)) {
                builder.issue(asset, *owner, Quantity::new(1));
            }
            let transaction = builder.prepare()?.sign(&issuer)?.finish()?;
            submitted_outputs += count;
            in_flight.push(commit_issuance(client, &submitter, transaction, count));
        }
        if let Some(issued) = in_flight.next().await {
            let (transaction, count) = issued?;
            summary.acknowledged_transactions.push(transaction);
            committed_outputs += count;
            progress(committed_outputs);
        }
    }
    Ok(summary)
}

async fn commit_issuance(
    client: &Client,
    submitter: &Submitter,
    transaction: SignedTransaction,
    count: u64,
) -> Result<(TransactionId, u64), TradeFault> {
    let id = transaction.id();
    let mut outcome = submitter.submit(transaction).await;
    // Resolve an unknown outcome until it is definite. This terminates, because every transaction has a definite
    // outcome once its validity period is over.
    while let Outcome::Unknown { token, .. } = outcome {
        outcome = client.resolve(&token).await;
    }
    match outcome {
        Outcome::Committed { .. } => Ok((id, count)),
        Outcome::Refused { problem } => Err(TradeFault::Refused(problem)),
        other @ (Outcome::Rejected { .. } | Outcome::Unknown { .. }) => {
            Err(TradeFault::NotCommitted("a preload issuance", format!("{other:?}")))
        }
    }
}

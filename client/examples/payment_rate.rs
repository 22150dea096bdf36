//! Measures payments from one party, through `settle` or directly through the strategy that it uses.
//!
//! ```text
//! cargo run --release -p client --example payment_rate -- settle|strategy SECONDS CONCURRENCY LEDGER ENDPOINT...
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use client::Key;
use client::settle::Ledger;
use client::strategy::{self, Request, StrategyOptions};
use futures::future::try_join_all;
use ledger::{Leg, Quantity, Terms};
use seams::OsEntropy;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [api, seconds, concurrency, name, endpoints @ ..] = arguments.as_slice() else {
        bail!("usage: payment_rate settle|strategy SECONDS CONCURRENCY LEDGER ENDPOINT...");
    };
    let (duration, concurrency) = (Duration::from_secs(seconds.parse()?), concurrency.parse()?);
    let ledger = Ledger::builder(name).endpoints(endpoints).connect().await?;
    let (key, receiver) = (Key::generate(&OsEntropy), Key::generate(&OsEntropy).party());
    let payer = ledger.account(key.clone()).await?;
    let usd = payer.define_asset("USD", "US dollar", 2).await?;
    let funds = 100_000_000_000_000;
    payer.issue("funds", payer.party(), usd.minor_units(funds)?).await?;

    let (payments, rate) = match api.as_str() {
        "settle" => {
            let cent = usd.minor_units(1)?;
            let shared = payer.clone();
            measure(duration, concurrency, move |reference| {
                let (payer, cent) = (shared.clone(), cent.clone());
                async move { Ok(payer.pay(&reference, receiver, cent).await.map(drop)?) }
            })
            .await?
        }
        "strategy" => {
            let leg = Leg { payer: payer.party(), receiver, asset: usd.id(), quantity: Quantity::new(1) };
            let strategy =
                strategy::open(ledger.client(), key, &"shards:4:200".parse()?, &StrategyOptions::default()).await?;
            measure(duration, concurrency, move |reference| {
                let payment = client::Proposal { terms: Terms { legs: vec![leg], nonce: 0 }, allocations: Vec::new() };
                let pending =
                    reference.try_into().map(|reference| strategy.settle_as(Request::Settle(payment), reference));
                async move { Ok(pending?.await.map(drop)?) }
            })
            .await?
        }
        other => bail!("{other:?} is neither `settle` nor `strategy`"),
    };
    let left = usd.minor_units(funds - i128::from(payments))?;
    ensure!(*payer.balance(&usd).await?.available() == left, "the balance does not match the reported payments");
    println!(r#"{{"payments_per_second": {rate:.0}, "payments": {payments}}}"#);
    Ok(())
}

/// Keeps `concurrency` payments in flight. Returns their number and rate.
async fn measure<F>(
    duration: Duration,
    concurrency: u32,
    pay: impl Fn(String) -> F + Send + Sync + 'static,
) -> anyhow::Result<(u32, f64)>
where
    F: Future<Output = anyhow::Result<()>> + Send,
{
    let (pay, started) = (Arc::new(pay), Instant::now());
    let tasks = (0..concurrency).map(|task| {
        let pay = Arc::clone(&pay);
        tokio::spawn(async move {
            let mut count = 0;
            while started.elapsed() < duration {
                pay(format!("P-{}", count * concurrency + task)).await?;
                count += 1;
            }
            anyhow::Ok(count)
        })
    });
    let payments: u32 = try_join_all(tasks).await?.into_iter().sum::<anyhow::Result<_>>()?;
    Ok((payments, f64::from(payments) / started.elapsed().as_secs_f64()))
}

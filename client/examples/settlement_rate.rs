//! Measures the throughput and latency of settlements between two parties, using the `settle` API. Run by
//! `scripts/measure-sdk`.
//!
//! ```text
//! cargo run --release -p client --example settlement_rate -- payment|controlled|swap|proposal SECONDS CONCURRENCY LEDGER ENDPOINT...
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{bail, ensure};
use client::Key;
use client::settle::{Account, Amount, Ledger, Powers, SwapStep, Trade};
use futures::future::try_join_all;
use seams::OsEntropy;

const WARM_UP_DURATION: Duration = Duration::from_secs(1);
/// The number of further parties that are on the allow list and hold the asset, in the workload `controlled`.
const LISTED_HOLDER_COUNT: usize = 100_000;

struct Workload {
    settlement_method: String,
    buyer: Account,
    seller: Account,
    price: Amount,
    purchase: Trade,
    sale: Trade,
}

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let [kind, seconds, concurrency, name, endpoints @ ..] = arguments.as_slice() else {
        bail!("usage: settlement_rate payment|controlled|swap|proposal SECONDS CONCURRENCY LEDGER ENDPOINT...");
    };
    let (duration, concurrency) = (Duration::from_secs(seconds.parse()?), concurrency.parse()?);
    let open_funded_account = async |symbol| {
        let ledger = Ledger::builder(name).endpoints(endpoints).connect().await?;
        let account = ledger.account(Key::generate(&OsEntropy)).await?;
        let asset = account.define_asset(symbol, symbol, 2).await?;
        account.issue("funds", account.party(), asset.minor_units(100_000_000_000_000)?).await?;
        anyhow::Ok((account, asset.minor_units(1)?))
    };
    let ((buyer, price), (seller, bond)) = futures::try_join!(open_funded_account("USD"), open_funded_account("BOND"))?;
    let price = if kind == "controlled" {
        issue_controlled_asset(&Ledger::builder(name).endpoints(endpoints).connect().await?, &buyer, &seller).await?
    } else {
        price
    };
    let (purchase, sale) = (
        Trade::new(seller.party(), price.clone(), bond.clone()),
        Trade::new(buyer.party(), bond, price.clone()),
    );
    let workload = Arc::new(Workload { settlement_method: kind.clone(), buyer, seller, price, purchase, sale });

    let warm_up_count = workload.run("W", WARM_UP_DURATION, concurrency).await?.len();
    let started = Instant::now();
    let mut latencies = workload.run("S", duration, concurrency).await?;
    let rate = f64::from(u32::try_from(latencies.len())?) / started.elapsed().as_secs_f64();
    ensure!(!latencies.is_empty(), "nothing settled: SECONDS and CONCURRENCY must be positive");
    latencies.sort_unstable();
    let median = latencies[latencies.len() / 2].as_secs_f64() * 1_000.0;

    let usd = workload.price.asset();
    let expected = usd.minor_units(i128::try_from(warm_up_count + latencies.len())?)?;
    ensure!(
        *workload.seller.balance(usd).await?.total() == expected,
        "the balance does not match the settlements"
    );
    println!(r#"{{"per_second": {rate:.0}, "median_ms": {median:.1}}}"#);
    Ok(())
}

/// Creates an asset with an allow list and many holders, funds the buyer, and returns one minor unit.
async fn issue_controlled_asset(ledger: &Ledger, buyer: &Account, seller: &Account) -> anyhow::Result<Amount> {
    let (mint_key, controller_key) = (Key::generate(&OsEntropy), Key::generate(&OsEntropy));
    let issuer = ledger.create_issuer(Powers::default().with_allow_list(), &mint_key, &controller_key).await?;
    let mint = ledger.account_with_keys(issuer, vec![Arc::new(mint_key)]).await?;
    let controller = ledger.controller(issuer, vec![Arc::new(controller_key)]).await?;
    let coin = mint.define_asset("COIN", "COIN", 2).await?;
    let holders: Vec<_> = (0..LISTED_HOLDER_COUNT).map(|_| Key::generate(&OsEntropy).party()).collect();
    controller.allow(&[&holders[..], &[buyer.party(), seller.party()]].concat()).await?;
    for holders in holders.chunks(2_000) {
        try_join_all(holders.iter().map(async |it| mint.issue(&it.to_string(), *it, coin.minor_units(1)?).await))
            .await?;
    }
    mint.issue("funds", buyer.party(), coin.minor_units(100_000_000_000_000)?).await?;
    Ok(coin.minor_units(1)?)
}

impl Workload {
    /// Keeps `concurrency` settlements in flight, and returns their latencies.
    async fn run(
        self: &Arc<Self>,
        prefix: &'static str,
        duration: Duration,
        concurrency: u32,
    ) -> anyhow::Result<Vec<Duration>> {
        let end = Instant::now() + duration;
        let tasks = (0..concurrency).map(|task| {
            let workload = Arc::clone(self);
            tokio::spawn(async move {
                let mut latencies = Vec::new();
                while let Some(started) = Some(Instant::now()).filter(|now| *now < end) {
                    workload.settle(&format!("{prefix}-{task}-{}", latencies.len())).await?;
                    latencies.push(started.elapsed());
                }
                anyhow::Ok(latencies)
            })
        });
        Ok(try_join_all(tasks).await?.into_iter().collect::<anyhow::Result<Vec<_>>>()?.concat())
    }

    async fn settle(&self, reference: &str) -> anyhow::Result<()> {
        let Self { settlement_method: kind, buyer, seller, price, purchase, sale } = self;
        let message = |step| match step {
            SwapStep::Send(message) => Ok(message),
            SwapStep::Settled(_) => bail!("the new reference {reference} has already settled"),
        };
        match kind.as_str() {
            "payment" | "controlled" => buyer.pay(reference, seller.party(), price.clone()).await?,
            "swap" => {
                let offer = message(buyer.offer(reference, purchase).await?)?;
                let acceptance = message(seller.countersign(reference, sale, &offer).await?)?;
                buyer.complete(reference, purchase, &acceptance).await?
            }
            "proposal" => {
                buyer.propose(reference, purchase).await?;
                seller.accept(reference, sale).await?
            }
            other => bail!("unknown workload {other:?}: use payment, controlled, swap or proposal"),
        };
        Ok(())
    }
}

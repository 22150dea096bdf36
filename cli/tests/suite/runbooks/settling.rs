//! A background load that settles trades while a test restarts or upgrades the cluster.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use client::{Account, Client, Outcome};
use futures::future::join_all;
use ledger::{AssetType, Leg, Quantity, Terms};
use seams::sync::Mutex;

use super::clients::{eventually, key, with_timeout};
use super::load::balance_and_output_count;
use super::pace::LoadThrottle;

/// The number of pairs of parties that trade concurrently. Each pair settles one trade at a time.
pub(crate) const PARTY_PAIR_COUNT: u8 = 4;
/// The quantity of its own asset that each party starts with. It is large enough that no party runs out during a test.
const ISSUED_UNITS: i128 = 1_000_000;

/// The start and end times of one settlement, as seen by its client.
#[derive(Debug, Clone, Copy)]
pub(crate) struct TimedSettlement {
    pub(crate) started_at: Instant,
    pub(crate) finished_at: Instant,
}

/// A background load in which pairs of parties settle until they are stopped.
pub(crate) struct SettlementLoad {
    should_stop: Arc<AtomicBool>,
    finished_count: Arc<AtomicUsize>,
    /// Descriptions of the settlements that failed.
    failures: Arc<Mutex<Vec<String>>>,
    throttle: LoadThrottle,
    tasks: Vec<tokio::task::JoinHandle<Vec<TimedSettlement>>>,
}

/// Two parties, each of which issues the asset that it pays.
struct IssuerPair {
    payer: Account,
    seller: Account,
}

impl IssuerPair {
    async fn open(client: &Client, number: u8) -> Self {
        let open = async |seed| Account::open(client, key(seed)).await.unwrap();
        let pair = Self { payer: open(100 + number).await, seller: open(200 + number).await };
        for (party, symbol) in [(&pair.payer, "CASH"), (&pair.seller, "BOND")] {
            let issued =
                party.issue(symbol.parse().unwrap(), party.party(), Quantity::new(ISSUED_UNITS)).await.unwrap();
            assert!(issued.is_committed(), "{issued:?}");
        }
        pair
    }

    /// Proposes and settles a swap of one CASH for one BOND.
    async fn settle(&self, client: &Client) -> Result<(), String> {
        let leg = |from: &Account, to: &Account, symbol: &str| Leg {
            payer: from.party(),
            receiver: to.party(),
            asset: from.asset(symbol.parse().unwrap()),
            quantity: Quantity::new(1),
        };
        let (payer, seller) = (&self.payer, &self.seller);
        let legs = vec![leg(payer, seller, "CASH"), leg(seller, payer, "BOND")];
        let terms = Terms { legs, nonce: client.nonce() };
        let expires = client.now().plus_millis(600_000);
        let (proposed, proposal) = payer.propose(&terms, expires).await.map_err(|fault| fault.to_string())?;
        let Some(proposal) = proposal else { return Err(format!("proposed: {proposed:?}")) };
        match seller.settle(&proposal).await {
            Ok(Outcome::Committed { .. }) => Ok(()),
            Ok(other) => Err(format!("settled: {other:?}")),
            Err(fault) => Err(fault.to_string()),
        }
    }
}

impl SettlementLoad {
    pub(crate) async fn start(client: &Client) -> Self {
        let (should_stop, finished_count) = (Arc::<AtomicBool>::default(), Arc::<AtomicUsize>::default());
        let failures = Arc::<Mutex<Vec<String>>>::default();
        let (throttle, mut tasks) = (LoadThrottle::default(), Vec::new());
        for number in 0..PARTY_PAIR_COUNT {
            let (pair, client) = (IssuerPair::open(client, number).await, client.clone());
            let (should_stop, finished_count, failures) =
                (Arc::clone(&should_stop), Arc::clone(&finished_count), Arc::clone(&failures));
            let throttle = throttle.clone();
            tasks.push(tokio::spawn(async move {
                let mut settled = Vec::new();
                while !should_stop.load(Ordering::Relaxed) {
                    throttle.tick().await;
                    let started_at = Instant::now();
                    match pair.settle(&client).await {
                        Ok(()) => settled.push(TimedSettlement { started_at, finished_at: Instant::now() }),
                        Err(reason) => failures.lock().push(reason),
                    }
                    finished_count.fetch_add(1, Ordering::Relaxed);
                }
                settled
            }));
        }
        Self { should_stop, finished_count, failures, throttle, tasks }
    }

    /// Waits until more settlements have finished, whether they succeeded or failed.
    pub(crate) async fn wait_for_progress(&self) {
        self.throttle.wait_for_progress(20, || self.finished_count.load(Ordering::Relaxed)).await;
    }

    /// Waits until the load stalls, which means that no settlement finishes during more than 50 consecutive polls.
    pub(crate) async fn wait_for_stall(&self) {
        let count = || self.finished_count.load(Ordering::Relaxed);
        let (mut last, mut idle_polls) = (count(), 0);
        eventually(|| {
            idle_polls = if count() == last { idle_polls + 1 } else { 0 };
            last = count();
            let stalled = (idle_polls > 50).then_some(());
            async move { stalled }
        })
        .await;
    }

    /// Stops the load. Returns the successful settlements of each pair of parties, and descriptions of the failures.
    pub(crate) async fn stop(self) -> (Vec<Vec<TimedSettlement>>, Vec<String>) {
        self.should_stop.store(true, Ordering::Relaxed);
        let results = with_timeout(join_all(self.tasks)).await;
        let failures = self.failures.lock().clone();
        (results.into_iter().map(Result::unwrap).collect(), failures)
    }
}

/// The longest time in which no client completed a settlement.
pub(crate) fn longest_stall(settled: &[TimedSettlement]) -> Duration {
    let mut ends: Vec<Instant> = settled.iter().map(|settled| settled.finished_at).collect();
    ends.sort();
    ends.windows(2).map(|two| two[1] - two[0]).max().unwrap()
}

/// Asserts, from the parties' balances, that every acknowledged settlement was applied exactly once.
pub(crate) async fn assert_settled_once(client: &Client, settled: &[Vec<TimedSettlement>]) {
    for (number, settled) in (0..PARTY_PAIR_COUNT).zip(settled) {
        let (payer, seller) = (key(100 + number).party(), key(200 + number).party());
        let cash = AssetType { issuer: payer, symbol: "CASH".parse().unwrap() };
        let units = i128::try_from(settled.len()).unwrap();
        assert_eq!(balance_and_output_count(client, &seller, cash).await.0, units);
        assert_eq!(balance_and_output_count(client, &payer, cash).await.0, ISSUED_UNITS - units);
    }
}

//! Traders who swap in one transaction with the SDK's strategies: two at a time over a channel, or jointly in one
//! process.
//!
//! Some traders never submit a transaction that the counterparty has signed, some offer the same terms again, and one
//! cheats. The model (`swaps/books.rs`) knows only the agreed terms, the results reported to each trader, and the
//! committed transactions.

mod books;
mod cheat;

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::strategy::{JointSwaps, Strategy, StrategyOptions, SwapOptions, Swapper, open};
use client::{Client, Key, SwapAcceptance, SwapOffer};
use futures::future::{join, join_all};
use ledger::{AssetType, Body, Leg, Party, Quantity, Sequence, SettlementReference, Terms};
use seams::sync::Mutex;
use tokio::time::{Instant, sleep};

use crate::check::{CheckResults, Property};
use crate::rng::SeededRng;
use books::SwapModel;
use cheat::CheatingCounterparty;

/// The SDK strategies under test. Each strategy has its own party.
const STRATEGIES: [&str; 6] = ["serial", "batching:20", "per-position:5", "bookkeeping:5", "shards:4:5", "p99:8:5"];
/// The number of swaps, or bursts of swaps, that run concurrently.
const CONCURRENT_SWAPS: usize = 4;
const THINK_TIME: std::ops::RangeInclusive<Duration> = Duration::from_millis(20)..=Duration::from_millis(200);
/// How long a message between two parties takes.
const CHANNEL_DELAY: std::ops::RangeInclusive<Duration> = Duration::ZERO..=Duration::from_millis(60);
/// The validity period of an offer. It is short, so that offers expire within a run.
const OFFER_VALIDITY: Duration = Duration::from_secs(3);
const STRATEGY_TIMEOUT: Duration = Duration::from_secs(4);
/// Initial quantity of each party's assets.
const INITIAL_HOLDING: i128 = 1_000_000_000;
/// The time after the last fault within which every party must complete a swap and release all positions that it has
/// reserved.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);

#[derive(Debug)]
struct SwapTrader {
    name: &'static str,
    strategy: Arc<dyn Strategy>,
    swapper: Swapper,
}

/// The parties of the swap workload, and the reference model that records their swaps.
#[derive(Debug)]
pub(crate) struct SwapTraders {
    client: Client,
    rng: SeededRng,
    traders: Vec<SwapTrader>,
    /// The groups that swap jointly: each party with the next party, and each party with the next two.
    joint_groups: Vec<(Vec<Party>, JointSwaps)>,
    cheater: CheatingCounterparty,
    assets: [AssetType; 2],
    model: Mutex<SwapModel>,
}

impl SwapTraders {
    /// Issues the initial positions, and opens the strategies.
    pub(crate) async fn open(client: Client, rng: SeededRng) -> anyhow::Result<Arc<Self>> {
        let key = || Key::from_seed(rng.key_seed());
        let (issuer, cheater, keys) = (key(), key(), STRATEGIES.map(|_| key()));
        let asset = |symbol: &str| anyhow::Ok(AssetType { issuer: issuer.party(), symbol: symbol.parse()? });
        let assets = [asset("STOCK")?, asset("CASH")?];
        let mut funding = client.begin().await?;
        for asset in assets {
            funding.grant(asset, cheater.party());
            for key in &keys {
                funding.issue(asset, key.party(), Quantity::new(INITIAL_HOLDING)).grant(asset, key.party());
            }
        }
        let funding = funding.prepare()?;
        let cheater = CheatingCounterparty::new(cheater, &funding.outputs());
        let outcome = client.submit(&funding.sign(&issuer)?.finish()?).await;
        anyhow::ensure!(outcome.is_committed(), "funding the swap traders failed: {outcome:?}");
        let options = StrategyOptions { patience: STRATEGY_TIMEOUT, ..StrategyOptions::default() };
        let mut traders = Vec::new();
        for (name, key) in STRATEGIES.into_iter().zip(keys) {
            let strategy = open(&client, key, &name.parse().context("a strategy")?, &options).await?;
            traders.push(SwapTrader { name, swapper: strategy.swapper()?, strategy });
        }
        let mut joint_groups = Vec::new();
        for (first, size) in (0..traders.len()).flat_map(|first| [(first, 2), (first, 3)]) {
            let group = traders.iter().cycle().skip(first).take(size).map(|trader| trader.swapper.clone());
            joint_groups.push((group.clone().map(|swapper| swapper.party()).collect(), JointSwaps::open(group)?));
        }
        let model = Mutex::new(SwapModel::new(traders.iter().map(|trader| trader.swapper.party())));
        Ok(Arc::new(Self { client, rng, traders, joint_groups, cheater, assets, model }))
    }

    /// Runs random swaps while `is_running` returns true.
    pub(crate) async fn trade(self: Arc<Self>, is_running: impl Fn() -> bool) {
        join_all((0..CONCURRENT_SWAPS).map(|_| self.keep_trading(&is_running))).await;
    }

    async fn keep_trading(&self, is_running: &impl Fn() -> bool) {
        while is_running() {
            sleep(self.rng.duration_between(&THINK_TIME)).await;
            let (Some(first), Some(second)) = (self.rng.pick(&self.traders), self.rng.pick(&self.traders)) else {
                return;
            };
            if first.name == second.name {
                self.offer_to_cheater(&first.swapper).await;
            } else if self.rng.chance(400) {
                self.swap_jointly().await;
            } else {
                let terms = self.agree_terms(&[first.swapper.party(), second.swapper.party()]);
                for _ in 0..if self.rng.chance(150) { 2 } else { 1 } {
                    self.swap(&first.swapper, &second.swapper, &terms, self.rng.chance(60)).await;
                }
            }
        }
    }

    /// Generates terms in which each of `parties` pays the next party, and records the terms as agreed.
    fn agree_terms(&self, parties: &[Party]) -> Terms {
        let assets = self.assets.iter().cycle().skip(usize::from(self.rng.chance(500)));
        let payments = parties.iter().zip(parties.iter().cycle().skip(1)).zip(assets);
        let leg = |((payer, receiver), asset): ((&Party, &Party), &AssetType)| {
            let quantity = Quantity::new(i128::from(self.rng.between(1..=1_000)));
            Leg { payer: *payer, receiver: *receiver, asset: *asset, quantity }
        };
        let terms = Terms { legs: payments.map(leg).collect(), nonce: self.rng.next_u64() };
        self.model.lock().record_agreement(&terms);
        terms
    }

    /// Returns and records the party's reference for `terms`. A few references are deliberately reused.
    fn reference(&self, terms: &Terms, party: Party) -> SettlementReference {
        let number = if terms.nonce.is_multiple_of(16) { terms.nonce % 3 } else { terms.nonce };
        let reference: SettlementReference =
            format!("S-{number}").parse().expect("a letter and digits are a reference");
        self.model.lock().record_reference(terms, party, reference.clone());
        reference
    }

    fn options(&self, terms: &Terms, swapper: &Swapper) -> SwapOptions {
        SwapOptions::default().valid_for(OFFER_VALIDITY).with_reference(self.reference(terms, swapper.party()))
    }

    /// Runs one swap over a channel. With `abandons`, the offering party never submits. Returns whether the SDK
    /// reported a settlement to both parties.
    async fn swap(&self, offering: &Swapper, accepting: &Swapper, terms: &Terms, abandons: bool) -> bool {
        let Ok(open) = offering.offer(terms.clone(), &self.options(terms, offering)).await else { return false };
        let offer = SwapOffer::decode(&open.offer().encode()).expect("it was just encoded");
        sleep(self.rng.duration_between(&CHANNEL_DELAY)).await;
        let Ok((acceptance, accepted)) = accepting.accept(&offer, terms, &self.options(terms, accepting)).await else {
            return false;
        };
        let acceptance = SwapAcceptance::decode(&acceptance.encode()).expect("it was just encoded");
        let submitted = async {
            sleep(self.rng.duration_between(&CHANNEL_DELAY)).await;
            Some((!abandons).then_some(open)?.settle(&acceptance).ok()?.await)
        };
        let (accepted, submitted) = join(accepted, submitted).await;
        let mut model = self.model.lock();
        for result in submitted.iter().chain([&accepted]) {
            model.record_result(terms, Some(acceptance.transaction()), result.as_ref());
        }
        accepted.is_ok() && submitted.is_some_and(|result| result.is_ok())
    }

    async fn offer_to_cheater(&self, offering: &Swapper) {
        let terms = self.agree_terms(&[offering.party(), self.cheater.party()]);
        let Ok(open) = offering.offer(terms.clone(), &self.options(&terms, offering)).await else { return };
        let Ok(context) = self.client.context().await else { return };
        let Some(acceptance) = self.cheater.respond(&context, open.offer(), &self.rng) else { return };
        if let Ok(submitted) = open.settle(&acceptance) {
            let result = submitted.await;
            self.model.lock().record_result(&terms, Some(acceptance.transaction()), result.as_ref());
        }
    }

    /// Submits a burst of joint swaps within one group of parties, in both directions.
    async fn swap_jointly(&self) {
        let Some((parties, swaps)) = self.rng.pick(&self.joint_groups) else { return };
        let mut parties = parties.clone();
        let mut pending = Vec::new();
        for _ in 0..self.rng.between(1..=8) {
            parties.reverse();
            let terms = self.agree_terms(&parties);
            let references = parties.iter().map(|party| (*party, self.reference(&terms, *party))).collect();
            pending.push((swaps.settle(terms.clone(), references), terms));
        }
        for (settlement, terms) in pending {
            let result = settlement.await.map_err(|fault| fault.reason);
            self.model.lock().record_result(&terms, None, result.as_ref());
        }
    }

    /// Checks that, once the faults have ended, every party can swap again and releases all positions that it has
    /// reserved.
    pub(crate) async fn check_recovery(&self, findings: &mut CheckResults) {
        let deadline = Instant::now() + RECOVERY_TIMEOUT;
        findings.count_checks(Property::Recovery, 2 * self.traders.len());
        for (trader, next) in self.traders.iter().zip(self.traders.iter().cycle().skip(1)) {
            let parties = [trader.swapper.party(), next.swapper.party()];
            while !self.swap(&trader.swapper, &next.swapper, &self.agree_terms(&parties), false).await {
                if Instant::now() > deadline {
                    return findings.record_violation(
                        Property::Recovery,
                        format!("{} does not swap after the faults", trader.name),
                    );
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
        for SwapTrader { name, strategy, .. } in &self.traders {
            while strategy.stocks().values().any(|stock| stock.claimed_positions > 0) {
                if Instant::now() > deadline {
                    return findings
                        .record_violation(Property::Recovery, format!("a claim of {name} is never released"));
                }
                sleep(Duration::from_millis(200)).await;
            }
        }
    }

    /// Compares the traders' records with the committed transactions. Transactions at or after log position `log_size`
    /// may have been resubmitted after the run, so they do not contradict a reported failure.
    pub(crate) fn check(&self, committed: &[(Sequence, Body)], log_size: Sequence, findings: &mut CheckResults) {
        self.model.lock().check(committed, log_size, findings);
    }
}

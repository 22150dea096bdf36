//! The desk's contention strategies, which choose the positions that fund concurrent payments. Each party has one
//! strategy per asset listed in the settings, and a default strategy for its other assets.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use client::strategy::{
    AssetScope, JointSwaps, OpenFault, Outbox, Strategy, StrategyConfig, StrategyOptions, StrategyOwner, Swapper,
    Unsettled, open_for,
};
use client::{AddressBook, Client, Signer, Submitter, SubmitterOptions};
use ledger::{AssetType, Party};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::sync::OnceCell;

use crate::base::error::DeskFault;

/// The maximum number of retries after a transaction conflict. Desks that share a key compete for the same positions,
/// and retrying hides those conflicts from callers.
const RETRIES_MAX: u32 = 64;
/// The maximum number of cached `JointSwaps` handles, each of which settles the swaps between two parties. Each runs a
/// task, and their number grows quadratically with the number of parties.
const PAIRS_MAX: usize = 4_096;

/// Configures the contention strategy used to pay each asset.
#[derive(Debug, Clone)]
pub struct StrategyChoice {
    /// The strategy for assets that are not listed in `by_asset`.
    pub default_strategy: StrategyConfig,
    /// Per-asset strategies. The asset names are resolved through the address book.
    pub by_asset: Vec<(String, StrategyConfig)>,
}

/// Identifies a contention strategy by party and asset. The asset is `None` for the party's default strategy.
type StrategyKey = (Party, Option<AssetType>);
type OpenedStrategy = Arc<OnceCell<Arc<dyn Strategy>>>;

#[derive(Debug)]
pub(crate) struct Strategies {
    client: Client,
    options: StrategyOptions,
    default_strategy: StrategyConfig,
    by_asset: BTreeMap<AssetType, StrategyConfig>,
    /// The running contention strategies, by party and asset. Each is started on first use.
    opened: Mutex<BTreeMap<StrategyKey, OpenedStrategy>>,
    /// The cached handles that settle swaps, one per pair of contention strategies. Each pair is sorted, so that swaps
    /// in both directions use the same handle and can share transactions.
    pairs: Mutex<BTreeMap<[StrategyKey; 2], JointSwaps>>,
}

impl Strategies {
    pub(crate) fn new(
        client: &Client,
        outbox: &Outbox,
        choice: StrategyChoice,
        book: &AddressBook,
    ) -> Result<Arc<Self>, DeskFault> {
        let StrategyChoice { default_strategy, by_asset } = choice;
        let is_unsupported =
            |config: &&StrategyConfig| matches!(config, StrategyConfig::Naive | StrategyConfig::Command);
        if let Some(unsupported) =
            by_asset.iter().map(|(_, config)| config).chain([&default_strategy]).find(is_unsupported)
        {
            let reason = "`naive` exists only to demonstrate contention, and `command` cannot propose";
            return Err(DeskFault::Settings(format!("a desk cannot use the strategy {unsupported}: {reason}")));
        }
        let resolve_asset = |(asset, config): (String, StrategyConfig)| match book.asset(&asset) {
            Ok(asset) => Ok((asset, config)),
            Err(fault) => Err(DeskFault::Settings(format!("the strategy of {asset}: {fault}"))),
        };
        client.conceal_balances();
        let options = StrategyOptions {
            outbox: Some(outbox.clone()),
            submitter: Some(Submitter::start(client, SubmitterOptions::default())),
            retries_max: RETRIES_MAX,
            ..StrategyOptions::default()
        };
        let by_asset = by_asset.into_iter().map(resolve_asset).collect::<Result<_, _>>()?;
        let (opened, pairs) = (Mutex::default(), Mutex::default());
        Ok(Arc::new(Self { client: client.clone(), options, default_strategy, by_asset, opened, pairs }))
    }

    /// Returns the contention strategy with which the signer's party pays `assets`, starting the strategy on first use.
    pub(crate) async fn get_or_open(
        &self,
        signer: &Arc<dyn Signer>,
        assets: &[AssetType],
    ) -> Result<Arc<dyn Strategy>, Unsettled> {
        let mut configured = assets.iter().map(|asset| self.configured_asset(*asset));
        let first = configured.next().flatten();
        if configured.any(|other| other != first) {
            return Err(Unsettled::Unsupported("support assets with different strategies in one settlement"));
        }
        let cell = Arc::clone(self.opened.lock().entry((signer.party(), first)).or_default());
        cell.get_or_try_init(|| Box::pin(self.open(Arc::clone(signer), first)))
            .await
            .cloned()
            .map_err(Unsettled::Refused)
    }

    /// Fails if either asset uses the `split` contention strategy, which does not support single-transaction swaps.
    pub(crate) fn check_swaps(&self, assets: [AssetType; 2]) -> Result<(), Unsettled> {
        let is_split =
            |asset| matches!(self.by_asset.get(asset).unwrap_or(&self.default_strategy), StrategyConfig::Split { .. });
        match assets.iter().any(is_split) {
            true => Err(Unsettled::Unsupported(
                "support single-transaction swaps: with `split`, use `propose` and `accept`",
            )),
            false => Ok(()),
        }
    }

    /// Returns the shared handle that settles swaps between the two signers. Each signer pays the asset at the same
    /// index.
    pub(crate) async fn joint_swaps(
        &self,
        signers: &[Arc<dyn Signer>; 2],
        assets: [AssetType; 2],
    ) -> Result<JointSwaps, Unsettled> {
        let pairs = || self.pairs.lock();
        let mut key = [0, 1].map(|side| (signers[side].party(), self.configured_asset(assets[side])));
        key.sort();
        if let Some(cached) = pairs().get(&key) {
            return Ok(cached.clone());
        }
        self.check_swaps(assets)?;
        let mut swappers = Vec::new();
        for (signer, asset) in signers.iter().zip(assets) {
            swappers.push(Box::pin(self.get_or_open(signer, &[asset])).await?.swapper()?);
        }
        let mut pairs = pairs();
        if pairs.len() >= PAIRS_MAX {
            // Clear the full cache. This is safe, because an evicted `JointSwaps` still completes the swaps that it has
            // accepted.
            pairs.clear();
        }
        Ok(match pairs.entry(key) {
            Entry::Occupied(cached) => cached.get().clone(),
            Entry::Vacant(entry) => entry.insert(JointSwaps::open(swappers)?).clone(),
        })
    }

    /// Returns the handles that fund trades from `accounts`: one `Swapper` per contention strategy involved, in a
    /// deterministic order.
    pub(crate) async fn swappers(
        &self,
        accounts: Vec<(Arc<dyn Signer>, AssetType)>,
    ) -> Result<Vec<Swapper>, Unsettled> {
        let mut swappers = BTreeMap::<StrategyKey, Swapper>::new();
        for (signer, asset) in accounts {
            if let Entry::Vacant(entry) = swappers.entry((signer.party(), self.configured_asset(asset))) {
                entry.insert(Box::pin(self.get_or_open(&signer, &[asset])).await?.swapper()?);
            }
        }
        Ok(swappers.into_values().collect())
    }

    fn configured_asset(&self, asset: AssetType) -> Option<AssetType> {
        Some(asset).filter(|asset| self.by_asset.contains_key(asset))
    }

    async fn open(&self, signer: Arc<dyn Signer>, asset: Option<AssetType>) -> Result<Arc<dyn Strategy>, Problem> {
        let config = asset.and_then(|asset| self.by_asset.get(&asset)).unwrap_or(&self.default_strategy);
        let assets = match asset {
            Some(asset) => AssetScope::Only(BTreeSet::from([asset])),
            None => AssetScope::Except(self.by_asset.keys().copied().collect()),
        };
        open_for(&self.client, StrategyOwner { signer, assets }, config, &self.options).await.map_err(|fault| {
            match fault {
                OpenFault::Problem(problem) => problem,
                OpenFault::Outbox(_) | OpenFault::NoCoSigner => {
                    Problem::new(ProblemKind::StorageFailed, fault.to_string())
                }
            }
        })
    }
}

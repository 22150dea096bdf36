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
use ledger::{AssetType, Leg, Party};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::sync::OnceCell;

use crate::base::error::DeskFault;

/// The maximum number of retries after a transaction conflict. Desks that share a key compete for the same positions,
/// and retrying hides those conflicts from callers.
const CONFLICT_RETRIES_MAX: u32 = 64;
/// The maximum number of cached `JointSwaps` handles, each of which settles the swaps between two parties. Each runs a
/// task, and their number grows quadratically with the number of parties.
const SWAP_SETTLERS_MAX: usize = 4_096;

/// Configures the contention strategy used to pay each asset.
#[derive(Debug, Clone)]
pub struct ContentionStrategySettings {
    /// The strategy for assets that are not listed in `asset_overrides`.
    pub default_strategy: StrategyConfig,
    /// Per-asset strategies. The asset names are resolved through the address book.
    pub asset_overrides: Vec<(String, StrategyConfig)>,
}

/// Identifies a contention strategy by party and asset. The asset is `None` for the party's default strategy.
type StrategyKey = (Party, Option<AssetType>);
type LazyStrategy = Arc<OnceCell<Arc<dyn Strategy>>>;

#[derive(Debug)]
pub(crate) struct ContentionStrategies {
    client: Client,
    options: StrategyOptions,
    default_strategy: StrategyConfig,
    config_by_asset: BTreeMap<AssetType, StrategyConfig>,
    /// The running contention strategies, by party and asset. Each is started on first use.
    running_strategies: Mutex<BTreeMap<StrategyKey, LazyStrategy>>,
    /// The cached handles that settle swaps, one per pair of contention strategies. Each pair is sorted, so that swaps
    /// in both directions use the same handle and can share transactions.
    swap_settlers: Mutex<BTreeMap<[StrategyKey; 2], JointSwaps>>,
}

impl ContentionStrategies {
    pub(crate) fn new(
        client: &Client,
        outbox: &Outbox,
        choice: ContentionStrategySettings,
        book: &AddressBook,
    ) -> Result<Arc<Self>, DeskFault> {
        let ContentionStrategySettings { default_strategy, asset_overrides: by_asset } = choice;
        let is_unsupported =
            |config: &&StrategyConfig| matches!(config, StrategyConfig::Naive | StrategyConfig::Command);
        if let Some(unsupported) =
            by_asset.iter().map(|(_, config)| config).chain([&default_strategy]).find(is_unsupported)
        {
            let reason = "`naive` exists only to demonstrate contention, and `command` cannot propose";
            return Err(DeskFault::InvalidSettings(format!("a desk cannot use the strategy {unsupported}: {reason}")));
        }
        let resolve_asset = |(asset, config): (String, StrategyConfig)| match book.asset(&asset) {
            Ok(asset) => Ok((asset, config)),
            Err(fault) => Err(DeskFault::InvalidSettings(format!("the strategy of {asset}: {fault}"))),
        };
        client.conceal_balances();
        let options = StrategyOptions {
            outbox: Some(outbox.clone()),
            submitter: Some(Submitter::start(client, SubmitterOptions::default())),
            retries_max: CONFLICT_RETRIES_MAX,
            ..StrategyOptions::default()
        };
        let by_asset = by_asset.into_iter().map(resolve_asset).collect::<Result<_, _>>()?;
        let (opened, pairs) = (Mutex::default(), Mutex::default());
        Ok(Arc::new(Self {
            client: client.clone(),
            options,
            default_strategy,
            config_by_asset: by_asset,
            running_strategies: opened,
            swap_settlers: pairs,
        }))
    }

    /// Returns the contention strategy with which the signer's party pays `assets`, starting the strategy on first use.
    pub(crate) async fn get_or_open(
        &self,
        signer: &Arc<dyn Signer>,
        assets: &[AssetType],
    ) -> Result<Arc<dyn Strategy>, Unsettled> {
        let mut strategy_assets = assets.iter().map(|asset| self.asset_if_strategy_overridden(*asset));
        let first_asset = strategy_assets.next().flatten();
        if strategy_assets.any(|other| other != first_asset) {
            return Err(Unsettled::Unsupported("support assets with different strategies in one settlement"));
        }
        let cell = Arc::clone(self.running_strategies.lock().entry((signer.party(), first_asset)).or_default());
        cell.get_or_try_init(|| Box::pin(self.open(Arc::clone(signer), first_asset)))
            .await
            .cloned()
            .map_err(Unsettled::Refused)
    }

    /// Whether one contention strategy of `party` funds all of `legs`.
    pub(crate) fn funds_all(&self, party: &Party, legs: &[Leg]) -> bool {
        let strategies = legs.iter().map(|leg| (leg.payer, self.asset_if_strategy_overridden(leg.asset)));
        matches!(Vec::from_iter(BTreeSet::from_iter(strategies))[..], [(payer, _)] if payer == *party)
    }

    /// Fails if either asset uses the `split` contention strategy, which does not support single-transaction swaps.
    pub(crate) fn check_swaps_supported(&self, assets: [AssetType; 2]) -> Result<(), Unsettled> {
        let is_split = |asset| {
            matches!(self.config_by_asset.get(asset).unwrap_or(&self.default_strategy), StrategyConfig::Split { .. })
        };
        match assets.iter().any(is_split) {
            true => Err(Unsettled::Unsupported(
                "support single-transaction swaps: with `split`, use `propose` and `accept`",
            )),
            false => Ok(()),
        }
    }

    /// Returns the shared handle that settles swaps between the two signers. Each signer pays the asset at the same
    /// index.
    pub(crate) async fn get_or_open_swap_settler(
        &self,
        signers: &[Arc<dyn Signer>; 2],
        assets: [AssetType; 2],
    ) -> Result<JointSwaps, Unsettled> {
        let pairs = || self.swap_settlers.lock();
        let mut key = [0, 1].map(|side| (signers[side].party(), self.asset_if_strategy_overridden(assets[side])));
        key.sort();
        if let Some(cached) = pairs().get(&key) {
            return Ok(cached.clone());
        }
        self.check_swaps_supported(assets)?;
        let mut swappers = Vec::new();
        for (signer, asset) in signers.iter().zip(assets) {
            swappers.push(Box::pin(self.get_or_open(signer, &[asset])).await?.swapper()?);
        }
        let mut pairs = pairs();
        if pairs.len() >= SWAP_SETTLERS_MAX {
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
    pub(crate) async fn swappers_for_accounts(
        &self,
        accounts: Vec<(Arc<dyn Signer>, AssetType)>,
    ) -> Result<Vec<Swapper>, Unsettled> {
        let mut swappers = BTreeMap::<StrategyKey, Swapper>::new();
        for (signer, asset) in accounts {
            if let Entry::Vacant(entry) = swappers.entry((signer.party(), self.asset_if_strategy_overridden(asset))) {
                entry.insert(Box::pin(self.get_or_open(&signer, &[asset])).await?.swapper()?);
            }
        }
        Ok(swappers.into_values().collect())
    }

    fn asset_if_strategy_overridden(&self, asset: AssetType) -> Option<AssetType> {
        Some(asset).filter(|asset| self.config_by_asset.contains_key(asset))
    }

    async fn open(&self, signer: Arc<dyn Signer>, asset: Option<AssetType>) -> Result<Arc<dyn Strategy>, Problem> {
        let config = asset.and_then(|asset| self.config_by_asset.get(&asset)).unwrap_or(&self.default_strategy);
        let assets = match asset {
            Some(asset) => AssetScope::Only(BTreeSet::from([asset])),
            None => AssetScope::Except(self.config_by_asset.keys().copied().collect()),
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

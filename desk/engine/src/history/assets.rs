//! Reads and writes amounts such as `1000.50 USD`, with the decimals that the asset's issuer has given.
//!
//! A number without a decimal point means minor units until the issuer publishes an asset description, which sets the
//! decimals. Afterwards it means whole units. So that the same text never changes meaning, a decimal point is required
//! if the ledger or this desk knows that the asset was once counted in minor units.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt::Display;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use client::holdings::CONCURRENT_LOOKUPS_MAX;
use client::{AmountFault, AssetStatus, Client, Consistency, DecimalAmount, UndescribedUse, with_decimals};
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use injected_bugs::{InjectedBug, is_injected};
use ledger::{AssetDescription, AssetType, Quantity, Sequence};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::base::keyed::RefCountedMap;
use crate::base::shared_read::CoalescedRead;
use crate::history::journal::Journal;
use crate::history::names::NameRegistry;
use crate::model::record::SettlementRecord;

/// How long the absence of an asset description is cached, unless a caller expires it sooner.
const MISSING_DESCRIPTION_TTL: Duration = Duration::from_secs(1);
/// The number of entries at which the asset cache is cleared. The cache needs a limit, because anybody can send new
/// assets to the desk's parties.
const CACHED_ASSETS_MAX: usize = 100_000;

#[derive(Debug, Clone)]
struct CachedAsset {
    status: AssetStatus,
    /// Whether this desk has ever parsed an amount of the asset as minor units, because the issuer had not yet
    /// published its decimals.
    was_counted_in_minor_units: bool,
    fetched_at: Instant,
    /// The cache's invalidation count when this entry was fetched. An entry without an asset description is stale once
    /// the count changes.
    invalidation_count: u64,
}

impl CachedAsset {
    fn decimals(&self) -> Option<u8> {
        self.status.description.as_ref().map(|description| description.decimals)
    }

    fn needs_decimal_point(&self) -> bool {
        (self.status.needs_decimal_point() && !is_injected(InjectedBug::MinorUnitsReadAsWholeUnits))
            || (self.was_counted_in_minor_units && self.decimals().is_some_and(|decimals| decimals > 0))
    }

    /// Explains why a number without a decimal point is refused, and what to write instead.
    fn ambiguity_message(&self, asset: &AssetType, number: &DecimalAmount) -> String {
        let (symbol, decimals) = (asset.symbol, self.decimals().unwrap_or_default());
        let reason = if self.status.undescribed_use == UndescribedUse::Used {
            format!("{symbol} was in use, counted in minor units, before it was given {decimals} decimals")
        } else if self.was_counted_in_minor_units {
            format!("this desk interpreted {symbol} in minor units before it had {decimals} decimals")
        } else {
            format!(
                "the ledger cannot tell whether {symbol} was counted in minor units before it was given {decimals} \
                 decimals, because its nodes are too old, or had pruned that history before their upgrade"
            )
        };
        let choice = number.quantity(None).map(|units| {
            format!(": {units}.0 for whole units, {} for {units} minor units", with_decimals(&units, decimals))
        });
        format!(
            "is ambiguous: {reason}. Write a decimal point{}. In a spreadsheet, store the cell as text",
            choice.unwrap_or_default()
        )
    }
}

/// A snapshot of the decimal places of several assets, used to format a list of amounts. The shared cache is
/// unsuitable, because any concurrent request can invalidate its entries for assets without a description.
#[derive(Debug)]
pub struct AssetDecimals(BTreeMap<AssetType, u8>);

impl AssetDecimals {
    /// Returns an asset's number of decimal places, or 0 if its issuer has not published an asset description.
    ///
    /// # Panics
    /// Panics if the asset is not in this snapshot.
    #[must_use]
    pub fn for_asset(&self, asset: &AssetType) -> u8 {
        self.0[asset]
    }
}

/// A cache of asset descriptions from the ledger, used to parse and format amounts.
#[derive(Debug)]
pub struct AssetCache {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<NameRegistry>,
    cache: Mutex<HashMap<AssetType, CachedAsset>>,
    /// The number of times that [`Self::invalidate_missing_descriptions`] has invalidated the cache entries of assets
    /// without a description.
    invalidation_count: AtomicU64,
    status_queries: RefCountedMap<CoalescedRead<Result<CachedAsset, Problem>>>,
}

impl AssetCache {
    pub(crate) fn new(client: &Client, journal: &Arc<Journal>, names: &Arc<NameRegistry>) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            cache: Mutex::default(),
            invalidation_count: AtomicU64::new(0),
            status_queries: RefCountedMap::default(),
        })
    }

    /// Invalidates the cache entries of assets that have no asset description. Call this before a request that parses
    /// or formats amounts, so that the request sees every description committed earlier. A single instruction does not
    /// need this, because it refreshes its own assets.
    pub fn invalidate_missing_descriptions(&self) {
        self.invalidation_count.fetch_add(1, Ordering::Relaxed);
    }

    /// Clears the whole asset cache. Called after an outage, because a disk rollback on the nodes may have removed an
    /// asset description without affecting any event in the journal.
    pub(crate) fn clear_cache(&self) {
        self.cache.lock().clear();
    }

    /// Returns the issuer's description of an asset. A result of `None` may be up to a second old, but never predates
    /// the last call to [`Self::invalidate_missing_descriptions`].
    pub async fn description(&self, asset: &AssetType) -> Result<Option<AssetDescription>, Problem> {
        Ok(self.get_or_fetch(asset).await?.status.description)
    }

    /// Looks up the decimal places of `assets` concurrently. Use this method for lists, because anybody can send a
    /// party hundreds of different assets.
    pub async fn decimals(&self, assets: BTreeSet<AssetType>) -> Result<AssetDecimals, Problem> {
        let look_up = |asset: AssetType| async move {
            self.get_or_fetch(&asset).await.map(|cached| (asset, cached.decimals().unwrap_or_default()))
        };
        stream::iter(assets)
            .map(look_up)
            .buffered(CONCURRENT_LOOKUPS_MAX)
            .try_collect()
            .boxed()
            .await
            .map(AssetDecimals)
    }

    /// Looks up the decimals of all assets in these settlements, as [`Self::decimals`] does.
    pub async fn decimals_for_settlements(&self, records: &[SettlementRecord]) -> Result<AssetDecimals, Problem> {
        let assets = records.iter().flat_map(SettlementRecord::visible_legs).map(|leg| leg.asset).collect();
        self.decimals(assets).await
    }

    /// Fetches and caches the asset's current description, unless one is cached already.
    pub async fn refresh_description(&self, asset: &AssetType) -> Result<(), Problem> {
        self.current_status(asset).await.map(drop)
    }

    /// Whether amounts of this asset must be written with a decimal point to be accepted by [`Self::resolve_amount`].
    pub async fn needs_decimal_point(&self, asset: &AssetType) -> Result<bool, Problem> {
        Ok(self.get_or_fetch(asset).await?.needs_decimal_point())
    }

    /// Parses an amount such as `1000.50 USD` or `USD 1000.50`. If the issuer has not published the asset's decimals,
    /// the number is in minor units.
    ///
    /// # Errors
    /// Fails if the text is invalid or ambiguous, no node responds, or the journal fails.
    pub async fn resolve_amount(&self, field: &str, text: &str) -> Result<(AssetType, Quantity), Problem> {
        self.parse_amount(field, text, false).await
    }

    /// Parses an amount. A dry run does not record that the asset was counted in minor units.
    pub(crate) async fn parse_amount(
        &self,
        field: &str,
        text: &str,
        is_dry_run: bool,
    ) -> Result<(AssetType, Quantity), Problem> {
        let (number, asset) = self.parse_number_and_asset(field, text)?;
        let mut cached_asset = self.get_or_fetch(&asset).await?;
        let may_be_outdated = match cached_asset.decimals() {
            // Fetch the asset again, because the sender may rely on decimals that were only just published. Skip this
            // if the amount is still written in minor units, as earlier amounts were.
            None => !cached_asset.was_counted_in_minor_units || number.has_point(),
            // Fetch a stale status again before refusing the amount, because an upgraded node may now know whether the
            // asset was ever counted in minor units.
            Some(_) => {
                cached_asset.status.undescribed_use == UndescribedUse::Unknown
                    && cached_asset.needs_decimal_point()
                    && !number.has_point()
                    && !self.is_fresh(&cached_asset)
            }
        };
        if may_be_outdated {
            cached_asset = Box::pin(self.fetch(&asset)).await?;
        }
        if cached_asset.needs_decimal_point() && !number.has_point() {
            return Err(Problem::bad_request(field, cached_asset.ambiguity_message(&asset, &number)));
        }
        let quantity =
            number.quantity(cached_asset.decimals()).map_err(|fault| Problem::bad_request(field, fault.to_string()))?;
        if cached_asset.decimals().is_none() && !cached_asset.was_counted_in_minor_units && !is_dry_run {
            self.journal.set_counted_in_minor_units(asset).await?;
            self.cache.lock().entry(asset).and_modify(|cached_asset| cached_asset.was_counted_in_minor_units = true);
        }
        Ok((asset, quantity))
    }

    /// Formats a quantity of minor units as text, such as `1000.50 USD`, that [`Self::resolve_amount`] can parse.
    pub async fn amount_text(&self, asset: &AssetType, minor_units: impl Display) -> Result<String, Problem> {
        let decimals = self.get_or_fetch(asset).await?.decimals().unwrap_or_default();
        Ok(self.amount_text_with_decimals(decimals, asset, minor_units))
    }

    /// Formats a quantity of minor units as text, such as `1000.50 USD`, with the given number of decimal places.
    pub fn amount_text_with_decimals(&self, decimals: u8, asset: &AssetType, minor_units: impl Display) -> String {
        format!("{} {}", with_decimals(&minor_units, decimals), self.names.address_book().asset_text(asset))
    }

    /// Refreshes the description of the asset in an amount. Returns the asset if it has no description and has never
    /// been used. Invalid text is left for [`Self::resolve_amount`] to report.
    pub(crate) async fn find_unknown_asset_in_amount(&self, text: Option<&str>) -> Result<Option<AssetType>, Problem> {
        let Some((_, asset)) = text.and_then(|text| self.parse_number_and_asset("amount", text).ok()) else {
            return Ok(None);
        };
        Ok(self.is_undescribed_and_unused(&asset).await?.then_some(asset))
    }

    /// Returns the status of an asset as of some time after this call started.
    pub(crate) async fn current_status(&self, asset: &AssetType) -> Result<AssetStatus, Problem> {
        let cached_status =
            self.cache.lock().get(asset).filter(|cached| cached.decimals().is_some()).map(|it| it.status.clone());
        match cached_status {
            Some(status) => Ok(status),
            None => Ok(Box::pin(self.fetch(asset)).await?.status),
        }
    }

    /// Whether an asset has no asset description and has never been used on the ledger.
    pub(crate) async fn is_undescribed_and_unused(&self, asset: &AssetType) -> Result<bool, Problem> {
        let status = self.current_status(asset).await?;
        Ok(status.description.is_none() && status.undescribed_use == UndescribedUse::Unused)
    }

    /// Returns how the desk used to interpret an amount that it now refuses as ambiguous, such as `5 USD`.
    ///
    /// The result is the amount rewritten with a decimal point, and the log position up to which that interpretation
    /// applied, if known. The number meant minor units if the asset is known to have been used before it had decimals,
    /// and otherwise whole units, as in older desk versions.
    pub(crate) fn previous_amount_interpretation(&self, text: &str) -> Option<(String, Option<Sequence>)> {
        let (number, asset) = self.parse_number_and_asset("amount", text).ok()?;
        let cached_asset =
            self.cache.lock().get(&asset).filter(|cached_asset| cached_asset.needs_decimal_point()).cloned()?;
        let meant_whole_units =
            cached_asset.status.undescribed_use == UndescribedUse::Unknown && !cached_asset.was_counted_in_minor_units;
        let decimal_text = with_decimals(
            &number.quantity(cached_asset.decimals().filter(|_| meant_whole_units)).ok()?,
            cached_asset.decimals()?,
        );
        Some((
            format!("{decimal_text} {asset}"),
            if meant_whole_units { Some(Sequence::new(u64::MAX)) } else { cached_asset.status.described_at },
        ))
    }

    /// Returns the asset if `text` is a zero amount such as `0.00 USD`, which [`Self::resolve_amount`] refuses to
    /// parse.
    pub(crate) fn asset_of_zero_amount(&self, text: &str) -> Option<AssetType> {
        let (number, asset) = self.names.split_amount("amount", text).ok()?;
        let is_zero = number.starts_with('0') && number.replacen('.', "", 1).bytes().all(|digit| digit == b'0');
        self.names.resolve_asset("amount", asset).ok().filter(|_| is_zero)
    }

    fn parse_number_and_asset(&self, field: &str, text: &str) -> Result<(DecimalAmount, AssetType), Problem> {
        let invalid = |reason: &dyn Display| Problem::bad_request(field, reason.to_string());
        let (number, asset) = self.names.split_amount(field, text)?;
        let number: DecimalAmount = number.parse().map_err(|fault: AmountFault| invalid(&fault))?;
        Ok((number, self.names.resolve_asset(field, asset)?))
    }

    fn is_fresh(&self, cached: &CachedAsset) -> bool {
        cached.invalidation_count == self.invalidation_count.load(Ordering::Relaxed)
            && cached.fetched_at.elapsed() < MISSING_DESCRIPTION_TTL
    }

    async fn get_or_fetch(&self, asset: &AssetType) -> Result<CachedAsset, Problem> {
        let cached_asset = self
            .cache
            .lock()
            .get(asset)
            .filter(|cached_asset| cached_asset.decimals().is_some() || self.is_fresh(cached_asset))
            .cloned();
        match cached_asset {
            Some(cached_asset) => Ok(cached_asset),
            // Box this rarely needed future, so that it does not enlarge the task of every instruction.
            None => Box::pin(self.fetch(asset)).await,
        }
    }

    /// Fetches the asset's status with a ledger query that starts after this call. Concurrent callers share queries, so
    /// at most one query per asset is in flight.
    async fn fetch(&self, asset: &AssetType) -> Result<CachedAsset, Problem> {
        let queries =
            self.status_queries.acquire(*blake3::hash(&ledger::identifier::canonical_bytes(asset)).as_bytes());
        queries.fetch(self.fetch_and_cache(asset)).await
    }

    async fn fetch_and_cache(&self, asset: &AssetType) -> Result<CachedAsset, Problem> {
        let (fetched_at, generation) = (Instant::now(), self.invalidation_count.load(Ordering::Relaxed));
        let previous = self.cache.lock().get(asset).cloned();
        let status = self.fetch_status(asset, previous.as_ref().map(|cached_asset| &cached_asset.status)).await?;
        let was_counted_in_minor_units = match previous {
            Some(cached_asset) => cached_asset.was_counted_in_minor_units,
            None => self.journal.was_counted_in_minor_units(*asset).await?,
        };
        let mut cache = self.cache.lock();
        let was_counted_in_minor_units = was_counted_in_minor_units
            || cache.get(asset).is_some_and(|cached_asset| cached_asset.was_counted_in_minor_units);
        if cache.len() >= CACHED_ASSETS_MAX {
            cache.clear();
        }
        let cached_asset =
            CachedAsset { status, was_counted_in_minor_units, fetched_at, invalidation_count: generation };
        cache.insert(*asset, cached_asset.clone());
        Ok(cached_asset)
    }

    /// Fetches an asset's status, or only its asset description if the nodes are too old to report a status. Detecting
    /// old nodes is slow, so the detection is not repeated while the asset has no description.
    async fn fetch_status(&self, asset: &AssetType, previous: Option<&AssetStatus>) -> Result<AssetStatus, Problem> {
        let mut status = AssetStatus::new(None, None);
        if previous == Some(&status) && self.client.description(asset, Consistency::Linearizable).await?.is_none() {
            return Ok(status);
        }
        match self.client.asset_status(asset, Consistency::Linearizable).await {
            Err(problem) if problem.kind == ProblemKind::Unsupported => {
                status.description = self.client.description(asset, Consistency::Linearizable).await?;
                Ok(status)
            }
            result => result,
        }
    }
}

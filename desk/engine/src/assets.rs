//! Reads and writes amounts such as `1000.50 USD`, with the decimals that the asset's issuer has given.

use std::collections::HashMap;
use std::fmt::Display;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use client::{AmountFault, Client, Consistency, DecimalAmount, with_decimals};
use ledger::{AssetDescription, AssetType, Quantity};
use proto::Problem;
use tokio::time::Instant;

use crate::journal::Journal;
use crate::keyed::Keyed;
use crate::names::Names;

/// How long an asset counts as undescribed before the ledger is asked again.
const UNDESCRIBED_FOR: Duration = Duration::from_secs(1);
/// Anybody can send the desk's parties new assets, so what is known of them is dropped at this number.
const ASSETS_MAX: usize = 100_000;

#[derive(Debug, Clone)]
struct KnownAsset {
    description: Option<AssetDescription>,
    /// Whether this desk has taken amounts of it in minor units, because it had no description.
    was_counted: bool,
    asked_at: Instant,
}

/// What the ledger has said about assets.
#[derive(Debug)]
pub struct Assets {
    client: Client,
    journal: Arc<Journal>,
    names: Arc<Names>,
    known: Mutex<HashMap<AssetType, KnownAsset>>,
    /// One query at a time for each asset.
    queries: Keyed<tokio::sync::Mutex<()>>,
}

impl Assets {
    pub(crate) fn new(client: &Client, journal: &Arc<Journal>, names: &Arc<Names>) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            journal: Arc::clone(journal),
            names: Arc::clone(names),
            known: Mutex::default(),
            queries: Keyed::default(),
        })
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<AssetType, KnownAsset>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn fresh(&self, asset: &AssetType, since: Instant) -> Option<KnownAsset> {
        let is_fresh = |known: &&KnownAsset| known.description.is_some() || known.asked_at > since;
        self.lock().get(asset).filter(is_fresh).cloned()
    }

    pub(crate) fn forget(&self, asset: &AssetType) {
        self.lock().remove(asset);
    }

    /// What the issuer says about an asset. That it has no description may be a second out of date.
    ///
    /// # Errors
    /// If no node answers, or the journal cannot be read.
    pub async fn description(&self, asset: &AssetType) -> Result<Option<AssetDescription>, Problem> {
        Ok(self.known_asset(asset, UNDESCRIBED_FOR).await?.description)
    }

    /// If the asset has no description, the ledger has said so at most `age_max` ago.
    async fn known_asset(&self, asset: &AssetType, age_max: Duration) -> Result<KnownAsset, Problem> {
        let now = Instant::now();
        let since = now.checked_sub(age_max).unwrap_or(now);
        match self.fresh(asset, since) {
            Some(known) => Ok(known),
            // boxed, so that the rare call does not enlarge the task of every instruction
            None => Box::pin(self.query(asset, since)).await,
        }
    }

    async fn query(&self, asset: &AssetType, since: Instant) -> Result<KnownAsset, Problem> {
        let lock = self.queries.of(*blake3::hash(asset.to_string().as_bytes()).as_bytes());
        let _guard = lock.lock().await;
        if let Some(known) = self.fresh(asset, since) {
            return Ok(known);
        }
        let asked_at = Instant::now();
        let description = self.client.description(asset, Consistency::Linearizable).await?;
        let was_counted = self.journal.was_counted(*asset).await?;
        let known = KnownAsset { description, was_counted, asked_at };
        let mut all = self.lock();
        if all.len() >= ASSETS_MAX {
            all.clear();
        }
        all.insert(*asset, known.clone());
        Ok(known)
    }

    /// Reads `1000.50 USD` or `USD 1000.50`. An asset without a description is counted in minor units.
    ///
    /// # Errors
    /// If the text is invalid or ambiguous, no node answers, or the journal fails.
    pub async fn amount(&self, field: &str, text: &str) -> Result<(AssetType, Quantity), Problem> {
        self.read(field, text, false).await
    }

    /// A trial does not record that the asset was counted in minor units.
    pub(crate) async fn read(&self, field: &str, text: &str, is_trial: bool) -> Result<(AssetType, Quantity), Problem> {
        let wrong = |why: &dyn Display| Problem::bad_request(field, why.to_string());
        let (number, asset) = self.names.split_amount(field, text)?;
        let number: DecimalAmount = number.parse().map_err(|fault: AmountFault| wrong(&fault))?;
        let asset = self.names.asset(field, asset)?;
        let mut known = self.known_asset(&asset, UNDESCRIBED_FOR).await?;
        // the writer may know of a description that is only moments old, unless it goes on counting as it did before
        if known.description.is_none() && (!known.was_counted || number.has_point()) {
            known = self.known_asset(&asset, Duration::ZERO).await?;
        }
        let decimals = known.description.map(|description| description.decimals);
        let quantity = number.quantity(decimals).map_err(|fault| wrong(&fault))?;
        if decimals.is_none() && !known.was_counted && !is_trial {
            self.journal.set_counted(asset).await?;
            self.lock().entry(asset).and_modify(|known| known.was_counted = true);
        }
        // otherwise a description would multiply what a running system sends
        if let Some(decimals @ 1..) = decimals.filter(|_| known.was_counted && !number.has_point()) {
            return Err(wrong(&format!(
                "is ambiguous: this desk took {} in minor units before it had {decimals} decimals. Write a decimal point",
                asset.symbol
            )));
        }
        Ok((asset, quantity))
    }

    /// Writes minor units as [`Self::amount`] reads them.
    ///
    /// # Errors
    /// If no node answers, or the journal cannot be read.
    pub async fn amount_text(&self, asset: &AssetType, minor_units: impl Display) -> Result<String, Problem> {
        let decimals = self.description(asset).await?.map_or(0, |description| description.decimals);
        Ok(format!("{} {}", with_decimals(&minor_units, decimals), self.names.book().asset_text(asset)))
    }
}

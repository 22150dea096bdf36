//! Computes the total supply of each asset after the ledger's history has been replayed.

use std::collections::BTreeMap;

use checker::Replay;
use client::holdings::CONCURRENT_LOOKUPS_MAX;
use client::{Client, Consistency, Total, TrustedNodes, with_decimals};
use futures::{StreamExt, stream};
use ledger::AssetType;
use serde_json::{Value, json};

/// The total supply of an asset, which is the sum of its unspent positions and allocations.
#[derive(Debug)]
pub(super) struct AssetSupply {
    asset: AssetType,
    minor_units: Total,
    decimals: AssetDecimals,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum AssetDecimals {
    /// The required number of trusted nodes signed the asset's decimals.
    Verified(u8),
    /// A node reported the decimals, but too few trusted nodes signed them.
    Unverified(u8),
    /// The issuer has not published the asset's decimals, or no node responded.
    Unknown,
}

pub(super) async fn compute_supplies(
    replay: &Replay,
    client: Option<&Client>,
    nodes: &TrustedNodes,
) -> Vec<AssetSupply> {
    let mut sums: BTreeMap<AssetType, Total> = BTreeMap::new();
    for (asset, quantity) in replay.live_contracts().filter_map(|contract| contract.value()) {
        sums.entry(asset).or_default().add(quantity);
    }
    let lookups = stream::iter(sums).map(async |(asset, minor_units)| AssetSupply {
        asset,
        minor_units,
        decimals: fetch_decimals(&asset, client, nodes).await,
    });
    let mut supplies: Vec<_> = lookups.buffered(CONCURRENT_LOOKUPS_MAX).collect().await;
    supplies.sort_by_key(|supply| (supply.asset.symbol.to_string(), supply.asset.issuer));
    supplies
}

async fn fetch_decimals(asset: &AssetType, client: Option<&Client>, nodes: &TrustedNodes) -> AssetDecimals {
    let Some(client) = client else { return AssetDecimals::Unknown };
    match client.signed_description(asset).await {
        Ok(None) => AssetDecimals::Unknown,
        Ok(Some(signed)) if (signed.first.cluster, signed.first.description.asset) == (nodes.cluster, *asset) => {
            let decimals = signed.first.description.decimals;
            let is_signed = signed.signers_among(&nodes.keys) >= nodes.required.max(1);
            if is_signed { AssetDecimals::Verified(decimals) } else { AssetDecimals::Unverified(decimals) }
        }
        // Fall back to the unsigned asset description, because nodes of earlier releases do not sign descriptions.
        Ok(Some(_)) | Err(_) => match client.description(asset, Consistency::Linearizable).await {
            Ok(Some(description)) => AssetDecimals::Unverified(description.decimals),
            Ok(None) | Err(_) => AssetDecimals::Unknown,
        },
    }
}

impl AssetSupply {
    pub(super) const fn has_unverified_decimals(&self) -> bool {
        matches!(self.decimals, AssetDecimals::Unverified(_))
    }

    const fn decimals(&self) -> Option<u8> {
        match self.decimals {
            AssetDecimals::Verified(decimals) | AssetDecimals::Unverified(decimals) => Some(decimals),
            AssetDecimals::Unknown => None,
        }
    }

    pub(super) fn to_text(&self, book: &client::AddressBook) -> String {
        let name = book.name_of(&self.asset.issuer).map(|name| format!(" ({name})")).unwrap_or_default();
        let (symbol, issuer) = (self.asset.symbol, self.asset.issuer.address() + &name);
        match self.decimals() {
            Some(decimals) => format!("{} {symbol}, issued by {issuer}", with_decimals(&self.minor_units, decimals)),
            None => format!("{} minor units of {symbol}, issued by {issuer}", self.minor_units),
        }
    }

    pub(super) fn to_json(&self) -> Value {
        json!({
            "symbol": self.asset.symbol.to_string(),
            "issuer": self.asset.issuer.to_string(),
            "minor_units": self.minor_units.to_string(),
            "decimals": self.decimals(),
            "decimals_signed": matches!(self.decimals, AssetDecimals::Verified(_)),
            "amount": self.decimals().map(|decimals| with_decimals(&self.minor_units, decimals)),
        })
    }
}

//! The settings of a desk's day: as administrators write them, and in the ledger's terms.

use std::collections::{BTreeMap, BTreeSet};

use borsh::BorshDeserialize;
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, Leg, Party, Quantity};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::base::error::parsed;
use crate::history::assets::Assets;
use crate::history::names::Names;
use crate::model::calendar::DeskTimeZone;
use crate::model::request::QUANTITY_MAX;
use crate::model::sight::Sight;

/// Items of one list at most.
const ITEMS_MAX: usize = 10_000;

/// The settings of kept instructions. A change leaves as it is what it does not name.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Settings, examples(json!({ "time_zone": "UTC" })))]
pub struct DaySettings {
    /// Where the desk's days begin, such as `Europe/Zurich`. The default is `UTC`.
    pub time_zone: Option<String>,
    /// Amounts such as `1000000.00 USD`. To deliver more needs another token's approval.
    pub approval_above: Option<Vec<String>>,
    /// By how much a seller's cash may differ, for trades that do not say it.
    pub tolerances: Option<Vec<CashTolerance>>,
    /// Parties that agree to see each other's trades, so that these can be netted on a private ledger.
    pub netting_groups: Option<Vec<Vec<String>>>,
}

/// By how much the cash that a party pays may differ from its instruction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CashTolerance {
    /// The buyer.
    pub party: String,
    /// Such as `25.00 USD`.
    pub amount: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct DayRules {
    pub(crate) zone: DeskTimeZone,
    pub(crate) approval_above: BTreeMap<AssetType, Quantity>,
    pub(crate) tolerances: BTreeMap<(Party, AssetType), Quantity>,
    pub(crate) netting_groups: Vec<BTreeSet<Party>>,
}

impl DayRules {
    pub(crate) fn encode(&self) -> Vec<u8> {
        canonical_bytes(&(self.zone.to_string(), &self.approval_above, &self.tolerances, &self.netting_groups))
    }

    pub(crate) fn decode(bytes: &[u8]) -> Result<Self, String> {
        let (zone, approval_above, tolerances, netting_groups): (String, _, _, _) =
            BorshDeserialize::try_from_slice(bytes).map_err(|fault| fault.to_string())?;
        Ok(Self { zone: zone.parse()?, approval_above, tolerances, netting_groups })
    }

    pub(crate) fn is_above_approval(&self, asset: &AssetType, quantity: Quantity) -> bool {
        self.approval_above.get(asset).is_some_and(|most| quantity > *most)
    }

    pub(crate) fn needs_approval(&self, party: &Party, legs: &[Leg]) -> bool {
        legs.iter().any(|leg| leg.payer == *party && self.is_above_approval(&leg.asset, leg.quantity))
    }

    pub(crate) async fn changed(&self, change: &DaySettings, names: &Names, assets: &Assets) -> Result<Self, Problem> {
        let mut rules = self.clone();
        if let Some(zone) = &change.time_zone {
            rules.zone = parsed("time_zone", zone)?;
        }
        if let Some(amounts) = bounded("approval_above", change.approval_above.as_deref())? {
            rules.approval_above.clear();
            for text in amounts {
                let (asset, most) = amount_from_zero(assets, "approval_above", text).await?;
                expect_first("approval_above", text, rules.approval_above.insert(asset, most))?;
            }
        }
        if let Some(tolerances) = bounded("tolerances", change.tolerances.as_deref())? {
            rules.tolerances.clear();
            for CashTolerance { party, amount } in tolerances {
                let (asset, most) = amount_from_zero(assets, "tolerances", amount).await?;
                let account = (names.party("tolerances", party)?, asset);
                expect_first("tolerances", amount, rules.tolerances.insert(account, most))?;
            }
        }
        if let Some(groups) = bounded("netting_groups", change.netting_groups.as_deref())? {
            let group = |group: &Vec<String>| group.iter().map(|party| names.party("netting_groups", party)).collect();
            rules.netting_groups = groups.iter().map(group).collect::<Result<_, _>>()?;
        }
        Ok(rules)
    }

    /// What a caller sees of them.
    pub(crate) async fn shown(&self, sight: &Sight, names: &Names, assets: &Assets) -> Result<DaySettings, Problem> {
        let (book, mut approval_above, mut tolerances) = (names.book(), Vec::new(), Vec::new());
        for (asset, most) in &self.approval_above {
            approval_above.push(assets.amount_text(asset, most).await?);
        }
        for ((party, asset), most) in self.tolerances.iter().filter(|((party, _), _)| sight.includes(party)) {
            let amount = assets.amount_text(asset, most).await?;
            tolerances.push(CashTolerance { party: book.party_text(party), amount });
        }
        let groups = self.netting_groups.iter().filter(|group| group.iter().any(|party| sight.includes(party)));
        let groups = groups.map(|group| group.iter().map(|party| book.party_text(party)).collect());
        Ok(DaySettings {
            time_zone: Some(self.zone.to_string()),
            approval_above: Some(approval_above),
            tolerances: Some(tolerances),
            netting_groups: Some(groups.collect()),
        })
    }
}

fn bounded<'a, T>(field: &str, items: Option<&'a [T]>) -> Result<Option<&'a [T]>, Problem> {
    match items.is_some_and(|items| items.len() > ITEMS_MAX) {
        true => Err(Problem::bad_request(field, format!("has at most {ITEMS_MAX} items"))),
        false => Ok(items),
    }
}

fn expect_first(field: &str, text: &str, before: Option<Quantity>) -> Result<(), Problem> {
    before.map_or(Ok(()), |_| Err(Problem::bad_request(field, format!("has a second amount of one asset: {text}"))))
}

/// Reads an amount that may be zero, which an instruction's may not.
pub(crate) async fn amount_from_zero(
    assets: &Assets,
    field: &str,
    text: &str,
) -> Result<(AssetType, Quantity), Problem> {
    if let Some(asset) = assets.asset_of_zero(text) {
        return Ok((asset, Quantity::ZERO));
    }
    assets.refresh(Some(text)).await?;
    let (asset, quantity) = assets.amount(field, text).await?;
    match quantity <= QUANTITY_MAX {
        true => Ok((asset, quantity)),
        false => Err(Problem::bad_request(field, "has more than 10^30 minor units")),
    }
}

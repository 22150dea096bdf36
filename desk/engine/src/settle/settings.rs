//! Settings for queued instructions, both as administrators write them and as resolved rules.

use std::collections::{BTreeMap, BTreeSet};

use borsh::BorshDeserialize;
use client::quoted_text;
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, Leg, Party, Quantity};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::base::error::parse_field;
use crate::history::assets::AssetCache;
use crate::history::names::NameRegistry;
use crate::model::calendar::BusinessDays;
use crate::model::request::QUANTITY_MAX;
use crate::model::visibility::Visibility;

const WEEKDAYS: [&str; 7] = ["Monday", "Tuesday", "Wednesday", "Thursday", "Friday", "Saturday", "Sunday"];
/// The maximum number of items in a list-valued setting.
const ITEMS_PER_SETTING_MAX: usize = 10_000;

/// Settings for queued instructions. In an update, omitted fields are unchanged.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = Settings, examples(json!({ "time_zone": "UTC" })))]
pub struct DaySettings {
    /// The time zone that determines the business date, such as `Europe/Zurich`. The default is `UTC`.
    pub time_zone: Option<String>,
    /// Approval thresholds, such as `1000000.00 USD`. A larger delivery must be approved with a second access token.
    pub approval_above: Option<Vec<String>>,
    /// Default cash tolerances for trades that do not specify one.
    pub tolerances: Option<Vec<CashTolerance>>,
    /// Groups of parties that agree to see each other's trades, which allows those trades to be netted on a private
    /// ledger.
    pub netting_groups: Option<Vec<Vec<String>>>,
    /// Daily approval thresholds, such as `5000000.00 USD`. An instruction needs approval if it takes a party's
    /// deliveries for the day above the threshold.
    pub daily_approval_above: Option<Vec<String>>,
    /// Weekdays on which no queued instruction settles, such as `Saturday`.
    pub closed_weekdays: Option<Vec<String>>,
    /// Dates on which no queued instruction settles, such as `2027-12-25`.
    pub holidays: Option<Vec<String>>,
    /// The value of one whole unit of each asset, which netting uses to compare amounts of different assets. The
    /// default is 1.
    pub netting_rates: Option<Vec<NettingRate>>,
}

/// The value of one whole unit of an asset, in a base currency of your choice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NettingRate {
    /// The asset, such as `JPY`.
    pub asset: String,
    /// The value of one whole unit, as a positive decimal number such as `0.0067`.
    pub rate: String,
}

/// The maximum difference between the cash that a buyer pays and the amount in its instruction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct CashTolerance {
    /// The buyer that the tolerance applies to.
    pub party: String,
    /// The tolerance, such as `25.00 USD`.
    pub amount: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SettlementRules {
    /// A counter that is incremented on every change, to identify the newer of two stored copies of the rules.
    pub(crate) revision: u64,
    pub(crate) business_days: BusinessDays,
    pub(crate) daily_approval_thresholds: BTreeMap<AssetType, Quantity>,
    /// The netting rate of each asset, as the administrator wrote it.
    pub(crate) netting_rates: BTreeMap<AssetType, String>,
    pub(crate) approval_thresholds: BTreeMap<AssetType, Quantity>,
    pub(crate) cash_matching_tolerances: BTreeMap<(Party, AssetType), Quantity>,
    pub(crate) netting_groups: Vec<BTreeSet<Party>>,
}

impl SettlementRules {
    pub(crate) fn encode(&self) -> Vec<u8> {
        let BusinessDays { zone, closed_weekdays, holidays } = &self.business_days;
        let format_1 =
            (zone.to_string(), &self.approval_thresholds, &self.cash_matching_tolerances, &self.netting_groups);
        canonical_bytes(&(
            format_1,
            self.revision,
            &self.daily_approval_thresholds,
            closed_weekdays,
            holidays,
            &self.netting_rates,
        ))
    }

    pub(crate) fn decode(mut bytes: &[u8]) -> Result<Self, String> {
        let (zone, approval_above, tolerances, netting_groups): (String, _, _, _) =
            BorshDeserialize::deserialize(&mut bytes).map_err(|fault| fault.to_string())?;
        let newer_fields = (!bytes.is_empty()).then(|| BorshDeserialize::try_from_slice(bytes)).transpose();
        let (revision, daily_approval_above, closed_weekdays, holidays, netting_rates) =
            newer_fields.map_err(|fault| fault.to_string())?.unwrap_or_default();
        let days = BusinessDays { zone: zone.parse()?, closed_weekdays, holidays };
        Ok(Self {
            revision,
            business_days: days,
            daily_approval_thresholds: daily_approval_above,
            netting_rates,
            approval_thresholds: approval_above,
            cash_matching_tolerances: tolerances,
            netting_groups,
        })
    }

    pub(crate) fn exceeds_approval_threshold(&self, asset: &AssetType, quantity: Quantity) -> bool {
        self.approval_thresholds.get(asset).is_some_and(|limit| quantity > *limit)
    }

    pub(crate) fn needs_approval(&self, party: &Party, legs: &[Leg]) -> bool {
        deliveries_by_asset(party, legs).any(|leg| self.exceeds_approval_threshold(&leg.asset, leg.quantity))
    }

    pub(crate) async fn with_changes(
        &self,
        change: &DaySettings,
        names: &NameRegistry,
        assets: &AssetCache,
    ) -> Result<Self, Problem> {
        let mut rules = Self {
            revision: self.revision + 1,
            business_days: update_business_days(self.business_days.clone(), change)?,
            ..self.clone()
        };
        for (field, amounts, thresholds) in [
            ("approval_above", &change.approval_above, &mut rules.approval_thresholds),
            ("daily_approval_above", &change.daily_approval_above, &mut rules.daily_approval_thresholds),
        ] {
            let Some(amounts) = check_length(field, amounts.as_deref())? else { continue };
            thresholds.clear();
            for text in amounts {
                let (asset, limit) = parse_non_negative_amount(assets, field, text).await?;
                reject_duplicate(field, text, thresholds.insert(asset, limit))?;
            }
        }
        if let Some(rates) = check_length("netting_rates", change.netting_rates.as_deref())? {
            rules.netting_rates.clear();
            for NettingRate { asset, rate } in rates {
                if !rate.trim().parse().is_ok_and(|rate: f64| (1e-18..=1e18).contains(&rate)) {
                    let reason =
                        format!("has an invalid rate for {asset}: write a number from 1e-18 to 1e18, such as 0.0067");
                    return Err(Problem::bad_request("netting_rates", reason));
                }
                let previous =
                    rules.netting_rates.insert(names.resolve_asset("netting_rates", asset)?, rate.trim().to_owned());
                reject_duplicate("netting_rates", asset, previous)?;
            }
        }
        if let Some(tolerances) = check_length("tolerances", change.tolerances.as_deref())? {
            rules.cash_matching_tolerances.clear();
            for CashTolerance { party, amount } in tolerances {
                let (asset, limit) = parse_non_negative_amount(assets, "tolerances", amount).await?;
                let account = (names.resolve_party("tolerances", party)?, asset);
                reject_duplicate("tolerances", amount, rules.cash_matching_tolerances.insert(account, limit))?;
            }
        }
        if let Some(groups) = check_length("netting_groups", change.netting_groups.as_deref())? {
            let group =
                |group: &Vec<String>| group.iter().map(|party| names.resolve_party("netting_groups", party)).collect();
            rules.netting_groups = groups.iter().map(group).collect::<Result<_, _>>()?;
        }
        Ok(rules)
    }

    /// Converts the rules to the API's settings format, omitting the entries of parties that the caller may not see.
    pub(crate) async fn to_settings(
        &self,
        visibility: &Visibility,
        names: &NameRegistry,
        assets: &AssetCache,
    ) -> Result<DaySettings, Problem> {
        let (book, mut approval_above, mut tolerances) = (names.address_book(), Vec::new(), Vec::new());
        for (asset, limit) in &self.approval_thresholds {
            approval_above.push(assets.amount_text(asset, limit).await?);
        }
        for ((party, asset), limit) in
            self.cash_matching_tolerances.iter().filter(|((party, _), _)| visibility.includes_party(party))
        {
            let amount = assets.amount_text(asset, limit).await?;
            tolerances.push(CashTolerance { party: book.party_text(party), amount });
        }
        let groups =
            self.netting_groups.iter().filter(|group| group.iter().any(|party| visibility.includes_party(party)));
        let groups = groups.map(|group| group.iter().map(|party| book.party_text(party)).collect());
        let mut daily_approval_above = Vec::new();
        for (asset, limit) in &self.daily_approval_thresholds {
            daily_approval_above.push(assets.amount_text(asset, limit).await?);
        }
        let closed_weekdays =
            (0..).zip(WEEKDAYS).filter(|(number, _)| self.business_days.closed_weekdays.contains(number));
        let rates = self
            .netting_rates
            .iter()
            .map(|(asset, rate)| NettingRate { asset: book.asset_text(asset), rate: rate.clone() });
        Ok(DaySettings {
            time_zone: Some(self.business_days.zone.to_string()),
            daily_approval_above: Some(daily_approval_above),
            closed_weekdays: Some(closed_weekdays.map(|(_, name)| name.to_owned()).collect()),
            holidays: Some(self.business_days.holidays.iter().map(ToString::to_string).collect()),
            netting_rates: Some(rates.collect()),
            approval_above: Some(approval_above),
            tolerances: Some(tolerances),
            netting_groups: Some(groups.collect()),
        })
    }
}

/// Returns one leg for each asset that `party` pays in `legs`, with the total quantity, so that splitting a delivery
/// does not evade a threshold.
pub(crate) fn deliveries_by_asset(party: &Party, legs: &[Leg]) -> impl Iterator<Item = Leg> + use<> {
    let mut totals = Vec::<Leg>::new();
    for leg in legs.iter().filter(|leg| leg.payer == *party) {
        match totals.iter_mut().find(|total| total.asset == leg.asset) {
            Some(total) => {
                total.quantity = total.quantity.checked_add(leg.quantity).unwrap_or(Quantity::new(i128::MAX))
            }
            None => totals.push(*leg),
        }
    }
    totals.into_iter()
}

fn update_business_days(mut days: BusinessDays, change: &DaySettings) -> Result<BusinessDays, Problem> {
    if let Some(zone) = &change.time_zone {
        days.zone = parse_field("time_zone", zone)?;
    }
    if let Some(names) = check_length("closed_weekdays", change.closed_weekdays.as_deref())? {
        let number = |name: &String| {
            let unknown_weekday_message = || {
                format!("has {}, which is not a weekday: use English names, such as Mon or Monday", quoted_text(name))
            };
            let weekday = name.trim().parse::<chrono::Weekday>().ok();
            weekday
                .map(|it| it.num_days_from_monday())
                .ok_or_else(|| Problem::bad_request("closed_weekdays", unknown_weekday_message()))
        };
        days.closed_weekdays = names.iter().map(number).collect::<Result<_, _>>()?;
    }
    if days.closed_weekdays.len() == WEEKDAYS.len() {
        return Err(Problem::bad_request("closed_weekdays", "closes every day: leave at least one open"));
    }
    if let Some(dates) = check_length("holidays", change.holidays.as_deref())? {
        let invalid = |date, reason| {
            Problem::bad_request("holidays", format!("has {}, but each holiday {reason}", quoted_text(date)))
        };
        days.holidays =
            dates.iter().map(|date| date.parse().map_err(|reason| invalid(date, reason))).collect::<Result<_, _>>()?;
    }
    Ok(days)
}

fn check_length<'a, T>(field: &str, items: Option<&'a [T]>) -> Result<Option<&'a [T]>, Problem> {
    match items.is_some_and(|items| items.len() > ITEMS_PER_SETTING_MAX) {
        true => Err(Problem::bad_request(field, format!("must have at most {ITEMS_PER_SETTING_MAX} items"))),
        false => Ok(items),
    }
}

fn reject_duplicate<T>(field: &str, text: &str, previous: Option<T>) -> Result<(), Problem> {
    previous.map_or(Ok(()), |_| Err(Problem::bad_request(field, format!("lists an asset twice: {text}"))))
}

/// Parses an amount that, unlike an instruction's amount, may be zero.
pub(crate) async fn parse_non_negative_amount(
    assets: &AssetCache,
    field: &str,
    text: &str,
) -> Result<(AssetType, Quantity), Problem> {
    if let Some(asset) = assets.asset_of_zero_amount(text) {
        return Ok((asset, Quantity::ZERO));
    }
    assets.find_unknown_asset_in_amount(Some(text)).await?;
    let (asset, quantity) = assets.resolve_amount(field, text).await?;
    match quantity <= QUANTITY_MAX {
        true => Ok((asset, quantity)),
        false => Err(Problem::bad_request(field, "has more than 10^30 minor units")),
    }
}

//! Totals the amounts that a file would move, by party and asset, and compares them with the available funds.

use std::collections::BTreeMap;

use ledger::{AssetType, Leg, Party};
use proto::Problem;
use serde::Serialize;
use utoipa::ToSchema;

use super::plan::{LineAction, LinePlan};
use super::planned::PlannedLine;
use crate::history::assets::AssetCache;
use crate::history::holdings::{HoldingBalances, Holdings};
use crate::history::names::NameRegistry;
use crate::model::instruction::InstructionAction;
use crate::model::visibility::Visibility;

/// The maximum number of (party, asset) totals in a dry run. The limit bounds memory, because a file may contain
/// millions of pairs.
const PARTY_ASSET_TOTALS_MAX: usize = 10_000;

/// One party's totals for one asset, across the lines that a file would execute.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = FileSum)]
pub struct FileSumView {
    /// A party whose key the desk holds, and that the caller is allowed to see.
    pub party: String,
    /// The asset's name as it appears in amounts, such as `USD`.
    pub asset: String,
    /// The total to deliver, such as `1000.50 USD`.
    pub delivers: String,
    /// The total to receive.
    pub receives: String,
    /// The amount available now. Absent if no node reported it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub free: Option<String>,
    /// The shortfall that remains after all incoming amounts. Absent if there is none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub lacks: Option<String>,
    /// Whether the party needs incoming funds to cover its deliveries, so that the order of the lines matters.
    pub depends_on_receipts: bool,
}

/// A line's contribution to a party's totals.
#[derive(Debug, Clone, Copy)]
pub(crate) enum LineMovement {
    Delivers(Leg),
    Receives(Leg),
}

impl LineMovement {
    pub(super) const fn party(&self) -> Party {
        match self {
            Self::Delivers(leg) => leg.payer,
            Self::Receives(leg) => leg.receiver,
        }
    }
}

/// Returns the amounts that a line delivers and receives. Includes only the parties that the line acts for and the
/// receiver of a payment, so that each side of a trade is counted once.
pub(super) fn movements_of(line: &PlannedLine, plan: &LinePlan) -> Vec<LineMovement> {
    use LineMovement::{Delivers, Receives};
    let acts_for = |party: Party| line.identities.iter().any(|name| name.party == party);
    let legs = plan.legs.iter().copied();
    match &plan.action {
        LineAction::AwaitDelivery(..) | LineAction::Cancel(_) => Vec::new(),
        LineAction::Execute(it) if it.action == InstructionAction::Issue => legs.map(Receives).collect(),
        LineAction::Execute(it) if it.action == InstructionAction::Pay => {
            legs.flat_map(|leg| [Delivers(leg), Receives(leg)]).collect()
        }
        LineAction::Execute(_) | LineAction::Trade(_) => {
            legs.flat_map(|leg| [Delivers(leg), Receives(leg)]).filter(|it| acts_for(it.party())).collect()
        }
    }
}

/// The minor units delivered and received, by party and asset. The totals saturate far above any possible balance.
#[derive(Debug, Default)]
pub(super) struct FileMovementTotals(BTreeMap<(Party, AssetType), [i128; 2]>);

impl FileMovementTotals {
    pub(super) fn add(&mut self, movement: LineMovement) {
        let (leg, side) = match movement {
            LineMovement::Delivers(leg) => (leg, 0),
            LineMovement::Receives(leg) => (leg, 1),
        };
        let key = (movement.party(), leg.asset);
        if self.0.len() < PARTY_ASSET_TOTALS_MAX || self.0.contains_key(&key) {
            let sum = &mut self.0.entry(key).or_default()[side];
            *sum = sum.saturating_add(leg.quantity.minor_units());
        }
    }

    /// Returns the totals with the currently available funds, sorted by party and asset name.
    pub(super) async fn into_views(
        self,
        names: &NameRegistry,
        assets: &AssetCache,
        holdings: &Holdings,
    ) -> Result<Vec<FileSumView>, Problem> {
        let (book, mut views) = (names.address_book(), Vec::new());
        let mut current_party_balances: Option<(Party, Option<HoldingBalances>)> = None;
        for ((party, asset), [delivers, receives]) in self.0 {
            if current_party_balances.as_ref().is_none_or(|(holder, _)| *holder != party) {
                current_party_balances = Some((party, holdings.balances(&party).await.ok()));
            }
            let free = current_party_balances
                .as_ref()
                .and_then(|(_, current_party_balances)| current_party_balances.as_ref())
                .map(|current_party_balances| {
                    current_party_balances.get(&asset).map_or(0, |current_party_balances| {
                        current_party_balances.free.to_string().parse().unwrap_or(i128::MAX)
                    })
                });
            let shortfall = free
                .map(|free| delivers.saturating_sub(receives).saturating_sub(free))
                .filter(|shortfall| *shortfall > 0);
            let mut texts = [None, None];
            for (text, units) in texts.iter_mut().zip([free, shortfall]) {
                if let Some(units) = units {
                    *text = Some(assets.amount_text(&asset, units).await?);
                }
            }
            let depends_on_receipts = shortfall.is_none() && free.is_some_and(|free| delivers > free);
            let [free, shortfall] = texts;
            views.push(FileSumView {
                party: book.party_text(&party),
                asset: book.asset_text(&asset),
                delivers: assets.amount_text(&asset, delivers).await?,
                receives: assets.amount_text(&asset, receives).await?,
                free,
                lacks: shortfall,
                depends_on_receipts,
            });
        }
        views.sort_by(|one, other| (&one.party, &one.asset).cmp(&(&other.party, &other.asset)));
        Ok(views)
    }
}

/// Whether the desk holds the party's key and the caller may see the party's totals and funds.
pub(super) fn may_see_totals(names: &NameRegistry, visibility: &Visibility, party: &Party) -> bool {
    visibility.includes_party(party) && names.is_own_party(party)
}

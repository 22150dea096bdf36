//! Generates the demo day's trades and the firms' funding deterministically from a seed.

use std::collections::BTreeMap;

use serde_json::{Value, json};

pub(super) const FIRMS: [&str; 10] =
    ["alder", "birch", "cedar", "elm", "fir", "hazel", "larch", "maple", "oak", "rowan"];
/// The issuer of all assets.
pub(super) const DEPOSITORY: &str = "depository";
/// The symbol, name and decimal places of each asset. The first asset is the cash currency.
pub(super) const ASSET_DEFINITIONS: [(&str, &str, u8); 4] = [
    ("USD", "US dollar", 2),
    ("BOND31", "4 % bond 2031", 0),
    ("BOND35", "3 % bond 2035", 0),
    ("SHARE", "Example share", 0),
];
/// The number of demo firms that receive no additional funds at noon. They are the last entries of `FIRMS`.
const UNDERFUNDED_FIRM_COUNT: usize = 2;
/// The largest cash difference, in cents, at which the two sides of a trade still match.
const MATCHING_TOLERANCE_CENTS: i128 = 2_500;
const APPROVAL_THRESHOLD_CENTS: i128 = 100_000_000;

/// A firm's index in `FIRMS`, and an asset's index in `ASSET_DEFINITIONS`.
pub(super) type FirmAndAssetIndexes = (usize, usize);

/// A special case that affects the matching or settlement of a trade.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum SpecialCase {
    /// The buyer states a lower cash amount than the seller. The value is the difference in cents.
    CashAmountMismatch(i128),
    FutureSettlementDate,
    SellerInstructionOnHold,
    NeedsApproval,
}

#[derive(Debug, Clone)]
pub(super) struct PlannedTrade {
    serial_number: u16,
    buyer_index: usize,
    seller_index: usize,
    security_index: usize,
    quantity: i128,
    /// The trade's cash amount in cents, as stated in the seller's instruction.
    cash_cents: i128,
    special_case: Option<SpecialCase>,
}

impl PlannedTrade {
    /// The buyer's and the seller's references for this trade.
    pub(super) fn buyer_and_seller_references(&self) -> [String; 2] {
        [(self.buyer_index, 'B'), (self.seller_index, 'S')]
            .map(|(firm, side)| format!("{}-{side}{}", FIRMS[firm].to_uppercase(), self.serial_number))
    }

    /// Whether the trade can settle today, given sufficient funds.
    pub(super) fn may_settle(&self) -> bool {
        self.special_case.is_none_or(
            |special_case| matches!(special_case, SpecialCase::CashAmountMismatch(cents) if cents <= MATCHING_TOLERANCE_CENTS),
        )
    }

    pub(super) fn balance_changes(&self) -> [(FirmAndAssetIndexes, i128); 4] {
        let Self {
            buyer_index: buyer, seller_index: seller, security_index: security, quantity, cash_cents: cash, ..
        } = *self;
        [((buyer, 0), -cash), ((seller, 0), cash), ((seller, security), -quantity), ((buyer, security), quantity)]
    }
}

#[derive(Debug)]
pub(super) struct DayPlan {
    pub(super) trades: Vec<PlannedTrade>,
    /// The net amount of each asset that each firm needs to settle all of the day's eligible trades.
    required_funding: BTreeMap<FirmAndAssetIndexes, i128>,
}

impl DayPlan {
    pub(super) fn generate(count: u16, seed: u64) -> Self {
        let trades: Vec<PlannedTrade> = (1..=count).map(|number| generate_trade(number, seed)).collect();
        let mut shortfalls = BTreeMap::<FirmAndAssetIndexes, i128>::new();
        for (holding, change) in
            trades.iter().filter(|trade| trade.may_settle()).flat_map(PlannedTrade::balance_changes)
        {
            *shortfalls.entry(holding).or_default() -= change;
        }
        Self { trades, required_funding: shortfalls }
    }

    /// Returns the amount of each asset that each firm receives: the noon funding if `is_noon`, and otherwise the
    /// morning funding.
    pub(super) fn funding_amounts(&self, is_noon: bool) -> impl Iterator<Item = (FirmAndAssetIndexes, i128)> {
        let share = move |(holding, shortfall): (&FirmAndAssetIndexes, &i128)| match shortfall * 3 / 10 {
            morning if !is_noon => (*holding, morning),
            morning => {
                (*holding, if holding.0 < FIRMS.len() - UNDERFUNDED_FIRM_COUNT { shortfall - morning } else { 0 })
            }
        };
        // Split each amount into instalments that do not exceed the desk's approval threshold.
        let parts = |(holding, quantity): (FirmAndAssetIndexes, i128)| {
            let remaining =
                std::iter::successors(Some(quantity), |remaining| Some(remaining - APPROVAL_THRESHOLD_CENTS));
            remaining
                .take_while(|remaining| *remaining > 0)
                .map(move |remaining| (holding, remaining.min(APPROVAL_THRESHOLD_CENTS)))
        };
        self.required_funding.iter().map(share).flat_map(parts)
    }

    /// Builds the desk instructions that issue the morning or noon funding.
    pub(super) fn funding_instructions(&self, is_noon: bool) -> Vec<Value> {
        let issue = |(number, ((firm, asset), quantity)): (usize, (FirmAndAssetIndexes, i128))| {
            let reference = format!("{}-{}", if is_noon { "NOON" } else { "OPENING" }, number + 1);
            json!({
                "action": "issue", "reference": reference, "party": DEPOSITORY, "counterparty": FIRMS[firm],
                "deliver": format_amount(asset, quantity),
            })
        };
        self.funding_amounts(is_noon).enumerate().map(issue).collect()
    }

    /// Builds the buyer's and the seller's instruction for every trade, in submission order. Each seller's instruction
    /// is submitted 40 trades after the buyer's.
    pub(super) fn trade_instructions(&self, later_date: &str) -> Vec<Value> {
        let mut sides = Vec::new();
        for trade in &self.trades {
            let cash_difference =
                if let Some(SpecialCase::CashAmountMismatch(cents)) = trade.special_case { cents } else { 0 };
            let (security, [buyers, sellers]) =
                (format_amount(trade.security_index, trade.quantity), trade.buyer_and_seller_references());
            let side = |reference, [party, other]: [usize; 2], deliver: &str, receive: &str| {
                json!({
                    "action": "trade", "reference": reference, "party": FIRMS[party], "counterparty": FIRMS[other],
                    "deliver": deliver, "receive": receive, "common_reference": format!("TRADE-{}", trade.serial_number),
                    "settlement_date": (trade.special_case == Some(SpecialCase::FutureSettlementDate)).then_some(later_date),
                })
            };
            let purchase = side(
                buyers,
                [trade.buyer_index, trade.seller_index],
                &format_amount(0, trade.cash_cents - cash_difference),
                &security,
            );
            let mut sale =
                side(sellers, [trade.seller_index, trade.buyer_index], &security, &format_amount(0, trade.cash_cents));
            sale["hold"] = (trade.special_case == Some(SpecialCase::SellerInstructionOnHold)).into();
            sides.extend([(trade.serial_number, purchase), (trade.serial_number + 40, sale)]);
        }
        sides.sort_by_key(|(submission_order, _)| *submission_order);
        sides.into_iter().map(|(_, side)| side).collect()
    }
}

fn generate_trade(number: u16, seed: u64) -> PlannedTrade {
    let random = blake3::hash(&[&seed.to_le_bytes()[..], &number.to_le_bytes()].concat());
    let [buyer, seller, security, lots, cents, ..] = *random.as_bytes();
    let special_case = match number % 100 {
        11 | 61 => Some(SpecialCase::CashAmountMismatch(1_250)),
        23 => Some(SpecialCase::CashAmountMismatch(9_000)),
        37 | 87 => Some(SpecialCase::FutureSettlementDate),
        _ if number % 250 == 49 => Some(SpecialCase::SellerInstructionOnHold),
        _ if number % 250 == 73 => Some(SpecialCase::NeedsApproval),
        _ => None,
    };
    let (buyer, security) =
        (usize::from(buyer) % FIRMS.len(), 1 + usize::from(security) % (ASSET_DEFINITIONS.len() - 1));
    let seller = (buyer + 1 + usize::from(seller) % (FIRMS.len() - 1)) % FIRMS.len();
    let quantity = if special_case == Some(SpecialCase::NeedsApproval) { 25_000 } else { 10 * (1 + i128::from(lots)) };
    let cash = quantity * ([10_150, 9_625, 4_780][security - 1] + i128::from(cents % 64));
    PlannedTrade {
        serial_number: number,
        buyer_index: buyer,
        seller_index: seller,
        security_index: security,
        quantity,
        cash_cents: cash,
        special_case,
    }
}

pub(super) fn format_amount(asset: usize, minor_units: i128) -> String {
    let (symbol, _, decimals) = ASSET_DEFINITIONS[asset];
    format!("{} {symbol}", client::with_decimals(&minor_units, decimals))
}

pub(super) fn desk_settings() -> Value {
    let tolerances = FIRMS.map(|party| json!({ "party": party, "amount": format_amount(0, MATCHING_TOLERANCE_CENTS) }));
    json!({ "approval_above": [format_amount(0, APPROVAL_THRESHOLD_CENTS)], "tolerances": tolerances })
}

//! A window is a subset of trades that is re-optimised while all others stay fixed. It is represented as a scaled
//! linear program.

use std::collections::BTreeMap;

use crate::amount::Amount;
use crate::effort::WorkMeter;
use crate::model::{GridlockModel, Selection};

/// The number of steps charged to the search budget for converting one balance change to a coefficient of the linear
/// program.
const STEPS_PER_COEFFICIENT: usize = 400;

/// A row of the linear program, which requires one account's balance to stay non-negative. It is scaled so that the
/// largest coefficient is 1 or −1.
#[derive(Debug)]
pub(crate) struct BalanceConstraint {
    pub(crate) account: usize,
    /// The account's scaled balance if none of the trades being re-optimised settles. It may be negative.
    pub(crate) scaled_base_balance: f64,
    /// The change that each trade makes to the account's balance, as `(column, scaled change)`, in descending order of
    /// magnitude.
    pub(crate) scaled_balance_changes: Vec<(usize, f64)>,
}

#[derive(Debug)]
pub(crate) struct TradeWindow {
    /// The index of the trade that each column of the linear program represents.
    pub(crate) trade_indices: Vec<usize>,
    /// The weight of each column's trade, scaled so that the largest weight is 1.
    pub(crate) scaled_trade_weights: Vec<f64>,
    /// The factor that converts a scaled weight back to the trade's original weight.
    pub(crate) weight_scale: f64,
    pub(crate) balance_constraints: Vec<BalanceConstraint>,
    /// The balance changes of each column's trade, as `(constraint row, scaled change)` pairs.
    pub(crate) scaled_balance_changes_by_trade: Vec<Vec<(usize, f64)>>,
}

impl TradeWindow {
    pub(crate) fn new(
        model: &GridlockModel,
        selection: &Selection,
        trades: Vec<usize>,
        effort: &mut WorkMeter<'_>,
    ) -> Self {
        let mut accounts = BTreeMap::<usize, (Amount, Vec<(usize, Amount)>)>::new();
        for (column, trade) in trades.iter().enumerate() {
            for (account, change) in &model.trades[*trade].account_balance_changes {
                let (balance, changes) = accounts.entry(*account).or_insert((selection.balance(*account), Vec::new()));
                if selection.contains(*trade) {
                    *balance -= *change;
                }
                changes.push((column, *change));
            }
            effort.spend(model.trades[*trade].account_balance_changes.len() * STEPS_PER_COEFFICIENT);
        }
        let (mut rows, mut columns) = (Vec::new(), vec![Vec::new(); trades.len()]);
        for (account, (balance, changes)) in accounts {
            let balance_min = changes.iter().fold(balance, |sum, (_, change)| sum + (*change).min(Amount::ZERO));
            if !balance_min.is_negative() {
                continue;
            }
            // Cap each inflow at the amount that covers all outflows. Any excess is useless, and the cap tightens the
            // relaxation.
            let mut changes: Vec<(usize, f64)> =
                changes.iter().map(|(column, change)| (*column, (*change).min(-balance_min).to_f64())).collect();
            changes.sort_by(|one, other| other.1.abs().total_cmp(&one.1.abs()));
            let unit = changes[0].1.abs();
            for (column, change) in &mut changes {
                *change /= unit;
                columns[*column].push((rows.len(), *change));
            }
            rows.push(BalanceConstraint {
                account,
                scaled_base_balance: balance.to_f64() / unit,
                scaled_balance_changes: changes,
            });
        }
        let weights = trades.iter().map(|trade| Amount::from(u128::from(model.trades[*trade].weight)).to_f64());
        let weight_unit = weights.clone().fold(1.0, f64::max);
        Self {
            scaled_trade_weights: weights.map(|weight| weight / weight_unit).collect(),
            weight_scale: weight_unit,
            trade_indices: trades,
            balance_constraints: rows,
            scaled_balance_changes_by_trade: columns,
        }
    }
}

//! A window: some trades that are decided anew while all others stay as they are, as a linear program with scaled numbers.

use std::collections::BTreeMap;

use crate::amount::Amount;
use crate::effort::Effort;
use crate::model::{Model, Selection};

/// The work of preparing one change of an account.
const CHANGE_STEPS: usize = 400;

/// An account that the window's trades could overdraw. Its largest change is 1 or −1.
#[derive(Debug)]
pub(crate) struct Row {
    pub(crate) account: usize,
    /// Its balance without the window's trades, which may be negative.
    pub(crate) balance: f64,
    /// By column, the largest in size first.
    pub(crate) changes: Vec<(usize, f64)>,
}

#[derive(Debug)]
pub(crate) struct Window {
    /// The trade of each column.
    pub(crate) trades: Vec<usize>,
    /// The weight of each column. The largest is 1.
    pub(crate) weights: Vec<f64>,
    /// What a weight of 1 stands for.
    pub(crate) weight_unit: f64,
    pub(crate) rows: Vec<Row>,
    /// The changes of each column, by row.
    pub(crate) columns: Vec<Vec<(usize, f64)>>,
}

impl Window {
    pub(crate) fn of(model: &Model, selection: &Selection, trades: Vec<usize>, effort: &mut Effort<'_>) -> Self {
        let mut accounts = BTreeMap::<usize, (Amount, Vec<(usize, Amount)>)>::new();
        for (column, trade) in trades.iter().enumerate() {
            for (account, change) in &model.trades[*trade].changes {
                let (balance, changes) = accounts.entry(*account).or_insert((selection.balance(*account), Vec::new()));
                if selection.has(*trade) {
                    *balance -= *change;
                }
                changes.push((column, *change));
            }
            effort.spend(model.trades[*trade].changes.len() * CHANGE_STEPS);
        }
        let (mut rows, mut columns) = (Vec::new(), vec![Vec::new(); trades.len()]);
        for (account, (balance, changes)) in accounts {
            let least = changes.iter().fold(balance, |sum, (_, change)| sum + (*change).min(Amount::ZERO));
            if !least.is_negative() {
                continue;
            }
            // an inflow that pays for all outflows is no better for being larger, and the relaxation is tighter so
            let mut changes: Vec<(usize, f64)> =
                changes.iter().map(|(column, change)| (*column, (*change).min(-least).approximate())).collect();
            changes.sort_by(|one, other| other.1.abs().total_cmp(&one.1.abs()));
            let unit = changes[0].1.abs();
            for (column, change) in &mut changes {
                *change /= unit;
                columns[*column].push((rows.len(), *change));
            }
            rows.push(Row { account, balance: balance.approximate() / unit, changes });
        }
        let weights = trades.iter().map(|trade| Amount::from(u128::from(model.trades[*trade].weight)).approximate());
        let weight_unit = weights.clone().fold(1.0, f64::max);
        Self { weights: weights.map(|weight| weight / weight_unit).collect(), weight_unit, trades, rows, columns }
    }
}

//! An exact integer model of a gridlock: candidate trades, their effects on account balances, and selections of trades.

use std::collections::BTreeMap;

use crate::Gridlock;
use crate::amount::Amount;

/// A trade that might settle.
#[derive(Debug)]
pub(crate) struct CandidateTrade {
    /// The trade's index in the input.
    index_in_gridlock: usize,
    pub(crate) weight: u64,
    /// The trade's net change to each account that it affects.
    pub(crate) account_balance_changes: Vec<(usize, Amount)>,
}

/// The accounts and candidate trades of a gridlock. The limit on the number of trades is modelled as an extra, last
/// account, from which each trade pays one unit.
#[derive(Debug)]
pub(crate) struct GridlockModel {
    pub(crate) account_balances: Vec<Amount>,
    pub(crate) trades: Vec<CandidateTrade>,
    /// For each account, the trades that change it, and by how much.
    pub(crate) balance_changes_by_account: Vec<Vec<(usize, Amount)>>,
}

/// A set of selected trades, and the balances after they settle.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    selected_trade_mask: Vec<bool>,
    account_balances: Vec<Amount>,
    weight: u128,
}

impl GridlockModel {
    pub(crate) fn from_gridlock(gridlock: &Gridlock, trades_max: usize) -> Self {
        let mut balances: Vec<Amount> = gridlock.account_balances.iter().map(|balance| (*balance).into()).collect();
        let limit = balances.len();
        balances.push(u128::try_from(trades_max).unwrap_or(u128::MAX).into());
        let candidates = gridlock.trades.iter().enumerate().map(|(input_index, trade)| {
            let mut changes = BTreeMap::from([(limit, -Amount::from(1))]);
            for leg in &trade.legs {
                assert!(leg.payer_account < limit && leg.receiver_account < limit, "every account has a balance");
                *changes.entry(leg.payer_account).or_default() -= leg.amount.into();
                *changes.entry(leg.receiver_account).or_default() += leg.amount.into();
            }
            changes.retain(|_, change| *change != Amount::ZERO);
            CandidateTrade {
                index_in_gridlock: input_index,
                weight: trade.weight,
                account_balance_changes: changes.into_iter().collect(),
            }
        });
        let unfiltered_model = Self::new(balances, candidates.collect());
        let is_possible = unfiltered_model.viable_trade_mask();
        let viable_trades =
            unfiltered_model.trades.into_iter().zip(is_possible).filter(|(_, is_possible)| *is_possible);
        Self::new(unfiltered_model.account_balances, viable_trades.map(|(trade, _)| trade).collect())
    }

    fn new(balances: Vec<Amount>, trades: Vec<CandidateTrade>) -> Self {
        let mut account_trades = vec![Vec::new(); balances.len()];
        for (number, trade) in trades.iter().enumerate() {
            trade
                .account_balance_changes
                .iter()
                .for_each(|(account, change)| account_trades[*account].push((number, *change)));
        }
        // Sort each account's balance changes in ascending order, so that its largest outgoing payment comes first.
        account_trades.iter_mut().for_each(|account_trades| account_trades.sort_by_key(|(_, change)| *change));
        Self { account_balances: balances, trades, balance_changes_by_account: account_trades }
    }

    /// Returns whether each trade could ever settle. A trade is ruled out if it pays more than the paying account's
    /// balance plus all inflows from the trades that remain.
    fn viable_trade_mask(&self) -> Vec<bool> {
        let inflow = |account_trades: &[(usize, Amount)], sum| {
            account_trades.iter().fold(sum, |sum, it| sum + it.1.max(Amount::ZERO))
        };
        let mut balances_max: Vec<Amount> = self
            .balance_changes_by_account
            .iter()
            .zip(&self.account_balances)
            .map(|(it, balance)| inflow(it, *balance))
            .collect();
        let (mut is_possible, mut checked_counts) = (vec![true; self.trades.len()], vec![0; balances_max.len()]);
        let mut accounts_to_check: Vec<usize> = (0..balances_max.len()).collect();
        while let Some(account) = accounts_to_check.pop() {
            while let Some((trade, change)) = self.balance_changes_by_account[account].get(checked_counts[account])
                && (balances_max[account] + *change).is_negative()
            {
                checked_counts[account] += 1;
                if std::mem::replace(&mut is_possible[*trade], false) {
                    for (paid, change) in
                        self.trades[*trade].account_balance_changes.iter().filter(|it| !it.1.is_negative())
                    {
                        balances_max[*paid] -= *change;
                        accounts_to_check.push(*paid);
                    }
                }
            }
        }
        is_possible
    }

    /// Returns the index of the artificial account that enforces the limit on the number of trades. Each selected trade
    /// pays one unit from this account.
    pub(crate) const fn trade_count_limit_account_index(&self) -> usize {
        self.account_balances.len() - 1
    }

    /// Returns the input indices of the selected trades.
    pub(crate) fn selected_indices_in_gridlock(&self, selection: &Selection) -> Vec<usize> {
        self.trades
            .iter()
            .zip(&selection.selected_trade_mask)
            .filter(|(_, is_selected)| **is_selected)
            .map(|(trade, _)| trade.index_in_gridlock)
            .collect()
    }
}

impl Selection {
    pub(crate) fn empty(model: &GridlockModel) -> Self {
        Self {
            selected_trade_mask: vec![false; model.trades.len()],
            account_balances: model.account_balances.clone(),
            weight: 0,
        }
    }

    pub(crate) const fn weight(&self) -> u128 {
        self.weight
    }

    pub(crate) fn contains(&self, trade: usize) -> bool {
        self.selected_trade_mask[trade]
    }

    pub(crate) fn balance(&self, account: usize) -> Amount {
        self.account_balances[account]
    }

    /// Returns whether the selection's balances can also fund `trade`.
    pub(crate) fn can_fund(&self, trade: &CandidateTrade) -> bool {
        !trade
            .account_balance_changes
            .iter()
            .any(|(account, change)| (self.account_balances[*account] + *change).is_negative())
    }

    /// Adds or removes a trade, even if that overdraws an account.
    pub(crate) fn set_selected(&mut self, model: &GridlockModel, trade: usize, is_selected: bool) {
        if std::mem::replace(&mut self.selected_trade_mask[trade], is_selected) == is_selected {
            return;
        }
        let CandidateTrade { weight, account_balance_changes: changes, .. } = &model.trades[trade];
        changes.iter().for_each(|(account, change)| {
            self.account_balances[*account] += if is_selected { *change } else { -*change }
        });
        self.weight = if is_selected { self.weight + u128::from(*weight) } else { self.weight - u128::from(*weight) };
    }
}

//! An exact integer model of a gridlock: candidate trades, their effects on account balances, and selections of trades.

use std::collections::BTreeMap;

use crate::Gridlock;
use crate::amount::Amount;

/// A trade that might settle.
#[derive(Debug)]
pub(crate) struct Candidate {
    /// The trade's index in the input.
    place: usize,
    pub(crate) weight: u64,
    /// The trade's net change to each account that it affects.
    pub(crate) changes: Vec<(usize, Amount)>,
}

/// The accounts and candidate trades of a gridlock. The limit on the number of trades is modelled as an extra, last
/// account, from which each trade pays one unit.
#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) balances: Vec<Amount>,
    pub(crate) trades: Vec<Candidate>,
    /// For each account, the trades that change it, and by how much.
    pub(crate) users: Vec<Vec<(usize, Amount)>>,
}

/// A set of selected trades, and the balances after they settle.
#[derive(Debug, Clone)]
pub(crate) struct Selection {
    is_in: Vec<bool>,
    balances: Vec<Amount>,
    weight: u128,
}

impl Model {
    pub(crate) fn of(gridlock: &Gridlock, trades_max: usize) -> Self {
        let mut balances: Vec<Amount> = gridlock.balances.iter().map(|balance| (*balance).into()).collect();
        let limit = balances.len();
        balances.push(u128::try_from(trades_max).unwrap_or(u128::MAX).into());
        let candidates = gridlock.trades.iter().enumerate().map(|(place, trade)| {
            let mut changes = BTreeMap::from([(limit, -Amount::from(1))]);
            for leg in &trade.legs {
                assert!(leg.from < limit && leg.to < limit, "every account has a balance");
                *changes.entry(leg.from).or_default() -= leg.amount.into();
                *changes.entry(leg.to).or_default() += leg.amount.into();
            }
            changes.retain(|_, change| *change != Amount::ZERO);
            Candidate { place, weight: trade.weight, changes: changes.into_iter().collect() }
        });
        let all = Self::with(balances, candidates.collect());
        let is_possible = all.possible_trades();
        let possible = all.trades.into_iter().zip(is_possible).filter(|(_, is_possible)| *is_possible);
        Self::with(all.balances, possible.map(|(trade, _)| trade).collect())
    }

    fn with(balances: Vec<Amount>, trades: Vec<Candidate>) -> Self {
        let mut users = vec![Vec::new(); balances.len()];
        for (number, trade) in trades.iter().enumerate() {
            trade.changes.iter().for_each(|(account, change)| users[*account].push((number, *change)));
        }
        // Sort each account's largest payment first.
        users.iter_mut().for_each(|users| users.sort_by_key(|(_, change)| *change));
        Self { balances, trades, users }
    }

    /// Returns whether each trade could ever settle. A trade cannot if it pays more than the account's balance plus all
    /// inflows from possible trades.
    fn possible_trades(&self) -> Vec<bool> {
        let inflow = |users: &[(usize, Amount)], sum| users.iter().fold(sum, |sum, it| sum + it.1.max(Amount::ZERO));
        let mut most: Vec<Amount> = self.users.iter().zip(&self.balances).map(|(it, own)| inflow(it, *own)).collect();
        let (mut is_possible, mut judged) = (vec![true; self.trades.len()], vec![0; most.len()]);
        let mut reduced: Vec<usize> = (0..most.len()).collect();
        while let Some(account) = reduced.pop() {
            while let Some((trade, change)) = self.users[account].get(judged[account])
                && (most[account] + *change).is_negative()
            {
                judged[account] += 1;
                if std::mem::replace(&mut is_possible[*trade], false) {
                    for (paid, change) in self.trades[*trade].changes.iter().filter(|it| !it.1.is_negative()) {
                        most[*paid] -= *change;
                        reduced.push(*paid);
                    }
                }
            }
        }
        is_possible
    }

    /// The account that limits the number of trades.
    pub(crate) const fn limit_account(&self) -> usize {
        self.balances.len() - 1
    }

    /// Returns the input indices of the selected trades.
    pub(crate) fn places(&self, selection: &Selection) -> Vec<usize> {
        self.trades.iter().zip(&selection.is_in).filter(|(_, is_in)| **is_in).map(|(trade, _)| trade.place).collect()
    }
}

impl Selection {
    pub(crate) fn empty(model: &Model) -> Self {
        Self { is_in: vec![false; model.trades.len()], balances: model.balances.clone(), weight: 0 }
    }

    pub(crate) const fn weight(&self) -> u128 {
        self.weight
    }

    pub(crate) fn has(&self, trade: usize) -> bool {
        self.is_in[trade]
    }

    pub(crate) fn balance(&self, account: usize) -> Amount {
        self.balances[account]
    }

    /// Returns whether the selection's balances can also fund `trade`.
    pub(crate) fn covers(&self, trade: &Candidate) -> bool {
        !trade.changes.iter().any(|(account, change)| (self.balances[*account] + *change).is_negative())
    }

    /// Adds or removes a trade, even if that overdraws an account.
    pub(crate) fn set(&mut self, model: &Model, trade: usize, is_in: bool) {
        if std::mem::replace(&mut self.is_in[trade], is_in) == is_in {
            return;
        }
        let Candidate { weight, changes, .. } = &model.trades[trade];
        changes.iter().for_each(|(account, change)| self.balances[*account] += if is_in { *change } else { -*change });
        self.weight = if is_in { self.weight + u128::from(*weight) } else { self.weight - u128::from(*weight) };
    }
}

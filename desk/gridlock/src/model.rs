//! The problem in exact integers: the trades that might settle, what each does to the accounts, and sets of them.

use std::collections::BTreeMap;

use crate::Gridlock;
use crate::amount::Amount;

/// A trade that might settle.
#[derive(Debug)]
pub(crate) struct Candidate {
    /// Its place in the input.
    place: usize,
    pub(crate) weight: u64,
    /// What it adds to each account that it changes.
    pub(crate) changes: Vec<(usize, Amount)>,
}

/// The limit on the number of trades is the last account, from which each trade takes one.
#[derive(Debug)]
pub(crate) struct Model {
    pub(crate) balances: Vec<Amount>,
    pub(crate) trades: Vec<Candidate>,
    /// For each account, the trades that change it, and by how much.
    pub(crate) users: Vec<Vec<(usize, Amount)>>,
}

/// A set of trades, with the balances after it.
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
        // the largest payment first
        users.iter_mut().for_each(|users| users.sort_by_key(|(_, change)| *change));
        Self { balances, trades, users }
    }

    /// A trade is impossible if it takes more than an account has after all that possible trades pay into it.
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

    /// The places of a set's trades in the input.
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

    /// Whether the balances pay for one more trade.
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

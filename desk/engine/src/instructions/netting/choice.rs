//! Chooses the sets of netting candidates that settle together. This is a pure computation without side effects.
//!
//! Invariants:
//! 1. A set contains only parties that may see each other's trades, and is connected through common parties.
//! 2. No set could settle gross. Whatever can is left to the queues, which order by priority and age.
//! 3. A set uses funds that are reserved for another settlement only for a cycle that outweighs that settlement.
//! 4. The funds cover all sets in any order.
//! 5. A candidate does not affect candidates with which it shares no funds. A candidate that cannot be funded affects
//!    no others.

use std::collections::{BTreeMap, BTreeSet};

use gridlock::{Budget, Gridlock, Movement, WeightedTrade};
use ledger::{AssetType, Leg, Party};
use tokio::time::Instant;

use super::weights::{UnitValue, Weights};
use crate::instructions::candidates::{NettingCandidate, NettingWindow, net_debits};
use crate::instructions::funds::{Account, FundingNeed};
use crate::instructions::queues::Rank;

/// A solver budget that allows only gross settlement and other steps that need no search.
const NO_SEARCH: Budget = Budget { work: 0, trades_max: usize::MAX };

/// The ratio between two weights above which the solver's numerical tolerances hide the smaller one.
const WEIGHT_TIER_RATIO: u64 = 1 << 16;

#[derive(Debug)]
pub(super) struct NettingRules {
    pub(super) units: BTreeMap<AssetType, UnitValue>,
    /// If the ledger separates counterparties, the groups of parties that have agreed to see each other's trades.
    pub(super) groups: Option<Vec<BTreeSet<Party>>>,
    pub(super) trades_max: usize,
    pub(super) deadline: Instant,
}

type CandidateSet<'a> = Vec<&'a NettingCandidate>;

/// Whether netting may use reserved funds for settlements other than the one that reserved them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReservedFunds {
    Usable,
    Protected,
}

pub(super) fn choose(window: &NettingWindow, rules: &NettingRules) -> Vec<Vec<NettingCandidate>> {
    let weights = Weights::for_component(&[], &rules.units, window.now);
    let mut chooser = Chooser { window, rules, weights, spent: BTreeMap::new() };
    let (mut sets, mut taken) = (Vec::new(), BTreeSet::<Rank>::new());
    for mut scope in netting_scopes(&window.candidates, rules.groups.as_deref()) {
        scope.retain(|candidate| !taken.contains(&candidate.rank));
        let mut parts = competing_components(chooser.retain_fundable(scope));
        while let Some(part) = parts.pop() {
            let (chosen, lighter) = chooser.choose_heaviest(part);
            for set in chosen {
                for FundingNeed { account, quantity } in net_debits(set.iter().copied()) {
                    *chooser.spent.entry(account).or_default() += quantity;
                }
                taken.extend(set.iter().map(|candidate| candidate.rank));
                sets.push(set.into_iter().cloned().collect());
            }
            parts.extend(competing_components(lighter));
        }
    }
    sets
}

/// Splits the candidates into components that share no account from which any candidate pays.
fn competing_components(set: CandidateSet<'_>) -> Vec<CandidateSet<'_>> {
    let paying: BTreeSet<Account> = set.iter().flat_map(|it| &it.legs).map(|leg| (leg.payer, leg.asset)).collect();
    components_by(set, |leg| {
        let (from, to) = ((leg.payer, leg.asset), (leg.receiver, leg.asset));
        [from, if paying.contains(&to) { to } else { from }]
    })
}

fn parties_of(candidate: &NettingCandidate) -> BTreeSet<Party> {
    candidate.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).collect()
}

/// Returns the sets of candidates that may share a transaction. Without groups, there is one set. Otherwise there is
/// one per group, and then one per pair of parties that is in no group.
fn netting_scopes<'a>(candidates: &'a [NettingCandidate], groups: Option<&[BTreeSet<Party>]>) -> Vec<CandidateSet<'a>> {
    let Some(groups) = groups else { return vec![candidates.iter().collect()] };
    let mut pairs = BTreeMap::<BTreeSet<Party>, CandidateSet<'a>>::new();
    candidates.iter().for_each(|candidate| pairs.entry(parties_of(candidate)).or_default().push(candidate));
    let group_scope = |group: &BTreeSet<Party>| {
        let within = pairs.iter().filter(|(pair, _)| pair.is_subset(group));
        let mut scope: CandidateSet<'a> = within.flat_map(|(_, pair_candidates)| pair_candidates).copied().collect();
        scope.sort_by_key(|candidate| candidate.rank);
        scope
    };
    let mut scopes: Vec<CandidateSet<'a>> = groups.iter().map(group_scope).collect();
    pairs.retain(|pair, _| !groups.iter().any(|group| pair.is_subset(group)));
    scopes.extend(pairs.into_values());
    scopes
}

/// Splits a set into components that have no party in common, preserving the candidates' order.
fn components_by_party(set: CandidateSet<'_>) -> Vec<CandidateSet<'_>> {
    components_by(set, |leg| [leg.payer, leg.receiver])
}

/// Splits a set into components whose legs have no key in common.
fn components_by<K: Ord + Copy>(set: CandidateSet<'_>, keys_of: impl Fn(&Leg) -> [K; 2]) -> Vec<CandidateSet<'_>> {
    let mut parents = BTreeMap::<K, K>::new();
    let root = |parents: &BTreeMap<K, K>, key| std::iter::successors(key, |it| parents.get(it).copied()).last();
    let first_key = |candidate: &NettingCandidate| candidate.legs.iter().flat_map(&keys_of).next();
    for candidate in &set {
        for key in candidate.legs.iter().flat_map(&keys_of) {
            let roots = root(&parents, first_key(candidate)).zip(root(&parents, Some(key)));
            parents
                .extend(roots.filter(|(one, other)| one != other).map(|(one, other)| (one.max(other), one.min(other))));
        }
    }
    let mut parts = BTreeMap::<_, CandidateSet<'_>>::new();
    for candidate in set {
        parts.entry(root(&parents, first_key(candidate))).or_default().push(candidate);
    }
    parts.into_values().collect()
}

/// Whether some trades wait for each other's proceeds in a cycle. Without a cycle, any set that can settle can also
/// settle gross.
fn has_cycle(gridlock: &Gridlock) -> bool {
    let mut debit_counts = vec![0_usize; gridlock.balances.len()];
    gridlock.trades.iter().flat_map(|trade| &trade.legs).for_each(|leg| debit_counts[leg.from] += 1);
    let mut remaining: Vec<&WeightedTrade> = gridlock.trades.iter().collect();
    loop {
        let before = remaining.len();
        remaining.retain(|trade| {
            let is_needed = trade.legs.iter().any(|leg| debit_counts[leg.to] > 0);
            trade.legs.iter().filter(|_| !is_needed).for_each(|leg| debit_counts[leg.from] -= 1);
            is_needed
        });
        if remaining.len() == before {
            return before > 0;
        }
    }
}

struct Chooser<'a> {
    window: &'a NettingWindow,
    rules: &'a NettingRules,
    /// The weights of the component that is being resolved.
    weights: Weights<'a>,
    /// The funds that the sets chosen so far debit from each account.
    spent: BTreeMap<Account, i128>,
}

impl<'a> Chooser<'a> {
    /// Drops the candidates that pay more than their account could hold if all others settled.
    fn retain_fundable(&self, mut set: CandidateSet<'a>) -> CandidateSet<'a> {
        loop {
            let (before, mut incoming) = (set.len(), BTreeMap::<Account, u128>::new());
            let units = |leg: &Leg| leg.quantity.minor_units().unsigned_abs();
            set.iter()
                .flat_map(|it| &it.legs)
                .for_each(|leg| *incoming.entry((leg.receiver, leg.asset)).or_default() += units(leg));
            let balance_max =
                |account| self.remaining_funds(&account)[0] + incoming.get(&account).copied().unwrap_or_default();
            set.retain(|it| it.legs.iter().all(|leg| units(leg) <= balance_max((leg.payer, leg.asset))));
            if set.len() == before {
                return set;
            }
        }
    }

    /// Chooses the sets of one component. If the much heavier candidates can all settle on their own, also returns the
    /// lighter candidates, which are then weighted separately.
    fn choose_heaviest(&mut self, part: CandidateSet<'a>) -> (Vec<CandidateSet<'a>>, CandidateSet<'a>) {
        self.weights = Weights::for_component(&part, &self.rules.units, self.window.now);
        let heaviest = part.iter().map(|it| self.weights.weight_of(it)).max().unwrap_or_default();
        let (heavy, light): (CandidateSet<'a>, CandidateSet<'a>) =
            part.iter().partition(|it| self.weights.weight_of(it) > heaviest / WEIGHT_TIER_RATIO);
        let is_covered = |need: &FundingNeed| need.quantity.unsigned_abs() <= self.remaining_funds(&need.account)[0];
        if !light.is_empty() && net_debits(heavy.iter().copied()).iter().all(is_covered) {
            let sets = self.choose_sets(&heavy);
            if sets.iter().map(Vec::len).sum::<usize>() == heavy.len() {
                return (sets, light);
            }
        }
        (self.choose_sets(&part), Vec::new())
    }

    fn choose_sets(&self, part: &[&'a NettingCandidate]) -> Vec<CandidateSet<'a>> {
        let mut sets = self.resolve(part, ReservedFunds::Usable);
        sets.retain(|set| self.respects_reservations(set));
        let mut funds = part.iter().flat_map(|it| &it.legs).map(|leg| self.remaining_funds(&(leg.payer, leg.asset)));
        let has_reservations = funds.any(|[free, unreserved]| unreserved < free);
        if sets.is_empty() && has_reservations { self.resolve(part, ReservedFunds::Protected) } else { sets }
    }

    fn resolve(&self, part: &[&'a NettingCandidate], reserved_funds: ReservedFunds) -> Vec<CandidateSet<'a>> {
        let gridlock = self.build_gridlock(part, reserved_funds);
        if !has_cycle(&gridlock) {
            return Vec::new();
        }
        let gross_weight = gridlock.resolve(NO_SEARCH, &|| true).gross_weight;
        if gross_weight == self.weight_of(part) {
            return Vec::new();
        }
        let is_late = || Instant::now() >= self.rules.deadline;
        let best = gridlock.resolve(Budget::for_trades(part.len(), self.rules.trades_max), &is_late);
        // Prefer gross settlement, which has no limit on the number of trades. Netting runs again on whatever remains.
        if best.weight < gross_weight && self.window.is_before_gross {
            return Vec::new();
        }
        let mut sets = components_by_party(best.trades.iter().map(|index| part[*index]).collect());
        sets.retain(|set| {
            self.build_gridlock(set, reserved_funds).resolve(NO_SEARCH, &|| true).gross_weight < self.weight_of(set)
        });
        sets
    }

    fn weight_of(&self, set: &[&NettingCandidate]) -> u128 {
        set.iter().map(|candidate| u128::from(self.weights.weight_of(candidate))).sum()
    }

    /// Returns the funds that remain in an account after the sets chosen so far: first for the reservation holder, then
    /// for other settlements.
    fn remaining_funds(&self, account: &Account) -> [u128; 2] {
        let Some(held) = self.window.accounts.get(account) else { return [0; 2] };
        let spent = self.spent.get(account).copied().unwrap_or_default();
        [held.free, held.reservation.as_ref().map_or(held.free, |(_, unreserved)| *unreserved)]
            .map(|it| (it - spent).max(0).unsigned_abs())
    }

    fn reservation_holder(&self, account: &Account) -> Option<&NettingCandidate> {
        Some(&self.window.accounts.get(account)?.reservation.as_ref()?.0)
    }

    /// Whether the set uses reserved funds only where permitted. Each component that shares no account with the rest is
    /// checked alone, because otherwise any cycle would let small settlements overtake a reservation holder.
    fn respects_reservations(&self, set: &[&NettingCandidate]) -> bool {
        let parts = components_by(set.to_vec(), |leg| [(leg.payer, leg.asset), (leg.receiver, leg.asset)]);
        parts.iter().all(|part| {
            let weight = self.weight_of(part);
            let is_outweighed = |holder: &NettingCandidate| {
                part.iter().any(|it| it.rank == holder.rank)
                    || (weight > self.weights.weight_of(holder).into()
                        && has_cycle(&self.build_gridlock(part, ReservedFunds::Usable)))
            };
            net_debits(part.iter().copied()).iter().all(|FundingNeed { account, quantity }| {
                quantity.unsigned_abs() <= self.remaining_funds(account)[1]
                    || self.reservation_holder(account).is_none_or(is_outweighed)
            })
        })
    }

    /// Builds the solver's input. Protected reservations are modelled as separate accounts, from which an extra leg of
    /// the reservation holder draws.
    fn build_gridlock(&self, set: &[&NettingCandidate], reserved_funds: ReservedFunds) -> Gridlock {
        let (mut gridlock, mut account_indexes) = (Gridlock::default(), BTreeMap::<Account, usize>::new());
        for candidate in set {
            let mut legs = Vec::new();
            for leg in &candidate.legs {
                let [from, to] = [leg.payer, leg.receiver].map(|party| {
                    *account_indexes.entry((party, leg.asset)).or_insert_with_key(|account| {
                        gridlock.balances.push(
                            self.remaining_funds(account)[usize::from(reserved_funds == ReservedFunds::Protected)],
                        );
                        gridlock.balances.len() - 1
                    })
                });
                legs.push(Movement { from, to, amount: leg.quantity.minor_units().unsigned_abs() });
                let account = (leg.payer, leg.asset);
                if reserved_funds == ReservedFunds::Protected
                    && self.reservation_holder(&account).is_some_and(|it| it.rank == candidate.rank)
                {
                    let [free, unreserved] = self.remaining_funds(&account);
                    legs.push(Movement { from: gridlock.balances.len(), to: from, amount: free - unreserved });
                    gridlock.balances.push(free - unreserved);
                }
            }
            gridlock.trades.push(WeightedTrade { legs, weight: self.weights.weight_of(candidate) });
        }
        gridlock
    }
}

//! Chooses the sets of netting candidates that settle together. This is a pure computation without side effects.
//!
//! Invariants:
//! 1. A netting set contains only parties that may see each other's trades, and is connected through common parties.
//! 2. A netting set is chosen only if its settlements cannot settle gross. Otherwise they are left to the funding
//!    queues, which order them by priority and age.
//! 3. A netting set may use funds that are reserved for another settlement only if it forms a payment cycle with a
//!    greater weight than that settlement.
//! 4. The available funds cover all chosen netting sets, in whatever order they settle.
//! 5. A candidate does not affect candidates with which it shares no funds. A candidate that cannot be funded affects
//!    no others.

use std::collections::{BTreeMap, BTreeSet};

use gridlock::{Gridlock, SearchBudget, TradeLeg, WeightedTrade};
use ledger::{AssetType, Leg, Party};
use tokio::time::Instant;

use super::weights::{CandidateWeights, UnitValue};
use crate::instructions::candidates::{NettingCandidate, NettingInput, net_debits};
use crate::instructions::funds::{Account, FundingNeed};
use crate::instructions::queues::QueueRank;

/// A solver budget that allows only gross settlement and other steps that need no search.
const NO_SEARCH_BUDGET: SearchBudget = SearchBudget { steps_max: 0, selected_trades_max: usize::MAX };

/// The largest ratio between two candidate weights that the solver can handle together. Beyond it, the smaller weight
/// is lost in the solver's numerical tolerances.
const SOLVER_WEIGHT_RATIO_MAX: u64 = 1 << 16;

#[derive(Debug)]
pub(super) struct NettingRules {
    pub(super) unit_values: BTreeMap<AssetType, UnitValue>,
    /// The groups of parties that have agreed to see each other's trades. It is `None` unless the ledger hides
    /// counterparties' trades from each other.
    pub(super) party_groups: Option<Vec<BTreeSet<Party>>>,
    pub(super) trades_max: usize,
    pub(super) deadline: Instant,
}

type CandidateSet<'a> = Vec<&'a NettingCandidate>;

/// Whether netting may use reserved funds for settlements other than the one that reserved them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum ReservedFundsPolicy {
    Usable,
    Protected,
}

pub(super) fn choose_netting_sets(netting_input: &NettingInput, rules: &NettingRules) -> Vec<Vec<NettingCandidate>> {
    let weights = CandidateWeights::for_component(&[], &rules.unit_values, netting_input.now);
    let mut chooser = NettingSetChooser { input: netting_input, rules, weights, debits_by_account: BTreeMap::new() };
    let (mut sets, mut taken) = (Vec::new(), BTreeSet::<QueueRank>::new());
    for mut scope in split_by_party_group(&netting_input.candidates, rules.party_groups.as_deref()) {
        scope.retain(|candidate| !taken.contains(&candidate.rank));
        let mut parts = partition_by_shared_funds(chooser.retain_fundable(scope));
        while let Some(part) = parts.pop() {
            let (chosen, lighter) = chooser.choose_by_weight_tier(part);
            for set in chosen {
                for FundingNeed { account, quantity } in net_debits(set.iter().copied()) {
                    *chooser.debits_by_account.entry(account).or_default() += quantity;
                }
                taken.extend(set.iter().map(|candidate| candidate.rank));
                sets.push(set.into_iter().cloned().collect());
            }
            parts.extend(partition_by_shared_funds(lighter));
        }
    }
    sets
}

/// Splits the candidates into connected components that do not compete for funds. Two candidates are connected if they
/// share an account that any candidate debits.
fn partition_by_shared_funds(set: CandidateSet<'_>) -> Vec<CandidateSet<'_>> {
    let debited_accounts: BTreeSet<Account> =
        set.iter().flat_map(|it| &it.legs).map(|leg| (leg.payer, leg.asset)).collect();
    split_into_connected_components(set, |leg| {
        let (from, to) = ((leg.payer, leg.asset), (leg.receiver, leg.asset));
        [from, if debited_accounts.contains(&to) { to } else { from }]
    })
}

fn parties_of(candidate: &NettingCandidate) -> BTreeSet<Party> {
    candidate.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).collect()
}

/// Returns the sets of candidates that may share a transaction. If `groups` is `None`, all candidates form one set.
/// Otherwise there is one set per group of parties, followed by one per pair of parties that is in no group.
fn split_by_party_group<'a>(
    candidates: &'a [NettingCandidate],
    groups: Option<&[BTreeSet<Party>]>,
) -> Vec<CandidateSet<'a>> {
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

/// Splits netting candidates into connected components that have no party in common, preserving the candidates' order.
fn partition_by_shared_party(set: CandidateSet<'_>) -> Vec<CandidateSet<'_>> {
    split_into_connected_components(set, |leg| [leg.payer, leg.receiver])
}

/// Splits netting candidates into connected components. Two candidates are connected if `keys_of` returns a common key
/// for their legs.
fn split_into_connected_components<K: Ord + Copy>(
    set: CandidateSet<'_>,
    keys_of: impl Fn(&Leg) -> [K; 2],
) -> Vec<CandidateSet<'_>> {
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
    let mut debit_counts = vec![0_usize; gridlock.account_balances.len()];
    gridlock.trades.iter().flat_map(|trade| &trade.legs).for_each(|leg| debit_counts[leg.payer_account] += 1);
    let mut remaining: Vec<&WeightedTrade> = gridlock.trades.iter().collect();
    loop {
        let before = remaining.len();
        remaining.retain(|trade| {
            let is_needed = trade.legs.iter().any(|leg| debit_counts[leg.receiver_account] > 0);
            trade.legs.iter().filter(|_| !is_needed).for_each(|leg| debit_counts[leg.payer_account] -= 1);
            is_needed
        });
        if remaining.len() == before {
            return before > 0;
        }
    }
}

struct NettingSetChooser<'a> {
    input: &'a NettingInput,
    rules: &'a NettingRules,
    /// The solver weights for the group of competing candidates that is currently being netted.
    weights: CandidateWeights<'a>,
    /// The total that the netting sets chosen so far debit from each account.
    debits_by_account: BTreeMap<Account, i128>,
}

impl<'a> NettingSetChooser<'a> {
    /// Drops the candidates that could not be funded even if all other candidates settled.
    fn retain_fundable(&self, mut set: CandidateSet<'a>) -> CandidateSet<'a> {
        loop {
            let (before, mut incoming) = (set.len(), BTreeMap::<Account, u128>::new());
            let units = |leg: &Leg| leg.quantity.minor_units().unsigned_abs();
            set.iter()
                .flat_map(|it| &it.legs)
                .for_each(|leg| *incoming.entry((leg.receiver, leg.asset)).or_default() += units(leg));
            let balance_max = |account| {
                self.remaining_total_and_unreserved_funds(&account)[0]
                    + incoming.get(&account).copied().unwrap_or_default()
            };
            set.retain(|it| it.legs.iter().all(|leg| units(leg) <= balance_max((leg.payer, leg.asset))));
            if set.len() == before {
                return set;
            }
        }
    }

    /// Chooses netting sets among candidates that compete for the same funds. If the highest-weight candidates can all
    /// settle on their own, the candidates with far lower weights are returned as the second value, to be netted
    /// separately.
    fn choose_by_weight_tier(&mut self, component: CandidateSet<'a>) -> (Vec<CandidateSet<'a>>, CandidateSet<'a>) {
        self.weights = CandidateWeights::for_component(&component, &self.rules.unit_values, self.input.now);
        let heaviest = component.iter().map(|it| self.weights.weight_of(it)).max().unwrap_or_default();
        let (heavy, light): (CandidateSet<'a>, CandidateSet<'a>) =
            component.iter().partition(|it| self.weights.weight_of(it) > heaviest / SOLVER_WEIGHT_RATIO_MAX);
        let is_covered = |need: &FundingNeed| {
            need.quantity.unsigned_abs() <= self.remaining_total_and_unreserved_funds(&need.account)[0]
        };
        if !light.is_empty() && net_debits(heavy.iter().copied()).iter().all(is_covered) {
            let sets = self.choose_sets(&heavy);
            if sets.iter().map(Vec::len).sum::<usize>() == heavy.len() {
                return (sets, light);
            }
        }
        (self.choose_sets(&component), Vec::new())
    }

    fn choose_sets(&self, component: &[&'a NettingCandidate]) -> Vec<CandidateSet<'a>> {
        let mut sets = self.resolve_gridlock(component, ReservedFundsPolicy::Usable);
        sets.retain(|set| self.respects_reservations(set));
        let mut funds = component
            .iter()
            .flat_map(|it| &it.legs)
            .map(|leg| self.remaining_total_and_unreserved_funds(&(leg.payer, leg.asset)));
        let has_reservations = funds.any(|[free, unreserved]| unreserved < free);
        if sets.is_empty() && has_reservations {
            self.resolve_gridlock(component, ReservedFundsPolicy::Protected)
        } else {
            sets
        }
    }

    fn resolve_gridlock(
        &self,
        component: &[&'a NettingCandidate],
        reserved_funds: ReservedFundsPolicy,
    ) -> Vec<CandidateSet<'a>> {
        let gridlock = self.build_gridlock(component, reserved_funds);
        if !has_cycle(&gridlock) {
            return Vec::new();
        }
        let gross_weight = gridlock.resolve(NO_SEARCH_BUDGET, &|| true).gross_settlement_weight;
        if gross_weight == self.total_weight(component) {
            return Vec::new();
        }
        let is_late = || Instant::now() >= self.rules.deadline;
        let best = gridlock.resolve(SearchBudget::for_trades(component.len(), self.rules.trades_max), &is_late);
        // Prefer gross settlement, which has no limit on the number of trades. Netting runs again on whatever remains.
        if best.weight < gross_weight && self.input.is_gross_settlement_paused {
            return Vec::new();
        }
        let mut sets =
            partition_by_shared_party(best.selected_trade_indices.iter().map(|index| component[*index]).collect());
        sets.retain(|set| {
            self.build_gridlock(set, reserved_funds).resolve(NO_SEARCH_BUDGET, &|| true).gross_settlement_weight
                < self.total_weight(set)
        });
        sets
    }

    fn total_weight(&self, set: &[&NettingCandidate]) -> u128 {
        set.iter().map(|candidate| u128::from(self.weights.weight_of(candidate))).sum()
    }

    /// Returns an account's remaining funds after the netting sets chosen so far. The first value includes reserved
    /// funds, and the second excludes them.
    fn remaining_total_and_unreserved_funds(&self, account: &Account) -> [u128; 2] {
        let Some(held) = self.input.accounts.get(account) else { return [0; 2] };
        let spent = self.debits_by_account.get(account).copied().unwrap_or_default();
        [
            held.free_balance,
            held.reservation_holder_and_remainder.as_ref().map_or(held.free_balance, |(_, unreserved)| *unreserved),
        ]
        .map(|it| (it - spent).max(0).unsigned_abs())
    }

    fn reservation_holder(&self, account: &Account) -> Option<&NettingCandidate> {
        Some(&self.input.accounts.get(account)?.reservation_holder_and_remainder.as_ref()?.0)
    }

    /// Whether a netting set uses reserved funds only where permitted. Each connected component is checked separately,
    /// because otherwise an unrelated cycle would let small settlements overtake the settlement that reserved the
    /// funds.
    fn respects_reservations(&self, set: &[&NettingCandidate]) -> bool {
        let parts =
            split_into_connected_components(set.to_vec(), |leg| [(leg.payer, leg.asset), (leg.receiver, leg.asset)]);
        parts.iter().all(|part| {
            let weight = self.total_weight(part);
            let is_outweighed = |holder: &NettingCandidate| {
                part.iter().any(|it| it.rank == holder.rank)
                    || (weight > self.weights.weight_of(holder).into()
                        && has_cycle(&self.build_gridlock(part, ReservedFundsPolicy::Usable)))
            };
            net_debits(part.iter().copied()).iter().all(|FundingNeed { account, quantity }| {
                quantity.unsigned_abs() <= self.remaining_total_and_unreserved_funds(account)[1]
                    || self.reservation_holder(account).is_none_or(is_outweighed)
            })
        })
    }

    /// Builds the netting solver's input. With `ReservedFundsPolicy::Protected`, reserved funds are modelled as a
    /// separate account. Only the settlement that reserved them draws on that account, through an extra leg.
    fn build_gridlock(&self, set: &[&NettingCandidate], reserved_funds: ReservedFundsPolicy) -> Gridlock {
        let (mut gridlock, mut account_indexes) = (Gridlock::default(), BTreeMap::<Account, usize>::new());
        for candidate in set {
            let mut legs = Vec::new();
            for leg in &candidate.legs {
                let [from, to] = [leg.payer, leg.receiver].map(|party| {
                    *account_indexes.entry((party, leg.asset)).or_insert_with_key(|account| {
                        gridlock.account_balances.push(
                            self.remaining_total_and_unreserved_funds(account)
                                [usize::from(reserved_funds == ReservedFundsPolicy::Protected)],
                        );
                        gridlock.account_balances.len() - 1
                    })
                });
                legs.push(TradeLeg {
                    payer_account: from,
                    receiver_account: to,
                    amount: leg.quantity.minor_units().unsigned_abs(),
                });
                let account = (leg.payer, leg.asset);
                if reserved_funds == ReservedFundsPolicy::Protected
                    && self.reservation_holder(&account).is_some_and(|it| it.rank == candidate.rank)
                {
                    let [free, unreserved] = self.remaining_total_and_unreserved_funds(&account);
                    legs.push(TradeLeg {
                        payer_account: gridlock.account_balances.len(),
                        receiver_account: from,
                        amount: free - unreserved,
                    });
                    gridlock.account_balances.push(free - unreserved);
                }
            }
            gridlock.trades.push(WeightedTrade { legs, weight: self.weights.weight_of(candidate) });
        }
        gridlock
    }
}

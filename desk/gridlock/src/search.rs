//! Large neighbourhood search, which alternates branch and bound on all trades with branch and bound on subsets
//! (windows).

use crate::branch::{self, SearchOutcome};
use crate::effort::WorkMeter;
use crate::greedy;
use crate::model::{GridlockModel, Selection};
use crate::simplex::{RelaxationResult, Simplex};
use crate::window::TradeWindow;

/// The maximum number of simplex tableau entries (4 MB) for a search over all trades. Larger problems are searched only
/// in subsets.
const TABLEAU_ENTRIES_MAX: usize = 500_000;
/// The maximum number of branch-and-bound nodes in the first search over all trades. The limit doubles for each later
/// search.
const INITIAL_SEARCH_NODES_MAX: usize = 1_000;
/// The work spent on searching subsets of the trades (windows), as a multiple of the work of the preceding search over
/// all trades.
const WINDOW_TO_FULL_SEARCH_WORK_RATIO: u64 = 3;
/// The maximum number of branch-and-bound nodes in the search of one subset of the trades (a window).
const WINDOW_NODES_MAX: usize = 300;
/// The minimum number of trades in a window (the subset that is re-optimised). The size grows after a search that
/// completes within the node limit, and shrinks otherwise.
const WINDOW_TRADES_MIN: usize = 16;
const INITIAL_WINDOW_TRADES: usize = 40;
const WINDOW_TRADES_MAX: usize = 400;
/// The offset added to each trade's cost when choosing the trades to re-optimise, as a fraction of the greatest weight.
/// Trades are ranked by cost times a random number, so without the offset all zero-cost trades would tie.
const TIE_BREAKING_COST_OFFSET: f64 = 0.02;
/// The number of steps charged to the search budget for ranking one trade, when choosing the trades to re-optimise.
const STEPS_PER_RANKED_TRADE: usize = 40;

/// The strategies for choosing which subset of the trades to re-optimise next.
#[derive(Debug, Clone, Copy)]
enum Neighbourhood {
    /// Chooses trades that are linked by shared accounts, starting from a trade that is not in the best selection.
    Connected,
    Random,
    /// Prefers trades that the linear relaxation would decide differently from the best selection so far, or that would
    /// cost little to decide differently.
    RelaxationGuided,
}

/// Searches for a better selection of trades than `best` until the work budget is spent or the selection is optimal.
/// The result is never worse than `best`.
pub(crate) fn improve_selection(model: &GridlockModel, mut best: Selection, effort: &mut WorkMeter<'_>) -> Selection {
    let count = model.trades.len();
    if (0..count).all(|trade| best.contains(trade)) {
        return best;
    }
    let full_window = TradeWindow::new(model, &best, (0..count).collect(), effort);
    let full_window =
        Some(full_window).filter(|full_window| full_window.balance_constraints.len() * count <= TABLEAU_ENTRIES_MAX);
    let gains =
        full_window.as_ref().map_or_else(|| vec![0.0; count], |full_window| compute_reduced_costs(full_window, effort));
    let mut kinds = [Neighbourhood::Connected, Neighbourhood::Random, Neighbourhood::RelaxationGuided]
        .map(|kind| (kind, INITIAL_WINDOW_TRADES));
    let mut nodes = INITIAL_SEARCH_NODES_MAX;
    while !effort.is_exhausted() {
        let steps_before = effort.steps_spent();
        if full_window.as_ref().is_some_and(|full_window| {
            branch::search(model, full_window, &mut best, nodes, effort) == SearchOutcome::Complete
        }) {
            break;
        }
        nodes = nodes.saturating_mul(2);
        let window_steps_limit =
            effort.steps_spent() + (effort.steps_spent() - steps_before) * WINDOW_TO_FULL_SEARCH_WORK_RATIO;
        while effort.steps_spent() <= window_steps_limit && !effort.is_exhausted() {
            let (kind, size) = &mut kinds[effort.random_below(3)];
            let trades = match kind {
                Neighbourhood::Connected => connected_trades(model, &best, *size, effort),
                Neighbourhood::Random => lowest_ranked_trades(count, *size, effort, |_, random| random),
                Neighbourhood::RelaxationGuided => lowest_ranked_trades(count, *size, effort, |trade, random| {
                    let loss = if best.contains(trade) { gains[trade] } else { -gains[trade] };
                    (loss.max(0.0) + TIE_BREAKING_COST_OFFSET) * random
                }),
            };
            let window = TradeWindow::new(model, &best, trades, effort);
            *size = match branch::search(model, &window, &mut best, WINDOW_NODES_MAX, effort) {
                SearchOutcome::Complete => (*size + 1).min(WINDOW_TRADES_MAX),
                SearchOutcome::Incomplete => (*size - 1).max(WINDOW_TRADES_MIN),
            };
        }
    }
    // Add any trades whose weight was too small to register in floating point.
    greedy::add_fundable_trades_by_weight(model, best)
}

/// Solves the linear relaxation of `window` and returns each trade's reduced cost: the change in total weight per unit
/// increase of its settled fraction. The value is 0 for a partly settled trade.
fn compute_reduced_costs(window: &TradeWindow, effort: &mut WorkMeter<'_>) -> Vec<f64> {
    let (mut simplex, mut gains) = (Simplex::new(window), vec![0.0; window.trade_indices.len()]);
    if matches!(simplex.solve(&vec![None; gains.len()], f64::NEG_INFINITY, effort), RelaxationResult::UpperBound(_)) {
        simplex.trade_reduced_costs().for_each(|(column, gain)| gains[column] = gain);
    }
    gains
}

/// Returns the `size` trades of lowest rank. `rank` receives a trade's index and a random number from 0 to 1.
fn lowest_ranked_trades(
    count: usize,
    size: usize,
    effort: &mut WorkMeter<'_>,
    rank: impl Fn(usize, f64) -> f64,
) -> Vec<usize> {
    effort.spend(count * STEPS_PER_RANKED_TRADE);
    let mut ranked_trades: Vec<(f64, usize)> =
        (0..count).map(|trade| (rank(trade, effort.random_fraction()), trade)).collect();
    if size < count {
        ranked_trades.select_nth_unstable_by(size, |one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));
        ranked_trades.truncate(size);
    }
    let mut trades: Vec<usize> = ranked_trades.into_iter().map(|(_, trade)| trade).collect();
    trades.sort_unstable();
    trades
}

/// Chooses up to `size` trades to re-optimise, by repeatedly adding a trade that shares an account with an already
/// chosen trade.
fn connected_trades(model: &GridlockModel, best: &Selection, size: usize, effort: &mut WorkMeter<'_>) -> Vec<usize> {
    let count = model.trades.len();
    let start = effort.random_below(count);
    let first_trade = (start..count).chain(0..start).find(|trade| !best.contains(*trade)).unwrap_or(start);
    let (mut trades, mut is_taken) = (vec![first_trade], vec![false; count]);
    is_taken[first_trade] = true;
    // The frontier holds the unvisited trades of the accounts reached so far.
    let (mut frontier, mut is_reached) = (Vec::new(), vec![false; model.account_balances.len()]);
    is_reached[model.trade_count_limit_account_index()] = true;
    let mut expanded_count = 0;
    while trades.len() < size {
        if frontier.is_empty() {
            let Some(trade) = trades.get(expanded_count) else { break };
            expanded_count += 1;
            for (account, _) in &model.trades[*trade].account_balance_changes {
                if !std::mem::replace(&mut is_reached[*account], true) {
                    frontier.extend(model.balance_changes_by_account[*account].iter().map(|(user, _)| *user));
                }
            }
            effort.spend(frontier.len() * 4);
            continue;
        }
        let next = frontier.swap_remove(effort.random_below(frontier.len()));
        if !std::mem::replace(&mut is_taken[next], true) {
            trades.push(next);
        }
    }
    effort.spend(count + size * STEPS_PER_RANKED_TRADE);
    trades
}

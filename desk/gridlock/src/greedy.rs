//! Greedy heuristics that select trades without a search.

use std::cmp::Reverse;

use crate::model::{GridlockModel, Selection};

/// Returns the trades that gross settlement would settle. Tries each trade individually in input order, and repeats
/// until no more trades can be funded.
pub(crate) fn gross_settlement(model: &GridlockModel) -> Selection {
    add_fundable_trades_in_order(model, Selection::empty(model), (0..model.trades.len()).collect())
}

/// Returns the best of three selections: gross settlement, gross settlement by descending weight, and all trades minus
/// those removed to clear overdrafts.
pub(crate) fn best_greedy_selection(model: &GridlockModel, gross: Selection) -> Selection {
    let alternatives = [Selection::empty(model), remove_until_feasible(model)]
        .map(|start| add_fundable_trades_by_weight(model, start));
    alternatives.into_iter().fold(gross, |best, other| if other.weight() > best.weight() { other } else { best })
}

/// Adds the trades that the selection's remaining balances can fund, in descending order of weight.
pub(crate) fn add_fundable_trades_by_weight(model: &GridlockModel, selection: Selection) -> Selection {
    add_fundable_trades_in_order(model, selection, trades_by_descending_weight(model))
}

fn trades_by_descending_weight(model: &GridlockModel) -> Vec<usize> {
    let mut order: Vec<usize> = (0..model.trades.len()).collect();
    order.sort_by_key(|trade| Reverse(model.trades[*trade].weight));
    order
}

fn add_fundable_trades_in_order(model: &GridlockModel, mut selection: Selection, mut waiting: Vec<usize>) -> Selection {
    loop {
        let before = waiting.len();
        waiting.retain(|trade| {
            if selection.can_fund(&model.trades[*trade]) {
                selection.set_selected(model, *trade, true);
            }
            !selection.contains(*trade)
        });
        if waiting.len() == before {
            return selection;
        }
    }
}

/// Selects all trades, then removes trades until the selection is feasible. This finds payment cycles that are too long
/// for the local search.
///
/// For an overdrawn account, removes the smallest payment that clears the overdraft, or else the largest payment. While
/// there are too many trades, removes the trade with the lowest weight.
fn remove_until_feasible(model: &GridlockModel) -> Selection {
    let mut selection = Selection::empty(model);
    (0..model.trades.len()).for_each(|trade| selection.set_selected(model, trade, true));
    let (limit, mut by_weight) = (model.trade_count_limit_account_index(), trades_by_descending_weight(model));
    let mut unchecked_accounts: Vec<usize> = (0..limit).collect();
    loop {
        let trade_to_remove = match unchecked_accounts.pop() {
            Some(account) if selection.balance(account).is_negative() => {
                let mut payments =
                    model.balance_changes_by_account[account].iter().filter(|it| selection.contains(it.0));
                let largest = payments.next();
                payments.take_while(|it| it.1 <= selection.balance(account)).last().or(largest).map(|it| it.0)
            }
            Some(_) => continue,
            None if selection.balance(limit).is_negative() => by_weight.pop(),
            None => return selection,
        };
        let trade_to_remove = trade_to_remove.expect("only a trade overdraws an account");
        selection.set_selected(model, trade_to_remove, false);
        unchecked_accounts.extend(
            model.trades[trade_to_remove]
                .account_balance_changes
                .iter()
                .map(|it| it.0)
                .filter(|account| *account != limit),
        );
    }
}

//! The heat map of transaction conflicts. It has a row for each losing party and contended resource, a column for each
//! winner, and a suggested remedy.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ledger::Party;
use maud::{Markup, html};

use super::components::{number_markup, party_markup, pluralise};
use crate::contention::{CONFLICTS_MAX, ContendedResource, SCANNED_BATCHES_MAX, TransactionConflict};
use crate::desk::Desk;

const ROWS_MAX: usize = 12;
const COLUMNS_MAX: usize = 8;
/// The number of colour intensities in the heat map.
const HEAT_MAP_SHADE_COUNT: usize = 4;
/// The highest number of lost conflicts over one position for which the heat map recommends the `serial` contention
/// strategy.
const SERIAL_STRATEGY_CONFLICTS_MAX: usize = 2;
/// The highest number of lost conflicts over one position for which the heat map recommends the `batching:50`
/// contention strategy. That strategy combines up to 50 payments in one transaction.
const BATCHING_STRATEGY_CONFLICTS_MAX: usize = 50;

pub(super) fn heat_map(desk: &Desk, conflicts: &[TransactionConflict]) -> Markup {
    if conflicts.is_empty() {
        return html! { p .empty { "No recent transactions have conflicted." } };
    }
    let rows = group_by_frequency(conflicts, |conflict| (conflict.losing_party, conflict.resource));
    let winners: Vec<Option<Party>> = group_by_frequency(conflicts, |conflict| conflict.winning_party)
        .into_iter()
        .map(|(winner, _)| winner)
        .take(COLUMNS_MAX)
        .collect();
    let peak =
        group_by_frequency(conflicts, |conflict| (conflict.losing_party, conflict.resource, conflict.winning_party))
            .first()
            .map_or(1, |(_, lost)| lost.len());
    let party = |party: &Option<Party>| party.map_or_else(|| html! { "unknown" }, |party| party_markup(desk, &party));
    html! {
        .scrolls tabindex="0" role="region" aria-label="Conflicts" {
            table .heat {
                thead { tr { th { "Loser" } th { "Contended resource" } @for winner in &winners { th .winner { "to " (party(winner)) } } th { "Remedy" } } }
                tbody {
                    @for ((loser, resource), lost) in rows.iter().take(ROWS_MAX) {
                        tr {
                            th scope="row" { (party(loser)) }
                            td { (resource_name(*resource)) }
                            @for winner in &winners {
                                @let cell_races: Vec<_> = lost.iter().filter(|conflict| conflict.winning_party == *winner).collect();
                                td class={ "cell shade-" ((cell_races.len() * HEAT_MAP_SHADE_COUNT).div_ceil(peak)) } {
                                    @if let Some(last) = cell_races.last() {
                                        a href={ "/batches/" (last.batch) } title="Show the batch of the most recent race" { (number_markup(cell_races.len())) }
                                    }
                                }
                            }
                            td .advice { (render_remedy(desk, *loser, *resource, lost)) }
                        }
                    }
                }
            }
        }
        p .hint {
            (pluralise(conflicts.len(), "lost race", "lost races")) " in the last " (number_markup(SCANNED_BATCHES_MAX)) " batches, grouped by first signer"
            @if conflicts.len() == CONFLICTS_MAX { "; older races are omitted" }
            @if rows.len() > ROWS_MAX { "; only the most frequent are shown" }
            ". A party loses to itself when two of its transactions spend the same position."
        }
    }
}

/// Groups the conflicts by `key`, largest group first.
fn group_by_frequency<'a, K: Ord>(
    conflicts: impl IntoIterator<Item = &'a TransactionConflict>,
    key: impl Fn(&TransactionConflict) -> K,
) -> Vec<(K, Vec<&'a TransactionConflict>)> {
    let mut groups = BTreeMap::<K, Vec<&TransactionConflict>>::new();
    conflicts.into_iter().for_each(|conflict| groups.entry(key(conflict)).or_default().push(conflict));
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, conflicts)| Reverse(conflicts.len()));
    groups
}

fn resource_name(resource: ContendedResource) -> String {
    match resource {
        ContendedResource::Position(symbol) => format!("a position in {symbol}"),
        ContendedResource::Proposal => "a proposal".to_owned(),
        ContendedResource::Grant => "a grant".to_owned(),
        ContendedResource::Reference => "a reference".to_owned(),
    }
}

fn render_remedy(
    desk: &Desk,
    loser: Option<Party>,
    resource: ContendedResource,
    lost_conflicts: &[&TransactionConflict],
) -> Markup {
    let contenders = group_by_frequency(lost_conflicts.iter().copied(), |race| race.output)
        .first()
        .map_or(0, |(_, lost_conflicts)| lost_conflicts.len());
    let strategy = if contenders <= SERIAL_STRATEGY_CONFLICTS_MAX {
        "serial"
    } else if contenders <= BATCHING_STRATEGY_CONFLICTS_MAX {
        "batching:50"
    } else {
        "shards:16:50"
    };
    html! {
        @match resource {
            ContendedResource::Position(_) if loser.is_some_and(|loser| desk.engine.names().is_own_party(&loser)) => {
                "Another process also spends with this key. Send all of the party's instructions to one desk."
            },
            ContendedResource::Position(_) => {
                "Use the strategy " code { (strategy) } " in a single process. Up to " (number_markup(contenders + 1)) " transactions competed for one position."
            },
            ContendedResource::Proposal => "The proposal had already been accepted, rejected, withdrawn or returned. Respond \
                sooner, or use a longer expiry.",
            ContendedResource::Grant => "No strategy helps, because the issuer had revoked the grant.",
            ContendedResource::Reference => "No action is needed. A duplicate was rejected, so the reference settled only once.",
        }
    }
}

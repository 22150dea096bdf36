//! The heat map of transaction conflicts. It has a row for each losing party and contended resource, a column for each
//! winner, and a suggested remedy.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use ledger::Party;
use maud::{Markup, html};

use super::components::{number, party_markup, pluralise};
use crate::contention::{ContendedResource, LostRace, RACES_MAX, SCAN_BATCHES};
use crate::desk::Desk;

const ROWS_MAX: usize = 12;
const COLUMNS_MAX: usize = 8;
/// The number of colour intensities in the heat map.
const SHADES: usize = 4;
/// The highest number of lost conflicts over one position for which the heat map recommends the `serial` contention
/// strategy.
const SERIAL_CONTENDERS_MAX: usize = 2;
/// The highest number of lost conflicts over one position for which the heat map recommends the `batching:50`
/// contention strategy. That strategy combines up to 50 payments in one transaction.
const BATCHING_CONTENDERS_MAX: usize = 50;

pub(super) fn heat_map(desk: &Desk, races: &[LostRace]) -> Markup {
    if races.is_empty() {
        return html! { p .empty { "No recent transactions have conflicted." } };
    }
    let rows = group_by_frequency(races, |race| (race.loser, race.resource));
    let winners: Vec<Option<Party>> =
        group_by_frequency(races, |race| race.winner).into_iter().map(|(winner, _)| winner).take(COLUMNS_MAX).collect();
    let peak = group_by_frequency(races, |race| (race.loser, race.resource, race.winner))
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
                                @let cell_races: Vec<_> = lost.iter().filter(|race| race.winner == *winner).collect();
                                td class={ "cell shade-" ((cell_races.len() * SHADES).div_ceil(peak)) } {
                                    @if let Some(last) = cell_races.last() {
                                        a href={ "/batches/" (last.batch) } title="Show the batch of the most recent race" { (number(cell_races.len())) }
                                    }
                                }
                            }
                            td .advice { (advice(desk, *loser, *resource, lost)) }
                        }
                    }
                }
            }
        }
        p .hint {
            (pluralise(races.len(), "lost race", "lost races")) " in the last " (number(SCAN_BATCHES)) " batches, grouped by first signer"
            @if races.len() == RACES_MAX { "; older races are omitted" }
            @if rows.len() > ROWS_MAX { "; only the most frequent are shown" }
            ". A party loses to itself when two of its transactions spend the same position."
        }
    }
}

/// Groups the conflicts by `key`, largest group first.
fn group_by_frequency<'a, K: Ord>(
    races: impl IntoIterator<Item = &'a LostRace>,
    key: impl Fn(&LostRace) -> K,
) -> Vec<(K, Vec<&'a LostRace>)> {
    let mut groups = BTreeMap::<K, Vec<&LostRace>>::new();
    races.into_iter().for_each(|race| groups.entry(key(race)).or_default().push(race));
    let mut groups: Vec<_> = groups.into_iter().collect();
    groups.sort_by_key(|(_, races)| Reverse(races.len()));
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

fn advice(desk: &Desk, loser: Option<Party>, resource: ContendedResource, lost: &[&LostRace]) -> Markup {
    let contenders =
        group_by_frequency(lost.iter().copied(), |race| race.output).first().map_or(0, |(_, lost)| lost.len());
    let strategy = if contenders <= SERIAL_CONTENDERS_MAX {
        "serial"
    } else if contenders <= BATCHING_CONTENDERS_MAX {
        "batching:50"
    } else {
        "shards:16:50"
    };
    html! {
        @match resource {
            ContendedResource::Position(_) if loser.is_some_and(|loser| desk.engine.names().is_own(&loser)) => {
                "Another process also spends with this key. Send all of the party's instructions to one desk."
            },
            ContendedResource::Position(_) => {
                "Use the strategy " code { (strategy) } " in a single process. Up to " (number(contenders + 1)) " transactions competed for one position."
            },
            ContendedResource::Proposal => "The proposal had already been accepted, rejected, withdrawn or returned. Respond \
                sooner, or use a longer expiry.",
            ContendedResource::Grant => "No strategy helps, because the issuer had revoked the grant.",
            ContendedResource::Reference => "No action is needed. A duplicate was rejected, so the reference settled only once.",
        }
    }
}

//! Renders the free and locked balances of the desk's parties, with the expiry of each lock.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use desk_engine::{CachedBalances, Visibility};
use futures::future::try_join_all;
use ledger::Party;
use maud::{Markup, html};
use proto::Problem;

use super::components::{amount_markup, party_markup, pluralise, time_markup, unavailable_notice};
use super::request::with_screen_part_timeout;
use crate::desk::Desk;

/// The maximum number of parties shown when no party is selected.
const PARTIES_MAX: usize = 6;
const ASSETS_MAX: usize = 20;

pub(super) async fn render_positions(
    desk: &Arc<Desk>,
    visibility: &Visibility,
    selected_party: Option<Party>,
) -> Markup {
    let selected_party = selected_party.filter(|party| visibility.includes_party(party));
    let mut visible_parties: Vec<Party> = selected_party
        .map_or_else(|| desk.engine.names().followed_parties_by_name().into_values().collect(), |party| vec![party]);
    visible_parties.retain(|party| visibility.includes_party(party));
    let party_sections = with_screen_part_timeout(try_join_all(
        visible_parties.iter().take(PARTIES_MAX).map(|party| render_party_balances(desk, party)),
    ))
    .await;
    html! {
        h2 { "Positions" }
        @match party_sections {
            Ok(parties) if parties.is_empty() => p .hint { "The desk has no parties yet." },
            Ok(parties) => { @for party in parties { (party) } },
            Err(problem) => (unavailable_notice(&problem)),
        }
        @if visible_parties.len() > PARTIES_MAX { p .hint { "Filter by party to see the remaining " (pluralise(visible_parties.len() - PARTIES_MAX, "party", "parties")) "." } }
    }
}

async fn render_party_balances(desk: &Arc<Desk>, party: &Party) -> Result<Markup, Problem> {
    if desk.engine.names().check_readable(party).is_err() {
        return Ok(
            html! { .holder { h3 { (party_markup(desk, party)) } p .hint { "Private: the desk has no read credential." } } },
        );
    }
    let (assets, as_of) = match desk.engine.holdings().cached_balances(party).await? {
        CachedBalances::Current(assets) => (assets, None),
        CachedBalances::StaleAsOf(assets, time) => (assets, Some(time)),
        CachedBalances::Computing => {
            return Ok(html! { .holder { h3 { (party_markup(desk, party)) } p .hint { "Calculating balances…" } } });
        }
    };
    // Select the assets in the address book first, so that unsolicited assets cannot push them off the list.
    let address_book_assets: BTreeSet<_> = desk.engine.names().address_book().assets().collect();
    let mut shown_assets: Vec<_> = assets.keys().copied().collect();
    shown_assets.sort_by_key(|asset| !address_book_assets.contains(asset));
    let shown_assets: BTreeSet<_> = shown_assets.into_iter().take(ASSETS_MAX).collect();
    let decimals = desk.engine.assets().decimals(shown_assets.clone()).await?;
    let now = desk.engine.client().now();
    let read_restriction = |asset| async move {
        Ok::<_, Problem>(Some(asset).zip(desk.engine.client().restriction(asset, *party).await?))
    };
    let restrictions: BTreeMap<_, _> =
        try_join_all(shown_assets.iter().map(read_restriction)).await?.into_iter().flatten().collect();
    Ok(html! {
        .holder {
            h3 { (party_markup(desk, party)) }
            ul .held {
                @for (asset, balance) in assets.iter().filter(|(asset, _)| shown_assets.contains(*asset)) {
                    li {
                        (amount_markup(desk, &decimals, asset, balance.free))
                        @if let Some(restriction) = restrictions.get(asset) { span .locked { (restriction) } }
                        @if let Some((first, last)) = balance.lock_expiry_range {
                            span .locked {
                                (amount_markup(desk, &decimals, asset, balance.locked)) " locked" br; "until " (time_markup(first, now))
                                @if last != first { " to " (time_markup(last, now)) }
                            }
                        }
                    }
                }
                @if assets.is_empty() { li .hint { "nothing" } }
                @if assets.len() > ASSETS_MAX { li .hint { "and " (pluralise(assets.len() - ASSETS_MAX, "more asset", "more assets")) } }
                @if let Some(as_of) = as_of { li .hint { "as of " (time_markup(as_of, now)) } }
            }
        }
    })
}

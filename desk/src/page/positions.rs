//! What the desk's parties hold: free, and locked until when.

use std::collections::BTreeMap;

use client::{Consistency, Total};
use futures::future::try_join_all;
use ledger::{AssetType, Contract, LogTime, Party};
use maud::{Markup, html};
use proto::Problem;

use super::parts::{counted, missing, time};
use super::visit::promptly;
use crate::desk::Desk;

/// Parties that are shown unless one is chosen.
const PARTIES_MAX: usize = 6;
/// Pages of holdings that are read of one party.
const PAGES_MAX: usize = 5;
const PAGE_OUTPUTS: u32 = 1_000;
const ASSETS_MAX: usize = 20;

#[derive(Debug, Default)]
struct HeldAsset {
    free: Total,
    locked: Total,
    /// When the first and the last lock expire.
    until: Option<(LogTime, LogTime)>,
}

pub(super) async fn positions(desk: &Desk, chosen: Option<Party>) -> Markup {
    let all: Vec<Party> =
        chosen.map_or_else(|| desk.names.followed_by_name().into_values().collect(), |party| vec![party]);
    let shown = promptly(try_join_all(all.iter().take(PARTIES_MAX).map(|party| of_party(desk, party)))).await;
    html! {
        h2 { "Positions" }
        @match shown {
            Ok(parties) if parties.is_empty() => p .hint { "The desk acts for no party yet." },
            Ok(parties) => { @for party in parties { (party) } },
            Err(why) => (missing(&why)),
        }
        @if all.len() > PARTIES_MAX { p .hint { "Choose a party to see one of " (counted(all.len() - PARTIES_MAX, "other", "others")) "." } }
    }
}

async fn of_party(desk: &Desk, party: &Party) -> Result<Markup, Problem> {
    let (assets, unread_after) = held(desk, party).await?;
    let now = desk.client.now();
    Ok(html! {
        .holder {
            h3 { (desk.party_markup(party)) }
            ul .held {
                @for (asset, held) in assets.iter().take(ASSETS_MAX) {
                    li {
                        (desk.amount_markup(asset, held.free).await?)
                        @if let Some((first, last)) = held.until {
                            span .locked {
                                (desk.amount_markup(asset, held.locked).await?) " locked" br; "until " (time(first, now))
                                @if last != first { " to " (time(last, now)) }
                            }
                        }
                    }
                }
                @if assets.is_empty() { li .hint { "nothing" } }
                @if assets.len() > ASSETS_MAX { li .hint { "and " (counted(assets.len() - ASSETS_MAX, "more asset", "more assets")) } }
                @if let Some(read) = unread_after {
                    li .wrong { "Incomplete: these are the first " (counted(read, "position", "positions")) ". The API's balances count all." }
                }
            }
        }
    })
}

/// The sums, and the number of outputs in them if there are more.
async fn held(desk: &Desk, party: &Party) -> Result<(BTreeMap<AssetType, HeldAsset>, Option<usize>), Problem> {
    let (mut assets, mut after, mut read) = (BTreeMap::<AssetType, HeldAsset>::new(), None, 0);
    let consistency = Consistency::AtLeast(desk.pulse.size());
    for _ in 0..PAGES_MAX {
        let page = desk.client.holdings(party, after.as_ref(), PAGE_OUTPUTS, consistency).await?;
        for output in &page.outputs {
            match output.contract {
                Contract::Position(position) => assets.entry(position.asset).or_default().free.add(position.quantity),
                Contract::Allocation(locked) => {
                    let held = assets.entry(locked.asset).or_default();
                    let (first, last) = held.until.unwrap_or((locked.expires_at, locked.expires_at));
                    held.until = Some((first.min(locked.expires_at), last.max(locked.expires_at)));
                    held.locked.add(locked.quantity);
                }
                Contract::Grant(_) => {}
            }
        }
        (after, read) = (page.next, read + page.outputs.len());
        if after.is_none() {
            break;
        }
    }
    Ok((assets, after.map(|_| read)))
}

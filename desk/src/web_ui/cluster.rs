//! The Ledger screen's sections for operators: recent batches, governors, validators, backups and health conditions.
//!
//! Party-scoped tokens see none of these sections. Validators, backups and health conditions reveal hosts and faults,
//! so only administrators see them.

use std::collections::{BTreeMap, BTreeSet};

use client::{Client, Consistency};
use futures::{StreamExt, TryStreamExt};
use ledger::Head;
use ledger::governance::Quorum;
use maud::{Markup, html};
use proto::Problem;
use proto::wire::NodeOverview;

use super::components::{number_markup, pluralise, short_id, time_markup, unavailable_notice};
use super::request::{UiRequest, with_screen_part_timeout};
use crate::batches;
use crate::tokens::TokenRight;

const BATCHES_SHOWN: u64 = 8;

pub(super) async fn render_operator_sections(ui_request: &UiRequest) -> Markup {
    if ui_request.visibility().is_scoped() {
        return html! {};
    }
    let (client, newest) = (ui_request.desk.engine.client(), ui_request.desk.engine.follower().last_written_batch());
    let overviews =
        async { if ui_request.has_right(TokenRight::Administer) { Some(client.node_overviews().await) } else { None } };
    let (recent, governance, overviews) = tokio::join!(
        with_screen_part_timeout(render_recent_batches(client, newest)),
        with_screen_part_timeout(client.governance(Consistency::Local)),
        overviews
    );
    html! {
        @if let Some(nodes) = &overviews {
            .tiles.several {
                @for (id, title, content) in [("validators", "Validators", render_validators(nodes)), ("backups", "Backups", render_backups(nodes, newest)), ("conditions", "Health", render_health_conditions(nodes))] {
                    section #(id) .card data-live {
                        h2 { (title) }
                        @if nodes.is_empty() { p .empty { "Unknown, because no node of release 0.5.0 or later has responded." } } @else { (content) }
                    }
                }
            }
        }
        .tiles {
            section #batches .card data-live { h2 { "Recent batches" } (recent.unwrap_or_else(|problem| unavailable_notice(&problem))) }
            section #governors .card data-live {
                h2 { "Governors" }
                @match &governance { Ok(status) => (render_governors(&status.settings.governors)), Err(problem) => (unavailable_notice(problem)) }
            }
        }
    }
}

async fn render_recent_batches(client: &Client, newest: u64) -> Result<Markup, Problem> {
    let (proofs, coverage) =
        tokio::try_join!(client.proof_status(Consistency::Local), client.proof_coverage(Consistency::Local))?;
    let read = async |first: u64| {
        let heads = batches::stream_batches_from(client, first)
            .await?
            .take((first..=newest).count())
            .map_ok(|batch| batch.head());
        heads.try_collect::<Vec<Head>>().await
    };
    // Read one extra head, whose log size is needed to count the transactions of the first batch shown.
    let heads = match read(newest.saturating_sub(BATCHES_SHOWN).max(1)).await {
        Err(Problem { earliest_batch: Some(retained), .. }) => read(retained).await?,
        heads => heads?,
    };
    let state = |batch: u64| {
        if proofs.provers.iter().any(|prover| prover.alarm.as_ref().is_some_and(|(since, _)| *since <= batch)) {
            ("rejected", "alarm")
        } else if coverage.proved_batches.contains(batch) || (!coverage.is_tracked && batch <= proofs.attested_batch) {
            ("settled", "proved")
        } else if coverage.proof_gaps.contains(batch) || coverage.acknowledged_gaps.contains(batch) {
            ("rejected", "unproved")
        } else {
            ("open", if proofs.provers.is_empty() { "no prover" } else { "waiting" })
        }
    };
    Ok(html! {
        table {
            thead { tr { th { "Batch" } th { "Time" } th .right { "Transactions" } th { "Proof" } } }
            tbody {
                @for (before, head) in heads.iter().zip(heads.iter().skip(1)).rev() {
                    @let (class, text) = state(head.batch);
                    tr {
                        td { a href={ "/batches/" (head.batch) } { (number_markup(head.batch)) } }
                        td { (time_markup(head.log_time, client.now())) }
                        td .right { (number_markup(head.size.get().saturating_sub(before.size.get()))) }
                        td { span .badge.(class) { (text) } }
                    }
                }
            }
        }
    })
}

fn render_governors(quorum: &Quorum) -> Markup {
    html! {
        @if quorum.keys.is_empty() {
            p .empty { "This ledger has no governors, so one operator can change its settings." }
        } @else {
            p { (quorum.required) " of these " (quorum.keys.len()) " keys must sign each change." }
            ul { @for key in &quorum.keys { li { (short_id(key)) } } }
        }
    }
}

fn render_validators(nodes: &[NodeOverview]) -> Markup {
    let sets: Vec<_> = nodes.iter().filter_map(|node| node.cluster.as_ref()?.validators.as_ref()).collect();
    let mut states = BTreeMap::<&str, BTreeSet<&str>>::new();
    for validator in sets.iter().flat_map(|set| &set.known) {
        states.entry(&validator.address).or_default().insert(&validator.state);
    }
    html! {
        @if states.is_empty() { p .empty { "The nodes know no separate validators." } }
        @for (address, states) in &states {
            p { (address) @for state in states { " " span .badge.settled[*state == "healthy"].rejected[*state != "healthy"] { (state) } } }
        }
        @if let Some(set) = sets.first() { p .hint { "Each bundle needs " (pluralise(set.required, "certificate", "certificates")) "." } }
    }
}

fn render_backups(nodes: &[NodeOverview], newest: u64) -> Markup {
    html! {
        @match nodes.iter().filter_map(|node| Some((node.backup_batch?, !node.is_backup_failing))).max() {
            None => p .empty { "No backup process has reported." },
            Some((batch, is_healthy)) => {
                p { "Stored up to batch " (number_markup(batch)) ", " (number_markup(newest.saturating_sub(batch))) " behind." }
                @if !is_healthy { p .wrong role="alert" { "The backup process has stopped or is unhealthy. Run " code { "seriatim doctor" } "." } }
            }
        }
    }
}

fn render_health_conditions(nodes: &[NodeOverview]) -> Markup {
    html! {
        @if nodes.iter().all(|node| node.conditions.is_empty()) { p .empty { "No responding node reports a problem." } }
        @for node in nodes {
            @for condition in &node.conditions {
                p { "Node " (node.cluster.as_ref().map_or(0, |it| it.node)) " " span .badge.open { (condition.name) } " " (condition.message) }
            }
        }
    }
}

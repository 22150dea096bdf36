//! The batch screen, which shows a batch's transactions, their dependency graph and the provers' attestations.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::response::{Redirect, Response};
use desk_engine::Visibility;
use futures::{FutureExt, StreamExt};
use ledger::dependency::{ConflictKind, Dependencies};
use ledger::effects::Effects;
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, OutcomeRecord, RecordedOutcome};
use maud::{Markup, html};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, PathParameter, QueryParameters};
use tokio::sync::OnceCell;

use super::components::{number_markup, party_markup, pluralise, short_id, time_markup, unavailable_notice};
use super::form::FormValues;
use super::layout::Screen;
use super::request::{UiRequest, with_screen_part_timeout};
use super::timeline::settlement_count;
use crate::batches::{self, FetchedBatch};
use crate::contention::{conflict_winner_id, first_signer};
use crate::desk::Desk;

/// The maximum number of transactions listed in the table.
const ROWS_MAX: usize = 100;
/// The maximum number of levels (columns) drawn in a batch's transaction dependency graph. Within a level, conflicting
/// transactions come first.
const GRAPH_LEVELS_MAX: usize = 40;
const ROWS_PER_LEVEL_MAX: usize = 16;
/// The horizontal distance between the columns of the transaction dependency graph, in pixels.
const LEVEL_WIDTH_PX: usize = 84;
const ROW_HEIGHT_PX: usize = 36;
const NODE_RADIUS_PX: usize = 14;

/// Redirects to the requested batch, or to the newest batch if no number is given.
pub(super) async fn redirect_to_batch(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Redirect, HttpFailure> {
    let number = query
        .get("number")
        .map(parse_batch_number)
        .transpose()?
        .unwrap_or(ui_request.desk.engine.follower().last_written_batch());
    Ok(Redirect::to(&format!("/batches/{number}")))
}

pub(super) async fn show(ui_request: UiRequest, PathParameter(number): PathParameter) -> Result<Response, HttpFailure> {
    let number = parse_batch_number(&number)?;
    let content = Arc::new(OnceCell::new());
    ui_request.show(move |ui_request| render(ui_request, number, Arc::clone(&content)).boxed()).await
}

fn parse_batch_number(text: &str) -> Result<u64, Problem> {
    let digits: String =
        text.chars().filter(|character| !character.is_whitespace() && !",._'".contains(*character)).collect();
    digits.parse().map_err(|_no_number| Problem::bad_request("number", "must be a whole number, 1 or greater"))
}

/// Renders the batch screen. `content` caches the parts that never change between updates: the summary, and the graph
/// with the table.
async fn render(
    ui_request: UiRequest,
    batch_number: u64,
    content: Arc<OnceCell<[Markup; 2]>>,
) -> Result<Screen, HttpFailure> {
    let (desk, newest) = (&ui_request.desk, ui_request.desk.engine.follower().last_written_batch());
    if !(1..=newest).contains(&batch_number) {
        let reason = format!("there is no batch {batch_number}: the ledger has batches 1 to {newest}");
        return Err(Problem::new(ProblemKind::NotFound, reason).into());
    }
    let visibility = ui_request.visibility();
    let [facts, transactions] =
        content.get_or_try_init(|| render_summary_and_transactions(desk, &visibility, batch_number)).await?;
    let attestations = with_screen_part_timeout(render_attestations(desk, &visibility, batch_number)).await;
    let body = html! {
        .heading {
            h1 { "Batch " (number_markup(batch_number)) }
            nav .pages aria-label="Batches" {
                @if batch_number > 1 { a href={ "/batches/" (batch_number - 1) } { "← Earlier" } }
                @if batch_number < newest { a href={ "/batches/" (batch_number + 1) } { "Later →" } }
            }
        }
        section .card {
            (facts)
            #attested data-live { @match &attestations { Ok((markup, _)) => (markup), Err(reason) => (unavailable_notice(reason)) } }
        }
        (transactions)
    };
    let is_final = attestations.is_ok_and(|(_, is_final)| is_final);
    Ok(Screen::new(format!("Batch {batch_number}"), body).in_section("/ledger").with_auto_updates(!is_final))
}

async fn render_summary_and_transactions(
    desk: &Arc<Desk>,
    visibility: &Visibility,
    number: u64,
) -> Result<[Markup; 2], HttpFailure> {
    let stream_closed_error = || Problem::new(ProblemKind::ShuttingDown, "the node closed the stream");
    let client = desk.engine.client();
    let batch = batches::stream_batches_from(client, number).await?.next().await.ok_or_else(stream_closed_error)??;
    let (head, is_complete) = (batch.head(), matches!(batch, FetchedBatch::Full(_)) && !visibility.is_scoped());
    let mut outcomes = batch.load_transactions(client, |_| true).await?;
    outcomes.retain(|outcomes| batches::is_visible(visibility, outcomes));
    let draw = move |desk: &Desk| {
        let (records, transactions): (Vec<_>, Vec<_>) = outcomes.into_iter().unzip();
        let effects: Vec<Effects> = transactions
            .iter()
            .map(|transaction| Effects::of(&transaction.id(), &transaction.transaction().body))
            .collect();
        let dependencies =
            Dependencies::of(&transactions.iter().map(ReceivedTransaction::id).zip(&effects).collect::<Vec<_>>());
        let content = html! {
            @if !records.is_empty() {
                section .card { h2 { "Dependency graph" } (render_graph(&records, &dependencies)) }
                section .card { h2 { "Transactions" } (render_table(desk, &records, &transactions)) }
            } @else if is_complete {
                section .card { p .empty { "This batch has no transactions. It either changes the configuration or contained only duplicates." } }
            }
        };
        let facts = html! {
            (render_summary(desk, &head, &records, &dependencies))
            @if !is_complete { p .hint { "Only the transactions of your parties are counted and shown." } }
        };
        Ok([facts, content])
    };
    desk.run_blocking(draw).await
}

/// Renders the batch's attestations. Also returns whether every prover has finished with the batch.
async fn render_attestations(desk: &Desk, visibility: &Visibility, batch: u64) -> Result<(Markup, bool), Problem> {
    let status = desk.engine.client().proof_status(client::Consistency::Local).await?;
    let provers: Vec<_> = status.provers.iter().map(|prover| prover.key).collect();
    let mut found = desk.engine.client().attestations_of(batch).await?;
    found.retain(|found| found.attestation.verify_signature(&provers).is_ok());
    let is_final =
        !found.is_empty() && status.provers.iter().all(|prover| prover.last_batch >= batch) || provers.is_empty();
    let markup = html! {
        ul .checks {
            @for attestation in found.iter().map(|found| &found.attestation) {
                @let (findings, is_proved) = (&attestation.findings, attestation.findings.verdict.is_proved());
                li .passed[is_proved] .failed[!is_proved] {
                    strong { @if is_proved { "Proved" } @else if visibility.is_scoped() { "Not proved" } @else { (findings.verdict) } } " by prover " (short_id(attestation.prover))
                    @let (first, last) = (findings.statement.first_batch, findings.statement.last_batch);
                    @if first < last { ", together with batches " (first) " to " (last) } "."
                    @if attestation.covers_signatures() { " It verified every signature." } @else if is_proved { " It did not verify signatures." }
                }
            }
            @if provers.is_empty() { li .waiting { "This ledger has no prover." } } @else if !is_final { li .waiting { "Waiting for a prover…" } }
        }
    };
    Ok((markup, is_final))
}

fn render_summary(desk: &Desk, head: &Head, records: &[OutcomeRecord], dependencies: &Dependencies) -> Markup {
    let rejected_count = records.iter().filter(|record| !record.outcome.is_committed()).count();
    html! {
        dl .facts {
            div { dt { "UTC" } dd { (time_markup(head.log_time, desk.engine.client().now())) } }
            div { dt { "Transactions" } dd { (number_markup(records.len())) } }
            div { dt { "Rejected" } dd { (number_markup(rejected_count)) } }
            div { dt { "Longest chain" } dd { (number_markup(dependencies.critical_path().len())) } }
            div { dt { "Maximum parallelism" } dd { (number_markup(dependencies.width())) } }
            div { dt { "Log root" } dd { (short_id(head.log_root)) } }
        }
    }
}

/// Draws the dependency graph with one column per level. Transactions depend only on columns to their left.
fn render_graph(records: &[OutcomeRecord], dependencies: &Dependencies) -> Markup {
    let mut has_conflict = vec![false; records.len()];
    for conflict in dependencies.conflicts() {
        (has_conflict[conflict.earlier], has_conflict[conflict.later]) = (true, true);
    }
    let mut centres = BTreeMap::new();
    for (level, mut indices) in dependencies.levels().into_iter().take(GRAPH_LEVELS_MAX).enumerate() {
        indices.sort_by_key(|index| !has_conflict[*index]);
        for (row, index) in indices.into_iter().take(ROWS_PER_LEVEL_MAX).enumerate() {
            centres
                .insert(index, (level * LEVEL_WIDTH_PX + ROW_HEIGHT_PX / 2, row * ROW_HEIGHT_PX + ROW_HEIGHT_PX / 2));
        }
    }
    let (width, height) = centres.values().fold((0, 0), |(width, height), (x, y)| (width.max(*x), height.max(*y)));
    let edges: BTreeMap<_, _> =
        dependencies.conflicts().iter().map(|conflict| ((conflict.earlier, conflict.later), conflict.kind)).collect();
    html! {
        .scrolls tabindex="0" role="region" aria-label="Dependency graph" {
            svg .graph width=(width + ROW_HEIGHT_PX / 2) height=(height + ROW_HEIGHT_PX / 2) {
                @for ((earlier, later), kind) in edges {
                    @if let (Some((x, y)), Some((to_x, to_y))) = (centres.get(&earlier), centres.get(&later)) {
                        @let middle = usize::midpoint(*x, *to_x);
                        path .race[kind == ConflictKind::WriteAfterWrite] d=(format!("M{x} {y}C{middle} {y} {middle} {to_y} {to_x} {to_y}")) {}
                    }
                }
                @for (index, (x, y)) in &centres {
                    g .rejected[!records[*index].outcome.is_committed()] {
                        title { (records[*index].transaction) }
                        circle cx=(x) cy=(y) r=(NODE_RADIUS_PX) {}
                        text x=(x) y=(y) { (index + 1) }
                    }
                }
            }
        }
        p .hint {
            "Transactions in the same column can run in parallel, after the columns to their left. A solid line \
             means that one transaction needs an output of the other. A dashed line means that both compete for \
             the same output. Rejected transactions are drawn hollow."
            @if centres.len() < records.len() { " " (pluralise(records.len() - centres.len(), "transaction is", "transactions are")) " not drawn." }
        }
    }
}

fn render_table(desk: &Desk, records: &[OutcomeRecord], transactions: &[ReceivedTransaction]) -> Markup {
    html! {
        table .stacked {
            thead { tr { th { "No." } th { "Transaction" } th { "Signed by" } th { "Contents" } th { "Outcome" } } }
            tbody {
                @for (index, (record, transaction)) in records.iter().zip(transactions).enumerate().take(ROWS_MAX) {
                    tr {
                        td { (index + 1) }
                        td { (short_id(record.transaction)) }
                        td { @if let Some(signer) = first_signer(transaction) { (party_markup(desk, &signer)) } }
                        td {
                            @if transaction.policy_change().is_some() { "signing policy change" }
                            @else { (pluralise(settlement_count(&transaction.transaction().body), "settlement", "settlements")) }
                        }
                        td {
                            @match &record.outcome {
                                RecordedOutcome::Committed { .. } => span .badge.settled { "committed" },
                                RecordedOutcome::Rejected(reason) => span .badge.rejected title=(reason) { (reason.code()) " " (ledger::controls::RestrictionNotice::name_of(reason)) },
                            }
                            @if let Some(winner) = conflict_winner_id(&record.outcome) { " lost to " (short_id(winner)) }
                        }
                    }
                }
            }
        }
        @if transactions.len() > ROWS_MAX { p .hint { "Showing the first " (ROWS_MAX) "." } }
    }
}

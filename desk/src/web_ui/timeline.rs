//! Draws a settlement's timeline, with the inputs, event and outputs of each of its transactions.

use std::collections::BTreeMap;

use client::Total;
use desk_engine::SettlementRecord;
use ledger::{Allocation, Body, Contract, EventKind, Intent, Leg, Position};
use maud::{Markup, html};
use proto::Problem;

use super::components::{amount_markup, party_markup, pluralise, short_id, time_markup};
use super::proof::CheckedProofs;
use crate::desk::Desk;

/// The maximum number of inputs, and separately of outputs, shown for a transaction.
const SHOWN_INPUTS_OR_OUTPUTS_MAX: usize = 6;

pub(super) async fn render_timeline(
    desk: &Desk,
    events: &[SettlementRecord],
    proofs: Option<&CheckedProofs>,
) -> Result<Markup, Problem> {
    let now = desk.engine.client().now();
    Ok(html! {
        .flow.captions aria-hidden="true" { span { "Inputs" } span {} span { "Transaction" } span {} span { "Outputs" } }
        @for record in events {
            @let body = proofs.and_then(|proofs| proofs.transaction_body(&record.transaction));
            @let [inputs, outputs] = render_inputs_and_outputs(desk, record, body).await?;
            .flow {
                ul aria-label="Inputs" { @for input in &inputs { (input) } }
                (render_connector_curves(inputs.len(), true))
                div class={ "event " (record.status().name()) } {
                    strong { @if record.check_outcome_known().is_ok() { (event_name(record.event_kind)) } @else { "Ended, and may have settled" } }
                    @if record.is_from_ledger_state() { span { "before " (time_markup(record.time, now)) } } @else {
                        span { (time_markup(record.time, now)) " · " a href={ "/batches/" (record.batch) } { "batch " (record.batch) } }
                    }
                    (short_id(record.transaction))
                    @if let Some(others @ 1..) = body.map(|body| settlement_count(body).saturating_sub(1)) {
                        span .hint { "shared with " (pluralise(others, "other settlement", "other settlements")) "; only this settlement's amounts are shown" }
                    }
                }
                (render_connector_curves(outputs.len(), false))
                ul aria-label="Outputs" { @for output in &outputs { (output) } }
            }
        }
    })
}

const fn event_name(kind: EventKind) -> &'static str {
    match kind {
        EventKind::Paid => "Paid",
        EventKind::Issued => "Issued",
        EventKind::Proposed => "Proposed",
        EventKind::Settled => "Settled atomically",
        EventKind::Rejected => "Rejected",
        EventKind::Withdrawn => "Withdrawn",
        EventKind::Expired => "Expired",
    }
}

pub(super) fn settlement_count(body: &Body) -> usize {
    ledger::SettlementEvent::of(body.id(), ledger::Sequence::default(), body).len()
}

/// Renders a transaction's inputs and outputs that involve the settlement's parties and assets.
async fn render_inputs_and_outputs(
    desk: &Desk,
    record: &SettlementRecord,
    body: Option<&Body>,
) -> Result<[Vec<Markup>; 2], Problem> {
    let note = |text: &str| vec![html! { li .note { (text) } }];
    let movements = match body.map(|body| &body.intent) {
        Some(Intent::Movements(movements)) => movements,
        Some(Intent::Command(_)) => {
            let received = |leg: &Leg| Position { asset: leg.asset, owner: leg.receiver, quantity: leg.quantity };
            let received: Vec<Contract> = record.visible_legs().iter().map(received).map(Contract::Position).collect();
            let received = render_contracts(desk, received.iter().collect()).await?.unwrap_or_default();
            return Ok([note("chosen by the ledger, with change returned"), received]);
        }
        None => return Ok([note("not available"), note("not available")]),
    };
    let belongs = |contract: &&Contract| match contract {
        Contract::Position(position) => {
            record.involves(&position.owner) && record.visible_legs().iter().any(|leg| leg.asset == position.asset)
        }
        Contract::Allocation(locked) => Some(locked.terms) == record.terms_id,
        Contract::Grant(_) => false,
    };
    let mut inputs: Vec<Contract> =
        movements.inputs.iter().map(|input| &input.contract).filter(belongs).copied().collect();
    let mut outputs: Vec<Contract> = movements.outputs.iter().filter(belongs).copied().collect();
    if body.is_some_and(|body| settlement_count(body) > 1) {
        [inputs, outputs] = settlement_inputs_and_outputs(record, &inputs, &outputs);
    }
    let (inputs, outputs) = (
        render_contracts(desk, inputs.iter().collect()).await?,
        render_contracts(desk, outputs.iter().collect()).await?,
    );
    let no_inputs_label = if record.event_kind == EventKind::Issued { "new supply" } else { "nothing" };
    Ok([inputs.unwrap_or_else(|| note(no_inputs_label)), outputs.unwrap_or_else(|| note("nothing"))])
}

/// Returns the inputs and outputs attributable to one settlement, for a transaction that combines several settlements.
fn settlement_inputs_and_outputs(
    record: &SettlementRecord,
    inputs: &[Contract],
    outputs: &[Contract],
) -> [Vec<Contract>; 2] {
    let allocations = |contracts: &[Contract]| -> Vec<Allocation> {
        let locked =
            |contract: &Contract| if let Contract::Allocation(locked) = contract { Some(*locked) } else { None };
        contracts.iter().filter_map(locked).collect()
    };
    let position = |owner, asset, quantity| Contract::Position(Position { asset, owner, quantity });
    let positions_and_allocations = |locked: Vec<Allocation>| -> (Vec<Contract>, Vec<Contract>) {
        locked.into_iter().map(|it| (position(it.return_to, it.asset, it.quantity), Contract::Allocation(it))).unzip()
    };
    let received_positions =
        record.visible_legs().iter().map(|leg| position(leg.receiver, leg.asset, leg.quantity)).collect();
    match record.event_kind {
        EventKind::Issued => [Vec::new(), received_positions],
        EventKind::Paid | EventKind::Settled => {
            let locked = allocations(inputs);
            let paid =
                (0..).zip(record.visible_legs()).map(|(number, leg)| match locked.iter().find(|it| it.leg == number) {
                    Some(locked) => Contract::Allocation(*locked),
                    None => position(leg.payer, leg.asset, leg.quantity),
                });
            [paid.collect(), received_positions]
        }
        EventKind::Proposed => {
            let (free, locked) = positions_and_allocations(allocations(outputs));
            [free, locked]
        }
        EventKind::Rejected | EventKind::Withdrawn | EventKind::Expired => {
            let (free, locked) = positions_and_allocations(allocations(inputs));
            [locked, free]
        }
    }
}

/// Renders a list of inputs or outputs. They are summed by owner and asset, because a balance may be split across many
/// positions.
async fn render_contracts(desk: &Desk, contracts: Vec<&Contract>) -> Result<Option<Vec<Markup>>, Problem> {
    let mut sums = BTreeMap::<_, (Total, usize)>::new();
    for (contract, (asset, quantity)) in
        contracts.into_iter().filter_map(|contract| Some((contract, contract.value()?)))
    {
        let (is_free, holder) = (matches!(contract, Contract::Position(_)), contract.holder());
        let (sum, count) =
            sums.entry((is_free, desk.engine.names().address_book().party_text(&holder), holder, asset)).or_default();
        sum.add(quantity);
        *count += 1;
    }
    let assets = sums.keys().take(SHOWN_INPUTS_OR_OUTPUTS_MAX).map(|(.., asset)| *asset).collect();
    let decimals = desk.engine.assets().decimals(assets).await?;
    let mut list_items = Vec::new();
    for ((is_free, _, holder, asset), (sum, count)) in sums.iter().take(SHOWN_INPUTS_OR_OUTPUTS_MAX) {
        list_items.push(html! {
            li .locked[!is_free] {
                span { (party_markup(desk, holder)) @if !is_free { ", locked" } @if *count > 1 { span .hint { " in " (count) " parts" } } }
                (amount_markup(desk, &decimals, asset, sum))
            }
        });
    }
    if let more @ 1.. = sums.len() - list_items.len() {
        list_items.push(html! { li .note { "and " (more) " more" } });
    }
    Ok(Some(list_items).filter(|list_items| !list_items.is_empty()))
}

/// Draws the timeline's curved lines that connect `count` input or output rows to their transaction's box.
fn render_connector_curves(count: usize, is_inward: bool) -> Markup {
    html! {
        svg .fan viewBox={ "0 0 10 " (2 * count) } preserveAspectRatio="none" aria-hidden="true" {
            @for row in 0..count {
                @let (from, to) = if is_inward { (2 * row + 1, count) } else { (count, 2 * row + 1) };
                path d={ "M0 " (from) "C5 " (from) " 5 " (to) " 10 " (to) } {}
            }
        }
    }
}

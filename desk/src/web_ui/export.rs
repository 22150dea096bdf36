//! Exports all results of a blotter search as CSV.

use axum::response::Response;
use client::with_decimals;
use desk_engine::{AssetDecimals, ReadRequest, SettlementRecord, format_rfc3339};
use ledger::{EventKind, Leg};
use proto::Problem;
use rest::{HttpFailure, QueryParameters};
use trades::CsvCell::{Number, Text};
use trades::CsvWriter;

use super::form::FormValues;
use super::request::UiRequest;
use crate::desk::Desk;
use crate::period::date_text;
use crate::statements::download_response;

/// The maximum number of journal pages in an export, which is built in memory. Each page scans at most 10,000
/// settlements.
const PAGES_MAX: usize = 100;
const ROWS_PER_PAGE: usize = 1_000;
const HEADINGS: [&str; 14] = [
    "time",
    "reference",
    "status",
    "kind",
    "payer",
    "receiver",
    "amount",
    "asset",
    "return_amount",
    "return_asset",
    "payer_reference",
    "receiver_reference",
    "transaction",
    "detail",
];

pub(super) async fn download(
    ui_request: UiRequest,
    QueryParameters(query): QueryParameters<FormValues>,
) -> Result<Response, HttpFailure> {
    let (desk, filter) = (&ui_request.desk, super::blotter::parse_filter(&ui_request, &query)?);
    let (mut table, mut after, mut remarks) = (CsvWriter::new(&HEADINGS), None, Vec::new());
    for _ in 0..PAGES_MAX {
        let request = ReadRequest { filter: filter.clone(), after_cursor: after, skip_gaps: true };
        let page = desk.engine.event_reader().read_page(request, true, ROWS_PER_PAGE).await?;
        let decimals = desk.engine.assets().decimals_for_settlements(&page.records).await?;
        for record in &page.records {
            add_rows(desk, &decimals, &mut table, record);
        }
        remarks.extend(page.warning.filter(|warning| !remarks.contains(warning)));
        remarks.extend(page.gaps.iter().filter(|_| after.is_none()).map(super::blotter::missing_batches_notice));
        after = page.next_cursor;
        if after.is_none() {
            for remark in &remarks {
                table.write_row(["", "", "", "remark"].into_iter().chain([""; 9]).chain([remark.as_str()]).map(Text));
            }
            let stem = format!("blotter {}", date_text(desk, desk.engine.instruction_service().now()));
            return Ok(download_response(CsvWriter::MEDIA_TYPE, &stem, "csv", table.finish()));
        }
    }
    let reason = "too many settlements match for one export: choose a shorter period with From and To";
    Err(Problem::bad_request("from", reason).into())
}

/// Writes a settlement to the CSV table: one row for a payment or a two-leg swap, and otherwise one row per leg.
fn add_rows(desk: &Desk, decimals: &AssetDecimals, table: &mut CsvWriter, record: &SettlementRecord) {
    let book = desk.engine.names().address_book();
    let rows: Vec<(&Leg, Option<&Leg>)> = match record.visible_legs() {
        [leg, return_leg] if (leg.payer, leg.receiver) == (return_leg.receiver, return_leg.payer) => {
            vec![(leg, Some(return_leg))]
        }
        legs => legs.iter().map(|leg| (leg, None)).collect(),
    };
    let kinds = [(EventKind::Paid, "payment"), (EventKind::Issued, "issue")];
    let kind = kinds.into_iter().find(|(event, _)| *event == record.event_kind).map_or("swap", |(_, kind)| kind);
    let kind = if record.is_redemption() {
        "redemption"
    } else if record.is_forced() {
        "forced"
    } else if record.is_hold() {
        "payment"
    } else {
        kind
    };
    for (leg, return_leg) in rows {
        let mut amounts = [const { (String::new(), String::new()) }; 2];
        for (cells, leg) in amounts.iter_mut().zip([leg].into_iter().chain(return_leg)) {
            *cells = (with_decimals(&leg.quantity, decimals.for_asset(&leg.asset)), book.asset_text(&leg.asset));
        }
        let (time, transaction) = (format_rfc3339(record.time), record.transaction.to_string());
        let [payer, receiver] = [leg.payer, leg.receiver].map(|party| book.party_text(&party));
        let reference = desk.engine.presenter().display_reference(record, None).unwrap_or_default();
        let detail = if record.is_from_ledger_state() {
            "happened at or before this time: the ledger has pruned its batch"
        } else {
            ""
        };
        let leading_cells = [&time, reference, record.status().name(), kind, &payer, &receiver].map(Text);
        let references = [leg.payer, leg.receiver].map(|party| record.reference_of(&party));
        let [payer_reference, receiver_reference] =
            references.each_ref().map(|references| references.as_ref().map_or("", |references| references.as_str()));
        let trailing_cells = [payer_reference, receiver_reference, &transaction, detail].map(Text);
        table.write_row(
            leading_cells
                .into_iter()
                .chain(amounts.iter().flat_map(|(number, asset)| [Number(number), Text(asset)]))
                .chain(trailing_cells),
        );
    }
}

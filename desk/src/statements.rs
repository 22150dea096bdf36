//! Formats account statements as JSON or as downloadable files, using party names and each asset's decimals.

mod pages;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::http::header;
use axum::response::{IntoResponse, Response};
use client::{AddressBook, with_decimals};
use desk_engine::{
    AssetBalance, DeskTimeZone, MinorUnits, Movement, MovementGap, MovementKind, Posting, Statement, StatementRequest,
    Visibility, format_rfc3339,
};
use ledger::identifier::canonical_bytes;
use ledger::{AssetType, LogTime};
use proto::Problem;
use rest::HttpFailure;
use serde::{Deserialize, Serialize};
use trades::{
    CsvWriter, FormattedAccount, FormattedBalance, FormattedLedgerHead, FormattedMovement, FormattedStatement,
    StatementPage, XLSX_MEDIA_TYPE,
};
use utoipa::ToSchema;

use crate::desk::Desk;
pub(crate) use pages::PageToken;

/// The output format of an account statement. The ISO 20022 format `semt.002` contains the closing balances, and
/// `semt.017` the movements.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub(crate) enum StatementFormat {
    #[default]
    Json,
    Csv,
    #[serde(rename = "semt.002")]
    Holdings,
    #[serde(rename = "semt.017")]
    Postings,
    Xlsx,
}

impl StatementFormat {
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Json => "json",
            Self::Csv => "csv",
            Self::Xlsx => "xlsx",
            Self::Holdings => "semt.002",
            Self::Postings => "semt.017",
        }
    }
}

/// A party's opening and closing balances for a period, and all movements within it. The opening balance plus the
/// movements equals the closing balance.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Statement)]
pub(crate) struct StatementView {
    party: String,
    /// The time of the opening balances. Movements at exactly this time are included.
    from: String,
    /// The time of the closing balances. Movements at exactly this time are excluded.
    to: String,
    /// Whether the ledger's time has passed `to`, so that no later batch can add a movement.
    is_final: bool,
    head: StatementHeadView,
    /// The opening and closing balances of each asset that the party held or moved during the period.
    balances: Vec<StatementBalanceView>,
    /// The movements, in log order.
    movements: Vec<MovementView>,
    /// The periods that the ledger pruned before the desk read them, so that only their net movement is known. Absent
    /// if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    gaps: Vec<MovementGapView>,
    /// The `from` value that requests the next part of a statement that was cut short by `limit`, or null in the last
    /// part.
    next: Option<String>,
}

/// The signed head on which the statement is based.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StatementHead)]
struct StatementHeadView {
    batch: u64,
    time: String,
    hash: String,
    /// The public keys of the nodes that signed the head.
    signers: Vec<String>,
    /// The head with its signatures, in hexadecimal.
    canonical: String,
}

#[derive(Debug, Serialize, ToSchema)]
#[schema(as = StatementBalance)]
struct StatementBalanceView {
    /// The asset as `SYMBOL@ISSUER`, where `ISSUER` is the issuer's public key.
    asset: String,
    opening: FundsView,
    closing: FundsView,
}

/// A balance or a balance change. Outflows are negative.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Funds)]
struct FundsView {
    /// The sum of free and locked funds, such as `1000.50 USD`.
    total: String,
    free: String,
    locked: String,
    minor_units: String,
    free_minor_units: String,
    locked_minor_units: String,
}

#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Movement)]
struct MovementView {
    kind: MovementKind,
    /// True if the asset's issuer forced this payment. `counterparty_reference` is then the issuer's.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    forced: bool,
    time: String,
    /// The business date, in the desk's time zone.
    date: String,
    /// True if the movement was netted against other settlements in the same transaction. A running balance can be
    /// negative within that transaction.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    netted: bool,
    /// The asset as `SYMBOL@ISSUER`, where `ISSUER` is the issuer's public key.
    asset: String,
    change: FundsView,
    /// The party's own reference.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counterparty: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    counterparty_reference: Option<String>,
    /// The id of the movement's transaction. Absent if the movement is the net change over batches that were pruned
    /// before the desk read them.
    #[serde(skip_serializing_if = "Option::is_none")]
    transaction: Option<String>,
    batch: u64,
}

/// Batches that the ledger pruned before the desk had read them.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = MovementGap)]
struct MovementGapView {
    /// The first of the pruned batches whose movements are missing.
    from_batch: u64,
    /// The exclusive end of the range of pruned batches.
    until_batch: u64,
    /// The earliest possible time of a movement in the pruned batches.
    since: String,
    /// The latest possible time of a movement in the pruned batches.
    until: String,
}

/// A statement with the names, decimals and time zone needed to format it.
#[derive(Debug)]
pub(crate) struct StatementReport {
    pub(crate) statement: Statement,
    /// The assets that appear in the statement, in alphabetical order.
    pub(crate) assets: Vec<AssetType>,
    /// The decimals and display name of each asset.
    decimals_and_name_by_asset: BTreeMap<AssetType, (u8, String)>,
    address_book: Arc<AddressBook>,
    zone: DeskTimeZone,
    /// The log positions of the transactions that contain netted movements.
    netted_transactions: BTreeSet<ledger::Sequence>,
    movements_max: Option<usize>,
}

impl StatementReport {
    pub(crate) async fn load(desk: &Desk, visibility: &Visibility, request: StatementRequest) -> Result<Self, Problem> {
        let (limit, zone) = (request.limit, desk.engine.instruction_service().time_zone());
        let (statement, book) =
            (desk.engine.statements().generate(visibility, request).await?, desk.engine.names().address_book());
        let moved_assets = statement.movements().map(|(_, movement)| movement.asset);
        let assets: BTreeSet<AssetType> = statement.opening_balances.keys().copied().chain(moved_assets).collect();
        let decimals = desk.engine.assets().decimals(assets.clone()).await?;
        let mut units = BTreeMap::new();
        for asset in &assets {
            units.insert(*asset, (decimals.for_asset(asset), book.asset_text(asset)));
        }
        let mut assets: Vec<AssetType> = assets.into_iter().collect();
        assets.sort_by_key(|asset| &units[asset].1);
        let netted_log_positions =
            statement.postings.iter().filter(|it| it.is_netted()).map(|it| it.sequence).collect();
        Ok(Self {
            statement,
            assets,
            decimals_and_name_by_asset: units,
            address_book: book,
            zone,
            netted_transactions: netted_log_positions,
            movements_max: limit,
        })
    }

    /// Builds the HTTP response in `format`, with a link to any next page. Formatting runs on the blocking pool,
    /// because a long statement would stall the runtime.
    pub(crate) async fn respond(
        self,
        desk: &Arc<Desk>,
        format: StatementFormat,
        page: Option<PageToken>,
    ) -> Result<Response, HttpFailure> {
        let page = page.unwrap_or_else(|| PageToken::first(&self.statement, format));
        let Statement { party, to, period_end, has_more, .. } = &self.statement;
        let link = self.movements_max.filter(|_| *has_more).map(|limit| {
            let (from, to, next) = (
                format_rfc3339(*to),
                format_rfc3339(*period_end),
                PageToken { page_number: page.page_number + 1, ..page.clone() },
            );
            let query = format!("format={}&from={from}&to={to}&limit={limit}&page={next}", format.name());
            [(header::LINK, format!("</v1/parties/{}/statement?{query}>; rel=\"next\"", party.address()))]
        });
        desk.run_blocking(move |_| Ok((link, self.build_response(format, page)?).into_response())).await
    }

    fn build_response(&self, format: StatementFormat, page: PageToken) -> Result<Response, Problem> {
        fn invalid_format_problem(fault: impl ToString) -> Problem {
            Problem::bad_request("format", fault.to_string())
        }
        let (xml, document) = ("application/xml", || self.to_document(format, page));
        let (media, extension, content) = match format {
            StatementFormat::Json => return Ok(axum::Json(self.to_view()).into_response()),
            StatementFormat::Csv => (CsvWriter::MEDIA_TYPE, "csv", document().to_csv().into_bytes()),
            StatementFormat::Xlsx => (XLSX_MEDIA_TYPE, "xlsx", document().to_xlsx().map_err(invalid_format_problem)?),
            StatementFormat::Holdings => {
                (xml, "semt.002.xml", document().holdings_report().map_err(invalid_format_problem)?.into())
            }
            StatementFormat::Postings => {
                (xml, "semt.017.xml", document().postings_report().map_err(invalid_format_problem)?.into())
            }
        };
        let stem = format!(
            "statement {} {}",
            self.address_book.party_text(&self.statement.party),
            self.zone.date_at(last_millisecond_before(self.statement.to))
        );
        Ok(download_response(media, &stem, extension, content))
    }

    pub(crate) fn is_netted(&self, posting: &Posting) -> bool {
        self.netted_transactions.contains(&posting.sequence)
    }

    /// Returns the explanatory notes to print on the statement. They mention pruned batches, netted movements, and
    /// where the next part begins if the statement is partial.
    pub(crate) fn explanatory_remarks(&self) -> Vec<String> {
        let Statement { from, to, gaps, has_more, .. } = &self.statement;
        let gap_remark = |MovementGap { from: first, until, .. }: &MovementGap| {
            let effect = match *from <= first.time && until.time < *to {
                true => "Their movements are missing, and are shown as one net movement of kind gap per asset",
                false => "The period is shortened to leave them out",
            };
            let (last, until) = (until.batch - 1, format_rfc3339(until.time));
            format!(
                "The ledger pruned batches {} to {last}, up to {until}, before this desk had read them. {effect}.",
                first.batch
            )
        };
        let next =
            has_more.then(|| format!("This statement is partial. The next part begins at {}.", format_rfc3339(*to)));
        let netting_remark =
            "Netted rows of one transaction settled together. The running balance between them can be negative.";
        gaps.iter()
            .map(gap_remark)
            .chain((!self.netted_transactions.is_empty()).then(|| netting_remark.to_owned()))
            .chain(next)
            .collect()
    }

    pub(crate) fn format_amount(&self, asset: &AssetType, units: MinorUnits) -> String {
        with_decimals(&units, self.decimals_and_name_by_asset[asset].0)
    }

    /// Returns the statement's opening and closing balances of `asset`, in that order.
    pub(crate) fn opening_and_closing_balances(&self, asset: &AssetType) -> [AssetBalance; 2] {
        [&self.statement.opening_balances, &self.statement.closing_balances]
            .map(|held| held.get(asset).copied().unwrap_or_default())
    }

    /// Groups the statement's movements by asset. Each entry has the posting, the movement and the running balance
    /// after the movement.
    pub(crate) fn movements_by_asset(&self) -> BTreeMap<AssetType, Vec<(&Posting, &Movement, MinorUnits)>> {
        let mut lines = BTreeMap::<_, Vec<_>>::new();
        for (posting, movement) in self.statement.movements() {
            let lines = lines.entry(movement.asset).or_default();
            let before = lines
                .last()
                .map_or_else(|| self.opening_and_closing_balances(&movement.asset)[0].total(), |(_, _, total)| *total);
            lines.push((posting, movement, before + movement.change.total()));
        }
        lines
    }

    fn to_view(&self) -> StatementView {
        let Statement { party, from, to, head, gaps, has_more, .. } = &self.statement;
        let funds = |asset: &AssetType, funds: AssetBalance| {
            let parts = [funds.total(), funds.free, funds.locked];
            let [total, free, locked] = parts.map(|units| {
                format!("{} {}", self.format_amount(asset, units), self.decimals_and_name_by_asset[asset].1)
            });
            let [minor_units, free_minor_units, locked_minor_units] = parts.map(|units| units.to_string());
            FundsView { total, free, locked, minor_units, free_minor_units, locked_minor_units }
        };
        let balance = |asset: &AssetType| {
            let [opening, closing] = self.opening_and_closing_balances(asset).map(|held| funds(asset, held));
            StatementBalanceView { asset: asset.to_string(), opening, closing }
        };
        let movement = |(posting, movement): (&Posting, &Movement)| MovementView {
            kind: if movement.kind == MovementKind::Forced { MovementKind::Payment } else { movement.kind },
            forced: movement.kind == MovementKind::Forced,
            date: self.zone.date_at(posting.time).to_string(),
            netted: self.is_netted(posting),
            time: format_rfc3339(posting.time),
            asset: movement.asset.to_string(),
            change: funds(&movement.asset, movement.change),
            reference: movement.reference.as_ref().map(ToString::to_string),
            counterparty: movement.counterparty.map(|other| self.address_book.party_text(&other)),
            counterparty_reference: movement.counterparty_reference.as_ref().map(ToString::to_string),
            transaction: posting.transaction.map(|id| id.to_string()),
            batch: posting.batch,
        };
        let gap = |MovementGap { from, until, .. }: &MovementGap| MovementGapView {
            from_batch: from.batch,
            until_batch: until.batch,
            since: format_rfc3339(from.time),
            until: format_rfc3339(until.time),
        };
        let FormattedLedgerHead { batch, time, hash, signed_head_hex: canonical } = self.format_head();
        let signers = head.signatures.iter().map(|signature| signature.node.to_string()).collect();
        StatementView {
            party: self.address_book.party_text(party),
            from: format_rfc3339(*from),
            to: format_rfc3339(*to),
            is_final: self.statement.is_final(),
            head: StatementHeadView { batch, time, hash, signers, canonical },
            balances: self.assets.iter().map(balance).collect(),
            movements: self.statement.movements().map(movement).collect(),
            gaps: gaps.iter().map(gap).collect(),
            next: has_more.then(|| format_rfc3339(*to)),
        }
    }

    fn to_document(&self, format: StatementFormat, page: PageToken) -> FormattedStatement {
        let (Statement { party, from, to, has_more, .. }, mut lines) = (&self.statement, self.movements_by_asset());
        let account = |asset: &AssetType| {
            let [opening, closing] =
                self.opening_and_closing_balances(asset).map(|held| self.format_balance(asset, held));
            let lines = lines.remove(asset).unwrap_or_default().into_iter();
            FormattedAccount {
                asset: self.decimals_and_name_by_asset[asset].1.clone(),
                symbol: asset.symbol.to_string(),
                asset_id: asset.to_string(),
                opening_balance: opening,
                movements: lines.map(|(posting, moved, total)| self.format_movement(posting, moved, total)).collect(),
                closing_balance: closing,
            }
        };
        let span = |from: LogTime, to| [from.min(last_millisecond_before(to)), last_millisecond_before(to)];
        let period = span(page.period_start, self.statement.period_end).map(|time| self.zone.format_rfc3339(time));
        let mut references =
            self.statement.movements().flat_map(|(_, it)| it.reference.iter().chain(&it.counterparty_reference));
        let may_be_converted = format == StatementFormat::Csv
            && references.any(|it| it.as_str().starts_with(|first: char| first.is_ascii_digit()));
        let warning = may_be_converted.then(|| {
            "A spreadsheet may convert references to numbers or dates. Import them as text or use the xlsx format."
                .to_owned()
        });
        FormattedStatement {
            opening_and_closing_dates: span(*from, *to).map(|time| self.zone.date_at(time).to_string()),
            page: StatementPage { id: page.statement_id, number: page.page_number, period_start_and_end: period },
            party: self.address_book.party_text(party),
            address: party.address(),
            opening_time: format_rfc3339(*from),
            closing_time: format_rfc3339(*to),
            head: self.format_head(),
            accounts: self.assets.iter().map(account).collect(),
            remarks: self.explanatory_remarks().into_iter().chain(warning).collect(),
            has_more_pages: *has_more,
        }
    }

    fn format_head(&self) -> FormattedLedgerHead {
        let signed = &self.statement.head;
        FormattedLedgerHead {
            batch: signed.head.batch,
            time: format_rfc3339(signed.head.log_time),
            hash: signed.head.hash().to_string(),
            signed_head_hex: hex::encode(canonical_bytes(signed)),
        }
    }

    fn format_balance(&self, asset: &AssetType, funds: AssetBalance) -> FormattedBalance {
        let [total, free, locked] =
            [funds.total(), funds.free, funds.locked].map(|units| self.format_amount(asset, units));
        FormattedBalance { total, available: free, locked }
    }

    fn format_movement(
        &self,
        posting: &Posting,
        movement_to_format: &Movement,
        total: MinorUnits,
    ) -> FormattedMovement {
        let is_leg = |other: &&Movement| {
            other.kind == MovementKind::Swap && other.event_position == movement_to_format.event_position
        };
        let is_outflow = |movement: &Movement| movement.change.total() < MinorUnits::ZERO;
        let legs: Vec<&Movement> =
            if is_leg(&movement_to_format) { posting.movements.iter().filter(is_leg).collect() } else { Vec::new() };
        let against = legs
            .iter()
            .find(|other| legs.len() == 2 && is_outflow(other) != is_outflow(movement_to_format))
            .map(|other| {
                (
                    other.asset.symbol.to_string(),
                    self.format_amount(&other.asset, other.change.total()).replace('-', ""),
                )
            });
        FormattedMovement {
            kind: movement_to_format.kind.name(),
            local_time: self.zone.format_rfc3339(posting.time),
            is_netted: self.is_netted(posting),
            time: format_rfc3339(posting.time),
            balance_change: self.format_balance(&movement_to_format.asset, movement_to_format.change),
            running_balance: self.format_amount(&movement_to_format.asset, total),
            reference: movement_to_format.reference.as_ref().map(ToString::to_string).unwrap_or_default(),
            counterparty: movement_to_format
                .counterparty
                .map(|other| self.address_book.party_text(&other))
                .unwrap_or_default(),
            counterparty_reference: movement_to_format
                .counterparty_reference
                .as_ref()
                .map(ToString::to_string)
                .unwrap_or_default(),
            other_leg_symbol_and_amount: against,
            transaction: posting.transaction.map(|id| id.to_string()).unwrap_or_default(),
            log_position: posting.sequence.get(),
            batch: posting.batch,
        }
    }
}

/// Returns the last millisecond of a period whose exclusive end is `end`.
const fn last_millisecond_before(end: LogTime) -> LogTime {
    LogTime::from_unix_millis(end.unix_millis().saturating_sub(1))
}

/// Builds a file download response. The file name is sanitised so that it is safe in an HTTP header and in a shell.
pub(crate) fn download_response(media_type: &str, stem: &str, extension: &str, content: impl IntoResponse) -> Response {
    let stem = stem.replace(|character: char| !character.is_ascii_alphanumeric(), "-");
    let disposition = format!("attachment; filename=\"{stem}.{extension}\"");
    ([(header::CONTENT_TYPE, media_type), (header::CONTENT_DISPOSITION, &disposition)], content).into_response()
}

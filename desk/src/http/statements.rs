//! The handler for a party's account statement.

use axum::extract::State;
use axum::response::Response;
use desk_engine::StatementRequest;
use proto::Problem;
use rest::{HttpFailure, PathParameter, QueryParameters};
use serde::Deserialize;
use utoipa::IntoParams;

use super::DeskState;
use super::guard::MaySee;
use crate::period::{parse_period_end, parse_period_start};
use crate::statements::{StatementFormat, StatementReport, StatementView};

const MOVEMENTS_MAX: usize = 100_000;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct StatementQuery {
    /// The start of the statement period: a date such as `2026-12-24`, or a time such as `2026-12-24T09:00:00+01:00`.
    /// Without an offset, the desk's time zone applies. The default is the start of the ledger.
    from: Option<String>,
    /// The end of the statement period: a date (inclusive) or a time (exclusive). The default is now.
    to: Option<String>,
    /// Return only the balances at this time, or at the end of this date. Cannot be combined with `from` or `to`.
    at: Option<String>,
    #[param(inline)]
    format: Option<StatementFormat>,
    /// The approximate maximum number of movements. To continue, pass the response's `next` as `from`. Without a limit,
    /// a statement with more than 100,000 movements is refused.
    #[param(minimum = 1, maximum = 100_000)]
    limit: Option<usize>,
    /// A page token that continues a statement with the same id and the next page number. The previous page's `Link`
    /// header contains the full URL.
    page: Option<String>,
    /// Whether to shorten the period, instead of returning error 308, if its start or end falls in history that the
    /// ledger pruned before the desk read it.
    #[serde(default)]
    skip_gaps: bool,
}

/// Get a party's statement
///
/// Returns balances and all movements, including movements without a reference. Available for parties that the desk
/// follows or holds keys for.
#[utoipa::path(get, path = "/v1/parties/{party}/statement", tag = "settlements",
    params(("party" = String, Path, example = "alice"), StatementQuery),
    responses((status = 200, description = "The statement",
        content((StatementView = "application/json"), (String = "text/csv"), (String = "application/xml"),
            (String = "application/vnd.openxmlformats-officedocument.spreadsheetml.sheet")))))]
pub(super) async fn get_statement(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<StatementQuery>,
) -> Result<Response, HttpFailure> {
    let party = desk.engine.names().resolve_party("party", &party)?;
    principal.token.check_may_see(&party)?;
    let from = query.from.map(|text| parse_period_start(&desk, "from", &text)).transpose()?;
    let to = query.to.map(|text| parse_period_end(&desk, "to", &text)).transpose()?;
    let (at, format) = (
        query.at.map(|text| parse_period_end(&desk, "at", &text)).transpose()?,
        query.format.unwrap_or_default(),
    );
    if at.is_some() && from.or(to).is_some() {
        return Err(Problem::bad_request("at", "cannot be combined with `from` or `to`").into());
    }
    if query.limit.is_some_and(|limit| !(1..=MOVEMENTS_MAX).contains(&limit)) {
        return Err(Problem::bad_request("limit", format!("must be a number from 1 to {MOVEMENTS_MAX}")).into());
    }
    let page = query
        .page
        .map(|text| text.parse().map_err(|reason: String| Problem::bad_request("page", reason)))
        .transpose()?;
    let request = match at.is_some() || format == StatementFormat::Holdings {
        true => StatementRequest::balances_at(party, at.or(to)),
        false => StatementRequest {
            limit: query.limit,
            skip_gaps: query.skip_gaps,
            ..StatementRequest::for_period(party, from, to)
        },
    };
    StatementReport::load(&desk, &principal.token.visibility(), request).await?.respond(&desk, format, page).await
}

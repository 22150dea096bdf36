//! Handlers for the SDK's change events, and for the balances to which they add up.

use std::time::Duration;

use axum::Json;
use axum::extract::State;
use client::settle::Cursor;
use desk_engine::{BalanceSheet, ChangePage, ChangesRequest};
use ledger::Party;
use proto::{Problem, ProblemKind};
use rest::QueryParameters;
use serde::Deserialize;
use utoipa::IntoParams;

use super::guard::MaySee;
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::principal::Principal;

const PAGE_SIZE_MAX: usize = 1_000;
/// The longest wait for a change, in seconds. Proxies commonly end a request after a minute.
const WAIT_SECONDS_MAX: u64 = 50;

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct ChangesQuery {
    /// The `cursor` of a page, a change or balances. By default, the changes start at the ledger's first batch.
    after: Option<String>,
    /// A cursor at which to end.
    until: Option<String>,
    /// The party to follow. By default, all of the desk's parties that the token may see.
    party: Option<String>,
    /// The page size. The default is 1,000.
    #[param(minimum = 1, maximum = 1000)]
    limit: Option<usize>,
    /// How many seconds to wait if there is no change yet. The default is 0.
    #[param(minimum = 0, maximum = 50)]
    wait: Option<u64>,
}

/// List the changes of balances and settlements
///
/// These are the events of the SDK. Every change of a party's holdings has one, whichever program made it. To follow
/// the ledger, repeat the call with `wait` and the last `cursor`, at any desk that holds the same keys.
///
/// Error 308 means that the ledger has pruned the next changes (`resource.name` is `gap`), or was restored from a
/// backup (`other-history`). Start again from `GET /v1/balances`.
#[utoipa::path(get, path = "/v1/changes", tag = "settlements", params(ChangesQuery),
    responses((status = 200, description = "A page of changes", body = ChangePage)))]
pub(super) async fn list_changes(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    QueryParameters(query): QueryParameters<ChangesQuery>,
) -> JsonResult<ChangePage> {
    let (limit, wait) = (query.limit.unwrap_or(PAGE_SIZE_MAX), query.wait.unwrap_or_default());
    if !(1..=PAGE_SIZE_MAX).contains(&limit) {
        return Err(Problem::bad_request("limit", format!("must be a number from 1 to {PAGE_SIZE_MAX}")).into());
    } else if wait > WAIT_SECONDS_MAX {
        return Err(Problem::bad_request("wait", format!("must be 0 to {WAIT_SECONDS_MAX} seconds")).into());
    }
    let request = ChangesRequest {
        party: resolve_visible_party(&desk, &principal, query.party)?,
        after: parse_cursor("after", query.after)?,
        until: parse_cursor("until", query.until)?,
        limit,
        wait: Duration::from_secs(wait),
    };
    let visibility = principal.token.visibility();
    // Cancelling the read loses nothing, because the caller resumes from its own cursor.
    let page = tokio::select! {
        page = desk.engine.change_reader().read_page(&visibility, request) => page?,
        () = desk.engine.wait_until_stopped() => {
            return Err(Problem::new(ProblemKind::ShuttingDown, "the desk is stopping").into());
        }
    };
    desk.tokens.check_not_revoked(&principal.token)?;
    Ok(Json(page))
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct BalanceSheetQuery {
    /// The party. By default, all of the desk's parties that the token may see.
    party: Option<String>,
    /// A cursor within the ledger's retained history. The default is the end of the log.
    at: Option<String>,
}

/// Get balances with their cursor
///
/// All balances are from the same position in the log. `GET /v1/changes` continues from there.
#[utoipa::path(get, path = "/v1/balances", tag = "settlements", params(BalanceSheetQuery),
    responses((status = 200, description = "One entry for each party and asset", body = BalanceSheet)))]
pub(super) async fn list_balances(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    QueryParameters(query): QueryParameters<BalanceSheetQuery>,
) -> JsonResult<BalanceSheet> {
    let (party, at) = (resolve_visible_party(&desk, &principal, query.party)?, parse_cursor("at", query.at)?);
    Ok(Json(desk.engine.change_reader().balances(&principal.token.visibility(), party, at).await?))
}

fn resolve_visible_party(desk: &Desk, principal: &Principal, text: Option<String>) -> Result<Option<Party>, Problem> {
    let party = text.map(|text| desk.engine.names().resolve_party("party", &text)).transpose()?;
    party.iter().try_for_each(|party| principal.token.check_may_see(party)).map(|()| party)
}

fn parse_cursor(field: &str, text: Option<String>) -> Result<Option<Cursor>, Problem> {
    let reason = "is not a cursor: pass the `cursor` of /v1/changes or /v1/balances unchanged, and not a `position`";
    text.map(|text| text.parse().map_err(|_fault| Problem::bad_request(field, reason))).transpose()
}

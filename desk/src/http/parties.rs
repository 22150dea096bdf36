//! Handlers that list and add parties, return their balances, and merge their positions.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use desk_engine::{MinorUnits, StatementRequest};
use ledger::Party;
use rest::{HttpFailure, PathParameter, QueryParameters, parse_field};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::guard::{JsonBody, MayAdminister, MaySee, MaySettle};
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::period::parse_period_end;
use crate::principal::Principal;
use crate::problems::http_failure;

/// A party that the desk knows by name.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Party)]
pub(super) struct PartyView {
    name: String,
    /// The address that others use to pay the party. It includes a checksum.
    address: String,
    /// The party's id in hexadecimal. It is the party's Ed25519 public key unless the party has a signing policy.
    key: String,
    /// Whether the desk holds the party's signing key.
    has_key: bool,
    /// A warning with its remedy. Present if the party's key or read credential is missing, its key was replaced, a
    /// recovery of its keys is pending, or the name has been reassigned since the desk started.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl PartyView {
    fn new(desk: &Desk, name: &str, party: Party) -> Self {
        let read_access_error = desk.engine.names().check_readable(&party).err();
        let missing_credential =
            || read_access_error.filter(|_| desk.engine.names().is_followed(&party)).map(|problem| problem.message);
        let mut warnings = desk.signing_policy_monitor.warnings(|other| *other == party);
        warnings.extend(desk.engine.names().warning_for(name).or_else(missing_credential));
        warnings.dedup();
        Self {
            name: name.to_owned(),
            address: party.address(),
            key: party.to_string(),
            has_key: desk.engine.names().is_own_party(&party),
            warning: (!warnings.is_empty()).then(|| warnings.join("; ")),
        }
    }
}

/// List the desk's own parties and those in its address book
#[utoipa::path(get, path = "/v1/parties", tag = "names", responses((status = 200, description = "The parties, sorted by name", body = Vec<PartyView>)))]
pub(super) async fn list_parties(State(desk): DeskState, MaySee(principal): MaySee) -> Json<Vec<PartyView>> {
    let (book, visibility) = (desk.engine.names().address_book(), principal.token.visibility());
    Json(
        book.parties()
            .filter(|(_, party)| visibility.includes_party(party))
            .map(|(name, party)| PartyView::new(&desk, name, party))
            .collect(),
    )
}

/// A party to add.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "name": "alice" })))]
pub(crate) struct NewParty {
    /// A name such as `alice`, `Société Générale`, `0161`, an LEI or a BIC. A party may have several names.
    pub(crate) name: String,
    /// The address or public key of an external party to add to the address book. If omitted, the desk generates a key.
    pub(crate) address: Option<String>,
    /// Whether to include the future settlements of the party at `address` in lists, events and the web UI. Use this
    /// for your own parties that sign externally.
    #[serde(default, deserialize_with = "rest::null_as_default")]
    #[schema(nullable)]
    pub(crate) follow: bool,
}

/// Add a party
///
/// Generates a key, or adds an external party to the address book. This call is idempotent.
#[utoipa::path(post, path = "/v1/parties", tag = "names", request_body = NewParty,
    responses((status = 200, description = "The party", body = PartyView)))]
pub(super) async fn add_party(
    State(desk): DeskState,
    MayAdminister(principal): MayAdminister,
    JsonBody(new_party): JsonBody<NewParty>,
) -> JsonResult<PartyView> {
    let requested_name = new_party.name.clone();
    let (party, book) = (register_party(&desk, &principal, new_party).await?, desk.engine.names().address_book());
    Ok(Json(PartyView::new(
        &desk,
        book.entry(&requested_name).map_or(&requested_name, |(name, _)| name),
        party,
    )))
}

pub(crate) async fn register_party(
    desk: &Arc<Desk>,
    principal: &Principal,
    new_party: NewParty,
) -> Result<Party, HttpFailure> {
    principal.log_change("party", &new_party)?;
    let external_party = new_party.address.map(|address| parse_field::<Party>("address", &address)).transpose()?;
    let add = move |desk: &Desk| {
        let Some(party) = external_party else {
            return desk.engine.names().create_party(&new_party.name).map_err(http_failure);
        };
        desk.engine
            .names()
            .update_address_book(|book| book.name_party(&new_party.name, party))
            .map_err(http_failure)?;
        if new_party.follow {
            desk.engine.names().follow(party)?;
        }
        Ok(party)
    };
    desk.run_blocking(add).await
}

/// A party's balance in one asset.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Balance)]
pub(super) struct BalanceView {
    /// The amount available to spend, such as `1000.50 USD`.
    free: String,
    /// The amount locked in open proposals.
    locked: String,
    /// The asset as `SYMBOL@ISSUER`, where `ISSUER` is the issuer's public key.
    asset: String,
    free_minor_units: String,
    locked_minor_units: String,
    /// Why the party cannot move the asset now: `frozen` or `paused` by the issuer, or `not_allowed` on its allow list.
    /// Absent if it can, and for past balances.
    #[serde(skip_serializing_if = "Option::is_none")]
    restriction: Option<&'static str>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct BalancesQuery {
    /// Return the balances at this time, or at the end of this date. Available only for parties whose settlements the
    /// desk records. Request a statement to get the corresponding signed head as well.
    at: Option<String>,
}

/// Get a party's balances
///
/// On an open ledger, any party can be queried unless the token is party-scoped.
#[utoipa::path(get, path = "/v1/parties/{party}/balances", tag = "settlements", params(("party" = String, Path, example = "alice"), BalancesQuery),
    responses((status = 200, description = "One entry for each asset", body = Vec<BalanceView>)))]
pub(super) async fn get_balances(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(party): PathParameter,
    QueryParameters(query): QueryParameters<BalancesQuery>,
) -> JsonResult<Vec<BalanceView>> {
    let party = desk.engine.names().resolve_party("party", &party)?;
    principal.token.check_may_see(&party)?;
    desk.engine.names().check_readable(&party)?;
    let is_current = query.at.is_none();
    let sums: Vec<(_, MinorUnits, MinorUnits)> =
        match query.at.map(|text| parse_period_end(&desk, "at", &text)).transpose()? {
            Some(at) => {
                let held = desk
                    .engine
                    .statements()
                    .generate(&principal.token.visibility(), StatementRequest::balances_at(party, Some(at)))
                    .await?;
                held.closing_balances.into_iter().map(|(asset, held)| (asset, held.free, held.locked)).collect()
            }
            None => {
                let sums = desk.engine.holdings().balances(&party).await?;
                sums.into_iter().map(|(asset, held)| (asset, held.free.into(), held.locked.into())).collect()
            }
        };
    let assets = sums.iter().map(|(asset, ..)| *asset).collect();
    let decimals = desk.engine.assets().decimals(assets).await?;
    let mut balances = Vec::new();
    for (asset, free, locked) in sums {
        let restriction = if is_current { desk.engine.client().restriction(&asset, party).await? } else { None };
        balances.push(BalanceView {
            restriction: restriction.map(ledger::controls::Restriction::name),
            free: desk.engine.assets().amount_text_with_decimals(decimals.for_asset(&asset), &asset, free),
            locked: desk.engine.assets().amount_text_with_decimals(decimals.for_asset(&asset), &asset, locked),
            asset: asset.to_string(),
            free_minor_units: free.to_string(),
            locked_minor_units: locked.to_string(),
        });
    }
    balances.sort_by(|one, other| one.asset.cmp(&other.asset));
    Ok(Json(balances))
}

/// The positions to merge.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "asset": "USD" })))]
pub(super) struct Merge {
    /// The asset, such as `USD`.
    asset: String,
}

/// The result of a merge.
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct Merged {
    /// The number by which the party's positions were reduced.
    merged: usize,
}

/// Merge a party's positions
///
/// Each payment that a party receives is a position of its own until the party spends it. Call this periodically for a
/// party that only receives, such as a fee account, to keep its balances cheap to read. No balance changes.
#[utoipa::path(post, path = "/v1/parties/{party}/merge", tag = "settlements", params(("party" = String, Path, example = "alice")),
    request_body = Merge, responses((status = 200, description = "The positions are merged", body = Merged)))]
pub(super) async fn merge_positions(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    PathParameter(party): PathParameter,
    JsonBody(merge): JsonBody<Merge>,
) -> JsonResult<Merged> {
    let party = desk.engine.names().resolve_party("party", &party)?;
    principal.token.check_may_act_for(&party)?;
    let asset = desk.engine.names().resolve_asset("asset", &merge.asset)?;
    Ok(Json(Merged {
        merged: desk.engine.direct_sender().merge_positions(&party, asset).await.map_err(http_failure)?,
    }))
}

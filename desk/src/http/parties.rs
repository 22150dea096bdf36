//! Parties and their balances.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use desk_engine::{MinorUnits, StatementRequest};
use ledger::Party;
use rest::{HttpFailure, PathParameter, QueryParameters, parsed};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::guard::{JsonBody, MayAdminister, MaySee};
use super::{Answered, DeskState};
use crate::desk::Desk;
use crate::moments::period_end;
use crate::principal::Principal;
use crate::problems::http_failure;

/// A party that the desk knows by name.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Party)]
pub(super) struct PartyView {
    name: String,
    /// What others need to pay it. It has a checksum.
    address: String,
    /// Its Ed25519 key in hexadecimal.
    key: String,
    /// Whether the desk signs for it.
    has_key: bool,
    /// Its key or pass is missing, its key is replaced, or the name has changed its party since the desk started. Says what to do.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
}

impl PartyView {
    fn new(desk: &Desk, name: &str, party: Party) -> Self {
        let unreadable = desk.engine.names().expect_readable(&party).err();
        let lacks_pass = || unreadable.filter(|_| desk.engine.names().is_followed(&party)).map(|why| why.message);
        Self {
            name: name.to_owned(),
            address: party.address(),
            key: party.to_string(),
            has_key: desk.engine.names().is_own(&party),
            warning: desk.engine.names().warning_of(name).or_else(lacks_pass),
        }
    }
}

/// List the desk's own parties and those of its address book
#[utoipa::path(get, path = "/v1/parties", tag = "names", responses((status = 200, description = "By name", body = Vec<PartyView>)))]
pub(super) async fn list_parties(State(desk): DeskState, MaySee(by): MaySee) -> Json<Vec<PartyView>> {
    let (book, sight) = (desk.engine.names().book(), by.token.sight());
    Json(
        book.parties()
            .filter(|(_, party)| sight.includes(party))
            .map(|(name, party)| PartyView::new(&desk, name, party))
            .collect(),
    )
}

/// A party to add.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "name": "alice" })))]
pub(crate) struct NewParty {
    /// Such as `alice`, `Société Générale`, `0161`, an LEI or a BIC. A party may have several.
    pub(crate) name: String,
    /// The address or key of somebody else, for the address book. Without it, the desk makes a key.
    pub(crate) address: Option<String>,
    /// With `address`: whether lists, events and the page show its settlements from now on, because it is yours and signs elsewhere.
    #[serde(default, deserialize_with = "rest::null_as_default")]
    #[schema(nullable)]
    pub(crate) follow: bool,
}

/// Make a key, or name another party
///
/// Safe to repeat.
#[utoipa::path(post, path = "/v1/parties", tag = "names", request_body = NewParty,
    responses((status = 200, description = "The party", body = PartyView)))]
pub(super) async fn add_party(
    State(desk): DeskState,
    MayAdminister(by): MayAdminister,
    JsonBody(new): JsonBody<NewParty>,
) -> Answered<PartyView> {
    let written = new.name.clone();
    let (party, book) = (register_party(&desk, &by, new).await?, desk.engine.names().book());
    Ok(Json(PartyView::new(&desk, book.entry(&written).map_or(&written, |(name, _)| name), party)))
}

pub(crate) async fn register_party(desk: &Arc<Desk>, by: &Principal, new: NewParty) -> Result<Party, HttpFailure> {
    by.log_change("party", &new)?;
    let other = new.address.map(|address| parsed::<Party>("address", &address)).transpose()?;
    let add = move |desk: &Desk| {
        let Some(party) = other else { return desk.engine.names().create(&new.name).map_err(http_failure) };
        desk.engine.names().change(|book| book.name_party(&new.name, party)).map_err(http_failure)?;
        if new.follow {
            desk.engine.names().follow(party)?;
        }
        Ok(party)
    };
    desk.blocking(add).await
}

/// What a party holds of one asset.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Balance)]
pub(super) struct BalanceView {
    /// What it can pay, such as `1000.50 USD`.
    free: String,
    /// What its open proposals lock.
    locked: String,
    /// `SYMBOL@ISSUER` with the issuer's key.
    asset: String,
    free_minor_units: String,
    locked_minor_units: String,
}

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct BalancesQuery {
    /// What it held at this time, or at the end of this day, if the desk follows it. Its statement also names the signed head.
    at: Option<String>,
}

/// What a party holds
///
/// On an open ledger any party, unless the token is confined.
#[utoipa::path(get, path = "/v1/parties/{party}/balances", tag = "settlements", params(("party" = String, Path, example = "alice"), BalancesQuery),
    responses((status = 200, description = "One entry for each asset", body = Vec<BalanceView>)))]
pub(super) async fn get_balances(
    State(desk): DeskState,
    MaySee(by): MaySee,
    PathParameter(party): PathParameter,
    QueryParameters(asked): QueryParameters<BalancesQuery>,
) -> Answered<Vec<BalanceView>> {
    let party = desk.engine.names().party("party", &party)?;
    by.token.may_see(&party)?;
    desk.engine.names().expect_readable(&party)?;
    let sums: Vec<(_, MinorUnits, MinorUnits)> = match asked
        .at
        .map(|text| period_end(&desk, "at", &text))
        .transpose()?
    {
        Some(at) => {
            let held =
                desk.engine.statements().statement(&by.token.sight(), StatementRequest::at(party, Some(at))).await?;
            held.closing.into_iter().map(|(asset, held)| (asset, held.free, held.locked)).collect()
        }
        None => {
            let sums = desk.engine.holdings().sums(&party).await?;
            sums.into_iter().map(|(asset, held)| (asset, held.free.into(), held.locked.into())).collect()
        }
    };
    let mut balances = Vec::new();
    for (asset, free, locked) in sums {
        balances.push(BalanceView {
            free: desk.engine.assets().amount_text(&asset, free).await?,
            locked: desk.engine.assets().amount_text(&asset, locked).await?,
            asset: asset.to_string(),
            free_minor_units: free.to_string(),
            locked_minor_units: locked.to_string(),
        });
    }
    balances.sort_by(|one, other| one.asset.cmp(&other.asset));
    Ok(Json(balances))
}

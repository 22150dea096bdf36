//! Parties and their balances.

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::State;
use client::Total;
use ledger::{AssetType, Contract, Party};
use rest::{PathParameter, parsed};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::guard::{JsonBody, MayAdminister, MaySee};
use super::{Answered, DeskState};
use crate::desk::Desk;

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
}

impl PartyView {
    fn new(desk: &Desk, name: &str, party: Party) -> Self {
        Self {
            name: name.to_owned(),
            address: party.address(),
            key: party.to_string(),
            has_key: desk.names.is_own(&party),
        }
    }
}

/// List the desk's own parties and those of its address book
#[utoipa::path(get, path = "/v1/parties", tag = "names", responses((status = 200, description = "By name", body = Vec<PartyView>)))]
pub(super) async fn list_parties(State(desk): DeskState, _: MaySee) -> Json<Vec<PartyView>> {
    Json(desk.names.book().parties().map(|(name, party)| PartyView::new(&desk, name, party)).collect())
}

/// A party to add.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "name": "alice" })))]
pub(super) struct NewParty {
    name: String,
    /// The address or key of somebody else, for the address book. Without it, the desk makes a key.
    address: Option<String>,
}

/// Make a key, or name another party
///
/// Safe to repeat.
#[utoipa::path(post, path = "/v1/parties", tag = "names", request_body = NewParty,
    responses((status = 200, description = "The party", body = PartyView)))]
pub(super) async fn add_party(
    State(desk): DeskState,
    by: MayAdminister,
    JsonBody(new): JsonBody<NewParty>,
) -> Answered<PartyView> {
    by.log(&desk, "party", &new)?;
    let (name, other) =
        (new.name.clone(), new.address.map(|address| parsed::<Party>("address", &address)).transpose()?);
    let added = move |desk: &Desk| match other {
        Some(party) => desk.names.change(|book| book.name_party(&name, party)).map(|()| party),
        None => desk.names.create(&name),
    };
    let party = desk.blocking(added).await?;
    Ok(Json(PartyView::new(&desk, &new.name.trim().to_ascii_lowercase(), party)))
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

/// What any party holds
#[utoipa::path(get, path = "/v1/parties/{party}/balances", tag = "settlements", params(("party" = String, Path, example = "alice")),
    responses((status = 200, description = "One entry for each asset", body = Vec<BalanceView>)))]
pub(super) async fn get_balances(
    State(desk): DeskState,
    _: MaySee,
    PathParameter(party): PathParameter,
) -> Answered<Vec<BalanceView>> {
    let mut sums = BTreeMap::<AssetType, (Total, Total)>::new();
    for output in desk.client.holdings_at_once(&desk.names.party("party", &party)?).await? {
        match output.contract {
            Contract::Position(held) => sums.entry(held.asset).or_default().0.add(held.quantity),
            Contract::Allocation(locked) => sums.entry(locked.asset).or_default().1.add(locked.quantity),
            Contract::Grant(_) => {}
        }
    }
    let mut balances = Vec::new();
    for (asset, (free, locked)) in sums {
        balances.push(BalanceView {
            free: desk.amount_text(&asset, free).await?,
            locked: desk.amount_text(&asset, locked).await?,
            asset: asset.to_string(),
            free_minor_units: free.to_string(),
            locked_minor_units: locked.to_string(),
        });
    }
    balances.sort_by(|one, other| one.asset.cmp(&other.asset));
    Ok(Json(balances))
}

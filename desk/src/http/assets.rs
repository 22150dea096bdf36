//! Assets: their descriptions on the ledger, and their symbols in the address book.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use desk_engine::WarningSubject;
use ledger::note::DECIMALS_MAX;
use ledger::{AssetDescription, AssetType};
use proto::Problem;
use rest::{HttpFailure, PathParameter, parsed};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::guard::{JsonBody, MayAdminister, MaySee};
use super::{Answered, DeskState};
use crate::desk::Desk;
use crate::principal::Principal;
use crate::problems::http_failure;

/// An asset.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Asset)]
pub(super) struct AssetView {
    /// The shortest way to write it in amounts.
    written_as: String,
    /// `SYMBOL@ISSUER` with the issuer's key.
    asset: String,
    /// Null, like `decimals`, if its issuer has not described it. Then amounts count minor units.
    name: Option<String>,
    decimals: Option<u8>,
    /// The symbol has changed its issuer since the desk started.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// Whether amounts of it need a decimal point, because it may have been counted in minor units before it got decimals.
    needs_decimal_point: bool,
}

/// An asset, and what its issuer says about it.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "issuer": "alice", "symbol": "USD", "name": "US dollar", "decimals": 2 })))]
pub(crate) struct NewAsset {
    pub(crate) issuer: String,
    /// Up to 16 letters, digits, `.`, `-` or `_`.
    pub(crate) symbol: String,
    /// Up to 64 bytes. Together with `decimals`, it describes the asset on the ledger, for ever.
    pub(crate) name: Option<String>,
    #[schema(maximum = 38)]
    pub(crate) decimals: Option<u8>,
}

impl NewAsset {
    pub(crate) fn resolve(&self, desk: &Desk) -> Result<(AssetType, Option<AssetDescription>), Problem> {
        let asset = AssetType {
            issuer: desk.engine.names().party("issuer", &self.issuer)?,
            symbol: parsed("symbol", &self.symbol)?,
        };
        match (&self.name, self.decimals) {
            (None, None) => Ok((asset, None)),
            (Some(name), Some(decimals @ ..=DECIMALS_MAX)) => {
                Ok((asset, Some(AssetDescription { asset, name: parsed("name", name)?, decimals })))
            }
            (Some(_), _) => Err(Problem::bad_request("decimals", format!("is a number from 0 to {DECIMALS_MAX}"))),
            (None, Some(_)) => Err(Problem::bad_request("name", "is missing")),
        }
    }
}

async fn view(desk: &Desk, asset: &AssetType) -> Result<AssetView, Problem> {
    let (name, decimals) =
        desk.engine.assets().description(asset).await?.map(|known| (known.name.to_string(), known.decimals)).unzip();
    let warning =
        desk.engine.names().warnings().into_iter().find(|it| it.subject == WarningSubject::Symbol(asset.symbol));
    Ok(AssetView {
        written_as: desk.engine.names().book().asset_text(asset),
        asset: asset.to_string(),
        name,
        decimals,
        warning: warning.map(|warning| warning.text),
        needs_decimal_point: desk.engine.assets().needs_decimal_point(asset).await?,
    })
}

/// List the assets of the address book
#[utoipa::path(get, path = "/v1/assets", tag = "names", responses((status = 200, description = "By symbol", body = Vec<AssetView>)))]
pub(super) async fn list_assets(State(desk): DeskState, _: MaySee) -> Answered<Vec<AssetView>> {
    let mut views = Vec::new();
    for asset in desk.engine.names().book().assets().collect::<Vec<_>>() {
        views.push(view(&desk, &asset).await?);
    }
    Ok(Json(views))
}

/// What the issuer says about any asset
#[utoipa::path(get, path = "/v1/assets/{asset}", tag = "names", params(("asset" = String, Path, example = "USD@alice")),
    responses((status = 200, description = "The asset", body = AssetView)))]
pub(super) async fn get_asset(
    State(desk): DeskState,
    _: MaySee,
    PathParameter(asset): PathParameter,
) -> Answered<AssetView> {
    Ok(Json(view(&desk, &desk.engine.names().asset("asset", &asset)?).await?))
}

/// Describe an asset, and let its symbol alone stand for it
///
/// Without `name` and `decimals`, only the address book changes, and the issuer may be anybody. With them, a symbol that already
/// stands for another issuer's asset stays as it is. Safe to repeat.
#[utoipa::path(post, path = "/v1/assets", tag = "names", request_body = NewAsset,
    responses((status = 200, description = "The asset", body = AssetView)))]
pub(super) async fn add_asset(
    State(desk): DeskState,
    MayAdminister(by): MayAdminister,
    JsonBody(new): JsonBody<NewAsset>,
) -> Answered<AssetView> {
    Ok(Json(view(&desk, &register_asset(&desk, &by, new).await?).await?))
}

pub(crate) async fn register_asset(desk: &Arc<Desk>, by: &Principal, new: NewAsset) -> Result<AssetType, HttpFailure> {
    by.log_change("asset", &new)?;
    let (asset, description) = new.resolve(desk)?;
    if let Some(description) = &description {
        by.token.may_act_for(&asset.issuer)?;
        Box::pin(desk.engine.direct().describe(description)).await.map_err(http_failure)?;
    }
    let is_described = description.is_some();
    let name = move |book: &mut client::AddressBook| {
        book.name_asset(asset).or_else(|taken| is_described.then_some(()).ok_or(taken))
    };
    desk.blocking(move |desk| desk.engine.names().change(name).map_err(http_failure)).await?;
    Ok(asset)
}

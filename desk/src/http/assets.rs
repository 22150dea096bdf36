//! Handlers for assets, whose names and decimals are stored on the ledger and whose symbols are stored in the address
//! book.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use client::holdings::CONCURRENT_LOOKUPS_MAX;
use desk_engine::WarningSubject;
use futures::{StreamExt, TryStreamExt, stream};
use ledger::note::DECIMALS_MAX;
use ledger::{AssetDescription, AssetType};
use proto::Problem;
use rest::{HttpFailure, PathParameter, parse_field};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::guard::{JsonBody, MayAdminister, MaySee};
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::principal::Principal;
use crate::problems::http_failure;

/// An asset, with its identifier, display name and number of decimals.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Asset)]
pub(super) struct AssetView {
    /// The shortest way to write the asset in an amount, such as `USD` or `USD@alice`.
    written_as: String,
    /// The asset as `SYMBOL@ISSUER`, where `ISSUER` is the issuer's public key.
    asset: String,
    /// The display name. If the issuer has not described the asset, `name` and `decimals` are null and amounts are in
    /// minor units.
    name: Option<String>,
    decimals: Option<u8>,
    /// A warning that is present if the symbol has been reassigned to a different issuer since the desk started.
    #[serde(skip_serializing_if = "Option::is_none")]
    warning: Option<String>,
    /// Whether amounts require a decimal point, because the asset may have been used in minor units before its decimals
    /// were set.
    needs_decimal_point: bool,
}

/// An asset to add, with an optional description from its issuer.
#[derive(Debug, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "issuer": "alice", "symbol": "USD", "name": "US dollar", "decimals": 2 })))]
pub(crate) struct NewAsset {
    pub(crate) issuer: String,
    /// The asset's symbol, which has up to 16 letters, digits, `.`, `-` or `_`.
    pub(crate) symbol: String,
    /// The display name, up to 64 bytes. It is recorded on the ledger together with `decimals`, and cannot be changed.
    pub(crate) name: Option<String>,
    #[schema(maximum = 38)]
    pub(crate) decimals: Option<u8>,
}

impl NewAsset {
    pub(crate) fn resolve(&self, desk: &Desk) -> Result<(AssetType, Option<AssetDescription>), Problem> {
        let asset = AssetType {
            issuer: desk.engine.names().resolve_party("issuer", &self.issuer)?,
            symbol: parse_field("symbol", &self.symbol)?,
        };
        match (&self.name, self.decimals) {
            (None, None) => Ok((asset, None)),
            (Some(name), Some(decimals @ ..=DECIMALS_MAX)) => {
                Ok((asset, Some(AssetDescription { asset, name: parse_field("name", name)?, decimals })))
            }
            (Some(_), _) => Err(Problem::bad_request("decimals", format!("must be a number from 0 to {DECIMALS_MAX}"))),
            (None, Some(_)) => Err(Problem::bad_request("name", "is missing")),
        }
    }
}

async fn asset_view(desk: &Desk, asset: &AssetType) -> Result<AssetView, Problem> {
    let (name, decimals) = desk
        .engine
        .assets()
        .description(asset)
        .await?
        .map(|description| (description.name.to_string(), description.decimals))
        .unzip();
    let warning =
        desk.engine.names().warnings().into_iter().find(|it| it.subject == WarningSubject::Symbol(asset.symbol));
    Ok(AssetView {
        written_as: desk.engine.names().address_book().asset_text(asset),
        asset: asset.to_string(),
        name,
        decimals,
        warning: warning.map(|warning| warning.text),
        needs_decimal_point: desk.engine.assets().needs_decimal_point(asset).await?,
    })
}

/// List the assets in the address book
#[utoipa::path(get, path = "/v1/assets", tag = "names", responses((status = 200, description = "The assets, sorted by symbol", body = Vec<AssetView>)))]
pub(super) async fn list_assets(State(desk): DeskState, _: MaySee) -> JsonResult<Vec<AssetView>> {
    let (desk, assets) = (&desk, desk.engine.names().address_book().assets().collect::<Vec<_>>());
    let views = stream::iter(assets).map(|asset| async move { asset_view(desk, &asset).await });
    Ok(Json(views.buffered(CONCURRENT_LOOKUPS_MAX).try_collect().await?))
}

/// Get an asset's description
#[utoipa::path(get, path = "/v1/assets/{asset}", tag = "names", params(("asset" = String, Path, example = "USD@alice")),
    responses((status = 200, description = "The asset", body = AssetView)))]
pub(super) async fn get_asset(
    State(desk): DeskState,
    _: MaySee,
    PathParameter(asset): PathParameter,
) -> JsonResult<AssetView> {
    Ok(Json(asset_view(&desk, &desk.engine.names().resolve_asset("asset", &asset)?).await?))
}

/// Add or describe an asset
///
/// Registers the symbol in the address book, so that amounts can omit the issuer. Without `name` and `decimals`, only
/// the address book changes, and the issuer can be any party. With them, the description is recorded on the ledger, and
/// a symbol that already refers to another issuer's asset is left unchanged. This call is idempotent.
#[utoipa::path(post, path = "/v1/assets", tag = "names", request_body = NewAsset,
    responses((status = 200, description = "The asset", body = AssetView)))]
pub(super) async fn add_asset(
    State(desk): DeskState,
    MayAdminister(principal): MayAdminister,
    JsonBody(new_asset): JsonBody<NewAsset>,
) -> JsonResult<AssetView> {
    Ok(Json(asset_view(&desk, &register_asset(&desk, &principal, new_asset).await?).await?))
}

pub(crate) async fn register_asset(
    desk: &Arc<Desk>,
    principal: &Principal,
    new_asset: NewAsset,
) -> Result<AssetType, HttpFailure> {
    principal.log_change("asset", &new_asset)?;
    let (asset, description) = new_asset.resolve(desk)?;
    if let Some(description) = &description {
        principal.token.check_may_act_for(&asset.issuer)?;
        Box::pin(desk.engine.direct_sender().describe_asset(description)).await.map_err(http_failure)?;
    }
    let is_described = description.is_some();
    let name = move |book: &mut client::AddressBook| {
        book.name_asset(asset).or_else(|taken| is_described.then_some(()).ok_or(taken))
    };
    desk.run_blocking(move |desk| desk.engine.names().update_address_book(name).map_err(http_failure)).await?;
    Ok(asset)
}

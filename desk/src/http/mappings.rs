//! Handlers for saved mappings, which specify how trade files are read.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::http::StatusCode;
use desk_engine::SavedMapping;
use proto::Problem;
use rest::{HttpFailure, PathParameter};

use super::guard::{JsonBody, MayAdminister, MaySee};
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::principal::Principal;
use crate::problems::http_failure;

/// List the saved mappings for reading trade files
#[utoipa::path(get, path = "/v1/mappings", tag = "mappings",
    responses((status = 200, description = "The mappings, sorted by name", body = Vec<SavedMapping>)))]
pub(super) async fn list_mappings(State(desk): DeskState, _: MaySee) -> JsonResult<Vec<SavedMapping>> {
    Ok(Json(desk.run_blocking(|desk| Ok(desk.engine.trade_file_service().mappings().list()?)).await?))
}

/// Get a saved mapping for reading trade files
#[utoipa::path(get, path = "/v1/mappings/{name}", tag = "mappings", params(("name" = String, Path)),
    responses((status = 200, description = "The mapping", body = SavedMapping)))]
pub(super) async fn get_mapping(
    State(desk): DeskState,
    _: MaySee,
    PathParameter(name): PathParameter,
) -> JsonResult<SavedMapping> {
    let mappings = desk.run_blocking(|desk| Ok(desk.engine.trade_file_service().mappings().list()?)).await?;
    let found = mappings.into_iter().find(|mapping| mapping.name.eq_ignore_ascii_case(&name));
    Ok(Json(found.ok_or_else(|| Problem::not_found("mapping", name))?))
}

/// Save a mapping
///
/// A mapping specifies how to read the trade files from one source. It replaces any mapping with the same name.
#[utoipa::path(post, path = "/v1/mappings", tag = "mappings", request_body = SavedMapping,
    responses((status = 200, description = "The saved mapping", body = SavedMapping)))]
pub(super) async fn save_mapping(
    State(desk): DeskState,
    principal: MayAdminister,
    JsonBody(mapping): JsonBody<SavedMapping>,
) -> JsonResult<SavedMapping> {
    Ok(Json(store_mapping(&desk, &principal.0, mapping).await?))
}

/// Remove a saved mapping for reading trade files
#[utoipa::path(delete, path = "/v1/mappings/{name}", tag = "mappings", params(("name" = String, Path)),
    responses((status = 204, description = "The mapping was removed")))]
pub(super) async fn remove_mapping(
    State(desk): DeskState,
    principal: MayAdminister,
    PathParameter(name): PathParameter,
) -> Result<StatusCode, HttpFailure> {
    principal.0.log_change("removal of a mapping", &name)?;
    desk.run_blocking(move |desk| Ok(desk.engine.trade_file_service().mappings().remove(&name)?)).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Saves a mapping (named options for reading trade files). The caller must be an administrator, because a mapping
/// affects how every token's files are read.
pub(crate) async fn store_mapping(
    desk: &Arc<Desk>,
    principal: &Principal,
    mapping: SavedMapping,
) -> Result<SavedMapping, HttpFailure> {
    principal.log_change("mapping", &mapping)?;
    desk.run_blocking(move |desk| desk.engine.trade_file_service().mappings().save(&mapping).map_err(http_failure))
        .await
}

//! Serves the error catalogue, to which the `type` field of every error response links.

use axum::Json;
use proto::Problem;
use proto::problem::{CatalogueEntry, ErrorFamily, catalogue, find_catalogue_entry};
use serde::Serialize;
use utoipa::ToSchema;

use crate::problem::{HttpFailure, effect_name, retry_name};
use crate::request::PathParameter;

/// An entry in the error catalogue.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Explanation)]
pub struct CatalogueView {
    advice: &'static str,
    code: u16,
    /// Whether the failed request took effect: `none` or `unknown`.
    effect: &'static str,
    family: &'static str,
    /// The gRPC status.
    grpc: String,
    /// The HTTP status.
    http: u16,
    meaning: &'static str,
    name: &'static str,
    /// Whether a retry can help: `never`, `later` or `elsewhere`.
    retry: &'static str,
    /// What the code means under another name, if it has one.
    #[serde(skip_serializing_if = "Option::is_none")]
    second_meaning: Option<String>,
}

impl From<&CatalogueEntry> for CatalogueView {
    fn from(entry: &CatalogueEntry) -> Self {
        let CatalogueEntry { code, name, meaning, advice, family, retry, effect, grpc_code: grpc, http_status: http } =
            *entry;
        let (family, retry, effect) = (family_name(family), retry_name(retry), effect_name(effect));
        Self {
            code,
            name,
            meaning,
            advice,
            family,
            retry,
            effect,
            grpc: format!("{grpc:?}"),
            http,
            second_meaning: proto::problem::second_meaning(entry),
        }
    }
}

/// List all errors
#[utoipa::path(get, path = "/v1/errors", tag = "errors", security(()),
    responses((status = 200, description = "All errors, sorted by number", body = Vec<CatalogueView>)))]
pub(crate) async fn list_errors() -> Json<Vec<CatalogueView>> {
    Json(catalogue().map(|entry| (&entry).into()).collect())
}

/// Explain an error
#[utoipa::path(get, path = "/v1/errors/{code}", tag = "errors", security(()), params(("code" = u16, Path, example = 206)),
    responses((status = 200, description = "The error's meaning and remedy", body = CatalogueView)))]
pub(crate) async fn explain_error(PathParameter(code): PathParameter) -> Result<Json<CatalogueView>, HttpFailure> {
    let entry = code.parse().ok().and_then(find_catalogue_entry);
    Ok(Json((&entry.ok_or_else(|| Problem::not_found("error", code))?).into()))
}

/// Returns the name of an error category, as shown in the JSON field `family`.
#[must_use]
pub const fn family_name(family: ErrorFamily) -> &'static str {
    match family {
        ErrorFamily::StatelessRejection => "order-free rejection",
        ErrorFamily::StatefulRejection => "order-bound rejection",
        ErrorFamily::NodeOrNetwork => "problem",
        ErrorFamily::WalletRefusal => "wallet refusal",
    }
}

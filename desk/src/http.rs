//! The desk's routes. This module only translates.

pub(crate) mod guard;
mod instructions;
mod files;
mod settlements;
mod events;
pub(crate) mod parties;
pub(crate) mod assets;
mod signing;
mod tokens;
mod document;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::http::StatusCode;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post};
use proto::{Problem, ProblemKind};
use rest::HttpFailure;

use crate::desk::Desk;

type DeskState = State<Arc<Desk>>;
type Answered<T> = Result<axum::Json<T>, HttpFailure>;

impl Desk {
    /// All routes. Only health, the OpenAPI document with its page, and the catalogue of errors need no token.
    pub fn router(self: &Arc<Self>) -> Router {
        Router::new()
            .route("/v1/settlements", post(instructions::settle).get(settlements::list_settlements))
            .route("/v1/settlements/{reference}", get(settlements::get_settlement))
            .route("/v1/settlements/{reference}/receipt", get(settlements::get_receipt))
            .route("/v1/files", post(files::settle_file))
            .route("/v1/events", get(events::watch_events))
            .route("/v1/parties", get(parties::list_parties).post(parties::add_party))
            .route("/v1/parties/{party}/balances", get(parties::get_balances))
            .route("/v1/assets", get(assets::list_assets).post(assets::add_asset))
            .route("/v1/assets/{asset}", get(assets::get_asset))
            .route("/v1/prepare", post(signing::prepare))
            .route("/v1/prepare/description", post(signing::prepare_description))
            .route("/v1/submit", post(signing::submit))
            .route("/v1/tokens", get(tokens::list_tokens).post(tokens::add_token))
            .route("/v1/tokens/{name}", delete(tokens::revoke_token))
            .route_layer(from_fn_with_state(Arc::clone(self), guard::guard))
            .merge(rest::described(document::document))
            .merge(crate::page::router(self))
            .route("/health/live", get(async || "live"))
            .route("/health/startup", get(async || "live"))
            .route("/health/ready", get(ready))
            .fallback(rest::no_such_path)
            .method_not_allowed_fallback(rest::no_such_method)
            .with_state(Arc::clone(self))
    }

    /// Runs something that computes for long, or blocks on the disk or on a key service.
    pub(crate) async fn blocking<T: Send + 'static>(
        self: &Arc<Self>,
        work: impl FnOnce(&Self) -> Result<T, HttpFailure> + Send + 'static,
    ) -> Result<T, HttpFailure> {
        let desk = Arc::clone(self);
        let done = tokio::task::spawn_blocking(move || work(&desk)).await;
        done.map_err(|stopped| Problem::new(ProblemKind::Internal, stopped.to_string()))?
    }
}

async fn ready(State(desk): DeskState) -> (StatusCode, String) {
    desk.unready().map_or_else(|| (StatusCode::OK, "ready".to_owned()), |why| (StatusCode::SERVICE_UNAVAILABLE, why))
}

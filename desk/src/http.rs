//! The HTTP API's routes. The handlers only translate between HTTP and the engine.

pub(crate) mod guard;
mod dry_run;
mod idempotency;
mod instructions;
mod queued;
mod files;
pub(crate) mod results;
pub(crate) mod mappings;
mod settlements;
mod events;
mod changes;
pub(crate) mod parties;
mod statements;
pub(crate) mod assets;
pub(crate) mod signing;
pub(crate) mod read_credentials;
pub(crate) mod tokens;
mod document;

use std::sync::Arc;

use axum::Router;
use axum::extract::State;
use axum::middleware::from_fn_with_state;
use axum::routing::{delete, get, post};
use rest::{DeclaredRoutes, HttpFailure, refuse_undeclared_inputs};

use crate::desk::Desk;

type DeskState = State<Arc<Desk>>;
type JsonResult<T> = Result<axum::Json<T>, HttpFailure>;

/// Builds the router for the API and its OpenAPI document. Each route accepts only the parameters and body that the
/// document declares.
pub(crate) fn router(desk: &Arc<Desk>) -> Router<Arc<Desk>> {
    let routes = Router::new()
        .route("/v1/settlements", post(instructions::settle).get(settlements::list_settlements))
        .route("/v1/settlements/{reference}", get(settlements::get_settlement))
        .route("/v1/settlements/{reference}/receipt", get(settlements::get_receipt))
        .route("/v1/settlements/{reference}/proof", get(settlements::get_proof))
        .route("/v1/files", post(files::settle_file).get(results::list_files))
        .route("/v1/files/{id}", get(results::get_file))
        .route("/v1/files/{id}/answer", get(results::get_response_file))
        .route("/v1/files/{id}/approve", post(results::approve_file))
        .route("/v1/failures", get(results::list_failures))
        .route("/v1/failures/{id}/dismiss", post(results::dismiss_failure))
        .route("/v1/instructions", post(queued::queue_instruction).get(queued::list_instructions))
        .route("/v1/instructions/{reference}", get(queued::get_instruction))
        .route("/v1/instructions/{reference}/hold", post(queued::hold_instruction))
        .route("/v1/instructions/{reference}/release", post(queued::release_instruction))
        .route("/v1/instructions/{reference}/approve", post(queued::approve_instruction))
        .route("/v1/instructions/{reference}/amend", post(queued::amend_instruction))
        .route("/v1/instructions/{reference}/cancel", post(queued::cancel_instruction))
        .route("/v1/day", get(queued::get_day_totals))
        .route("/v1/day/release", post(queued::release_restore_holds))
        .route("/v1/settings", get(queued::get_settings).post(queued::change_settings))
        .route("/v1/mappings", get(mappings::list_mappings).post(mappings::save_mapping))
        .route("/v1/mappings/{name}", get(mappings::get_mapping).delete(mappings::remove_mapping))
        .route("/v1/events", get(events::watch_events))
        .route("/v1/changes", get(changes::list_changes))
        .route("/v1/balances", get(changes::list_balances))
        .route("/v1/parties/{party}/merge", post(parties::merge_positions))
        .route("/v1/parties", get(parties::list_parties).post(parties::add_party))
        .route("/v1/parties/{party}/balances", get(parties::get_balances))
        .route("/v1/parties/{party}/statement", get(statements::get_statement))
        .route("/v1/assets", get(assets::list_assets).post(assets::add_asset))
        .route("/v1/assets/{asset}", get(assets::get_asset))
        .route("/v1/prepare", post(signing::prepare))
        .route("/v1/prepare/description", post(signing::prepare_description))
        .route("/v1/prepare/pass", post(read_credentials::prepare_read_credential))
        .route("/v1/passes", post(read_credentials::add_read_credential))
        .route("/v1/submit", post(signing::submit))
        .route("/v1/tokens", get(tokens::list_tokens).post(tokens::add_token))
        .route("/v1/tokens/{name}", delete(tokens::revoke_token))
        .route_layer(from_fn_with_state(Arc::clone(desk), idempotency::handle_idempotency_key));
    refuse_undeclared_inputs(routes, || DeclaredRoutes::from_openapi(&document::openapi_document()))
        .route_layer(from_fn_with_state(Arc::clone(desk), guard::authenticate_and_log))
        .merge(rest::documentation_routes(document::openapi_document))
}

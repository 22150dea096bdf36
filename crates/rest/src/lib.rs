//! HTTP code shared by nodes and desks: `application/problem+json` errors, request extractors, `Idempotency-Key`
//! handling, and the OpenAPI document with Swagger UI.
//!
//! Deliberately absent: sockets, TLS, and every route that needs a ledger.

mod problem;
mod names;
mod declared;
mod request;
mod json;
mod time;
mod idempotency;
mod catalogue;
mod document;

pub use catalogue::{CatalogueView, family_name};
pub use declared::{AcceptedRequestBody, DeclaredRoutes, refuse_undeclared_inputs};
pub use document::documentation_routes;
pub use idempotency::{IDEMPOTENCY_KEY_HEADER, IdempotencyCache, IdempotentRequest};
pub use json::{null_as_default, parse_json_body, split_json_array};
pub use names::normalize_name;
pub use problem::{
    HttpFailure, ProblemDetails, TransientResponseMarker, ViolationView, effect_name, handle_unknown_path,
    handle_unsupported_method, retry_name,
};
pub use request::{ClientAddress, PathParameter, QueryParameters, parse_field};
pub use time::parse_time;

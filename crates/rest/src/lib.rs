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
pub use declared::{DeclaredBody, DeclaredRoutes, declared_only};
pub use document::described;
pub use idempotency::{IDEMPOTENCY_KEY, IdempotencyKeys, KeyUse};
pub use json::{json_body, json_items, null_as_default};
pub use names::folded;
pub use problem::{
    HttpFailure, ProblemDetails, Transient, ViolationView, effect_name, no_such_method, no_such_path, retry_name,
};
pub use request::{ClientAddress, PathParameter, QueryParameters, parsed};
pub use time::parsed_time;

//! HTTP error responses in the format of RFC 9457. Each carries an error code that `seriatim explain` describes.

use std::collections::BTreeMap;

use axum::http::{Method, StatusCode, Uri, header};
use axum::response::{IntoResponse, Response};
use ledger::Rejection;
use proto::problem::{ERROR_LIST_BYTES_MAX, Effect, Retry, explain_rejection, find_catalogue_entry, shorten_message};
use proto::{Problem, ProblemKind};
use seams::saturating;
use serde::Serialize;
use serde_json::Value;
use utoipa::ToSchema;

/// The media type of RFC 9457.
pub(crate) const PROBLEM_JSON_MEDIA_TYPE: &str = "application/problem+json";

/// An error response in the format of RFC 9457.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Problem)]
pub struct ProblemDetails {
    /// The path of the error's catalogue entry.
    #[serde(rename = "type")]
    pub kind: String,
    /// The general meaning of the error.
    pub title: &'static str,
    /// The HTTP status.
    pub status: u16,
    /// A description of this particular failure.
    pub detail: String,
    /// The error's number, which is never reused.
    pub code: u16,
    /// The error's name.
    pub name: &'static str,
    /// The recommended action.
    pub advice: &'static str,
    /// Whether and where to retry the request: `never`, `later` or `elsewhere`.
    pub retry: &'static str,
    /// `none` if the request had no effect, or `unknown` if it may have taken effect.
    pub effect: &'static str,
    /// How long to wait before a retry.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_after_ms: Option<u64>,
    /// The earliest retained batch.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub earliest_batch: Option<u64>,
    /// The invalid fields of the request.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub violations: Vec<ViolationView>,
    /// The resource that was not found.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub resource: Option<ResourceView>,
    /// The details of a rejected transaction (error codes below 300), such as the spent input and the transaction that
    /// spent it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub evidence: Option<BTreeMap<String, String>>,
    /// The outcome of each transaction in a rejected submission. Returned only by nodes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub outcomes: Option<Value>,
}

/// An invalid field of a request.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Violation)]
pub struct ViolationView {
    /// The field's name.
    pub field: String,
    /// Why the field is invalid.
    pub description: String,
}

/// The resource that a request refers to.
#[derive(Debug, Clone, Serialize, ToSchema)]
#[schema(as = Resource)]
pub struct ResourceView {
    kind: String,
    name: String,
}

/// Marks a response as transient: a retry may have a different result, so the response is not cached for an
/// `Idempotency-Key`.
#[derive(Debug, Clone, Copy)]
pub struct TransientResponseMarker;

impl ProblemDetails {
    /// Returns whether the error concerns a resource of this kind.
    #[must_use]
    pub fn has_resource_kind(&self, kind: &str) -> bool {
        self.resource.as_ref().is_some_and(|resource| resource.kind == kind)
    }

    /// Creates an error response from a code in the catalogue.
    ///
    /// # Panics
    /// If `code` is not in the catalogue.
    pub fn from_code(code: u16, detail: impl Into<String>) -> Self {
        let entry = find_catalogue_entry(code).expect("every error code that the binary uses is in the catalogue");
        Self {
            kind: format!("/v1/errors/{code}"),
            title: entry.meaning,
            status: entry.http_status,
            detail: shorten_message(detail.into(), ERROR_LIST_BYTES_MAX),
            code,
            name: entry.name,
            advice: entry.advice,
            retry: retry_name(entry.retry),
            effect: effect_name(entry.effect),
            retry_after_ms: None,
            earliest_batch: None,
            violations: Vec::new(),
            resource: None,
            evidence: None,
            outcomes: None,
        }
    }

    /// Whether the request may have had an effect.
    pub fn has_unknown_effect(&self) -> bool {
        self.effect == effect_name(Effect::Unknown)
    }

    /// Whether a retry may have a different result.
    pub fn is_transient(&self) -> bool {
        self.retry != retry_name(Retry::Never) || self.has_unknown_effect()
    }
}

impl From<&Problem> for ProblemDetails {
    fn from(problem: &Problem) -> Self {
        let violations = problem.violations.iter().cloned();
        Self {
            retry_after_ms: problem.retry_after.map(saturating::millis),
            effect: effect_name(problem.effect()),
            earliest_batch: problem.earliest_batch,
            violations: violations.map(|it| ViolationView { field: it.field, description: it.description }).collect(),
            resource: problem.resource.clone().map(|(kind, name)| ResourceView { kind, name }),
            ..Self::from_code(problem.kind.code(), &problem.message)
        }
    }
}

impl From<&Rejection> for ProblemDetails {
    fn from(rejection: &Rejection) -> Self {
        let evidence = rejection.evidence().into_iter().map(|(field, value)| (field.to_owned(), value)).collect();
        let details = Self::from_code(rejection.code(), rejection.to_string());
        match explain_rejection(rejection).filter(|entry| entry.name != details.name) {
            Some(entry) => Self { name: entry.name, title: entry.meaning, advice: entry.advice, ..details },
            None => Self { evidence: Some(evidence), ..details },
        }
    }
}

/// The error type of HTTP handlers, which is rendered as an RFC 9457 error response.
#[derive(Debug, Clone)]
pub struct HttpFailure(pub Box<ProblemDetails>);

impl HttpFailure {
    /// Creates an error response from a code in the catalogue.
    pub fn from_code(code: u16, detail: impl Into<String>) -> Self {
        ProblemDetails::from_code(code, detail).into()
    }
}

impl From<ProblemDetails> for HttpFailure {
    fn from(details: ProblemDetails) -> Self {
        Self(Box::new(details))
    }
}

impl From<Problem> for HttpFailure {
    fn from(problem: Problem) -> Self {
        ProblemDetails::from(&problem).into()
    }
}

impl From<Rejection> for HttpFailure {
    fn from(rejection: Rejection) -> Self {
        ProblemDetails::from(&rejection).into()
    }
}

impl IntoResponse for HttpFailure {
    fn into_response(self) -> Response {
        let status = StatusCode::from_u16(self.0.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
        let mut response =
            (status, [(header::CONTENT_TYPE, PROBLEM_JSON_MEDIA_TYPE)], axum::Json(&self.0)).into_response();
        // `Retry-After` takes whole seconds. Round up, because an earlier retry would fail.
        if let Some(pause) = self.0.retry_after_ms {
            response.headers_mut().insert(header::RETRY_AFTER, pause.div_ceil(1_000).max(1).into());
        }
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(header::WWW_AUTHENTICATE, header::HeaderValue::from_static("Bearer"));
        }
        if self.0.is_transient() {
            response.extensions_mut().insert(TransientResponseMarker);
        }
        // Attach the error, so that middleware can render it in another format.
        response.extensions_mut().insert(self);
        response
    }
}

/// The fallback handler for unknown paths, which responds with 404.
pub async fn handle_unknown_path(uri: Uri) -> HttpFailure {
    Problem::not_found("path", uri.path().to_owned()).into()
}

/// The fallback handler for unsupported methods, which responds with 405. The router adds the `Allow` header.
pub async fn handle_unsupported_method(method: Method, uri: Uri) -> HttpFailure {
    let problem = Problem::new(ProblemKind::Unsupported, format!("{} does not support {method}", uri.path()));
    // Tell the client not to retry, because no other node supports this method either.
    ProblemDetails { status: 405, retry: retry_name(Retry::Never), ..(&problem).into() }.into()
}

/// Returns the value of the JSON field `retry`.
#[must_use]
pub const fn retry_name(retry: Retry) -> &'static str {
    match retry {
        Retry::Never => "never",
        Retry::Later => "later",
        Retry::Elsewhere => "elsewhere",
    }
}

/// Returns the value of the JSON field `effect`.
#[must_use]
pub const fn effect_name(effect: Effect) -> &'static str {
    match effect {
        Effect::None => "none",
        Effect::Unknown => "unknown",
    }
}

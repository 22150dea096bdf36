//! Extractors for the parts of an HTTP request. Invalid input produces an error response that names the field.

use std::error::Error;
use std::fmt::Display;
use std::net::IpAddr;
use std::str::FromStr;

use axum::extract::{FromRequestParts, Path, Query};
use axum::http::request::Parts;
use proto::Problem;
use serde::de::DeserializeOwned;
use serde_path_to_error::Segment;

use crate::names::{format_name_suggestion, truncate_name};
use crate::problem::HttpFailure;

/// The IP address of the client that sent a request. The server adds it to each request's extensions.
#[derive(Debug, Clone, Copy)]
pub struct ClientAddress(pub IpAddr);

/// An extractor that deserialises the request's query string.
#[derive(Debug)]
pub struct QueryParameters<T>(pub T);

impl<T: DeserializeOwned, S: Send + Sync> FromRequestParts<S> for QueryParameters<T> {
    type Rejection = HttpFailure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpFailure> {
        let Query(query) = Query::from_request_parts(parts, state)
            .await
            .map_err(|rejection| deserialization_problem::<serde::de::value::Error>("query", &rejection))?;
        Ok(Self(query))
    }
}

/// An extractor for the single variable segment of a route's path.
#[derive(Debug)]
pub struct PathParameter(pub String);

impl<S: Send + Sync> FromRequestParts<S> for PathParameter {
    type Rejection = HttpFailure;

    async fn from_request_parts(parts: &mut Parts, state: &S) -> Result<Self, HttpFailure> {
        let path_result = Path::from_request_parts(parts, state).await;
        Ok(Self(path_result.map_err(|rejection| Problem::bad_request("path", rejection.body_text()))?.0))
    }
}

/// Parses the text of a field.
///
/// # Errors
/// If the text is not a valid value of type `T`.
pub fn parse_field<T: FromStr<Err: Display>>(field: &str, text: &str) -> Result<T, Problem> {
    text.parse().map_err(|fault: T::Err| Problem::bad_request(field, fault.to_string()))
}

/// Converts a deserialisation failure into a `BadRequest` error that names the invalid field, or `request_part` if no
/// single field is at fault.
pub(crate) fn deserialization_problem<E: Error + 'static>(
    request_part: &str,
    rejection: &(dyn Error + 'static),
) -> Problem {
    let mut reasons = std::iter::successors(Some(rejection), |reason| (*reason).source());
    match reasons.find_map(|reason| reason.downcast_ref::<serde_path_to_error::Error<E>>()) {
        Some(fault) if matches!(fault.path().iter().next(), Some(Segment::Map { .. })) => {
            Problem::bad_request(truncate_name(&fault.path().to_string()), with_suggestion(fault.inner().to_string()))
        }
        Some(fault) => Problem::bad_request(request_part, fault.inner().to_string()),
        None => Problem::bad_request(request_part, rejection.to_string()),
    }
}

/// Rewrites serde's message about an unknown field or variant to suggest the closest known name.
fn with_suggestion(reason: String) -> String {
    let rewrite = |kind: &str, prefix: &str| {
        let rest = reason.strip_prefix(prefix)?;
        let (name, expected) = rest.rsplit_once("`, expected ")?;
        let known_names: Vec<&str> = expected.split('`').skip(1).step_by(2).collect();
        Some(format!("unknown {kind}: {}", format_name_suggestion(name, &known_names)))
    };
    rewrite("field", "unknown field `").or_else(|| rewrite("value", "unknown variant `")).unwrap_or(reason)
}

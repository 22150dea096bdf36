//! Middleware that refuses a request with an undeclared query parameter, form field, body or encoding before the
//! handler runs.
//!
//! An API route declares its inputs in the OpenAPI document. A route without a declaration accepts no inputs, so the
//! check cannot be omitted by accident. JSON fields are checked during parsing, by [`crate::parse_json_body`].

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, HttpBody, to_bytes};
use axum::extract::Request;
use axum::http::{HeaderMap, Method, header};
use axum::middleware::{Next, from_fn};
use bytes::Bytes;
use proto::Problem;
use serde_json::Value;
use tokio::time::timeout;

use crate::names::{truncate_name, unknown_name_problem};
use crate::problem::HttpFailure;

/// The size limit of a form body, in bytes. It must be large enough for a hex-encoded transaction.
const FORM_BYTES_MAX: usize = 1024 * 1024;
/// The size limit, in bytes, of a placeholder body such as `{}` on a route that accepts no body.
const PLACEHOLDER_BODY_BYTES_MAX: usize = 64;
/// The timeout for receiving a form or a placeholder body.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

/// The kind of request body that a route accepts.
#[derive(Debug, Clone, Copy)]
pub enum AcceptedRequestBody {
    /// No body, or an empty placeholder such as `{}`.
    None,
    /// A form with these fields. A trailing `*` matches every field name with that prefix.
    Form(&'static [&'static str]),
    /// A body that the route's handler reads and validates.
    CheckedByHandler,
}

/// The query parameters and bodies that each route of a router accepts.
#[derive(Debug, Default)]
pub struct DeclaredRoutes(Vec<DeclaredRoute>);

#[derive(Debug)]
struct DeclaredRoute {
    method: String,
    path: String,
    query_parameter_names: Vec<String>,
    /// The query parameters that may be repeated.
    repeatable_parameters: Vec<String>,
    body: AcceptedRequestBody,
}

/// Adds middleware that refuses undeclared parameters and bodies to the existing routes of `router`. `declare` returns
/// the accepted inputs, and is called on the first request.
pub fn refuse_undeclared_inputs<S: Clone + Send + Sync + 'static>(
    router: Router<S>,
    declare: impl FnOnce() -> DeclaredRoutes + Send + 'static,
) -> Router<S> {
    let routes = Arc::new(LazyLock::new(declare));
    router.route_layer(from_fn(move |request: Request, next: Next| {
        let routes = Arc::clone(&routes);
        async move { Ok::<_, HttpFailure>(next.run(routes.validate(request).await?).await) }
    }))
}

impl DeclaredRoutes {
    /// Collects the route declarations from an OpenAPI document.
    #[must_use]
    pub fn from_openapi(document: &utoipa::openapi::OpenApi) -> Self {
        let paths = serde_json::to_value(&document.paths).unwrap_or_default();
        let mut routes = Vec::new();
        for (path, operations) in paths.as_object().into_iter().flatten() {
            for (method, operation) in operations.as_object().into_iter().flatten() {
                let in_query =
                    operation["parameters"].as_array().into_iter().flatten().filter(|it| it["in"] == "query");
                let name = |parameter: &Value| parameter["name"].as_str().map(str::to_owned);
                let is_list = |parameter: &&Value| parameter["schema"].get("items").is_some();
                routes.push(DeclaredRoute {
                    method: method.to_ascii_uppercase(),
                    path: path.clone(),
                    query_parameter_names: in_query.clone().filter_map(name).collect(),
                    repeatable_parameters: in_query.filter(is_list).filter_map(name).collect(),
                    body: if operation["requestBody"].is_null() {
                        AcceptedRequestBody::None
                    } else {
                        AcceptedRequestBody::CheckedByHandler
                    },
                });
            }
        }
        Self(routes)
    }

    /// Declares an additional route that is not in the OpenAPI document.
    #[must_use]
    pub fn with_route(mut self, method: &str, path: &str, parameters: &[&str], body: AcceptedRequestBody) -> Self {
        let parameters = parameters.iter().map(|name| (*name).to_owned()).collect();
        self.0.push(DeclaredRoute {
            method: method.to_owned(),
            path: path.to_owned(),
            query_parameter_names: parameters,
            repeatable_parameters: vec![],
            body,
        });
        self
    }

    async fn validate(&self, request: Request) -> Result<Request, Problem> {
        let (parts, body) = request.into_parts();
        let route = self.find_route(&parts.method, parts.uri.path());
        let (parameters, repeatable_parameters) =
            route.map_or((&[][..], &[][..]), |route| (&route.query_parameter_names, &route.repeatable_parameters));
        check_url_encoded_pairs(
            "parameter",
            parts.uri.query().unwrap_or_default().as_bytes(),
            parameters,
            repeatable_parameters,
        )?;
        check_headers(&parts.headers)?;
        let body = match route.map_or(AcceptedRequestBody::None, |route| route.body) {
            AcceptedRequestBody::CheckedByHandler => body,
            AcceptedRequestBody::None if body.is_end_stream() => body,
            AcceptedRequestBody::None => {
                match read_body(body, PLACEHOLDER_BODY_BYTES_MAX).await.as_deref().map(<[u8]>::trim_ascii) {
                    Some(b"" | b"{}" | b"null") => Body::empty(),
                    Some(_) | None => {
                        return Err(Problem::bad_request(
                            "body",
                            "this route accepts no body: put parameters in the query string",
                        ));
                    }
                }
            }
            AcceptedRequestBody::Form(fields) => {
                let form = read_body(body, FORM_BYTES_MAX).await;
                let form = form.ok_or_else(|| Problem::bad_request("form", "exceeds 1 MiB or is incomplete"))?;
                check_url_encoded_pairs("field", &form, fields, &[])?;
                form.into()
            }
        };
        Ok(Request::from_parts(parts, body))
    }

    /// Finds the declaration for a request. Like the router, prefers a literal path segment to a variable segment.
    fn find_route(&self, method: &Method, path: &str) -> Option<&DeclaredRoute> {
        let method = if method == Method::HEAD { "GET" } else { method.as_str() };
        let is_match = |route: &&DeclaredRoute| {
            let mut actual = path.split('/');
            let matches_next =
                |expected: &str| actual.next().is_some_and(|actual| expected.starts_with('{') || actual == expected);
            route.method == method && route.path.split('/').all(matches_next) && actual.next().is_none()
        };
        self.0.iter().filter(is_match).min_by_key(|route| route.path.matches('{').count())
    }
}

async fn read_body(body: Body, bytes_max: usize) -> Option<Bytes> {
    timeout(BODY_TIMEOUT, to_bytes(body, bytes_max)).await.ok()?.ok()
}

/// Checks a URL-encoded query or form for unknown names, duplicates and invalid UTF-8.
fn check_url_encoded_pairs(
    kind: &str,
    encoded: &[u8],
    known: &[impl AsRef<str>],
    repeatable_parameters: &[String],
) -> Result<(), Problem> {
    let mut seen_names = std::collections::BTreeSet::new();
    for pair in encoded.split(|byte| *byte == b'&') {
        let Some((name, _)) = form_urlencoded::parse(pair).next() else { continue };
        let matches_name = |known: &str| known.strip_suffix('*').map_or(known == name, |start| name.starts_with(start));
        if !known.iter().map(AsRef::as_ref).any(matches_name) {
            return Err(unknown_name_problem(kind, &name, known));
        }
        // Refuse invalid UTF-8, which would otherwise be decoded with replacement characters.
        if percent_encoding::percent_decode(pair).decode_utf8().is_err() {
            return Err(Problem::bad_request(truncate_name(&name), "is not UTF-8: for example, encode ü as %C3%BC"));
        }
        if !repeatable_parameters.iter().any(|list| *list == name) && !seen_names.insert(name.clone()) {
            return Err(Problem::bad_request(truncate_name(&name), "is given more than once: remove the duplicates"));
        }
    }
    Ok(())
}

/// Refuses compressed bodies and dry-run headers. Other headers are ignored, because proxies add their own.
fn check_headers(headers: &HeaderMap) -> Result<(), Problem> {
    let is_plain = |value: &header::HeaderValue| {
        // Also accept UTF-8, because some clients put their charset in `Content-Encoding`.
        [&b""[..], b"identity", b"utf-8", b"utf8"].iter().any(|plain| value.as_bytes().eq_ignore_ascii_case(plain))
    };
    if !headers.get_all(header::CONTENT_ENCODING).iter().all(is_plain) {
        return Err(Problem::bad_request("Content-Encoding", "is not supported: send the body uncompressed"));
    }
    match ["dry-run", "dry_run", "dryrun", "x-dry-run"].into_iter().find(|name| headers.contains_key(*name)) {
        Some(name) => Err(Problem::bad_request(
            name,
            "is not a supported header: use ?dry_run=true on routes that support dry runs",
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test]
    async fn a_route_accepts_only_its_declared_inputs() {
        let routes = DeclaredRoutes::default()
            .with_route("GET", "/a/{id}", &["limit", "party"], AcceptedRequestBody::None)
            .with_route("GET", "/a/watch", &["from"], AcceptedRequestBody::None)
            .with_route("POST", "/a/{id}", &[], AcceptedRequestBody::Form(&["name", "signature-*"]));
        for (method, uri, body, refusal) in [
            ("GET", "/a/1?limit=1&&party=M%C3%BCller&", "", ""),
            ("HEAD", "/a/1?%6Cimit=1", " {}\n", ""),
            ("GET", "/a/watch?from=1", "", ""),
            ("POST", "/a/1", "name=a&signature-0=b&signature-1=c", ""),
            ("GET", "/a/watch?limit=1", "", "limit: unknown parameter: supported: `from`"),
            ("GET", "/a/1?limti=1", "", "limti: unknown parameter: did you mean `limit`?"),
            ("GET", "/a/1?=1", "", ": unknown parameter"),
            ("GET", "/a/1?limit=1&limit=1", "", "limit: is given more than once"),
            ("GET", "/a/1?party=M%FCller", "", "party: is not UTF-8"),
            ("GET", "/a/1", "{\"limit\":1}", "body: this route accepts no body"),
            ("POST", "/a/1?name=a", "", "name: unknown parameter: supported: none"),
            ("POST", "/a/1", "name=a&name=b", "name: is given more than once"),
            ("POST", "/a/1", "Name=a", "Name: unknown field: did you mean `name`?"),
            ("GET", "/a/1/new?limit=1", "", "limit: unknown parameter"),
        ] {
            let request = Request::builder().method(method).uri(uri).body(Body::from(body)).unwrap();
            let message = routes.validate(request).await.err().map(|problem| problem.message).unwrap_or_default();
            assert!(
                message.starts_with(refusal) && message.is_empty() == refusal.is_empty(),
                "{method} {uri}: {message}"
            );
        }
    }
}

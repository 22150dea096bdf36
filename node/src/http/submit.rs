//! The HTTP handler for submitting transactions.
//!
//! The response to a single submission (a transaction, or an atomic group in order) contains its outcomes, or a problem
//! if it had no effect. A request with several submissions gets one result for each.
//!
//! Reusing an `Idempotency-Key` with a different payload is refused. Responses are not cached: each transaction id has
//! one outcome, so a repeated request finds the same outcome, and its response is only marked as a repeat.

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::Bytes;
use json::outcomes::{OutcomeView, SubmitResponseView};
use ledger::{RecordedOutcome, Rejection};
use proto::convert::{Answer, Decision, SubmissionResult};
use proto::{Problem, ProblemKind, wire};
use rest::{
    HttpFailure, IDEMPOTENCY_KEY_HEADER, ProblemDetails, TransientResponseMarker, null_as_default, parse_json_body,
};
use seams::traces::{Arrival, Call};
use serde::Deserialize;
use service::connections::Caller;
use tls::Peer;
use utoipa::ToSchema;

use super::body::receive_and_parse;
use super::{JsonResult, json_response};
use crate::api::{Api, RateLimitKey};

/// The maximum number of submissions in a request, which bounds the size of the response. The request size limit is
/// reached first unless the request contains empty submissions.
const SUBMISSIONS_PER_REQUEST_MAX: usize = 50_000;

/// The body of a submit request: either one submission in `transactions`, or several in `submissions`.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Submissions)]
#[serde(deny_unknown_fields)]
struct SubmitBody {
    /// One submission: the canonical bytes of its transactions, in hexadecimal or base64.
    #[serde(default, deserialize_with = "null_as_default")]
    #[schema(nullable)]
    transactions: Vec<String>,
    /// Several submissions, instead of `transactions`.
    #[serde(default, deserialize_with = "null_as_default")]
    #[schema(nullable)]
    submissions: Vec<SubmissionBody>,
    /// The timeout in milliseconds; 0 for the default.
    #[serde(default, deserialize_with = "null_as_default")]
    #[schema(nullable)]
    timeout_ms: u32,
}

/// A transaction, or an atomic group in order.
#[derive(Debug, Deserialize, ToSchema)]
#[schema(as = Submission)]
#[serde(deny_unknown_fields)]
struct SubmissionBody {
    #[serde(default, deserialize_with = "null_as_default")]
    #[schema(nullable)]
    tag: u64,
    transactions: Vec<String>,
}

/// Submit signed transactions and wait for their outcomes
///
/// Resubmitting the same bytes is always safe. If the request has a single submission and it is rejected, the response
/// is an error (problem details).
#[utoipa::path(post, path = "/v1/submissions", tag = "ledger", request_body = SubmitBody,
    params(("Idempotency-Key" = Option<String>, Header, nullable = false)),
    responses((status = 200, description = "The outcomes", body = SubmitResponseView)))]
pub(super) async fn submit(
    State(api): State<Api>,
    caller: Option<Extension<Caller>>,
    headers: HeaderMap,
    body: Body,
) -> Response {
    let caller = caller.map(|Extension(caller)| caller);
    let is_tls = caller.as_ref().is_some_and(|caller| caller.tls_identity.peer() != Peer::WithoutTls);
    let scheme = if is_tls { "https" } else { "http" };
    let arrival = Arrival::with_headers(&headers, Call::Http { method: "POST", route: "/v1/submissions", scheme });
    let client = caller.as_ref().map(RateLimitKey::from_caller);
    let mut response = handle_request(&api, client.as_ref(), &headers, body, &arrival).await.into_response();
    if let Some(key) = headers.get(IDEMPOTENCY_KEY_HEADER) {
        response.headers_mut().insert(IDEMPOTENCY_KEY_HEADER, key.clone());
    }
    response
}

async fn handle_request(
    api: &Api,
    client: Option<&RateLimitKey>,
    headers: &HeaderMap,
    body: Body,
    arrival: &Arrival,
) -> Result<Response, HttpFailure> {
    let parse = {
        let api = api.clone();
        let client = format!("{client:?}");
        let headers = headers.clone();
        move |body: Bytes| {
            let request: SubmitBody = parse_json_body(&body)?;
            if request.submissions.len() > SUBMISSIONS_PER_REQUEST_MAX {
                let message = format!(
                    "a request may contain at most {SUBMISSIONS_PER_REQUEST_MAX} submissions: send several requests"
                );
                return Err(Problem::new(ProblemKind::MessageTooLarge, message));
            }
            let key_use = api.idempotency_keys().bind_key_to_payload(&client, &headers, &[&body])?;
            Ok((key_use, request.submissions.is_empty(), decode_request(&request)))
        }
    };
    let (key_use, is_single, request) = receive_and_parse(api, client, body, parse).await?;
    let submit = async { submit_and_respond(api, client, request?, is_single, arrival).await };
    let mut response = submit.await.into_response();
    if let Some(key_use) = key_use {
        api.idempotency_keys().mark_if_replayed(&key_use, &mut response);
    }
    Ok(response)
}

fn decode_request(request: &SubmitBody) -> Result<wire::SubmitRequest, Problem> {
    let submissions = match (request.transactions.is_empty(), request.submissions.is_empty()) {
        (false, true) => vec![decode_submission("transactions", 0, &request.transactions)?],
        (true, false) => {
            let decode = |(position, item): (usize, &SubmissionBody)| {
                decode_submission(&format!("submissions[{position}].transactions"), item.tag, &item.transactions)
            };
            request.submissions.iter().enumerate().map(decode).collect::<Result<_, _>>()?
        }
        (true, true) | (false, false) => {
            return Err(Problem::bad_request(
                "body",
                "must contain exactly one of \"transactions\" and \"submissions\"",
            ));
        }
    };
    Ok(wire::SubmitRequest { submissions, timeout_ms: request.timeout_ms })
}

/// `is_single` tells whether the body had the form for a single submission.
async fn submit_and_respond(
    api: &Api,
    client: Option<&RateLimitKey>,
    request: wire::SubmitRequest,
    is_single: bool,
    arrival: &Arrival,
) -> Result<Response, HttpFailure> {
    let results = api.submit(client, request, arrival).await?;
    if is_single {
        let result = results.into_iter().next().expect("as many results as submissions");
        return Ok(single_submission_response(result)?.into_response());
    }
    let view =
        json_response(SubmitResponseView { outcomes: Vec::new(), results: results.iter().map(Into::into).collect() })?;
    Ok((results.iter().any(is_transient).then_some(Extension(TransientResponseMarker)), view).into_response())
}

/// Whether a retry may have a different result.
fn is_transient(result: &SubmissionResult) -> bool {
    match &result.answers {
        Ok(responses) => responses.iter().any(|response| matches!(response.decision, Decision::Unknown(_))),
        Err(problem) => ProblemDetails::from(problem).is_transient(),
    }
}

fn decode_submission(field: &str, tag: u64, transactions: &[String]) -> Result<wire::Submission, Problem> {
    let decode = |(position, text): (usize, &String)| {
        decode_hex_or_base64(text)
            .ok_or_else(|| Problem::bad_request(format!("{field}[{position}]"), "is neither hexadecimal nor base64"))
    };
    let transactions = transactions.iter().enumerate().map(decode).collect::<Result<_, _>>()?;
    Ok(wire::Submission { tag, transactions })
}

/// Decodes hexadecimal or base64. Hexadecimal is tried first, because the base64 text of a transaction always contains
/// characters that are not hexadecimal digits.
fn decode_hex_or_base64(text: &str) -> Option<Bytes> {
    hex::decode(text).ok().or_else(|| BASE64.decode(text).ok()).map(Bytes::from)
}

/// The response to a request with a single submission.
fn single_submission_response(result: SubmissionResult) -> JsonResult {
    let responses = result.answers?;
    let outcomes: Vec<OutcomeView> = responses.iter().map(Into::into).collect();
    let unknown_outcome_problem = responses.iter().find_map(|response| match &response.decision {
        Decision::Unknown(problem) => Some(problem.clone()),
        Decision::Sequenced { .. } | Decision::Rejected(_) => None,
    });
    if let Some(problem) = unknown_outcome_problem {
        // Report the outcome as unknown, because an HTTP status such as 403 would imply that the transaction can no
        // longer commit.
        return Err(problem.with_unknown_outcome().into());
    }
    match responses.iter().find_map(direct_rejection_reason).or_else(|| responses.iter().find_map(rejection_reason)) {
        Some(reason) => {
            Err(HttpFailure::from(ProblemDetails { outcomes: Some(json::to_value(outcomes)), ..reason.into() }))
        }
        None => json_response(SubmitResponseView { outcomes, results: Vec::new() }),
    }
}

fn rejection_reason(response: &Answer) -> Option<&Rejection> {
    match &response.decision {
        Decision::Rejected(reason) => Some(reason),
        Decision::Sequenced { record, .. } => match &record.outcome {
            RecordedOutcome::Rejected(reason) => Some(reason),
            RecordedOutcome::Committed { .. } => None,
        },
        Decision::Unknown(_) => None,
    }
}

/// Returns the reason why a transaction was rejected, unless it was rejected only because of another member of its
/// atomic group.
fn direct_rejection_reason(response: &Answer) -> Option<&Rejection> {
    rejection_reason(response).filter(|reason| !matches!(reason, Rejection::GroupMemberRejected { .. }))
}

//! The handler for `POST /v1/settlements`, which accepts one instruction, an array of instructions, or a stream of JSON
//! lines.

use std::convert::Infallible;
use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::{Request, State};
use axum::http::header;
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use desk_engine::{
    DryRun, DryRunView, EngineError, Instruction, PendingDryRunCheck, PendingInstruction, SettlementView,
};
use futures::future::ready;
use futures::{Stream, StreamExt, TryStreamExt, stream};
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, ProblemDetails, QueryParameters, TransientResponseMarker, parse_json_body, split_json_array};
use serde::{Deserialize, Serialize};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::{ReceiverStream, UnboundedReceiverStream};
use tokio_util::codec::{AnyDelimiterCodec, AnyDelimiterCodecError, FramedRead};
use tokio_util::io::StreamReader;
use utoipa::{IntoParams, ToSchema};

use super::DeskState;
use super::dry_run::{is_dry_run, misplaced_dry_run_error};
use super::guard::{MaySettle, read_body};
use crate::desk::Desk;
use crate::principal::Principal;
use crate::problems::http_failure;

const JSON_LINES_MEDIA_TYPE: &str = "application/x-ndjson";
/// The maximum number of in-flight instructions per request. This is enough for every contention strategy to fill its
/// transactions.
const IN_FLIGHT_INSTRUCTIONS_MAX: usize = 4_096;
/// The maximum number of instructions in an array. Their results are buffered until all have finished.
const ARRAY_ITEMS_MAX: usize = 100_000;
/// The maximum length of one line in a JSON Lines request, in bytes.
const LINE_BYTES_MAX: usize = 64 * 1024;
/// The maximum size of the results buffered for a client, in bytes. Many HTTP clients read nothing until they have sent
/// the whole request.
const BUFFERED_RESULT_BYTES_MAX: usize = 128 * 1024 * 1024;
/// The maximum number of results written in one response chunk.
const RESULTS_PER_HTTP_CHUNK: usize = 256;

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct SettleQuery {
    /// Validate the request and report what would happen, without changing anything.
    #[param(value_type = Option<bool>)]
    pub(super) dry_run: Option<String>,
}

/// A request body that contains either one instruction or an array of instructions.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = Instructions)]
#[expect(dead_code, reason = "it describes the body, whose items are read one by one so that each fails by itself")]
pub(super) enum InstructionsBody {
    One(Box<Instruction>),
    Many(Vec<Instruction>),
}

/// The settlement for a single instruction, or its preview in a dry run. For an array, one result per instruction.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = Results)]
pub(super) enum InstructionsResponse {
    One(Box<SettlementView>),
    DryRun(Box<DryRunView>),
    #[expect(dead_code, reason = "it describes the response, whose results are written one by one")]
    Many(Vec<InstructionResult>),
}

/// The result of one instruction in a bulk request. Contains the `settlement`, an error (`problem`) or, in a dry run, a
/// preview (`would`).
#[derive(Debug, Serialize, ToSchema)]
pub(super) struct InstructionResult {
    /// The instruction's zero-based index in the request. Empty lines are counted.
    index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    /// Whether this result comes from a dry run. Present only if true.
    #[serde(skip_serializing_if = "Option::is_none")]
    dry_run: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    would: Option<DryRunView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    settlement: Option<SettlementView>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Box<ProblemDetails>>,
}

/// Pay, issue, redeem, transfer, hold, capture, swap, propose, accept, reject or withdraw
///
/// Responds when the outcome is final. Resubmitting an instruction to any desk returns the same settlement.
///
/// To submit several instructions, send an array, or one instruction per line with `Content-Type:
/// application/x-ndjson`. They run concurrently, except that instructions for the same reference or proposal run in
/// order. The response has one result per instruction, in the order and format of the request.
#[utoipa::path(post, path = "/v1/settlements", tag = "settlements", params(SettleQuery), request_body = InstructionsBody,
    responses((status = 200, description = "The final outcome", body = InstructionsResponse)))]
pub(super) async fn settle(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    QueryParameters(query): QueryParameters<SettleQuery>,
    request: Request,
) -> Result<Response, HttpFailure> {
    let mut mode = match is_dry_run(query.dry_run.as_deref())? {
        true => ExecutionMode::DryRun(desk.engine.dry_run_service().begin(principal)),
        false => ExecutionMode::Settle(desk, principal),
    };
    let media = request.headers().get(header::CONTENT_TYPE).and_then(|value| value.to_str().ok()?.split(';').next());
    let lines = [JSON_LINES_MEDIA_TYPE, "application/ndjson", "application/jsonl", "application/x-jsonlines"];
    if media.is_some_and(|media| lines.iter().any(|name| media.trim().eq_ignore_ascii_case(name))) {
        return Ok(settle_lines(mode, request.into_body()).await);
    }
    let body = read_body(request.into_body()).await?;
    if is_array(&body) {
        return settle_array(mode, &body).await;
    }
    let instruction = parse_json_body(&body)
        .map_err(|problem| misplaced_dry_run_error(&body).unwrap_or_else(|| suggest_json_lines(problem)))?;
    let response = match mode.begin(0, instruction).await.map_err(http_failure)? {
        StartedInstruction::Settling(it) => it.result().await.map(|view| InstructionsResponse::One(Box::new(view))),
        StartedInstruction::DryRun(it) => it.result().await.map(|view| InstructionsResponse::DryRun(Box::new(view))),
    };
    Ok(Json(response.map_err(http_failure)?).into_response())
}

/// Whether a request settles its instructions or only checks them in a dry run.
enum ExecutionMode {
    Settle(Arc<Desk>, Arc<Principal>),
    DryRun(DryRun),
}

enum StartedInstruction {
    Settling(PendingInstruction),
    DryRun(PendingDryRunCheck),
}

impl ExecutionMode {
    async fn begin(&mut self, index: usize, instruction: Instruction) -> Result<StartedInstruction, EngineError> {
        Ok(match self {
            Self::Settle(desk, principal) => {
                StartedInstruction::Settling(desk.engine.settler().begin(principal.clone(), index, instruction).await?)
            }
            Self::DryRun(dry_run) => StartedInstruction::DryRun(dry_run.check(index, instruction).await),
        })
    }
}

pub(super) fn is_array(body: &[u8]) -> bool {
    body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(body).trim_ascii_start().starts_with(b"[")
}

fn suggest_json_lines(problem: Problem) -> Problem {
    if !problem.message.contains("trailing characters") {
        return problem;
    }
    Problem::bad_request(
        "body",
        format!("has more than one JSON value: send an array, or set Content-Type: {JSON_LINES_MEDIA_TYPE}"),
    )
}

async fn settle_array(mode: ExecutionMode, body: &Bytes) -> Result<Response, HttpFailure> {
    let Some(items) = split_json_array(body, ARRAY_ITEMS_MAX)? else {
        let message = format!(
            "an array may contain at most {ARRAY_ITEMS_MAX} instructions: send JSON lines ({JSON_LINES_MEDIA_TYPE})"
        );
        return Err(Problem::new(ProblemKind::MessageTooLarge, message).into());
    };
    // Refuse the whole array if any item has a `dry_run` field, because the caller may have intended a dry run for the
    // other items too.
    if let Some(problem) = items.iter().find_map(|item| misplaced_dry_run_error(item)) {
        return Err(problem.into());
    }
    let instructions = items.into_iter().map(|item| parse_json_body(&item)).enumerate();
    let mut results = std::pin::pin!(result_stream(mode, stream::iter(instructions)));
    // Buffer the results as JSON text, which takes less memory.
    let (mut text, mut is_transient) = (b"[".to_vec(), false);
    while let Some(result) = results.next().await {
        is_transient |= result.problem.as_ref().is_some_and(|problem| problem.is_transient());
        if text.len() > 1 {
            text.push(b',');
        }
        serde_json::to_writer(&mut text, &result).expect("a result has only strings as keys");
    }
    text.push(b']');
    let media = [(header::CONTENT_TYPE, "application/json")];
    Ok((is_transient.then_some(axum::Extension(TransientResponseMarker)), media, text).into_response())
}

async fn settle_lines(mode: ExecutionMode, body: Body) -> Response {
    let reader = StreamReader::new(body.into_data_stream().map_err(std::io::Error::other));
    let mut lines =
        FramedRead::new(reader, AnyDelimiterCodec::new_with_max_length(vec![b'\n'], Vec::new(), LINE_BYTES_MAX));
    // Read the first line before starting the response, because a client that sent `Expect: 100-continue` waits until
    // the server reads the body.
    let first_line = lines.next().await;
    let mut is_stopped = false;
    let instructions = stream::iter(first_line).chain(lines).enumerate().filter_map(move |(index, line)| {
        ready(match line {
            Ok(line) if line.trim_ascii().is_empty() => None,
            Ok(_) if is_stopped => Some((
                index,
                Err(Problem::bad_request(
                    "dry_run",
                    "appears in an earlier line, so the remaining lines are not executed",
                )),
            )),
            Ok(line) => {
                let explain_parse_error =
                    |problem| misplaced_dry_run_error(&line).inspect(|_| is_stopped = true).unwrap_or(problem);
                Some((index, parse_json_body(&line).map_err(explain_parse_error)))
            }
            Err(AnyDelimiterCodecError::MaxChunkLengthExceeded) => Some((
                index,
                Err(Problem::new(
                    ProblemKind::MessageTooLarge,
                    "this line exceeds 64 KiB, so the remaining lines are not read",
                )),
            )),
            Err(AnyDelimiterCodecError::Io(fault)) => {
                Some((index, Err(Problem::bad_request("body", fault.to_string()))))
            }
        })
    });
    // The channel can be unbounded, because each message holds one semaphore permit per byte, which limits the buffered
    // data.
    let (sender, unread) = mpsc::unbounded_channel();
    let permits = Arc::new(Semaphore::new(BUFFERED_RESULT_BYTES_MAX));
    drop(seams::tasks::spawn(async move {
        let mut results = std::pin::pin!(result_stream(mode, instructions).ready_chunks(RESULTS_PER_HTTP_CHUNK));
        while let Some(results) = results.next().await {
            let text = to_json_lines(&results);
            let bytes = u32::try_from(text.len().min(BUFFERED_RESULT_BYTES_MAX)).unwrap_or_default();
            if sender.send((text, Arc::clone(&permits).acquire_many_owned(bytes).await)).is_err() {
                return;
            }
        }
    }));
    let lines = UnboundedReceiverStream::new(unread).map(|(text, _permits)| Ok::<_, Infallible>(text));
    ([(header::CONTENT_TYPE, JSON_LINES_MEDIA_TYPE)], Body::from_stream(lines)).into_response()
}

fn to_json_lines(results: &[InstructionResult]) -> Bytes {
    let mut text = Vec::new();
    for result in results {
        serde_json::to_writer(&mut text, result).expect("a result has only strings as keys");
        text.push(b'\n');
    }
    text.into()
}

/// Starts instructions concurrently and yields their results in request order.
fn result_stream(
    mut mode: ExecutionMode,
    instructions: impl Stream<Item = (usize, Result<Instruction, Problem>)> + Send + 'static,
) -> impl Stream<Item = InstructionResult> {
    let dry_run = matches!(mode, ExecutionMode::DryRun(_)).then_some(true);
    let (sender, in_flight) = mpsc::channel(IN_FLIGHT_INSTRUCTIONS_MAX);
    drop(seams::tasks::spawn(async move {
        let mut instructions = std::pin::pin!(instructions);
        // Stop when the request body ends or the client disconnects.
        while let (Ok(slot), Some((index, instruction))) = (sender.reserve().await, instructions.next().await) {
            let reference = instruction.as_ref().ok().and_then(|instruction| instruction.reference.clone());
            let pending = async { mode.begin(index, instruction?).await }.await;
            slot.send((index, reference, pending));
        }
    }));
    ReceiverStream::new(in_flight).then(move |(index, reference, pending)| async move {
        let mut result = InstructionResult { index, reference, dry_run, would: None, settlement: None, problem: None };
        let outcome = match pending {
            Ok(StartedInstruction::Settling(it)) => it.result().await.map(|view| result.settlement = Some(view)),
            Ok(StartedInstruction::DryRun(it)) => it.result().await.map(|view| result.would = Some(view)),
            Err(error) => Err(error),
        };
        InstructionResult { problem: outcome.err().map(|error| http_failure(error).0), ..result }
    })
}

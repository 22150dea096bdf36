//! Handlers for queued instructions, their daily totals and their settings.

use std::sync::Arc;

use axum::Json;
use axum::extract::{Request, State};
use desk_engine::{
    Amendment, Caller, DaySettings, DaySums, EngineError, InstructionSelector, QueuedChange, QueuedInstructionSearch,
    QueuedPage, QueuedPreview, QueuedRequest, QueuedView,
};
use proto::{Problem, ProblemKind};
use rest::{
    HttpFailure, PathParameter, ProblemDetails, QueryParameters, TransientResponseMarker, parse_json_body,
    split_json_array,
};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::dry_run::{is_dry_run, misplaced_dry_run_error};
use super::guard::{JsonBody, MayAdminister, MaySee, MaySettle, read_body};
use super::instructions::{SettleQuery, is_array};
use super::{DeskState, JsonResult};
use crate::desk::Desk;
use crate::principal::Principal;
use crate::problems::http_failure;

/// The maximum number of instructions in an array. Their results are buffered until all have finished.
const ARRAY_ITEMS_MAX: usize = 10_000;

/// One or more instructions to queue.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
#[expect(dead_code, reason = "it describes the body, whose items are read one by one so that each fails by itself")]
#[schema(as = InstructionsToKeep)]
pub(super) enum InstructionsToQueue {
    One(Box<QueuedRequest>),
    Many(Vec<QueuedRequest>),
}

/// The instruction's current state, or its preview in a dry run. For an array, one result per instruction.
#[derive(Debug, Serialize, ToSchema)]
#[serde(untagged)]
#[schema(as = KeptAnswer)]
pub(super) enum QueuedResponse {
    One(Box<QueuedView>),
    DryRun(QueuedPreview),
    Many(Vec<QueuedResult>),
}

/// The result of one instruction in a bulk request. Contains the queued `instruction`, an error (`problem`) or, in a
/// dry run, a preview (`would`).
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = KeptResult)]
pub(super) struct QueuedResult {
    /// The instruction's zero-based index in the request.
    index: usize,
    #[serde(skip_serializing_if = "Option::is_none")]
    instruction: Option<Box<QueuedView>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    would: Option<QueuedPreview>,
    #[serde(skip_serializing_if = "Option::is_none")]
    problem: Option<Box<ProblemDetails>>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct ReferenceOwnerQuery {
    /// The party that owns the reference. Required only if several parties use the same reference.
    party: Option<String>,
}

#[derive(Debug, Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct InstructionChangeQuery {
    /// The party that owns the reference. Required only if several parties use the same reference.
    party: Option<String>,
    /// The instruction version that the caller expects. The change is refused if the instruction has been amended since
    /// that version.
    version: Option<u32>,
    /// Validate the request and report what would happen, without changing anything.
    #[param(value_type = Option<bool>)]
    dry_run: Option<String>,
}

/// The number of instructions that were released from hold.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = Released)]
pub(super) struct ReleasedCount {
    released: usize,
}

/// Queue an instruction
///
/// The instruction settles automatically once it is approved, due, matched and funded. The desk responds when the
/// instruction is durable and has either settled or is known to be waiting. Resubmitting an instruction returns its
/// current state. The items of an array are queued in order.
#[utoipa::path(post, path = "/v1/instructions", operation_id = "keep_instruction", tag = "instructions", params(SettleQuery), request_body = InstructionsToQueue,
    responses((status = 200, description = "The queued instruction", body = QueuedResponse)))]
pub(super) async fn queue_instruction(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    QueryParameters(query): QueryParameters<SettleQuery>,
    request: Request,
) -> Result<(Option<axum::Extension<TransientResponseMarker>>, Json<QueuedResponse>), HttpFailure> {
    let (dry_run, body) = (is_dry_run(query.dry_run.as_deref())?, read_body(request.into_body()).await?);
    if !is_array(&body) {
        let request = parse_json_body(&body).map_err(|problem| misplaced_dry_run_error(&body).unwrap_or(problem))?;
        let response =
            queue_all(&desk, principal, vec![request], dry_run).await.pop().expect("each instruction has a result");
        return Ok((None, Json(response.map_err(http_failure)?)));
    }
    let too_many = || {
        Problem::new(
            ProblemKind::MessageTooLarge,
            format!("an array may contain at most {ARRAY_ITEMS_MAX} instructions"),
        )
    };
    let items = split_json_array(&body, ARRAY_ITEMS_MAX)?.ok_or_else(too_many)?;
    // Refuse the whole array if any item has a `dry_run` field, because the caller may have intended a dry run for the
    // other items too.
    if let Some(problem) = items.iter().find_map(|item| misplaced_dry_run_error(item)) {
        return Err(problem.into());
    }
    let requests: Vec<Result<QueuedRequest, Problem>> = items.iter().map(|item| parse_json_body(item)).collect();
    let mut responses =
        queue_all(&desk, principal, requests.iter().flatten().cloned().collect(), dry_run).await.into_iter();
    let mut results = Vec::with_capacity(requests.len());
    for (index, item) in requests.into_iter().enumerate() {
        let mut result = QueuedResult { index, instruction: None, would: None, problem: None };
        match item.map_err(EngineError::from).and_then(|_| responses.next().expect("each instruction has a result")) {
            Ok(QueuedResponse::One(view)) => result.instruction = Some(view),
            Ok(QueuedResponse::DryRun(preview)) => result.would = Some(preview),
            Ok(QueuedResponse::Many(_)) => unreachable!("an item is one instruction"),
            Err(error) => result.problem = Some(http_failure(error).0),
        }
        results.push(result);
    }
    let is_transient =
        results.iter().filter_map(|result| result.problem.as_ref()).any(|problem| problem.is_transient());
    Ok((
        is_transient.then_some(axum::Extension(TransientResponseMarker)),
        Json(QueuedResponse::Many(results)),
    ))
}

async fn queue_all(
    desk: &Desk,
    principal: Arc<Principal>,
    requests: Vec<QueuedRequest>,
    dry_run: bool,
) -> Vec<Result<QueuedResponse, EngineError>> {
    let (service, caller): (_, Arc<dyn Caller>) = (desk.engine.instruction_service(), principal);
    if !dry_run {
        let results = service.enqueue_all(&caller, requests).await;
        return results.into_iter().map(|view| view.map(|view| QueuedResponse::One(Box::new(view)))).collect();
    }
    let mut previews = Vec::new();
    for request in &requests {
        previews.push(service.preview(&*caller, request).await.map(QueuedResponse::DryRun));
    }
    previews
}

/// Search queued instructions
#[utoipa::path(get, path = "/v1/instructions", tag = "instructions", params(QueuedInstructionSearch),
    responses((status = 200, description = "A page of instructions, newest first", body = QueuedPage)))]
pub(super) async fn list_instructions(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    QueryParameters(search): QueryParameters<QueuedInstructionSearch>,
) -> JsonResult<QueuedPage> {
    let service = desk.engine.instruction_service();
    if search.exception.is_some() && search.before.is_none() {
        service.check_for_violations().await?;
    }
    let page = service.list(&principal.token.visibility(), &search).await?;
    service.record_instructions_seen(&*principal, &page.instructions);
    Ok(Json(page))
}

/// Get a queued instruction
#[utoipa::path(get, path = "/v1/instructions/{reference}", tag = "instructions",
    params(("reference" = String, Path, example = "K-1"), ReferenceOwnerQuery),
    responses((status = 200, description = "The instruction's current state", body = QueuedView)))]
pub(super) async fn get_instruction(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    PathParameter(reference): PathParameter,
    QueryParameters(ReferenceOwnerQuery { party }): QueryParameters<ReferenceOwnerQuery>,
) -> JsonResult<QueuedView> {
    let view = desk
        .engine
        .instruction_service()
        .get(&principal.token.visibility(), &InstructionSelector { reference, party, version: None })
        .await?;
    desk.engine.instruction_service().record_instructions_seen(&*principal, std::slice::from_ref(&view));
    Ok(Json(view))
}

macro_rules! changes {
    ($($(#[doc = $text:literal])+ $name:ident $path:literal => $change:ident;)+) => {$(
        $(#[doc = $text])+
        #[utoipa::path(post, path = $path, tag = "instructions", params(("reference" = String, Path, example = "K-1"), InstructionChangeQuery),
            responses((status = 200, description = "The instruction after the change", body = QueuedResponse)))]
        pub(super) async fn $name(
            State(desk): DeskState,
            MaySettle(by): MaySettle,
            PathParameter(reference): PathParameter,
            QueryParameters(query): QueryParameters<InstructionChangeQuery>,
        ) -> JsonResult<QueuedResponse> {
            apply_change(&desk, by, reference, query, QueuedChange::$change).await
        }
    )+};
}

changes! {
    /// Put a queued instruction on hold
    ///
    /// If a settlement attempt is in flight, the desk waits for its outcome. Returns 423 InstructionEnded if the
    /// instruction has settled.
    hold_instruction "/v1/instructions/{reference}/hold" => Hold;
    /// Release a queued instruction from its hold
    ///
    /// Removes one hold: the highest-ranking hold that the token may release. Only an administrator can release an
    /// administrator's hold.
    release_instruction "/v1/instructions/{reference}/release" => Release;
    /// Approve a queued instruction
    ///
    /// The approving token must not have submitted or amended the instruction. Pass the `version` that you reviewed.
    /// Without it, an amended instruction is approved only if the token has read it since the amendment.
    approve_instruction "/v1/instructions/{reference}/approve" => Approve;
    /// Cancel a queued instruction
    ///
    /// If a settlement attempt is in flight, the desk waits for its outcome. Returns 423 InstructionEnded if the
    /// instruction has settled.
    cancel_instruction "/v1/instructions/{reference}/cancel" => Cancel;
}

/// Amend a queued instruction
///
/// The instruction must be matched and approved again, unless only its priority changes. Returns 423 InstructionEnded
/// if it has already settled.
#[utoipa::path(post, path = "/v1/instructions/{reference}/amend", tag = "instructions", request_body = Amendment,
    params(("reference" = String, Path, example = "K-1"), InstructionChangeQuery),
    responses((status = 200, description = "The instruction after the change", body = QueuedResponse)))]
pub(super) async fn amend_instruction(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
    PathParameter(reference): PathParameter,
    QueryParameters(query): QueryParameters<InstructionChangeQuery>,
    JsonBody(amendment): JsonBody<Amendment>,
) -> JsonResult<QueuedResponse> {
    apply_change(&desk, principal, reference, query, QueuedChange::Amend(Box::new(amendment))).await
}

async fn apply_change(
    desk: &Desk,
    caller: Arc<dyn Caller>,
    reference: String,
    InstructionChangeQuery { party, version, dry_run }: InstructionChangeQuery,
    change: QueuedChange,
) -> JsonResult<QueuedResponse> {
    let (service, name) = (desk.engine.instruction_service(), InstructionSelector { reference, party, version });
    let response = match is_dry_run(dry_run.as_deref())? {
        true => service.preview_change(&*caller, &name, &change).await.map(QueuedResponse::DryRun),
        false => {
            service.change_instruction(&caller, name, change).await.map(|view| QueuedResponse::One(Box::new(view)))
        }
    };
    Ok(Json(response.map_err(http_failure)?))
}

/// Get today's totals of queued instructions
#[utoipa::path(get, path = "/v1/day", operation_id = "get_day", tag = "instructions",
    responses((status = 200, description = "Totals of the instructions that are open or ended today", body = DaySums)))]
pub(super) async fn get_day_totals(State(desk): DeskState, MaySee(principal): MaySee) -> JsonResult<DaySums> {
    Ok(Json(desk.engine.instruction_service().day_totals(&principal.token.visibility()).await?))
}

/// Release instructions held after a restore
///
/// A desk that starts from a backup or with a new journal puts all open instructions on hold. This call releases those
/// holds for the token's parties.
#[utoipa::path(post, path = "/v1/day/release", operation_id = "release_day", tag = "instructions",
    responses((status = 200, description = "The number of instructions released", body = ReleasedCount)))]
pub(super) async fn release_restore_holds(
    State(desk): DeskState,
    MaySettle(principal): MaySettle,
) -> JsonResult<ReleasedCount> {
    Ok(Json(ReleasedCount {
        released: desk.engine.instruction_service().release_holds_after_restore(&*principal).await?,
    }))
}

/// Get the settings of queued instructions
#[utoipa::path(get, path = "/v1/settings", tag = "instructions",
    responses((status = 200, description = "The settings that apply to the token's parties", body = DaySettings)))]
pub(super) async fn get_settings(State(desk): DeskState, MaySee(principal): MaySee) -> JsonResult<DaySettings> {
    Ok(Json(desk.engine.instruction_service().settings(&principal.token.visibility()).await?))
}

/// Change the settings of queued instructions
#[utoipa::path(post, path = "/v1/settings", tag = "instructions", request_body = DaySettings,
    responses((status = 200, description = "All settings after the change", body = DaySettings)))]
pub(super) async fn change_settings(
    State(desk): DeskState,
    MayAdminister(principal): MayAdminister,
    JsonBody(change): JsonBody<DaySettings>,
) -> JsonResult<DaySettings> {
    principal.log_change("settings", &change)?;
    Ok(Json(desk.engine.instruction_service().change_settings(&change, false).await?))
}

//! Streams ledger updates as server-sent events. Each event's id is its batch number, so a client that reconnects
//! resumes where it stopped.

use std::collections::BTreeSet;
use std::convert::Infallible;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{Event, KeepAlive, Sse};
use axum::response::{AppendHeaders, IntoResponse, Response};
use futures::StreamExt;
use json::outputs::UpdateView;
use ledger::Party;
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, QueryParameters, parse_field};
use serde::Deserialize;
use tokio_stream::wrappers::ReceiverStream;
use utoipa::IntoParams;

use crate::api::updates::{FilteredUpdate, UpdateContent, UpdateFilter};
use crate::api::{Api, ReaderIdentity};

/// The header with which browsers resume a stream.
const LAST_EVENT_ID_HEADER: &str = "last-event-id";
/// The response header that identifies the cluster incarnation to which the event ids belong.
const INCARNATION_HEADER: &str = "seriatim-incarnation";

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct UpdatesQuery {
    /// The number of the first batch to send, or 0 to start at the next new batch.
    #[serde(default)]
    from: u64,
    /// The parties to include, separated by commas; empty means all that the caller may see.
    #[serde(default)]
    party: String,
    /// Whether to include the outcome records.
    #[serde(default)]
    records: bool,
    /// Whether to send the newest head as a progress report when the party filter skips batches.
    #[serde(default)]
    progress: bool,
    /// The value of the `Seriatim-Incarnation` header of the stream to resume. The request is refused if the ledger has
    /// since been restored from a backup.
    incarnation: Option<String>,
}

/// Stream batches as server-sent events
///
/// An event's id is its batch number. With `Last-Event-ID`, the stream resumes after that batch.
#[utoipa::path(get, path = "/v1/updates", tag = "streams", params(UpdatesQuery, ("Last-Event-ID" = Option<u64>, Header, nullable = false)),
    responses((status = 200, description = "A stream of `update` events", content_type = "text/event-stream", body = UpdateView)))]
pub(super) async fn updates(
    State(api): State<Api>,
    reader: ReaderIdentity,
    headers: HeaderMap,
    QueryParameters(query): QueryParameters<UpdatesQuery>,
) -> Result<Response, HttpFailure> {
    let parties = query.party.split(',').filter(|party| !party.is_empty());
    let parties = parties.map(|party| parse_field("party", party)).collect::<Result<BTreeSet<Party>, _>>()?;
    let resume_from =
        match headers.get(LAST_EVENT_ID_HEADER).map(|id| id.to_str().ok().and_then(|id| id.parse::<u64>().ok())) {
            None => None,
            Some(Some(last)) => Some(last.saturating_add(1)),
            Some(None) => return Err(Problem::bad_request(LAST_EVENT_ID_HEADER, "is not a batch number").into()),
        };
    let incarnation = api.incarnation().map(|current| hex::encode(current.as_bytes()));
    query.incarnation.iter().try_for_each(|expected| check_incarnation(incarnation.as_deref(), expected))?;
    let watch = UpdateFilter {
        from_batch: resume_from.unwrap_or(query.from),
        parties,
        content: UpdateContent::Outputs,
        includes_unattributed_refunds: false,
        includes_outcome_records: query.records,
        includes_progress_reports: query.progress,
    };
    let updates = ReceiverStream::new(api.watch_updates(&reader, watch).await?);
    let events =
        Sse::new(updates.map(|update| Ok::<_, Infallible>(update_event(update)))).keep_alive(KeepAlive::default());
    Ok((AppendHeaders(incarnation.map(|current| (INCARNATION_HEADER, current))), events).into_response())
}

fn check_incarnation(current: Option<&str>, expected: &str) -> Result<(), Problem> {
    match current {
        _ if <[u8; 16] as hex::FromHex>::from_hex(expected).is_err() => {
            Err(Problem::bad_request("incarnation", "must be 32 hexadecimal digits"))
        }
        Some(current) if current.eq_ignore_ascii_case(expected) => Ok(()),
        Some(current) => Err(Problem::new(
            ProblemKind::PositionUnavailable,
            format!(
                "the ledger has incarnation {current}: it was restored from a backup, or is a different ledger. Read the \
                 holdings again, and subscribe from their head"
            ),
        )),
        // Ask the client to retry, because a node that does not know its incarnation yet may be either a lagging member
        // or part of another cluster.
        None => Err(Problem::new(ProblemKind::Starting, "this node does not know the cluster's incarnation yet")),
    }
}

fn update_event(update: Result<FilteredUpdate, Problem>) -> Event {
    match update {
        Ok(filtered) => {
            let id = filtered.update.head.batch.to_string();
            Event::default()
                .id(id)
                .event("update")
                .data(json::to_value(UpdateView::new(&filtered.update, &filtered.events)).to_string())
        }
        Err(problem) => Event::default().event("problem").data(json::problem(&problem).to_string()),
    }
}

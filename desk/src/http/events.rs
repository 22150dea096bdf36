//! The resumable event stream. Each client reads the journal at its own pace, so a slow client causes no buffering.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::HeaderMap;
use axum::response::sse::{Event, KeepAlive, Sse};
use desk_engine::{EventStreamItem, JournalCursor, JournalEventStream, ReadRequest, SettlementView};
use futures::{Stream, StreamExt, stream};
use ledger::Party;
use proto::{Problem, ProblemKind};
use rest::{HttpFailure, ProblemDetails, QueryParameters, parse_field};
use serde::Deserialize;
use tokio::time::timeout;
use utoipa::IntoParams;

use super::DeskState;
use super::guard::MaySee;
use crate::desk::Desk;
use crate::principal::Principal;

/// How often an idle stream checks whether its token was revoked or the desk has lost contact with the ledger.
const IDLE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Debug, Deserialize, IntoParams)]
#[into_params(parameter_in = Query)]
#[serde(deny_unknown_fields)]
pub(super) struct EventsQuery {
    /// The cursor (`position`) to resume after, or `start` for all events. By default, only new events are sent.
    after: Option<String>,
    /// Filter by a party that pays or receives.
    party: Option<String>,
    /// Filter by asset.
    asset: Option<String>,
    /// Filter by the reference of any party.
    reference: Option<String>,
    /// Continue past batches that are missing from the desk's journal. The stream then sends a `gap` event instead of
    /// error 308.
    #[serde(default)]
    skip_gaps: bool,
}

/// Stream settlements as server-sent events
///
/// Each event contains the settlement as of that event, and uses its cursor (`position`) as the event id. Send
/// `Last-Event-ID` to resume at any desk that holds the same keys.
///
/// Error 308 means that the cursor belongs to a different history, for example after a restore, or precedes events that
/// the desk is missing. Missing events are reported either immediately or in a `problem` event that ends the stream.
/// The stream also ends with a `problem` event if the desk cannot follow the ledger.
#[utoipa::path(get, path = "/v1/events", tag = "streams", params(EventsQuery, ("Last-Event-ID" = Option<String>, Header, nullable = false)),
    responses((status = 200, description = "A stream of `settlement` events", content_type = "text/event-stream", body = SettlementView)))]
pub(super) async fn watch_events(
    State(desk): DeskState,
    MaySee(principal): MaySee,
    headers: HeaderMap,
    QueryParameters(query): QueryParameters<EventsQuery>,
) -> Result<Sse<impl Stream<Item = Result<Event, Infallible>>>, HttpFailure> {
    let last_event_id =
        headers.get("last-event-id").map(|id| ("Last-Event-ID", String::from_utf8_lossy(id.as_bytes()).into_owned()));
    let after = last_event_id.filter(|(_, id)| !id.is_empty()).or(query.after.map(|after| ("after", after)));
    let after = after.map(|(field, position)| parse_field(field, &position)).transpose()?;
    let filter = desk.engine.settlement_lookup().parse_filter(
        &principal.token.visibility(),
        query.party,
        query.asset,
        query.reference,
    )?;
    let viewer = filter.party;
    let cursor = desk
        .engine
        .event_reader()
        .open_event_stream(ReadRequest { filter, after_cursor: after, skip_gaps: query.skip_gaps })
        .await?;
    // Send an id without data first, so that a client that disconnects before its first event can resume without
    // missing any.
    let initial_event = Event::default().id(cursor.start_cursor().to_string());
    let shutdown_signal = desk.engine.wait_until_stopped();
    let pages = stream::unfold(Some(cursor), move |cursor| {
        let (desk, principal) = (Arc::clone(&desk), Arc::clone(&principal));
        async move {
            let mut cursor = cursor?;
            Some(match next_events(&desk, &principal, &mut cursor, viewer).await {
                Ok(events) => (events, Some(cursor)),
                Err(problem) => (vec![json_event("problem", &ProblemDetails::from(&problem))], None),
            })
        }
    });
    let events = stream::iter([initial_event]).chain(pages.flat_map(stream::iter)).take_until(shutdown_signal);
    Ok(Sse::new(events.map(Ok)).keep_alive(KeepAlive::default()))
}

async fn next_events(
    desk: &Desk,
    principal: &Principal,
    cursor: &mut JournalEventStream,
    viewer: Option<Party>,
) -> Result<Vec<Event>, Problem> {
    let next = loop {
        let next = timeout(IDLE_CHECK_INTERVAL, cursor.next()).await;
        desk.tokens.check_not_revoked(&principal.token)?;
        if let Ok(next) = next {
            break next?;
        }
        if let Some(reason) = desk.lost_contact_reason() {
            return Err(Problem::new(
                ProblemKind::NoLeader,
                format!("{reason}. Resume the stream later, or at another desk"),
            ));
        }
    };
    Ok(match next {
        EventStreamItem::Gap(gap) => vec![json_event("gap", &gap)],
        EventStreamItem::Events(records) => {
            let events = records.iter().zip(desk.engine.presenter().views(&records, viewer).await?);
            events
                .map(|(record, view)| {
                    json_event("settlement", &view).id(JournalCursor::from_record(record).to_string())
                })
                .collect()
        }
    })
}

fn json_event(name: &str, data: &impl serde::Serialize) -> Event {
    Event::default().event(name).json_data(data).expect("views have only strings as keys")
}

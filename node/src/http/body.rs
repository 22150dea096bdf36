//! Receives and parses request bodies.

use axum::body::{Body, to_bytes};
use bytes::Bytes;
use proto::Problem;

use crate::api::{Api, RateLimitKey};
use crate::message_limits::{self, REQUEST_BYTES_MAX};

/// The largest body that is parsed on the server's own thread. Parsing it takes about as long as switching threads.
const INLINE_BODY_BYTES_MAX: usize = 64 * 1024;

/// Receives a body and passes it to `parse`. A large body is parsed in a job of its client, so that it delays neither
/// health probes nor other clients.
pub(super) async fn receive_and_parse<T: Send + 'static>(
    api: &Api,
    client: Option<&RateLimitKey>,
    body: Body,
    parse: impl FnOnce(Bytes) -> Result<T, Problem> + Send + 'static,
) -> Result<T, Problem> {
    let metered_body = Body::new(api.message_limits().meter_single_message(body));
    let body = to_bytes(metered_body, REQUEST_BYTES_MAX).await.map_err(|fault| message_limits::to_problem(&fault))?;
    if body.len() <= INLINE_BODY_BYTES_MAX {
        return parse(body);
    }
    let reservation = api.message_limits().reserve(body.len())?;
    let job = move || {
        let _reservation = reservation;
        parse(body)
    };
    api.run_client_job(client, job).await?
}

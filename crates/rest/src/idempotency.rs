//! Implements the `Idempotency-Key` header, following the IETF draft of that name. A key identifies one request of one
//! client.
//!
//! Keys are cached only in the memory of one process. This is sufficient because nothing settles twice even without a
//! key: a transaction has one outcome, and a reference has one settlement. For the same reason, a retry that arrives
//! while the first request is in flight is served instead of refused.

use std::collections::HashMap;
use std::time::Duration;

use axum::body::{Body, HttpBody, to_bytes};
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::time::Instant;

use crate::problem::TransientResponseMarker;

/// The name of the `Idempotency-Key` request header.
pub const IDEMPOTENCY_KEY_HEADER: HeaderName = HeaderName::from_static("idempotency-key");
/// The response header which indicates that the request repeats an already completed request.
const REPLAYED_HEADER: HeaderName = HeaderName::from_static("idempotent-replayed");
/// The minimum time for which a key is cached, unless the memory limit is reached first.
const KEY_RETENTION: Duration = Duration::from_secs(24 * 3_600);
/// The memory limit, in bytes, of each of the idempotency cache's two maps (current and previous). It fits 100,000 keys
/// without cached responses.
const CACHE_MAP_BYTES_MAX: usize = 100_000 * BYTES_PER_CACHED_KEY;
/// The estimated memory use of one cached idempotency key, in bytes.
const BYTES_PER_CACHED_KEY: usize = 256;
/// The size limit of a cached response, in bytes. If the response is larger, a repeated request is executed again.
const CACHED_RESPONSE_BYTES_MAX: u16 = 16 * 1024;

/// A server's cache of recently used idempotency keys.
#[derive(Debug)]
pub struct IdempotencyCache(Mutex<RotatingKeyCache>);

#[derive(Debug)]
struct RotatingKeyCache {
    current_keys: HashMap<blake3::Hash, CachedRequest>,
    previous_keys: HashMap<blake3::Hash, CachedRequest>,
    current_keys_bytes: usize,
    rotated_at: Instant,
}

#[derive(Debug, Clone)]
struct CachedRequest {
    payload_hash: blake3::Hash,
    was_response_sent: bool,
    response: Option<(StatusCode, HeaderMap, Bytes)>,
}

/// A request that has an idempotency key, with the cached record of the first request that used the key.
#[derive(Debug)]
pub struct IdempotentRequest {
    key: blake3::Hash,
    original_request: CachedRequest,
}

impl Default for IdempotencyCache {
    fn default() -> Self {
        let (current, previous) = Default::default();
        Self(Mutex::new(RotatingKeyCache {
            current_keys: current,
            previous_keys: previous,
            current_keys_bytes: 0,
            rotated_at: Instant::now(),
        }))
    }
}

impl IdempotencyCache {
    /// Binds the request's idempotency key, if any, to its payload. Keys are scoped to the client.
    ///
    /// # Errors
    /// If the client has sent the key with another payload.
    pub fn bind_key_to_payload(
        &self,
        client: &str,
        headers: &HeaderMap,
        payload: &[&[u8]],
    ) -> Result<Option<IdempotentRequest>, Problem> {
        let Some(key) = headers.get(IDEMPOTENCY_KEY_HEADER).map(|key| key.as_bytes()).filter(|key| !key.is_empty())
        else {
            return Ok(None);
        };
        // Strip optional quotes from the key. The IETF draft requires them, but most clients omit them.
        let key = key.strip_prefix(b"\"").and_then(|rest| rest.strip_suffix(b"\"")).unwrap_or(key);
        let (key, payload) = (hash_byte_slices(&[client.as_bytes(), key]), hash_byte_slices(payload));
        let mut keys = self.0.lock();
        let cached_request = keys.current_keys.get(&key).or_else(|| keys.previous_keys.get(&key)).cloned();
        if cached_request.as_ref().is_some_and(|first_request| first_request.payload_hash != payload) {
            let message = "this Idempotency-Key was already used with a different payload";
            return Err(Problem::new(ProblemKind::IdempotencyKeyReused, message));
        }
        let first_request = cached_request.unwrap_or_else(|| {
            keys.insert(key, CachedRequest { payload_hash: payload, was_response_sent: false, response: None })
        });
        Ok(Some(IdempotentRequest { key, original_request: first_request }))
    }

    /// Caches the response for repeats of the request, unless the response is large, streamed or
    /// [`TransientResponseMarker`].
    pub async fn cache_response(&self, request: IdempotentRequest, response: Response) -> Response {
        let is_small =
            response.body().size_hint().exact().is_some_and(|bytes| bytes <= CACHED_RESPONSE_BYTES_MAX.into());
        if !is_small || response.extensions().get::<TransientResponseMarker>().is_some() {
            return response;
        }
        let (parts, body) = response.into_parts();
        let body = to_bytes(body, CACHED_RESPONSE_BYTES_MAX.into()).await.unwrap_or_default();
        let response = Some((parts.status, parts.headers.clone(), body.clone()));
        self.0
            .lock()
            .insert(request.key, CachedRequest { response, was_response_sent: true, ..request.original_request });
        Response::from_parts(parts, Body::from(body))
    }

    /// Adds the `Idempotent-Replayed` header if an earlier request with this idempotency key has completed. Transient
    /// responses are left unchanged. Used by servers that recompute the result instead of caching responses.
    pub fn mark_if_replayed(&self, request: &IdempotentRequest, response: &mut Response) {
        if response.extensions().get::<TransientResponseMarker>().is_some() {
            return;
        }
        if request.original_request.was_response_sent {
            response.headers_mut().insert(REPLAYED_HEADER, HeaderValue::from_static("true"));
        }
        let keys = &mut *self.0.lock();
        if let Some(first_request) =
            keys.current_keys.get_mut(&request.key).or_else(|| keys.previous_keys.get_mut(&request.key))
        {
            first_request.was_response_sent = true;
        }
    }
}

impl IdempotentRequest {
    /// Returns the cached response to the first request with this key, if any, marked as replayed.
    pub fn cached_response(&self) -> Option<Response> {
        self.original_request
            .response
            .clone()
            .map(|response| ([(REPLAYED_HEADER, "true")], response.into_response()).into_response())
    }
}

impl RotatingKeyCache {
    fn insert(&mut self, key: blake3::Hash, first_request: CachedRequest) -> CachedRequest {
        if self.current_keys_bytes >= CACHE_MAP_BYTES_MAX || self.rotated_at.elapsed() >= KEY_RETENTION {
            self.previous_keys = std::mem::take(&mut self.current_keys);
            (self.current_keys_bytes, self.rotated_at) = (0, Instant::now());
        }
        self.current_keys_bytes += BYTES_PER_CACHED_KEY
            + first_request.response.as_ref().map_or(0, |(_, _, body)| BYTES_PER_CACHED_KEY + body.len());
        self.current_keys.insert(key, first_request.clone());
        first_request
    }
}

fn hash_byte_slices(parts: &[&[u8]]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new();
    for part in parts {
        hasher.update(&part.len().to_le_bytes()).update(part);
    }
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;
    use crate::HttpFailure;

    fn bind(keys: &IdempotencyCache, client: &str, key: &str, payload: &str) -> Result<IdempotentRequest, u16> {
        let headers = HeaderMap::from_iter([(IDEMPOTENCY_KEY_HEADER, key.parse().unwrap())]);
        keys.bind_key_to_payload(client, &headers, &[payload.as_bytes()])
            .map(Option::unwrap)
            .map_err(|problem| problem.kind.code())
    }

    #[tokio::test]
    async fn a_key_is_bound_to_one_payload_per_client_and_only_final_responses_are_replayed() {
        let keys = IdempotencyCache::default();
        let busy = HttpFailure::from(Problem::overloaded(Duration::from_secs(1)));
        keys.cache_response(bind(&keys, "a", "k", "one").unwrap(), busy.into_response()).await;
        let retry = bind(&keys, "a", "\"k\"", "one").unwrap();
        assert!(retry.cached_response().is_none());
        keys.cache_response(retry, HttpFailure::from_code(400, "too little").into_response()).await;
        assert_eq!(bind(&keys, "a", "k", "one").unwrap().cached_response().unwrap().status(), 409);
        assert_eq!(bind(&keys, "a", "k", "two").unwrap_err(), 327);
        assert!(bind(&keys, "b", "k", "two").unwrap().cached_response().is_none());
    }

    #[tokio::test]
    async fn the_newest_keys_are_retained_and_memory_is_bounded() {
        let keys = IdempotencyCache::default();
        for number in 0..250_000 {
            bind(&keys, "a", &number.to_string(), "one").unwrap();
        }
        assert_eq!(bind(&keys, "a", "150000", "two").unwrap_err(), 327);
        assert!(bind(&keys, "a", "0", "two").is_ok());
    }
}

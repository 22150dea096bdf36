//! An HTTP client for the desk. Like a back-office system, it retries every request that has no definite result.

use std::time::Duration;

use anyhow::{Context as _, bail};
use http_body_util::Full;
use hyper::{Method, Request, header};
use launcher::LocalDesk;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use crate::cli::http::{ServerTrust, send};

/// The maximum time for which a request is retried.
const CALL_TIMEOUT: Duration = Duration::from_secs(180);
const RETRY_PAUSE: Duration = Duration::from_millis(200);

#[derive(Debug)]
pub(super) struct DeskClient {
    address: String,
    token: String,
}

impl DeskClient {
    pub(super) fn new(desk: &LocalDesk) -> anyhow::Result<Self> {
        let token = seams::files::read_text(&desk.token_file).context("reading the desk's token")?;
        Ok(Self { address: desk.http_address.clone(), token: token.trim().to_owned() })
    }

    pub(super) fn with_token(&self, token: &str) -> Self {
        Self { address: self.address.clone(), token: token.to_owned() }
    }

    pub(super) async fn get(&self, path: &str) -> anyhow::Result<Value> {
        self.request_with_retries(Method::GET, path, String::new()).await
    }

    pub(super) async fn post(&self, path: &str, body: &Value) -> anyhow::Result<Value> {
        self.request_with_retries(Method::POST, path, body.to_string()).await
    }

    /// Posts several items in one request, and fails unless every item succeeds.
    pub(super) async fn post_all(&self, path: &str, items: Vec<Value>) -> anyhow::Result<()> {
        self.post(path, &items.into()).await.map(drop)
    }

    async fn request_with_retries(&self, method: Method, path: &str, body: String) -> anyhow::Result<Value> {
        let started_at = Instant::now();
        loop {
            let request = Request::builder().method(&method).uri(format!("/v1/{path}"));
            let request = request.header(header::AUTHORIZATION, format!("Bearer {}", self.token));
            let reason = match send(ServerTrust::Plaintext, &self.address, request.body(Full::from(body.clone()))?)
                .await
            {
                Ok((status, response)) => {
                    let response: Value = serde_json::from_slice(&response)?;
                    let mut problems = response.as_array().into_iter().flatten().filter_map(|item| item.get("problem"));
                    match problems.next().or((!status.is_success()).then_some(&response)) {
                        None => return Ok(response),
                        Some(problem) if problem["status"].as_u64() < Some(500) => bail!("{method} {path}: {problem}"),
                        Some(problem) => problem.to_string(),
                    }
                }
                Err(fault) => fault.to_string(),
            };
            anyhow::ensure!(started_at.elapsed() < CALL_TIMEOUT, "{method} {path} keeps failing: {reason}");
            sleep(RETRY_PAUSE).await;
        }
    }
}

//! An HTTP client for downloading checkpoints from a prover.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use bytes::Bytes;
use client::TlsIdentity;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt, TryFutureExt, TryStreamExt};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::{Request, StatusCode};
use prover::attester::CheckpointSource;
use serde::{Deserialize, Serialize};
use tokio::io::AsyncWriteExt;
use tokio::time::timeout;

use crate::cli::http::{self, ServerTrust};

/// How long a checkpoint download may receive no data before it fails. This leaves the other prover time to load the
/// checkpoint from disk. The download has no overall time limit.
const DOWNLOAD_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(5);

type Download = BoxStream<'static, anyhow::Result<Bytes>>;

/// The response to `GET /v1/prover`.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct PeerStatus {
    pub(super) cluster: String,
    pub(super) key: String,
    /// The last batch that the prover has replayed; `None` while it is stuck or its key is not registered.
    pub(super) replayed_batch: Option<u64>,
}

#[derive(Debug, Clone)]
pub(in crate::cli) struct PeerProver {
    pub(in crate::cli) address: String,
    pub(in crate::cli) tls: Option<TlsIdentity>,
}

impl PeerProver {
    pub(super) async fn status(&self) -> anyhow::Result<PeerStatus> {
        let read = async { http::read_body(self.get("/v1/prover").await?.context("it is not a prover")?).await };
        let body = timeout(STATUS_TIMEOUT, read).await.context("it does not respond")??;
        serde_json::from_slice(&body).context("it is not a prover")
    }

    /// Returns the body of a successful response, or `None` if the prover has no such resource.
    async fn get(&self, path: &str) -> anyhow::Result<Option<Incoming>> {
        let trust = self.tls.as_ref().map_or(ServerTrust::Plaintext, ServerTrust::Prover);
        let (head, body) =
            http::send_streaming(trust, &self.address, Request::get(path).body(Full::default())?).await?.into_parts();
        if !head.status.is_success() && head.status != StatusCode::NOT_FOUND {
            let problem: serde_json::Value = serde_json::from_slice(&http::read_body(body).await?).unwrap_or_default();
            bail!("{}: {:.300}", head.status, problem["detail"].as_str().unwrap_or("it is not a prover"));
        }
        Ok(head.status.is_success().then_some(body))
    }

    /// Streams the newest checkpoint before a batch, followed by the prover's signature.
    pub(in crate::cli) async fn signed_checkpoint(&self, before: u64) -> anyhow::Result<Option<Download>> {
        self.open_checkpoint(&format!("before={before}&signed"), DOWNLOAD_IDLE_TIMEOUT).await
    }

    async fn open_checkpoint(&self, query: &str, idle_timeout: Duration) -> anyhow::Result<Option<Download>> {
        let body = timeout(idle_timeout, self.get(&format!("/v1/replay-copy?{query}")))
            .await
            .context("it does not respond")??;
        let next_piece = move |mut body: Incoming| async move {
            let frame = timeout(idle_timeout, body.frame()).await.context("it does not respond any more")?;
            let frame = frame.transpose().context("the download was interrupted")?;
            Ok(frame.map(|frame| (frame.into_data().unwrap_or_default(), body)))
        };
        Ok(body.map(|body| stream::try_unfold(body, next_piece).boxed()))
    }

    async fn save_checkpoint(&self, before: u64, path: &Path, idle_timeout: Duration) -> anyhow::Result<()> {
        let download = self.open_checkpoint(&format!("before={before}"), idle_timeout).await?;
        let mut download = download.with_context(|| format!("it has no checkpoint before batch {before}"))?;
        let write_error_context = || format!("writing {}", path.display());
        let mut file = tokio::fs::File::create(path).await.with_context(write_error_context)?;
        while let Some(piece) = download.try_next().await? {
            file.write_all(&piece).await.with_context(write_error_context)?;
        }
        file.flush().await.with_context(write_error_context)
    }
}

impl CheckpointSource for PeerProver {
    fn name(&self) -> &str {
        &self.address
    }

    fn download<'a>(&'a self, before: u64, file: &'a Path) -> BoxFuture<'a, std::io::Result<()>> {
        self.save_checkpoint(before, file, DOWNLOAD_IDLE_TIMEOUT)
            .map_err(|fault| std::io::Error::other(format!("{fault:#}")))
            .boxed()
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use axum::Router;
    use axum::body::Body;
    use axum::http::Uri;
    use service::http::HttpServer;
    use tls::{Authority, Role};

    use super::*;

    #[tokio::test]
    async fn a_checkpoint_is_downloaded_only_from_a_server_with_a_provers_certificate() {
        let directory = tempfile::tempdir().unwrap();
        let (authority, file) = (Authority::create(directory.path()).unwrap(), directory.path().join("checkpoint"));
        let identity = |role, name| {
            let issued = authority.issue(role, &[], Duration::from_secs(86_400), directory.path(), name).unwrap();
            Some(TlsIdentity::serving(issued.files, role).unwrap())
        };
        for (role, expected) in [(Role::Validator, "not a prover's"), (Role::Prover, "/v1/replay-copy?before=7")] {
            let router = Router::new().fallback(|uri: Uri| async move { uri.to_string() });
            let server = HttpServer::serve("127.0.0.1:0".parse().unwrap(), router, identity(role, "server").as_ref())
                .await
                .unwrap();
            let peer = PeerProver { address: server.address().to_string(), tls: identity(Role::Prover, "client") };
            let found = peer
                .download(7, &file)
                .await
                .and_then(|()| std::fs::read_to_string(&file))
                .unwrap_or_else(|it| it.to_string());
            assert!(found.contains(expected), "{found}");
        }
    }

    #[tokio::test]
    async fn a_stalled_download_fails() {
        let stalled =
            || async { Body::from_stream(stream::iter([std::io::Result::Ok("half")]).chain(stream::pending())) };
        let server =
            HttpServer::serve("127.0.0.1:0".parse().unwrap(), Router::new().fallback(stalled), None).await.unwrap();
        let (peer, file) = (
            PeerProver { address: server.address().to_string(), tls: None },
            tempfile::NamedTempFile::new().unwrap(),
        );
        let fault = peer.save_checkpoint(7, file.path(), Duration::from_millis(200)).await.unwrap_err();
        assert!(fault.to_string().contains("does not respond"), "{fault:#}");
    }
}

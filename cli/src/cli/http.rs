//! A minimal HTTP client for requests to the cluster's processes. It uses TLS if a CA certificate is configured.

use anyhow::{Context, ensure};
use bytes::Bytes;
use client::TlsIdentity;
use http_body_util::{BodyExt, Full, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use tls::Role;
use tokio::io::{AsyncRead, AsyncWrite};

/// The maximum size of a response body. Typical responses are tens of KiB.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;

/// How the server of an HTTP request is authenticated.
#[derive(Debug, Clone, Copy)]
pub(super) enum ServerTrust<'a> {
    /// Plain HTTP, with no authentication of the server.
    Plaintext,
    /// Any server with a certificate from the cluster's CA, regardless of host name.
    AnyClusterServer(&'a TlsIdentity),
    /// A server with a certificate from the cluster's CA that matches the requested host name.
    MatchingHostName(&'a TlsIdentity),
    /// Any server with a prover's certificate from the cluster's CA, regardless of host name.
    Prover(&'a TlsIdentity),
}

/// Requests `path` from an `address` (`host:port`). Returns the status and the body.
///
/// # Errors
/// If no trusted server responds.
pub(super) async fn get(trust: ServerTrust<'_>, address: &str, path: &str) -> anyhow::Result<(StatusCode, Bytes)> {
    send(trust, address, Request::get(path).body(Full::default())?).await
}

/// Sends an HTTP request to `address`, and returns the response's status and body.
pub(super) async fn send(
    trust: ServerTrust<'_>,
    address: &str,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<(StatusCode, Bytes)> {
    let response = send_streaming(trust, address, request).await?;
    Ok((response.status(), read_body(response.into_body()).await?))
}

/// Reads a response body of at most `RESPONSE_BYTES_MAX` bytes into memory.
pub(super) async fn read_body(body: Incoming) -> anyhow::Result<Bytes> {
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    Ok(body.map_err(|fault| anyhow::anyhow!("the response was truncated: {fault}"))?.to_bytes())
}

/// Sends an HTTP request to `address`, and returns the response with a streaming body.
pub(super) async fn send_streaming(
    trust: ServerTrust<'_>,
    address: &str,
    request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Incoming>> {
    let parts = address.rsplit_once(':').and_then(|(host, port)| Some((host, port.parse().ok()?)));
    let (host, port) = parts.with_context(|| format!("{address} is not an address (host:port)"))?;
    let (identity, checks_host_name) = match trust {
        ServerTrust::Plaintext => {
            let connect_result = tls::connect_plain(host, port).await;
            return send_over_stream(
                connect_result.with_context(|| format!("no HTTP server responds at {address}"))?,
                address,
                request,
            )
            .await;
        }
        ServerTrust::AnyClusterServer(identity) | ServerTrust::Prover(identity) => (identity, false),
        ServerTrust::MatchingHostName(identity) => (identity, true),
    };
    let connect_result = identity.connect_http(host, port, checks_host_name).await;
    let stream = connect_result.with_context(|| format!("cannot establish a trusted TLS connection to {address}"))?;
    if matches!(trust, ServerTrust::Prover(_)) {
        let role = stream.get_ref().1.peer_certificates().and_then(<[_]>::first).and_then(Role::of_certificate);
        ensure!(role == Some(Role::Prover), "the TLS certificate of {address} is not a prover's");
    }
    send_over_stream(stream, address, request).await
}

async fn send_over_stream(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    address: &str,
    mut request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Incoming>> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Drive the connection in a detached task, which finishes after the response. A connection error surfaces when the
    // response is read.
    drop(tokio::spawn(connection));
    request.headers_mut().insert("host", address.parse()?);
    sender.send_request(request).await.with_context(|| format!("no HTTP server responds at {address}"))
}

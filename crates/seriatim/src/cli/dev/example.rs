//! Alice and Bob of the manual. The desk adds them, as it does for the button on its page.

use std::time::Duration;

use anyhow::Context as _;
use http_body_util::Full;
use hyper::{Request, StatusCode, header};
use launcher::{LocalCluster, LocalDesk};
use tokio::time::{sleep, timeout};

use crate::cli::http::{ServerTrust, get, send};

/// Where `seriatim desk` looks for keys by default.
pub(super) const KEYS: &str = "data/desk/keys";
const READY_TIMEOUT: Duration = Duration::from_secs(60);
const READY_PAUSE: Duration = Duration::from_millis(50);

/// Safe to repeat.
pub(super) async fn add(cluster: &LocalCluster, desk: Option<&LocalDesk>) -> anyhow::Result<()> {
    let (desk, access) = (desk.context("it needs the desk")?, cluster.access());
    let trust = access.tls.as_ref().map_or(ServerTrust::Anybody, ServerTrust::OfCluster);
    let ready = async {
        while !get(trust, &desk.http, "/health/ready").await?.0.is_success() {
            sleep(READY_PAUSE).await;
        }
        anyhow::Ok(())
    };
    timeout(READY_TIMEOUT, ready).await.context("the desk did not become ready")??;
    let token = std::fs::read_to_string(&desk.token_file)?;
    let request = Request::post("/example").header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
    let (status, _screen) = send(trust, &desk.http, request.body(Full::default())?).await?;
    anyhow::ensure!(
        status == StatusCode::SEE_OTHER,
        "the desk answered {status}. Start without --example, and press \"Start with Alice and Bob\" on the page to see why"
    );
    Ok(())
}

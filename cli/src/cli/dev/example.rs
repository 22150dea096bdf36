//! Alice and Bob of the manual. The desk adds them, as it does for the button on its page.

use std::path::PathBuf;

use anyhow::Context as _;
use desk::{DeskFault, KeyFolder, KeyService};
use http_body_util::Full;
use hyper::{Request, StatusCode, header};
use launcher::{LocalCluster, LocalDesk};

use crate::cli::http::{ServerTrust, send};

/// Where `seriatim desk` looks for keys by default.
pub(super) const KEYS: &str = "data/desk/keys";

/// Creates the missing keys for a new desk, and returns their directory. A desk reads keys only when it starts, so it could not use
/// those that a second `seriatim dev` in the same directory creates later.
pub(super) fn prepare_keys(cluster: &LocalCluster) -> anyhow::Result<PathBuf> {
    let keys = KeyFolder(std::path::absolute(KEYS)?);
    // an existing desk must notice that a key is lost
    if !cluster.desk_directory().exists() {
        for name in ["alice", "bob"] {
            match keys.create(name) {
                Ok(_) | Err(DeskFault::InUse(_)) => {}
                Err(fault) => return Err(fault).context("cannot create the example parties"),
            }
        }
    }
    Ok(keys.0)
}

/// Safe to repeat.
pub(super) async fn add(cluster: &LocalCluster, desk: Option<&LocalDesk>) -> anyhow::Result<()> {
    let (desk, access) = (desk.context("the desk is not running")?, cluster.access());
    let trust = access.tls.as_ref().map_or(ServerTrust::Anybody, ServerTrust::OfCluster);
    let token = seams::files::read_text(&desk.token_file)?;
    let request = Request::post("/example").header(header::AUTHORIZATION, format!("Bearer {}", token.trim()));
    let (status, _screen) = send(trust, &desk.http, request.body(Full::default())?).await?;
    anyhow::ensure!(
        status == StatusCode::SEE_OTHER,
        "the desk returned {status}. To see the cause, start without --example and press \"Start with Alice and \
         Bob\" in the web UI"
    );
    Ok(())
}

//! The desk of a local cluster, which serves the web UI of `seriatim dev`.

use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

use seams::{Entropy, OsEntropy};
use tls::Role;

use super::LocalCluster;
use crate::fault::{LocalClusterFault, io_fault};
use crate::process::spawn;

/// The default port of the local desk. It is one above the port of `seriatim desk`, so that both can run. The port is
/// fixed because a browser stores keys per address.
pub(super) const DEFAULT_PORT: u16 = 7_801;

/// A desk that runs with a local cluster.
#[derive(Debug, Clone)]
pub struct LocalDesk {
    /// The desk's HTTP address.
    pub http_address: String,
    /// The file that holds the desk's administrator token.
    pub token_file: PathBuf,
    /// The URL of the web UI, including a token that signs the user in.
    pub web_ui_url: String,
}

impl LocalCluster {
    /// Starts a desk, and waits until it listens. It stops with the cluster.
    ///
    /// # Errors
    /// If the desk's files cannot be written, or the desk does not start.
    pub async fn start_desk(&mut self) -> Result<LocalDesk, LocalClusterFault> {
        self.start_desk_with_key_directory(None).await
    }

    /// Starts a desk like [`Self::start_desk`], optionally with a key directory outside the cluster's directory.
    ///
    /// # Errors
    /// If the desk's files cannot be written, or the desk does not start.
    pub async fn start_desk_with_key_directory(&mut self, keys: Option<&Path>) -> Result<LocalDesk, LocalClusterFault> {
        let port = if self.ports.try_reserve(&[DEFAULT_PORT]) { DEFAULT_PORT } else { self.ports.reserve_any()? };
        let http_address = format!("127.0.0.1:{port}");
        let data = self.desk_directory();
        let token_file = data.join("admin.token");
        let token = load_or_create_token(&data, &token_file).map_err(io_fault("writing the desk's token"))?;
        let mut arguments = vec!["desk".to_owned(), "--attached".to_owned()];
        for (flag, value) in [
            ("--endpoints", self.endpoints().join(",")),
            ("--data-dir", data.display().to_string()),
            ("--token-file", token_file.display().to_string()),
            ("--http-listen", http_address.clone()),
        ] {
            arguments.extend([flag.to_owned(), value]);
        }
        arguments.extend(keys.into_iter().flat_map(|keys| ["--keys".to_owned(), keys.display().to_string()]));
        arguments.extend(self.tls_arguments(Role::Desk, "desk")?);
        let mut process = self.new_process("desk".to_owned(), arguments, http_address.clone(), http_address.clone());
        spawn(&self.binary, &mut process)?;
        self.desk = Some(process);
        self.wait_until_listening("desk start-up", &http_address).await?;
        let scheme = if self.certificates.is_some() { "https" } else { "http" };
        Ok(LocalDesk { web_ui_url: format!("{scheme}://{http_address}/#token={token}"), http_address, token_file })
    }

    /// The desk's data directory, which is created when the desk first starts.
    pub fn desk_directory(&self) -> PathBuf {
        self.directory.join("desk")
    }

    /// Kills the desk with SIGKILL, and starts it again with its data.
    ///
    /// # Errors
    /// If the process cannot be started.
    pub async fn restart_desk(&mut self) -> Result<(), LocalClusterFault> {
        let Some(desk) = &mut self.desk else { return Ok(()) };
        if let Some(child) = desk.child.take() {
            child.kill().await;
        }
        spawn(&self.binary, desk)
    }
}

/// Reads the administrator token, creating it if necessary. The token is shorter than a desk's default, so that the web
/// UI's URL fits on one terminal line.
fn load_or_create_token(data: &Path, file: &Path) -> std::io::Result<String> {
    if !file.try_exists()? {
        let mut random = [0; 16];
        OsEntropy.fill(&mut random);
        std::fs::DirBuilder::new().recursive(true).mode(0o700).create(data)?;
        seams::files::replace_with_mode(file, format!("{}\n", hex::encode(random)).as_bytes(), 0o600)?;
    }
    Ok(seams::files::read_text(file)?.trim().to_owned())
}

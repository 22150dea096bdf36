//! Loads a process's TLS certificates at startup, and reloads them whenever the files change.

use std::net::SocketAddr;
use std::path::Path;

use rustix::fs::{Access, access};
use rustix::io::Errno;
use tls::{Identity, Role};

use crate::settings::TlsSettings;

/// Loads the process's TLS identity and starts reloading it in the background. Logs a message and returns `None` if TLS
/// is not configured. The process keeps its last good revocation list in `data_dir`, or in the working directory if that
/// is a read-only volume, as a validator's key directory is in a container.
///
/// # Errors
/// Fails if the files are invalid, or if the certificate is for another role. The error message gives the remedy.
pub fn load_tls_identity(
    settings: Option<&TlsSettings>,
    role: Role,
    listen: SocketAddr,
    data_dir: &Path,
) -> anyhow::Result<Option<Identity>> {
    let Some(TlsSettings { files, revocation_list, requires_client_certificate }) = settings else {
        if listen.ip().is_loopback() {
            tracing::info!("connections are not secured; only this machine can connect (--tls-ca secures connections)");
        } else if role == Role::Desk {
            tracing::warn!(
                %listen,
                "connections are not secured: tokens cross the network in the clear. Set --tls-ca, --tls-certificate and --tls-key \
                 (docs/operating/security.md)"
            );
        } else {
            tracing::warn!(
                %listen,
                "connections are not secured: anyone who reaches this address can read all data and act as any role. Set \
                 --tls-ca, --tls-certificate and --tls-key (docs/operating/security.md), or make sure that only the cluster reaches it"
            );
        }
        return Ok(None);
    };
    let identity = Identity::serving(files.clone(), role)?;
    if let Some(file) = revocation_list {
        let is_read_only = access(data_dir, Access::WRITE_OK) == Err(Errno::ROFS);
        identity
            .use_revocation_list(file.clone(), Some(if is_read_only { Path::new(".") } else { data_dir }.to_owned()))?;
    }
    if *requires_client_certificate {
        identity.require_client_certificate();
    }
    let until = identity.expires().map(|until| humantime::format_rfc3339_seconds(until).to_string());
    tracing::info!(role = %role, until, "connections are secured");
    drop(seams::tasks::spawn(identity.clone().keep_fresh()));
    Ok(Some(identity))
}

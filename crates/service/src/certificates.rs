//! Loads a process's TLS certificates at startup, and reloads them whenever the files change.

use std::net::SocketAddr;

use tls::{Files, Identity, Role, TlsFault};

/// Loads the process's TLS identity and starts reloading it in the background. Logs a message and returns `None` if TLS
/// is not configured.
///
/// # Errors
/// Fails if the files are invalid, or if the certificate is for another role. The error message gives the remedy.
pub fn load_tls_identity(files: Option<&Files>, role: Role, listen: SocketAddr) -> Result<Option<Identity>, TlsFault> {
    let Some(files) = files else {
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
    let until = identity.expires().map(|until| humantime::format_rfc3339_seconds(until).to_string());
    tracing::info!(role = %role, until, "connections are secured");
    drop(seams::tasks::spawn(identity.clone().keep_fresh()));
    Ok(Some(identity))
}

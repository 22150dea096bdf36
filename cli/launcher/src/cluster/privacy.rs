//! Makes a running cluster's ledger private.

use std::time::Duration;

use proto::{Problem, wire};
use tls::Role;
use tokio::time::{Instant, sleep};

use super::{LocalCluster, START_TIMEOUT};
use crate::fault::LocalClusterFault;
use crate::status::connect_admin;

impl LocalCluster {
    /// Makes the ledger private, and returns the TLS flags that an auditor needs to read the ledger. Must be called
    /// before [`Self::enable_governance`].
    ///
    /// # Errors
    /// If the cluster has no TLS, or the change does not take effect in time.
    pub async fn make_private(&self) -> Result<String, LocalClusterFault> {
        let (started, access) = (Instant::now(), self.access());
        loop {
            let mut refusal = "no node responds".to_owned();
            if let Some(node) = self.nodes.first()
                && let Some(mut admin) = connect_admin(&access, &node.address).await
            {
                match admin.make_private(wire::MakePrivateRequest { is_confirmed: true }).await {
                    Ok(_done) => return Ok(seams::shell::quote_all(&self.tls_arguments(Role::Auditor, "auditor")?)),
                    Err(status) => refusal = Problem::from(&status).message,
                }
            }
            // Retry until the timeout, because an election may be in progress.
            if started.elapsed() > START_TIMEOUT {
                return Err(LocalClusterFault::SetupRefused(format!(
                    "the ledger could not be made private: {refusal}"
                )));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }
}

//! Raises the protocol version once every member's binary supports the next version.

use std::fmt::Display;
use std::time::Duration;

use futures::future::join_all;
use ledger::entry::ConfigurationChange;
use ledger::protocol::Protocol;
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use tokio::time::timeout;

use super::Api;

/// How long a member may take to report the version that it supports.
const MEMBER_STATUS_TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    /// Activates all protocol versions up to the newest one that this node supports, one after another. Safe to repeat:
    /// it continues where it stopped.
    ///
    /// # Errors
    /// Fails if a member does not support the version or does not respond, or no leader confirms the change.
    pub async fn upgrade_protocol_after_formation(&self) -> Result<String, Problem> {
        self.await_formation().await?;
        self.upgrade_protocol_to_newest().await
    }

    /// Activates every protocol version that this node supports. Unlike [`Self::upgrade_protocol_after_formation`],
    /// does not wait for the cluster to finish forming.
    pub(super) async fn upgrade_protocol_to_newest(&self) -> Result<String, Problem> {
        let mut activated_version = None;
        while let Some(next) = self.activate_next_protocol().await? {
            activated_version = Some(next);
        }
        let Some(activated_version) = activated_version else {
            let active = self.replica()?.state().configuration().protocol;
            return Ok(format!(
                "version {active} is already active and is the newest that this node supports: nothing to raise"
            ));
        };
        Ok(format!(
            "protocol version {activated_version} is active; binaries that do not support it can no longer participate"
        ))
    }

    /// Activates the next protocol version and returns it. Returns `None` if the newest supported version is already
    /// active.
    async fn activate_next_protocol(&self) -> Result<Option<Protocol>, Problem> {
        self.require_initialized()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let replica = self.replica()?;
        let state = replica.state();
        let active = state.configuration().protocol;
        let next = active.next().filter(|next| *next <= state.newest_supported_protocol());
        let Some(next) = next else { return Ok(None) };
        self.require_protocol_support(next).await?;
        self.commit_configuration_change(ConfigurationChange::RaiseProtocol(next)).await?;
        Ok(Some(next))
    }

    /// Checks that every member's binary supports the given protocol version.
    pub(super) async fn require_protocol_support(&self, next: Protocol) -> Result<(), Problem> {
        let replica = self.replica()?;
        let members = replica.sequencer().status().members;
        let other_members = members.all().filter(|(id, _)| *id != replica.id());
        let reasons = join_all(other_members.map(|(id, _)| self.protocol_unsupported_reason(id, next))).await;
        let newest = replica.state().newest_supported_protocol();
        let local_reason =
            (newest < next).then(|| format!("node {} supports only up to version {newest}", replica.id()));
        let reasons: Vec<String> = reasons.into_iter().chain([local_reason]).flatten().collect();
        if !reasons.is_empty() {
            let message = format!("protocol version {next} was not activated: {}", reasons.join("; "));
            return Err(Problem::new(ProblemKind::MembershipUnsafe, message));
        }
        Ok(())
    }

    /// Returns the reason why a member may not support the protocol version, or `None` if it does.
    async fn protocol_unsupported_reason(&self, node: u64, required: Protocol) -> Option<String> {
        let no_response = |cause: &dyn Display| {
            format!(
                "node {node} did not report its supported version ({cause}): bring it back online or remove it, \
                 then try again"
            )
        };
        let status = match timeout(MEMBER_STATUS_TIMEOUT, self.fetch_member_status(node)).await {
            Ok(Ok(status)) => status,
            Ok(Err(problem)) => return Some(no_response(&problem)),
            Err(elapsed) => return Some(no_response(&elapsed)),
        };
        // Binaries that support only the first protocol version leave the field empty.
        let newest = status.protocol_newest.max(u32::from(Protocol::FIRST.number()));
        (newest < u32::from(required.number())).then(|| format!("node {node} supports only up to version {newest}"))
    }
}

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
const MEMBER_TIMEOUT: Duration = Duration::from_secs(5);

impl Api {
    /// Activates all protocol versions up to the newest one that this node supports, one after another. Safe to repeat: it
    /// continues where it stopped.
    ///
    /// # Errors
    /// Fails if a member does not support the version or does not respond, or no leader confirms the change.
    pub async fn raise_protocol(&self) -> Result<String, Problem> {
        self.await_formation().await?;
        self.raise_to_newest().await
    }

    /// Like [`Self::raise_protocol`], but does not wait for the cluster to finish forming.
    pub(super) async fn raise_to_newest(&self) -> Result<String, Problem> {
        let mut raised = None;
        while let Some(next) = self.raise_by_one().await? {
            raised = Some(next);
        }
        let Some(raised) = raised else {
            let active = self.replica()?.state().configuration().protocol;
            return Ok(format!(
                "version {active} is already active and is the newest that this node supports: nothing to raise"
            ));
        };
        Ok(format!(
            "protocol version {raised} is active; binaries that do not support it can no longer participate"
        ))
    }

    /// Activates the next version. Returns it, or `None` if there is none to activate.
    async fn raise_by_one(&self) -> Result<Option<Protocol>, Problem> {
        self.initialized()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let replica = self.replica()?;
        let state = replica.state();
        let active = state.configuration().protocol;
        let next = active.next().filter(|next| *next <= state.protocol_newest());
        let Some(next) = next else { return Ok(None) };
        self.require_support_of(next).await?;
        self.configure(ConfigurationChange::RaiseProtocol(next)).await?;
        Ok(Some(next))
    }

    /// Checks that every member's binary supports the given protocol version.
    pub(super) async fn require_support_of(&self, next: Protocol) -> Result<(), Problem> {
        let replica = self.replica()?;
        let members = replica.sequencer().status().members;
        let others = members.all().filter(|(id, _)| *id != replica.id());
        let objections = join_all(others.map(|(id, _)| self.objection(id, next))).await;
        let newest = replica.state().protocol_newest();
        let own = (newest < next).then(|| format!("node {} supports only up to version {newest}", replica.id()));
        let objections: Vec<String> = objections.into_iter().chain([own]).flatten().collect();
        if !objections.is_empty() {
            let message = format!("protocol version {next} was not activated: {}", objections.join("; "));
            return Err(Problem::new(ProblemKind::MembershipUnsafe, message));
        }
        Ok(())
    }

    /// Returns the reason why a member may not support the protocol version, or `None` if it does.
    async fn objection(&self, node: u64, wanted: Protocol) -> Option<String> {
        let silent = |why: &dyn Display| {
            format!(
                "node {node} did not report its supported version ({why}): bring it back online or remove it, \
                 then try again"
            )
        };
        let status = match timeout(MEMBER_TIMEOUT, self.status_of(node)).await {
            Ok(Ok(status)) => status,
            Ok(Err(problem)) => return Some(silent(&problem)),
            Err(elapsed) => return Some(silent(&elapsed)),
        };
        // Binaries that support only the first protocol version leave the field empty.
        let newest = status.protocol_newest.max(u32::from(Protocol::FIRST.number()));
        (newest < u32::from(wanted.number())).then(|| format!("node {node} supports only up to version {newest}"))
    }
}

//! Periodically announces a validator's address and key to every node.
//!
//! Pools remove a validator that stops announcing itself ([`crate::pool`]), so there is no deregistration message. The
//! receiving side is [`crate::ValidatorPool::handle_announcement`].

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use ledger::check::LedgerIdentity;
use ledger::signature::SigningKey;
use seams::sync::Mutex;
use seams::{Address, Clock, Method, Transport, compiled_once};
use tokio::time::{Instant, sleep_until};

use crate::message::{AnnounceReply, Announcement};

/// Interval between two announcements to one node. Pools remove a validator only after several intervals
/// ([`crate::PoolOptions::announcement_lease`]), so a lost message does no harm.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(2);

/// Each node's latest response to a validator's announcements. Clones share the same state.
#[derive(Debug, Clone)]
pub struct AnnounceStatus {
    last_response_by_node: Arc<Mutex<BTreeMap<Address, AnnounceResult>>>,
}

/// The result of an announcement: `Ok` if the node uses the validator, and otherwise the reason why it does not.
type AnnounceResult = Result<(), String>;

impl AnnounceStatus {
    /// Creates a status in which none of `nodes` has responded yet. `nodes` is empty if the validator does not announce
    /// itself because the nodes are configured with its address.
    #[must_use]
    pub fn for_nodes(nodes: &[Address]) -> Self {
        let no_response = |node: &Address| (node.clone(), Err("has not responded yet".to_owned()));
        Self { last_response_by_node: Arc::new(Mutex::new(nodes.iter().map(no_response).collect())) }
    }

    /// Stores a node's response. Returns whether it differs from that node's previous response.
    fn record(&self, node: &Address, response: &AnnounceResult) -> bool {
        self.last_response_by_node.lock().insert(node.clone(), response.clone()).as_ref() != Some(response)
    }

    /// Checks that at least one node uses the validator.
    ///
    /// # Errors
    /// No node uses the validator. The error gives the reason, as a message for the operator.
    pub fn check_accepted_by_any_node(&self) -> Result<(), String> {
        let responses = self.last_response_by_node.lock();
        if responses.values().any(Result::is_ok) {
            return Ok(());
        }
        let reason =
            responses.iter().find_map(|(node, response)| Some(format!("{node}: {}", response.as_ref().err()?)));
        reason.map_or(Ok(()), Err)
    }
}

/// Announces one validator to a number of nodes.
#[derive(Debug, Clone)]
pub struct Announcer {
    /// The ledger that the validator serves.
    pub identity: LedgerIdentity,
    /// The validator's key.
    pub key: SigningKey,
    /// The address at which nodes can reach the validator.
    pub address: Address,
    /// The nodes that receive the announcements.
    pub nodes: Vec<Address>,
    /// The transport used to call the nodes.
    pub transport: Arc<dyn Transport>,
    /// The clock that timestamps announcements, so that nodes can ignore outdated ones.
    pub clock: Arc<dyn Clock>,
    /// Records the nodes' responses.
    pub announce_status: AnnounceStatus,
}

impl Announcer {
    /// Announces the validator until the task is cancelled. An unresponsive node does not delay the others.
    #[compiled_once]
    pub async fn run(self) {
        join_all(self.nodes.iter().map(|node| self.announce_to(node))).await;
    }

    async fn announce_to(&self, node: &Address) {
        loop {
            let next = Instant::now() + ANNOUNCE_INTERVAL;
            let announcement =
                Announcement::new(&self.identity, &self.address, self.clock.unix_millis(), &self.key).encode();
            let call = self.transport.call(node, Method::AnnounceValidator, announcement, ANNOUNCE_INTERVAL);
            let result = call.await;
            let is_reachable = result.is_ok();
            let response = result.map_err(|error| error.to_string()).and_then(|response| self.read_reply(&response));
            if self.announce_status.record(node, &response) {
                match &response {
                    Ok(()) => tracing::info!(%node, "a node accepted this validator"),
                    Err(reason) if is_reachable => tracing::warn!(%node, why = reason, "a node refused this validator"),
                    Err(reason) => {
                        tracing::info!(%node, why = reason, "cannot announce this validator to an unreachable node")
                    }
                }
            }
            sleep_until(next).await;
        }
    }

    fn read_reply(&self, response: &[u8]) -> AnnounceResult {
        let reply = AnnounceReply::decode(response).map_err(|fault| fault.to_string())?;
        let key = self.key.party();
        let unknown_key_message = || format!("key {key} is not configured: run seriatim admin add-validator {key}");
        reply.is_in_validator_set.then_some(()).ok_or_else(unknown_key_message)
    }
}

//! Responds to [handshakes](crate::handshake), and forwards all other internal calls to the replica.

use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use ledger::identifier::canonical_bytes;
use seams::{BoxFuture, CallError, Duplex, Method, Service};

use super::Api;
use crate::handshake::{HANDSHAKE_TIMEOUT, Handshake, StartupStage};
use crate::peer_request::PeerRequest;
use crate::replica::{Freshness, Replica};

/// The timeout for the linearizable read that confirms that a handshake response is up to date.
const LINEARIZABLE_READ_TIMEOUT: Duration = Duration::from_secs(1);
const _: () = assert!(
    LINEARIZABLE_READ_TIMEOUT.as_millis() < HANDSHAKE_TIMEOUT.as_millis(),
    "a handshake must complete before its caller times out"
);

impl Api {
    async fn build_handshake(self) -> Handshake {
        let info = self.info();
        let stage = match self.replica() {
            Err(_) if info.started_with_empty_disk => StartupStage::StartedWithEmptyDisk,
            Err(_) => StartupStage::OpeningDisk,
            Ok(replica) => startup_stage(replica).await,
        };
        Handshake { node: info.node, cluster: info.identity.cluster, stage, http_address: info.http_address.clone() }
    }
}

/// Returns the startup stage of a node whose replica is running.
async fn startup_stage(replica: &Replica) -> StartupStage {
    let status = replica.sequencer().status();
    if status.members.voters.is_empty() {
        return StartupStage::Uninitialized;
    }
    // The initial membership is the first entry of the log.
    let is_at_log_start = status.last_log_index.is_none_or(|last| last == 0);
    if is_at_log_start && status.leader.is_none() && status.members.voters.contains_key(&status.id) {
        return StartupStage::AwaitingFirstLeader;
    }
    let is_confirmed = replica.await_freshness(Freshness::Linearizable, LINEARIZABLE_READ_TIMEOUT).await.is_ok();
    StartupStage::Member {
        registered_nodes: replica.state().configuration().nodes,
        is_node_list_confirmed: is_confirmed,
    }
}

/// Serves internal calls. Handshakes are handled here, and all other calls go to the replica once it is running.
impl Service for Api {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let refusal = match (PeerRequest::decode(method, &body), self.replica()) {
            (PeerRequest::Handshake, replica)
            | (
                PeerRequest::GovernanceQuery | PeerRequest::RestoreLineageQuery | PeerRequest::ClockStepQuery,
                replica @ Err(_),
            ) => {
                if let Ok(replica) = replica {
                    replica.peers().handle_address_announcement(&body);
                }
                let handshake = self.clone().build_handshake();
                return async move { Ok(canonical_bytes(&handshake.await).into()) }.boxed();
            }
            (request, Ok(replica)) => return replica.serve(method, request, body),
            (_, Err(problem)) => CallError::Refused {
                code: problem.kind.code(),
                message: problem.message,
                retry_after: problem.retry_after,
            },
        };
        let probe_response =
            self.integrity_tracker().filter(|_| method == Method::Status).and_then(|it| it.respond_to_probe(body));
        probe_response.unwrap_or_else(|| std::future::ready(Err(refusal)).boxed())
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        // If the replica is not running, drop the stream. The caller then opens a new stream.
        if let Ok(replica) = self.replica() {
            replica.accept(method, duplex);
        }
    }
}

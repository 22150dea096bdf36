//! Routes each request from another node or a validator to the replica component that serves it.

use std::sync::Arc;

use bytes::Bytes;
use seams::stages::Stage;
use seams::{BoxFuture, CallError, Duplex, Method, Service, offload};

use super::{Replica, ReplicaInner};
use crate::peer_request::PeerRequest;
use crate::{clocks, gateway, integrity, leadership, restore_guard};

impl Replica {
    /// Checks the sender of a peer's message, and dispatches the message according to its decoded `request`.
    pub(crate) fn serve(
        &self,
        method: Method,
        request: PeerRequest,
        message: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, CallError>> {
        let replica = self.clone();
        Box::pin(self.0.tasks.scope(async move {
            if !request.needs_envelope() {
                return replica.dispatch(request, message).await;
            }
            replica.peers().serve(method, request, message, |request, body| replica.dispatch(request, body)).await
        }))
    }

    async fn dispatch(&self, request: PeerRequest, body: Bytes) -> Result<Bytes, CallError> {
        match request {
            PeerRequest::Sequencer(Method::RaftSnapshotChunk) if self.disk_reserve().is_below_floor() => {
                Err(CallError::Unreachable("this node's disk is full".to_owned()))
            }
            PeerRequest::Sequencer(method) => {
                self.0.state_transfer.admit_raft_call(method, &body).await?;
                let response = self.sequencer().handle(method, body).await?;
                Ok(if clocks::response_includes_time(method) {
                    self.clocks().append_local_timestamp(&response)
                } else {
                    response
                })
            }
            PeerRequest::ForwardBundle => Stage::Replication.poll(gateway::serve_forward(self.gateway(), &body)).await,
            PeerRequest::ExchangeHead => self.0.head_exchange.serve_signature_request(&body).await,
            PeerRequest::ValidateBundle => self.0.validator_service.validate(body).await,
            PeerRequest::AnnounceValidator => match self.validator_pool().handle_announcement(&body) {
                Ok(reception) => Ok(reception.encode()),
                Err(fault) => Err(CallError::Refused { code: 400, message: fault.to_string(), retry_after: None }),
            },
            PeerRequest::Handshake => Err(CallError::Unreachable("only the node's API handles handshakes".to_owned())),
            PeerRequest::GovernanceQuery => Ok(self.0.state_transfer.governance_query_response()),
            PeerRequest::RestoreLineageQuery => Ok(restore_guard::lineage_response(self.peers())),
            PeerRequest::ClockStepQuery => Ok(self.clocks().step_query_response(self.state().head().cluster)),
            PeerRequest::DiskSurvey(is_below_reserve) => Ok(self.disk_reserve().respond_to_survey(is_below_reserve)),
            PeerRequest::Probe => Ok(self.peers().probe_response()),
            PeerRequest::Connectivity(request) => Ok(self.connectivity().respond(request).await),
            PeerRequest::StateTransfer(request) => Ok(self.0.state_transfer.respond(request).await),
            PeerRequest::Repair(request) => {
                let ReplicaInner { integrity, peers, head_exchange: heads, .. } = &*self.0;
                let ledger_bytes = async { self.disk_usage().await.map_or(0, |usage| usage.ledger_bytes) };
                Ok(integrity::respond_to_repair_request(
                    integrity,
                    self.sequencer(),
                    peers,
                    heads,
                    ledger_bytes,
                    request,
                )
                .await)
            }
            PeerRequest::OfferLeadershipToVoter(list) => {
                leadership::respond_to_leadership_offer(self.leadership(), list).await
            }
            PeerRequest::StallDiagnosis(request) => {
                Ok(Box::pin(leadership::respond_to_stall_diagnosis(self.leadership(), request)).await)
            }
            PeerRequest::ReplicationTrialData => {
                self.sequencer().persist_commit_index().await;
                Ok(Bytes::new())
            }
            PeerRequest::RemovalEvidenceQuery(first_change) => {
                let (peers, state) = (self.peers().clone(), Arc::clone(self.state()));
                Ok(offload(self.compute(), move || peers.removal_evidence(&state, first_change)).await)
            }
        }
    }
}

/// Serves the calls of other nodes and validators.
impl Service for Replica {
    fn handle(&self, method: Method, body: Bytes) -> BoxFuture<'static, Result<Bytes, CallError>> {
        self.serve(method, PeerRequest::decode(method, &body), body)
    }

    fn accept(&self, method: Method, duplex: Duplex) {
        let replica = self.clone();
        drop(self.0.tasks.spawn(async move {
            if let Some(admitted) = replica.0.peers.accept_stream(method, duplex).await
                && let Some(admitted) = replica.0.state_transfer.admit_stream(admitted).await
            {
                Stage::Replication.measure(|| replica.0.dependencies.sequencer.accept(method, admitted));
            }
        }));
    }
}

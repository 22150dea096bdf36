//! The `Proofs` gRPC service.

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::merkle::assembly::Subtree;
use proto::convert::Consistency;
use proto::wire::proofs_server::Proofs;
use proto::{Problem, wire};
use service::access::{access_denied, request_peer};
use tls::{Peer, Role};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use crate::api::proofs::encode_attestation;
use crate::api::{Api, ReaderIdentity};

/// Serves provers and auditors.
#[derive(Debug, Clone)]
pub(super) struct ProofsService {
    api: Api,
}

impl ProofsService {
    pub(super) const fn new(api: Api) -> Self {
        Self { api }
    }
}

fn parse_consistency(consistency: Option<&wire::Consistency>) -> Result<Consistency, Status> {
    Consistency::of(consistency).map_err(|fault| Problem::from(fault).into())
}

fn attestation_to_wire((number, attestation): (u64, Bytes)) -> wire::NumberedAttestation {
    wire::NumberedAttestation { number, attestation }
}

#[tonic::async_trait]
impl Proofs for ProofsService {
    type WatchEvidenceStream = BoxStream<'static, Result<wire::BatchEvidence, Status>>;
    type WatchAttestationsStream = BoxStream<'static, Result<wire::NumberedAttestation, Status>>;

    async fn watch_evidence(
        &self,
        request: Request<wire::WatchEvidenceRequest>,
    ) -> Result<Response<Self::WatchEvidenceStream>, Status> {
        let reader = ReaderIdentity::from_extensions(request.extensions());
        let evidence = self.api.watch_evidence(reader, request.into_inner().from_batch).await?;
        let to_wire = |evidence: Result<_, Problem>| {
            evidence.map(|(batch, record)| wire::BatchEvidence { batch, record }).map_err(Status::from)
        };
        Ok(Response::new(ReceiverStream::new(evidence).map(to_wire).boxed()))
    }

    async fn submit_attestation(
        &self,
        request: Request<wire::SubmitAttestationRequest>,
    ) -> Result<Response<wire::SubmitAttestationResponse>, Status> {
        self.api.submit_attestation(request.into_inner().attestation).await?;
        Ok(Response::new(wire::SubmitAttestationResponse {}))
    }

    async fn get_attestation(
        &self,
        request: Request<wire::GetAttestationRequest>,
    ) -> Result<Response<wire::GetAttestationResponse>, Status> {
        let wire::GetAttestationRequest { batch, consistency } = request.into_inner();
        let found = self.api.batch_attestations(batch, parse_consistency(consistency.as_ref())?).await?;
        let attestations =
            found.iter().map(|(number, attestation)| attestation_to_wire((*number, encode_attestation(attestation))));
        Ok(Response::new(wire::GetAttestationResponse { attestations: attestations.collect() }))
    }

    async fn list_attestations(
        &self,
        request: Request<wire::ListAttestationsRequest>,
    ) -> Result<Response<wire::ListAttestationsResponse>, Status> {
        let wire::ListAttestationsRequest { from, limit, consistency } = request.into_inner();
        let (found, next) = self.api.attestations(from, limit, parse_consistency(consistency.as_ref())?).await?;
        let attestations = found.into_iter().map(attestation_to_wire).collect();
        Ok(Response::new(wire::ListAttestationsResponse { attestations, next: next.unwrap_or_default() }))
    }

    async fn watch_attestations(
        &self,
        request: Request<wire::WatchAttestationsRequest>,
    ) -> Result<Response<Self::WatchAttestationsStream>, Status> {
        let attestations = self.api.watch_attestations(request.into_inner().from)?;
        let to_wire = |found: Result<_, Problem>| found.map(attestation_to_wire).map_err(Status::from);
        Ok(Response::new(ReceiverStream::new(attestations).map(to_wire).boxed()))
    }

    async fn get_coverage(
        &self,
        request: Request<wire::GetProofStatusRequest>,
    ) -> Result<Response<wire::Coverage>, Status> {
        let consistency = parse_consistency(request.get_ref().consistency.as_ref())?;
        Ok(Response::new((&self.api.proof_coverage(consistency).await?).into()))
    }

    async fn get_subtrees(
        &self,
        request: Request<wire::GetSubtreesRequest>,
    ) -> Result<Response<wire::GetSubtreesResponse>, Status> {
        let subtrees =
            request.get_ref().subtrees.iter().map(|it| Subtree { height: it.height, index: it.index }).collect();
        let roots = self.api.subtree_roots(&ReaderIdentity::from_extensions(request.extensions()), subtrees).await?;
        let roots =
            roots.iter().map(|root| root.map(|root| Bytes::copy_from_slice(root.as_bytes())).unwrap_or_default());
        Ok(Response::new(wire::GetSubtreesResponse { roots: roots.collect() }))
    }

    async fn report_prover(
        &self,
        request: Request<wire::ProverReport>,
    ) -> Result<Response<wire::AdminResponse>, Status> {
        let peer = request_peer(request.extensions());
        if !matches!(peer, Peer::WithoutTls | Peer::WithRole(Role::Prover)) {
            return Err(access_denied(peer, "reporting a prover's health", "a prover").into());
        }
        self.api.record_prover_report(request.into_inner())?;
        Ok(Response::new(wire::AdminResponse::default()))
    }

    async fn get_proof_status(
        &self,
        request: Request<wire::GetProofStatusRequest>,
    ) -> Result<Response<wire::ProofStatus>, Status> {
        let consistency = parse_consistency(request.get_ref().consistency.as_ref())?;
        Ok(Response::new((&self.api.proof_status(consistency).await?).into()))
    }
}

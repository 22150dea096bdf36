//! The `Ledger` gRPC service.

use ::ledger::identifier::canonical_bytes;
use ::ledger::{Hash, Sequence};
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, stream};
use proto::convert::{self, BatchEvents, Consistency, SubmissionResult};
use proto::wire;
use proto::wire::ledger_server::Ledger;
use proto::{ConversionFault, Problem};
use seams::stages::Stage;
use seams::traces::{Arrival, Call};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::api::governance::Submitter;
use crate::api::updates::{FilteredUpdate, UpdateContent, UpdateFilter};
use crate::api::{Api, RateLimitKey, ReaderIdentity};

/// The maximum number of response messages buffered per stream before backpressure applies.
const BUFFERED_MESSAGES_MAX: usize = 8;

/// The gRPC service that the SDK calls.
#[derive(Debug, Clone)]
pub(super) struct LedgerService {
    api: Api,
}

impl LedgerService {
    async fn stream_events<T: 'static>(
        &self,
        request: Request<wire::WatchEventsRequest>,
        content: UpdateContent,
        to_wire: fn(FilteredUpdate) -> T,
    ) -> Result<Response<BoxStream<'static, Result<T, Status>>>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let wire::WatchEventsRequest { from_batch, parties, with_unattributed, .. } = request.into_inner();
        let parties = convert::parties("parties", &parties).map_err(invalid_field_status)?.into_iter().collect();
        let watch = UpdateFilter {
            from_batch,
            parties,
            content,
            includes_unattributed_refunds: with_unattributed,
            includes_outcome_records: false,
            includes_progress_reports: true,
        };
        let updates = ReceiverStream::new(self.api.watch_updates(&reader, watch).await?);
        Ok(Response::new(updates.map(move |update| Ok(to_wire(update?))).boxed()))
    }

    pub(super) const fn new(api: Api) -> Self {
        Self { api }
    }

    /// Authenticates the sender of a request from its connection and read credentials.
    fn authenticate_reader<'a, T>(
        &'a self,
        request: &Request<T>,
        credentials: &'a [Bytes],
    ) -> impl Future<Output = Result<ReaderIdentity, Problem>> + use<'a, T> {
        self.api.authenticate_reader(ReaderIdentity::from_extensions(request.extensions()), credentials)
    }

    /// Spawns a task that submits a stream of requests. Each item of the returned stream holds the results that were
    /// ready at that time.
    fn spawn_submit_stream<T: Send + 'static>(
        &self,
        method: &'static str,
        requests: Request<Streaming<T>>,
        request: impl Fn(T) -> wire::SubmitRequest + Send + 'static,
    ) -> ReceiverStream<Vec<SubmissionResult>> {
        let client = RateLimitKey::from_extensions(requests.extensions());
        let (sender, results) = mpsc::channel(BUFFERED_MESSAGES_MAX);
        let api = self.api.clone();
        // Read the trace context from the headers once, because it applies to every request in the stream.
        let arrival = Arrival::with_headers(requests.metadata().as_ref(), Call::Grpc(method));
        let requests = requests.into_inner().map(move |message| message.map(&request));
        self.api.spawn(
            Stage::Admission
                .poll(async move { api.serve_submit_stream(client.as_ref(), requests, sender, arrival).await }),
        );
        ReceiverStream::new(results)
    }
}

/// The error for an invalid field of a request.
fn invalid_field_status(fault: ConversionFault) -> Status {
    Problem::from(fault).into()
}

fn parse_consistency(wire: Option<&wire::Consistency>) -> Result<Consistency, Status> {
    Consistency::of(wire).map_err(invalid_field_status)
}

fn hash_to_bytes(hash: &Hash) -> Bytes {
    Bytes::copy_from_slice(hash.as_bytes())
}

#[tonic::async_trait]
impl Ledger for LedgerService {
    type SubmitStreamStream = BoxStream<'static, Result<wire::SubmissionResult, Status>>;
    type SubmitBatchesStream = BoxStream<'static, Result<wire::SubmitResponse, Status>>;
    type WatchChangesStream = BoxStream<'static, Result<wire::BatchChanges, Status>>;
    type WatchEventsStream = BoxStream<'static, Result<wire::BatchEvents, Status>>;
    type WatchUpdatesStream = BoxStream<'static, Result<wire::Update, Status>>;

    async fn submit(&self, request: Request<wire::SubmitRequest>) -> Result<Response<wire::SubmitResponse>, Status> {
        let client = RateLimitKey::from_extensions(request.extensions());
        let arrival = Arrival::with_headers(request.metadata().as_ref(), Call::Grpc("seriatim.v1.Ledger/Submit"));
        let results = Stage::Admission.poll(self.api.submit(client.as_ref(), request.into_inner(), &arrival)).await?;
        Ok(Response::new(self.api.submit_response(&results)))
    }

    async fn submit_stream(
        &self,
        request: Request<Streaming<wire::Submission>>,
    ) -> Result<Response<Self::SubmitStreamStream>, Status> {
        let single = |submission| wire::SubmitRequest { submissions: vec![submission], timeout_ms: 0 };
        let results = self.spawn_submit_stream("seriatim.v1.Ledger/SubmitStream", request, single);
        let flatten_results = |group: Vec<SubmissionResult>| {
            stream::iter(group.into_iter().map(|result| Ok(wire::SubmissionResult::from(&result))))
        };
        Ok(Response::new(results.flat_map(flatten_results).boxed()))
    }

    async fn submit_batches(
        &self,
        request: Request<Streaming<wire::SubmitRequest>>,
    ) -> Result<Response<Self::SubmitBatchesStream>, Status> {
        let results = self.spawn_submit_stream("seriatim.v1.Ledger/SubmitBatches", request, |request| request);
        let api = self.api.clone();
        Ok(Response::new(results.map(move |group| Ok(api.submit_response(&group))).boxed()))
    }

    async fn get_transaction(
        &self,
        request: Request<wire::GetTransactionRequest>,
    ) -> Result<Response<wire::TransactionStatus>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let request = request.into_inner();
        let id = convert::identifier("transaction", &request.transaction).map_err(invalid_field_status)?;
        let consistency = parse_consistency(request.consistency.as_ref())?;
        let status = self.api.transaction(&reader, id, consistency, request.with_body).await?;
        Ok(Response::new((&status).into()))
    }

    async fn get_receipt(
        &self,
        request: Request<wire::GetReceiptRequest>,
    ) -> Result<Response<wire::GetReceiptResponse>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let id = convert::identifier("transaction", &request.into_inner().transaction).map_err(invalid_field_status)?;
        let receipt = self.api.receipt(&reader, id).await?;
        Ok(Response::new(wire::GetReceiptResponse { receipt: canonical_bytes(&receipt).into() }))
    }

    async fn get_head(
        &self,
        request: Request<wire::GetHeadRequest>,
    ) -> Result<Response<wire::GetHeadResponse>, Status> {
        let head = self.api.head(parse_consistency(request.into_inner().consistency.as_ref())?).await?;
        Ok(Response::new(wire::GetHeadResponse { signed_head: canonical_bytes(&head).into() }))
    }

    async fn get_consistency(
        &self,
        request: Request<wire::GetConsistencyRequest>,
    ) -> Result<Response<wire::GetConsistencyResponse>, Status> {
        let request = request.into_inner();
        let (old, new) = (Sequence::new(request.old_size), Sequence::new(request.new_size));
        let found = self.api.consistency_proof(old, new).await?;
        Ok(Response::new(wire::GetConsistencyResponse {
            proof: found.proof.iter().map(hash_to_bytes).collect(),
            old_root: hash_to_bytes(&found.old_root),
            new_root: hash_to_bytes(&found.new_root),
        }))
    }

    async fn list_holdings(
        &self,
        request: Request<wire::ListHoldingsRequest>,
    ) -> Result<Response<wire::ListHoldingsResponse>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let request = request.into_inner();
        let owner = convert::identifier("owner", &request.owner).map_err(invalid_field_status)?;
        let consistency = parse_consistency(request.consistency.as_ref())?;
        let page = self.api.holdings(&reader, owner, request.after, request.limit, consistency).await?;
        Ok(Response::new((&page).into()))
    }

    async fn list_proposals(
        &self,
        request: Request<wire::ListProposalsRequest>,
    ) -> Result<Response<wire::ListProposalsResponse>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let request = request.into_inner();
        let consistency = parse_consistency(request.consistency.as_ref())?;
        if !request.terms.is_empty() {
            let terms = convert::identifier("terms", &request.terms).map_err(invalid_field_status)?;
            return Ok(Response::new((&self.api.proposal(&reader, terms, consistency).await?).into()));
        }
        let party = convert::identifier("party", &request.party).map_err(invalid_field_status)?;
        let after = match request.after.as_ref() {
            [] => None,
            bytes => Some(convert::identifier("after", bytes).map_err(invalid_field_status)?),
        };
        let page = self.api.proposals(&reader, party, after, request.limit, consistency).await?;
        Ok(Response::new((&page).into()))
    }

    async fn watch_updates(
        &self,
        request: Request<wire::WatchUpdatesRequest>,
    ) -> Result<Response<Self::WatchUpdatesStream>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let request = request.into_inner();
        let parties = convert::parties("parties", &request.parties).map_err(invalid_field_status)?;
        let watch = UpdateFilter {
            from_batch: request.from_batch,
            parties: parties.into_iter().collect(),
            content: UpdateContent::Outputs,
            includes_unattributed_refunds: false,
            includes_outcome_records: request.with_records,
            includes_progress_reports: request.with_progress,
        };
        let updates = self.api.watch_updates(&reader, watch).await?;
        let to_wire = |filtered: Result<FilteredUpdate, Problem>| match filtered {
            Ok(FilteredUpdate { update, events, .. }) => {
                Ok(wire::Update { referenced: events.iter().map(convert::event_to_wire).collect(), ..(&update).into() })
            }
            Err(problem) => Err(problem.into()),
        };
        Ok(Response::new(ReceiverStream::new(updates).map(to_wire).boxed()))
    }

    async fn watch_events(
        &self,
        request: Request<wire::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchEventsStream>, Status> {
        self.stream_events(request, UpdateContent::Events, |it| {
            (&BatchEvents { head: it.update.head, events: it.events }).into()
        })
        .await
    }

    async fn watch_changes(
        &self,
        request: Request<wire::WatchEventsRequest>,
    ) -> Result<Response<Self::WatchChangesStream>, Status> {
        self.stream_events(request, UpdateContent::BalanceChanges, |it| {
            (&convert::BatchChanges { head: it.update.head, events: it.balance_change_events }).into()
        })
        .await
    }

    async fn get_balances(
        &self,
        request: Request<wire::GetBalancesRequest>,
    ) -> Result<Response<wire::Balances>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        Ok(Response::new(self.api.balances(&reader, request.get_ref()).await?))
    }

    async fn list_holders(
        &self,
        request: Request<wire::ListHoldersRequest>,
    ) -> Result<Response<wire::ListHoldersResponse>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        Ok(Response::new(self.api.holders(&reader, request.get_ref()).await?))
    }

    async fn get_holder(
        &self,
        request: Request<wire::GetHolderRequest>,
    ) -> Result<Response<wire::GetHolderResponse>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        Ok(Response::new(self.api.holder(&reader, request.get_ref()).await?))
    }

    async fn find_position(
        &self,
        request: Request<wire::FindPositionRequest>,
    ) -> Result<Response<wire::LogPosition>, Status> {
        Ok(Response::new(self.api.find_log_position(request.into_inner()).await?))
    }

    async fn get_references(
        &self,
        request: Request<wire::GetReferencesRequest>,
    ) -> Result<Response<wire::ReferenceStatuses>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        Ok(Response::new(self.api.look_up_in_bulk(&reader, request.get_ref()).await?))
    }

    async fn find_reference(
        &self,
        request: Request<wire::FindReferenceRequest>,
    ) -> Result<Response<wire::FindReferenceResponse>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let request = request.into_inner();
        let party = convert::identifier("party", &request.party).map_err(invalid_field_status)?;
        let reference = convert::parse_field("reference", &request.reference).map_err(invalid_field_status)?;
        let found = self
            .api
            .event_by_reference(&reader, party, reference, parse_consistency(request.consistency.as_ref())?)
            .await?;
        let found = found.map(|(event, head)| (&BatchEvents { head, events: vec![event] }).into());
        Ok(Response::new(wire::FindReferenceResponse { found }))
    }

    async fn get_governance(
        &self,
        request: Request<wire::GetGovernanceRequest>,
    ) -> Result<Response<wire::GetGovernanceResponse>, Status> {
        let wire::GetGovernanceRequest { first_change, consistency: freshness } = request.into_inner();
        let (status, changes) =
            self.api.governance_status_and_changes(first_change, parse_consistency(freshness.as_ref())?).await?;
        let changes = changes.iter().map(|change| canonical_bytes(change).into()).collect();
        Ok(Response::new(wire::GetGovernanceResponse { status: canonical_bytes(&status).into(), changes }))
    }

    async fn submit_change(
        &self,
        request: Request<wire::SubmitChangeRequest>,
    ) -> Result<Response<wire::AdminResponse>, Status> {
        let signed = convert::decode_canonical("change", &request.get_ref().change).map_err(invalid_field_status)?;
        Ok(Response::new(wire::AdminResponse {
            message: self.api.submit_signed_change(&signed, Submitter::AnyClient).await?,
        }))
    }

    async fn get_reference(
        &self,
        request: Request<wire::FindReferenceRequest>,
    ) -> Result<Response<wire::ReferenceStatus>, Status> {
        let reader = self.authenticate_reader(&request, &request.get_ref().passes).await?;
        let wire::FindReferenceRequest { party, reference, consistency: freshness, terms, .. } = request.into_inner();
        if !terms.is_empty() {
            let terms = convert::identifier("terms", &terms).map_err(invalid_field_status)?;
            return Ok(Response::new(
                (&self.api.proposal_reference_status(&reader, terms, parse_consistency(freshness.as_ref())?).await?)
                    .into(),
            ));
        }
        let party_reference =
            || Ok((convert::identifier("party", &party)?, convert::parse_field("reference", &reference)?));
        let party_reference = (!party.is_empty() || !reference.is_empty())
            .then(party_reference)
            .transpose()
            .map_err(invalid_field_status)?;
        Ok(Response::new(
            (&self.api.reference_status(&reader, party_reference, parse_consistency(freshness.as_ref())?).await?)
                .into(),
        ))
    }

    async fn get_asset(
        &self,
        request: Request<wire::GetAssetRequest>,
    ) -> Result<Response<wire::GetAssetResponse>, Status> {
        let request = request.into_inner();
        let asset = convert::asset(request.asset.as_ref()).map_err(invalid_field_status)?;
        Ok(Response::new(
            self.api.asset_description(asset, parse_consistency(request.consistency.as_ref())?).await?.into(),
        ))
    }

    async fn get_signed_description(
        &self,
        request: Request<wire::GetAssetRequest>,
    ) -> Result<Response<wire::GetSignedDescriptionResponse>, Status> {
        let request = request.into_inner();
        let asset = convert::asset(request.asset.as_ref()).map_err(invalid_field_status)?;
        let signed = self.api.signed_asset_description(asset, parse_consistency(request.consistency.as_ref())?).await?;
        let description = signed.as_ref().map(canonical_bytes).unwrap_or_default().into();
        Ok(Response::new(wire::GetSignedDescriptionResponse { description }))
    }

    async fn get_asset_status(
        &self,
        request: Request<wire::GetAssetRequest>,
    ) -> Result<Response<wire::AssetStatus>, Status> {
        let request = request.into_inner();
        let asset = convert::asset(request.asset.as_ref()).map_err(invalid_field_status)?;
        Ok(Response::new(
            self.api.asset_status(asset, parse_consistency(request.consistency.as_ref())?).await?.into(),
        ))
    }

    async fn get_policies(
        &self,
        request: Request<wire::GetPoliciesRequest>,
    ) -> Result<Response<wire::GetPoliciesResponse>, Status> {
        let request = request.into_inner();
        let parties = convert::parties("parties", &request.parties).map_err(invalid_field_status)?;
        let (states, head, clock) =
            self.api.policies(parties, parse_consistency(request.consistency.as_ref())?).await?;
        Ok(Response::new(wire::GetPoliciesResponse {
            states: states
                .iter()
                .map(|state| state.as_deref().map(canonical_bytes).unwrap_or_default().into())
                .collect(),
            head: canonical_bytes(&head).into(),
            recovery_clock_ms: clock.elapsed_ms,
        }))
    }

    async fn list_policy_changes(
        &self,
        request: Request<wire::ListPolicyChangesRequest>,
    ) -> Result<Response<wire::ListPolicyChangesResponse>, Status> {
        let request = request.into_inner();
        let party = convert::identifier("party", &request.party).map_err(invalid_field_status)?;
        let consistency = parse_consistency(request.consistency.as_ref())?;
        let (records, more) = self.api.policy_changes(party, request.after_revision, consistency).await?;
        let records = records.iter().map(|record| canonical_bytes(record).into()).collect();
        Ok(Response::new(wire::ListPolicyChangesResponse { records, more }))
    }

    async fn get_policy_statement(
        &self,
        request: Request<wire::GetPolicyStatementRequest>,
    ) -> Result<Response<wire::GetPolicyStatementResponse>, Status> {
        let request = request.into_inner();
        let party = convert::identifier("party", &request.party).map_err(invalid_field_status)?;
        let signed = self.api.policy_statement(party, Sequence::new(request.sequence)).await?;
        let statement = signed.as_ref().map(canonical_bytes).unwrap_or_default().into();
        Ok(Response::new(wire::GetPolicyStatementResponse { statement }))
    }

    async fn get_overview(
        &self,
        _request: Request<wire::GetClusterRequest>,
    ) -> Result<Response<wire::NodeOverview>, Status> {
        Ok(Response::new(self.api.overview()?))
    }

    async fn get_cluster(
        &self,
        _request: Request<wire::GetClusterRequest>,
    ) -> Result<Response<wire::ClusterInfo>, Status> {
        Ok(Response::new(self.api.cluster_info()?))
    }
}

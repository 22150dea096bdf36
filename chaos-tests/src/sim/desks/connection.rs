//! A client endpoint that forwards a firm's requests to a node of the cluster that is currently running.

use std::sync::Arc;

use client::{BatchStream, EventStream, LedgerApi, Problem, UpdateStream};
use futures::future::{BoxFuture, FutureExt, ready};
use proto::addressee::Addressee;
use proto::wire;
use seams::Address;

use super::venue::Venue;
use crate::sim::access::SimNodeApi;

#[derive(Clone)]
pub(super) struct VenueEndpoint {
    venue: Venue,
    client_address: Address,
    /// The index of this endpoint in the firm's endpoint list.
    index: usize,
    expected_ledger: Option<Addressee>,
}

impl std::fmt::Debug for VenueEndpoint {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "Endpoint({} of {})", self.index, self.client_address)
    }
}

impl VenueEndpoint {
    pub(super) fn new(venue: &Venue, client_address: &Address, index: usize) -> Self {
        Self { venue: venue.clone(), client_address: client_address.clone(), index, expected_ledger: None }
    }

    fn call<T: Send + 'static>(
        &self,
        call: impl FnOnce(SimNodeApi) -> BoxFuture<'static, Result<T, Problem>>,
    ) -> BoxFuture<'static, Result<T, Problem>> {
        let connection = self.venue.with_current(|incarnation| {
            self.expected_ledger
                .iter()
                .try_for_each(|expected_ledger| incarnation.ledger.admit("simulated", expected_ledger))?;
            let node = incarnation.cluster.nodes().into_iter().cycle().nth(self.index).unwrap_or(1);
            Ok(SimNodeApi::new(&incarnation.network, &incarnation.cluster, &self.client_address, node)
                .without_certificate())
        });
        match connection {
            Ok(node) => call(node),
            // A refusal must take virtual time too. Otherwise a client that retries immediately would keep the clock
            // from advancing.
            Err(refusal) => {
                tokio::time::sleep(tokio::time::Duration::from_millis(2)).then(|()| ready(Err(refusal))).boxed()
            }
        }
    }
}

macro_rules! forward {
    ($($name:ident($request:ident) -> $response:ty;)+) => {
        $(fn $name(&self, request: wire::$request) -> BoxFuture<'static, Result<$response, Problem>> {
            self.call(|node| node.$name(request))
        })+
    };
}

impl LedgerApi for VenueEndpoint {
    fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        Some(Arc::new(Self { expected_ledger: Some(ledger), ..self.clone() }))
    }

    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>> {
        self.call(|node| node.submit_batches())
    }

    forward! {
        submit(SubmitRequest) -> wire::SubmitResponse;
        get_transaction(GetTransactionRequest) -> wire::TransactionStatus;
        get_receipt(GetReceiptRequest) -> wire::GetReceiptResponse;
        get_head(GetHeadRequest) -> wire::GetHeadResponse;
        get_consistency(GetConsistencyRequest) -> wire::GetConsistencyResponse;
        list_holdings(ListHoldingsRequest) -> wire::ListHoldingsResponse;
        list_proposals(ListProposalsRequest) -> wire::ListProposalsResponse;
        get_cluster(GetClusterRequest) -> wire::ClusterInfo;
        find_reference(FindReferenceRequest) -> wire::FindReferenceResponse;
        get_reference(FindReferenceRequest) -> wire::ReferenceStatus;
        get_asset_status(GetAssetRequest) -> wire::AssetStatus;
        get_balances(GetBalancesRequest) -> wire::Balances;
        find_position(FindPositionRequest) -> wire::LogPosition;
        get_references(GetReferencesRequest) -> wire::ReferenceStatuses;
        watch_changes(WatchEventsRequest) -> client::ChangeStream;
        get_signed_description(GetAssetRequest) -> wire::GetSignedDescriptionResponse;
        get_proof_status(GetProofStatusRequest) -> wire::ProofStatus;
        get_asset(GetAssetRequest) -> wire::GetAssetResponse;
        get_policies(GetPoliciesRequest) -> wire::GetPoliciesResponse;
        list_policy_changes(ListPolicyChangesRequest) -> wire::ListPolicyChangesResponse;
        get_policy_statement(GetPolicyStatementRequest) -> wire::GetPolicyStatementResponse;
        watch_updates(WatchUpdatesRequest) -> UpdateStream;
        watch_events(WatchEventsRequest) -> EventStream;
    }
}

//! A node that passes every call to an [`Interceptor`], so that a test double defines only the calls that it changes.
//!
//! This module serves the workspace's own tests, and is not part of the released SDK.

use std::fmt::{self, Debug};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use proto::addressee::Addressee;
use proto::{Problem, ProblemKind, wire};

use crate::connection::api::{
    AttestationStream, BatchStream, ChangeStream, EventStream, EvidenceStream, LedgerApi, UpdateStream,
};

/// The optional methods of [`LedgerApi`] that an [`Interceptor`] supports by default.
pub const DEFAULT_SUPPORTED_METHODS: &[&str] = &[
    "find_position",
    "find_reference",
    "get_asset",
    "get_asset_status",
    "get_balances",
    "get_holder",
    "get_policies",
    "get_policy_statement",
    "get_reference",
    "get_references",
    "list_holders",
    "list_policy_changes",
    "list_proposals",
    "watch_changes",
    "watch_events",
];

/// A future that resolves to a node's response to a call.
pub type ResponseFuture<T> = BoxFuture<'static, Result<T, Problem>>;

/// An intercepted call, as a closure that sends the request to the node that it is given.
pub trait NodeCall<T>: FnOnce(&dyn LedgerApi) -> ResponseFuture<T> + Send + 'static {}

impl<T, F: FnOnce(&dyn LedgerApi) -> ResponseFuture<T> + Send + 'static> NodeCall<T> for F {}

/// Adapts an [`Interceptor`] to [`LedgerApi`], because a blanket implementation would change the released API. The
/// adapter adds no await point or task, so it does not change a simulation's schedule.
struct InterceptingNode<I>(I);

impl<I: Debug> Debug for InterceptingNode<I> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

macro_rules! define_interceptor {
    ($($kind:ident { $($name:ident($request:ident) -> $response:ty;)+ })+) => {
        /// A test double for a node. Any method that the test does not override calls [`Self::intercept`].
        pub trait Interceptor: Sized + Send + Sync + Debug + 'static {
            /// Handles a call of the [`LedgerApi`] method with this name, usually by applying `call` to another node.
            fn intercept<T: Send + 'static>(&self, method: &'static str, call: impl NodeCall<T>) -> ResponseFuture<T>;

            /// Returns whether the test double supports an optional [`LedgerApi`] method. An unsupported method fails
            /// immediately, without calling [`Self::intercept`].
            #[must_use]
            fn supports(method: &str) -> bool {
                DEFAULT_SUPPORTED_METHODS.contains(&method)
            }

            /// Returns a node whose calls go to this interceptor.
            fn into_node(self) -> Arc<dyn LedgerApi> {
                Arc::new(InterceptingNode(self))
            }

            /// Handles [`LedgerApi::addressed`], which returns a connection that is bound to one ledger and
            /// incarnation.
            fn addressed(&self, _ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
                None
            }

            /// Handles [`LedgerApi::submit_batches`].
            fn submit_batches(&self) -> ResponseFuture<BatchStream> {
                call_required_method(self, "submit_batches", <dyn LedgerApi>::submit_batches)
            }

            $($(
                #[doc = concat!("Handles `LedgerApi::", stringify!($name), "`.")]
                fn $name(&self, request: wire::$request) -> ResponseFuture<$response> {
                    $kind(self, stringify!($name), move |node: &dyn LedgerApi| node.$name(request))
                }
            )+)+
        }

        impl<I: Interceptor> LedgerApi for InterceptingNode<I> {
            fn addressed(&self, ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
                self.0.addressed(ledger)
            }

            fn submit_batches(&self) -> ResponseFuture<BatchStream> {
                self.0.submit_batches()
            }

            $($(fn $name(&self, request: wire::$request) -> ResponseFuture<$response> {
                self.0.$name(request)
            })+)+
        }
    };
}

define_interceptor! {
    call_required_method {
        submit(SubmitRequest) -> wire::SubmitResponse;
        get_transaction(GetTransactionRequest) -> wire::TransactionStatus;
        get_receipt(GetReceiptRequest) -> wire::GetReceiptResponse;
        get_head(GetHeadRequest) -> wire::GetHeadResponse;
        get_consistency(GetConsistencyRequest) -> wire::GetConsistencyResponse;
        list_holdings(ListHoldingsRequest) -> wire::ListHoldingsResponse;
        watch_updates(WatchUpdatesRequest) -> UpdateStream;
        get_cluster(GetClusterRequest) -> wire::ClusterInfo;
    }
    call_optional_method {
        list_proposals(ListProposalsRequest) -> wire::ListProposalsResponse;
        watch_events(WatchEventsRequest) -> EventStream;
        watch_changes(WatchEventsRequest) -> ChangeStream;
        get_overview(GetClusterRequest) -> wire::NodeOverview;
        get_balances(GetBalancesRequest) -> wire::Balances;
        list_holders(ListHoldersRequest) -> wire::ListHoldersResponse;
        get_holder(GetHolderRequest) -> wire::GetHolderResponse;
        find_position(FindPositionRequest) -> wire::LogPosition;
        get_references(GetReferencesRequest) -> wire::ReferenceStatuses;
        find_reference(FindReferenceRequest) -> wire::FindReferenceResponse;
        get_reference(FindReferenceRequest) -> wire::ReferenceStatus;
        get_asset(GetAssetRequest) -> wire::GetAssetResponse;
        get_asset_status(GetAssetRequest) -> wire::AssetStatus;
        get_signed_description(GetAssetRequest) -> wire::GetSignedDescriptionResponse;
        get_policies(GetPoliciesRequest) -> wire::GetPoliciesResponse;
        list_policy_changes(ListPolicyChangesRequest) -> wire::ListPolicyChangesResponse;
        get_policy_statement(GetPolicyStatementRequest) -> wire::GetPolicyStatementResponse;
        watch_evidence(WatchEvidenceRequest) -> EvidenceStream;
        submit_attestation(SubmitAttestationRequest) -> wire::SubmitAttestationResponse;
        get_attestation(GetAttestationRequest) -> wire::GetAttestationResponse;
        list_attestations(ListAttestationsRequest) -> wire::ListAttestationsResponse;
        watch_attestations(WatchAttestationsRequest) -> AttestationStream;
        get_proof_status(GetProofStatusRequest) -> wire::ProofStatus;
        get_coverage(GetProofStatusRequest) -> wire::Coverage;
        get_subtrees(GetSubtreesRequest) -> wire::GetSubtreesResponse;
        report_prover(ProverReport) -> wire::AdminResponse;
        get_governance(GetGovernanceRequest) -> wire::GetGovernanceResponse;
        submit_change(SubmitChangeRequest) -> wire::AdminResponse;
    }
}

fn call_required_method<T: Send + 'static>(
    interceptor: &impl Interceptor,
    method: &'static str,
    call: impl NodeCall<T>,
) -> ResponseFuture<T> {
    interceptor.intercept(method, call)
}

fn call_optional_method<I: Interceptor, T: Send + 'static>(
    interceptor: &I,
    method: &'static str,
    call: impl NodeCall<T>,
) -> ResponseFuture<T> {
    if !I::supports(method) {
        return ready(Err(Problem::new(ProblemKind::Unsupported, "this node does not support the request"))).boxed();
    }
    interceptor.intercept(method, call)
}

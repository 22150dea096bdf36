//! The interface between the client and a node: a trait with the calls that a node offers to applications.

use std::fmt::{self, Debug};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use futures::stream::BoxStream;
use proto::addressee::Addressee;
use proto::{Problem, ProblemKind, wire};
use tokio::sync::mpsc;

/// A stream of updates, sent as the node applies batches.
pub type UpdateStream = BoxStream<'static, Result<wire::Update, Problem>>;

/// A stream of each batch's events, in log order.
pub type EventStream = BoxStream<'static, Result<wire::BatchEvents, Problem>>;

/// A stream of each batch's events with their effects on holdings, in log order.
#[doc(hidden)]
pub type ChangeStream = BoxStream<'static, Result<wire::BatchChanges, Problem>>;

/// A stream of batch records, in log order.
pub type EvidenceStream = BoxStream<'static, Result<wire::BatchEvidence, Problem>>;

/// A stream of attestations, sent as they are added to the log.
pub type AttestationStream = BoxStream<'static, Result<wire::NumberedAttestation, Problem>>;

/// Returns an `Unsupported` error. This is the default response, because test nodes and older versions do not support
/// every call.
fn unsupported_request_error<T: Send + 'static>() -> BoxFuture<'static, Result<T, Problem>> {
    ready(Err(Problem::new(ProblemKind::Unsupported, "this node does not support the request"))).boxed()
}

/// A bidirectional stream of submissions and their results. The stream closes when dropped.
pub struct BatchStream {
    /// Submissions to the node. Sending waits while the node is busy.
    pub outgoing: mpsc::Sender<wire::SubmitRequest>,
    /// The results of submissions, in any order. An error ends the stream.
    pub incoming: BoxStream<'static, Result<wire::SubmitResponse, Problem>>,
}

impl Debug for BatchStream {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("BatchStream")
    }
}

/// The API of one node. Implementations connect on first use and reconnect after losing the connection. They neither
/// retry nor set deadlines: the caller does both, and cancels a call by dropping its future.
pub trait LedgerApi: Send + Sync + Debug + 'static {
    /// The node's address as `host:port`, if it has one.
    fn address(&self) -> Option<&str> {
        None
    }

    /// Returns a handle that shares this connection and sends the ledger's identity with every call, so that nodes of
    /// other ledgers refuse the call. Returns `None` if this is unsupported, in which case the client checks the node's
    /// ledger more often.
    fn addressed(&self, _ledger: Addressee) -> Option<Arc<dyn LedgerApi>> {
        None
    }

    /// Submits transactions and waits for their outcomes.
    fn submit(&self, request: wire::SubmitRequest) -> BoxFuture<'static, Result<wire::SubmitResponse, Problem>>;

    /// Opens a bidirectional stream for pipelined submissions and their results.
    fn submit_batches(&self) -> BoxFuture<'static, Result<BatchStream, Problem>>;

    /// Returns the status of a transaction.
    fn get_transaction(
        &self,
        request: wire::GetTransactionRequest,
    ) -> BoxFuture<'static, Result<wire::TransactionStatus, Problem>>;

    /// Returns the receipt that proves a transaction's outcome.
    fn get_receipt(
        &self,
        request: wire::GetReceiptRequest,
    ) -> BoxFuture<'static, Result<wire::GetReceiptResponse, Problem>>;

    /// Returns the latest head of the ledger.
    fn get_head(&self, request: wire::GetHeadRequest) -> BoxFuture<'static, Result<wire::GetHeadResponse, Problem>>;

    /// Returns a Merkle proof that one head extends another.
    fn get_consistency(
        &self,
        request: wire::GetConsistencyRequest,
    ) -> BoxFuture<'static, Result<wire::GetConsistencyResponse, Problem>>;

    /// Lists one page of an owner's unspent outputs.
    fn list_holdings(
        &self,
        request: wire::ListHoldingsRequest,
    ) -> BoxFuture<'static, Result<wire::ListHoldingsResponse, Problem>>;

    /// Lists one page of the proposals that are still open.
    fn list_proposals(
        &self,
        _request: wire::ListProposalsRequest,
    ) -> BoxFuture<'static, Result<wire::ListProposalsResponse, Problem>> {
        unsupported_request_error()
    }

    /// Streams updates as the node applies batches.
    fn watch_updates(&self, request: wire::WatchUpdatesRequest) -> BoxFuture<'static, Result<UpdateStream, Problem>>;

    /// Streams the events of committed transactions, batch by batch.
    fn watch_events(&self, _request: wire::WatchEventsRequest) -> BoxFuture<'static, Result<EventStream, Problem>> {
        unsupported_request_error()
    }

    /// Streams an event for every change of holdings.
    #[doc(hidden)]
    fn watch_changes(&self, _request: wire::WatchEventsRequest) -> BoxFuture<'static, Result<ChangeStream, Problem>> {
        unsupported_request_error()
    }

    /// Returns the node's health, and the status of validators and backups as seen by this node.
    #[doc(hidden)]
    fn get_overview(
        &self,
        _request: wire::GetClusterRequest,
    ) -> BoxFuture<'static, Result<wire::NodeOverview, Problem>> {
        unsupported_request_error()
    }

    /// Returns an owner's balances, summed from its unspent outputs.
    #[doc(hidden)]
    fn get_balances(&self, _request: wire::GetBalancesRequest) -> BoxFuture<'static, Result<wire::Balances, Problem>> {
        unsupported_request_error()
    }

    /// Finds a log position in the retained history.
    #[doc(hidden)]
    fn find_position(
        &self,
        _request: wire::FindPositionRequest,
    ) -> BoxFuture<'static, Result<wire::LogPosition, Problem>> {
        unsupported_request_error()
    }

    /// Returns the statuses of several settlement references in one call.
    #[doc(hidden)]
    fn get_references(
        &self,
        _request: wire::GetReferencesRequest,
    ) -> BoxFuture<'static, Result<wire::ReferenceStatuses, Problem>> {
        unsupported_request_error()
    }

    /// Finds the event of the payment or trade that used a party's settlement reference.
    fn find_reference(
        &self,
        _request: wire::FindReferenceRequest,
    ) -> BoxFuture<'static, Result<wire::FindReferenceResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns the status of a settlement reference, and the batch up to which the ledger has pruned references.
    fn get_reference(
        &self,
        _request: wire::FindReferenceRequest,
    ) -> BoxFuture<'static, Result<wire::ReferenceStatus, Problem>> {
        unsupported_request_error()
    }

    /// Returns a page of the holders of an asset with issuer controls.
    #[doc(hidden)]
    fn list_holders(
        &self,
        _request: wire::ListHoldersRequest,
    ) -> BoxFuture<'static, Result<wire::ListHoldersResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns one holder's outputs in an asset with issuer controls, and the restriction on them.
    #[doc(hidden)]
    fn get_holder(
        &self,
        _request: wire::GetHolderRequest,
    ) -> BoxFuture<'static, Result<wire::GetHolderResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns an asset's description (its name and decimals).
    fn get_asset(
        &self,
        _request: wire::GetAssetRequest,
    ) -> BoxFuture<'static, Result<wire::GetAssetResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns an asset's description (its name and decimals), and whether the asset was used before the issuer
    /// published that description.
    fn get_asset_status(
        &self,
        _request: wire::GetAssetRequest,
    ) -> BoxFuture<'static, Result<wire::AssetStatus, Problem>> {
        unsupported_request_error()
    }

    /// Returns an asset's description (its name and decimals), signed by the nodes.
    fn get_signed_description(
        &self,
        _request: wire::GetAssetRequest,
    ) -> BoxFuture<'static, Result<wire::GetSignedDescriptionResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns the current signing policies of the requested parties.
    fn get_policies(
        &self,
        _request: wire::GetPoliciesRequest,
    ) -> BoxFuture<'static, Result<wire::GetPoliciesResponse, Problem>> {
        unsupported_request_error()
    }

    /// Lists one page of a party's committed signing policy changes.
    fn list_policy_changes(
        &self,
        _request: wire::ListPolicyChangesRequest,
    ) -> BoxFuture<'static, Result<wire::ListPolicyChangesResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns a node-signed statement of the signing policy that a party had at a given log position.
    fn get_policy_statement(
        &self,
        _request: wire::GetPolicyStatementRequest,
    ) -> BoxFuture<'static, Result<wire::GetPolicyStatementResponse, Problem>> {
        unsupported_request_error()
    }

    /// Streams the full record of each batch, as the nodes store it.
    fn watch_evidence(
        &self,
        _request: wire::WatchEvidenceRequest,
    ) -> BoxFuture<'static, Result<EvidenceStream, Problem>> {
        unsupported_request_error()
    }

    /// Submits an attestation for inclusion in the log.
    fn submit_attestation(
        &self,
        _request: wire::SubmitAttestationRequest,
    ) -> BoxFuture<'static, Result<wire::SubmitAttestationResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns the attestations that cover a batch.
    fn get_attestation(
        &self,
        _request: wire::GetAttestationRequest,
    ) -> BoxFuture<'static, Result<wire::GetAttestationResponse, Problem>> {
        unsupported_request_error()
    }

    /// Lists attestations in log order.
    fn list_attestations(
        &self,
        _request: wire::ListAttestationsRequest,
    ) -> BoxFuture<'static, Result<wire::ListAttestationsResponse, Problem>> {
        unsupported_request_error()
    }

    /// Streams attestations as they are added to the log.
    fn watch_attestations(
        &self,
        _request: wire::WatchAttestationsRequest,
    ) -> BoxFuture<'static, Result<AttestationStream, Problem>> {
        unsupported_request_error()
    }

    /// Returns the provers' progress in proving the ledger's batches.
    fn get_proof_status(
        &self,
        _request: wire::GetProofStatusRequest,
    ) -> BoxFuture<'static, Result<wire::ProofStatus, Problem>> {
        unsupported_request_error()
    }

    /// Returns the ranges of batches that have been proved and archived.
    #[doc(hidden)]
    fn get_coverage(
        &self,
        _request: wire::GetProofStatusRequest,
    ) -> BoxFuture<'static, Result<wire::Coverage, Problem>> {
        unsupported_request_error()
    }

    /// Returns the root hashes of complete subtrees of the Merkle log.
    #[doc(hidden)]
    fn get_subtrees(
        &self,
        _request: wire::GetSubtreesRequest,
    ) -> BoxFuture<'static, Result<wire::GetSubtreesResponse, Problem>> {
        unsupported_request_error()
    }

    /// Reports a prover's health.
    #[doc(hidden)]
    fn report_prover(&self, _request: wire::ProverReport) -> BoxFuture<'static, Result<wire::AdminResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns the settings that governors control, and the configuration changes that they have signed.
    fn get_governance(
        &self,
        _request: wire::GetGovernanceRequest,
    ) -> BoxFuture<'static, Result<wire::GetGovernanceResponse, Problem>> {
        unsupported_request_error()
    }

    /// Submits a change that governors have signed.
    fn submit_change(
        &self,
        _request: wire::SubmitChangeRequest,
    ) -> BoxFuture<'static, Result<wire::AdminResponse, Problem>> {
        unsupported_request_error()
    }

    /// Returns the cluster's metadata, including its identity, limits and members.
    fn get_cluster(&self, request: wire::GetClusterRequest) -> BoxFuture<'static, Result<wire::ClusterInfo, Problem>>;
}

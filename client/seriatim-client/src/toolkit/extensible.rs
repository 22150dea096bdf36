//! Protocol types that appear in the SDK's signatures and can gain fields and variants in any release.
//!
//! Treat these types as `#[non_exhaustive]`: add a wildcard arm to a `match`, use `..` in patterns, and construct
//! messages with `..Default::default()`. Existing fields, variants and methods are stable.

pub use proto::convert::{Answer, ConversionFault, Decision, Doubt, ProofStatus, ProverStatus, SubmissionResult};
pub use proto::problem::ProblemEntry;

/// Attestations, evidence and replay.
pub mod checker {
    pub use checker::archive::{Archive, Fact, FactKey, HistoryHorizon};
    pub use checker::attestation::{Attestation, AttestationFault, Findings, ProofStatistics, Statement, Versions};
    pub use checker::checkpoint::CopyFault;
    pub use checker::collect::{Collected, TestimonyFault};
    pub use checker::controls::{Flag, GrantCounts};
    pub use checker::evidence::{Chunk, Entry, Fate, PolicyEvidence, Touched, TouchedPolicy};
    pub use checker::frontier::{Frontier, Standing};
    pub use checker::policies::ReplayedPolicies;
    pub use checker::replay::{Accepted, Replay};
    pub use checker::retention::ReplayedHistory;
    pub use checker::state::{Snapshot, SnapshotFault};
    pub use checker::verdict::{Counterexample, Finding, Invariant, Named, Verdict};
    pub use ledger::policy::{PendingRecovery, PolicyState, RecoveryClock};
}

/// Certificate roles and TLS connections.
pub mod tls {
    pub use tls::{ConnectFault, Role, RoleSyntax, SecuredStream};
}

/// The gRPC messages, for implementations of [`LedgerApi`](crate::LedgerApi).
pub mod wire {
    pub use proto::wire::consistency::Level as ConsistencyLevel;
    pub use proto::wire::outcome::Result as OutcomeResult;
    pub use proto::wire::{
        AdminResponse, Asset, AssetStatus, BatchEvents, BatchEvidence, ClusterInfo, Consistency, ConsumedOutput,
        EventAllocation, FieldViolation, FindReferenceRequest, FindReferenceResponse, ForgottenReferences,
        GetAssetRequest, GetAssetResponse, GetAttestationRequest, GetAttestationResponse, GetClusterRequest,
        GetConsistencyRequest, GetConsistencyResponse, GetGovernanceRequest, GetGovernanceResponse, GetHeadRequest,
        GetHeadResponse, GetPoliciesRequest, GetPoliciesResponse, GetPolicyStatementRequest,
        GetPolicyStatementResponse, GetProofStatusRequest, GetReceiptRequest, GetReceiptResponse,
        GetSignedDescriptionResponse, GetTransactionRequest, Leg, Limits, ListAttestationsRequest,
        ListAttestationsResponse, ListHoldingsRequest, ListHoldingsResponse, ListPolicyChangesRequest,
        ListPolicyChangesResponse, ListProposalsRequest, ListProposalsResponse, LiveOutput, Member,
        NumberedAttestation, Outcome, PartyReference, Problem, ProofStatus, Proposal, ProverStatus, Reason,
        ReferenceStatus, SettlementEvent, Submission, SubmissionResult, SubmitAttestationRequest,
        SubmitAttestationResponse, SubmitChangeRequest, SubmitRequest, SubmitResponse, TransactionStatus,
        UndescribedUse, Update, ValidatorSetInfo, ValidatorStatus, WatchAttestationsRequest, WatchEventsRequest,
        WatchEvidenceRequest, WatchUpdatesRequest,
    };
}

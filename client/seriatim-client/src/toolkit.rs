//! The lower-level API, for custom transactions, contention strategies, audits and tests.
//!
//! Prefer [`settle`](crate::settle) for payments and trades. At this level, the application must resolve an unknown
//! [`Outcome`] before it retries. Every item here is also available at the crate root.
//!
//! | Task | Start with |
//! |---|---|
//! | Read the ledger and submit transactions | [`Client`] |
//! | Build and sign a transaction | [`TransactionBuilder`], [`Prepared`] |
//! | Track a party's outputs | [`Wallet`] |
//! | Control batching and input selection | [`strategy`] |
//! | Rotate keys and sign with several | [`policy`], [`party_file`] |
//! | Verify receipts and proofs | [`trust`], [`verdict`] |
//! | Inject failures in tests | [`testkit`] |

pub mod extensible;
pub mod ledger;
pub mod seams;

pub use ::ledger::{
    AssetDescription, AssetType, Body, Command, Contract, EventKind, Intent, Leg, LogTime, OutcomeRecord, OutputId,
    Party, Pass, Position, Quantity, Receipt, Rejection, Sequence, SettlementEvent, SettlementReference, Signature,
    Symbol, Terms, TermsId, TransactionId, UnsignedPass,
};
pub use ::seams::{Clock, Entropy, OsEntropy, SystemClock};
pub use client::{
    Access, Account, AccountFault, AddressBook, AddressBookFault, Addressee, AmountFault, AssetStatus,
    AttestationStream, Audit, AuditFault, AuditOptions, AuditReport, AuditStart, Balance, BatchEvents, BatchStream,
    BuildFault, Claim, Client, ClientBuilder, Cluster, ConfigurationFault, Consistency, ConsistencyProof, Consumed,
    Context, DecimalAmount, DismissedProvers, EventStream, EvidenceStream, ForgottenReferences, HeadFault, HeadTracker,
    Holdings, InvalidProof, Key, KeyFault, LedgerApi, LedgerMismatch, Member, NameFault, NettedTrade, NodeLie,
    NodeProbe, Numbered, Outcome, PendingOutcomes, Prepared, Problem, ProblemKind, Proposal, ProvedTransaction,
    ProverRemoval, ReceiptStore, ReceiptStoreFault, ReferenceFault, ReferenceForms, ReferenceStatus, RejectionError,
    Replayed, RetryPolicy, SecondOpinion, ServedBatch, SettlementProof, Shortage, SignatureFault, SignedTransaction,
    Signer, Submitter, SubmitterOptions, SwapAcceptance, SwapFault, SwapOffer, SwapShare, TermsStatus, TlsFault,
    TlsFiles, TlsIdentity, TlsOwnFiles, Total, TransactionBuilder, TransactionProof, TransactionStatus, TrustedNodes,
    TrustedNodesSyntax, UndescribedUse, UnprovedVerdict, Unresolved, Update, UpdateStream, Wallet, WalletOptions,
    Watch, Witnesses, allocations_of, as_netted_payment, check_netting, compare, expected_outputs, group, look_alike,
    node_at, outputs_of, plain_text, quoted_text, replay_batch, turn_on_traces, visible_text, with_decimals,
};
pub use proto::convert::Proposals;
pub use proto::problem::{Effect, Retry, Violation};

/// Party files, which name a party and its key files or HSM keys. See docs/applications/keys.md.
pub mod party_file {
    pub use client::party_file::{KeySource, PartyFile, PartyFileFault, read_key, write_policy_key};
}

/// Signing policies: key rotation, m-of-n signing and recovery. See docs/applications/keys.md.
pub mod policy {
    pub use ::ledger::policy::{
        ChangeRefusal, KeySignatures, Policy, PolicyAction, PolicyChange, PolicyFault, PolicyId, PolicyStatement,
        PublicKey, Quorum, ReadCredential, Recovery, SignedPolicyChange, SignedPolicyStatement,
    };
    pub use client::{
        ChangeOutcome, KeySigner, PolicySigner, PolicyStatus, RecoveryStatus, SigningContent, sign_policy_change,
    };
}

/// Contention strategies, which settle many concurrent requests from one party's funds.
///
/// Select a [`StrategyConfig`](strategy::StrategyConfig), [`open`](strategy::open) the strategy, and submit
/// [`Request`](strategy::Request)s. See docs/applications/strategies.md.
pub mod strategy {
    pub use client::strategy::{
        AssetScope, CoSigner, Cost, CostModel, CostModelFault, JointFault, JointSettlement, JointSwaps, Kept, Metrics,
        NettingFault, OpenFault, OpenOffer, Outbox, OutboxDisk, OutboxFault, PlanBounds, ReferencePair, Request,
        Settled, Settlement, SignsAll, SplitPlan, Stock, Strategy, StrategyConfig, StrategyConfigFault,
        StrategyOptions, StrategyOwner, SwapOptions, Swapper, Unsettled, WorkClock, open, open_for, settle_netted,
    };
}

/// An in-memory ledger for tests, with the real rules and proofs.
///
/// Start with [`LocalLedger`](testkit::LocalLedger). Tests can drop requests and responses, and advance the clock.
pub mod testkit {
    pub use client::testkit::{LocalBackup, LocalLedger, LocalNode, ManualClock, Mishap};
}

/// Trust files, which hold the keys of a ledger's governors, nodes and provers. See docs/applications/trust.md.
pub mod trust {
    pub use client::trust::{
        Acceptance, Continuity, Fingerprint, FingerprintSyntax, HeadComparison, HeadConflict, HeadConflictKind,
        LedgerKeys, Trust, TrustFault, TrustFile, TrustUpdate, TrustedProvers, UNCOMPARED_MAX,
    };
}

/// Offline verification of receipts, proofs and attestations. See docs/applications/trust.md.
pub mod verdict {
    pub use client::verdict::{
        AttestationFile, ExpectedAmount, FixedKeys, InvalidFile, KeySource, MinorUnits, ProofFile, ProofVerdict,
        ProvedSettlement, ReceiptFile, SettlementExpectation, UnmetExpectation, VerifiedFile, VerifiedTransaction,
        read_signed_head, verify_proof,
    };
}

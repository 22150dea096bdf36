//! The SDK for applications: from an intent and the party's own positions to exact outcomes and receipts.
//!
//! ```text
//! Wallet (own positions, claims) ─► TransactionBuilder ─► Prepared ─► sign, here or elsewhere
//!     ─► SignedTransaction ─► Client::submit or Submitter (pipelined) ─► Outcome ─► Receipt, HeadTracker
//! ```
//! [`Account`] combines these for one key. A [`SwapOffer`] lets two parties sign one transaction. [`testkit`] runs a whole ledger in the process, for tests.
//!
//! Invariants:
//! 1. A retry sends the same body, so a transaction happens at most once, however often and by whomever it is sent.
//! 2. An [`Outcome`] is definite, or it is `Unknown` and carries the token that resolves it.
//! 3. No call to a node outlives its deadline.
//! 4. A client uses one ledger, in one incarnation, whatever its endpoints lead to.
//!
//! Any node serves any call. A [`Submitter`] with little load moves to the leader, only to save a hop.
//!
//! Deliberately absent: storage and Raft. Time comes from `tokio::time` and [`seams::Clock`], randomness from
//! [`seams::Entropy`], and nodes are behind [`LedgerApi`], so the same client runs in the simulator.

mod key;
mod signer;
mod policy;
mod amount;
mod total;
mod text;
mod address_book;
mod context;
mod build_fault;
mod builder;
mod prepared;
mod outcome;
mod outputs;
mod swap;
mod netted;
mod legs;
mod api;
mod route;
mod grpc;
mod access;
mod retry;
mod endpoint_table;
mod client;
mod submitter;
pub mod party_file;
pub mod holdings;
mod wallet;
pub mod idempotency;
mod account;
mod receipts;
mod heads;
pub mod continuity;
mod proof;
pub mod verdict;
mod audit;
#[doc(hidden)]
pub mod archive;
pub mod trust;
pub mod strategy;
pub mod settle;
pub mod testkit;
#[doc(hidden)]
pub mod example;

pub use access::Access;
pub use account::{Account, AccountFault};
pub use address_book::{AddressBook, AddressBookFault, NameFault};
pub use amount::{AmountFault, DecimalAmount, with_decimals};
pub use api::{AttestationStream, BatchStream, EventStream, EvidenceStream, LedgerApi, UpdateStream};
pub use audit::{
    Audit, AuditFault, AuditOptions, AuditReport, AuditStart, DismissedProvers, NodeLie, ProverRemoval, Replayed,
    UnprovedVerdict, compare, replay_batch,
};
pub use build_fault::{BuildFault, RejectionError};
pub use builder::TransactionBuilder;
pub use client::{
    Client, ClientBuilder, ConsistencyProof, NodeProbe, Numbered, SecondOpinion, ServedBatch, Watch, Witnesses, node_at,
};
pub use context::Context;
pub use heads::{HeadFault, HeadTracker, TrustedNodes, TrustedNodesSyntax};
pub use key::Key;
pub use ledger::memory::{ForgottenReferences, ReferenceStatus};
pub use legs::{allocations_to_settle, refundable_prefix};
pub use netted::{NettedTrade, as_netted_payment, check_netting};
pub use outcome::{Outcome, Unresolved};
pub use outputs::{allocations_of, outputs_of};
pub use policy::{
    ChangeOutcome, KeySigner, PolicySigner, PolicyStatus, RecoveryStatus, SigningContent, sign_policy_change,
};
pub use prepared::{Prepared, SignatureFault, SignedTransaction, expected_outputs, group};
pub use proof::{InvalidProof, ProvedTransaction, SettlementProof, TransactionProof};
pub use proto::addressee::{Addressee, LedgerMismatch};
pub use proto::convert::{AssetStatus, UndescribedUse};
pub use proto::convert::{
    BatchEvents, Cluster, Consistency, Consumed, Holdings, Member, Proposal, TermsStatus, TransactionStatus, Update,
};
pub use proto::{Problem, ProblemKind};
pub use receipts::{ReceiptStore, ReceiptStoreFault};
pub use retry::RetryPolicy;
pub use route::ConfigurationFault;
pub use seams::traces::turn_on as turn_on_traces;
pub use signer::Signer;
pub use submitter::{PendingOutcomes, Submitter, SubmitterOptions};
pub use swap::{SwapAcceptance, SwapFault, SwapOffer, SwapShare};
pub use text::{ReferenceFault, ReferenceForms, look_alike, plain_text, quoted_text, visible_text};
pub use tls::{Files as TlsFiles, Identity as TlsIdentity, KeyFault, OwnFiles as TlsOwnFiles, TlsFault};
pub use total::Total;
pub use wallet::{Balance, Claim, Shortage, Wallet, WalletOptions};

//! The SDK for applications. It builds transactions from a party's positions, signs and submits them, and returns their
//! outcomes and receipts.
//!
//! ```text
//! Wallet (own positions, claims) ─► TransactionBuilder ─► Prepared ─► sign, here or elsewhere
//!     ─► SignedTransaction ─► Client::submit or Submitter (pipelined) ─► Outcome ─► Receipt, HeadTracker
//! ```
//! [`Account`] combines the wallet, the transaction builder and signing for one key. A [`SwapOffer`] lets two parties
//! sign one transaction. [`testkit`] runs an in-process ledger for tests.
//!
//! Invariants:
//! 1. A retry sends the same body, so a transaction happens at most once, however often and by whomever it is sent.
//! 2. An [`Outcome`] is definite, or it is `Unknown` and carries the token that resolves it.
//! 3. No call to a node outlives its deadline.
//! 4. A client is bound to one ledger and one incarnation, even if its endpoints reach other clusters.
//!
//! Any node can serve any call. A lightly loaded [`Submitter`] switches to the leader, only to save a network hop.
//!
//! Deliberately absent: storage and Raft. Time comes from `tokio::time` and [`seams::Clock`], randomness from
//! [`seams::Entropy`], and nodes are behind [`LedgerApi`], so the same client runs in the simulator.

#![warn(clippy::missing_errors_doc)]

// The modules are layered: each imports only the modules that are declared above it.
mod transaction;
mod connection;
mod verification;
pub mod write;
mod funding;
pub mod testkit;
pub mod settle;
#[doc(hidden)]
pub mod example;

/// The parts of the SDK's implementation that the desk and the command line share. They are not part of the released
/// SDK.
#[doc(hidden)]
pub mod internal {
    pub use crate::funding::strategy::unbatched::{redeem, settle_before, settle_jointly};
    pub use crate::settle::archived::ArchivedEvents;
    pub use crate::settle::connection::ledger_over;
    pub use crate::settle::events::PARTIES_MAX;
    pub use crate::settle::write::check_not_after;
}

pub use connection::access::Access;
pub use connection::api::{
    AttestationStream, BatchStream, ChangeStream, EventStream, EvidenceStream, LedgerApi, UpdateStream,
};
#[doc(hidden)]
pub use connection::archive;
pub use connection::client::{
    Client, ClientBuilder, ConsistencyProof, NodeProbe, Numbered, SecondOpinion, ServedBatch, Watch, Witnesses, node_at,
};
pub use connection::policy::{
    ChangeOutcome, KeySigner, PolicySigner, PolicyStatus, RecoveryStatus, SigningContent, sign_policy_change,
};
pub use connection::retry::RetryPolicy;
pub use connection::route::ConfigurationFault;
pub use connection::signer::Signer;
pub use connection::submitter::{PendingOutcomes, Submitter, SubmitterOptions};
pub use connection::{continuity, holdings, party_file};
pub use funding::account::Account;
pub use funding::strategy;
pub use funding::wallet::{Balance, Claim, Wallet, WalletOptions};
pub use ledger::reference_retention::{ForgottenReferences, ReferenceStatus};
pub use proto::addressee::{Addressee, LedgerMismatch};
pub use proto::convert::{AssetStatus, UndescribedUse};
pub use proto::convert::{
    BatchEvents, Cluster, Consistency, Consumed, Holdings, Member, Proposal, TermsStatus, TransactionStatus, Update,
};
pub use proto::{Problem, ProblemKind};
pub use seams::traces::turn_on as turn_on_traces;
pub use tls::{Files as TlsFiles, Identity as TlsIdentity, KeyFault, OwnFiles as TlsOwnFiles, TlsFault};
pub use transaction::address_book::{AddressBook, AddressBookFault, NameFault};
pub use transaction::amount::{AmountFault, DecimalAmount, with_decimals};
pub use transaction::build_fault::{BuildFault, RejectionError};
pub use transaction::builder::TransactionBuilder;
pub use transaction::context::Context;
pub use transaction::faults::{AccountFault, Shortage};
pub use transaction::key::Key;
pub use transaction::netted::{NettedTrade, as_netted_payment, check_netting};
pub use transaction::outcome::{Outcome, Unresolved};
pub use transaction::outputs::{allocations_of, outputs_of};
pub use transaction::prepared::{Prepared, SignatureFault, SignedTransaction, expected_outputs, group};
pub use transaction::swap::{SwapAcceptance, SwapFault, SwapOffer, SwapShare};
pub use transaction::text::{ReferenceFault, ReferenceForms, look_alike, plain_text, quoted_text, visible_text};
pub use transaction::total::Total;
#[doc(hidden)]
pub use verification::audit::{ArchiveAudit, AuditEnd, AuditProgress};
pub use verification::audit::{
    Audit, AuditFault, AuditOptions, AuditReport, AuditStart, DismissedProvers, NodeLie, ProverRemoval, Replayed,
    UnprovedVerdict, compare, replay_batch,
};
pub use verification::heads::{HeadFault, HeadTracker, TrustedNodes, TrustedNodesSyntax};
pub use verification::proof::{InvalidProof, ProvedTransaction, SettlementProof, TransactionProof};
pub use verification::receipts::{ReceiptStore, ReceiptStoreFault};
pub use verification::{trust, verdict};
pub use write::legs::{allocations_fitting_one_refund, allocations_to_settle};

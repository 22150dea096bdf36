//! The ledger's rules: the parts of a settlement, when it is valid, and how it changes the state.
//!
//! The inputs are canonical bytes, a view of the state and a sequenced bundle. The outputs are validated transactions,
//! outcomes with evidence, net state changes and commitments (log root, digest, heads and receipts).
//!
//! Deliberately absent: I/O, clocks, threads, randomness. Time, parallelism and the view of the state are
//! arguments, so that every replica, validator, prover and simulator computes the same bytes.
#![warn(clippy::missing_errors_doc)]
#![deny(clippy::arithmetic_side_effects, clippy::indexing_slicing, clippy::float_arithmetic)]

pub mod identifier;
mod party;
mod id_map;
mod key_cache;
pub mod protocol;
pub mod quantity;
pub mod asset;
pub mod terms;
pub mod contract;
pub mod note;
pub mod transaction;
pub mod limits;
pub mod rejection;
pub mod signature;
pub mod check;
pub mod bundle;
pub mod certificate;
pub mod entry;
pub mod setting;
pub mod governance;
#[doc(hidden)]
pub mod change;
pub mod history;
#[doc(hidden)]
pub mod coverage;
pub mod reference_retention;
pub mod effects;
pub mod event;
pub mod dependency;
pub mod outcome;
pub mod view;
pub mod parallel;
pub mod apply;
pub mod digest;
pub mod merkle;
pub mod head;
pub mod commitments;
pub mod receipt;
pub mod description;
pub mod batch;
pub mod books;
mod audience;
pub mod read_credential;
pub mod policy;
pub mod controls;

pub use asset::{AssetType, Symbol};
pub use contract::{Allocation, Contract, Grant, Position};
pub use event::{EventKind, SettlementEvent};
pub use head::{Head, SignedHead};
pub use identifier::{AtomicGroupId, BundleDigest, ClusterId, Hash, NoteId, OutputId, Party, TermsId, TransactionId};
pub use limits::Limits;
pub use note::{AssetDescription, Note, ReferenceTarget, SettlementReference};
pub use outcome::{OutcomeRecord, RecordedOutcome};
pub use quantity::{LogTime, Quantity, Sequence};
pub use read_credential::{Pass, UnsignedPass};
pub use receipt::Receipt;
pub use rejection::Rejection;
pub use terms::{Leg, Terms};
pub use transaction::{
    Body, Command, Input, Intent, Movements, Origin, Reference, Signature, SupplyChange, TermsAction, TermsEntry,
    Transaction, Unlock,
};

#[doc(hidden)]
pub use outcome::Outcome;

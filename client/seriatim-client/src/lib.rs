//! The SDK of Seriatim for applications outside its repository: the only crate that they depend on.
//!
//! ```toml
//! [dependencies]
//! seriatim-client = { git = "…" }      # this repository
//! tokio = { version = "1", features = ["macros", "rt-multi-thread"] }
//! ```
//!
//! Contains everything in crate `client`, and the ledger's types that its interface uses. Less common types are in
//! [`ledger`] and [`seams`].

pub use client::*;
pub use ledger;
pub use ledger::{
    AssetDescription, AssetType, Body, Command, Contract, EventKind, Intent, Leg, LogTime, OutcomeRecord, OutputId,
    Party, Pass, Position, Quantity, Receipt, Rejection, Sequence, SettlementEvent, SettlementReference, Signature,
    Symbol, Terms, TermsId, TransactionId, UnsignedPass,
};
pub use seams;
pub use seams::{Clock, Entropy, OsEntropy, SystemClock};

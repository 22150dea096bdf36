//! The recommended API: payments and trades that cannot settle twice.
//!
//! Connect to a [`Ledger`], open an [`Account`], and give every write a *reference*, your own unique name for it.
//!
//! ```
//! # client::example!(alice, bob, usd => {
//! let paid = alice.pay("P-1", bob.party(), usd.amount("100.50")?).await?;
//!
//! // After a timeout, a crash or any other failure, repeat the call.
//! let again = alice.pay("P-1", bob.party(), usd.amount("100.50")?).await?;
//! assert_eq!(again.transaction(), paid.transaction());
//! # });
//! ```
//!
//! # Guarantees
//!
//! * **A reference settles at most once.** A repeat returns the original [`Settlement`]. The same reference with different
//!   content fails with [`ErrorKind::ReferenceConflict`]. This holds across processes, desks and wallets for as long as the
//!   ledger retains references, which is for ever by default. [`Account::not_after`] makes later repeats safe, too.
//! * **`Ok` means that the write is on the ledger.** A rejection is an [`Error`], and its [`ErrorKind`] says what to do.
//! * **The books reconcile.** A [balance](Balance::total), plus the [changes](Event::changes) in the events after its cursor,
//!   equals any later balance, whichever tool wrote the transactions.
//! * **Cancelling a call only stops the wait.** The write continues in the background. Repeat the call to learn its outcome.
//! * **Concurrent calls need no coordination**, even in different processes. The account retries conflicts over its funds.

mod error;
mod amount;
mod settlement;
pub(crate) mod connection;
mod account;
mod signing;
mod reference_queue;
pub(crate) mod write;
mod referenced;
mod payments;
mod trade;
mod proposals;
mod holds;
mod transfers;
mod expiry;
mod swaps;
mod keys;
mod controller;
mod issuer;
mod reads;
mod cursor;
mod feed;
mod event_details;
pub(crate) mod events;
pub(crate) mod archived;
mod balances;
mod proof;

pub use account::Account;
pub use amount::{Amount, Asset};
pub use balances::Balance;
pub use connection::{Ledger, LedgerBuilder};
pub use controller::Controller;
pub use cursor::Cursor;
pub use error::{Error, ErrorKind};
pub use events::{Event, Events};
pub use issuer::{Holder, Holders};
pub use keys::Rotation;
pub use ledger::controls::{Powers, Restriction};
pub use proof::verify_proof;
pub use settlement::{Kind, Settlement, State, Transfer};
pub use signing::signer_refusal;
pub use swaps::SwapStep;
pub use trade::Trade;
pub use transfers::Legs;

/// The maximum number of concurrent lookups in one call, equal to the size of a page of proposals.
const CONCURRENT_LOOKUPS_MAX: usize = 1_000;

fn to_millis(time: std::time::Duration) -> u64 {
    seams::saturating::millis(time)
}

fn to_log_time(time: std::time::SystemTime) -> ledger::LogTime {
    ledger::LogTime::from_unix_millis(to_millis(time.duration_since(std::time::UNIX_EPOCH).unwrap_or_default()))
}

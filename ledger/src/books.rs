//! What transactions do to the holdings of parties. The SDK's events and the desk's statements both derive from this module.
//!
//! Outputs decide how much has moved. Events only explain it, and the unexplained rest is reported too. So the changes always add
//! up to the difference between two balances, whichever tool wrote the transactions.
//!
//! Nothing here is hashed or replicated, and nothing is part of the SDK's API.
#![expect(clippy::arithmetic_side_effects, reason = "an overflow of `MinorUnits` needs more than 2^63 quantities")]

mod balance;
pub mod hold;
mod movement;
mod changes;

pub use balance::{AssetBalance, AssetBalances, MinorUnits, add_to};
pub use changes::{Change, ChangeEvent, EventSource, changes_of};
pub use movement::{EventContent, MovementCause, PartyEffect, PartyMovement};

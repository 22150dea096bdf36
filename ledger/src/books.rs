//! Computes how transactions change the holdings of parties. The SDK's events and the desk's statements both derive
//! from this module.
//!
//! Balance changes are computed from outputs and then attributed to events. Any unattributed remainder is reported too,
//! so the changes always add up to the difference between two balances, whichever tool built the transactions.
//!
//! Nothing here is hashed or replicated, and nothing is part of the SDK's API.
#![expect(clippy::arithmetic_side_effects, reason = "an overflow of `MinorUnits` needs more than 2^63 quantities")]

mod balance;
pub mod hold;
mod movement;
mod changes;

pub use balance::{AssetBalance, AssetBalances, MinorUnits, add_to_balance};
pub use changes::{BalanceChange, BalanceChangeEvent, EventSource, derive_change_events};
pub use movement::{EventContent, MovementCause, PartyEffect, PartyMovement};

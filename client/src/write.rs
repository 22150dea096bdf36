//! The payment path that [`crate::settle`], the low-level [`crate::Account`], the wallet and the desk share.
//!
//! ```text
//! at_most_once ─► attempt: funding ─► Write::sign ─► submit, and rebuild_if_outdated
//!        └──────► lookup ─► Content::repeats ─► the original, or a conflict
//! ```
//! Each kind of write that one party makes is a variant of [`Write`], and a [`JointWrite`] has several payers. Callers
//! supply their lookup, funding and signer. This module serves the workspace's own crates, and is not part of the
//! released SDK.

pub(crate) mod legs;
pub(crate) mod request;
mod content;
mod joint;
mod kinds;
mod send;
mod housekeeping;
mod controls;
mod force;
mod at_most_once;

pub use crate::transaction::outcome::REDEMPTION_NONCE;
pub(crate) use at_most_once::look_up_reference_with;
pub use at_most_once::{FirstStep, WriteSteps, at_most_once, look_up_reference};
pub(crate) use content::fetch_body;
pub use content::{Content, have_same_legs, is_redemption};
pub use controls::{ControlChange, apply_controls, founding_changes, prepare_controls, refuse_controller};
pub use force::{ForceStep, ForcedTransfer};
pub use housekeeping::{EXPIRY_ROUND_DURATION_MIN, merge_positions, release_if_long_expired};
pub use joint::{JointWrite, NetDebts, check_transfer_legs, net_debts};
pub use kinds::Write;
pub(crate) use send::resolve_while;
pub use send::{rebuild_if_outdated, sign};

//! Issuer controls: freezes, pauses, allow lists and forced transfers, from protocol 13 on (decision 0027).
//!
//! This module is the only one that knows their encoding, apart from the checker's own implementation:
//!
//! * An issuer's id declares its [`Powers`]. Its controller has the same id with one more bit set.
//! * A [`Control`] is in force while a grant of the controller is unspent. Such grants make up a [`Flag`].
//! * A restricted transaction needs the controller's signature, and is rejected with code 116 without it.
//! * A forced transfer is a payment that the issuer and the controller sign instead of the holder.

mod issuer;
mod restriction;
mod force;
mod index;

pub use force::{Force, is_forced_payment};
pub use index::{HolderIndex, HolderRows, HoldersPage};
pub use issuer::{Control, ControlledIssuer, Flag, Powers, founding_key};
pub(crate) use restriction::{FlagCheck, changes_flags, flag_checks};
pub use restriction::{Restriction, RestrictionNotice, issuers_of_moved_assets};

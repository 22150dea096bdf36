//! The payment path that [`crate::settle`], the low-level [`crate::Account`], the wallet and the desk share.
//!
//! ```text
//! at_most_once ─► attempt: funding ─► Write::sign ─► submit, and rebuild_if_outdated
//!        └──────► lookup ─► Content::repeats ─► the original, or a conflict
//! ```
//! Each kind of write is a variant of [`Write`]. Callers supply their lookup, funding and signer. This module serves
//! the workspace's own crates, and is not part of the released SDK.

pub(crate) mod legs;
pub(crate) mod request;
mod content;
mod kinds;
mod send;
mod at_most_once;

pub(crate) use at_most_once::look_up_reference_with;
pub use at_most_once::{FirstStep, WriteSteps, at_most_once, look_up_reference};
pub use content::{Content, have_same_legs};
pub(crate) use content::{fetch_body, is_redemption};
pub use kinds::Write;
pub(crate) use send::resolve_while;
pub use send::{rebuild_if_outdated, sign};

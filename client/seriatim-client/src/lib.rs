#![doc = include_str!("../README.md")]

// Re-export items by name, because a released export can never be removed. Never re-export a whole module that other
// workspace crates extend. `scripts/check-sdk` checks the public API against the lists of released and reviewed
// exports.

pub mod toolkit;

pub use ::ledger::Party;
pub use client::settle;
pub use client::{Key, Signer, TlsFiles};
// Re-export the toolkit at the crate root for backward compatibility, without listing its items on the documentation's
// front page.
#[doc(no_inline)]
pub use toolkit::*;

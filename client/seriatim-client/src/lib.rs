#![doc = include_str!("../README.md")]

// Exports are permanent, so list items by name and never re-export a module that other workspace crates extend.
// `scripts/check-sdk` compares the result with the released and reviewed lists.

pub mod toolkit;

pub use ::ledger::Party;
pub use client::settle;
pub use client::{Key, Signer, TlsFiles};
// Provides the released paths without listing them on the front page.
#[doc(no_inline)]
pub use toolkit::*;

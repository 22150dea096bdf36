//! Ed25519 and P-256 keys in a hardware security module (HSM), used through PKCS#11 and named by RFC 7512 URIs.
//!
//! Invariants:
//! 1. A PIN is read when a login needs it. It is never part of a [`Uri`] or a [`Fault`].
//! 2. A process presents a rejected PIN to a token only once, because tokens lock after a few failures.
//! 3. A URI selects exactly one token and one key, or it is refused.
//! 4. Every signature is verified against the public key that was read when the key was opened.

mod fault;
mod uri;
mod module;
mod object;
mod key;

pub use fault::Fault;
pub use key::TokenKey;
pub use object::Algorithm;
pub use uri::Uri;

use std::sync::{Mutex, MutexGuard, PoisonError};

/// Ignores poisoning, because every update under these locks is a single step.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

//! Ed25519 and P-256 keys in a hardware security module (HSM), used through PKCS#11 and named by RFC 7512 URIs.
//!
//! Invariants:
//! 1. A PIN is read when a login needs it. It is never part of a [`Uri`] or a [`Fault`].
//! 2. A rejected PIN is not sent again, and a token's last login attempt is never used.
//! 3. A URI selects exactly one token and one key, or it is refused.
//! 4. Every signature is verified against the key's known public key.
//! 5. The vendor's library runs only on detached threads, and every wait for it has a deadline.

mod fault;
mod uri;
mod calls;
mod rejections;
mod module;
mod token;
mod object;
mod key;

pub use fault::Fault;
pub use key::{TEST_MESSAGE, TokenSigningKey};
pub use module::close_sessions;
pub use object::Algorithm;
pub use rejections::set_rejected_pins_fallback_directory;
pub use token::clear_rejected_pins;
pub use uri::Uri;

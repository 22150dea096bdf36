//! Mutual TLS connections, in which both sides authenticate with certificates issued by the cluster's own CA.
//!
//! ```text
//! Files ─► Identity (reloaded when the files change) ─► AcceptedStream: incoming connections, each with its Peer
//!                                                    └► Connector: outgoing connections to an expected role
//! ```
//!
//! All outgoing connections, including those without TLS, share the name lookups and the address selection of
//! [`Dialler`].
//!
//! Invariants:
//! 1. Only TLS 1.3. Sessions are never resumed, so every connection presents its certificates.
//! 2. A certificate's [`Role`], a URI in it, decides what its owner may do. Its host names do not.
//! 3. New files replace the old ones together or not at all: if any is unusable, the old ones stay in use.
//! 4. With a revocation list, no connection to or from a revoked peer opens or stays open.
//!
//! Deliberately absent: which role may call what (crate `node`), downloading revocation lists, and anything about the
//! ledger.

#![warn(clippy::missing_errors_doc)]

mod role;
mod fault;
mod files;
mod identity;
mod material;
mod expiry;
mod revocation;
mod peer;
mod accepted;
mod resolver;
mod dialler;
mod connector;
mod authority;
mod key_file;

pub use accepted::AcceptedStream;
pub use authority::{
    Authority, AuthorityFault, IssuedCertificate, KnownCertificate, LOOPBACK_NAMES, REVOCATION_LIST_FILE,
    default_subject, is_valid_for_names,
};
pub use connector::{ConnectFault, Connector, ExpectedServerRole, SecuredStream, find_connect_fault};
pub use dialler::{Dialler, connect_plain};
pub use fault::TlsFault;
pub use files::{Files, OwnFiles};
pub use identity::{ApplicationProtocol, Identity};
pub use key_file::{KeyFault, read_secret, read_seed, write_seed};
pub use peer::{Peer, PeerIdentityCell};
pub use resolver::{
    lookup_problems, prefetch, resolve, time_spent_in_first_lookup, timeout_excluding_lookup, with_lookup_problem,
};
pub use revocation::{RevocationLists, RevocationStatus};
pub use role::{Role, RoleSyntax};

/// The name of [`AcceptedStream`] in release 0.1.0.
#[deprecated = "use `AcceptedStream`"]
pub type Accepted = AcceptedStream;

// Re-export `ApplicationProtocol` under its name in release 0.1.0. A deprecated type alias would not work, because enum
// variants cannot be imported through an alias.
#[doc(hidden)]
pub use ApplicationProtocol as Protocol;

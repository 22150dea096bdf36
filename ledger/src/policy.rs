//! Signing policies, which separate a party's identity from its keys.
//!
//! A party's id is its *founding key*. Once the party has set a [`Policy`], the id is only a name, and the policy's
//! keys sign for it. Policies are replicated beside the UTXO set, and are never deleted.
//!
//! Invariants:
//! 1. Validators verify signatures against the keys that a transaction supplies. Replicas compare those keys with the policy.
//! 2. An unauthorised transaction gets no log position. Otherwise anyone could attach their own keys to a copy of a
//!    transaction, and have its id rejected permanently.
//! 3. A policy change either commits or gets no log position. It never depends on the UTXO set.

mod key;
mod rules;
mod change;
mod state;
mod authorization;
mod credential;
mod statement;

pub use authorization::{Authorization, AuthorizationFault, SIGNATURES_MAX, authorization_message};
pub use change::{PolicyAction, PolicyChange, SignedPolicyChange};
pub use credential::ReadCredential;
pub use key::{KeySignatures, P256Key, PublicKey, UnverifiedSignature};
pub use rules::{KEYS_MAX, Policy, PolicyFault, PolicyId, Quorum, Recovery};
pub use state::{ChangeRefusal, PendingRecovery, PolicyRecord, PolicyState, RecoveryClock};
pub use statement::{PolicyStatement, SignedPolicyStatement};

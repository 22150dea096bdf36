//! The context in which a transaction is built: its ledger, limits, expiry and nonce.

use ledger::check::LedgerIdentity;
use ledger::transaction::SeenHead;
use ledger::{Body, Intent, Limits, LogTime, Party};

/// The parameters that every transaction needs: its ledger, limits, expiry and nonce.
#[derive(Debug, Clone, Copy)]
pub struct Context {
    /// The identity of the ledger.
    pub identity: LedgerIdentity,
    /// The ledger's limits.
    pub limits: Limits,
    /// The transaction's expiry. It cannot commit at or after this log time.
    pub valid_until: LogTime,
    /// A number that distinguishes otherwise identical transactions.
    pub nonce: u64,
}

impl Context {
    /// Returns this context with its expiry capped at `limit`.
    #[doc(hidden)]
    #[must_use]
    pub fn with_expiry_limit(self, limit: Option<LogTime>) -> Self {
        Self { valid_until: limit.map_or(self.valid_until, |limit| limit.min(self.valid_until)), ..self }
    }

    pub(crate) fn build_body(&self, seen_head: Option<SeenHead>, signers: Vec<Party>, intent: Intent) -> Body {
        Body {
            cluster: self.identity.cluster,
            group: self.identity.group,
            valid_until: self.valid_until,
            nonce: self.nonce,
            seen_head,
            signers,
            intent,
            notes: Vec::new(),
            atomic: None,
        }
    }
}

/// The ledger head to include in a new transaction, or `None` if the client does not sign observed heads.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ObservedHead(pub(crate) Option<SeenHead>);

impl ObservedHead {
    /// Returns the ledger head to include in a transaction with these signers. Returns `None` unless there is exactly
    /// one signer, because counterparties on release 0.3.0 or earlier refuse to sign a transaction that includes a
    /// head.
    pub(crate) fn head_if_single_signer(self, signers: &[Party]) -> Option<SeenHead> {
        self.0.filter(|_| signers.len() == 1)
    }
}

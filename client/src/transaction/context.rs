//! The context in which a transaction is built: its ledger, limits, expiry and nonce.

use ledger::check::LedgerIdentity;
use ledger::transaction::SeenHead;
use ledger::{Body, Intent, Limits, LogTime, Party};

/// The parameters of a transaction other than its intent: its ledger, limits, expiry and nonce.
#[derive(Debug, Clone, Copy)]
pub struct Context {
    /// The identity of the ledger.
    pub identity: LedgerIdentity,
    /// The ledger's limits.
    pub limits: Limits,
    /// The transaction's expiry. It cannot commit at or after this log time.
    pub valid_until: LogTime,
    /// Distinguishes transactions that are otherwise equal.
    pub nonce: u64,
}

impl Context {
    /// Returns this context with its expiry capped at `limit`.
    pub(crate) fn not_after(self, limit: Option<LogTime>) -> Self {
        Self { valid_until: limit.map_or(self.valid_until, |limit| limit.min(self.valid_until)), ..self }
    }

    pub(crate) fn body(&self, seen_head: Option<SeenHead>, signers: Vec<Party>, intent: Intent) -> Body {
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
    /// Returns the observed head only if the transaction has a single signer, because counterparties up to release
    /// 0.3.0 refuse to co-sign a head.
    pub(crate) fn for_signers(self, signers: &[Party]) -> Option<SeenHead> {
        self.0.filter(|_| signers.len() == 1)
    }
}

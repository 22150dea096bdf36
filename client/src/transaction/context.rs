//! The envelope that every transaction is built in.

use ledger::check::LedgerIdentity;
use ledger::transaction::SeenHead;
use ledger::{Body, Intent, Limits, LogTime, Party};

/// The envelope of a transaction: everything except its intent.
#[derive(Debug, Clone, Copy)]
pub struct Context {
    /// The identity of the ledger.
    pub identity: LedgerIdentity,
    /// The ledger's limits.
    pub limits: Limits,
    /// The log time from which on the transaction can no longer happen.
    pub valid_until: LogTime,
    /// Distinguishes transactions that are otherwise equal.
    pub nonce: u64,
}

impl Context {
    /// The same envelope, valid no longer than `limit`.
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

/// The head that a client has chosen for a new transaction, if the client signs heads.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ObservedHead(pub(crate) Option<SeenHead>);

impl ObservedHead {
    /// The head for a transaction with these signers. Counterparties up to release 0.3.0 refuse to co-sign a head.
    pub(crate) fn for_signers(self, signers: &[Party]) -> Option<SeenHead> {
        self.0.filter(|_| signers.len() == 1)
    }
}

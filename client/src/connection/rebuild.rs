//! Decides whether to rebuild a transaction that failed because of its expiry time, or because of the ledger head that
//! the client included in it. The caller is responsible for funding the new transaction.

use ledger::Rejection;

use crate::connection::client::Client;
use crate::transaction::outcome::Outcome;

/// The maximum number of times that a transaction is rebuilt with a new expiry and head. One rebuild is enough unless a
/// lagging node reports an outdated validity limit or head.
pub(crate) const REBUILDS_MAX: u32 = 3;

/// Counts how often an operation's transaction has been rebuilt with a new expiry and head.
#[derive(Debug, Default)]
pub(crate) struct RebuildCounter {
    count: u32,
}

impl RebuildCounter {
    /// Corrects the client's clock from the outcome, and returns whether to build the transaction again. If so, no copy
    /// of the old transaction can commit.
    pub(crate) fn should_rebuild(&mut self, client: &Client, outcome: &Outcome) -> bool {
        client.observe_log_time(outcome);
        // Rebuild only after the first expiry. That rejection corrects the client's clock, so a second expiry must have
        // another cause.
        let is_first_expiry = self.count == 0 && matches!(outcome.rejection(), Some(Rejection::Expired { .. }));
        let is_outdated = is_first_expiry || outcome.is_valid_for_too_long() || outcome.is_rejected_for_unknown_head();
        self.count += u32::from(is_outdated);
        is_outdated && self.count <= REBUILDS_MAX
    }
}

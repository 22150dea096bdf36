//! The rule for replacing a transaction whose expiry or head the ledger did not accept. Callers handle funding themselves.

use ledger::Rejection;
use proto::Problem;

use crate::connection::client::Client;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::outcome::Outcome;

/// The maximum number of times that a transaction is rebuilt. One rebuild is enough unless a lagging node reports an
/// old limit or head.
pub(crate) const REBUILDS_MAX: u32 = 3;

/// Counts the rebuilds of one operation.
#[derive(Debug, Default)]
pub struct Rebuilds {
    count: u32,
}

impl Rebuilds {
    /// Corrects the client's clock from the outcome, and returns whether to build the transaction again. If so, no copy of the old
    /// transaction can commit.
    pub fn should_rebuild(&mut self, client: &Client, outcome: &Outcome) -> bool {
        client.learn_time(outcome);
        // the first expiry corrects the client's clock, so a second expiry has another cause
        let is_first_expiry = self.count == 0 && matches!(outcome.rejection(), Some(Rejection::Expired { .. }));
        let is_outdated = is_first_expiry || outcome.is_valid_for_too_long() || outcome.has_unknown_head();
        self.count += u32::from(is_outdated);
        is_outdated && self.count <= REBUILDS_MAX
    }

    /// Gives a transaction a new expiry and head.
    ///
    /// # Errors
    /// Returns the same errors as [`Client::begin`].
    pub async fn renew(client: &Client, transaction: &mut TransactionBuilder) -> Result<(), Problem> {
        let (context, head) = client.context_and_head().await?;
        transaction.renew(context).observed_head = head;
        Ok(())
    }
}

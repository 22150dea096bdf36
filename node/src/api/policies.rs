//! Reads signing policies. Policies are public even on a private ledger, because counterparties and holders of recovery
//! keys need them.

use std::sync::Arc;

use ledger::policy::{PolicyRecord, PolicyState, RecoveryClock, SignedPolicyStatement};
use ledger::{Head, Party, Sequence};
use proto::Problem;
use proto::convert::Consistency;

use super::{Api, ReaderIdentity};

/// The maximum number of parties in one request.
const PARTIES_PER_REQUEST_MAX: usize = 256;
/// The maximum number of policy changes in one page.
const POLICY_CHANGES_PER_PAGE_MAX: usize = 64;

/// The policy state of each requested party, if it has a policy, with the head and recovery clock at the time of the
/// read.
pub(super) type PolicySnapshot = (Vec<Option<Arc<PolicyState>>>, Head, RecoveryClock);

impl Api {
    /// Returns the current policies of `parties`, in the same order.
    ///
    /// # Errors
    /// Fails if there are too many parties, or this node cannot provide the requested read consistency in time.
    pub async fn policies(&self, parties: Vec<Party>, consistency: Consistency) -> Result<PolicySnapshot, Problem> {
        if parties.len() > PARTIES_PER_REQUEST_MAX {
            let reason = format!("has more than {PARTIES_PER_REQUEST_MAX} entries: send several requests");
            return Err(Problem::bad_request("parties", reason));
        }
        self.await_freshness(consistency).await?;
        self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.policies(&parties)).await
    }

    /// Returns a page of a party's signing policy changes, oldest first, and whether more pages follow.
    ///
    /// # Errors
    /// Fails if this node cannot provide the requested read consistency in time.
    pub async fn policy_changes(
        &self,
        party: Party,
        after_revision: u64,
        consistency: Consistency,
    ) -> Result<(Vec<PolicyRecord>, bool), Problem> {
        self.await_freshness(consistency).await?;
        let mut records = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| {
                state.policy_changes(&party, after_revision, POLICY_CHANGES_PER_PAGE_MAX + 1)
            })
            .await?;
        let has_more = records.len() > POLICY_CHANGES_PER_PAGE_MAX;
        records.truncate(POLICY_CHANGES_PER_PAGE_MAX);
        Ok((records, has_more))
    }

    /// Returns a statement, signed by the cluster's nodes, of the party's signing policy at log position `sequence`.
    /// Returns `None` if the party had no policy.
    ///
    /// # Errors
    /// Fails if this node does not reach the log position in time.
    pub async fn policy_statement(
        &self,
        party: Party,
        sequence: Sequence,
    ) -> Result<Option<SignedPolicyStatement>, Problem> {
        self.await_freshness(Consistency::AtLeast(Sequence::new(sequence.get().saturating_add(1)))).await?;
        let found = self
            .read_visible_ledger(&ReaderIdentity::anonymous(), move |state| state.policy_statement(party, sequence))
            .await?;
        let Some(statement) = found else { return Ok(None) };
        Ok(Some(self.replica()?.signed_policy(statement, sequence).await))
    }
}

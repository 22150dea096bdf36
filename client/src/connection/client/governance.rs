//! Reads a ledger's settings, and reads and submits the configuration changes that its governors sign.

use ledger::governance::{GovernanceStatus, SignedChange};
use ledger::identifier::canonical_bytes;
use proto::convert::{self, Consistency};
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;
use seams::saturating;

use super::{Client, invalid_response};

impl Client {
    /// Returns the ledger's settings as reported by one node. The response is not verified.
    ///
    /// # Errors
    /// If no node responds before the client's deadline. Nodes that do not support protocol 8 respond with
    /// [`ProblemKind::Unsupported`].
    #[compiled_once]
    pub async fn governance(&self, consistency: Consistency) -> Result<GovernanceStatus, Problem> {
        Ok(self.fetch_governance_page(None, consistency).await?.0)
    }

    /// Returns the ledger's settings and the signed changes that led to them, starting with change number `first`.
    /// Changes are numbered from 1. Nothing is verified.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::governance`].
    #[compiled_once]
    pub async fn signed_changes(
        &self,
        first: u64,
        consistency: Consistency,
    ) -> Result<(GovernanceStatus, Vec<SignedChange>), Problem> {
        let (mut next, mut changes) = (first.max(1), Vec::new());
        loop {
            let (status, page) = self.fetch_governance_page(Some(next), consistency).await?;
            let is_empty = page.is_empty();
            next = next.saturating_add(saturating::to_u64(page.len()));
            changes.extend(page);
            if next > status.changes {
                return Ok((status, changes));
            }
            if is_empty || changes.len() > FETCHED_CHANGES_MAX {
                return Err(Problem::new(ProblemKind::DoubtfulAnswer, "the node's list of signed changes has no end"));
            }
        }
    }

    async fn fetch_governance_page(
        &self,
        first_change: Option<u64>,
        consistency: Consistency,
    ) -> Result<(GovernanceStatus, Vec<SignedChange>), Problem> {
        let request = wire::GetGovernanceRequest { first_change, consistency: Some(consistency.into()) };
        let attempt = |node: std::sync::Arc<dyn crate::connection::api::LedgerApi>| async move {
            let response = node.get_governance(request).await?;
            let changes = response.changes.iter().map(|change| convert::decode_canonical("changes", change));
            let decoded = convert::decode_canonical("status", &response.status)
                .and_then(|status| Ok((status, changes.collect::<Result<_, _>>()?)));
            decoded.map_err(|fault| invalid_response(&fault))
        };
        self.call(attempt).await
    }

    /// Submits a change that enough governors have signed, and returns a human-readable result. Safe to retry. The
    /// first governors are appointed through the admin API instead.
    ///
    /// # Errors
    /// If the change would have no effect, or no node confirms it in time.
    #[compiled_once]
    pub async fn submit_change(&self, signed: &SignedChange) -> Result<String, Problem> {
        let request = wire::SubmitChangeRequest { change: canonical_bytes(signed).into() };
        Ok(self.call_mutating(|node| node.submit_change(request.clone())).await?.message)
    }
}

/// The maximum number of signed changes that one call collects, enough for ten a day for decades. A Byzantine node
/// could otherwise send an endless list.
const FETCHED_CHANGES_MAX: usize = 100_000;

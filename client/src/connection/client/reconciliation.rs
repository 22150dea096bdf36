//! Linearizable reads for reconciliation: balances, log positions and bulk reference lookups.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::try_join_all;
use futures::{FutureExt, StreamExt, TryStreamExt, stream};
use ledger::reference_retention::ReferenceStatus;
use ledger::{AssetType, LogTime, Party, SettlementReference};
use proto::convert::{self, Balances, Consistency, LogPosition, REFERENCES_PER_LOOKUP_MAX};
use proto::wire::find_position_request::After;
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;

use super::read_credentials::CredentialSelection;
use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;
use crate::connection::holdings::snapshot;
use crate::transaction::outputs::sum_outputs;

/// The maximum number of pages of references that one lookup requests concurrently.
const CONCURRENT_PAGES_MAX: usize = 16;

impl Client {
    /// Returns an owner's balance of `asset`, or of all assets if `asset` is `None`. Funds in allocations that have
    /// expired by `now` are reported as free.
    #[compiled_once]
    pub(crate) async fn balances(
        &self,
        owner: Party,
        asset: Option<AssetType>,
        now: LogTime,
    ) -> Result<Balances, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let credentials = self.encoded_credentials(CredentialSelection::Listed(&[owner])).await?;
            let (owner, asset) = (Bytes::copy_from_slice(owner.as_bytes()), asset.as_ref().map(convert::asset_to_wire));
            let response = node
                .get_balances(wire::GetBalancesRequest { owner, asset, now_ms: now.unix_millis(), passes: credentials })
                .await?;
            Balances::try_from(&response).map_err(|fault| invalid_response(&fault))
        };
        match self.call_and_observe_head(attempt, |balances| &balances.head).await {
            Err(problem) if matches!(problem.kind, ProblemKind::Unsupported | ProblemKind::MessageTooLarge) => {
                let (outputs, head) = snapshot(self, &owner).await?;
                Ok(Balances { head, balances_by_asset: sum_outputs(&outputs, asset, now) })
            }
            result => result,
        }
    }

    /// Looks up the log position that the `after` selector identifies. If `after` is `None`, returns the position just
    /// before the oldest retained batch.
    #[compiled_once]
    pub(crate) async fn find_log_position(&self, after: Option<After>) -> Result<LogPosition, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let response = node.find_position(wire::FindPositionRequest { after }).await?;
            LogPosition::try_from(&response).map_err(|fault| invalid_response(&fault))
        };
        self.call_and_observe_head(attempt, |position| &position.newest_head).await.map_err(with_upgrade_hint)
    }

    /// Returns the status of each reference, in input order. There is no limit on the number of references.
    #[compiled_once]
    pub(crate) async fn reference_statuses(
        &self,
        references: &[(Party, SettlementReference)],
    ) -> Result<Vec<ReferenceStatus>, Problem> {
        let pages: Vec<_> =
            references.chunks(REFERENCES_PER_LOOKUP_MAX).map(|page| self.fetch_reference_page(page).boxed()).collect();
        stream::iter(pages).buffered(CONCURRENT_PAGES_MAX).try_concat().await
    }

    async fn fetch_reference_page(
        &self,
        page: &[(Party, SettlementReference)],
    ) -> Result<Vec<ReferenceStatus>, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let (credentials, references) = (
                self.encoded_credentials(CredentialSelection::All).await?,
                page.iter().map(convert::party_reference_to_wire).collect(),
            );
            let response = node.get_references(wire::GetReferencesRequest { references, passes: credentials }).await?;
            let statuses: Result<Vec<_>, _> = response.statuses.iter().map(ReferenceStatus::try_from).collect();
            let statuses = statuses.map_err(|fault| invalid_response(&fault))?;
            let is_requested = statuses.len() == page.len()
                && statuses.iter().zip(page).all(|(status, (party, reference))| {
                    status.found.iter().all(|(event, _)| event.has_reference(party, reference))
                });
            is_requested
                .then_some(statuses)
                .ok_or_else(|| Problem::new(ProblemKind::DoubtfulAnswer, "the response is about other references"))
        };
        if page.len() > 1 {
            match self.call_and_observe_head(attempt, |statuses| &statuses[statuses.len() - 1].head).await {
                Err(problem) if problem.kind == ProblemKind::Unsupported => {}
                statuses => return statuses,
            }
        }
        try_join_all(page.iter().map(|(party, it)| self.reference_status(party, it, Consistency::Linearizable))).await
    }
}

pub(super) fn with_upgrade_hint(problem: Problem) -> Problem {
    if problem.kind != ProblemKind::Unsupported {
        return problem;
    }
    Problem::new(
        problem.kind,
        "this call needs nodes of release 0.5.0 or later: upgrade the cluster before its applications",
    )
}

//! Linearizable reads for reconciliation: balances and log positions.

use std::sync::Arc;

use bytes::Bytes;
use ledger::{AssetType, LogTime, Party};
use proto::convert::{self, Balances, LogPosition};
use proto::wire::find_position_request::After;
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;

use super::read_credentials::CredentialSelection;
use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;
use crate::connection::holdings::snapshot;
use crate::transaction::outputs::sum_outputs;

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

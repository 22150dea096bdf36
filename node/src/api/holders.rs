//! Serves reads of the holders of assets with issuer controls.

use ledger::Party;
use proto::convert::{self, Consistency, HolderStatus};
use proto::{Problem, ProblemKind, wire};
use state::HOLDERS_LAG_TRANSACTIONS_MAX;

use super::reads::{HOLDINGS_PAGE_MAX, page_size, parse_holdings_cursor, to_holdings};
use super::{Api, ReaderIdentity};

/// The maximum number of holders in one page, which is about a megabyte.
const HOLDERS_PAGE_MAX: usize = 16_384;

impl Api {
    pub(crate) async fn holders(
        &self,
        reader: &ReaderIdentity,
        request: &wire::ListHoldersRequest,
    ) -> Result<wire::ListHoldersResponse, Problem> {
        let (asset, batch) = (convert::asset(request.asset.as_ref())?, request.batch);
        let after = (!request.after.is_empty()).then(|| convert::identifier("after", &request.after)).transpose()?;
        let limit = page_size(request.limit, HOLDERS_PAGE_MAX);
        self.await_freshness(Consistency::Linearizable).await?;
        let page = self.read_visible_ledger(reader, move |state| state.holders(&asset, batch, after, limit)).await?;
        page.as_ref().map(Into::into).ok_or_else(|| {
            let message = format!(
                "the ledger has not reached the list's batch, or is too far beyond it (at most \
                 {HOLDERS_LAG_TRANSACTIONS_MAX} transactions): list the holders again"
            );
            Problem::new(ProblemKind::PositionUnavailable, message)
        })
    }

    pub(crate) async fn holder(
        &self,
        reader: &ReaderIdentity,
        request: &wire::GetHolderRequest,
    ) -> Result<wire::GetHolderResponse, Problem> {
        let asset = convert::asset(request.asset.as_ref())?;
        let holder: Party = convert::identifier("holder", &request.holder)?;
        let after = parse_holdings_cursor(&request.after)?;
        let limit = if request.limit == 0 { 0 } else { page_size(request.limit, HOLDINGS_PAGE_MAX) };
        self.await_freshness(Consistency::Linearizable).await?;
        let (page, restriction) =
            self.read_visible_ledger(reader, move |state| state.holder(&asset, &holder, after.as_ref(), limit)).await?;
        Ok((&HolderStatus { holdings: to_holdings(page), restriction }).into())
    }
}

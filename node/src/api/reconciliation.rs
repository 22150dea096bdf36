//! Linearizable reads that applications use for reconciliation: balances, log positions and bulk lookups.

use ledger::{LogTime, TermsId, TransactionId};
use proto::convert::{self, Balances, Consistency, REFERENCES_PER_LOOKUP_MAX};
use proto::{Problem, ProblemKind, wire};
use state::BalanceScan;

use super::reads::{proposals_for_terms, transaction_status};
use super::{Api, ReaderIdentity};

/// The maximum number of assets in one response, which limits its size to about a megabyte.
const ASSETS_PER_RESPONSE_MAX: usize = 10_000;

impl Api {
    pub(crate) async fn balances(
        &self,
        reader: &ReaderIdentity,
        request: &wire::GetBalancesRequest,
    ) -> Result<wire::Balances, Problem> {
        let owner = convert::identifier("owner", &request.owner)?;
        let asset = request.asset.as_ref().map(|asset| convert::asset(Some(asset))).transpose()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let mut scan = BalanceScan::new(&owner, asset.as_ref(), LogTime::from_unix_millis(request.now_ms));
        // Each page is a separate job, so that a long scan stops when the caller disconnects.
        loop {
            let head;
            (head, scan) = self
                .read_visible_ledger(reader, move |state| Ok((state.scan_balances(&owner, &mut scan)?, scan)))
                .await?;
            if scan.balances().len() > ASSETS_PER_RESPONSE_MAX {
                let message = format!(
                    "the party holds more than {ASSETS_PER_RESPONSE_MAX} assets: name one, or list its holdings"
                );
                return Err(Problem::new(ProblemKind::MessageTooLarge, message));
            }
            if let Some(head) = head {
                return Ok((&Balances { head, balances_by_asset: scan.balances().clone() }).into());
            }
        }
    }

    pub(crate) async fn find_log_position(
        &self,
        request: wire::FindPositionRequest,
    ) -> Result<wire::LogPosition, Problem> {
        self.await_freshness(Consistency::Linearizable).await?;
        self.read_visible_ledger(&ReaderIdentity::anonymous(), move |state| {
            state.find_log_position(request).map(Into::into)
        })
        .await
    }

    /// Looks up many references, transactions and terms with one linearizable read.
    pub(crate) async fn look_up_in_bulk(
        &self,
        reader: &ReaderIdentity,
        request: &wire::GetReferencesRequest,
    ) -> Result<wire::ReferenceStatuses, Problem> {
        if request.references.len() + request.transactions.len() + request.terms.len() > REFERENCES_PER_LOOKUP_MAX {
            return Err(Problem::bad_request(
                "references",
                format!("has more than {REFERENCES_PER_LOOKUP_MAX} elements: split the request"),
            ));
        }
        let references: Vec<_> = request.references.iter().map(convert::reference).collect::<Result<_, _>>()?;
        let transactions: Vec<TransactionId> =
            request.transactions.iter().map(|id| convert::identifier("transactions", id)).collect::<Result<_, _>>()?;
        let terms: Vec<TermsId> =
            request.terms.iter().map(|id| convert::identifier("terms", id)).collect::<Result<_, _>>()?;
        self.await_freshness(Consistency::Linearizable).await?;
        self.read_visible_ledger(reader, move |state| {
            let transactions = transactions.iter().map(|id| Ok((&transaction_status(state, id, false)?).into()));
            let terms = terms.iter().map(|id| Ok((&proposals_for_terms(state, id)?).into()));
            Ok(wire::ReferenceStatuses {
                statuses: state.reference_statuses(&references)?.iter().map(Into::into).collect(),
                transactions: transactions.collect::<Result<_, Problem>>()?,
                terms: terms.collect::<Result<_, Problem>>()?,
            })
        })
        .await
    }
}

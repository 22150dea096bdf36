//! Settles several trades in one netting transaction, using each party's reference at most once.

use std::collections::{BTreeMap, BTreeSet};

use client::NettedTrade;
use client::strategy::{NettingFault, Unsettled, settle_netted};
use futures::future::join_all;
use ledger::controls::{Restriction, RestrictionNotice};

use super::Settler;
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::model::record::SettlementRecord;

/// The reason that a set of trades could not be netted.
#[derive(Debug)]
pub(crate) struct NettingFailure {
    /// The index of the trade that caused the failure, if a single trade did.
    pub(crate) trade_index: Option<usize>,
    /// The underlying error. It may reveal any party's data, so it must not be shown to callers.
    pub(crate) error: EngineError,
    /// The index of each trade that an issuer's controls stop, with the restriction.
    pub(crate) restricted_trades: Vec<(usize, Restriction)>,
}

fn unattributed_failure(error: impl Into<EngineError>) -> NettingFailure {
    NettingFailure { trade_index: None, error: error.into(), restricted_trades: Vec::new() }
}

impl Settler {
    /// Settles queued trades atomically and returns their records. The callers' rights were checked when the trades
    /// were queued.
    pub(crate) async fn net_queued_trades(
        &self,
        trades: Vec<NettedTrade>,
    ) -> Result<Vec<SettlementRecord>, NettingFailure> {
        let references: Vec<_> = trades.iter().flat_map(|trade| trade.references.clone()).collect();
        self.committer.with_locks(&references, self.net_unless_used(trades)).await
    }

    async fn net_unless_used(&self, trades: Vec<NettedTrade>) -> Result<Vec<SettlementRecord>, NettingFailure> {
        let committer = &self.committer;
        // Check the journal for references that are already in use. Unlike the ledger, the journal also detects pruned
        // references and references that only look identical.
        for (index, trade) in trades.iter().enumerate() {
            if committer
                .settlement_lookup
                .find_all_for_own_parties(&trade.references)
                .await
                .map_err(unattributed_failure)?
                .iter()
                .any(Option::is_some)
            {
                let error = EngineError::ReferenceTaken("its reference is already in use".to_owned());
                return Err(NettingFailure { trade_index: Some(index), ..unattributed_failure(error) });
            }
        }
        let legs = trades.iter().flat_map(|trade| &trade.terms.legs);
        let accounts: BTreeSet<_> = legs.flat_map(|leg| [(leg.payer, leg.asset), (leg.receiver, leg.asset)]).collect();
        let signers = accounts.into_iter().map(|(party, asset)| Ok((self.names.signer(&party)?, asset)));
        let signers = signers.collect::<Result<Vec<_>, EngineError>>().map_err(unattributed_failure)?;
        let swappers = committer.strategies.swappers_for_accounts(signers).await.map_err(unattributed_failure)?;
        let all_terms: Vec<_> = trades.iter().map(|trade| trade.terms.id()).collect();
        let settlement = match settle_netted(swappers, trades.clone()).await {
            Ok(settlement) => settlement,
            Err(NettingFault { trade, reason, .. }) => {
                let is_restricted =
                    matches!(&reason, Unsettled::Rejected(rejection) if RestrictionNotice::of(rejection).is_some());
                let restricted_trades =
                    if is_restricted { self.find_restricted_trades(&trades).await } else { Vec::new() };
                return Err(NettingFailure { trade_index: trade, error: reason.into(), restricted_trades });
            }
        };
        committer.wait_until_journalled(settlement.batch, settlement.kept).await;
        let mut records = Vec::with_capacity(all_terms.len());
        for terms in all_terms {
            let record = committer
                .journal
                .find_by_terms(terms)
                .await
                .map_err(outcome_unknown_error)
                .map_err(unattributed_failure)?;
            records.push(
                record.ok_or_else(|| {
                    unattributed_failure(outcome_unknown_error("the settlement is not in the journal"))
                })?,
            );
        }
        Ok(records)
    }

    /// Finds the trades with a restricted party or a paused asset. A failed read is ignored, because the next netting
    /// transaction fails in the same way.
    async fn find_restricted_trades(&self, trades: &[NettedTrade]) -> Vec<(usize, Restriction)> {
        let accounts = |trade: &NettedTrade| {
            Vec::from_iter(trade.terms.legs.iter().flat_map(|leg| [(leg.payer, leg.asset), (leg.receiver, leg.asset)]))
        };
        let read = |account @ (party, asset)| async move {
            Some((account, self.client.restriction(&asset, party).await.ok()??))
        };
        let reads = trades.iter().flat_map(accounts).collect::<BTreeSet<_>>().into_iter().map(read);
        let restrictions: BTreeMap<_, _> = join_all(reads).await.into_iter().flatten().collect();
        let restriction_of = |trade| accounts(trade).iter().find_map(|account| restrictions.get(account).copied());
        trades.iter().enumerate().filter_map(|(index, trade)| Some((index, restriction_of(trade)?))).collect()
    }
}

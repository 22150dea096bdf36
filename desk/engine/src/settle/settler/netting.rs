//! Brings trades onto the ledger together, in one transaction, once for the references of all their parties.

use std::collections::BTreeSet;

use client::NettedTrade;
use client::strategy::{NettingFault, settle_netted};
use ledger::NoteId;

use super::Settler;
use crate::base::error::{EngineError, outcome_unknown};
use crate::model::record::SettlementRecord;

/// Why trades have not settled together.
#[derive(Debug)]
pub(crate) struct NettingFailure {
    /// The place of the trade that is the cause, if it is one trade's.
    pub(crate) trade: Option<usize>,
    /// It may tell of any of the parties, so it is for no caller.
    pub(crate) error: EngineError,
}

fn of_all(error: impl Into<EngineError>) -> NettingFailure {
    NettingFailure { trade: None, error: error.into() }
}

impl Settler {
    /// Settles all or none, and returns their records. The rights of their callers were checked when they were kept.
    pub(crate) async fn net_queued(&self, trades: Vec<NettedTrade>) -> Result<Vec<SettlementRecord>, NettingFailure> {
        let committer = &self.committer;
        // in the order in which a swap takes them
        let references = trades.iter().flat_map(|trade| &trade.references);
        let ids: BTreeSet<NoteId> = references.map(|(by, it)| NoteId::of_reference(by, it)).collect();
        let locks: Vec<_> = ids.iter().map(|id| committer.locks.of(*id.as_bytes())).collect();
        let mut guards = Vec::with_capacity(locks.len());
        for lock in &locks {
            guards.push(lock.lock().await);
        }
        // the journal also knows references that the ledger has forgotten, and those that look alike
        for (place, trade) in trades.iter().enumerate() {
            if committer.lookup.recall_all(&trade.references).await.map_err(of_all)?.iter().any(Option::is_some) {
                let error = EngineError::ReferenceTaken("its reference is already in use".to_owned());
                return Err(NettingFailure { trade: Some(place), error });
            }
        }
        let legs = trades.iter().flat_map(|trade| &trade.terms.legs);
        let accounts: BTreeSet<_> = legs.flat_map(|leg| [(leg.payer, leg.asset), (leg.receiver, leg.asset)]).collect();
        let signed = accounts.into_iter().map(|(party, asset)| Ok((self.names.signer(&party)?, asset)));
        let signed = signed.collect::<Result<Vec<_>, EngineError>>().map_err(of_all)?;
        let swappers = committer.strategies.swappers(signed).await.map_err(of_all)?;
        let all_terms: Vec<_> = trades.iter().map(|trade| trade.terms.id()).collect();
        let failure = |NettingFault { trade, reason, .. }| NettingFailure { trade, error: reason.into() };
        let settled = settle_netted(swappers, trades).await.map_err(failure)?;
        committer.until_recorded(settled.batch, settled.kept).await;
        let mut records = Vec::with_capacity(all_terms.len());
        for terms in all_terms {
            let recorded = committer.journal.of_terms(terms).await.map_err(outcome_unknown).map_err(of_all)?;
            records.push(recorded.ok_or_else(|| of_all(outcome_unknown("the settlement is not in the journal")))?);
        }
        Ok(records)
    }
}

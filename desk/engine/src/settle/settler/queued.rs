//! Submits queued instructions to the ledger. The callers' rights were checked when the instructions were queued.

use client::Proposal;
use client::strategy::Request;
use ledger::{Allocation, Origin, Party, SettlementReference, Terms};

use super::{Commit, Settler};
use crate::base::error::EngineError;
use crate::model::caller::UnrestrictedCaller;
use crate::model::record::SettlementRecord;
use crate::settle::proposals::allocation_output;
use crate::settle::resolver::LedgerAction;
use crate::settle::swap::DeskSwap;

impl Settler {
    pub(crate) async fn commit_queued_instruction(
        &self,
        party: &Party,
        reference: &SettlementReference,
        action: &LedgerAction,
    ) -> Result<SettlementRecord, EngineError> {
        Commit {
            settler: self,
            caller: &UnrestrictedCaller,
            party: *party,
            reference,
            second_reference: None,
            action,
            not_after: None,
        }
        .run()
        .await
    }

    pub(crate) async fn settle_queued_swap(&self, swap: &DeskSwap) -> Result<SettlementRecord, EngineError> {
        let (party, reference) = &swap.references[0];
        self.commit_queued_instruction(party, reference, &LedgerAction::Swap(Box::new(swap.clone()))).await
    }

    /// Accepts a seller's offer for a queued instruction. Spends exactly the given allocation, because a later
    /// allocation with the same terms may be an offer for another date.
    pub(crate) async fn accept_offer(
        &self,
        party: &Party,
        reference: &SettlementReference,
        terms: &Terms,
        allocation: &(Origin, Allocation),
    ) -> Result<SettlementRecord, EngineError> {
        let committer = &self.committer;
        if committer.settlement_lookup.find_for_own_party(*party, *party, reference).await?.is_some() {
            return Err(EngineError::ReferenceTaken("its reference is already in use".to_owned()));
        }
        let request =
            Request::Settle(Proposal { terms: terms.clone(), allocations: vec![allocation_output(allocation)] });
        committer
            .settle_with_strategy(&UnrestrictedCaller, &self.names.signer(party)?, request, reference, None, None)
            .await?;
        committer.read_committed(*party, reference).await
    }
}

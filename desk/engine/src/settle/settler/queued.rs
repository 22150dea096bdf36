//! Submits queued instructions to the ledger. The callers' rights were checked when the instructions were queued.

use client::Proposal;
use client::strategy::Request;
use ledger::{Allocation, Origin, Party, SettlementReference, Terms};

use super::Settler;
use crate::base::error::{EngineError, outcome_unknown};
use crate::model::caller::KeyOwner;
use crate::model::record::SettlementRecord;
use crate::settle::proposals::allocation_output;
use crate::settle::resolver::Commitment;
use crate::settle::swap::DeskSwap;

impl Settler {
    pub(crate) async fn commit_queued(
        &self,
        party: &Party,
        reference: &SettlementReference,
        commitment: &Commitment,
    ) -> Result<SettlementRecord, EngineError> {
        self.committer.commit_once(&KeyOwner, &self.names.signer(party)?, reference.clone(), None, commitment).await
    }

    pub(crate) async fn swap_queued(&self, swap: &DeskSwap) -> Result<SettlementRecord, EngineError> {
        self.committer.swap_once(&self.names, &KeyOwner, swap).await
    }

    /// Accepts a seller's offer for a queued instruction. Spends exactly the given allocation, because a later
    /// allocation with the same terms may be an offer for another date.
    pub(crate) async fn accept_queued(
        &self,
        party: &Party,
        reference: &SettlementReference,
        terms: &Terms,
        allocation: &(Origin, Allocation),
    ) -> Result<SettlementRecord, EngineError> {
        let committer = &self.committer;
        if committer.lookup.find_recorded(*party, *party, reference).await?.is_some() {
            return Err(EngineError::ReferenceTaken("its reference is already in use".to_owned()));
        }
        let request =
            Request::Settle(Proposal { terms: terms.clone(), allocations: vec![allocation_output(allocation)] });
        committer.settle_with_strategy(&KeyOwner, &self.names.signer(party)?, request, reference, None).await?;
        let recorded = committer.journal.find_by_reference(*party, reference).await.map_err(outcome_unknown)?;
        Ok(recorded.ok_or_else(|| outcome_unknown("the settlement is not in the journal"))?)
    }
}

//! Settles a swap in one transaction, using both parties' references at most once.

use std::collections::BTreeSet;
use std::sync::Arc;

use client::Signer;
use client::strategy::JointFault;
use ledger::NoteId;

use super::Committer;
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::history::names::NameRegistry;
use crate::model::caller::Caller;
use crate::model::record::SettlementRecord;
use crate::settle::swap::{DeskSwap, swap_signers};

impl Committer {
    pub(super) async fn swap_at_most_once(
        &self,
        names: &NameRegistry,
        caller: &dyn Caller,
        swap: &DeskSwap,
    ) -> Result<SettlementRecord, EngineError> {
        let signers = swap_signers(names, caller, swap.parties)?;
        // Acquire the locks in sorted order, so that the two sides of a trade cannot deadlock.
        let ids: BTreeSet<NoteId> = swap.references.iter().map(|(party, it)| NoteId::of_reference(party, it)).collect();
        let locks: Vec<_> = ids.iter().map(|id| self.reference_locks.acquire(*id.as_bytes())).collect();
        let mut guards = Vec::with_capacity(locks.len());
        for lock in &locks {
            guards.push(lock.lock().await);
        }
        if self.settlement_lookup.find_all_for_own_parties(&swap.references).await?.iter().any(Option::is_some) {
            // Catch up with the ledger and check the references again, because a proposal may have settled, or a
            // restore from backup may have undone the settlement.
            Box::pin(self.follower.wait_until_caught_up()).await.map_err(outcome_unknown_error)?;
            if let Some(record) = swap.find_existing_settlement(
                names,
                self.settlement_lookup.find_all_for_own_parties(&swap.references).await?,
            )? {
                return Ok(record);
            }
        }
        match self.commit_swap(names, caller, &signers, swap).await {
            Ok(()) => {
                let recorded = self.journal.find_by_terms(swap.terms.id()).await.map_err(outcome_unknown_error)?;
                Ok(recorded.ok_or_else(|| outcome_unknown_error("the settlement is not in the journal"))?)
            }
            // After a conflict, look up the swap on the ledger, because another desk may have executed it and consumed
            // the funds.
            Err(error) if error.is_ledger_state_conflict() => {
                Box::pin(self.find_swap_on_ledger(names, swap)).await?.ok_or(error)
            }
            Err(error) => Err(error),
        }
    }

    /// Submits a swap and waits until it is in the journal.
    async fn commit_swap(
        &self,
        names: &NameRegistry,
        caller: &dyn Caller,
        signers: &[Arc<dyn Signer>; 2],
        swap: &DeskSwap,
    ) -> Result<(), EngineError> {
        swap.check_delivery_limits(caller)?;
        let joint = self.strategies.get_or_open_swap_settler(signers, swap.delivered_assets()).await?;
        match joint.settle(swap.terms.clone(), swap.references.clone()).await {
            Ok(settled) => {
                self.wait_until_journalled(settled.batch, settled.kept).await;
                Ok(())
            }
            Err(JointFault { party, reason, .. }) => {
                let Some(leg) = swap.terms.legs.iter().find(|leg| Some(leg.payer) == party) else {
                    return Err(reason.into());
                };
                let payer = names.address_book().party_text(&leg.payer);
                Err(Box::pin(self.presenter.unsettled_error_for_payer(&payer, reason, &[leg.asset])).await)
            }
        }
    }

    async fn find_swap_on_ledger(
        &self,
        names: &NameRegistry,
        swap: &DeskSwap,
    ) -> Result<Option<SettlementRecord>, EngineError> {
        let mut records = Vec::new();
        for (party, reference) in &swap.references {
            records.push(self.settlement_lookup.find_on_ledger(*party, reference).await?);
        }
        swap.find_existing_settlement(names, records)
    }
}

//! Submits an instruction to the ledger at most once, and waits until the journal has recorded it.

use std::collections::BTreeSet;
use std::mem::ManuallyDrop;
use std::sync::Arc;

use client::Signer;
use client::internal::{redeem, settle_before, settle_jointly};
use client::strategy::{JointFault, Kept, ReferencePair, Request, Settled, Unsettled};
use client::write::{FirstStep, JointWrite, Write, WriteSteps, at_most_once};
use futures::future::OptionFuture;
use ledger::{AssetType, Leg, LogTime, NoteId, Party, SettlementReference, Terms};
use tokio::sync::Mutex;

use crate::base::error::{EngineError, outcome_unknown_error};
use crate::base::keyed::RefCountedMap;
use crate::history::follower::LedgerFollower;
use crate::history::journal::Journal;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::view::SettlementPresenter;
use crate::model::caller::Caller;
use crate::model::record::SettlementRecord;
use crate::settle::direct::DirectTransactionSender;
use crate::settle::proposals::ProposalService;
use crate::settle::resolver::LedgerAction;
use crate::settle::settings::deliveries_by_asset;
use crate::settle::strategies::ContentionStrategies;
use crate::settle::swap::{DeskSwap, swap_signers};

/// An action that a party performs under its reference.
pub(super) struct Commit<'a> {
    pub(super) settler: &'a super::Settler,
    pub(super) caller: &'a dyn Caller,
    pub(super) party: Party,
    pub(super) reference: &'a SettlementReference,
    pub(super) second_reference: Option<&'a SettlementReference>,
    pub(super) action: &'a LedgerAction,
    pub(super) not_after: Option<LogTime>,
}

impl Commit<'_> {
    /// Returns the record of the new settlement, or of the original if the action is a repeat.
    pub(super) async fn run(mut self) -> Result<SettlementRecord, EngineError> {
        // Check the caller's rights before the lookup, which reveals the original.
        self.action.check_signers(&self.settler.names, self.caller, &self.party)?;
        let committer = &self.settler.committer;
        committer.with_locks(&self.references(), at_most_once(&mut self, FirstStep::LookUp)).await
    }

    fn references(&self) -> Vec<(Party, SettlementReference)> {
        if let LedgerAction::Swap(swap) = self.action {
            swap.references.clone()
        } else {
            vec![(self.party, self.reference.clone())]
        }
    }

    async fn submit(&self) -> Result<(), EngineError> {
        let Self { settler, party, reference, action, .. } = *self;
        let (committer, visibility) = (&settler.committer, self.caller.visibility());
        let joint_write = match action {
            LedgerAction::Swap(swap) if self.not_after.is_none() => {
                return Box::pin(committer.commit_swap(&settler.names, self.caller, swap)).await;
            }
            LedgerAction::Swap(swap) => {
                JointWrite { capture: None, terms: swap.terms.clone(), references: swap.references.clone() }
            }
            LedgerAction::Transfer(terms) if !committer.strategies.funds_all(&party, &terms.legs) => {
                JointWrite::transfer(party, reference.clone(), terms.legs.clone())
            }
            LedgerAction::Capture(capture) => {
                let (hold, onward) = Box::pin(settler.proposals.find_for_capture(&visibility, &party, capture)).await?;
                if onward.is_empty() {
                    return Box::pin(self.submit_write(Write::Capture(hold))).await;
                }
                JointWrite::capture(party, reference.clone(), hold, onward)
            }
            LedgerAction::Pay(_)
            | LedgerAction::Issue(_)
            | LedgerAction::Propose(..)
            | LedgerAction::Accept(_)
            | LedgerAction::Transfer(_)
            | LedgerAction::Redeem(_) => {
                let terms_lock = if let LedgerAction::Propose(terms, _) = action {
                    Some(settler.proposals.terms_lock(&terms.id()))
                } else {
                    None
                };
                let _guard = OptionFuture::from(terms_lock.as_ref().map(|lock| lock.lock())).await;
                return self.submit_write(settler.proposals.to_write(&visibility, &party, action).await?).await;
            }
        };
        action.check_joint_delivery_limits(self.caller)?;
        Box::pin(committer.commit_jointly(&settler.names, joint_write, self.not_after)).await
    }

    /// Submits a write that only the party signs.
    async fn submit_write(&self, write: Write) -> Result<(), EngineError> {
        let Self { settler, caller, party, reference, second_reference, action, not_after } = *self;
        let (committer, signer) = (&settler.committer, &settler.names.signer(&party)?);
        if let Write::Request(request) = write {
            return committer
                .settle_with_strategy(caller, signer, request, reference, second_reference, not_after)
                .await;
        }
        caller.check_may_deliver(&party, &action.content().legs)?;
        if let Write::Redeem(leg) = write {
            let redemption = async {
                let swapper = committer.strategies.get_or_open(signer, &[leg.asset]).await?.swapper()?;
                redeem(&swapper, leg, reference, not_after).await
            };
            return committer.finish(Box::pin(redemption).await, &[leg.asset]).await;
        }
        Box::pin(committer.direct_sender.send(signer, &write, Some(reference), not_after)).await.map(drop)
    }
}

impl WriteSteps for Commit<'_> {
    type Output = SettlementRecord;
    type Error = EngineError;

    async fn attempt(&mut self) -> Result<SettlementRecord, EngineError> {
        match (self.submit().await, self.action) {
            (Err(EngineError::Rejected(rejection)), LedgerAction::Capture(capture)) => {
                let (proposals, visibility) = (&self.settler.proposals, self.caller.visibility());
                return Err(
                    Box::pin(proposals.explain_failed_capture(&visibility, &self.party, capture, rejection)).await
                );
            }
            (result, _) => result?,
        }
        self.settler.committer.read_committed(self.party, self.reference).await
    }

    async fn find_original(&self, failure: Option<&EngineError>) -> Result<Option<SettlementRecord>, EngineError> {
        let Committer { settlement_lookup: lookup, follower, .. } = &self.settler.committer;
        let references = self.references();
        let mut records = Vec::new();
        if failure.is_some_and(EngineError::is_ledger_state_conflict) {
            // Ask the ledger, because another desk may have executed the instruction and consumed the funds or the
            // proposal.
            for (party, reference) in &references {
                records.push(Box::pin(lookup.find_on_ledger(*party, reference)).await?);
            }
        } else if failure.is_none() && lookup.find_all_for_own_parties(&references).await?.iter().any(Option::is_some) {
            // Catch up with the ledger and read the records again, because a proposal may no longer be open, or a
            // restore from backup may have undone the settlement.
            Box::pin(follower.wait_until_caught_up()).await.map_err(outcome_unknown_error)?;
            records = lookup.find_all_for_own_parties(&references).await?;
        }
        if let LedgerAction::Swap(swap) = self.action {
            return swap.find_existing_settlement(&self.settler.names, records);
        }
        let Some(record) = records.pop().flatten() else { return Ok(None) };
        Box::pin(self.action.check_repeats_fully(lookup, &record, &self.party, self.reference)).await?;
        Ok(Some(record))
    }
}

/// Submits the actions of instructions to the ledger, at most once per reference.
#[derive(Debug)]
pub(crate) struct Committer {
    pub(super) journal: Arc<Journal>,
    follower: Arc<LedgerFollower>,
    pub(super) settlement_lookup: Arc<SettlementLookup>,
    pub(super) proposals: Arc<ProposalService>,
    pub(super) strategies: Arc<ContentionStrategies>,
    direct_sender: Arc<DirectTransactionSender>,
    presenter: Arc<SettlementPresenter>,
    /// Per-reference locks, so that only one instruction uses a reference at a time.
    reference_locks: RefCountedMap<Mutex<()>>,
}

impl Committer {
    pub(crate) fn new(
        journal: &Arc<Journal>,
        follower: &Arc<LedgerFollower>,
        lookup: &Arc<SettlementLookup>,
        proposals: &Arc<ProposalService>,
        strategies: &Arc<ContentionStrategies>,
        direct: &Arc<DirectTransactionSender>,
        presenter: &Arc<SettlementPresenter>,
    ) -> Self {
        Self {
            journal: Arc::clone(journal),
            follower: Arc::clone(follower),
            settlement_lookup: Arc::clone(lookup),
            proposals: Arc::clone(proposals),
            strategies: Arc::clone(strategies),
            direct_sender: Arc::clone(direct),
            presenter: Arc::clone(presenter),
            reference_locks: RefCountedMap::default(),
        }
    }

    /// Runs `work` while no other instruction uses any of the references.
    pub(super) async fn with_locks<T>(
        &self,
        references: &[(Party, SettlementReference)],
        work: impl Future<Output = T>,
    ) -> T {
        // Acquire the locks in sorted order, so that the two sides of a trade cannot deadlock.
        let ids: BTreeSet<NoteId> = references.iter().map(|(party, it)| NoteId::of_reference(party, it)).collect();
        let locks: Vec<_> = ids.iter().map(|id| self.reference_locks.acquire(*id.as_bytes())).collect();
        let mut guards = Vec::with_capacity(locks.len());
        for lock in &locks {
            guards.push(lock.lock().await);
        }
        work.await
    }

    /// Reads a settlement that has just committed from the journal.
    pub(super) async fn read_committed(
        &self,
        party: Party,
        reference: &SettlementReference,
    ) -> Result<SettlementRecord, EngineError> {
        let record = self.journal.find_by_reference(party, reference).await.map_err(outcome_unknown_error)?;
        Ok(record.ok_or_else(|| outcome_unknown_error("the settlement is not in the journal"))?)
    }

    /// Submits a swap and waits until it is in the journal.
    async fn commit_swap(&self, names: &NameRegistry, caller: &dyn Caller, swap: &DeskSwap) -> Result<(), EngineError> {
        let signers = &swap_signers(names, caller, swap.parties)?;
        swap.check_delivery_limits(caller)?;
        let joint = self.strategies.get_or_open_swap_settler(signers, swap.delivered_assets()).await?;
        let result = joint.settle(swap.terms.clone(), swap.references.clone()).await;
        self.finish_joint(names, result, &swap.terms.legs).await
    }

    /// Submits a write of several parties in a transaction of its own, and waits until it is in the journal.
    async fn commit_jointly(
        &self,
        names: &NameRegistry,
        write: JointWrite,
        not_after: Option<LogTime>,
    ) -> Result<(), EngineError> {
        let (legs, signers) = (write.terms.legs.clone(), write.signers());
        let mut accounts = Vec::new();
        for leg in write.captured_payment().into_iter().chain(&legs) {
            for party in [leg.payer, leg.receiver].iter().filter(|party| signers.contains(party)) {
                accounts.push((names.signer(party)?, leg.asset));
            }
        }
        let swappers = self.strategies.swappers_for_accounts(accounts).await?;
        self.finish_joint(names, settle_jointly(swappers, write, not_after).await, &legs).await
    }

    async fn finish_joint(
        &self,
        names: &NameRegistry,
        result: Result<Settled, JointFault>,
        legs: &[Leg],
    ) -> Result<(), EngineError> {
        let Err(JointFault { party: Some(payer), reason, .. }) = result else {
            return self.finish(result.map_err(|fault| fault.reason), &[]).await;
        };
        let (name, paid) = (names.address_book().party_text(&payer), assets_paid_by(&payer, legs));
        Err(Box::pin(self.presenter.unsettled_error_for_payer(&name, reason, &paid)).await)
    }

    /// Waits until a settled transaction is in the journal, or explains the failure of a party that pays `paid`.
    async fn finish(&self, result: Result<Settled, Unsettled>, paid: &[AssetType]) -> Result<(), EngineError> {
        match result {
            Ok(settled) => {
                self.wait_until_journalled(settled.batch, settled.kept).await;
                Ok(())
            }
            Err(reason) => Err(Box::pin(self.presenter.unsettled_error(reason, paid)).await),
        }
    }

    pub(super) async fn settle_with_strategy(
        &self,
        caller: &dyn Caller,
        signer: &Arc<dyn Signer>,
        request: Request,
        reference: &SettlementReference,
        second_reference: Option<&SettlementReference>,
        not_after: Option<LogTime>,
    ) -> Result<(), EngineError> {
        let (party, Terms { legs, .. }) = (signer.party(), request.terms());
        caller.check_may_deliver(&party, legs)?;
        let paid = assets_paid_by(&party, legs);
        let settlement = async {
            let strategy = self.strategies.get_or_open(signer, &paid).await?;
            match (second_reference, not_after) {
                (Some(second_reference), _) => {
                    strategy.settle_as_pair(request, ReferencePair::new(reference.clone(), second_reference.clone()))
                }
                (None, Some(not_after)) => settle_before(&strategy.swapper()?, request, reference.clone(), not_after),
                (None, None) => strategy.settle_as(request, reference.clone()),
            }
            .await
        };
        self.finish(settlement.await, &paid).await
    }

    /// Waits until the journal has recorded `batch`, then releases the transaction's outbox entry.
    pub(super) async fn wait_until_journalled(&self, batch: u64, outbox_entry: Kept) {
        // If this task is aborted, the entry must stay in the outbox so that the next process finds the transaction.
        let outbox_entry = ManuallyDrop::new(outbox_entry);
        self.follower.wait_for_batch(batch).await;
        drop(ManuallyDrop::into_inner(outbox_entry));
    }
}

fn assets_paid_by(party: &Party, legs: &[Leg]) -> Vec<AssetType> {
    deliveries_by_asset(party, legs).map(|leg| leg.asset).collect()
}

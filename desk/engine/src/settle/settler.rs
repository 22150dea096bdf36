//! Executes immediate (not queued) instructions, at most once per reference.
//!
//! ```text
//! ordering ─► in the journal? ─no─► strategy ─► ledger ─► wait for the journal ─► the record
//!                  └─yes─► the same instruction? ─► the record, or a refusal
//! ```

mod committer;
mod queued;
mod netting;

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use injected_bugs::{InjectedBug, is_injected};
use ledger::{AssetType, LogTime, Party, Rejection, TermsId};
use proto::{Problem, ProblemKind};
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout_at};

use super::stop_enforcer::ImmediateInstructionReference;
use crate::base::error::{EngineError, outcome_unknown_error};
use crate::base::recent_activity::RecentActivity;
use crate::history::lookup::FoundSettlement;
use crate::history::names::NameRegistry;
use crate::history::view::{SettlementPresenter, SettlementView};
use crate::model::caller::Caller;
use crate::model::instruction::{Instruction, InstructionAction};
use crate::model::record::SettlementRecord;
use crate::settle::capture::ProposalLocator;
use crate::settle::decimals::{DecimalsGuard, ResolvedInstruction};
use crate::settle::ordering::{InstructionSequencer, OrderingKey, OrderingKeyUse, OrderingTicket};
use crate::settle::proposals::ProposalService;
use crate::settle::resolver::{DeskOperation, LedgerAction, ResolvedOperation, Resolver};
use crate::settle::stop_enforcer::SettlementStopEnforcer;

use committer::Commit;
pub(crate) use committer::Committer;
pub(crate) use netting::NettingFailure;

/// How long a caller waits for an instruction's result. This exceeds the time that a contention strategy waits for
/// funds or for a node.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(45);
/// The maximum number of instructions in flight. Further instructions wait. Each takes a few kilobytes.
const IN_FLIGHT_INSTRUCTIONS_MAX: usize = 32_768;

/// A handle to an in-flight instruction. Dropping the handle does not cancel the instruction.
#[derive(Debug)]
pub struct PendingInstruction {
    task: JoinHandle<Result<SettlementView, EngineError>>,
    deadline: Instant,
}

impl PendingInstruction {
    /// Waits until the instruction is final.
    ///
    /// # Errors
    /// Fails if the instruction failed or has no outcome by the deadline.
    pub async fn result(self) -> Result<SettlementView, EngineError> {
        let timeout_error = || Err(outcome_unknown_error("the instruction has no outcome yet").into());
        timeout_at(self.deadline, self.task).await.ok().and_then(Result::ok).unwrap_or_else(timeout_error)
    }
}

/// Executes instructions concurrently, except that instructions with the same reference or proposal run in arrival
/// order.
#[derive(Debug)]
pub struct Settler {
    client: Client,
    names: Arc<NameRegistry>,
    resolver: Arc<Resolver>,
    decimals_guard: Arc<DecimalsGuard>,
    stop_enforcer: Arc<SettlementStopEnforcer>,
    committer: Committer,
    proposals: Arc<ProposalService>,
    presenter: Arc<SettlementPresenter>,
    recent_activity: Arc<RecentActivity>,
    in_flight_permits: Arc<Semaphore>,
    sequencer: Arc<InstructionSequencer>,
}

impl Settler {
    pub(crate) fn new(
        client: &Client,
        names: &Arc<NameRegistry>,
        decimals: &Arc<DecimalsGuard>,
        stop_enforcer: &Arc<SettlementStopEnforcer>,
        committer: Committer,
        presenter: &Arc<SettlementPresenter>,
        recent_activity: &Arc<RecentActivity>,
    ) -> Arc<Self> {
        Arc::new(Self {
            client: client.clone(),
            names: Arc::clone(names),
            resolver: Arc::clone(decimals.resolver()),
            decimals_guard: Arc::clone(decimals),
            stop_enforcer: Arc::clone(stop_enforcer),
            proposals: Arc::clone(&committer.proposals),
            committer,
            presenter: Arc::clone(presenter),
            recent_activity: Arc::clone(recent_activity),
            in_flight_permits: Arc::new(Semaphore::new(IN_FLIGHT_INSTRUCTIONS_MAX)),
            sequencer: Arc::default(),
        })
    }

    /// Executes an instruction and waits until it is final. Dropping the future does not cancel the instruction.
    ///
    /// # Errors
    /// Returns the errors of [`Self::begin`] and [`PendingInstruction::result`].
    pub async fn settle(
        self: &Arc<Self>,
        caller: Arc<dyn Caller>,
        index: usize,
        instruction: Instruction,
    ) -> Result<SettlementView, EngineError> {
        self.begin(caller, index, instruction).await?.result().await
    }

    /// Starts an instruction as soon as a permit is available. `index` is the instruction's index in its request.
    ///
    /// The instruction waits for earlier instructions with the same reference or proposal. If an earlier instruction
    /// has an unknown outcome, only an identical retry may run, because a different instruction could overtake it. This
    /// applies if the earlier instruction finishes during the wait or came from the same `caller`.
    ///
    /// # Errors
    /// Fails if too many instructions remain in flight until the deadline.
    pub async fn begin(
        self: &Arc<Self>,
        caller: Arc<dyn Caller>,
        index: usize,
        instruction: Instruction,
    ) -> Result<PendingInstruction, EngineError> {
        let deadline = Instant::now() + RESPONSE_TIMEOUT;
        let permit = timeout_at(deadline, Arc::clone(&self.in_flight_permits).acquire_owned()).await;
        let permit = permit.map_err(|_elapsed| Problem::overloaded(Duration::from_secs(1)))?;
        self.names.rescan_keys_for(&instruction).await;
        let (settler, ticket) = (Arc::clone(self), self.issue_ticket(&instruction));
        let task = seams::tasks::spawn(async move {
            let _permit = permit;
            settler.audit_and_execute(&caller, index, &instruction, ticket).await
        });
        Ok(PendingInstruction { task, deadline })
    }

    /// Whether any immediate instruction is in flight.
    pub(crate) fn has_instructions_in_flight(&self) -> bool {
        self.in_flight_permits.available_permits() < IN_FLIGHT_INSTRUCTIONS_MAX
    }

    /// Returns whether the contention strategies configured for both assets support single-transaction swaps.
    pub(crate) fn can_swap(&self, assets: [AssetType; 2]) -> bool {
        self.committer.strategies.check_swaps_supported(assets).is_ok()
    }

    /// Places an instruction behind the earlier instructions with the same references, and returns the ticket with
    /// which it waits for them. An unknown party name is ignored here, because it makes the instruction fail later.
    fn issue_ticket(&self, instruction: &Instruction) -> OrderingTicket {
        let book = self.names.address_book();
        let key = |party: Option<&String>, reference: Option<&String>, key_use| {
            let (reference, party) = (reference?, book.party(party?).ok()?);
            Some((OrderingKey::from_reference(&party, reference), key_use))
        };
        let Instruction { action, party, reference, counterparty, counterparty_reference, .. } = instruction;
        let own_key = |key_use| key(Some(party), reference.as_ref(), key_use);
        let counterparty_key =
            |key_use| key(counterparty.as_ref(), counterparty_reference.as_ref().or(reference.as_ref()), key_use);
        let keys = match action {
            InstructionAction::Pay
            | InstructionAction::Issue
            | InstructionAction::Propose
            | InstructionAction::Hold
            | InstructionAction::Transfer
            | InstructionAction::Redeem => [own_key(OrderingKeyUse::SettlesOrProposes), None],
            InstructionAction::Swap => {
                [own_key(OrderingKeyUse::SettlesOrProposes), counterparty_key(OrderingKeyUse::SettlesOrProposes)]
            }
            InstructionAction::Accept | InstructionAction::Capture => {
                [counterparty_key(OrderingKeyUse::Accepts), own_key(OrderingKeyUse::SettlesOrProposes)]
            }
            InstructionAction::Reject => [counterparty_key(OrderingKeyUse::Cancels), None],
            InstructionAction::Withdraw => [own_key(OrderingKeyUse::Cancels), None],
        };
        if is_injected(InjectedBug::SameReferenceItemsReordered) {
            return Arc::<InstructionSequencer>::default()
                .issue_ticket([], ordering_key_use_for_action(*action).is_some());
        }
        self.sequencer.issue_ticket(keys.into_iter().flatten(), ordering_key_use_for_action(*action).is_some())
    }

    /// Waits for earlier instructions with the same reference or terms. Even an instruction that will fail must wait,
    /// because later instructions wait only for their direct predecessor.
    async fn wait_for_predecessors(
        &self,
        ticket: &mut OrderingTicket,
        caller: &Arc<dyn Caller>,
        instruction: &Instruction,
    ) -> Result<(), Problem> {
        if let Some(key_use) = ordering_key_use_for_action(instruction.action) {
            ticket.register_terms(Box::pin(self.resolve_terms_id(instruction)).await, key_use).await;
        }
        let Some(unknown) =
            ticket.wait_and_collect_in_doubt(caller).await.into_iter().find(|unknown| **unknown != *instruction)
        else {
            return Ok(());
        };
        ticket.mark_outcome_unknown(unknown, caller);
        Err(outcome_unknown_error(
            "an earlier instruction for the same settlement has no outcome yet: resubmit that instruction first",
        ))
    }

    async fn resolve_terms_id(&self, instruction: &Instruction) -> Option<TermsId> {
        let locator = match self.resolver.for_dry_run().resolve(instruction).await.ok()?.operation {
            DeskOperation::ActionWithReference(_, LedgerAction::Propose(terms, _)) => return Some(terms.id()),
            DeskOperation::ActionWithReference(_, LedgerAction::Accept(terms)) => return Some(terms),
            DeskOperation::ActionWithReference(_, LedgerAction::Capture(capture)) => capture.hold,
            DeskOperation::ActionWithReference(..) => return None,
            DeskOperation::Cancel(_, locator) => locator,
        };
        match locator {
            ProposalLocator::Terms(terms) => Some(terms),
            ProposalLocator::Reference(party, reference) => {
                self.committer.journal.find_by_reference(party, &reference).await.ok()??.terms_id
            }
        }
    }

    async fn audit_and_execute(
        &self,
        caller: &Arc<dyn Caller>,
        index: usize,
        instruction: &Instruction,
        mut ticket: OrderingTicket,
    ) -> Result<SettlementView, EngineError> {
        let (recorded, started_at) = (caller.record_instruction_start(index, instruction), Instant::now());
        let wait_result = self.wait_for_predecessors(&mut ticket, caller, instruction).await;
        recorded?;
        let result = match wait_result {
            Ok(()) => self.execute(caller, instruction).await,
            Err(problem) => Err(problem.into()),
        };
        if result.as_ref().is_err_and(EngineError::is_outcome_unknown) {
            ticket.mark_outcome_unknown(Arc::new(instruction.clone()), caller);
        }
        drop(ticket);
        if result.is_ok() {
            self.recent_activity.record_instruction(self.client.now(), started_at.elapsed());
        }
        caller.record_instruction_result(index, instruction, result.as_ref().map(|(_, record)| record.transaction));
        let (party, record) = result?;
        let found = FoundSettlement { party, record, warning: None };
        Ok(self.presenter.view_of_lookup_result(&caller.visibility(), &found).await.map_err(outcome_unknown_error)?)
    }

    async fn execute(
        &self,
        caller: &Arc<dyn Caller>,
        instruction: &Instruction,
    ) -> Result<(Party, SettlementRecord), EngineError> {
        caller.check_still_valid()?;
        let resolution = match self
            .decimals_guard
            .resolve(&*self.stop_enforcer.enforce_approval_thresholds(caller, &[]), instruction)
            .await?
        {
            ResolvedInstruction::Resolved(resolution) => resolution,
            ResolvedInstruction::AlreadySettled(resolution, record) => return Ok((resolution.party, *record)),
        };
        let used_references = ImmediateInstructionReference::list_for_instruction(
            &**caller,
            &resolution,
            &instruction.additional_references,
        );
        let guard = self.stop_enforcer.register_in_flight(&used_references).await;
        self.stop_enforcer.check_references_unblocked(&used_references).await?;
        let result = self
            .submit(&*self.stop_enforcer.enforce_approval_thresholds(caller, &used_references), instruction, resolution)
            .await;
        guard.finish(&used_references, result.as_ref().is_err_and(EngineError::is_outcome_unknown));
        result
    }

    async fn submit(
        &self,
        caller: &dyn Caller,
        instruction: &Instruction,
        ResolvedOperation { party, operation }: ResolvedOperation,
    ) -> Result<(Party, SettlementRecord), EngineError> {
        let (visibility, not_after) = (caller.visibility(), instruction.not_after(self.client.now())?);
        let record = match operation {
            DeskOperation::ActionWithReference(reference, action) => {
                let second_reference = instruction.additional_references.second_reference.as_ref();
                let commit = Commit {
                    settler: self,
                    caller,
                    party,
                    reference: &reference,
                    second_reference,
                    action: &action,
                    not_after,
                };
                match commit.run().await {
                    Err(error @ EngineError::NotProposed(_)) if matches!(action, LedgerAction::Accept(_)) => {
                        let intended = Box::pin(self.resolver.locate_proposal_to_accept(instruction, party)).await;
                        Err(Box::pin(self.proposals.explain_mismatch(&visibility, error, intended)).await)
                    }
                    Err(error @ EngineError::Rejected(_)) => Err(Box::pin(self.explain(error, party, not_after)).await),
                    result => result,
                }?
            }
            DeskOperation::Cancel(kind, name) => {
                caller.check_may_act_for(&party)?;
                Box::pin(self.proposals.cancel(&visibility, &self.names.signer(&party)?, kind, &name, not_after))
                    .await?
            }
        };
        Ok((party, record))
    }

    /// Replaces the rejection of an overdue instruction if its reference may have settled in pruned history.
    async fn explain(&self, error: EngineError, party: Party, not_after: Option<LogTime>) -> EngineError {
        let is_overdue = matches!(&error, EngineError::Rejected(rejection)
            if matches!(**rejection, Rejection::Expired { log_time } if not_after.is_some_and(|limit| limit <= log_time)));
        if !is_overdue {
            return error;
        }
        // The caller relies on this rejection to conclude that no earlier request has taken effect.
        self.presenter.pruning_warnings().for_unused_reference([party]).await.pop().map_or(error, |warning| {
            Problem::new(ProblemKind::PositionUnavailable, format!("`not_after` has passed, but {warning}")).into()
        })
    }
}

/// Classifies an action as proposing, accepting or cancelling terms, which determines the earlier instructions that it
/// must wait for. Returns `None` for actions that settle at once.
const fn ordering_key_use_for_action(action: InstructionAction) -> Option<OrderingKeyUse> {
    match action {
        InstructionAction::Pay
        | InstructionAction::Issue
        | InstructionAction::Swap
        | InstructionAction::Transfer
        | InstructionAction::Redeem => None,
        InstructionAction::Propose | InstructionAction::Hold => Some(OrderingKeyUse::SettlesOrProposes),
        InstructionAction::Accept | InstructionAction::Capture => Some(OrderingKeyUse::Accepts),
        InstructionAction::Reject | InstructionAction::Withdraw => Some(OrderingKeyUse::Cancels),
    }
}

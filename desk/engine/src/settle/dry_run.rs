//! Previews the effect of instructions without executing them.
//!
//! ```text
//! instruction ─► resolve names, amounts, permissions and ledger state (concurrent) ─► forecast (serial) ─► response
//! ```
//! Invariant: nothing here signs, sends, writes or reserves, and the caller records no instruction.

mod forecast;

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use ledger::{Party, Rejection};
use proto::{Problem, ProblemKind};
use serde::Serialize;
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use utoipa::ToSchema;

use super::stop_enforcer::ImmediateInstructionReference;
use crate::base::error::EngineError;
use crate::history::follower::LedgerFollower;
use crate::history::holdings::Holdings;
use crate::history::lookup::SettlementLookup;
use crate::history::names::NameRegistry;
use crate::history::view::SettlementPresenter;
use crate::model::caller::Caller;
use crate::model::instruction::{Instruction, InstructionAction};
use crate::model::record::SettlementRecord;
use crate::settle::capture::ProposalLocator;
use crate::settle::decimals::DecimalsGuard;
use crate::settle::proposals::ProposalService;
use crate::settle::resolver::{DeskOperation, LedgerAction, ResolvedOperation, Resolver};
use crate::settle::stop_enforcer::SettlementStopEnforcer;
use crate::settle::strategies::ContentionStrategies;

use forecast::DryRunForecast;

/// The timeout for each of the two steps in an instruction's dry run: reading from the ledger, and predicting the
/// effect.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of instructions in one dry run that query the ledger concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// The preview of an instruction in a dry run. Nothing was changed.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = DryRun)]
pub struct DryRunView {
    /// Marks the response as the result of a dry run. Always true.
    dry_run: bool,
    /// The instruction's status. Always `understood`, which means that the instruction is valid but was not executed.
    status: &'static str,
    /// The reference under which the instruction would settle.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    /// A one-sentence summary of the instruction.
    pub understood: String,
    /// Whether the instruction was already executed or appears earlier in the request, so that it would change nothing.
    pub repeats: bool,
    /// The id of the terms of a swap, transfer or hold.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terms: Option<String>,
    /// Warnings that the instruction may still fail, or that its reference may already have settled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// Creates dry runs and holds the services that they share.
#[derive(Debug)]
pub struct DryRunService {
    pub(crate) client: Client,
    pub(crate) names: Arc<NameRegistry>,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) decimals_guard: Arc<DecimalsGuard>,
    pub(crate) stop_enforcer: Arc<SettlementStopEnforcer>,
    pub(crate) follower: Arc<LedgerFollower>,
    pub(crate) settlement_lookup: Arc<SettlementLookup>,
    pub(crate) proposals: Arc<ProposalService>,
    pub(crate) holdings: Arc<Holdings>,
    pub(crate) strategies: Arc<ContentionStrategies>,
    pub(crate) presenter: Arc<SettlementPresenter>,
}

/// The dry run of one request. Each instruction is checked as if the earlier ones had been carried out.
#[derive(Debug)]
pub struct DryRun {
    request: Arc<DryRunRequest>,
    lookup_permits: Arc<Semaphore>,
    /// Receives the predicted balances, references and proposals once the previous instruction has been checked.
    forecast_receiver: Option<oneshot::Receiver<DryRunForecast>>,
}

#[derive(Debug)]
struct DryRunRequest {
    service: Arc<DryRunService>,
    caller: Arc<dyn Caller>,
    /// Set once the journal contains every event from before the request.
    journal_catch_up_once: OnceCell<()>,
}

/// A handle to the task that checks one instruction of a dry run.
#[derive(Debug)]
pub struct PendingDryRunCheck(JoinHandle<Result<DryRunView, EngineError>>);

/// A resolved instruction and the ledger records that relate to it.
#[derive(Debug)]
struct InstructionWithSettlementRecords {
    party: Party,
    operation: DeskOperation,
    /// The existing settlement with the instruction's reference, if any.
    existing_settlement: Option<SettlementRecord>,
    /// The proposal that the instruction accepts, rejects or withdraws.
    proposal: Result<SettlementRecord, EngineError>,
}

impl DryRunService {
    /// Starts a dry run for the instructions of one request.
    pub fn begin(self: &Arc<Self>, caller: Arc<dyn Caller>) -> DryRun {
        let caller = self.stop_enforcer.enforce_approval_thresholds(&caller, &[]);
        let request =
            Arc::new(DryRunRequest { service: Arc::clone(self), caller, journal_catch_up_once: OnceCell::new() });
        DryRun { request, lookup_permits: Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX)), forecast_receiver: None }
    }
}

impl DryRun {
    /// Starts checking the next instruction, which is at `index` in the request.
    pub async fn check(&mut self, index: usize, instruction: Instruction) -> PendingDryRunCheck {
        let permit = Arc::clone(&self.lookup_permits).acquire_owned().await;
        self.request.service.names.rescan_keys_for(&instruction).await;
        let (to_next, next) = oneshot::channel();
        let (request, previous_forecast) = (Arc::clone(&self.request), self.forecast_receiver.replace(next));
        PendingDryRunCheck(seams::tasks::spawn(async move {
            let findings = with_step_timeout(Box::pin(request.look_up_records(&instruction))).await;
            drop(permit);
            let mut forecast = match previous_forecast {
                Some(previous_forecast) => previous_forecast.await.map_err(shutdown_problem)?,
                None => DryRunForecast::default(),
            };
            let view =
                with_step_timeout(Box::pin(async { request.add_to_forecast(&mut forecast, index, findings?).await }))
                    .await;
            // Pass the predicted state to the next instruction. Ignore a failed send, which means that there is no next
            // instruction.
            drop(to_next.send(forecast));
            view
        }))
    }
}

impl PendingDryRunCheck {
    /// Waits until the instruction is checked.
    ///
    /// # Errors
    /// Fails if the instruction would fail or cannot be checked.
    pub async fn result(self) -> Result<DryRunView, EngineError> {
        self.0.await.map_err(shutdown_problem)?
    }
}

impl DryRunRequest {
    async fn add_to_forecast(
        &self,
        forecast: &mut DryRunForecast,
        index: usize,
        findings: InstructionWithSettlementRecords,
    ) -> Result<DryRunView, EngineError> {
        let warnings = self.service.presenter.pruning_warnings();
        let warnings = match (&findings.existing_settlement, &findings.operation) {
            (Some(record), _) => warnings.for_settlement(record, Some(findings.party)).await,
            (None, DeskOperation::ActionWithReference(_, LedgerAction::Swap(swap))) => {
                warnings.for_unused_reference(swap.parties).await
            }
            (None, DeskOperation::ActionWithReference(..)) => warnings.for_unused_reference([findings.party]).await,
            (None, DeskOperation::Cancel(..)) => Vec::new(),
        };
        let mut view = forecast.apply_instruction(self, index, findings).await?;
        view.warnings.extend(warnings);
        Ok(view)
    }

    async fn look_up_records(
        &self,
        instruction: &Instruction,
    ) -> Result<InstructionWithSettlementRecords, EngineError> {
        let DryRunService {
            names,
            resolver,
            decimals_guard: decimals,
            follower,
            settlement_lookup: lookup,
            proposals,
            ..
        } = &*self.service;
        self.caller.check_still_valid()?;
        self.journal_catch_up_once.get_or_try_init(async || follower.wait_until_caught_up().await.map(drop)).await?;
        let resolution = decimals.resolve_dry_run(&*self.caller, instruction).await?;
        self.service
            .stop_enforcer
            .check_references_unblocked(&ImmediateInstructionReference::list_for_instruction(
                &*self.caller,
                &resolution,
                &instruction.additional_references,
            ))
            .await?;
        let ResolvedOperation { party, operation } = resolution;
        if let DeskOperation::ActionWithReference(_, action) = &operation {
            action.check_signers(names, &*self.caller, &party)?;
        }
        self.caller.check_may_act_for(&party)?;
        names.signer(&party)?;
        let (existing_settlement, proposal_name) = match &operation {
            DeskOperation::ActionWithReference(_, LedgerAction::Swap(swap)) => (
                swap.find_existing_settlement(names, lookup.find_all_for_own_parties(&swap.references).await?)?,
                None,
            ),
            DeskOperation::ActionWithReference(reference, LedgerAction::Accept(terms)) => {
                (lookup.find_for_own_party(party, party, reference).await?, Some(ProposalLocator::Terms(*terms)))
            }
            DeskOperation::ActionWithReference(reference, LedgerAction::Capture(capture)) => {
                (lookup.find_for_own_party(party, party, reference).await?, Some(capture.hold.clone()))
            }
            DeskOperation::ActionWithReference(reference, _) => {
                (lookup.find_for_own_party(party, party, reference).await?, None)
            }
            DeskOperation::Cancel(_, name) => (None, Some(name.clone())),
        };
        let proposal = match proposal_name {
            Some(name) => match proposals.find_by_locator(&self.caller.visibility(), &name).await {
                Err(error) if instruction.action == InstructionAction::Accept => Err(proposals
                    .explain_mismatch(
                        &self.caller.visibility(),
                        error,
                        resolver.locate_proposal_to_accept(instruction, party).await,
                    )
                    .await),
                found => found,
            },
            None => Err(EngineError::NotProposed(String::new())),
        };
        if let (Some(record), DeskOperation::ActionWithReference(reference, action)) =
            (&existing_settlement, &operation)
        {
            action.check_repeats_fully(lookup, record, &party, reference).await?;
        }
        let now = self.service.client.now();
        if instruction.not_after(now)?.is_some_and(|limit| limit <= now) && existing_settlement.is_none() {
            return Err(Rejection::Expired { log_time: now }.into());
        }
        Ok(InstructionWithSettlementRecords { party, operation, existing_settlement, proposal })
    }
}

async fn with_step_timeout<T>(step: impl Future<Output = Result<T, EngineError>>) -> Result<T, EngineError> {
    let timeout_error = |_elapsed| {
        Err(Problem::new(ProblemKind::Unreachable, "the instruction was not checked: no node is responding").into())
    };
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(timeout_error)
}

fn shutdown_problem(reason: impl std::fmt::Display) -> Problem {
    Problem::new(ProblemKind::ShuttingDown, format!("the instruction was not checked: {reason}"))
}

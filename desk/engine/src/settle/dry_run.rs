//! Previews the effect of instructions without executing them.
//!
//! ```text
//! instruction ─► names, amounts, rights, what the ledger has (side by side) ─► the forecast (one after another) ─► the answer
//! ```
//! Invariant: nothing here signs, sends, writes or reserves, and the caller records no instruction.

mod forecast;

use std::sync::Arc;
use std::time::Duration;

use client::Client;
use ledger::Party;
use proto::{Problem, ProblemKind};
use serde::Serialize;
use tokio::sync::{OnceCell, Semaphore, oneshot};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use utoipa::ToSchema;

use super::gate::UsedReference;
use crate::base::error::EngineError;
use crate::history::follower::Follower;
use crate::history::holdings::Holdings;
use crate::history::lookup::Lookup;
use crate::history::names::Names;
use crate::history::view::Presenter;
use crate::model::caller::Caller;
use crate::model::instruction::Instruction;
use crate::model::record::SettlementRecord;
use crate::settle::decimals::DecimalsGuard;
use crate::settle::gate::SettlementGate;
use crate::settle::proposals::Proposals;
use crate::settle::resolver::{Commitment, DeskOperation, ProposalName, Resolution, Resolver};
use crate::settle::strategies::Strategies;
use crate::settle::swap::swap_signers;

use forecast::Forecast;

/// How long each of an instruction's two steps (lookup and forecast) may wait for nodes.
const STEP_TIMEOUT: Duration = Duration::from_secs(20);
/// The maximum number of instructions in one dry run that query the ledger concurrently.
const CONCURRENT_LOOKUPS_MAX: usize = 64;

/// The preview of an instruction in a dry run. Nothing was changed.
#[derive(Debug, Serialize, ToSchema)]
#[schema(as = DryRun)]
pub struct DryRunView {
    /// Always true.
    dry_run: bool,
    /// Always `understood`, as in the dry run of a file.
    status: &'static str,
    /// The reference under which the instruction would settle.
    #[serde(skip_serializing_if = "Option::is_none")]
    reference: Option<String>,
    /// A one-sentence summary of the instruction.
    pub understood: String,
    /// Whether the instruction was already executed or appears earlier in the request, so that it would change nothing.
    pub repeats: bool,
    /// The id of a swap's terms.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terms: Option<String>,
    /// Warnings that the instruction may still fail, or that its reference may already have settled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub warnings: Vec<String>,
}

/// Creates dry runs and holds the services that they share.
#[derive(Debug)]
pub struct DryRuns {
    pub(crate) client: Client,
    pub(crate) names: Arc<Names>,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) decimals: Arc<DecimalsGuard>,
    pub(crate) gate: Arc<SettlementGate>,
    pub(crate) follower: Arc<Follower>,
    pub(crate) lookup: Arc<Lookup>,
    pub(crate) proposals: Arc<Proposals>,
    pub(crate) holdings: Arc<Holdings>,
    pub(crate) strategies: Arc<Strategies>,
    pub(crate) presenter: Arc<Presenter>,
}

/// The dry run of one request. Each instruction is checked as if the earlier ones had been carried out.
#[derive(Debug)]
pub struct DryRun {
    request: Arc<DryRunRequest>,
    lookups: Arc<Semaphore>,
    /// Receives the forecast from the previous instruction once that instruction has been checked.
    forecast: Option<oneshot::Receiver<Forecast>>,
}

#[derive(Debug)]
struct DryRunRequest {
    desk: Arc<DryRuns>,
    caller: Arc<dyn Caller>,
    /// Set once the journal contains every event from before the request.
    is_current: OnceCell<()>,
}

/// An instruction that is being checked.
#[derive(Debug)]
pub struct PendingCheck(JoinHandle<Result<DryRunView, EngineError>>);

/// A resolved instruction and the ledger records that relate to it.
#[derive(Debug)]
struct LedgerFindings {
    party: Party,
    operation: DeskOperation,
    /// The existing settlement with the instruction's reference, if any.
    used: Option<SettlementRecord>,
    /// The proposal that the instruction accepts, rejects or withdraws.
    proposal: Result<SettlementRecord, EngineError>,
}

impl DryRuns {
    /// Starts a dry run for the instructions of one request.
    pub fn begin(self: &Arc<Self>, caller: Arc<dyn Caller>) -> DryRun {
        let caller = self.gate.without_approval(&caller, &[]);
        let request = Arc::new(DryRunRequest { desk: Arc::clone(self), caller, is_current: OnceCell::new() });
        DryRun { request, lookups: Arc::new(Semaphore::new(CONCURRENT_LOOKUPS_MAX)), forecast: None }
    }
}

impl DryRun {
    /// Starts checking the next instruction, which is at `index` in the request.
    pub async fn check(&mut self, index: usize, instruction: Instruction) -> PendingCheck {
        let permit = Arc::clone(&self.lookups).acquire_owned().await;
        let (to_next, next) = oneshot::channel();
        let (request, earlier) = (Arc::clone(&self.request), self.forecast.replace(next));
        PendingCheck(seams::tasks::spawn(async move {
            let findings = in_time(Box::pin(request.find(&instruction))).await;
            drop(permit);
            let mut forecast = match earlier {
                Some(earlier) => earlier.await.map_err(stopped)?,
                None => Forecast::default(),
            };
            let view = in_time(Box::pin(async { request.add(&mut forecast, index, findings?).await })).await;
            // Sending fails if this is the last instruction.
            drop(to_next.send(forecast));
            view
        }))
    }
}

impl PendingCheck {
    /// Waits until the instruction is checked.
    ///
    /// # Errors
    /// Fails if the instruction would fail or cannot be checked.
    pub async fn answer(self) -> Result<DryRunView, EngineError> {
        self.0.await.map_err(stopped)?
    }
}

impl DryRunRequest {
    async fn add(
        &self,
        forecast: &mut Forecast,
        index: usize,
        findings: LedgerFindings,
    ) -> Result<DryRunView, EngineError> {
        let warnings = self.desk.presenter.warnings();
        let warnings = match (&findings.used, &findings.operation) {
            (Some(record), _) => warnings.of_settlement(record, Some(findings.party)).await,
            (None, DeskOperation::Referenced(_, Commitment::Swap(swap))) => warnings.of_unused(swap.parties).await,
            (None, DeskOperation::Referenced(..)) => warnings.of_unused([findings.party]).await,
            (None, DeskOperation::Cancel(..)) => Vec::new(),
        };
        let mut view = forecast.add(self, index, findings).await?;
        view.warnings.extend(warnings);
        Ok(view)
    }

    async fn find(&self, instruction: &Instruction) -> Result<LedgerFindings, EngineError> {
        let DryRuns { names, resolver, decimals, follower, lookup, proposals, .. } = &*self.desk;
        self.caller.still_valid()?;
        self.is_current.get_or_try_init(async || follower.until_current().await.map(drop)).await?;
        let resolution = decimals.try_out(&*self.caller, instruction).await?;
        self.desk.gate.check(&UsedReference::all_of(&*self.caller, &resolution, &instruction.further)).await?;
        let Resolution { party, operation } = resolution;
        if let DeskOperation::Referenced(_, Commitment::Swap(swap)) = &operation {
            swap_signers(names, &*self.caller, swap.parties)?;
        }
        self.caller.may_act_for(&party)?;
        names.signer(&party)?;
        let (used, answered) = match &operation {
            DeskOperation::Referenced(_, Commitment::Swap(swap)) => {
                (swap.repeated(names, lookup.recall_all(&swap.references).await?)?, None)
            }
            DeskOperation::Referenced(reference, Commitment::Accept(terms)) => {
                (lookup.recall(party, party, reference).await?, Some(ProposalName::Terms(*terms)))
            }
            DeskOperation::Referenced(reference, _) => (lookup.recall(party, party, reference).await?, None),
            DeskOperation::Cancel(_, name) => (None, Some(name.clone())),
        };
        let proposal = match answered {
            Some(name) => match proposals.named(&self.caller.sight(), &name).await {
                Err(error) if matches!(operation, DeskOperation::Referenced(..)) => Err(proposals
                    .explain_mismatch(&self.caller.sight(), error, resolver.intended_proposal(instruction, party).await)
                    .await),
                found => found,
            },
            None => Err(EngineError::NotProposed(String::new())),
        };
        Ok(LedgerFindings { party, operation, used, proposal })
    }
}

async fn in_time<T>(step: impl Future<Output = Result<T, EngineError>>) -> Result<T, EngineError> {
    let silent = |_elapsed| {
        Err(Problem::new(ProblemKind::Unreachable, "the instruction was not checked: no node is responding").into())
    };
    timeout(STEP_TIMEOUT, step).await.unwrap_or_else(silent)
}

fn stopped(why: impl std::fmt::Display) -> Problem {
    Problem::new(ProblemKind::ShuttingDown, format!("the instruction was not checked: {why}"))
}

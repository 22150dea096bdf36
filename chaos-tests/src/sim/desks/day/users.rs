//! Simulated desk users, which call the desks and report each request and response to the model.

use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use client::{Account, Outcome};
use desk_engine::{
    Caller, Engine, EngineError, HoldPrivilege, Instruction, InstructionSelector, QueuedRequest, QueuedView, Visibility,
};
use ledger::{Leg, Party, Quantity, TransactionId};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::time::sleep;

use super::model::DayModel;
use super::requests::{Amount, IN_HOUSE_TRADERS, InstructionSpec, InstructionStep, reference};
use crate::check::Property;
use crate::rng::SeededRng;
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::orders::{Trader, asset};
use crate::sim::world::{Simulation, TraceEvent};

/// The names of the desk tokens that submit and amend instructions.
pub(super) const AUTHOR_TOKENS: [&str; 2] = ["trading", "operations"];
/// The name of the desk token that is used only to approve instructions.
pub(super) const APPROVER_TOKEN: &str = "checker";
/// The name of the only desk token that has the `administer` right.
pub(super) const ADMINISTRATOR_TOKEN: &str = "admin";
/// The pause before a call is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(400);

/// A desk caller that is identified by its token name and may act for every party.
#[derive(Debug)]
pub(super) struct NamedCaller(pub(super) &'static str);

impl Caller for NamedCaller {
    fn record_requested_change(&self, _setting: &str, _value: serde_json::Value) -> Result<(), Problem> {
        Ok(())
    }

    fn record_refusal(&self, _request: &QueuedRequest, _error: &EngineError) {}

    fn visibility(&self) -> Visibility {
        Visibility::ALL
    }

    fn name(&self) -> &str {
        self.0
    }

    fn record_instruction_start(&self, _index: usize, _instruction: &Instruction) -> Result<(), Problem> {
        Ok(())
    }

    fn hold_privilege(&self) -> HoldPrivilege {
        if self.0 == ADMINISTRATOR_TOKEN { HoldPrivilege::Administrator } else { HoldPrivilege::Party }
    }

    fn check_still_valid(&self) -> Result<(), Problem> {
        Ok(())
    }

    fn check_may_act_for(&self, _party: &Party) -> Result<(), Problem> {
        Ok(())
    }

    fn check_may_deliver(&self, _party: &Party, _legs: &[Leg]) -> Result<(), Problem> {
        Ok(())
    }

    fn record_instruction_result(
        &self,
        _index: usize,
        _instruction: &Instruction,
        _result: Result<TransactionId, &EngineError>,
    ) {
    }
}

/// The simulated desk users of all firms. Clones share the model.
#[derive(Debug, Clone)]
pub(super) struct DeskUsers {
    pub(super) world: Simulation,
    pub(super) rng: SeededRng,
    /// The desk of the in-house traders, followed by Bob's desk.
    pub(super) desks: [DeskHost; 2],
    /// The machine on which the bank uses the SDK directly.
    pub(super) wallet: DeskHost,
    /// Whether one transaction may net the trades of more than two parties.
    pub(super) allows_multilateral_netting: bool,
    pub(super) model: Arc<Mutex<DayModel>>,
}

impl DeskUsers {
    /// Locks the model and updates it with the ledger's new batches.
    pub(super) fn model(&self) -> MutexGuard<'_, DayModel> {
        let mut model = self.model.lock();
        model.read_ledger();
        model
    }

    pub(super) fn desk_of(&self, trader: Trader) -> &DeskHost {
        &self.desks[usize::from(!IN_HOUSE_TRADERS.contains(&trader))]
    }

    pub(super) fn random_author(&self) -> &'static str {
        AUTHOR_TOKENS[usize::from(self.rng.chance(300))]
    }

    /// Adds an instruction to the model without sending it, and returns its number.
    pub(super) fn draft_instruction(&self, spec: InstructionSpec) -> usize {
        self.model().add_instruction(spec, self.desk_of(spec.party).clone())
    }

    /// Sends a new instruction repeatedly until its desk has queued it.
    pub(super) async fn queue_instruction(&self, number: usize) {
        let spec = self.model().instructions[number].original;
        while self.send(number, InstructionStep::Queue { spec, hold: false }, self.random_author()).await != Some(true)
        {
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends a step of an instruction to its desk. Returns whether the desk accepted the step, or `None` if the outcome
    /// is unknown.
    pub(super) async fn send(&self, number: usize, step: InstructionStep, token: &'static str) -> Option<bool> {
        let (desk, name) = self.desk_and_name(number);
        desk.has_started().then_some(())?;
        let (start, [before, after]) = {
            let mut model = self.model();
            (model.state_before_request(number), model.begin_step(number, step, token))
        };
        self.world.record(&TraceEvent::Note(&format!("instruction {number}: {token} sends {step:?}")));
        let sends_twice = self.rng.chance(100);
        let response = desk.call(|engine| execute_step(engine, token, (number, name), step, sends_twice)).await;
        let summary = response.as_ref().map(|response| response.as_ref().map(|view| (view.state, &view.reason)));
        self.world.record(&TraceEvent::Note(&format!("instruction {number}: {summary:?}")));
        let may_withdraw =
            !matches!(step, InstructionStep::Queue { .. } | InstructionStep::Release | InstructionStep::Approve);
        self.model().instructions[number].has_interrupted_change |= response.is_none() && may_withdraw;
        let (response, mut model) = (response?, self.model());
        match &response {
            Ok(view) => model.check_confirmation(start, step, &after, view),
            Err(error) if error.is_outcome_unknown() => return None,
            Err(error) => model.check_refusal(start, step, &before, error),
        }
        Some(response.is_ok())
    }

    /// Fetches an instruction from its desk and checks it against the model. Returns `None` if there is no usable
    /// response.
    pub(super) async fn fetch_and_check(&self, number: usize) -> Option<()> {
        let ((desk, name), start) = (self.desk_and_name(number), self.model().state_before_request(number));
        match desk.call(|engine| async move { engine.instruction_service().get(&Visibility::ALL, &name).await }).await?
        {
            Ok(view) => {
                self.world
                    .record(&TraceEvent::Note(&format!("instruction {number} is {:?}: {}", view.state, view.reason)));
                self.model().check_view(start, &view);
            }
            Err(problem) if problem.kind == ProblemKind::NotFound => self.model().check_not_found(number),
            Err(_) => return None,
        }
        Some(())
    }

    /// Sends a different instruction under the reference of a queued instruction, and checks that the desk refuses it.
    pub(super) async fn reuse_reference(&self, number: usize) -> Option<()> {
        let original =
            Some(&self.model().instructions[number]).filter(|it| !it.possible_versions.contains(&None))?.original;
        let request = InstructionSpec { deliver_amount: original.deliver_amount.plus(7_777), ..original }
            .build_request(number, false);
        let caller: Arc<dyn Caller> = Arc::new(NamedCaller(self.random_author()));
        let response = self
            .desk_of(original.party)
            .call(|engine| async move { engine.instruction_service().enqueue(&caller, request).await })
            .await?;
        self.model()
            .check(Property::AtMostOnce, response.is_err(), || format!("a reference is taken again: {response:?}"));
        Some(())
    }

    /// Issues at least `amount` from the bank to `trader`. Some issuances have no reference, and so appear in no desk's
    /// journal.
    pub(super) async fn fund(&self, trader: Trader, amount: Amount) {
        let has_reference = self.rng.chance(500);
        loop {
            let reference = format!("F-{}", self.rng.next_u64()).parse().expect("a plain reference is valid");
            let issued = async {
                let account = Account::open(&self.wallet.client(), Trader::Bank.key()).await?;
                let account = if has_reference { account.with_reference(reference) } else { account };
                account
                    .issue(asset(amount.symbol).symbol, trader.party(), Quantity::new(amount.minor_units.into()))
                    .await
            };
            let group = seams::TaskGroup::new();
            let outcome = group.scope(Box::pin(issued)).await;
            group.abort_all();
            if matches!(outcome, Ok(Outcome::Committed { .. })) {
                return self.world.record(&TraceEvent::Note(&format!("{trader:?} gets {amount}")));
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    fn desk_and_name(&self, number: usize) -> (&DeskHost, InstructionSelector) {
        let party = self.model().instructions[number].original.party;
        (
            self.desk_of(party),
            InstructionSelector { reference: reference(number), party: Some(party.name().to_owned()), version: None },
        )
    }
}

/// Executes a step on the desk engine. If `sends_twice` is set, a new instruction is submitted twice concurrently, and
/// a success or an unknown outcome is returned in preference to a refusal.
async fn execute_step(
    engine: Arc<Engine>,
    token: &'static str,
    (number, name): (usize, InstructionSelector),
    step: InstructionStep,
    sends_twice: bool,
) -> Result<QueuedView, EngineError> {
    let (day, caller): (_, Arc<dyn Caller>) = (engine.instruction_service(), Arc::new(NamedCaller(token)));
    if step == InstructionStep::Approve {
        day.record_instructions_seen(&*caller, &[day.get(&Visibility::ALL, &name).await?]);
    }
    let InstructionStep::Queue { spec, hold } = step else {
        return Box::pin(day.change_instruction(
            &caller,
            name,
            step.to_change().expect("every other step is a change"),
        ))
        .await;
    };
    let enqueue = || Box::pin(day.enqueue(&caller, spec.build_request(number, hold)));
    if !sends_twice {
        return enqueue().await;
    }
    match futures::join!(enqueue(), enqueue()) {
        (Err(error), second) if second.is_ok() || !error.is_outcome_unknown() => second,
        (first, _) => first,
    }
}

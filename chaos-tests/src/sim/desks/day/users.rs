//! Simulated desk users, which call the desks and report each request and response to the model.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use client::{Account, Outcome};
use desk_engine::{
    Caller, Engine, EngineError, HoldLevel, Instruction, QueuedName, QueuedRequest, QueuedView, Visibility,
};
use ledger::{Leg, Party, Quantity, TransactionId};
use proto::{Problem, ProblemKind};
use tokio::time::sleep;

use super::model::DayModel;
use super::requests::{Amount, DayStep, IN_HOUSE_TRADERS, InstructionSpec, reference};
use crate::check::Property;
use crate::rng::{SeededRng, lock};
use crate::sim::desks::hosts::DeskHost;
use crate::sim::desks::orders::{Trader, asset};
use crate::sim::world::{Simulation, TraceEvent};

/// The tokens that write instructions.
pub(super) const AUTHOR_TOKENS: [&str; 2] = ["trading", "operations"];
/// A token that only approves.
pub(super) const APPROVER_TOKEN: &str = "checker";
/// The only token with the right `administer`.
pub(super) const ADMINISTRATOR_TOKEN: &str = "admin";
/// The pause before a call is repeated.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(400);

/// A token that may do everything.
#[derive(Debug)]
pub(super) struct NamedCaller(pub(super) &'static str);

impl Caller for NamedCaller {
    fn record_change(&self, _what: &str, _to: serde_json::Value) -> Result<(), Problem> {
        Ok(())
    }

    fn record_refusal(&self, _request: &QueuedRequest, _error: &EngineError) {}

    fn sight(&self) -> Visibility {
        Visibility::ALL
    }

    fn name(&self) -> &str {
        self.0
    }

    fn record_start(&self, _index: usize, _instruction: &Instruction) -> Result<(), Problem> {
        Ok(())
    }

    fn hold_level(&self) -> HoldLevel {
        if self.0 == ADMINISTRATOR_TOKEN { HoldLevel::Administrator } else { HoldLevel::Party }
    }

    fn still_valid(&self) -> Result<(), Problem> {
        Ok(())
    }

    fn may_act_for(&self, _party: &Party) -> Result<(), Problem> {
        Ok(())
    }

    fn may_deliver(&self, _party: &Party, _legs: &[Leg]) -> Result<(), Problem> {
        Ok(())
    }

    fn record_end(&self, _index: usize, _instruction: &Instruction, _result: Result<TransactionId, &EngineError>) {}
}

/// The simulated desk users of all firms. Clones share the model.
#[derive(Debug, Clone)]
pub(super) struct DeskUsers {
    pub(super) world: Simulation,
    pub(super) dice: SeededRng,
    /// The desk of the in-house traders, followed by Bob's desk.
    pub(super) desks: [DeskHost; 2],
    /// The machine on which the bank uses the SDK directly.
    pub(super) wallet: DeskHost,
    /// Whether a transaction may have the trades of more than two parties.
    pub(super) may_net_all: bool,
    pub(super) model: Arc<Mutex<DayModel>>,
}

impl DeskUsers {
    /// Locks the model and updates it with the ledger's new batches.
    pub(super) fn model(&self) -> MutexGuard<'_, DayModel> {
        let mut model = lock(&self.model);
        model.read_ledger();
        model
    }

    pub(super) fn desk_of(&self, trader: Trader) -> &DeskHost {
        &self.desks[usize::from(!IN_HOUSE_TRADERS.contains(&trader))]
    }

    pub(super) fn author(&self) -> &'static str {
        AUTHOR_TOKENS[usize::from(self.dice.chance(300))]
    }

    /// Adds an instruction to the model without sending it, and returns its number.
    pub(super) fn draft(&self, written: InstructionSpec) -> usize {
        self.model().add(written, self.desk_of(written.party).clone())
    }

    /// Sends a new instruction repeatedly until its desk has queued it.
    pub(super) async fn keep(&self, number: usize) {
        let written = self.model().dossiers[number].first;
        while self.send(number, DayStep::Queue { written, hold: false }, self.author()).await != Some(true) {
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends a step of an instruction to its desk. Returns whether the desk accepted the step, or `None` if the outcome
    /// is unknown.
    pub(super) async fn send(&self, number: usize, step: DayStep, token: &'static str) -> Option<bool> {
        let (desk, name) = self.desk_and_name(number);
        desk.has_started().then_some(())?;
        let (start, [before, after]) = {
            let mut model = self.model();
            (model.call_start(number), model.begin(number, step, token))
        };
        self.world.record(&TraceEvent::Note(&format!("instruction {number}: {token} sends {step:?}")));
        let is_impatient = self.dice.chance(100);
        let answer = desk.ask(|engine| carry_out(engine, token, (number, name), step, is_impatient)).await;
        let told = answer.as_ref().map(|answer| answer.as_ref().map(|view| (view.state, &view.reason)));
        self.world.record(&TraceEvent::Note(&format!("instruction {number}: {told:?}")));
        let may_withdraw = !matches!(step, DayStep::Queue { .. } | DayStep::Release | DayStep::Approve);
        self.model().dossiers[number].has_interrupted_change |= answer.is_none() && may_withdraw;
        let (answer, mut model) = (answer?, self.model());
        match &answer {
            Ok(view) => model.confirmed(start, step, &after, view),
            Err(error) if error.is_unknown() => return None,
            Err(error) => model.refused(start, step, &before, error),
        }
        Some(answer.is_ok())
    }

    /// Fetches an instruction from its desk and checks it against the model. Returns `None` if there is no usable
    /// response.
    pub(super) async fn look(&self, number: usize) -> Option<()> {
        let ((desk, name), start) = (self.desk_and_name(number), self.model().call_start(number));
        match desk.ask(|engine| async move { engine.day().get(&Visibility::ALL, &name).await }).await? {
            Ok(view) => {
                self.world
                    .record(&TraceEvent::Note(&format!("instruction {number} is {:?}: {}", view.state, view.reason)));
                self.model().check_view(start, &view);
            }
            Err(problem) if problem.kind == ProblemKind::NotFound => self.model().not_found(number),
            Err(_) => return None,
        }
        Some(())
    }

    /// Sends a different instruction under the reference of a queued instruction, and checks that the desk refuses it.
    pub(super) async fn reuse_reference(&self, number: usize) -> Option<()> {
        let first = Some(&self.model().dossiers[number]).filter(|it| !it.possible.contains(&None))?.first;
        let request = InstructionSpec { deliver: first.deliver.plus(7_777), ..first }.request(number, false);
        let caller: Arc<dyn Caller> = Arc::new(NamedCaller(self.author()));
        let answer =
            self.desk_of(first.party).ask(|engine| async move { engine.day().keep(&caller, request).await }).await?;
        self.model().check(Property::AtMostOnce, answer.is_err(), || format!("a reference is taken again: {answer:?}"));
        Some(())
    }

    /// Issues at least `amount` from the bank to `trader`. Some issuances have no reference, and so appear in no desk's
    /// journal.
    pub(super) async fn fund(&self, trader: Trader, amount: Amount) {
        let has_reference = self.dice.chance(500);
        loop {
            let reference = format!("F-{}", self.dice.number()).parse().expect("a plain reference is valid");
            let issued = async {
                let account = Account::open(&self.wallet.client(), Trader::Bank.key()).await?;
                let account = if has_reference { account.with_reference(reference) } else { account };
                account.issue(asset(amount.symbol).symbol, trader.party(), Quantity::new(amount.units.into())).await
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

    fn desk_and_name(&self, number: usize) -> (&DeskHost, QueuedName) {
        let party = self.model().dossiers[number].first.party;
        (
            self.desk_of(party),
            QueuedName { reference: reference(number), party: Some(party.name().to_owned()), version: None },
        )
    }
}

/// Executes a step on the engine. With `sends_twice`, submits a new instruction twice concurrently and returns the more
/// successful result.
async fn carry_out(
    engine: Arc<Engine>,
    token: &'static str,
    (number, name): (usize, QueuedName),
    step: DayStep,
    is_impatient: bool,
) -> Result<QueuedView, EngineError> {
    let (day, caller): (_, Arc<dyn Caller>) = (engine.day(), Arc::new(NamedCaller(token)));
    if step == DayStep::Approve {
        day.note_seen(&*caller, &[day.get(&Visibility::ALL, &name).await?]);
    }
    let DayStep::Queue { written, hold } = step else {
        return Box::pin(day.change(&caller, name, step.change().expect("every other step is a change"))).await;
    };
    let keep = || Box::pin(day.keep(&caller, written.request(number, hold)));
    if !is_impatient {
        return keep().await;
    }
    match futures::join!(keep(), keep()) {
        (Err(error), second) if second.is_ok() || !error.is_unknown() => second,
        (first, _) => first,
    }
}

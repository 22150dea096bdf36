//! A `Caller` wrapper that refuses deliveries that need approval.

use std::sync::Arc;

use ledger::{Leg, NoteId, Party, TransactionId};
use proto::{Problem, ProblemKind};

use super::SettlementStopEnforcer;
use crate::base::error::{APPROVAL_RESOURCE_KIND, EngineError};
use crate::model::caller::Caller;
use crate::model::control::HoldPrivilege;
use crate::model::instruction::Instruction;
use crate::model::request::QueuedRequest;
use crate::model::visibility::Visibility;
use crate::settle::daily_totals::Delivery;
use crate::settle::settings::deliveries_by_asset;

#[derive(Debug)]
pub(super) struct ApprovalEnforcingCaller {
    pub(super) caller: Arc<dyn Caller>,
    pub(super) stop_enforcer: Arc<SettlementStopEnforcer>,
    /// The references under which deliveries are added to the daily totals.
    pub(super) delivery_references: Vec<(Party, NoteId)>,
}

impl Caller for ApprovalEnforcingCaller {
    fn record_instruction_start(&self, index: usize, instruction: &Instruction) -> Result<(), Problem> {
        self.caller.record_instruction_start(index, instruction)
    }

    fn record_requested_change(&self, change: &str, to: serde_json::Value) -> Result<(), Problem> {
        self.caller.record_requested_change(change, to)
    }

    fn record_refusal(&self, request: &QueuedRequest, error: &EngineError) {
        self.caller.record_refusal(request, error);
    }

    fn name(&self) -> &str {
        self.caller.name()
    }

    fn hold_privilege(&self) -> HoldPrivilege {
        self.caller.hold_privilege()
    }

    fn check_still_valid(&self) -> Result<(), Problem> {
        self.caller.check_still_valid()
    }

    fn check_may_act_for(&self, party: &Party) -> Result<(), Problem> {
        self.caller.check_may_act_for(party)
    }

    fn visibility(&self) -> Visibility {
        self.caller.visibility()
    }

    fn check_may_deliver(&self, party: &Party, legs: &[Leg]) -> Result<(), Problem> {
        self.caller.check_may_deliver(party, legs)?;
        let (rules, references) = (self.stop_enforcer.rules(), &self.delivery_references);
        let reference = references.iter().find(|(owner, _)| owner == party).or(references.first()).map(|(_, it)| *it);
        let totals = &self.stop_enforcer.daily_totals;
        let cause = if rules.needs_approval(party, legs) {
            "this amount"
        } else if deliveries_by_asset(party, legs)
            .any(|leg| totals.add_and_check_threshold_exceeded(&rules, Delivery { reference, leg, date: None }))
        {
            "this amount takes the party's total for today above the daily threshold and"
        } else {
            return Ok(());
        };
        let message = format!(
            "{cause} needs another token's approval (GET /v1/settings), so it must be queued: send it to POST \
             /v1/instructions, or send its file with keep=true. Only `pay`, `issue`, `trade` and `swap` can be queued"
        );
        let resource = Some((APPROVAL_RESOURCE_KIND.to_owned(), "needed".to_owned()));
        Err(Problem { resource, ..Problem::new(ProblemKind::Forbidden, message) })
    }

    fn record_instruction_result(
        &self,
        index: usize,
        instruction: &Instruction,
        result: Result<TransactionId, &EngineError>,
    ) {
        self.caller.record_instruction_result(index, instruction, result);
    }
}

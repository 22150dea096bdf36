//! Keeps instructions that settle at once from bypassing a hold or an approval.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use ledger::{Leg, NoteId, Party, SettlementReference, TransactionId};
use proto::{Problem, ProblemKind};

use crate::base::error::{APPROVAL_RESOURCE, EngineError};
use crate::model::caller::Caller;
use crate::model::instruction::Instruction;
use crate::model::request::KeptRequest;
use crate::model::sight::Sight;
use crate::settle::resolver::{Commitment, DeskOperation, Resolution};
use crate::settle::settings::DayRules;

/// What such instructions have to know of the kept ones. It has locks of its own, so that a payment never waits for the book.
#[derive(Debug, Default)]
pub(crate) struct SettlementGate {
    rules: Mutex<Arc<DayRules>>,
    /// The references of the open instructions.
    references: Mutex<BTreeSet<NoteId>>,
}

impl SettlementGate {
    pub(crate) fn rules(&self) -> Arc<DayRules> {
        Arc::clone(&self.rules.lock().unwrap_or_else(PoisonError::into_inner))
    }

    pub(crate) fn set_rules(&self, rules: DayRules) {
        *self.rules.lock().unwrap_or_else(PoisonError::into_inner) = Arc::new(rules);
    }

    pub(crate) fn references(&self) -> MutexGuard<'_, BTreeSet<NoteId>> {
        self.references.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// The caller, but it may not deliver what needs an approval.
    pub(crate) fn without_approval(&self, caller: &Arc<dyn Caller>) -> Arc<dyn Caller> {
        let (caller, rules) = (Arc::clone(caller), self.rules());
        if rules.approval_above.is_empty() { caller } else { Arc::new(Unapproved { caller, rules }) }
    }

    /// Refuses an instruction under the reference of a kept one. Whoever may not act for its party is refused elsewhere.
    pub(crate) fn expect_not_queued(&self, caller: &dyn Caller, resolution: &Resolution) -> Result<(), EngineError> {
        let check = |party: &Party, reference: &SettlementReference| {
            let is_kept = {
                let kept = self.references();
                !kept.is_empty() && kept.contains(&NoteId::of_reference(party, reference))
            };
            if !is_kept || caller.may_act_for(party).is_err() {
                return Ok(());
            }
            let reference = reference.as_str();
            Err(EngineError::ReferenceTaken(format!(
                "{reference:?} stands for a kept instruction, which settles by itself: see GET /v1/instructions, or cancel it"
            )))
        };
        match &resolution.operation {
            DeskOperation::Referenced(_, Commitment::Swap(swap)) => {
                swap.references.iter().try_for_each(|(party, reference)| check(party, reference))
            }
            DeskOperation::Referenced(reference, _) => check(&resolution.party, reference),
            DeskOperation::Cancel(..) => Ok(()),
        }
    }
}

#[derive(Debug)]
struct Unapproved {
    caller: Arc<dyn Caller>,
    rules: Arc<DayRules>,
}

impl Caller for Unapproved {
    fn record_start(&self, index: usize, instruction: &Instruction) -> Result<(), Problem> {
        self.caller.record_start(index, instruction)
    }

    fn record_change(&self, what: &str, to: serde_json::Value) -> Result<(), Problem> {
        self.caller.record_change(what, to)
    }

    fn record_refusal(&self, request: &KeptRequest, error: &EngineError) {
        self.caller.record_refusal(request, error);
    }

    fn name(&self) -> &str {
        self.caller.name()
    }

    fn still_valid(&self) -> Result<(), Problem> {
        self.caller.still_valid()
    }

    fn may_act_for(&self, party: &Party) -> Result<(), Problem> {
        self.caller.may_act_for(party)
    }

    fn sight(&self) -> Sight {
        self.caller.sight()
    }

    fn may_deliver(&self, party: &Party, legs: &[Leg]) -> Result<(), Problem> {
        self.caller.may_deliver(party, legs)?;
        let why = "this amount needs another token's approval (GET /v1/settings), so it has to be kept: send it to \
                   POST /v1/instructions, or its file with keep=true";
        match self.rules.needs_approval(party, legs) {
            true => Err(Problem {
                resource: Some((APPROVAL_RESOURCE.to_owned(), "needed".to_owned())),
                ..Problem::new(ProblemKind::Forbidden, why)
            }),
            false => Ok(()),
        }
    }

    fn record_end(&self, index: usize, instruction: &Instruction, result: Result<TransactionId, &EngineError>) {
        self.caller.record_end(index, instruction, result);
    }
}

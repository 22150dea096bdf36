//! The sender of instructions: its permissions, and how its instructions are recorded for auditing.

use std::fmt::Debug;

use ledger::{Leg, Party, TransactionId};
use proto::Problem;

use super::control::HoldPrivilege;
use crate::base::error::EngineError;
use crate::model::instruction::Instruction;
use crate::model::request::QueuedRequest;
use crate::model::visibility::Visibility;

/// The sender of instructions. If a method returns an error, the instruction fails with that error and has no effect.
pub trait Caller: Send + Sync + Debug + 'static {
    /// Records an instruction before it is executed. `index` is its index in the request, or its line in the file.
    fn record_instruction_start(&self, index: usize, instruction: &Instruction) -> Result<(), Problem>;

    /// Records that an instruction is about to be queued or changed.
    fn record_requested_change(&self, subject: &str, value: serde_json::Value) -> Result<(), Problem>;

    /// Records for auditing that a request to queue an instruction failed, or that its outcome is unknown.
    fn record_refusal(&self, request: &QueuedRequest, error: &EngineError);

    /// Returns the caller's name for instruction histories. An approver's name must differ from the author's.
    fn name(&self) -> &str;

    /// Returns the caller's privilege level for placing and releasing holds.
    fn hold_privilege(&self) -> HoldPrivilege;

    /// Fails if the caller has lost its access rights since its request began.
    fn check_still_valid(&self) -> Result<(), Problem>;

    /// Fails if the caller is not permitted to act for `party`.
    fn check_may_act_for(&self, party: &Party) -> Result<(), Problem>;

    /// Returns the parties whose settlements the caller may see, including in responses and error messages.
    fn visibility(&self) -> Visibility;

    /// Fails if `party` pays more in `legs` than the caller is permitted to deliver.
    fn check_may_deliver(&self, party: &Party, legs: &[Leg]) -> Result<(), Problem>;

    /// Records the result of an instruction for auditing.
    fn record_instruction_result(
        &self,
        index: usize,
        instruction: &Instruction,
        result: Result<TransactionId, &EngineError>,
    );
}

/// A caller with exclusive use of the engine and its keys. It has every permission, and nothing is recorded.
#[derive(Debug, Clone, Copy)]
pub struct UnrestrictedCaller;

impl Caller for UnrestrictedCaller {
    fn hold_privilege(&self) -> HoldPrivilege {
        HoldPrivilege::Administrator
    }

    fn name(&self) -> &'static str {
        "owner"
    }

    fn record_requested_change(&self, _subject: &str, _value: serde_json::Value) -> Result<(), Problem> {
        Ok(())
    }

    fn record_refusal(&self, _request: &QueuedRequest, _error: &EngineError) {}

    fn visibility(&self) -> Visibility {
        Visibility::ALL
    }

    fn record_instruction_start(&self, _index: usize, _instruction: &Instruction) -> Result<(), Problem> {
        Ok(())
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

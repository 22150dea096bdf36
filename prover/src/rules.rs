//! The ledger's stateful rules as formulas. The [lemmas](crate::lemmas) apply them to symbolic transactions and states,
//! and the [obligations](crate::encode) to the facts of a batch.
//!
//! An *object* is an output, the terms of a trade, or a note such as a payment reference. Terms and notes behave like
//! outputs that have always existed: settling terms or committing a note spends them. The state of an object is one
//! integer:
//!
//! | State | Meaning |
//! |---|---|
//! | 0 | It was never created. |
//! | `w` > 0 | Transaction `w` created it, and it is unspent. |
//! | −`w` | Transaction `w` spent it. |
//!
//! A flag of an issuer's controls is an object too. Its state is the number of its unspent grants.

use z3::ast::{Bool, Int};

use crate::formula::{all, any, bool_literal, if_then_else, implies, int_literal};
use crate::pattern::AccessRole;

/// The result code of a transaction that passes every check, and of a check that passes.
pub(crate) const SUCCESS_CODE: u16 = 0;
/// The result code of a group member that is not executed.
pub(crate) const SKIPPED_CODE: u16 = 1;
// The codes of `ledger::Rejection`, which never change.
const RESTRICTED_CODE: u16 = 116;
pub(crate) const TRANSACTION_EXPIRED_CODE: u16 = 200;
pub(crate) const HEAD_UNKNOWN_CODE: u16 = 202;
pub(crate) const NOT_YET_EXPIRED_CODE: u16 = 203;
pub(crate) const ALLOCATION_EXPIRED_CODE: u16 = 204;
const INPUT_UNKNOWN_CODE: u16 = 205;
const INPUT_SPENT_CODE: u16 = 206;
const REFERENCE_UNKNOWN_CODE: u16 = 207;
const REFERENCE_SPENT_CODE: u16 = 208;
pub(crate) const INSUFFICIENT_FUNDS_CODE: u16 = 210;
pub(crate) const TOO_FRAGMENTED_CODE: u16 = 211;
const TERMS_SETTLED_CODE: u16 = 213;
const NOTE_REPEATED_CODE: u16 = 214;

/// The rejection codes, grouped into validation stages in order of precedence. Stages are numbered from 1. Within a
/// stage, inputs and other objects are checked in the order in which the transaction lists them.
const CODES_BY_VALIDATION_STAGE: [&[u16]; 12] = [
    &[TRANSACTION_EXPIRED_CODE],
    &[HEAD_UNKNOWN_CODE],
    &[NOT_YET_EXPIRED_CODE],
    &[ALLOCATION_EXPIRED_CODE],
    &[INPUT_UNKNOWN_CODE, INPUT_SPENT_CODE],
    &[REFERENCE_UNKNOWN_CODE, REFERENCE_SPENT_CODE],
    &[INSUFFICIENT_FUNDS_CODE],
    &[TOO_FRAGMENTED_CODE],
    &[TERMS_SETTLED_CODE],
    &[NOTE_REPEATED_CODE],
    &[RESTRICTED_CODE],
    &[SUCCESS_CODE],
];

/// Returns the 1-based position in [`CODES_BY_VALIDATION_STAGE`] of a result code, or 0 if executing a transaction
/// cannot produce that code.
pub(crate) fn validation_stage_of(code: &Int) -> Int {
    let literal = code.as_i64();
    let is_code = |other: &u16| {
        literal.map_or_else(|| code.eq(int_literal(*other)), |code| bool_literal(code == i64::from(*other)))
    };
    (1_u8..).zip(CODES_BY_VALIDATION_STAGE).fold(int_literal(0), |rest, (stage, codes)| {
        if_then_else(&any(codes.iter().map(is_code)), &int_literal(stage), &rest)
    })
}

pub(crate) fn is_success_code(code: &Int) -> Bool {
    code.eq(int_literal(SUCCESS_CODE))
}

pub(crate) fn is_absent(state: &Int) -> Bool {
    state.eq(int_literal(0))
}

pub(crate) fn is_unspent(state: &Int) -> Bool {
    state.gt(0)
}

pub(crate) fn is_spent(state: &Int) -> Bool {
    state.lt(0)
}

/// The symbolic form of one validation check on a transaction.
pub(crate) struct RuleCheck {
    /// The condition that this check applies to the transaction.
    pub(crate) is_applicable: Bool,
    pub(crate) validation_stage: Int,
    pub(crate) index_in_stage: Int,
    /// [`SUCCESS_CODE`], or the code of the rejection.
    pub(crate) result_code: Int,
    /// The state of the output, terms or note that this check reads, or 0 if it reads none. In a rejection, this state
    /// identifies the conflicting transaction.
    pub(crate) object_state: Int,
}

impl RuleCheck {
    /// Creates a check that reads no output, terms or note, and that rejects with `code` if `fails` holds.
    pub(crate) fn stateless(code: u16, index: Int, fails: &Bool) -> Self {
        let (stage, code) = (
            validation_stage_of(&int_literal(code)),
            if_then_else(fails, &int_literal(code), &int_literal(SUCCESS_CODE)),
        );
        Self {
            is_applicable: bool_literal(true),
            validation_stage: stage,
            index_in_stage: index,
            result_code: code,
            object_state: int_literal(0),
        }
    }
}

/// The symbolic result of a transaction, which is determined by its first failing check. A result is correct if
/// [`Self::has_valid_cause`] holds, and [`Self::agrees_with`] holds for every check.
#[derive(Clone)]
pub(crate) struct ExecutionResult {
    pub(crate) result_code: Int,
    /// The [validation stage](validation_stage_of) that produces `result_code`.
    pub(crate) validation_stage: Int,
    pub(crate) index_in_stage: Int,
    pub(crate) object_state_at_failure: Int,
}

impl ExecutionResult {
    pub(crate) fn is_success(&self) -> Bool {
        is_success_code(&self.result_code)
    }

    pub(crate) fn is_executed(&self) -> Bool {
        self.validation_stage.gt(0)
    }

    /// Returns the condition that the transaction passed the check of its signed head.
    pub(crate) fn passes_signed_head_check(&self) -> Bool {
        self.validation_stage.gt(validation_stage_of(&int_literal(HEAD_UNKNOWN_CODE)))
    }

    /// Returns the condition that this result reports `check` as the first failing check.
    pub(crate) fn fails_at_check(&self, check: &RuleCheck) -> Bool {
        all([
            check.is_applicable.clone(),
            check.validation_stage.eq(&self.validation_stage),
            check.index_in_stage.eq(&self.index_in_stage),
        ])
    }

    /// Returns the condition that this result is consistent with `check`: checks before the reported failure must
    /// succeed, and the failing check must give the reported code and state.
    pub(crate) fn agrees_with(&self, check: &RuleCheck) -> Bool {
        let is_earlier = any([
            check.validation_stage.lt(&self.validation_stage),
            all([check.validation_stage.eq(&self.validation_stage), check.index_in_stage.lt(&self.index_in_stage)]),
        ]);
        all([
            implies(&all([check.is_applicable.clone(), is_earlier]), is_success_code(&check.result_code)),
            implies(
                &self.fails_at_check(check),
                all([check.result_code.eq(&self.result_code), check.object_state.eq(&self.object_state_at_failure)]),
            ),
        ])
    }

    /// Returns the condition that this result is a success, a skip, or a rejection by one of the transaction's own
    /// checks.
    pub(crate) fn has_valid_cause(&self, cites_a_check: Bool) -> Bool {
        any([
            self.is_success(),
            self.result_code.eq(int_literal(SKIPPED_CODE)),
            all([self.is_executed(), cites_a_check]),
        ])
    }
}

/// The symbolic conditions under which a transaction reads, spends, creates or changes an object.
pub(crate) struct ObjectUse {
    /// The condition that the transaction reads the object, so that its outcome depends on the state.
    pub(crate) is_read: Bool,
    pub(crate) is_spent: Bool,
    pub(crate) is_created: Bool,
    pub(crate) is_flag_change: Bool,
    /// The grants that a change of a flag creates, less those that it revokes.
    pub(crate) grant_count_change: Int,
    is_flag_read: Bool,
    needs_clear_flag: Bool,
    validation_stage: Int,
    code_if_absent: Int,
    code_if_spent: Int,
}

impl ObjectUse {
    /// Creates an `ObjectUse` from `has_role`, which gives the condition for each role. If no condition holds, the
    /// transaction does not access the object.
    pub(crate) fn from_roles(has_role: &dyn Fn(AccessRole) -> Bool, grant_count_change: Int) -> Self {
        let is_flag_read = any([AccessRole::ClearFlag, AccessRole::SetFlag].map(has_role));
        let readers = [
            (has_role(AccessRole::Input), INPUT_UNKNOWN_CODE, INPUT_SPENT_CODE),
            (has_role(AccessRole::ReferenceInput), REFERENCE_UNKNOWN_CODE, REFERENCE_SPENT_CODE),
            (
                any([AccessRole::ProposedTerms, AccessRole::SettledTerms].map(has_role)),
                TERMS_SETTLED_CODE,
                TERMS_SETTLED_CODE,
            ),
            (has_role(AccessRole::Note), NOTE_REPEATED_CODE, NOTE_REPEATED_CODE),
            (is_flag_read.clone(), RESTRICTED_CODE, RESTRICTED_CODE),
        ];
        let by_role = |value: &dyn Fn(u16, u16) -> Int| {
            let possible_readers = readers.iter().filter(|(applies, ..)| applies.as_bool() != Some(false));
            possible_readers.fold(int_literal(0), |rest, (applies, absent, spent)| {
                if_then_else(applies, &value(*absent, *spent), &rest)
            })
        };
        Self {
            is_read: any(readers.iter().map(|(applies, ..)| applies.clone())),
            is_spent: any([AccessRole::Input, AccessRole::SettledTerms, AccessRole::Note].map(has_role)),
            is_created: has_role(AccessRole::CreatedOutput),
            is_flag_change: has_role(AccessRole::ChangedFlag),
            grant_count_change,
            is_flag_read,
            needs_clear_flag: has_role(AccessRole::ClearFlag),
            validation_stage: by_role(&|_, spent| validation_stage_of(&int_literal(spent))),
            code_if_absent: by_role(&|absent, _| int_literal(absent)),
            code_if_spent: by_role(&|_, spent| int_literal(spent)),
        }
    }

    pub(crate) fn from_role(role: AccessRole) -> Self {
        Self::from_roles(&|other| bool_literal(other == role), int_literal(0))
    }

    pub(crate) fn build_check(&self, index: Int, state: &Int) -> RuleCheck {
        let rejection = if_then_else(&is_spent(state), &self.code_if_spent, &self.code_if_absent);
        let success = int_literal(SUCCESS_CODE);
        let [if_positive, otherwise] = [[&rejection, &success], [&success, &rejection]]
            .map(|[for_clear_flag, for_others]| if_then_else(&self.needs_clear_flag, for_clear_flag, for_others));
        let code = if_then_else(&is_unspent(state), &if_positive, &otherwise);
        RuleCheck {
            is_applicable: self.is_read.clone(),
            validation_stage: self.validation_stage.clone(),
            index_in_stage: index,
            result_code: code,
            object_state: if_then_else(&self.is_flag_read, &int_literal(0), state),
        }
    }

    /// Returns the condition that, if the transaction creates the output, the output does not exist in `state`.
    pub(crate) fn creates_only_if_absent(&self, state: &Int) -> Bool {
        implies(&self.is_created, is_absent(state))
    }

    /// Returns the object's state after executing the transaction whose id is `writer`.
    pub(crate) fn apply(&self, state: &Int, passes: &Bool, writer: &Int) -> Int {
        let unless_created = if_then_else(&all([passes.clone(), self.is_spent.clone()]), &writer.unary_minus(), state);
        let unless_flag = if_then_else(&all([passes.clone(), self.is_created.clone()]), writer, &unless_created);
        let is_counted = all([passes.clone(), self.is_flag_change.clone()]);
        if_then_else(&is_counted, &(state + &self.grant_count_change), &unless_flag)
    }
}

/// The symbolic state of an atomic group while its members execute. A standalone transaction is treated as a group with
/// one member.
#[derive(Clone)]
pub(crate) struct GroupExecution {
    /// The condition that all members of the atomic group are present and none has failed so far. The group commits if
    /// this holds after its last member.
    pub(crate) can_still_commit: Bool,
}

impl GroupExecution {
    /// Returns the condition that a member's result `code` is [`SKIPPED_CODE`] if and only if its atomic group has
    /// failed or is incomplete.
    pub(crate) fn permits_result(&self, code: &Int) -> Bool {
        code.eq(int_literal(SKIPPED_CODE)).eq(self.can_still_commit.not())
    }

    pub(crate) fn fails_at_member(&self, code: &Int) -> Bool {
        all([self.can_still_commit.clone(), is_success_code(code).not()])
    }

    pub(crate) fn after_member(&self, code: &Int) -> Self {
        Self { can_still_commit: all([self.can_still_commit.clone(), is_success_code(code)]) }
    }

    /// Returns an object's state after one group member executes: `before_group` if that member fails, and `applied`
    /// otherwise.
    pub(crate) fn state_after(&self, code: &Int, applied: &Int, before_group: &Int) -> Int {
        if_then_else(&self.fails_at_member(code), before_group, applied)
    }
}

/// The state of an output, terms or note, derived only from the transactions that access it. Other members of their
/// atomic groups are not considered, so a rollback is inferred from the recorded outcome.
#[derive(Clone)]
pub(crate) struct DerivedObjectState {
    /// The object's state after the transactions that have committed so far.
    pub(crate) committed_state: Int,
    /// The object's state after its latest access, which may be uncommitted. Only later members of the same atomic
    /// group see this state.
    pub(crate) tentative_state: Int,
}

impl DerivedObjectState {
    /// Returns the state that an access reads: the tentative state if the previous access belongs to the same running
    /// atomic group, and the committed state otherwise.
    pub(crate) fn visible_state(&self, continues: &Bool) -> Int {
        if_then_else(continues, &self.tentative_state, &self.committed_state)
    }

    pub(crate) fn after_access(&self, applied: Int, commits: &Bool) -> Self {
        Self { committed_state: if_then_else(commits, &applied, &self.committed_state), tentative_state: applied }
    }
}

/// An output's contribution to the unspent total of its asset.
pub(crate) fn unspent_amount(state: &Int, amount: &Int) -> Int {
    if_then_else(&is_unspent(state), amount, &int_literal(0))
}

pub(crate) fn is_conserved(inputs: &Int, supply_change: &Int, outputs: &Int) -> Bool {
    (inputs + supply_change).eq(outputs)
}

pub(crate) fn may_change_supply(change: &Int, issuer_signs: Bool) -> Bool {
    any([change.eq(int_literal(0)), issuer_signs])
}

pub(crate) fn may_create_output(amount: &Int, references_grant: Bool) -> Bool {
    any([amount.ge(0), references_grant])
}

/// Returns the condition that `other < seen` implies `other < position`. In other words, a transaction follows every
/// transaction covered by its stamp or signed head.
pub(crate) fn respects_real_time_order(position: &Int, seen: &Int, other: &Int) -> Bool {
    implies(&other.lt(seen), other.lt(position))
}

/// Returns the condition that the node responded only after it had applied the transaction at `log_position`.
pub(crate) fn is_transaction_applied_before_response(log_position: &Int, response_stamp: &Int) -> Bool {
    log_position.lt(response_stamp)
}

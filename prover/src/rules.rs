//! The ledger's stateful rules as formulas. The [lemmas](crate::lemmas) apply them to symbolic transactions and states, and the
//! [obligations](crate::encode) to the facts of a batch.
//!
//! An *object* is an output, the terms of a trade, or a note such as a payment reference. Terms and notes behave like outputs that
//! have always existed: settling terms or committing a note spends them. The state of an object is one integer:
//!
//! | State | Meaning |
//! |---|---|
//! | 0 | It was never created. |
//! | `w` > 0 | Transaction `w` created it, and it is unspent. |
//! | −`w` | Transaction `w` spent it. |

use z3::ast::{Bool, Int};

use crate::formula::{all, any, bool_literal, if_then_else, implies, number};
use crate::pattern::AccessRole;

/// The result code of a transaction that passes every check, and of a check that passes.
pub(crate) const SUCCESS: u16 = 0;
/// The result code of a group member that is not executed.
pub(crate) const SKIPPED: u16 = 1;
// The codes of `ledger::Rejection`, which never change.
pub(crate) const EXPIRED: u16 = 200;
pub(crate) const HEAD_UNKNOWN: u16 = 202;
pub(crate) const NOT_YET_EXPIRED: u16 = 203;
pub(crate) const ALLOCATION_EXPIRED: u16 = 204;
const INPUT_UNKNOWN: u16 = 205;
const INPUT_SPENT: u16 = 206;
const REFERENCE_UNKNOWN: u16 = 207;
const REFERENCE_SPENT: u16 = 208;
pub(crate) const INSUFFICIENT_FUNDS: u16 = 210;
pub(crate) const TOO_FRAGMENTED: u16 = 211;
const TERMS_SETTLED: u16 = 213;
const NOTE_REPEATED: u16 = 214;

/// The rejection codes, grouped into validation stages in order of precedence. Stages are numbered from 1. Within a
/// stage, inputs and other objects are checked in the order in which the transaction lists them.
const CHECK_STAGES: [&[u16]; 11] = [
    &[EXPIRED],
    &[HEAD_UNKNOWN],
    &[NOT_YET_EXPIRED],
    &[ALLOCATION_EXPIRED],
    &[INPUT_UNKNOWN, INPUT_SPENT],
    &[REFERENCE_UNKNOWN, REFERENCE_SPENT],
    &[INSUFFICIENT_FUNDS],
    &[TOO_FRAGMENTED],
    &[TERMS_SETTLED],
    &[NOTE_REPEATED],
    &[SUCCESS],
];

/// Returns the 1-based position in [`CHECK_STAGES`] of a result code, or 0 if executing a transaction cannot produce
/// that code.
pub(crate) fn stage_of(code: &Int) -> Int {
    let literal = code.as_i64();
    let is_code =
        |other: &u16| literal.map_or_else(|| code.eq(number(*other)), |code| bool_literal(code == i64::from(*other)));
    (1_u8..).zip(CHECK_STAGES).fold(number(0), |rest, (stage, codes)| {
        if_then_else(&any(codes.iter().map(is_code)), &number(stage), &rest)
    })
}

pub(crate) fn passes(code: &Int) -> Bool {
    code.eq(number(SUCCESS))
}

pub(crate) fn is_absent(state: &Int) -> Bool {
    state.eq(number(0))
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
    pub(crate) stage: Int,
    pub(crate) index_in_stage: Int,
    /// [`SUCCESS`], or the code of the rejection.
    pub(crate) code: Int,
    /// The state of the output, terms or note that this check reads, or 0 if it reads none. In a rejection, this state
    /// identifies the conflicting transaction.
    pub(crate) state: Int,
}

impl RuleCheck {
    /// Creates a check that reads no output, terms or note, and that rejects with `code` if `fails` holds.
    pub(crate) fn stateless(code: u16, index: Int, fails: &Bool) -> Self {
        let (stage, code) = (stage_of(&number(code)), if_then_else(fails, &number(code), &number(SUCCESS)));
        Self { is_applicable: bool_literal(true), stage, index_in_stage: index, code, state: number(0) }
    }
}

/// The symbolic result of a transaction, which is determined by its first failing check. A result is correct if
/// [`Self::is_justified`] holds, and [`Self::agrees_with`] holds for every check.
#[derive(Clone)]
pub(crate) struct ExecutionResult {
    pub(crate) code: Int,
    /// The [validation stage](stage_of) that produces `code`.
    pub(crate) stage: Int,
    pub(crate) index_in_stage: Int,
    pub(crate) state: Int,
}

impl ExecutionResult {
    pub(crate) fn passes(&self) -> Bool {
        passes(&self.code)
    }

    pub(crate) fn is_executed(&self) -> Bool {
        self.stage.gt(0)
    }

    /// Returns the condition that the transaction passed the check of its signed head.
    pub(crate) fn accepts_head(&self) -> Bool {
        self.stage.gt(stage_of(&number(HEAD_UNKNOWN)))
    }

    /// Returns the condition that this result reports `check` as the first failing check.
    pub(crate) fn fails_at_check(&self, check: &RuleCheck) -> Bool {
        all([check.is_applicable.clone(), check.stage.eq(&self.stage), check.index_in_stage.eq(&self.index_in_stage)])
    }

    /// Returns the condition that this result is consistent with `check`: checks before the reported failure must
    /// succeed, and the failing check must give the reported code and state.
    pub(crate) fn agrees_with(&self, check: &RuleCheck) -> Bool {
        let is_earlier = any([
            check.stage.lt(&self.stage),
            all([check.stage.eq(&self.stage), check.index_in_stage.lt(&self.index_in_stage)]),
        ]);
        all([
            implies(&all([check.is_applicable.clone(), is_earlier]), passes(&check.code)),
            implies(&self.fails_at_check(check), all([check.code.eq(&self.code), check.state.eq(&self.state)])),
        ])
    }

    /// Returns the condition that this result is a success, a skip, or a rejection by one of the transaction's own
    /// checks.
    pub(crate) fn is_justified(&self, cites_a_check: Bool) -> Bool {
        any([self.passes(), self.code.eq(number(SKIPPED)), all([self.is_executed(), cites_a_check])])
    }
}

/// The symbolic conditions under which a transaction reads, spends or creates an object (an output, terms or a note).
pub(crate) struct ObjectUse {
    /// The condition that the transaction reads the object, and therefore requires it to be unspent.
    pub(crate) reads: Bool,
    pub(crate) spends: Bool,
    pub(crate) creates: Bool,
    stage: Int,
    code_if_absent: Int,
    code_if_spent: Int,
}

impl ObjectUse {
    /// Creates an `ObjectUse` from `has_role`, which gives the condition for each role. If no condition holds, the
    /// transaction does not access the object.
    pub(crate) fn from_roles(has_role: &dyn Fn(AccessRole) -> Bool) -> Self {
        let readers = [
            (has_role(AccessRole::Input), INPUT_UNKNOWN, INPUT_SPENT),
            (has_role(AccessRole::Reference), REFERENCE_UNKNOWN, REFERENCE_SPENT),
            (any([AccessRole::Proposed, AccessRole::Settled].map(has_role)), TERMS_SETTLED, TERMS_SETTLED),
            (has_role(AccessRole::Note), NOTE_REPEATED, NOTE_REPEATED),
        ];
        let by_role = |value: &dyn Fn(u16, u16) -> Int| {
            let possible_readers = readers.iter().filter(|(applies, ..)| applies.as_bool() != Some(false));
            possible_readers
                .fold(number(0), |rest, (applies, absent, spent)| if_then_else(applies, &value(*absent, *spent), &rest))
        };
        Self {
            reads: any(readers.iter().map(|(applies, ..)| applies.clone())),
            spends: any([AccessRole::Input, AccessRole::Settled, AccessRole::Note].map(has_role)),
            creates: has_role(AccessRole::Created),
            stage: by_role(&|_, spent| stage_of(&number(spent))),
            code_if_absent: by_role(&|absent, _| number(absent)),
            code_if_spent: by_role(&|_, spent| number(spent)),
        }
    }

    pub(crate) fn from_role(role: AccessRole) -> Self {
        Self::from_roles(&|other| bool_literal(other == role))
    }

    pub(crate) fn check(&self, index: Int, state: &Int) -> RuleCheck {
        let rejection = if_then_else(&is_spent(state), &self.code_if_spent, &self.code_if_absent);
        let code = if_then_else(&is_unspent(state), &number(SUCCESS), &rejection);
        RuleCheck {
            is_applicable: self.reads.clone(),
            stage: self.stage.clone(),
            index_in_stage: index,
            code,
            state: state.clone(),
        }
    }

    /// Returns the condition that, if the transaction creates the output, the output does not exist in `state`.
    pub(crate) fn creates_only_if_absent(&self, state: &Int) -> Bool {
        implies(&self.creates, is_absent(state))
    }

    /// Returns the object's state after executing the transaction whose id is `writer`.
    pub(crate) fn apply(&self, state: &Int, passes: &Bool, writer: &Int) -> Int {
        let unless_created = if_then_else(&all([passes.clone(), self.spends.clone()]), &writer.unary_minus(), state);
        if_then_else(&all([passes.clone(), self.creates.clone()]), writer, &unless_created)
    }
}

/// The symbolic state of an atomic group while its members execute. A standalone transaction is treated as a group with
/// one member.
#[derive(Clone)]
pub(crate) struct GroupExecution {
    /// The condition that all members of the atomic group are present and none has failed so far. The group commits if
    /// this holds after its last member.
    pub(crate) is_running: Bool,
}

impl GroupExecution {
    /// Returns the condition that a member's result `code` is [`SKIPPED`] if and only if its atomic group has failed or
    /// is incomplete.
    pub(crate) fn permits_result(&self, code: &Int) -> Bool {
        code.eq(number(SKIPPED)).eq(self.is_running.not())
    }

    pub(crate) fn fails_at(&self, code: &Int) -> Bool {
        all([self.is_running.clone(), passes(code).not()])
    }

    pub(crate) fn after_member(&self, code: &Int) -> Self {
        Self { is_running: all([self.is_running.clone(), passes(code)]) }
    }

    /// Returns an object's state after one group member executes: `before_group` if that member fails, and `applied`
    /// otherwise.
    pub(crate) fn state_after(&self, code: &Int, applied: &Int, before_group: &Int) -> Int {
        if_then_else(&self.fails_at(code), before_group, applied)
    }
}

/// The state of an output, terms or note, derived only from the transactions that access it. Other members of their
/// atomic groups are not considered, so a rollback is inferred from the recorded outcome.
#[derive(Clone)]
pub(crate) struct DerivedState {
    /// The object's state after the transactions that have committed so far.
    pub(crate) committed: Int,
    /// The object's state after its latest access, which may be uncommitted. Only later members of the same atomic
    /// group see this state.
    pub(crate) tentative: Int,
}

impl DerivedState {
    /// Returns the state that an access reads: the tentative state if the previous access belongs to the same running
    /// atomic group, and the committed state otherwise.
    pub(crate) fn visible_state(&self, continues: &Bool) -> Int {
        if_then_else(continues, &self.tentative, &self.committed)
    }

    pub(crate) fn after_access(&self, applied: Int, commits: &Bool) -> Self {
        Self { committed: if_then_else(commits, &applied, &self.committed), tentative: applied }
    }
}

/// An output's contribution to the unspent total of its asset.
pub(crate) fn unspent_amount(state: &Int, amount: &Int) -> Int {
    if_then_else(&is_unspent(state), amount, &number(0))
}

pub(crate) fn is_conserved(inputs: &Int, supply_change: &Int, outputs: &Int) -> Bool {
    (inputs + supply_change).eq(outputs)
}

pub(crate) fn may_change_supply(change: &Int, issuer_signs: Bool) -> Bool {
    any([change.eq(number(0)), issuer_signs])
}

pub(crate) fn may_create(amount: &Int, references_grant: Bool) -> Bool {
    any([amount.ge(0), references_grant])
}

/// Returns the condition that `other < seen` implies `other < position`. In other words, a transaction follows every
/// transaction covered by its stamp or signed head.
pub(crate) fn follows_completed_transactions(position: &Int, seen: &Int, other: &Int) -> Bool {
    implies(&other.lt(seen), other.lt(position))
}

/// Returns the condition that the node responded only after it had applied the transaction at `position`.
pub(crate) fn responds_after_applying(position: &Int, responded: &Int) -> Bool {
    position.lt(responded)
}

//! Encodes a proof obligation as a formula. The formula assumes the facts in the evidence, and lists the ways in which
//! the ledger's claimed results could violate the [rules](crate::rules). If no violation is satisfiable, the results
//! are correct.
//!
//! Formulas that the prover solves reuse the same symbol names, so the solver's memory does not grow with the ledger.

mod flags;
mod history;
mod policies;

use checker::Invariant::{
    self, Admission, Completeness as Complete, Conservation, Constraint, Group, Order, Outcome, RealTime,
};
use z3::ast::{Bool, Int};

use crate::abstraction::ProofObligation;
use crate::formula::{Formula, ViolationLabel, all, any, bool_literal, implies, int_literal, sum};
use crate::pattern::{
    AccessRole, AmountKind, BalancePattern, ClaimedExecution, ExpiryViolation, GroupCompleteness, GroupPattern,
    MemberOutcome, Pattern, RealTimeOrderPattern, RelativeIndex, TransactionPattern,
};
use crate::rules::{self, ExecutionResult, GroupExecution, ObjectUse, RuleCheck};

/// Encodes a pattern as a formula whose ids, amounts and log positions are symbolic.
#[must_use]
pub fn encode(pattern: &Pattern) -> Formula {
    Encoder { formula: Formula::default(), concrete_values: None, names: &SymbolNames::default() }.encode(pattern)
}

/// Encodes a proof obligation as a formula with its concrete amounts and log positions.
#[must_use]
pub fn encode_with_concrete_values(instance: &ProofObligation) -> Formula {
    encode_with_names(instance, &SymbolNames::default())
}

pub(crate) fn encode_with_names(instance: &ProofObligation, names: &SymbolNames) -> Formula {
    Encoder { formula: Formula::default(), concrete_values: Some(instance.concrete_values.iter()), names }
        .encode(&instance.pattern)
}

/// Names that let several obligations share one SMT-LIB file.
#[derive(Default)]
pub(crate) struct SymbolNames {
    /// The prefix of every symbol that is private to this obligation.
    pub(crate) prefix: String,
    /// The symbol name of each transaction in the proof obligation, indexed by [`ViolationLabel::element_index`].
    pub(crate) transaction_symbols: Vec<String>,
}

struct Encoder<'a> {
    formula: Formula,
    /// The obligation's concrete numbers that have not been consumed yet, or `None` if numbers are symbolic.
    concrete_values: Option<std::slice::Iter<'a, i128>>,
    names: &'a SymbolNames,
}

impl Encoder<'_> {
    fn encode(mut self, pattern: &Pattern) -> Formula {
        match pattern {
            Pattern::History(pattern) => self.encode_history(pattern),
            Pattern::Flag(pattern) => self.encode_flag(pattern),
            Pattern::Transaction(pattern) => self.encode_transaction(pattern),
            Pattern::RealTimeOrder(pattern) => self.encode_real_time_order(pattern),
            Pattern::Balance(pattern) => self.encode_balance(pattern),
            Pattern::Group(pattern) => self.encode_group(pattern),
            Pattern::PolicyOrder(pattern) => self.encode_policy_order(pattern),
            Pattern::Quorum(pattern) => self.encode_quorum(pattern),
            Pattern::PolicyChange(pattern) => self.encode_policy_change(pattern),
        }
        self.formula
    }

    fn local_name(&self, name: &str) -> String {
        format!("{}{name}", self.names.prefix)
    }

    fn transaction_name(&self, element_index: usize) -> String {
        self.names.transaction_symbols.get(element_index).cloned().unwrap_or_else(|| format!("tx{element_index}"))
    }

    /// Declares a named fact, and assumes its value.
    fn assume_bool(&mut self, name: &str, value: bool) -> Bool {
        self.formula.define_bool(&self.local_name(name), value)
    }

    fn define_int(&mut self, name: &str, value: &Int) -> Int {
        self.formula.define_int(&self.local_name(name), value)
    }

    /// Returns the obligation's next concrete number or, when encoding a pattern, a new symbolic integer.
    fn next_literal_or_variable(&mut self, name: &str) -> Int {
        match self.concrete_values.as_mut().and_then(Iterator::next) {
            Some(value) => Int::from_i128(*value),
            None => self.formula.declare_int(&self.local_name(name)),
        }
    }

    /// Assumes that the comparison `relation` evaluates to `value`. If the numbers are concrete, the solver checks the
    /// comparison instead, so that the proof cannot be vacuous.
    fn assume_relation(&mut self, relation: Bool, value: bool) -> Bool {
        let fact = if value { relation.clone() } else { relation.not() };
        match self.concrete_values {
            Some(_) => self.require(Complete, &fact, "the numbers do not fit their pattern"),
            None => self.formula.assertions.push(fact),
        }
        relation
    }

    /// Adds `condition` as a property that the solver must prove. `cause` is the message to report if it is violated.
    fn require(&mut self, invariant: Invariant, condition: &Bool, cause: &'static str) {
        self.formula.require(ViolationLabel { invariant, element_index: None, cause }, condition);
    }

    fn require_for_element(
        &mut self,
        element_index: usize,
        invariant: Invariant,
        condition: &Bool,
        cause: &'static str,
    ) {
        self.formula.require(ViolationLabel { invariant, element_index: Some(element_index), cause }, condition);
    }

    /// Encodes the result that the ledger claims for a transaction. Check indexes are [relative](relative_index) to the
    /// failing check, whose own index is therefore 0.
    fn encode_claimed_result(&mut self, element_index: usize, claim: ClaimedExecution, state: Int) -> ExecutionResult {
        let name = self.transaction_name(element_index);
        let code = self.formula.define_int(&format!("{name}_result"), &result_code(claim));
        // For an exported SMT-LIB file, compute the failing validation stage from the result's symbol instead of a
        // literal, so that the formula stays correct if a user edits the result.
        let stage = rules::validation_stage_of(&if self.names.transaction_symbols.is_empty() {
            result_code(claim)
        } else {
            code.clone()
        });
        let stage = self.formula.define_int(&format!("{name}_stage"), &stage);
        ExecutionResult {
            result_code: code,
            validation_stage: stage,
            index_in_stage: int_literal(0),
            object_state_at_failure: state,
        }
    }

    fn encode_transaction(&mut self, pattern: &TransactionPattern) {
        let is_admissible = self.assume_bool("admissible", pattern.passes_stateless_validation);
        self.require(Admission, &is_admissible, "it fails stateless validation");
        let details_match = self.assume_bool("details_match", pattern.outcome_matches_transaction);
        self.require(Outcome, &details_match, "the details of its outcome do not match it");
        let claimed_result = self.encode_claimed_result(0, pattern.claimed_result, int_literal(0));
        let facts = [
            (rules::TRANSACTION_EXPIRED_CODE, self.assume_bool("expired", pattern.is_expired)),
            (rules::HEAD_UNKNOWN_CODE, self.assume_bool("head_unknown", pattern.is_signed_head_unknown)),
        ];
        // Assume that a claimed rejection for insufficient or fragmented funds is true, and check only its precedence
        // over other rejections. The evidence does not list the outputs needed to verify it.
        let funds = [rules::INSUFFICIENT_FUNDS_CODE, rules::TOO_FRAGMENTED_CODE].into_iter();
        let funds = funds
            .filter(|code| pattern.claimed_result == ClaimedExecution::Fails(*code))
            .map(|code| (code, bool_literal(true)));
        let mut checks: Vec<_> = facts
            .into_iter()
            .chain(funds)
            .map(|(code, fails)| RuleCheck::stateless(code, int_literal(0), &fails))
            .collect();
        checks.extend(pattern.expiry_violations.iter().map(|(rank, expiry)| {
            let code = if *expiry == ExpiryViolation::TooEarly {
                rules::NOT_YET_EXPIRED_CODE
            } else {
                rules::ALLOCATION_EXPIRED_CODE
            };
            RuleCheck::stateless(code, relative_index(*rank), &bool_literal(true))
        }));
        let agrees = all(checks.iter().map(|check| claimed_result.agrees_with(check)));
        self.require(Outcome, &agrees, "its outcome contradicts a deadline or its signed head");
        // Add the check of the object that caused the rejection. That object's own obligation proves that this check
        // fails.
        checks.extend(
            pattern
                .failed_access_role
                .map(|role| ObjectUse::from_role(role).build_check(int_literal(0), &int_literal(0))),
        );
        let is_justified =
            claimed_result.has_valid_cause(any(checks.iter().map(|check| claimed_result.fails_at_check(check))));
        self.require(Outcome, &is_justified, "it is rejected by a check that it does not fail");
    }

    fn encode_real_time_order(&mut self, pattern: &RealTimeOrderPattern) {
        let [position, next, stamp, responded, head_size] =
            ["position", "next", "stamp", "responded", "head_size"].map(|name| self.next_literal_or_variable(name));
        let other_position = self.formula.declare_int(&self.local_name("other_position"));
        let mut compare = |value: &Int, is_above| self.assume_relation(value.gt(&position), is_above);
        compare(&next, pattern.is_log_position_taken);
        compare(&stamp, pattern.is_sequenced_before_arrival);
        let has_response = pattern.is_applied_before_response.map(|is_above| compare(&responded, is_above)).is_some();
        if let Some((is_above, claim)) = pattern.signed_head_exceeds_log_position {
            compare(&head_size, is_above);
            let is_accepted = self.encode_claimed_result(0, claim, int_literal(0)).passes_signed_head_check();
            let follows =
                implies(&is_accepted, rules::respects_real_time_order(&position, &head_size, &other_position));
            self.require(RealTime, &follows, "it does not follow every transaction that its signed head contains");
        }
        let follows = rules::respects_real_time_order(&position, &stamp, &other_position);
        self.require(RealTime, &follows, "it does not follow every transaction that was applied when it arrived");
        if has_response {
            self.require(
                RealTime,
                &rules::is_transaction_applied_before_response(&position, &responded),
                "its response precedes its execution",
            );
        }
        self.require(Order, &position.ge(next), "its log position is already taken");
    }

    fn encode_balance(&mut self, pattern: &BalancePattern) {
        let [mut inputs, mut changes, mut outputs, mut before, mut after] = [const { Vec::new() }; 5];
        // Assume that inputs are unspent and outputs do not exist yet. The history obligations prove this for every
        // successful transaction.
        let [spending, creating] = [(AccessRole::Input, 1), (AccessRole::CreatedOutput, 0)].map(|(role, state)| {
            (
                int_literal(state),
                ObjectUse::from_role(role).apply(&int_literal(state), &bool_literal(true), &int_literal(2)),
            )
        });
        for (index, term) in pattern.amounts.iter().enumerate() {
            let amount = self.next_literal_or_variable(&format!("amount_{index}"));
            self.assume_relation(amount.lt(0), term.is_negative);
            let (side, states) = match term.kind {
                AmountKind::Input => (&mut inputs, Some(&spending)),
                AmountKind::SupplyChange { is_signed_by_issuer: issuer_signs } => {
                    let is_allowed = rules::may_change_supply(&amount, bool_literal(issuer_signs));
                    self.require(Admission, &is_allowed, "it changes a supply without the issuer");
                    (&mut changes, None)
                }
                AmountKind::Output { has_grant: granted } => {
                    let is_allowed = rules::may_create_output(&amount, bool_literal(granted));
                    self.require(Constraint, &is_allowed, "it creates a negative position without a grant");
                    (&mut outputs, Some(&creating))
                }
            };
            before.extend(states.map(|(state, _)| rules::unspent_amount(state, &amount)));
            after.extend(states.map(|(_, state)| rules::unspent_amount(state, &amount)));
            side.push(amount);
        }
        let change = sum(&changes);
        let is_conserved =
            self.assume_relation(rules::is_conserved(&sum(&inputs), &change, &sum(&outputs)), pattern.is_conserved);
        let keeps_total = sum(&after).eq(sum(&before) + change);
        self.require(
            Conservation,
            &all([is_conserved, keeps_total]),
            "its inputs and supply change differ from its outputs",
        );
    }

    fn encode_group(&mut self, pattern: &GroupPattern) {
        let complete = self.assume_bool("complete", pattern.completeness == GroupCompleteness::Complete);
        let (mut run, mut failures) = (GroupExecution { can_still_commit: complete.clone() }, Vec::new());
        for (index, member) in pattern.members.iter().enumerate() {
            let code =
                self.define_int(&format!("{}_result", self.transaction_name(index)), &result_code(member.result));
            self.require_for_element(
                index,
                Group,
                &run.permits_result(&code),
                "it is executed although its group has failed, or the reverse",
            );
            failures.push(run.fails_at_member(&code));
            run = run.after_member(&code);
        }
        for (index, member) in pattern.members.iter().enumerate() {
            let is_right = match member.outcome {
                MemberOutcome::Committed => run.can_still_commit.clone(),
                MemberOutcome::Rejected => failures[index].clone(),
                MemberOutcome::OtherMemberRejected(code) => {
                    let blamed_member = pattern
                        .members
                        .iter()
                        .position(|it| it.is_failure_cause && it.result == ClaimedExecution::Fails(code));
                    any(blamed_member.map(|blamed_member| failures[blamed_member].clone()))
                }
                MemberOutcome::OtherMemberSequenced(other) => all([
                    complete.not(),
                    bool_literal(pattern.completeness == GroupCompleteness::PartlySequenced(other)),
                ]),
            };
            self.require_for_element(
                index,
                Group,
                &is_right,
                "its outcome does not follow from the results of its group",
            );
        }
    }
}

fn result_code(claim: ClaimedExecution) -> Int {
    int_literal(match claim {
        ClaimedExecution::Passes => rules::SUCCESS_CODE,
        ClaimedExecution::Skipped => rules::SKIPPED_CODE,
        ClaimedExecution::Fails(code) => code,
    })
}

/// Encodes whether an access comes before (-1), at (0) or after (1) the access that caused the rejection. The rules
/// need only this comparison, not the actual index.
fn relative_index(rank: RelativeIndex) -> Int {
    int_literal(match rank {
        RelativeIndex::Less => -1,
        RelativeIndex::Equal => 0,
        RelativeIndex::Greater => 1,
    })
}

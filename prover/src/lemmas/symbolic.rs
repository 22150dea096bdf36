//! Symbolic states and transactions, from which the lemmas are built.

use checker::Invariant;
use z3::ast::{Bool, Dynamic, Int, forall_const};
use z3::{FuncDecl, Sort};

use super::Lemma;
use crate::formula::{Formula, ViolationLabel, all, any, implies, int_literal};
use crate::pattern::AccessRole;
use crate::rules::{ExecutionResult, ObjectUse, RuleCheck, is_success_code, validation_stage_of};

const OBJECT_SORT: &str = "Object";
/// The name of the SMT sort for checks that read no output, terms or note, such as a deadline check.
const CHECK_SORT: &str = "Check";

/// A function that maps each object (an output, terms or a note) to its symbolic state.
pub(super) type ObjectStates<'a> = &'a dyn Fn(&Dynamic) -> Int;

fn uninterpreted_sort(name: &str) -> Sort {
    Sort::uninterpreted(name.into())
}

fn for_all(sort_name: &str, condition: &dyn Fn(&Dynamic) -> Bool) -> Bool {
    let bound_variable = Dynamic::new_const("each", &uninterpreted_sort(sort_name));
    forall_const(&[&bound_variable], &[], &condition(&bound_variable))
}

pub(super) fn for_all_objects(condition: impl Fn(&Dynamic) -> Bool) -> Bool {
    for_all(OBJECT_SORT, &condition)
}

type UninterpretedFunction = Box<dyn Fn(&Dynamic) -> Int>;

impl Lemma {
    pub(super) fn new(name: &'static str, statement: &'static str) -> Self {
        let declarations = [OBJECT_SORT, CHECK_SORT].map(|sort| format!("(declare-sort {sort} 0)")).into();
        Self { name, statement, hypotheses: Vec::new(), formula: Formula { declarations, ..Formula::default() } }
    }

    pub(super) fn assume(&mut self, description: &'static str, hypothesis: Bool) {
        self.hypotheses.push(description);
        self.formula.assertions.push(hypothesis);
    }

    /// Adds a conclusion that the solver must prove for this lemma. `cause` is the message to report if it is refuted.
    pub(super) fn conclude(&mut self, invariant: Invariant, conclusion: &Bool, cause: &'static str) {
        self.formula.require(ViolationLabel { invariant, element_index: None, cause }, conclusion);
    }

    pub(super) fn declare_ints<const N: usize>(&mut self, names: [&str; N]) -> [Int; N] {
        names.map(|name| self.formula.declare_int(name))
    }

    pub(super) fn declare_bools<const N: usize>(&mut self, names: [&str; N]) -> [Bool; N] {
        names.map(|name| self.formula.declare_bool(name))
    }

    /// Declares an arbitrary object (an output, terms or a note). A conclusion about it holds for every object.
    pub(super) fn declare_object(&mut self, name: &str) -> Dynamic {
        self.declare_constant(name, OBJECT_SORT)
    }

    /// Declares an uninterpreted function from objects (outputs, terms and notes) to integers.
    pub(super) fn declare_object_function(&mut self, name: &str) -> UninterpretedFunction {
        self.declare_function(name, OBJECT_SORT)
    }

    fn declare_constant(&mut self, name: &str, sort_name: &str) -> Dynamic {
        self.formula.declarations.push(format!("(declare-const {name} {sort_name})"));
        Dynamic::new_const(name, &uninterpreted_sort(sort_name))
    }

    fn declare_function(&mut self, name: &str, domain: &str) -> UninterpretedFunction {
        self.formula.declarations.push(format!("(declare-fun {name} ({domain}) Int)"));
        let function = FuncDecl::new(name, &[&uninterpreted_sort(domain)], &Sort::int());
        Box::new(move |argument| function.apply(&[argument]).as_int().expect("the range is Int"))
    }

    pub(super) fn declare_transaction(&mut self, name: &str) -> SymbolicTransaction {
        SymbolicTransaction {
            id: self.formula.declare_int(&format!("{name}_id")),
            access_role_by_object: self.declare_object_function(&format!("{name}_role")),
            access_index: self.declare_object_function(&format!("{name}_index")),
            grant_count_change: self.declare_object_function(&format!("{name}_grants")),
            stateless_check_stage_index_code: ["stage", "index", "code"]
                .map(|part| self.declare_function(&format!("{name}_check_{part}"), CHECK_SORT)),
        }
    }

    pub(super) fn declare_result(&mut self, name: &str) -> ExecutionResult {
        let [code, stage, index, state] =
            ["code", "stage", "index", "state"].map(|part| self.formula.declare_int(&format!("{name}_{part}")));
        self.assume("The precedence of checks gives the stage of a result.", stage.eq(validation_stage_of(&code)));
        ExecutionResult {
            result_code: code,
            validation_stage: stage,
            index_in_stage: index,
            object_state_at_failure: state,
        }
    }

    /// Returns the condition that `result` is consistent with the transaction's stateless checks. A rejection must also
    /// come from a check that applies to the transaction.
    pub(super) fn result_matches_stateless_checks(
        &mut self,
        result: &ExecutionResult,
        transaction: &SymbolicTransaction,
    ) -> Bool {
        let [object, check] = [OBJECT_SORT, CHECK_SORT]
            .map(|sort| self.declare_constant(&format!("{}_cites_{sort}", result.result_code), sort));
        let cited_checks = [transaction.object_check(&object, &int_literal(0)), transaction.stateless_check(&check)];
        all([
            result.has_valid_cause(any(cited_checks.map(|check| result.fails_at_check(&check)))),
            for_all(CHECK_SORT, &|check| result.agrees_with(&transaction.stateless_check(check))),
        ])
    }

    /// Returns the condition that `result` is either "skipped" or the result of executing the transaction in `state`.
    pub(super) fn is_valid_result(
        &mut self,
        result: &ExecutionResult,
        transaction: &SymbolicTransaction,
        state: ObjectStates<'_>,
    ) -> Bool {
        all([
            self.result_matches_stateless_checks(result, transaction),
            transaction.result_matches_object_checks(result, state),
        ])
    }

    /// Declares a symbolic result, and assumes that it is the result of executing `transaction` in `state`.
    pub(super) fn execute(
        &mut self,
        name: &str,
        transaction: &SymbolicTransaction,
        state: ObjectStates<'_>,
        description: &'static str,
    ) -> ExecutionResult {
        let result = self.declare_result(name);
        let is_result = self.is_valid_result(&result, transaction, state);
        self.assume(description, all([result.is_executed(), is_result]));
        result
    }
}

/// An arbitrary transaction for use in lemmas. It may access any outputs, terms, notes and flags, each in one role, and
/// may have any stateless checks.
pub(super) struct SymbolicTransaction {
    id: Int,
    access_role_by_object: UninterpretedFunction,
    access_index: UninterpretedFunction,
    grant_count_change: UninterpretedFunction,
    stateless_check_stage_index_code: [UninterpretedFunction; 3],
}

impl SymbolicTransaction {
    /// Returns the positive number that identifies this transaction as the creator or spender of an object.
    fn writer_id(&self) -> Int {
        self.id.gt(0).ite(&self.id, &int_literal(1))
    }

    pub(super) fn has_role(&self, object: &Dynamic, role: AccessRole) -> Bool {
        let role_codes = (1_u8..).zip(AccessRole::ALL).filter(|(_, other)| *other == role);
        any(role_codes.map(|(code, _)| (self.access_role_by_object)(object).eq(int_literal(code))))
    }

    pub(super) fn object_use(&self, object: &Dynamic) -> ObjectUse {
        ObjectUse::from_roles(&|role| self.has_role(object, role), (self.grant_count_change)(object))
    }

    pub(super) fn accesses_object(&self, object: &Dynamic) -> Bool {
        any(AccessRole::ALL.map(|role| self.has_role(object, role)))
    }

    /// Returns the condition that the transaction writes the object. The prover splits long histories with the same
    /// [`AccessRole::writes`] function, so the lemmas also justify that splitting.
    pub(super) fn writes_object(&self, object: &Dynamic) -> Bool {
        any(AccessRole::ALL.into_iter().filter(|role| role.writes()).map(|role| self.has_role(object, role)))
    }

    pub(super) fn apply(&self, code: &Int, object: &Dynamic, state: &Int) -> Int {
        self.object_use(object).apply(state, &is_success_code(code), &self.writer_id())
    }

    pub(super) fn result_matches_object_checks(&self, result: &ExecutionResult, state: ObjectStates<'_>) -> Bool {
        for_all_objects(|object| result.agrees_with(&self.object_check(object, &state(object))))
    }

    fn object_check(&self, object: &Dynamic, state: &Int) -> RuleCheck {
        self.object_use(object).build_check((self.access_index)(object), state)
    }

    fn stateless_check(&self, check: &Dynamic) -> RuleCheck {
        let [stage, index, code] = self.stateless_check_stage_index_code.each_ref().map(|part| part(check));
        RuleCheck {
            is_applicable: stage.gt(0),
            validation_stage: stage,
            index_in_stage: index,
            result_code: code,
            object_state: int_literal(0),
        }
    }
}

/// Returns the condition that two results have the same code and, for a rejection, cite the same check and conflicting
/// transaction.
pub(super) fn same_result(one: &ExecutionResult, other: &ExecutionResult) -> Bool {
    let is_rejection = all([one.is_executed(), one.is_success().not()]);
    all([
        one.result_code.eq(&other.result_code),
        implies(
            &is_rejection,
            all([
                one.index_in_stage.eq(&other.index_in_stage),
                one.object_state_at_failure.eq(&other.object_state_at_failure),
            ]),
        ),
    ])
}

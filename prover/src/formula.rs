//! SMT formulas for the solver. Each consists of hypotheses, and of rule violations that must be unsatisfiable under
//! those hypotheses.

use checker::Invariant;
use z3::ast::{Bool, Int};

/// Describes a possible rule violation: which invariant is violated, where, and why.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ViolationLabel {
    /// The violated property.
    pub invariant: Invariant,
    /// The index of the history event, group member or policy access at which the violation occurs, or `None` if it
    /// concerns the whole proof obligation.
    pub element_index: Option<usize>,
    /// A description of the violation.
    pub cause: &'static str,
}

/// A solver query: the assumed hypotheses, and the violations that must be unsatisfiable under them.
#[derive(Debug, Default)]
pub struct Formula {
    /// The SMT-LIB declarations of the formula's symbols.
    pub declarations: Vec<String>,
    /// The hypotheses that the solver assumes.
    pub assertions: Vec<Bool>,
    /// The labelled conditions that would refute the proof if any of them were satisfiable.
    pub violations: Vec<(ViolationLabel, Bool)>,
}

impl Formula {
    /// Returns the disjunction of all violations, which the solver tries to satisfy.
    pub fn any_violation(&self) -> Bool {
        any(self.violations.iter().map(|(_, violation)| violation.clone()))
    }

    pub(crate) fn declare_bool(&mut self, name: &str) -> Bool {
        self.declarations.push(format!("(declare-const {name} Bool)"));
        Bool::new_const(name)
    }

    pub(crate) fn declare_int(&mut self, name: &str) -> Int {
        self.declarations.push(format!("(declare-const {name} Int)"));
        Int::new_const(name)
    }

    pub(crate) fn define_bool(&mut self, name: &str, value: bool) -> Bool {
        let fact = self.declare_bool(name);
        self.assertions.push(if value { fact.clone() } else { fact.not() });
        fact
    }

    pub(crate) fn define_int(&mut self, name: &str, value: &Int) -> Int {
        let symbol = self.declare_int(name);
        self.assertions.push(symbol.eq(value));
        symbol
    }

    pub(crate) fn require(&mut self, label: ViolationLabel, condition: &Bool) {
        if condition.as_bool() != Some(true) {
            self.violations.push((label, condition.not()));
        }
    }
}

// These constructors drop literal `true` and `false` operands, which keeps exported formulas readable.

pub(crate) fn bool_literal(value: bool) -> Bool {
    Bool::from_bool(value)
}

pub(crate) fn int_literal(value: impl Into<i64>) -> Int {
    Int::from_i64(value.into())
}

pub(crate) fn all(conditions: impl IntoIterator<Item = Bool>) -> Bool {
    combine_operands(conditions.into_iter().collect(), true, Bool::and)
}

pub(crate) fn any(conditions: impl IntoIterator<Item = Bool>) -> Bool {
    combine_operands(conditions.into_iter().collect(), false, Bool::or)
}

fn combine_operands(mut operands: Vec<Bool>, neutral: bool, connective: fn(&[Bool]) -> Bool) -> Bool {
    operands.retain(|operand| operand.as_bool() != Some(neutral));
    match operands.as_slice() {
        [] => bool_literal(neutral),
        [only] => only.clone(),
        several if several.iter().any(|operand| operand.as_bool().is_some()) => bool_literal(!neutral),
        several => connective(several),
    }
}

pub(crate) fn implies(condition: &Bool, consequence: Bool) -> Bool {
    match condition.as_bool() {
        Some(true) => consequence,
        Some(false) => bool_literal(true),
        None => condition.implies(consequence),
    }
}

pub(crate) fn if_then_else(condition: &Bool, if_true: &Int, if_false: &Int) -> Int {
    match condition.as_bool() {
        Some(true) => if_true.clone(),
        Some(false) => if_false.clone(),
        None => condition.ite(if_true, if_false),
    }
}

pub(crate) fn sum(amounts: &[Int]) -> Int {
    match amounts {
        [] => int_literal(0),
        [only] => only.clone(),
        several => Int::add(several),
    }
}

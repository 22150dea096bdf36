//! Encodes a pattern as a formula: its hypotheses, and the ways in which its claims can differ from the ledger's rules. If
//! no violation is satisfiable together with the hypotheses, the claims are right for every instance of the pattern.
//!
//! Amounts, counts and times are unbounded integers, and everything else is propositional. All formulas reuse the same
//! symbol names, so the solver's memory does not grow with the ledger.

mod policies;

use checker::Invariant;
use z3::ast::{Bool, Int};

use crate::pattern::{
    BalancePattern, Claim, Completeness, Expiry, Flow, GroupPattern, MemberOutcome, OutputPattern, Pattern, Rank, Role,
    State, TransactionPattern, Writer,
};

// The codes of `ledger::Rejection`, which never change.
const EXPIRED: u16 = 200;
const HEAD_UNKNOWN: u16 = 202;
const NOT_YET_EXPIRED: u16 = 203;
const ALLOCATION_EXPIRED: u16 = 204;
const INPUT_UNKNOWN: u16 = 205;
const INPUT_SPENT: u16 = 206;
const REFERENCE_UNKNOWN: u16 = 207;
const REFERENCE_SPENT: u16 = 208;
/// Insufficient funds, fragmented funds, settled terms and a repeated note. Whether they apply depends on state outside
/// the chunk, which only the replay knows. The formula checks that no other rejection takes precedence.
const ASSUMED_REJECTIONS: [u16; 4] = [210, 211, 213, 214];

/// Identifies a wrong claim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Label {
    /// The violated property.
    pub invariant: Invariant,
    /// The index of the transaction's output, the group's member or the window's access, if the claim is about one.
    pub part: Option<usize>,
    /// The description of a broken policy rule.
    pub cause: Option<&'static str>,
}

/// Hypotheses, and the violations that would refute the claims.
#[derive(Debug, Default)]
pub struct Formula {
    /// The hypotheses.
    pub assertions: Vec<Bool>,
    /// All ways in which a claim can be wrong.
    pub violations: Vec<(Label, Bool)>,
}

/// Encodes a pattern. A balance or transition is encoded with the given amounts, or for all amounts if there are none.
#[must_use]
pub fn encode(pattern: &Pattern, amounts: &[i128]) -> Formula {
    let mut formula = Formula::default();
    match pattern {
        Pattern::Transaction(pattern) => formula.transaction(pattern),
        Pattern::Balance(pattern) => formula.balance(pattern, amounts),
        Pattern::Group(pattern) => formula.group(pattern),
        Pattern::PolicyOrder(pattern) => formula.policy_order(pattern),
        Pattern::Quorum(pattern) => formula.quorum(pattern),
        Pattern::Transition(pattern) => formula.transition(pattern, amounts),
    }
    formula
}

/// One stateful check of a transaction.
struct RuleCheck {
    /// The rejection code if the check fails.
    code: u16,
    /// The index of the output that it checks.
    output: Option<usize>,
    passes: Bool,
}

impl Formula {
    /// The formula "some claim is wrong".
    #[must_use]
    pub fn goal(&self) -> Bool {
        any(&self.violations.iter().map(|(_, violation)| violation.clone()).collect::<Vec<_>>())
    }

    /// Declares a named fact, and assumes its value.
    fn assume(&mut self, name: &str, value: bool) -> Bool {
        self.assume_relation(Bool::new_const(name), value)
    }

    fn assume_relation(&mut self, fact: Bool, value: bool) -> Bool {
        self.assertions.push(if value { fact.clone() } else { fact.not() });
        fact
    }

    fn require(&mut self, invariant: Invariant, part: Option<usize>, condition: &Bool) {
        self.violations.push((Label { invariant, part, cause: None }, condition.not()));
    }

    fn transaction(&mut self, pattern: &TransactionPattern) {
        let admissible = self.assume("admissible", pattern.admissible);
        self.require(Invariant::Admission, None, &admissible);
        let outputs = || pattern.outputs.iter().enumerate();
        let before: Vec<OutputFacts> = outputs().map(|(index, output)| self.prior_state(index, output)).collect();
        let checks = self.checks(pattern, &before);
        let applied = self.outcome(pattern, &checks, &before);
        for ((index, output), before) in outputs().zip(&before) {
            if let Some(observed) = output.observed {
                self.require(Invariant::Observation, Some(index), &before.is(observed));
            }
            self.require(Invariant::PostState, Some(index), &before.after(output.role, &applied).is(output.after));
        }
    }

    fn prior_state(&mut self, index: usize, output: &OutputPattern) -> OutputFacts {
        let created = self.assume(&format!("created_{index}"), output.before != State::Absent);
        let unspent = self.assume(&format!("unspent_{index}"), matches!(output.before, State::Unspent(_)));
        if output.role == Role::Created {
            self.require(Invariant::Order, Some(index), &created.not());
        }
        OutputFacts { created, unspent, changed: truth(false) }
    }

    /// The stateful checks, in order of precedence.
    fn checks(&mut self, pattern: &TransactionPattern, before: &[OutputFacts]) -> Vec<RuleCheck> {
        let mut checks = Vec::new();
        let mut check = |code, output, passes| checks.push(RuleCheck { code, output, passes });
        let with_role = |role| pattern.outputs.iter().enumerate().filter(move |(_, output)| output.role == role);
        check(EXPIRED, None, self.assume("expired", pattern.expired).not());
        check(HEAD_UNKNOWN, None, self.assume("head_unknown", pattern.head_unknown).not());
        for (code, expiry) in [(NOT_YET_EXPIRED, Expiry::TooEarly), (ALLOCATION_EXPIRED, Expiry::TooLate)] {
            with_role(Role::Input).for_each(|(index, input)| check(code, Some(index), truth(input.expiry != expiry)));
        }
        for (role, unknown, spent) in
            [(Role::Input, INPUT_UNKNOWN, INPUT_SPENT), (Role::Reference, REFERENCE_UNKNOWN, REFERENCE_SPENT)]
        {
            for (index, _) in with_role(role) {
                check(unknown, Some(index), before[index].created.clone());
                check(spent, Some(index), before[index].unspent.clone());
            }
        }
        for code in ASSUMED_REJECTIONS {
            check(code, None, truth(pattern.claim != Claim::Fails(code)));
        }
        checks
    }

    /// Requires the claim to be the result of the checks. Returns whether the transaction is applied.
    fn outcome(&mut self, pattern: &TransactionPattern, checks: &[RuleCheck], before: &[OutputFacts]) -> Bool {
        let passes: Vec<Bool> = checks.iter().map(|check| check.passes.clone()).collect();
        let cited = pattern.outputs.iter().position(|output| matches!(output.rank, Rank::Cited(_)));
        match pattern.claim {
            Claim::Skipped => return truth(false),
            Claim::Contradictory => self.require(Invariant::Outcome, cited, &truth(false)),
            Claim::Passes => {
                checks.iter().for_each(|check| self.require(Invariant::Outcome, check.output, &check.passes));
                self.require(Invariant::Outcome, None, &truth(!pattern.wrong_selection));
            }
            Claim::Fails(code) => {
                let claimed = checks.iter().position(|check| (check.code, check.output) == (code, cited));
                let is_first = claimed.map_or_else(|| truth(false), |claimed| fails_first(&passes, claimed));
                self.require(Invariant::Outcome, cited, &is_first);
                if let Some(index) = cited
                    && let Rank::Cited(Some(state)) = pattern.outputs[index].rank
                {
                    self.require(Invariant::Outcome, cited, &before[index].is(state));
                }
            }
        }
        all(&passes)
    }

    fn balance(&mut self, pattern: &BalancePattern, amounts: &[i128]) {
        let (applied, zero) = (self.assume("applied", pattern.applied), Int::from_i64(0));
        let [mut inflow, mut outflow, mut expected_total, mut total] = [const { Vec::new() }; 4];
        for (index, term) in pattern.terms.iter().enumerate() {
            let amount = match amounts.get(index) {
                Some(amount) => Int::from_i128(*amount),
                None => Int::new_const(format!("amount_{index}")),
            };
            self.assertions.push(if term.negative { amount.lt(0) } else { amount.ge(0) });
            if term.flow == Flow::Output {
                self.require(Invariant::Constraint, None, &amount.ge(0));
            }
            let unspent = truth(term.unspent);
            let (side, is_expected, remains) = match term.flow {
                Flow::Input => (&mut inflow, unspent.clone(), all(&[unspent, applied.not()])),
                Flow::Supply => (&mut inflow, applied.clone(), truth(false)),
                Flow::Output | Flow::GrantedOutput => (&mut outflow, unspent.clone(), any(&[unspent, applied.clone()])),
            };
            expected_total.push(is_expected.ite(&amount, &zero));
            total.push(remains.ite(&amount, &zero));
            side.push(amount);
        }
        let conserved = sum(&inflow).eq(sum(&outflow));
        self.assertions.push(conserved.eq(truth(pattern.conserved)));
        self.require(Invariant::Conservation, None, &conserved);
        self.require(Invariant::Conservation, None, &sum(&total).eq(sum(&expected_total)));
    }

    fn group(&mut self, pattern: &GroupPattern) {
        let complete = self.assume("complete", pattern.completeness == Completeness::Complete);
        let members = || pattern.members.iter().enumerate();
        let passes: Vec<Bool> = members()
            .map(|(index, member)| match member.result {
                // unconstrained, because the outcomes must be right whatever a skipped member would have done
                Claim::Skipped | Claim::Contradictory => Bool::new_const(format!("passes_{index}")),
                Claim::Passes => self.assume(&format!("passes_{index}"), true),
                Claim::Fails(_) => self.assume(&format!("passes_{index}"), false),
            })
            .collect();
        let fails_group = |index| all(&[complete.clone(), fails_first(&passes, index)]);
        for (index, member) in members() {
            let is_right = match member.outcome {
                MemberOutcome::Committed => all(&[complete.clone(), all(&passes)]),
                MemberOutcome::Rejected => fails_group(index),
                MemberOutcome::OtherRejected(code) => {
                    let blamed = members().find(|(_, other)| other.blamed && other.result == Claim::Fails(code));
                    blamed.map_or_else(|| truth(false), |(blamed, _)| fails_group(blamed))
                }
                MemberOutcome::OtherSequenced(other) => {
                    all(&[complete.not(), truth(pattern.completeness == Completeness::Barred(other))])
                }
            };
            self.require(Invariant::Group, Some(index), &is_right);
        }
    }
}

/// The state of an output before or after a transaction.
#[derive(Clone)]
struct OutputFacts {
    created: Bool,
    unspent: Bool,
    /// The transaction has created or consumed it.
    changed: Bool,
}

impl OutputFacts {
    fn after(&self, role: Role, applied: &Bool) -> Self {
        match role {
            Role::Reference => self.clone(),
            Role::Input => Self {
                created: self.created.clone(),
                unspent: all(&[self.unspent.clone(), applied.not()]),
                changed: applied.clone(),
            },
            Role::Created => Self {
                created: any(&[self.created.clone(), applied.clone()]),
                unspent: any(&[self.unspent.clone(), applied.clone()]),
                changed: all(&[self.unspent.not(), applied.clone()]),
            },
        }
    }

    fn is(&self, state: State) -> Bool {
        let written_by = |writer| match writer {
            Writer::Earlier => self.changed.not(),
            Writer::This => self.changed.clone(),
            Writer::Other => truth(false),
        };
        match state {
            State::Absent => self.created.not(),
            State::Unspent(writer) => all(&[self.unspent.clone(), written_by(writer)]),
            State::Spent(writer) => all(&[self.created.clone(), self.unspent.not(), written_by(writer)]),
        }
    }
}

/// True if the condition at `index` is the first that does not hold.
fn fails_first(conditions: &[Bool], index: usize) -> Bool {
    all(&[all(&conditions[..index]), conditions[index].not()])
}

fn truth(value: bool) -> Bool {
    Bool::from_bool(value)
}

fn all(conditions: &[Bool]) -> Bool {
    match conditions {
        [] => truth(true),
        [only] => only.clone(),
        several => Bool::and(several),
    }
}

fn any(conditions: &[Bool]) -> Bool {
    match conditions {
        [] => truth(false),
        [only] => only.clone(),
        several => Bool::or(several),
    }
}

fn sum(amounts: &[Int]) -> Int {
    match amounts {
        [] => Int::from_i64(0),
        [only] => only.clone(),
        several => Int::add(several),
    }
}

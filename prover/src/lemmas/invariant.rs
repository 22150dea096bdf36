//! Lemmas which show that the empty ledger satisfies the ledger invariant, and that every transaction preserves it.

use checker::Invariant::{Conservation, Constraint, Outcome};
use z3::ast::{Bool, Dynamic, Int};

use super::Lemma;
use super::symbolic::SymbolicTransaction;
use crate::formula::{all, any, bool_literal, if_then_else, implies, int_literal};
use crate::pattern::AccessRole;
use crate::rules::{self, DerivedObjectState, is_absent, is_spent, is_unspent, unspent_amount};

/// A symbolic model of how an arbitrary transaction changes the state of one object (an output, terms or a note).
struct ObjectTransition {
    transaction: SymbolicTransaction,
    initial_object_states: Box<dyn Fn(&Dynamic) -> Int>,
    object: Dynamic,
    transaction_succeeds: Bool,
    spends_object: Bool,
    creates_object: Bool,
    state_before: Int,
    state_after: Int,
}

impl ObjectTransition {
    fn declare(lemma: &mut Lemma) -> Self {
        let (transaction, state, object) = (
            lemma.declare_transaction("tx"),
            lemma.declare_object_function("state"),
            lemma.declare_object("object"),
        );
        let result = lemma.execute("result", &transaction, &state, "The result follows the rules.");
        let (before, used) = (state(&object), transaction.object_use(&object));
        lemma.assume("The object is not a flag.", used.is_flag_change.not());
        let after = transaction.apply(&result.result_code, &object, &before);
        Self {
            transaction,
            initial_object_states: state,
            object,
            transaction_succeeds: result.is_success(),
            spends_object: used.is_spent,
            creates_object: used.is_created,
            state_before: before,
            state_after: after,
        }
    }

    fn assume_created_output_is_new(&self, lemma: &mut Lemma) {
        let is_new = self.transaction.object_use(&self.object).creates_only_if_absent(&self.state_before);
        lemma.assume("History obligation: a created output is new.", is_new);
    }
}

/// Returns the condition that an output, terms or note has been spent at most once, and only after its creation. `next`
/// is the next log position.
fn satisfies_single_spend_rule(state: &Int, [spends, created_at, spent_at, next]: [&Int; 4]) -> Bool {
    all([
        spends.eq(if_then_else(&is_spent(state), &int_literal(1), &int_literal(0))),
        implies(&is_absent(state).not(), created_at.lt(next)),
        implies(&is_spent(state), created_at.lt(spent_at)),
    ])
}

/// Returns the condition that a position is negative only if its grant was unspent when the position was created.
fn satisfies_grant_rule(state: &Int, amount: &Int, had_grant: Bool) -> Bool {
    any([is_absent(state), amount.ge(0), had_grant])
}

/// Returns the condition that an asset's unspent total changes by `outputs - inputs` if the transaction succeeds, and
/// is unchanged otherwise.
fn is_unspent_total_consistent(passes: &Bool, [before, after, inputs, outputs]: [&Int; 4]) -> Bool {
    after.eq(if_then_else(passes, &(before - inputs + outputs), before))
}

pub(super) fn genesis_lemma() -> Lemma {
    let mut lemma = Lemma::new("genesis", "The empty ledger satisfies the invariant.");
    let [state, amount, created_at, spent_at] = lemma.declare_ints(["state", "amount", "created_at", "spent_at"]);
    let ([had_grant], zero) = (lemma.declare_bools(["had_grant"]), int_literal(0));
    let is_open = all([is_unspent(&state), amount.eq(&zero), created_at.lt(0)]);
    lemma.assume(
        "An output is absent. Terms and notes are unspent, predate the log and have no amount.",
        any([is_absent(&state), is_open]),
    );
    lemma.conclude(
        Outcome,
        &satisfies_single_spend_rule(&state, [&zero, &created_at, &spent_at, &zero]),
        "an object is spent",
    );
    lemma.conclude(Constraint, &satisfies_grant_rule(&state, &amount, had_grant), "a position is negative");
    lemma.conclude(Conservation, &unspent_amount(&state, &amount).eq(&zero), "an asset has a supply");
    lemma
}

pub(super) fn single_spend_lemma() -> Lemma {
    let mut lemma = Lemma::new("single-spend", "No transaction spends an object a second time or before its creation.");
    let step = ObjectTransition::declare(&mut lemma);
    let [spends, created_at, spent_at, next, position] =
        lemma.declare_ints(["spends", "created_at", "spent_at", "next", "position"]);
    step.assume_created_output_is_new(&mut lemma);
    lemma.assume("Order obligation: positions increase.", position.ge(&next));
    lemma.assume(
        "The invariant holds.",
        satisfies_single_spend_rule(&step.state_before, [&spends, &created_at, &spent_at, &next]),
    );
    let [is_spending, is_creating] =
        [step.spends_object, step.creates_object].map(|does| all([step.transaction_succeeds.clone(), does]));
    let record = [
        &if_then_else(&is_spending, &(&spends + int_literal(1)), &spends),
        &if_then_else(&is_creating, &position, &created_at),
        &if_then_else(&is_spending, &position, &spent_at),
        &(&position + int_literal(1)),
    ];
    lemma.conclude(
        Outcome,
        &satisfies_single_spend_rule(&step.state_after, record),
        "the object is spent twice or too early",
    );
    lemma
}

pub(super) fn grants_lemma() -> Lemma {
    let mut lemma = Lemma::new("grants", "A negative position is created only while its grant is unspent.");
    let step = ObjectTransition::declare(&mut lemma);
    let (grant, [amount], [had_grant]) =
        (lemma.declare_object("grant"), lemma.declare_ints(["amount"]), lemma.declare_bools(["had_grant"]));
    lemma.assume("The invariant holds.", satisfies_grant_rule(&step.state_before, &amount, had_grant.clone()));
    lemma.assume(
        "Balance obligation: the transaction references the grant of each negative output.",
        implies(
            &step.creates_object,
            rules::may_create_output(&amount, step.transaction.has_role(&grant, AccessRole::ReferenceInput)),
        ),
    );
    let had_grant = all([step.transaction_succeeds, step.creates_object])
        .ite(&is_unspent(&(step.initial_object_states)(&grant)), &had_grant);
    lemma.conclude(
        Constraint,
        &satisfies_grant_rule(&step.state_after, &amount, had_grant),
        "a position is negative without a grant",
    );
    lemma
}

pub(super) fn unspent_total_lemma() -> Lemma {
    let mut lemma = Lemma::new(
        "totals",
        "Over any set of outputs, the unspent total changes by what a transaction creates less what it spends.",
    );
    let step = ObjectTransition::declare(&mut lemma);
    let [before, after, inputs, outputs, amount] =
        lemma.declare_ints(["before", "after", "inputs", "outputs", "amount"]);
    step.assume_created_output_is_new(&mut lemma);
    lemma.assume(
        "It holds for a set without the object.",
        is_unspent_total_consistent(&step.transaction_succeeds, [&before, &after, &inputs, &outputs]),
    );
    let zero = int_literal(0);
    let totals_with_object = [
        &(before + unspent_amount(&step.state_before, &amount)),
        &(after + unspent_amount(&step.state_after, &amount)),
        &(inputs + if_then_else(&step.spends_object, &amount, &zero)),
        &(outputs + if_then_else(&step.creates_object, &amount, &zero)),
    ];
    lemma.conclude(
        Conservation,
        &is_unspent_total_consistent(&step.transaction_succeeds, [&zero; 4]),
        "it fails for the empty set",
    );
    lemma.conclude(
        Conservation,
        &is_unspent_total_consistent(&step.transaction_succeeds, totals_with_object),
        "it fails for the set with the object",
    );
    lemma
}

pub(super) fn supply_lemma() -> Lemma {
    let mut lemma = Lemma::new("supply", "An asset's unspent total equals its supply, which only its issuer changes.");
    let [before, after, inputs, outputs, supply, change] =
        lemma.declare_ints(["before", "after", "inputs", "outputs", "supply", "change"]);
    let [passes, issuer_signs] = lemma.declare_bools(["passes", "issuer_signs"]);
    lemma.assume("The invariant holds.", before.eq(&supply));
    lemma.assume(
        "Lemma totals, for all outputs of the asset.",
        is_unspent_total_consistent(&passes, [&before, &after, &inputs, &outputs]),
    );
    lemma.assume("Balance obligation: the amounts add up.", rules::is_conserved(&inputs, &change, &outputs));
    lemma.assume(
        "Balance obligation: the issuer signs a supply change.",
        rules::may_change_supply(&change, issuer_signs.clone()),
    );
    let supply = if_then_else(&passes, &(&supply + change), &supply);
    lemma.conclude(Conservation, &after.eq(supply), "the unspent total differs from the supply");
    lemma.conclude(Conservation, &any([after.eq(before), issuer_signs]), "the total changes without the issuer");
    lemma
}

pub(super) fn flag_count_lemma() -> Lemma {
    let mut lemma = Lemma::new("flag-count", "A flag's state is the number of its unspent grants.");
    let (transaction, flag) = (lemma.declare_transaction("tx"), lemma.declare_object("flag"));
    let [code, count, before, after, revoked, created] =
        lemma.declare_ints(["code", "count", "before", "after", "revoked", "created"]);
    let (passes, used) = (rules::is_success_code(&code), transaction.object_use(&flag));
    lemma.assume("The invariant holds.", count.eq(&before));
    lemma.assume(
        "Lemma totals, for the flag's grants with an amount of one each.",
        is_unspent_total_consistent(&passes, [&before, &after, &revoked, &created]),
    );
    lemma.assume("A flag is neither spent nor created.", any([used.is_spent, used.is_created]).not());
    lemma.assume(
        "Flag obligation: a change lists the grants that the transaction creates and revokes.",
        if_then_else(&used.is_flag_change, &used.grant_count_change, &int_literal(0)).eq(&created - &revoked),
    );
    let applied = transaction.apply(&code, &flag, &count);
    lemma.conclude(Outcome, &applied.eq(after), "the flag differs from its grants");
    let derived = DerivedObjectState { committed_state: count.clone(), tentative_state: count.clone() };
    let later = derived.after_access(applied, &passes).visible_state(&bool_literal(false));
    let sum = if_then_else(&passes, &(&count + created - revoked), &count);
    lemma.conclude(Outcome, &later.eq(sum), "a window cannot replace earlier changes by their sum");
    lemma
}

pub(super) fn restriction_lemma() -> Lemma {
    let mut lemma = Lemma::new("restriction", "No transaction passes against a freeze, a pause or an allow list.");
    let (transaction, state, flag) = (
        lemma.declare_transaction("tx"),
        lemma.declare_object_function("state"),
        lemma.declare_object("flag"),
    );
    let passes = lemma.execute("result", &transaction, &state, "The result follows the rules.").is_success();
    let needs = |role| all([passes.clone(), transaction.has_role(&flag, role)]);
    lemma.conclude(
        Outcome,
        &implies(&needs(AccessRole::ClearFlag), state(&flag).le(0)),
        "a freeze or pause is ignored",
    );
    lemma.conclude(Outcome, &implies(&needs(AccessRole::SetFlag), state(&flag).gt(0)), "an allow list is ignored");
    lemma
}

//! Lemmas about serial execution, which show that a batch matches serial execution if its proof obligations hold.

use checker::Invariant::{Group, Observation, Outcome, PostState, RealTime};
use z3::ast::{Bool, Dynamic, Int};

use super::Lemma;
use super::symbolic::{for_all_objects, same_result};
use crate::formula::{all, any, bool_literal, if_then_else, implies};
use crate::rules::{
    DerivedObjectState, GroupExecution, is_transaction_applied_before_response, respects_real_time_order,
};

pub(super) fn commutation_lemma() -> Lemma {
    let mut lemma = Lemma::new(
        "commutation",
        "Two transactions have the same results and effects in either order, unless one writes an object that the other names.",
    );
    let (a, b, state) = (
        lemma.declare_transaction("a"),
        lemma.declare_transaction("b"),
        lemma.declare_object_function("state"),
    );
    lemma.assume(
        "B names nothing that A writes.",
        for_all_objects(|it| all([a.writes_object(it), b.accesses_object(it)]).not()),
    );
    lemma.assume(
        "A names nothing that B writes.",
        for_all_objects(|it| all([b.writes_object(it), a.accesses_object(it)]).not()),
    );
    let a_first = lemma.execute("a_first", &a, &state, "The result of A, if it runs first.");
    let b_first = lemma.execute("b_first", &b, &state, "The result of B, if it runs first.");
    let after_a = |object: &Dynamic| a.apply(&a_first.result_code, object, &state(object));
    let after_b = |object: &Dynamic| b.apply(&b_first.result_code, object, &state(object));
    let a_second = lemma.execute("a_second", &a, &after_b, "The result of A after B.");
    let b_second = lemma.execute("b_second", &b, &after_a, "The result of B after A.");
    let object = lemma.declare_object("object");
    let same_state = b.apply(&b_second.result_code, &object, &after_a(&object)).eq(a.apply(
        &a_second.result_code,
        &object,
        &after_b(&object),
    ));
    lemma.conclude(Outcome, &same_result(&a_first, &a_second), "the result of A depends on the order");
    lemma.conclude(Outcome, &same_result(&b_first, &b_second), "the result of B depends on the order");
    lemma.conclude(PostState, &same_state, "the final state depends on the order");
    lemma
}

fn is_rolled_back_if_failed(run: &GroupExecution, state: &Int, before_group: &Int) -> Bool {
    any([run.can_still_commit.clone(), state.eq(before_group)])
}

pub(super) fn rollback_lemma() -> Lemma {
    let mut lemma =
        Lemma::new("rollback", "Once a member of a group has failed, the state is that from before the group.");
    let (member, [code], object) =
        (lemma.declare_transaction("member"), lemma.declare_ints(["code"]), lemma.declare_object("object"));
    let ([state, before_group], [is_running]) =
        (lemma.declare_ints(["state", "before_group"]), lemma.declare_bools(["is_running"]));
    let run = GroupExecution { can_still_commit: is_running };
    lemma.assume("It holds before this member.", is_rolled_back_if_failed(&run, &state, &before_group));
    lemma.assume("The member is executed only if its group is running.", run.permits_result(&code));
    let after = run.state_after(&code, &member.apply(&code, &object, &state), &before_group);
    lemma.conclude(
        Group,
        &is_rolled_back_if_failed(&run.after_member(&code), &after, &before_group),
        "a failed group has an effect",
    );
    lemma
}

/// Two views of an output, terms or note while an atomic group executes: its state in serial execution, and the state
/// derived from its access history.
struct TrackedObject {
    state: Int,
    state_before_group: Int,
    derived_state: DerivedObjectState,
    /// Whether an earlier transaction in the same atomic group accessed this output, terms or note.
    was_accessed_in_group: Bool,
}

impl TrackedObject {
    fn declare(lemma: &mut Lemma) -> impl Fn(&Dynamic) -> Self + use<> {
        let parts = ["state", "before_group", "committed", "tentative", "earlier_accesses"]
            .map(|it| lemma.declare_object_function(it));
        move |object| {
            let [state, before_group, committed, tentative, accesses] = parts.each_ref().map(|part| part(object));
            Self {
                state,
                state_before_group: before_group,
                derived_state: DerivedObjectState { committed_state: committed, tentative_state: tentative },
                was_accessed_in_group: accesses.gt(0),
            }
        }
    }

    fn visible_state(&self, is_executed: Bool) -> Int {
        self.derived_state.visible_state(&all([self.was_accessed_in_group.clone(), is_executed]))
    }

    /// Returns the induction hypothesis: the state derived from the access history equals the state in serial
    /// execution. `commits` is the atomic group's recorded outcome.
    fn matches_serial_state(&self, run: &GroupExecution, commits: &Bool) -> Bool {
        all([
            self.visible_state(run.can_still_commit.clone()).eq(&self.state),
            self.derived_state.committed_state.eq(if_then_else(commits, &self.state, &self.state_before_group)),
            is_rolled_back_if_failed(run, &self.state, &self.state_before_group),
        ])
    }
}

pub(super) fn serial_execution_start_lemma() -> Lemma {
    let mut lemma =
        Lemma::new("serial-start", "At the start of a group, each history is in step with serial execution.");
    let [state, committed, tentative] = lemma.declare_ints(["state", "committed", "tentative"]);
    let [is_complete, commits] = lemma.declare_bools(["is_complete", "commits"]);
    lemma.assume(
        "The state before the batch is right, or lemma serial-end for the previous group.",
        committed.eq(&state),
    );
    let derived = DerivedObjectState { committed_state: committed, tentative_state: tentative };
    let object = TrackedObject {
        state_before_group: state.clone(),
        state,
        derived_state: derived,
        was_accessed_in_group: bool_literal(false),
    };
    lemma.conclude(
        PostState,
        &object.matches_serial_state(&GroupExecution { can_still_commit: is_complete }, &commits),
        "a history is out of step",
    );
    lemma
}

pub(super) fn serial_execution_step_lemma() -> Lemma {
    let mut lemma = Lemma::new(
        "serial-step",
        "If its obligations hold, a transaction has its claimed result in serial execution, and the histories stay in step.",
    );
    let (transaction, tracked) = (lemma.declare_transaction("tx"), TrackedObject::declare(&mut lemma));
    let (actual, claimed) = (lemma.declare_result("actual"), lemma.declare_result("claimed"));
    let [is_running, commits] = lemma.declare_bools(["is_running", "commits"]);
    let run = GroupExecution { can_still_commit: is_running };
    let visible_state = |object: &Dynamic| tracked(object).visible_state(claimed.is_executed());

    lemma.assume(
        "Every history is in step.",
        for_all_objects(|object| tracked(object).matches_serial_state(&run, &commits)),
    );
    let is_actual = lemma.is_valid_result(&actual, &transaction, &|object| tracked(object).state);
    lemma.assume("The result of serial execution.", all([run.permits_result(&actual.result_code), is_actual]));
    let fits_transaction = lemma.result_matches_stateless_checks(&claimed, &transaction);
    lemma.assume("Transaction obligation: the claim agrees with the stateless checks.", fits_transaction);
    lemma.assume(
        "History obligations: the claim agrees with each derived state.",
        transaction.result_matches_object_checks(&claimed, &visible_state),
    );
    lemma.assume(
        "Group obligation: exactly the members after a failure are skipped.",
        run.permits_result(&claimed.result_code),
    );
    lemma.assume(
        "Group obligation: a group commits only if its members pass.",
        implies(&commits, run.after_member(&claimed.result_code).can_still_commit),
    );

    let object = lemma.declare_object("object");
    let (before, is_named) = (tracked(&object), transaction.accesses_object(&object));
    let state_after_access = before
        .derived_state
        .after_access(transaction.apply(&claimed.result_code, &object, &visible_state(&object)), &commits);
    let after = TrackedObject {
        state: run.state_after(
            &actual.result_code,
            &transaction.apply(&actual.result_code, &object, &before.state),
            &before.state_before_group,
        ),
        // Leave the derived state unchanged if the transaction does not access the object, because the object's history
        // then omits the transaction.
        derived_state: DerivedObjectState {
            committed_state: if_then_else(
                &is_named,
                &state_after_access.committed_state,
                &before.derived_state.committed_state,
            ),
            tentative_state: if_then_else(
                &is_named,
                &state_after_access.tentative_state,
                &before.derived_state.tentative_state,
            ),
        },
        was_accessed_in_group: any([before.was_accessed_in_group, is_named]),
        state_before_group: before.state_before_group,
    };
    lemma.conclude(Outcome, &same_result(&actual, &claimed), "the claimed result is wrong");
    lemma.conclude(
        Observation,
        &visible_state(&object).eq(before.state),
        "observations are compared with a wrong state",
    );
    lemma.conclude(
        PostState,
        &after.matches_serial_state(&run.after_member(&actual.result_code), &commits),
        "a history is out of step",
    );
    lemma
}

pub(super) fn serial_execution_end_lemma() -> Lemma {
    let mut lemma = Lemma::new(
        "serial-end",
        "After a group, and so after the batch, each derived state is that of serial execution.",
    );
    let object = TrackedObject::declare(&mut lemma)(&lemma.declare_object("object"));
    let [is_running, commits] = lemma.declare_bools(["is_running", "commits"]);
    lemma.assume("Group obligation: a group commits exactly if it ran to its end.", commits.eq(&is_running));
    lemma.assume(
        "The history is in step.",
        object.matches_serial_state(&GroupExecution { can_still_commit: is_running }, &commits),
    );
    lemma.conclude(PostState, &object.derived_state.committed_state.eq(&object.state), "the derived state is wrong");
    lemma
}

pub(super) fn history_splitting_lemma() -> Lemma {
    let mut lemma =
        Lemma::new("windows", "Later groups see only committed writes, so their windows can omit every other access.");
    let (transaction, [code], object) =
        (lemma.declare_transaction("tx"), lemma.declare_ints(["code"]), lemma.declare_object("object"));
    let ([committed, tentative], [continues, commits]) =
        (lemma.declare_ints(["committed", "tentative"]), lemma.declare_bools(["continues", "commits"]));
    lemma.assume(
        "The access is not a committed write.",
        all([commits.clone(), transaction.writes_object(&object)]).not(),
    );
    lemma.assume(
        "A group commits as a whole, so its previous access left equal tentative and committed states.",
        implies(&all([commits.clone(), continues.clone()]), tentative.eq(&committed)),
    );
    let before = DerivedObjectState { committed_state: committed, tentative_state: tentative };
    let after = before.after_access(transaction.apply(&code, &object, &before.visible_state(&continues)), &commits);
    let [with, without] = [after, before].map(|derived| derived.visible_state(&bool_literal(false)));
    lemma.conclude(Observation, &with.eq(without), "omitting the access changes what a later group sees");
    lemma
}

pub(super) fn real_time_order_lemma() -> Lemma {
    let mut lemma = Lemma::new(
        "real-time",
        "B follows A in the log if B's stamp or accepted head contains A, or the stamp has reached that of A's response.",
    );
    let [a, a_responded, b, b_stamp, b_head_size] =
        lemma.declare_ints(["a_position", "a_responded", "b_position", "b_stamp", "b_head_size"]);
    lemma.assume(
        "A node responds only after applying A. This is assumed if the evidence has no response.",
        is_transaction_applied_before_response(&a, &a_responded),
    );
    lemma.assume("Order obligation: B follows its stamp.", respects_real_time_order(&b, &b_stamp, &a));
    lemma.assume("Order obligation: B follows its signed head.", respects_real_time_order(&b, &b_head_size, &a));
    let precedes = any([a_responded.le(b_stamp), a.lt(b_head_size)]);
    lemma.conclude(RealTime, &implies(&precedes, a.lt(b)), "the log order contradicts real time");
    lemma
}

//! Encodes the history of one object (an output, terms or a note). The solver derives each state of the object from the
//! previous state, which links the transactions that access the object.

use checker::Invariant::{Observation, Order, Outcome, PostState};
use z3::ast::Int;

use super::{Encoder, relative_index};
use crate::formula::{bool_literal, implies, int_literal};
use crate::pattern::history::{AccessPattern, EncodedObjectState, HistoryEvent, HistoryPattern};
use crate::rules::{DerivedObjectState, ObjectUse};

impl Encoder<'_> {
    pub(super) fn encode_history(&mut self, pattern: &HistoryPattern) {
        let initial = self.encode_state(pattern.initial_state);
        let initial = self.define_int("before_batch", &initial);
        let mut derived_state = DerivedObjectState { committed_state: initial.clone(), tentative_state: initial };
        for (part, event) in pattern.events.iter().enumerate() {
            match event {
                HistoryEvent::Access(access) => derived_state = self.encode_access(part, access, &derived_state),
                HistoryEvent::ChunkBoundaryState(state) => {
                    let is_right = derived_state.committed_state.eq(self.encode_state(*state));
                    self.require_for_element(
                        part,
                        PostState,
                        &is_right,
                        "the listed state does not follow from the outcomes",
                    );
                }
            }
        }
    }

    fn encode_access(
        &mut self,
        part: usize,
        access: &AccessPattern,
        derived: &DerivedObjectState,
    ) -> DerivedObjectState {
        let (name, object_use) = (self.transaction_name(part), ObjectUse::from_role(access.role));
        let [cited, writer] =
            [access.state_reported_in_rejection, access.writer_id].map(|state| self.encode_state(state));
        let claimed_result = self.encode_claimed_result(part, access.claimed_result, cited);
        let commits = self.formula.define_bool(&format!("{name}_commits"), access.is_committed);

        let visible_state = derived.visible_state(&bool_literal(access.continues_atomic_group));
        self.require_for_element(
            part,
            Order,
            &object_use.creates_only_if_absent(&visible_state),
            "it creates an output that already exists",
        );
        let agrees = claimed_result.agrees_with(
            &object_use.build_check(relative_index(access.order_relative_to_failed_access), &visible_state),
        );
        self.require_for_element(
            part,
            Outcome,
            &agrees,
            "its outcome contradicts the state that earlier transactions left",
        );
        self.require_for_element(
            part,
            Outcome,
            &implies(&commits, claimed_result.is_success()),
            "it commits although it does not pass",
        );
        if let Some(observed) = access.observed_state {
            let is_right = visible_state.eq(self.encode_state(observed));
            self.require_for_element(
                part,
                Observation,
                &is_right,
                "it observed a state that earlier transactions did not leave",
            );
        }
        let applied_state = self.define_int(
            &format!("applied_{part}"),
            &object_use.apply(&visible_state, &claimed_result.is_success(), &writer),
        );
        let after = derived.after_access(applied_state, &commits);
        DerivedObjectState {
            committed_state: self.define_int(&format!("after_{part}"), &after.committed_state),
            ..after
        }
    }

    /// Encodes the state of an output, terms or note. In a pattern, the transaction that wrote the state is symbolic.
    fn encode_state(&mut self, state: EncodedObjectState) -> Int {
        if state == 0 || self.concrete_values.is_some() {
            return int_literal(state);
        }
        let writer = self.formula.declare_int(&self.local_name(&format!("writer_{}", state.abs())));
        self.formula.assertions.push(writer.gt(0));
        if state > 0 { writer } else { writer.unary_minus() }
    }
}

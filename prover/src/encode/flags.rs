//! Encodes the accesses to one flag. The solver derives the number of grants at each access from the count before the
//! batch and the earlier changes.

use checker::Invariant::{Outcome, PreState};
use z3::ast::Int;

use super::{Encoder, relative_index};
use crate::formula::{bool_literal, implies, int_literal};
use crate::pattern::flags::FlagPattern;
use crate::rules::{DerivedObjectState, ObjectUse};

impl Encoder<'_> {
    pub(super) fn encode_flag(&mut self, pattern: &FlagPattern) {
        let net = |(created, revoked): (u32, u32)| int_literal(created) - int_literal(revoked);
        let prior = self.define_int("grants_before_batch", &Int::from_u64(pattern.prior_count));
        let initial = self.define_int("grants", &(prior + net(pattern.earlier_creations_and_revocations)));
        let mut derived = DerivedObjectState { committed_state: initial.clone(), tentative_state: initial };
        for (part, access) in pattern.accesses.iter().enumerate() {
            if let Some(listed) = access.listed_count {
                let is_right = derived.committed_state.eq(Int::from_u64(listed));
                self.require_for_element(
                    part,
                    PreState,
                    &is_right,
                    "a flag's listed count does not follow from the outcomes",
                );
            }
            let flag_use =
                ObjectUse::from_roles(&|role| bool_literal(role == access.role), net(access.creations_and_revocations));
            let result = self.encode_claimed_result(part, access.claimed_result, int_literal(0));
            let commits =
                self.formula.define_bool(&format!("{}_commits", self.transaction_name(part)), access.is_committed);
            let count = derived.visible_state(&bool_literal(access.continues_atomic_group));
            let agrees = result
                .agrees_with(&flag_use.build_check(relative_index(access.order_relative_to_failed_access), &count));
            self.require_for_element(
                part,
                Outcome,
                &agrees,
                "its outcome contradicts a freeze, a pause or an allow list",
            );
            let passes_if_committed = implies(&commits, result.is_success());
            self.require_for_element(part, Outcome, &passes_if_committed, "it commits although it does not pass");
            let applied = flag_use.apply(&count, &result.is_success(), &int_literal(0));
            let after = derived.after_access(self.define_int(&format!("applied_{part}"), &applied), &commits);
            let committed_state = self.define_int(&format!("after_{part}"), &after.committed_state);
            derived = DerivedObjectState { committed_state, ..after };
        }
    }
}

//! The rules for signing policies as formulas.

use checker::Invariant::{Admission, Outcome, PostState};
use ledger::policy::RecoveryClock;
use z3::ast::{Bool, Int};

use super::Encoder;
use crate::formula::{all, bool_literal, int_literal, sum};
use crate::pattern::policies::{
    KeyEquivalenceClass, PolicyChangePattern, PolicyOrderPattern, QuorumPattern, SigningPurpose,
};

// The index of each key role in the role and threshold arrays of a `QuorumPattern`.
const SPEND_ROLE_INDEX: usize = 0;
const ADMIN_ROLE_INDEX: usize = 1;
const RECOVERY_ROLE_INDEX: usize = 2;

impl Encoder<'_> {
    pub(super) fn encode_policy_order(&mut self, pattern: &PolicyOrderPattern) {
        let mut in_force = self.define_int_constant("initial_policy", pattern.initial_policy_number.into());
        for (index, access) in pattern.accesses.iter().enumerate() {
            let observed_policy = self.define_int_constant(&format!("observed_{index}"), access.observed_policy.into());
            let cause = match access.observed_policy {
                0 => "the transaction assumes that there is no policy, but there is one",
                _ => "the named policy is not in force",
            };
            self.require_for_element(index, Admission, &observed_policy.eq(&in_force), cause);
            if let Some(written) = access.written_policy {
                in_force = self.define_int_constant(&format!("written_{index}"), written.into());
            }
        }
    }

    pub(super) fn encode_quorum(&mut self, pattern: &QuorumPattern) {
        let classes: Vec<(KeyEquivalenceClass, Int)> = (pattern.key_count_per_class.iter().enumerate())
            .map(|(index, (class, count))| (*class, self.define_int_constant(&format!("keys_{index}"), *count)))
            .collect();
        let count = |counts: &dyn Fn(&KeyEquivalenceClass) -> bool| {
            sum(&classes.iter().filter(|(class, _)| counts(class)).map(|(_, keys)| keys.clone()).collect::<Vec<_>>())
        };
        let reaches = |keys: Int, threshold: Option<u8>| {
            threshold.map_or_else(|| bool_literal(false), |threshold| keys.ge(Int::from_i64(threshold.into())))
        };
        let in_either = |key: &KeyEquivalenceClass| {
            key.current_policy_role_flags.contains(&true) || key.proposed_policy_role_flags.contains(&true)
        };
        let (may_sign, required): (&dyn Fn(&KeyEquivalenceClass) -> bool, _) = match pattern.purpose {
            SigningPurpose::Spend => (
                &|key| key.current_policy_role_flags[SPEND_ROLE_INDEX],
                Some((SPEND_ROLE_INDEX, "too few spend keys have signed")),
            ),
            SigningPurpose::SetPolicy | SigningPurpose::Veto => {
                (&in_either, Some((ADMIN_ROLE_INDEX, "too few admin keys have signed")))
            }
            SigningPurpose::StartRecovery => {
                (&in_either, Some((RECOVERY_ROLE_INDEX, "too few recovery keys have signed")))
            }
            SigningPurpose::CompleteRecovery => (&|_| false, None),
        };
        self.require(
            Admission,
            &count(&|key| key.has_signed && !may_sign(key)).le(0),
            "an unrelated or retired key has signed",
        );
        if let Some((role, cause)) = required {
            self.require(
                Admission,
                &reaches(
                    count(&|key| key.has_signed && key.current_policy_role_flags[role]),
                    pattern.current_thresholds[role],
                ),
                cause,
            );
        }
        if !matches!(pattern.purpose, SigningPurpose::SetPolicy | SigningPurpose::StartRecovery) {
            return;
        }
        for (role, threshold) in
            pattern.proposed_thresholds.into_iter().enumerate().filter(|(_, threshold)| threshold.is_some())
        {
            let is_reachable = all([
                bool_literal(threshold != Some(0)),
                reaches(count(&|key| key.proposed_policy_role_flags[role]), threshold),
            ]);
            self.require(Admission, &is_reachable, "a new threshold is zero or unreachable");
        }
        self.require(
            Admission,
            &count(&|key| !key.has_signed && !key.current_policy_role_flags.contains(&true)).le(0),
            "a new key has not signed",
        );
        let new_admins = count(&|key| key.has_signed && key.proposed_policy_role_flags[ADMIN_ROLE_INDEX]);
        self.require(
            Admission,
            &reaches(new_admins, pattern.proposed_thresholds[ADMIN_ROLE_INDEX]),
            "too few new admin keys have signed",
        );
    }

    pub(super) fn encode_policy_change(&mut self, pattern: &PolicyChangePattern) {
        let mut declare = |name: &str| self.next_literal_or_variable(name);
        let [revision, revision_after] = ["revision", "revision_after"].map(&mut declare);
        let [attempt, attempts, attempts_after] = ["attempt", "attempts", "attempts_after"].map(&mut declare);
        let times = ["clock", "gap", "delay", "due", "due_after"].map(declare);
        let (is_due, waits_delay) = self.encode_recovery_timing(pattern, times);
        let next = |number: &Int| sum(&[number.clone(), Int::from_i64(1)]);
        let counts_revision = self.assume_relation(revision_after.eq(next(&revision)), pattern.increments_revision);
        let names_last = self.assume_relation(attempt.eq(&attempts), pattern.targets_last_recovery_attempt);
        let names_next = self.assume_relation(attempt.eq(next(&attempts)), pattern.targets_next_recovery_attempt);
        let resets_attempts =
            self.assume_relation(attempts_after.eq(Int::from_i64(0)), pattern.resets_recovery_attempt_count);
        self.assume_relation(attempts_after.eq(&attempt), pattern.records_recovery_attempt);
        let is_committed = self.assume_bool("committed", pattern.is_committed);
        let names_pending = all([self.assume_bool("was_pending", pattern.is_recovery_pending_before), names_last]);
        let none_pending = self.assume_bool("is_pending", pattern.is_recovery_pending_after).not();
        let keeps_policy = self.assume_bool("keeps_policy", pattern.keeps_policy);
        self.require(Outcome, &is_committed, "a change must commit or have no log position");
        let effect = match pattern.purpose {
            SigningPurpose::Spend => bool_literal(false),
            SigningPurpose::SetPolicy => all([
                self.assume_bool("activates_proposed", pattern.activates_proposed_policy),
                resets_attempts,
                none_pending,
            ]),
            SigningPurpose::StartRecovery => {
                self.require(Admission, &names_next, "the recovery does not have the next number");
                let awaits_proposed = self.assume_bool("awaits_proposed", pattern.is_proposed_policy_pending);
                all([keeps_policy, attempts_after.eq(next(&attempts)), awaits_proposed, waits_delay])
            }
            SigningPurpose::Veto => {
                self.require(Admission, &names_pending, "the named recovery is not pending");
                all([keeps_policy, attempts_after.eq(&attempts), none_pending])
            }
            SigningPurpose::CompleteRecovery => {
                self.require(Admission, &names_pending, "the named recovery is not pending");
                self.require(Admission, &is_due, "the recovery delay has not elapsed");
                all([
                    self.assume_bool("activates_pending", pattern.activates_pending_policy),
                    resets_attempts,
                    none_pending,
                ])
            }
        };
        self.require(PostState, &all([counts_revision, effect]), "the claimed state does not follow from the change");
    }

    /// Encodes the timing rules of key recovery. Returns two conditions: that the pending recovery's delay has elapsed,
    /// and that a newly started recovery is due exactly one recovery delay from now.
    fn encode_recovery_timing(
        &mut self,
        pattern: &PolicyChangePattern,
        [clock, gap, delay, due, due_after]: [Int; 5],
    ) -> (Bool, Bool) {
        let hour = Int::from_i128(RecoveryClock::GAP_MS_MAX.into());
        let after_step = |step: &Int| {
            let now = sum(&[clock.clone(), step.clone()]);
            (now.ge(&due), due_after.eq(sum(&[now, delay.clone()])))
        };
        for (case, (is_due, waits_delay)) in [&gap, &hour].map(after_step).into_iter().enumerate() {
            self.assume_relation(is_due, pattern.is_recovery_due_uncapped_and_capped[case]);
            self.assume_relation(waits_delay, pattern.is_due_time_correct_uncapped_and_capped[case]);
        }
        after_step(&self.assume_relation(gap.gt(&hour), pattern.has_log_time_jump).ite(&hour, &gap))
    }

    fn define_int_constant(&mut self, name: &str, value: u32) -> Int {
        self.define_int(name, &int_literal(value))
    }
}

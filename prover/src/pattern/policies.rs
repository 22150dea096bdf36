//! The patterns for signing policies. They contain no keys, ids or times.

use borsh::BorshSerialize;

/// The maximum number of accesses in one [`PolicyOrderPattern`]. Short windows keep the number of distinct patterns
/// small.
pub const WINDOW_ACCESSES_MAX: usize = 4;

/// A window of consecutive accesses to one party's policy. Policy ids are numbered from 1 in order of appearance, and 0
/// stands for "no policy".
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct PolicyOrderPattern {
    /// The number of the signing policy that was in force before the first of `accesses`.
    pub initial_policy_number: u8,
    /// The accesses in log order. Equal consecutive reads appear once.
    pub accesses: Vec<PolicyAccess<u8>>,
}

/// An access to a party's signing policy. Authorising a transaction reads the policy, and a policy change also writes
/// it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct PolicyAccess<Id> {
    /// The signing policy under which the transaction was signed, or the value for "no policy" if the party's founding
    /// key signed it.
    pub observed_policy: Id,
    /// The policy in force after a change.
    pub written_policy: Option<Id>,
}

/// The keys that signed for one party, and the policies that they have to satisfy.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct QuorumPattern {
    /// The action that the signatures authorise.
    pub purpose: SigningPurpose,
    /// The spend, admin and recovery thresholds of the current policy, with `None` for a quorum that the policy does
    /// not define.
    pub current_thresholds: [Option<u8>; 3],
    /// The spend, admin and recovery thresholds of the policy that a change proposes.
    pub proposed_thresholds: [Option<u8>; 3],
    /// The number of keys in each [`KeyEquivalenceClass`]. Covers every key that signed or is in the proposed policy.
    pub key_count_per_class: Vec<(KeyEquivalenceClass, u32)>,
}

/// The action that a set of signatures authorises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum SigningPurpose {
    /// A transaction that is not a policy change.
    Spend,
    /// The replacement of a policy.
    SetPolicy,
    /// The start of a key recovery.
    StartRecovery,
    /// The cancellation of a pending key recovery.
    Veto,
    /// The completion of a key recovery.
    CompleteRecovery,
}

/// The properties of a key that matter to the quorum rules: whether it signed, and its roles.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct KeyEquivalenceClass {
    /// Whether the key has signed.
    pub has_signed: bool,
    /// Whether the key has the spend, admin, recovery and read-only role, respectively, in the policy in force.
    pub current_policy_role_flags: [bool; 4],
    /// Whether the key has the spend, admin, recovery and read-only role, respectively, in the proposed policy.
    pub proposed_policy_role_flags: [bool; 4],
}

/// The pattern of a signing policy change. It records how the party's claimed new state relates to its previous state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct PolicyChangePattern {
    /// The kind of signing policy change.
    pub purpose: SigningPurpose,
    /// Whether the ledger claims that the policy change committed.
    pub is_committed: bool,
    /// Whether a key recovery was pending before the policy change.
    pub is_recovery_pending_before: bool,
    /// Whether a key recovery is pending after the policy change.
    pub is_recovery_pending_after: bool,
    /// Whether the change leaves the active policy, its id and its activation position unchanged.
    pub keeps_policy: bool,
    /// Whether the proposed policy takes effect at the change's log position, with the next policy id.
    pub activates_proposed_policy: bool,
    /// Whether the pending recovery's policy takes effect at the change's log position, with the next policy id.
    pub activates_pending_policy: bool,
    /// Whether the proposed policy becomes a pending recovery that starts at the change's log time.
    pub is_proposed_policy_pending: bool,
    /// Whether the change increments the revision number of the party's policy state.
    pub increments_revision: bool,
    /// Whether the policy change refers to the most recently started key recovery attempt.
    pub targets_last_recovery_attempt: bool,
    /// Whether the policy change refers to the next key recovery attempt, which has not started yet.
    pub targets_next_recovery_attempt: bool,
    /// Whether the party's new count of recovery attempts equals the attempt number in the policy change.
    pub records_recovery_attempt: bool,
    /// Whether the party's count of recovery attempts is zero after the policy change.
    pub resets_recovery_attempt_count: bool,
    /// Whether more than an hour of log time has passed since the previous batch. At most one hour per batch counts
    /// towards a key recovery delay.
    pub has_log_time_jump: bool,
    /// Whether the pending key recovery's delay has elapsed. The first element counts all log time since the previous
    /// batch, and the second counts only the one-hour maximum.
    pub is_recovery_due_uncapped_and_capped: [bool; 2],
    /// Whether a new key recovery's claimed due time is exactly one recovery delay from now. The first element counts
    /// all log time since the previous batch, and the second counts only the one-hour maximum.
    pub is_due_time_correct_uncapped_and_capped: [bool; 2],
}

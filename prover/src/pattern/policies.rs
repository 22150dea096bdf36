//! The patterns for signing policies. They contain no keys, ids or times.

use borsh::BorshSerialize;

/// The maximum number of accesses in one [`PolicyOrderPattern`]. Short windows keep the number of distinct patterns
/// small.
pub const WINDOW_ACCESSES_MAX: usize = 4;

/// A window of consecutive accesses to one party's policy. Policy ids are numbered from 1 in order of appearance, and 0
/// stands for "no policy".
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct PolicyOrderPattern {
    /// The policy in force before the window.
    pub initial: u8,
    /// The accesses in log order. Equal consecutive reads appear once.
    pub accesses: Vec<PolicyAccess<u8>>,
}

/// An authorisation, which reads a policy, or a change, which also writes one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct PolicyAccess<Id> {
    /// The policy that the transaction names. A signature of the founding key names "no policy".
    pub observed: Id,
    /// The policy in force after a change.
    pub written: Option<Id>,
}

/// The keys that signed for one party, and the policies that they have to satisfy.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct QuorumPattern {
    /// The action that the signatures authorise.
    pub purpose: SigningPurpose,
    /// The spend, admin and recovery thresholds in force. A quorum that does not exist has none.
    pub current: [Option<u8>; 3],
    /// The spend, admin and recovery thresholds of the policy that a change proposes.
    pub proposed: [Option<u8>; 3],
    /// The number of keys in each class, over all keys that signed or are in the proposed policy.
    pub keys: Vec<(KeyClass, u32)>,
}

/// The action that a set of signatures authorises.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum SigningPurpose {
    /// A transaction that is not a policy change.
    Spend,
    /// The replacement of a policy.
    Set,
    /// The start of a recovery.
    StartRecovery,
    /// The cancellation of a recovery.
    Veto,
    /// The completion of a recovery.
    CompleteRecovery,
}

/// The properties of a key on which the rules depend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct KeyClass {
    /// The key has signed.
    pub signed: bool,
    /// Whether the key has the spend, admin, recovery and read-only role, respectively, in the policy in force.
    pub current: [bool; 4],
    /// Whether the key has the spend, admin, recovery and read-only role, respectively, in the proposed policy.
    pub proposed: [bool; 4],
}

/// A policy change, as relations between the party's prior state and its claimed next state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct TransitionPattern {
    /// The kind of change.
    pub purpose: SigningPurpose,
    /// The change is claimed to have committed.
    pub committed: bool,
    /// A recovery is pending before the change.
    pub was_pending: bool,
    /// A recovery is pending after the change.
    pub is_pending: bool,
    /// The policy in force, its id and its activation position are unchanged.
    pub keeps_policy: bool,
    /// The change's policy is in force from this log position, with the id that follows the previous one.
    pub activates_proposed: bool,
    /// The policy of the pending recovery is in force from this log position, with the id that follows the previous
    /// policy's id.
    pub activates_pending: bool,
    /// The change's policy is pending, starting at this log time.
    pub awaits_proposed: bool,
    /// The revision increases by one.
    pub increments_revision: bool,
    /// The change refers to the most recently started recovery attempt.
    pub names_last_attempt: bool,
    /// The change refers to the next recovery attempt, which has not started yet.
    pub names_next_attempt: bool,
    /// The count of recoveries becomes the number in the change.
    pub records_attempt: bool,
    /// The count of recoveries becomes zero.
    pub resets_attempts: bool,
    /// More than an hour of log time has passed since the previous batch.
    pub has_time_leap: bool,
    /// Whether the pending recovery is due, in two cases: the recovery clock advances by the full time since the
    /// previous batch, or by one hour.
    pub is_due: [bool; 2],
    /// Whether the claimed due time equals the recovery clock plus the recovery delay, in two cases: the clock advances
    /// by the full time since the previous batch, or by one hour.
    pub due_time_matches_delay: [bool; 2],
}

//! The pattern for the accesses to one flag of an issuer's controls. A flag's state is its number of unspent grants.

use borsh::BorshSerialize;

use super::{AccessRole, ClaimedExecution, RelativeIndex};

/// The accesses to one flag in a batch, or in a window of it.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct FlagPattern {
    /// The number of grants before the batch, according to the evidence.
    pub prior_count: u64,
    /// The grants that committed transactions of the batch created and revoked before this window.
    pub earlier_creations_and_revocations: (u32, u32),
    /// The accesses in log order.
    pub accesses: Vec<FlagAccess>,
}

/// A transaction's access to a flag. The fields without a description are as in a
/// [history](super::history::AccessPattern).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
#[expect(missing_docs, reason = "`AccessPattern` describes the shared fields")]
pub struct FlagAccess {
    pub role: AccessRole,
    /// The grants that the transaction creates and revokes if it passes.
    pub creations_and_revocations: (u32, u32),
    pub claimed_result: ClaimedExecution,
    pub is_committed: bool,
    pub continues_atomic_group: bool,
    pub order_relative_to_failed_access: RelativeIndex,
    /// For the first access in a later chunk, the count that the evidence lists for that chunk.
    pub listed_count: Option<u64>,
}

impl FlagPattern {
    /// Splits the accesses into one window for each atomic group. Earlier groups appear only as the sums of their
    /// committed changes, which the lemmas named "windows" and "flag-count" justify.
    pub(super) fn windows(&self) -> impl Iterator<Item = Self> {
        let mut earlier = self.earlier_creations_and_revocations;
        self.accesses.chunk_by(|_, next| next.continues_atomic_group).map(move |group| {
            let mut window = Self { earlier_creations_and_revocations: earlier, accesses: group.to_vec(), ..*self };
            window.accesses.dedup_by(|one, other| one == other && !one.role.writes());
            for (created, revoked) in group.iter().filter(|it| it.is_committed).map(|it| it.creations_and_revocations) {
                earlier = (earlier.0 + created, earlier.1 + revoked);
            }
            window
        })
    }
}

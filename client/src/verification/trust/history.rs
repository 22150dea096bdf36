//! Offline comparison of heads, which detects forks and heads from discarded histories.

use std::fmt;

use borsh::BorshSerialize;
use ledger::{Head, LogTime, SignedHead};

use super::{Trust, TrustFault};

/// The maximum number of heads that can wait for a consistency check in the next [`Trust::update`]. Each head takes
/// about a kilobyte in the trust file, and costs one request to each node.
pub const UNCOMPARED_MAX: usize = 64;

/// Two signed heads that are evidence of a fork or a rollback.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
#[non_exhaustive]
pub struct HeadConflict {
    /// Whether the conflict is a fork or a rollback.
    pub kind: HeadConflictKind,
    /// The head that was seen first.
    pub known: SignedHead,
    /// The conflicting head that was observed later.
    pub found: SignedHead,
}

/// How two heads conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize)]
#[non_exhaustive]
pub enum HeadConflictKind {
    /// The heads provably cannot belong to the same log.
    Fork,
    /// The ledger's log is shorter than a previously seen head shows. The conflict is resolved automatically if the
    /// ledger later proves that it contains that head.
    Rollback,
}

impl fmt::Display for HeadConflict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (known, found) = (self.known.head.batch, self.found.head.batch);
        match self.kind {
            HeadConflictKind::Fork => write!(
                formatter,
                "THE LEDGER HAS FORKED: its nodes have signed a head of batch {known} and one of batch {found}, \
                 and the two heads are inconsistent"
            ),
            HeadConflictKind::Rollback => write!(
                formatter,
                "THE LEDGER WAS ROLLED BACK, or its nodes withhold the latest batches: it ends with batch \
                 {found}, but batch {known} was seen before"
            ),
        }
    }
}

/// The result of comparing a head offline with the newest trusted head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HeadComparison {
    /// Both heads commit to the same log.
    SameLog,
    /// The heads do not contradict each other, but confirming their consistency needs a proof from a node. The next
    /// update requests that proof.
    Uncompared,
}

/// A restore from backup that the governors have approved with their signatures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize)]
pub(super) struct ApprovedRestore {
    /// The last batch that survived the restore.
    pub(super) last_surviving_batch: u64,
    pub(super) epoch: u64,
    /// The time at which the governors approved the restore. Heads do not record their incarnation, so this time
    /// identifies discarded heads: they have a batch number above `last_surviving_batch` and an earlier log time.
    pub(super) approved_at: LogTime,
}

/// Returns whether the fields of two heads show, without a consistency proof, that the heads cannot belong to the same
/// history.
pub(super) fn heads_contradict(first: &Head, second: &Head) -> bool {
    let (older, newer) = if first.batch <= second.batch { (first, second) } else { (second, first) };
    (older.batch == newer.batch && older != newer)
        || (older.size == newer.size && older.log_root != newer.log_root)
        || older.size > newer.size
        || older.log_time > newer.log_time
        || older.epoch > newer.epoch
}

impl Trust {
    /// Returns the newest trusted head, against which other heads are compared.
    #[must_use]
    pub const fn newest(&self) -> &SignedHead {
        &self.newest_head
    }

    /// Returns the heads that were observed offline and still await a consistency check by [`Self::update`].
    #[must_use]
    pub fn uncompared(&self) -> &[SignedHead] {
        &self.heads_awaiting_consistency_proof
    }

    /// The unresolved conflict between two heads, if any.
    #[must_use]
    pub const fn conflict(&self) -> Option<&HeadConflict> {
        self.conflict.as_ref()
    }

    /// Returns earlier conflicts between heads that were resolved by a restore or explicitly accepted by the user.
    #[must_use]
    pub fn past_conflicts(&self) -> &[HeadConflict] {
        &self.past_conflicts
    }

    /// Verifies a head's signatures, and compares it offline with the heads seen before. If the comparison is
    /// inconclusive, the head is queued for the next update.
    ///
    /// # Errors
    /// Any error of [`Self::nodes_for`], or if too few trusted nodes signed the head. Also fails if the head
    /// contradicts a known head, in which case the conflict is recorded until it is resolved.
    pub fn observe(&mut self, signed: &SignedHead) -> Result<HeadComparison, TrustFault> {
        self.nodes_for(signed)?;
        let found = self.with_trusted_signatures(signed)?;
        let current_nodes = self.to_trusted_nodes(&self.keys.nodes);
        let contradicts = |known: &&SignedHead| heads_contradict(&known.head, &found.head);
        // Look for a contradiction only among heads that the current nodes signed. A head signed by retired keys may be
        // forged, so it is not evidence of a fork.
        let contradicting_head =
            self.heads_awaiting_consistency_proof.iter().filter(contradicts).find(|known| current_nodes.signed(known));
        if let Some(known) = Some(&self.newest_head).filter(contradicts).or(contradicting_head).cloned() {
            let batch = found.head.batch;
            if self.may_be_lost(&found.head) {
                return Err(TrustFault::Lost { batch });
            }
            if !current_nodes.signed(&found) && found.head.epoch < self.newest_head.head.epoch {
                return Err(TrustFault::RetiredKeys { batch, last_epoch: found.head.epoch });
            }
            self.conflict = Some(HeadConflict { kind: HeadConflictKind::Fork, known, found });
            return self.ensure_no_conflict().map(|()| HeadComparison::Uncompared);
        }
        if found.head.size == self.newest_head.head.size && found.head.batch <= self.newest_head.head.batch {
            return Ok(HeadComparison::SameLog);
        }
        self.queue_head_for_comparison(found);
        Ok(HeadComparison::Uncompared)
    }

    /// Compares an unsigned head, such as that of a backup, with the newest trusted head.
    ///
    /// # Errors
    /// If the head belongs to another ledger or was lost in a restore, or a conflict is unresolved. Contradictory heads
    /// yield `Ok(None)` instead.
    pub fn compare_unsigned(&self, head: &Head) -> Result<Option<HeadComparison>, TrustFault> {
        self.check_same_ledger(head)?;
        self.ensure_no_conflict()?;
        self.ensure_head_not_discarded(head)?;
        let is_same = head.size == self.newest_head.head.size;
        let comparison = if is_same { HeadComparison::SameLog } else { HeadComparison::Uncompared };
        Ok((!heads_contradict(&self.newest_head.head, head)).then_some(comparison))
    }

    pub(super) fn queue_head_for_comparison(&mut self, signed: SignedHead) {
        if self.heads_awaiting_consistency_proof.iter().all(|known| known.head != signed.head) {
            self.heads_awaiting_consistency_proof.push(signed);
        }
        self.heads_awaiting_consistency_proof
            .drain(..self.heads_awaiting_consistency_proof.len().saturating_sub(UNCOMPARED_MAX));
    }

    pub(super) fn ensure_no_conflict(&self) -> Result<(), TrustFault> {
        self.conflict.clone().map_or(Ok(()), |conflict| Err(TrustFault::Conflict(Box::new(conflict))))
    }

    pub(super) fn ensure_head_not_discarded(&self, head: &Head) -> Result<(), TrustFault> {
        let newest = &self.newest_head.head;
        let is_after = |restore: &ApprovedRestore| {
            // Cap the approval time at the newest head's log time, because the governor's clock may be ahead of the
            // ledger's clock.
            let predates_approval = head.log_time < restore.approved_at.min(newest.log_time);
            head.batch > restore.last_surviving_batch && (head.epoch <= restore.epoch || predates_approval)
        };
        let is_lost = self.restores.iter().any(is_after) || self.past_conflicts.iter().any(|it| it.known.head == *head);
        if is_lost && head != newest { Err(TrustFault::Lost { batch: head.batch }) } else { Ok(()) }
    }

    /// Returns whether `head` may belong to a discarded history. This is possible if the head predates a past fork or
    /// rollback that was not a governor-approved restore. Only a consistency proof can then show whether the head is in
    /// the current history.
    #[must_use]
    pub fn may_be_lost(&self, head: &Head) -> bool {
        let is_explained = |past: &HeadConflict| {
            self.restores
                .iter()
                .any(|it| past.known.head.batch > it.last_surviving_batch && past.known.head.log_time <= it.approved_at)
        };
        self.past_conflicts
            .iter()
            .any(|past| head.log_time < past.found.head.log_time.max(past.known.head.log_time) && !is_explained(past))
    }
}

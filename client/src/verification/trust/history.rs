//! What can be said offline about the history that a head belongs to.

use std::fmt;

use borsh::BorshSerialize;
use ledger::{Head, LogTime, SignedHead};

use super::{Trust, TrustFault};

/// Most heads that wait for the next update. Each takes about a kilobyte of the file, and one call to each node.
pub const UNCOMPARED_MAX: usize = 64;

/// Two signed heads that one history does not explain.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize)]
#[non_exhaustive]
pub struct HeadConflict {
    /// How they conflict.
    pub kind: HeadConflictKind,
    /// The head that was seen first.
    pub known: SignedHead,
    /// The one that was found then.
    pub found: SignedHead,
}

/// How two heads conflict.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize)]
#[non_exhaustive]
pub enum HeadConflictKind {
    /// It is proved that no log has both.
    Fork,
    /// The ledger ends before a head that was seen. The conflict ends by itself if the ledger shows that head after all.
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

/// How a head relates to the newest one that was seen.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum HeadComparison {
    /// Both have the same log.
    SameLog,
    /// They do not contradict each other, but only a node has the proof that connects them. The next update asks for it.
    Uncompared,
}

/// A restore that governors have signed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize)]
pub(super) struct Restore {
    /// The last batch that was kept, and its epoch.
    pub(super) batch: u64,
    pub(super) epoch: u64,
    /// Heads name no incarnation. Later batches from before this time are those of the old one.
    pub(super) approved_at: LogTime,
}

/// Whether no history can have both heads, as far as the heads alone tell.
pub(super) fn contradict(one: &Head, other: &Head) -> bool {
    let (older, newer) = if one.batch <= other.batch { (one, other) } else { (other, one) };
    (older.batch == newer.batch && older != newer)
        || (older.size == newer.size && older.log_root != newer.log_root)
        || older.size > newer.size
        || older.log_time > newer.log_time
        || older.epoch > newer.epoch
}

impl Trust {
    /// The newest head that is known to continue all earlier ones.
    #[must_use]
    pub const fn newest(&self) -> &SignedHead {
        &self.newest
    }

    /// The heads that were seen offline since the last update.
    #[must_use]
    pub fn uncompared(&self) -> &[SignedHead] {
        &self.uncompared
    }

    /// The conflict that stands.
    #[must_use]
    pub const fn conflict(&self) -> Option<&HeadConflict> {
        self.conflict.as_ref()
    }

    /// The conflicts that a restore or an acceptance has ended.
    #[must_use]
    pub fn past_conflicts(&self) -> &[HeadConflict] {
        &self.past_conflicts
    }

    /// Checks a head's signatures, and compares it offline with the heads that were seen. Keeps it for the next update if that does not
    /// settle it.
    ///
    /// # Errors
    /// As [`Self::nodes_for`]; if too few have signed; or if it contradicts a head that was seen. The conflict stands from then on.
    pub fn observe(&mut self, signed: &SignedHead) -> Result<HeadComparison, TrustFault> {
        self.nodes_for(signed)?;
        let found = self.with_counted_signatures(signed)?;
        let present = self.nodes(&self.keys.nodes);
        let contradicts = |known: &&SignedHead| contradict(&known.head, &found.head);
        // what retired keys have signed may be a forgery, and refutes nothing
        let refuting = self.uncompared.iter().filter(contradicts).find(|known| present.signed(known));
        if let Some(known) = Some(&self.newest).filter(contradicts).or(refuting).cloned() {
            let batch = found.head.batch;
            if self.may_be_lost(&found.head) {
                return Err(TrustFault::Lost { batch });
            }
            if !present.signed(&found) && found.head.epoch < self.newest.head.epoch {
                return Err(TrustFault::RetiredKeys { batch, last_epoch: found.head.epoch });
            }
            self.conflict = Some(HeadConflict { kind: HeadConflictKind::Fork, known, found });
            return self.refuse_conflict().map(|()| HeadComparison::Uncompared);
        }
        if found.head.size == self.newest.head.size && found.head.batch <= self.newest.head.batch {
            return Ok(HeadComparison::SameLog);
        }
        self.keep_uncompared(found);
        Ok(HeadComparison::Uncompared)
    }

    /// Compares a head that nobody has signed, such as that of a backup, with the newest one.
    ///
    /// # Errors
    /// If it is of another ledger, was lost in a restore, or a conflict stands. `Ok(None)` if the heads contradict each other.
    pub fn compare_unsigned(&self, head: &Head) -> Result<Option<HeadComparison>, TrustFault> {
        self.check_ledger(head)?;
        self.refuse_conflict()?;
        self.refuse_lost(head)?;
        let is_same = head.size == self.newest.head.size;
        let comparison = if is_same { HeadComparison::SameLog } else { HeadComparison::Uncompared };
        Ok((!contradict(&self.newest.head, head)).then_some(comparison))
    }

    pub(super) fn keep_uncompared(&mut self, signed: SignedHead) {
        if self.uncompared.iter().all(|known| known.head != signed.head) {
            self.uncompared.push(signed);
        }
        self.uncompared.drain(..self.uncompared.len().saturating_sub(UNCOMPARED_MAX));
    }

    pub(super) fn refuse_conflict(&self) -> Result<(), TrustFault> {
        self.conflict.clone().map_or(Ok(()), |conflict| Err(TrustFault::Conflict(Box::new(conflict))))
    }

    pub(super) fn refuse_lost(&self, head: &Head) -> Result<(), TrustFault> {
        let newest = &self.newest.head;
        let is_after = |restore: &Restore| {
            // the governor's clock may be ahead of the ledger's
            let is_older = head.log_time < restore.approved_at.min(newest.log_time);
            head.batch > restore.batch && (head.epoch <= restore.epoch || is_older)
        };
        let is_lost = self.restores.iter().any(is_after) || self.past_conflicts.iter().any(|it| it.known.head == *head);
        if is_lost && head != newest { Err(TrustFault::Lost { batch: head.batch }) } else { Ok(()) }
    }

    /// Whether a head is from before the ledger left a history, other than by a restore that governors signed. Then nothing but a proof tells which one it belongs to.
    #[must_use]
    pub fn may_be_lost(&self, head: &Head) -> bool {
        let is_explained = |past: &HeadConflict| {
            self.restores
                .iter()
                .any(|it| past.known.head.batch > it.batch && past.known.head.log_time <= it.approved_at)
        };
        self.past_conflicts
            .iter()
            .any(|past| head.log_time < past.found.head.log_time.max(past.known.head.log_time) && !is_explained(past))
    }
}

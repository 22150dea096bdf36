//! The *controls* of a party's reference, which decide whether it may settle: its holds, its approval, its amended
//! terms and its cancellation.
//!
//! Desks share the controls through a numbered chain of on-ledger records, called *markers*. Each marker contains the
//! whole state, and the ledger accepts each number only once. The encodings are part of both the marker format and the
//! store format.
//!
//! Invariant: every hold stays pending until it is published in its own on-ledger record, even if it repeats an earlier
//! hold. A release removes only the holds that the releasing desk had seen. Merging two concurrent changes preserves
//! the holds and cancellations of both.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::LogTime;
use ledger::identifier::canonical_bytes;

/// The privilege level of the caller that placed a hold. A caller can release holds of its own level and of lower
/// levels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum HoldPrivilege {
    /// The hold was placed by a party-scoped token. This is the lowest privilege level.
    Party,
    /// The hold was placed by a token that may act for all of the desk's parties.
    Desk,
    /// The hold was placed by a token with the `administer` right. This is the highest privilege level.
    Administrator,
}

/// The way in which a caller requested a hold on an instruction.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) enum HoldSource {
    /// The hold was placed by an explicit hold request.
    ExplicitRequest,
    /// The instruction was submitted on hold.
    SubmittedOnHold,
    /// The hold was placed by a file line. A later file can release only this kind of hold.
    TradeFile,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Hold {
    pub(crate) placed_by: String,
    pub(crate) source: HoldSource,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(crate) enum ApprovalStatus {
    NotNeeded,
    Pending,
    Granted,
}

/// The only terms on which a reference may settle. The restriction applies once its instruction needs an approval, has
/// been amended, or has been released from a hold.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct PermittedTerms {
    /// The number of times that the terms have been amended, across all desks.
    pub(crate) amendment_count: u32,
    pub(crate) digest: [u8; 32],
    pub(crate) approval: ApprovalStatus,
    /// The names of the access tokens that submitted or amended these terms, and therefore cannot approve them.
    pub(crate) authors: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct SettlementControlState {
    pub(crate) cancelled_by: Option<String>,
    pub(crate) holds: BTreeMap<HoldPrivilege, Hold>,
    pub(crate) permitted_terms: Option<PermittedTerms>,
}

/// Why a reference must not settle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockingReason {
    Cancelled,
    TermsConflict,
    Unapproved,
    Held,
}

impl BlockingReason {
    /// Returns a phrase that completes "it is" or "it was" in a message.
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::TermsConflict => "queued with amended, released or approved terms",
            Self::Unapproved => "awaiting approval",
            Self::Held => "on hold",
        }
    }
}

impl SettlementControlState {
    /// Returns the reason why an instruction with this terms digest must not settle, if any. `digest` is `None` for an
    /// immediate instruction.
    pub(crate) fn blocking_reason(&self, digest: Option<[u8; 32]>) -> Option<BlockingReason> {
        let terms = self.permitted_terms.as_ref();
        let has_other_terms = terms.is_some_and(|terms| Some(terms.digest) != digest);
        let stops = [
            (self.cancelled_by.is_some(), BlockingReason::Cancelled),
            (has_other_terms && digest.is_some(), BlockingReason::TermsConflict),
            (terms.is_some_and(|terms| terms.approval == ApprovalStatus::Pending), BlockingReason::Unapproved),
            (!self.holds.is_empty(), BlockingReason::Held),
            // For an immediate instruction, enforce the permitted terms only if they were amended or need approval.
            // Releasing a hold also records permitted terms, but those do not apply, because the immediate instruction
            // was never on hold.
            (
                has_other_terms
                    && terms.is_some_and(|it| it.amendment_count > 0 || it.approval != ApprovalStatus::NotNeeded),
                BlockingReason::TermsConflict,
            ),
        ];
        stops.into_iter().find_map(|(applies, stop)| applies.then_some(stop))
    }

    /// Merges a concurrently changed state into `self`. The later amendment takes precedence, and `self` wins a tie.
    pub(crate) fn merge(mut self, other: &Self) -> Self {
        self.cancelled_by = self.cancelled_by.or_else(|| other.cancelled_by.clone());
        for (level, hold) in &other.holds {
            let merged_hold = self.holds.entry(*level).or_insert_with(|| hold.clone());
            if merged_hold.source == HoldSource::TradeFile && hold.source != HoldSource::TradeFile {
                merged_hold.clone_from(hold);
            }
        }
        self.permitted_terms = match (self.permitted_terms, other.permitted_terms.clone()) {
            (Some(own), Some(other)) => {
                let (mut later, earlier) =
                    if other.amendment_count > own.amendment_count { (other, own) } else { (own, other) };
                if later.digest == earlier.digest {
                    // Keep an earlier approval only if the terms have not been amended since. An amendment invalidates
                    // the approval even if it was later undone.
                    let approval_max = if later.amendment_count == earlier.amendment_count {
                        ApprovalStatus::Granted
                    } else {
                        ApprovalStatus::Pending
                    };
                    later.approval = later.approval.max(earlier.approval.min(approval_max));
                }
                Some(later)
            }
            (own, other) => own.or(other),
        };
        self
    }
}

/// The history of one reference's holds, approvals and cancellation, as recorded on the ledger.
#[derive(Debug, Clone, Default)]
pub(crate) struct ControlChain {
    /// The revision id of each change recorded on the ledger for the reference, oldest first.
    pub(crate) revision_ids: Vec<u64>,
    /// The journal position of the newest change recorded on the ledger for the reference.
    pub(crate) newest_journal_position: u64,
    pub(crate) control_state: SettlementControlState,
    /// The sequence number under which the reference's next change must be recorded on the ledger.
    pub(crate) next_sequence_number: u64,
}

impl ControlChain {
    /// Applies the next marker (an on-ledger record of the reference's holds, approval and cancellation) in log order.
    /// `last_seen_position` is the position of the newest marker that the writing desk had seen, if recorded.
    ///
    /// `last_seen_position` is used to detect concurrent writes. Sequence numbers normally prevent them, but a number
    /// can be reused once the ledger has pruned its record.
    pub(crate) fn push(
        &mut self,
        position: u64,
        revision: u64,
        control: &SettlementControlState,
        last_seen_position: Option<u64>,
    ) {
        let is_concurrent =
            last_seen_position.is_some_and(|last_seen_position| last_seen_position < self.newest_journal_position);
        let previous_state = std::mem::take(&mut self.control_state);
        let retained_state = if is_concurrent {
            previous_state
        } else {
            SettlementControlState { cancelled_by: previous_state.cancelled_by, ..SettlementControlState::default() }
        };
        (self.newest_journal_position, self.control_state) = (position, control.clone().merge(&retained_state));
        self.revision_ids.push(revision);
        if self.control_state != *control {
            // Add a second revision, because the merged state is also new to the desk that published this change.
            self.revision_ids.push(!revision);
        }
    }
}

/// One desk's local copy of a reference's holds, approval and cancellation.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct LocalControlState {
    pub(crate) control_state: SettlementControlState,
    /// The last revision id seen on the ledger, followed by the ids of all later local changes. Any of the local
    /// changes may already have been published.
    revision_ids: Vec<u64>,
    /// Whether the latest local revision may be missing from the ledger.
    pub(crate) has_unpublished_revision: bool,
    /// The journal position of the newest on-ledger change that this process has merged. It is not stored, because
    /// positions are reused after a restore.
    #[borsh(skip)]
    last_merged_journal_position: u64,
}

impl LocalControlState {
    pub(crate) fn revision(&self) -> Option<u64> {
        self.revision_ids.last().copied()
    }

    /// Places a hold. A hold from a trade file does not replace a manual hold, because a later file could then release
    /// it.
    pub(crate) fn place_hold(&mut self, level: HoldPrivilege, hold: Hold, now: LogTime) {
        let state_with_hold =
            SettlementControlState { holds: [(level, hold)].into(), ..SettlementControlState::default() }
                .merge(&self.control_state);
        if std::mem::replace(&mut self.control_state, state_with_hold) != self.control_state
            || !is_injected(InjectedBug::RepeatedHoldNotPublished)
        {
            self.add_revision(now);
        }
    }

    /// Records that this desk has changed the reference's holds, approval or cancellation, so that the change gets
    /// published on the ledger.
    pub(crate) fn add_revision(&mut self, now: LogTime) {
        let hash = blake3::hash(&canonical_bytes(&(&self.revision_ids, now, &self.control_state)));
        self.revision_ids.extend(hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes));
        self.has_unpublished_revision = true;
    }

    /// Merges the holds, approvals and cancellation recorded on the ledger into this replica. `chain` is ignored if a
    /// newer version has already been merged.
    pub(crate) fn merge(&mut self, chain: &ControlChain, now: LogTime) {
        if chain.newest_journal_position < self.last_merged_journal_position {
            return;
        }
        self.last_merged_journal_position = chain.newest_journal_position;
        let Some(newest) = chain.revision_ids.last().copied() else {
            self.has_unpublished_revision = !self.revision_ids.is_empty();
            return;
        };
        if let Some(index) = self.revision_ids.iter().position(|revision| *revision == newest) {
            self.revision_ids.drain(..index);
            self.has_unpublished_revision = self.revision_ids.len() > 1;
            return;
        }
        let is_superseded = self.revision().is_none_or(|own| chain.revision_ids.contains(&own));
        let needs_marker = self.has_unpublished_revision && !is_superseded && !self.control_state.holds.is_empty();
        self.control_state = if is_superseded {
            chain.control_state.clone()
        } else {
            chain.control_state.clone().merge(&self.control_state)
        };
        (self.revision_ids, self.has_unpublished_revision) = (vec![newest], false);
        if needs_marker || self.control_state != chain.control_state {
            self.add_revision(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script of `desk:action` steps, such as `a:hold`, on three desks. Returns whether the reference is on hold
    /// after desks `a` and `b` have synchronised.
    fn is_on_hold_after(steps: &str) -> bool {
        let (mut desks, mut chain) = (<[LocalControlState; 3]>::default(), ControlChain::default());
        for (time, step) in (0..).zip(steps.split(' ').chain(["a:sync", "b:sync", "a:sync"])) {
            let (first, now) = (desks[0].clone(), LogTime::from_unix_millis(time));
            let desk = &mut desks[usize::from(step.as_bytes()[0] - b'a')];
            match &step[2..] {
                "copy" => *desk = first,
                // `sync` merges the ledger's state and then publishes. `blind` publishes without merging, like a desk
                // that reuses the sequence number of a pruned record.
                mode @ ("sync" | "blind") => {
                    if mode == "sync" {
                        desk.merge(&chain, now);
                    }
                    if let Some(revision) = desk.revision().filter(|_| desk.has_unpublished_revision) {
                        chain.push(time, revision, &desk.control_state, Some(desk.last_merged_journal_position));
                    }
                }
                "hold" => desk.place_hold(
                    HoldPrivilege::Party,
                    Hold { placed_by: String::new(), source: HoldSource::ExplicitRequest },
                    now,
                ),
                _release => {
                    desk.control_state.holds.clear();
                    desk.add_revision(now);
                }
            }
        }
        assert_eq!(desks[0].control_state, desks[1].control_state, "{steps}");
        !chain.control_state.holds.is_empty()
    }

    #[test]
    fn a_release_removes_only_the_holds_that_the_desk_has_seen() {
        for (steps, is_held) in [
            ("a:hold a:sync b:sync b:release", false),
            // Desk `a` releases its hold before it has learned that the hold committed on the ledger.
            ("a:hold a:sync a:release", false),
            ("a:hold b:copy a:sync a:release", false),
            ("a:hold a:sync b:sync b:release a:hold", true),
            ("a:hold a:sync b:sync a:release b:hold", true),
            ("a:hold a:sync a:release b:copy a:sync a:hold", true),
            ("a:hold a:sync b:sync b:release c:hold c:sync", true),
            ("a:hold a:sync b:sync b:release a:hold a:sync b:blind", true),
            ("a:hold a:sync b:sync b:release a:hold a:sync b:blind b:sync b:release", false),
        ] {
            assert_eq!(is_on_hold_after(steps), is_held, "{steps}");
        }
    }
}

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
pub enum HoldLevel {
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
    Request,
    /// The instruction was submitted on hold.
    Submission,
    /// The hold was placed by a file line. A later file can release only this kind of hold.
    File,
}

#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Hold {
    pub(crate) placed_by: String,
    pub(crate) source: HoldSource,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub(crate) enum Approval {
    NotNeeded,
    Awaited,
    Given,
}

/// The only terms on which a reference may settle. The restriction applies once its instruction needs an approval, has
/// been amended, or has been released from a hold.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct BoundTerms {
    /// The number of times that the terms have been amended, across all desks.
    pub(crate) amendments: u32,
    pub(crate) digest: [u8; 32],
    pub(crate) approval: Approval,
    /// The names of the access tokens that submitted or amended these terms, and therefore cannot approve them.
    pub(crate) authors: Vec<String>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct Control {
    pub(crate) cancelled_by: Option<String>,
    pub(crate) holds: BTreeMap<HoldLevel, Hold>,
    pub(crate) terms: Option<BoundTerms>,
}

/// Why a reference must not settle.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum StopReason {
    Cancelled,
    OtherTerms,
    Unapproved,
    Held,
}

impl StopReason {
    /// Returns a phrase that completes "it is" or "it was" in a message.
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Cancelled => "cancelled",
            Self::OtherTerms => "queued with amended, released or approved terms",
            Self::Unapproved => "awaiting approval",
            Self::Held => "on hold",
        }
    }
}

impl Control {
    /// Returns the reason why an instruction with this terms digest must not settle, if any. `digest` is `None` for an
    /// immediate instruction.
    pub(crate) fn stop_reason(&self, digest: Option<[u8; 32]>) -> Option<StopReason> {
        let terms = self.terms.as_ref();
        let has_other_terms = terms.is_some_and(|terms| Some(terms.digest) != digest);
        let stops = [
            (self.cancelled_by.is_some(), StopReason::Cancelled),
            (has_other_terms && digest.is_some(), StopReason::OtherTerms),
            (terms.is_some_and(|terms| terms.approval == Approval::Awaited), StopReason::Unapproved),
            (!self.holds.is_empty(), StopReason::Held),
            // For an immediate instruction, enforce the permitted terms only if they were amended or need approval.
            // Releasing a hold also records permitted terms, but those do not apply, because the immediate instruction
            // was never on hold.
            (
                has_other_terms && terms.is_some_and(|it| it.amendments > 0 || it.approval != Approval::NotNeeded),
                StopReason::OtherTerms,
            ),
        ];
        stops.into_iter().find_map(|(applies, stop)| applies.then_some(stop))
    }

    /// Merges a concurrently changed state into `self`. The later amendment takes precedence, and `self` wins a tie.
    pub(crate) fn join(mut self, other: &Self) -> Self {
        self.cancelled_by = self.cancelled_by.or_else(|| other.cancelled_by.clone());
        for (level, hold) in &other.holds {
            let retained = self.holds.entry(*level).or_insert_with(|| hold.clone());
            if retained.source == HoldSource::File && hold.source != HoldSource::File {
                retained.clone_from(hold);
            }
        }
        self.terms = match (self.terms, other.terms.clone()) {
            (Some(own), Some(other)) => {
                let (mut later, earlier) = if other.amendments > own.amendments { (other, own) } else { (own, other) };
                if later.digest == earlier.digest {
                    // Keep an earlier approval only if the terms have not been amended since. An amendment invalidates
                    // the approval even if it was later undone.
                    let approval_max =
                        if later.amendments == earlier.amendments { Approval::Given } else { Approval::Awaited };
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
    pub(crate) revisions: Vec<u64>,
    /// The journal position of the newest change recorded on the ledger for the reference.
    pub(crate) position: u64,
    pub(crate) control: Control,
    /// The sequence number under which the reference's next change must be recorded on the ledger.
    pub(crate) next_number: u64,
}

impl ControlChain {
    /// Applies the next marker (an on-ledger record of the reference's holds, approval and cancellation) in log order.
    /// `last_seen_position` is the position of the newest marker that the writing desk had seen, if recorded.
    ///
    /// `last_seen_position` is used to detect concurrent writes. Sequence numbers normally prevent them, but a number
    /// can be reused once the ledger has pruned its record.
    pub(crate) fn push(&mut self, position: u64, revision: u64, control: &Control, last_seen_position: Option<u64>) {
        let is_concurrent = last_seen_position.is_some_and(|last_seen_position| last_seen_position < self.position);
        let earlier = std::mem::take(&mut self.control);
        let retained =
            if is_concurrent { earlier } else { Control { cancelled_by: earlier.cancelled_by, ..Control::default() } };
        (self.position, self.control) = (position, control.clone().join(&retained));
        self.revisions.push(revision);
        if self.control != *control {
            // Add a second revision, because the merged state is also new to the desk that published this change.
            self.revisions.push(!revision);
        }
    }
}

/// One desk's local copy of a reference's holds, approval and cancellation.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct ControlReplica {
    pub(crate) control: Control,
    /// The last revision id seen on the ledger, followed by the ids of all later local changes. Any of the local
    /// changes may already have been published.
    revisions: Vec<u64>,
    /// Whether the latest local revision may be missing from the ledger.
    pub(crate) is_pending: bool,
    /// The journal position of the newest on-ledger change that this process has merged. It is not stored, because
    /// positions are reused after a restore.
    #[borsh(skip)]
    position: u64,
}

impl ControlReplica {
    pub(crate) fn revision(&self) -> Option<u64> {
        self.revisions.last().copied()
    }

    /// Places a hold. A hold from a trade file does not replace a manual hold, because a later file could then release
    /// it.
    pub(crate) fn place_hold(&mut self, level: HoldLevel, hold: Hold, now: LogTime) {
        let placed = Control { holds: [(level, hold)].into(), ..Control::default() }.join(&self.control);
        if std::mem::replace(&mut self.control, placed) != self.control
            || !is_injected(InjectedBug::RepeatedHoldUnmarked)
        {
            self.add_revision(now);
        }
    }

    /// Records that this desk has changed the reference's holds, approval or cancellation, so that the change gets
    /// published on the ledger.
    pub(crate) fn add_revision(&mut self, now: LogTime) {
        let hash = blake3::hash(&canonical_bytes(&(&self.revisions, now, &self.control)));
        self.revisions.extend(hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes));
        self.is_pending = true;
    }

    /// Merges the holds, approvals and cancellation recorded on the ledger into this replica. `chain` is ignored if a
    /// newer version has already been merged.
    pub(crate) fn merge(&mut self, chain: &ControlChain, now: LogTime) {
        if chain.position < self.position {
            return;
        }
        self.position = chain.position;
        let Some(newest) = chain.revisions.last().copied() else {
            self.is_pending = !self.revisions.is_empty();
            return;
        };
        if let Some(index) = self.revisions.iter().position(|revision| *revision == newest) {
            self.revisions.drain(..index);
            self.is_pending = self.revisions.len() > 1;
            return;
        }
        let is_superseded = self.revision().is_none_or(|own| chain.revisions.contains(&own));
        let needs_marker = self.is_pending && !is_superseded && !self.control.holds.is_empty();
        self.control = if is_superseded { chain.control.clone() } else { chain.control.clone().join(&self.control) };
        (self.revisions, self.is_pending) = (vec![newest], false);
        if needs_marker || self.control != chain.control {
            self.add_revision(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a script of `desk:action` steps, such as `a:hold`, on three desks. Returns whether the reference is on hold
    /// after desks `a` and `b` have synchronised.
    fn ends_on_hold(steps: &str) -> bool {
        let (mut desks, mut chain) = (<[ControlReplica; 3]>::default(), ControlChain::default());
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
                    if let Some(revision) = desk.revision().filter(|_| desk.is_pending) {
                        chain.push(time, revision, &desk.control, Some(desk.position));
                    }
                }
                "hold" => desk.place_hold(
                    HoldLevel::Party,
                    Hold { placed_by: String::new(), source: HoldSource::Request },
                    now,
                ),
                _release => {
                    desk.control.holds.clear();
                    desk.add_revision(now);
                }
            }
        }
        assert_eq!(desks[0].control, desks[1].control, "{steps}");
        !chain.control.holds.is_empty()
    }

    #[test]
    fn a_release_lifts_only_the_holds_that_its_desk_knew() {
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
            assert_eq!(ends_on_hold(steps), is_held, "{steps}");
        }
    }
}

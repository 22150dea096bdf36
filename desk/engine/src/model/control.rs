//! The controls of a party's reference: its holds, its approval, its amended terms and its cancellation.
//!
//! Desks share the controls through a numbered chain of markers on the ledger. Each marker holds the whole state, and
//! the ledger accepts each number only once. The encodings are part of both the marker format and the store format.
//!
//! Invariant: every hold stays pending until it has a marker of its own, even if it repeats another, and a release lifts only the
//! markers that its desk had seen. Concurrent changes merge so that the stops of both remain.

use std::collections::BTreeMap;

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::LogTime;
use ledger::identifier::canonical_bytes;

/// Who owns a hold. A caller can release the holds of its own level and of lower ones.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, BorshSerialize, BorshDeserialize)]
pub enum HoldLevel {
    /// Tokens that act only for some parties.
    Party,
    /// Tokens that act for all parties.
    Desk,
    /// Tokens with the right `administer`.
    Administrator,
}

/// How a token asked for a hold.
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

/// The only terms on which a reference may settle, once it has been amended or released, or needs an approval.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct BoundTerms {
    /// The number of amendments at all desks.
    pub(crate) amendments: u32,
    pub(crate) digest: [u8; 32],
    pub(crate) approval: Approval,
    /// The tokens that wrote these terms, and therefore cannot approve them.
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
            // an immediate instruction was not waiting for a release, so released terms do not bind it
            (
                has_other_terms && terms.is_some_and(|it| it.amendments > 0 || it.approval != Approval::NotNeeded),
                StopReason::OtherTerms,
            ),
        ];
        stops.into_iter().find_map(|(applies, stop)| applies.then_some(stop))
    }

    /// Merges a concurrent state. The later amendment wins, and `self` wins ties.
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
                    // an approval does not outlast an amendment, even one that was undone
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

/// The markers of one reference.
#[derive(Debug, Clone, Default)]
pub(crate) struct ControlChain {
    /// The revision of each marker, ending with the newest.
    pub(crate) revisions: Vec<u64>,
    /// The newest marker's position on the ledger. `control` is the state after that marker.
    pub(crate) position: u64,
    pub(crate) control: Control,
    /// The number of the next marker.
    pub(crate) next_number: u64,
}

impl ControlChain {
    /// Adds the next marker in log order. `last_seen_position` is the position of the newest marker that the writing
    /// desk knew, if the marker records it.
    ///
    /// Numbers normally keep a desk from writing past a marker that it has not seen, but pruning makes them available again.
    pub(crate) fn push(&mut self, position: u64, revision: u64, control: &Control, last_seen_position: Option<u64>) {
        let is_concurrent = last_seen_position.is_some_and(|last_seen_position| last_seen_position < self.position);
        let earlier = std::mem::take(&mut self.control);
        let retained =
            if is_concurrent { earlier } else { Control { cancelled_by: earlier.cancelled_by, ..Control::default() } };
        (self.position, self.control) = (position, control.clone().join(&retained));
        self.revisions.push(revision);
        if self.control != *control {
            // Add a second revision, because the merged state is also new to the desk that wrote the marker.
            self.revisions.push(!revision);
        }
    }
}

/// One desk's copy of a reference's controls.
#[derive(Debug, Clone, Default, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub(crate) struct ControlReplica {
    pub(crate) control: Control,
    /// The last revision seen on the ledger, and the local ones since. Any of those may have been published.
    revisions: Vec<u64>,
    /// Whether the latest local revision may be missing from the ledger.
    pub(crate) is_pending: bool,
    /// The position of the newest marker that this process has merged. It is not stored, because a restore reuses
    /// positions.
    #[borsh(skip)]
    position: u64,
}

impl ControlReplica {
    pub(crate) fn revision(&self) -> Option<u64> {
        self.revisions.last().copied()
    }

    /// Places a hold. A file's hold does not replace a manual one, because a later file could then release it.
    pub(crate) fn place_hold(&mut self, level: HoldLevel, hold: Hold, now: LogTime) {
        let placed = Control { holds: [(level, hold)].into(), ..Control::default() }.join(&self.control);
        if std::mem::replace(&mut self.control, placed) != self.control
            || !is_injected(InjectedBug::RepeatedHoldUnmarked)
        {
            self.add_revision(now);
        }
    }

    /// Records that `control` has changed locally.
    pub(crate) fn add_revision(&mut self, now: LogTime) {
        let hash = blake3::hash(&canonical_bytes(&(&self.revisions, now, &self.control)));
        self.revisions.extend(hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes));
        self.is_pending = true;
    }

    /// Merges the ledger's chain into this replica. A chain that is older than one already merged is ignored.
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

    /// Runs steps such as `a:hold` on three desks. Returns whether `a` and `b` end on hold.
    fn ends_on_hold(steps: &str) -> bool {
        let (mut desks, mut chain) = (<[ControlReplica; 3]>::default(), ControlChain::default());
        for (time, step) in (0..).zip(steps.split(' ').chain(["a:sync", "b:sync", "a:sync"])) {
            let (first, now) = (desks[0].clone(), LogTime::from_unix_millis(time));
            let desk = &mut desks[usize::from(step.as_bytes()[0] - b'a')];
            match &step[2..] {
                "copy" => *desk = first,
                // `blind` writes under the number of a pruned marker, without having seen the newer ones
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
            // before the desk has learned that its marker committed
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

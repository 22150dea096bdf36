//! Verifies and applies changes to the trusted keys. A node's list of signed changes is untrusted: it may repeat, omit
//! or reorder changes, or include changes that were signed but never submitted.

use ledger::governance::{GovernedChange, Quorum, SignedChange};
use ledger::{Hash, Head};

use super::history::ApprovedRestore;
use super::keys::{LedgerExtent, RetiredKeys};
use super::{AppliedChanges, Fingerprint, LedgerKeys, Trust, TrustFault};

/// A verified sequence of changes, each signed by the governors that the previous change appointed. The chain does not
/// authenticate its first governors.
#[derive(Debug)]
pub(super) struct ChangeChain {
    changes: Vec<SignedChange>,
    followed: AppliedChanges,
}

/// The ledger's keys as reported by a node, before they are compared with the trusted keys.
#[derive(Debug)]
pub(super) enum ReportedKeys {
    /// The ledger has no governors, and uses these keys.
    Ungoverned(LedgerKeys),
    /// The node's latest governor-signed change has already been applied.
    Unchanged,
    /// The node reports different changes. The chain contains all governor-signed changes.
    Changed(ChangeChain),
}

/// Governor-approved restores and retention periods, which can explain why no consistency proof connects two heads.
#[derive(Debug, Default)]
pub(super) struct ApprovedDiscontinuities {
    /// The earliest head to which the ledger was restored.
    pub(super) restored: Option<Head>,
    /// The shortest history retention period that was in force, in milliseconds.
    pub(super) keep_history_ms: Option<u64>,
}

impl ChangeChain {
    /// Checks the changes of the ledger that `head` belongs to.
    pub(super) fn verify(changes: Vec<SignedChange>, head: &Head) -> Result<Self, TrustFault> {
        let (mut previous, mut joining): (Option<&GovernedChange>, u64) = (None, 0);
        for (signed, number) in changes.iter().zip(1..) {
            let wrong = |why: &str| Err(TrustFault::FalseAnswer(format!("its governor-signed change {number} {why}")));
            let change = &signed.change;
            if (change.cluster, change.group) != (head.cluster, head.group) {
                return wrong("is for another ledger");
            }
            if let Err(fault) = signed.verify() {
                return wrong(&format!("is not valid ({fault})"));
            }
            if !previous.map_or(!change.before.has_governors(), |previous| previous.after == change.before) {
                return wrong("does not continue the previous change");
            }
            // between two signed changes, an epoch can start only when an admitted node joins
            let between = previous.map_or(Some(0), |it| change.epoch.checked_sub(it.epoch)?.checked_sub(1));
            let Some(between) = between else { return wrong("is repeated, or out of order") };
            let Some(left) = joining.checked_sub(between) else { return wrong("follows a change that is withheld") };
            joining = left.saturating_add(admitted(change));
            previous = Some(change);
        }
        let last = previous.ok_or_else(|| TrustFault::FalseAnswer("it withholds the governors' changes".to_owned()))?;
        let followed = AppliedChanges {
            hashes: changes.iter().map(|signed| signed.change.hash()).collect(),
            prepared_at: last.prepared_at,
            epoch: last.epoch.saturating_add(1),
            epoch_max: last.epoch.saturating_add(1).saturating_add(joining),
            incarnation: last.after.incarnation,
            keep_history_ms: last.after.keep_history_ms,
        };
        Ok(Self { changes, followed })
    }

    pub(super) fn keys(&self) -> LedgerKeys {
        self.changes.last().map(|last| LedgerKeys::of(&last.change.after)).unwrap_or_default()
    }

    /// Whether the ledger had this fingerprint at any time under governors.
    pub(super) fn passes(&self, fingerprint: Fingerprint) -> bool {
        self.changes.iter().any(|it| Fingerprint::of(&it.change.cluster, &it.change.after) == fingerprint)
    }
}

/// The number of nodes that a change admits.
fn admitted(change: &GovernedChange) -> u64 {
    change.after.voters.keys().filter(|node| !change.before.voters.contains_key(node)).map(|_| 1).sum()
}

impl AppliedChanges {
    /// Checks that exactly these changes lead to the epoch of a head.
    pub(super) fn check_epoch(&self, head: &Head) -> Result<(), TrustFault> {
        let why = if head.epoch < self.epoch {
            "its last governor-signed change has not taken effect"
        } else if head.epoch > self.epoch_max {
            "it withholds some of the governors' changes"
        } else {
            return Ok(());
        };
        Err(TrustFault::FalseAnswer(format!("{why}: the ledger is in epoch {}", head.epoch)))
    }
}

impl Trust {
    /// Applies the keys that a node reports at `head`, provided that the trusted governors signed them or they match
    /// the `accepted` fingerprint.
    pub(super) fn follow(
        &mut self,
        claim: &ReportedKeys,
        head: &Head,
        accepted: Option<Fingerprint>,
    ) -> Result<ApprovedDiscontinuities, TrustFault> {
        let keep_history_ms = self.followed.as_ref().and_then(|followed| followed.keep_history_ms);
        let (keys, approved) = match (claim, &self.followed) {
            (ReportedKeys::Unchanged, _) => return Ok(ApprovedDiscontinuities { restored: None, keep_history_ms }),
            (ReportedKeys::Ungoverned(keys), None) if *keys == self.keys => {
                return Ok(ApprovedDiscontinuities::default());
            }
            (ReportedKeys::Ungoverned(keys), None) => {
                (keys.clone(), Err("the ledger's keys have changed, and it has no governors to sign the change"))
            }
            (ReportedKeys::Ungoverned(keys), Some(_)) => {
                let cause = "the nodes report that the ledger has no governors: either they are faulty, or the ledger \
                     was restored or re-created";
                (keys.clone(), Err(cause))
            }
            (ReportedKeys::Changed(chain), None) => (
                chain.keys(),
                Err("either the ledger has appointed its first governors, or it is a different ledger with the \
                     same name. No key that you trust has signed this change"),
            ),
            (ReportedKeys::Changed(chain), Some(followed)) => (chain.keys(), self.approved_part(followed, chain)),
        };
        let found = keys.fingerprint(&self.cluster());
        let approved = match approved {
            Ok(approved) => approved,
            Err(_) if accepted == Some(found) => &[],
            Err(cause) => {
                return Err(TrustFault::Unapproved { cause, differences: self.keys.differences(&keys), found });
            }
        };
        let changes = approved.iter().map(|signed| &signed.change);
        // ignore restore approvals that predate the newest head: they were not used, or the old cluster continued to
        // run
        let restores = changes.clone().filter(|change| change.prepared_at >= self.newest.head.log_time);
        let explanations = ApprovedDiscontinuities {
            restored: restores.filter_map(|change| Some(change.restored?.head)).min_by_key(|head| head.batch),
            keep_history_ms: changes.filter_map(|change| change.after.keep_history_ms).chain(keep_history_ms).min(),
        };
        self.take(claim, head);
        Ok(explanations)
    }

    /// Returns the part of `chain` that starts at the first new change signed by the currently trusted governors, or
    /// the reason why there is no such change.
    fn approved_part<'a>(
        &self,
        followed: &AppliedChanges,
        chain: &'a ChangeChain,
    ) -> Result<&'a [SignedChange], &'static str> {
        let common = followed.hashes.iter().zip(&chain.followed.hashes).take_while(|(ours, its)| ours == its).count();
        let others = chain.changes.get(common..).unwrap_or_default();
        if common == followed.hashes.len() {
            return Ok(others);
        }
        // the chains diverge: a restore has reverted changes, or an applied change was never submitted
        let supersedes = |signed: &SignedChange| {
            let (change, governors) = (&signed.change, &self.keys.governors);
            let is_later = match change.after.incarnation == followed.incarnation {
                true => change.epoch >= followed.epoch,
                false => change.restored.is_some(),
            };
            is_later
                && change.prepared_at > followed.prepared_at
                && signed.signers_among(governors) >= usize::from(governors.required)
        };
        match others.iter().position(supersedes) {
            Some(first) => Ok(others.get(first..).unwrap_or_default()),
            None if others.is_empty() => {
                Err("the nodes are missing changes that the governors have signed: either they withhold them, or the \
                 ledger was rolled back")
            }
            None if others.iter().any(|signed| signed.change.restored.is_some()) => {
                Err("the nodes report a restore that reverts signed changes, and the governors that you trust have \
                 not approved it")
            }
            None => Err("the nodes report changes that differ from those in the trust file: this may be a different \
                 ledger with the same name"),
        }
    }

    /// Applies the keys that a node reports at `head`, without checking who signed them.
    pub(super) fn take(&mut self, claim: &ReportedKeys, head: &Head) {
        let (keys, chain) = match claim {
            ReportedKeys::Unchanged => return,
            ReportedKeys::Ungoverned(keys) => (keys.clone(), None),
            ReportedKeys::Changed(chain) => (chain.keys(), Some(chain)),
        };
        let changes = chain.map_or(&[][..], |chain| &chain.changes);
        let old = std::mem::replace(&mut self.keys, keys);
        let (mut retired, by_changes): (Vec<_>, Vec<_>) = self.retired.drain(..).partition(|it| it.change.is_none());
        let next = changes.first().map_or_else(|| self.keys.clone(), |first| LedgerKeys::of(&first.change.before));
        if self.followed.is_none() && !old.nodes.keys.is_empty() && are_replaced(&old, &next) {
            // no signed change records when the old keys were replaced, so derive a bound from the known epochs
            let replaced_by = changes.first().map_or(head.epoch, |first| first.change.epoch);
            let last_epoch = replaced_by.saturating_sub(1).max(self.newest.head.epoch);
            let last =
                Some(LedgerExtent::of(if head.batch < self.newest.head.batch { &self.newest.head } else { head }));
            retired.push(RetiredKeys { nodes: old.nodes, provers: old.provers, last_epoch, last, change: None });
        }
        self.restores.clear();
        for change in changes.iter().map(|signed| &signed.change) {
            // this change may use the epochs reserved for joining nodes, so earlier retired keys are not trusted beyond
            // its epoch
            retired
                .iter_mut()
                .filter(|it| it.change.is_some())
                .for_each(|it| it.last_epoch = it.last_epoch.min(change.epoch));
            for mut keys in retired_by(change) {
                let known = by_changes.iter().find(|it| (it.change, &it.nodes) == (keys.change, &keys.nodes));
                keys.last = known.and_then(|known| known.last);
                retired.push(keys);
            }
            if let Some(kept) = change.restored.map(|point| point.head) {
                let ended = retired.iter_mut().filter(|it| it.change.is_none() || it.last_epoch <= kept.epoch);
                ended.for_each(|it| it.end_by(LedgerExtent::of(&kept)));
                self.restores.push(ApprovedRestore {
                    batch: kept.batch,
                    epoch: kept.epoch,
                    approved_at: change.prepared_at,
                });
            }
        }
        (self.retired, self.followed) = (retired, chain.map(|chain| chain.followed.clone()));
    }

    /// Limits the retired keys of earlier epochs to the batches before `head`.
    pub(super) fn end_retired_before(&mut self, head: &Head) {
        let before = LedgerExtent { batch: head.batch.saturating_sub(1), ..LedgerExtent::of(head) };
        let ended = self.retired.iter_mut().filter(|retired| retired.last.is_none() && retired.last_epoch < head.epoch);
        ended.for_each(|retired| retired.end_by(before));
    }
}

fn are_replaced(before: &LedgerKeys, after: &LedgerKeys) -> bool {
    (&before.nodes, &before.provers) != (&after.nodes, &after.provers)
}

/// Returns the keys that a change retires. If the change raises the majority, the result also includes the remaining
/// nodes with the old threshold, because they sign alone until the new nodes have joined.
fn retired_by(change: &GovernedChange) -> Vec<RetiredKeys> {
    let (before, after) = (LedgerKeys::of(&change.before), LedgerKeys::of(&change.after));
    let hash: Option<Hash> = Some(change.hash());
    let until = |nodes, provers, last_epoch| RetiredKeys { nodes, provers, last_epoch, last: None, change: hash };
    let staying = Quorum::new(before.nodes.required, before.nodes.keys.intersection(&after.nodes.keys).copied());
    let sign_alone = after.nodes.required > staying.required && staying.keys.len() >= usize::from(staying.required);
    let joining =
        sign_alone.then(|| until(staying, after.provers.clone(), change.epoch.saturating_add(admitted(change))));
    let replaced = are_replaced(&before, &after).then(|| until(before.nodes, before.provers, change.epoch));
    replaced.into_iter().chain(joining).collect()
}

//! Verifies and applies changes to the trusted keys. A node's list of signed changes is untrusted: it may repeat, omit
//! or reorder changes, or include changes that were signed but never submitted.

use ledger::governance::{GovernedChange, Quorum, SignedChange};
use ledger::{Hash, Head};

use super::history::ApprovedRestore;
use super::keys::{LedgerExtent, RetiredKeys};
use super::{AppliedGovernedChanges, Fingerprint, LedgerKeys, Trust, TrustFault};

/// A verified sequence of configuration changes. Each change is signed by the governors that the previous change
/// configured. The sequence does not prove that its first governors are trustworthy.
#[derive(Debug)]
pub(super) struct GovernedChangeChain {
    changes: Vec<SignedChange>,
    applied_changes: AppliedGovernedChanges,
}

/// The ledger's keys as reported by a node, before they are compared with the trusted keys.
#[derive(Debug)]
pub(super) enum ReportedKeys {
    /// The ledger has no governors, and uses these keys.
    Ungoverned(LedgerKeys),
    /// The node's latest governor-signed change has already been applied.
    Unchanged,
    /// The node's governor-signed changes differ from those already applied. Contains the node's complete chain of
    /// changes.
    Changed(GovernedChangeChain),
}

/// Governor-approved restores and retention periods, which can explain why no consistency proof connects two heads.
#[derive(Debug, Default)]
pub(super) struct ApprovedRestoreAndRetention {
    /// The earliest head to which the ledger was restored.
    pub(super) restored_head: Option<Head>,
    /// The shortest history retention period that was in force, in milliseconds.
    pub(super) history_retention_ms: Option<u64>,
}

impl GovernedChangeChain {
    /// Verifies that `changes` are validly signed by the governors, belong to the same ledger as `head`, and form an
    /// unbroken chain.
    pub(super) fn verify(changes: Vec<SignedChange>, head: &Head) -> Result<Self, TrustFault> {
        let (mut previous, mut joining): (Option<&GovernedChange>, u64) = (None, 0);
        for (signed, number) in changes.iter().zip(1..) {
            let invalid =
                |reason: &str| Err(TrustFault::FalseAnswer(format!("its governor-signed change {number} {reason}")));
            let change = &signed.change;
            if (change.cluster, change.group) != (head.cluster, head.group) {
                return invalid("is for another ledger");
            }
            if let Err(fault) = signed.verify() {
                return invalid(&format!("is not valid ({fault})"));
            }
            if !previous.map_or(!change.before.has_governors(), |previous| previous.after == change.before) {
                return invalid("does not continue the previous change");
            }
            // Detect withheld changes by counting epochs. Between two signed changes, a new epoch starts only when a
            // previously admitted node joins.
            let epochs_between = previous.map_or(Some(0), |it| change.epoch.checked_sub(it.epoch)?.checked_sub(1));
            let Some(epochs_between) = epochs_between else { return invalid("is repeated, or out of order") };
            let Some(remaining) = joining.checked_sub(epochs_between) else {
                return invalid("follows a change that is withheld");
            };
            joining = remaining.saturating_add(count_added_voters(change));
            previous = Some(change);
        }
        let last_change =
            previous.ok_or_else(|| TrustFault::FalseAnswer("it withholds the governors' changes".to_owned()))?;
        let applied_changes = AppliedGovernedChanges {
            change_hashes: changes.iter().map(|signed| signed.change.hash()).collect(),
            last_change_prepared_at: last_change.prepared_at,
            epoch: last_change.epoch.saturating_add(1),
            approved_epoch_max: last_change.epoch.saturating_add(1).saturating_add(joining),
            incarnation: last_change.after.incarnation,
            history_retention_ms: last_change.after.keep_history_ms,
        };
        Ok(Self { changes, applied_changes })
    }

    pub(super) fn keys(&self) -> LedgerKeys {
        self.changes.last().map(|last| LedgerKeys::of(&last.change.after)).unwrap_or_default()
    }

    /// Returns whether the ledger's keys had this fingerprint after any of the governor-signed changes in the chain.
    pub(super) fn includes_fingerprint(&self, fingerprint: Fingerprint) -> bool {
        self.changes.iter().any(|it| Fingerprint::of(&it.change.cluster, &it.change.after) == fingerprint)
    }
}

/// Returns the number of nodes that a configuration change adds to the permitted voters.
fn count_added_voters(change: &GovernedChange) -> u64 {
    change.after.voters.keys().filter(|node| !change.before.voters.contains_key(node)).map(|_| 1).sum()
}

impl AppliedGovernedChanges {
    /// Checks that the epoch of `head` is consistent with the applied governor-signed changes. A lower epoch means that
    /// the last change has not taken effect, and a higher epoch means that changes are being withheld.
    pub(super) fn check_epoch(&self, head: &Head) -> Result<(), TrustFault> {
        let reason = if head.epoch < self.epoch {
            "its last governor-signed change has not taken effect"
        } else if head.epoch > self.approved_epoch_max {
            "it withholds some of the governors' changes"
        } else {
            return Ok(());
        };
        Err(TrustFault::FalseAnswer(format!("{reason}: the ledger is in epoch {}", head.epoch)))
    }
}

impl Trust {
    /// Applies the keys that a node reports at `head`, provided that the trusted governors signed them or they match
    /// the `accepted` fingerprint.
    pub(super) fn apply_approved_keys(
        &mut self,
        reported: &ReportedKeys,
        head: &Head,
        accepted: Option<Fingerprint>,
    ) -> Result<ApprovedRestoreAndRetention, TrustFault> {
        let keep_history_ms =
            self.applied_governed_changes.as_ref().and_then(|applied_changes| applied_changes.history_retention_ms);
        let (keys, approved_changes) = match (reported, &self.applied_governed_changes) {
            (ReportedKeys::Unchanged, _) => {
                return Ok(ApprovedRestoreAndRetention { restored_head: None, history_retention_ms: keep_history_ms });
            }
            (ReportedKeys::Ungoverned(keys), None) if *keys == self.keys => {
                return Ok(ApprovedRestoreAndRetention::default());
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
            (ReportedKeys::Changed(chain), Some(applied_changes)) => {
                (chain.keys(), self.find_new_approved_changes(applied_changes, chain))
            }
        };
        let fingerprint = keys.fingerprint(&self.cluster());
        let approved_changes = match approved_changes {
            Ok(approved_changes) => approved_changes,
            Err(_) if accepted == Some(fingerprint) => &[],
            Err(cause) => {
                return Err(TrustFault::Unapproved {
                    cause,
                    differences: self.keys.differences(&keys),
                    found: fingerprint,
                });
            }
        };
        let changes = approved_changes.iter().map(|signed| &signed.change);
        // Ignore restores that were approved before the newest trusted head. Either such a restore never took place, or
        // the old cluster continued to run.
        let restores = changes.clone().filter(|change| change.prepared_at >= self.newest_head.head.log_time);
        let discontinuities = ApprovedRestoreAndRetention {
            restored_head: restores.filter_map(|change| Some(change.restored?.head)).min_by_key(|head| head.batch),
            history_retention_ms: changes
                .filter_map(|change| change.after.keep_history_ms)
                .chain(keep_history_ms)
                .min(),
        };
        self.apply_keys_unchecked(reported, head);
        Ok(discontinuities)
    }

    /// Returns the new changes in `chain`, starting with the first change that the currently trusted governors have
    /// signed. If there is no such change, the error explains why.
    fn find_new_approved_changes<'a>(
        &self,
        applied_changes: &AppliedGovernedChanges,
        chain: &'a GovernedChangeChain,
    ) -> Result<&'a [SignedChange], &'static str> {
        let common = applied_changes
            .change_hashes
            .iter()
            .zip(&chain.applied_changes.change_hashes)
            .take_while(|(ours, theirs)| ours == theirs)
            .count();
        let new_changes = chain.changes.get(common..).unwrap_or_default();
        if common == applied_changes.change_hashes.len() {
            return Ok(new_changes);
        }
        // Look for a newer change that the trusted governors have signed, because the node's list of changes diverges
        // from the trusted list. This happens if a restore reverted changes, or a change in the trusted list was never
        // submitted.
        let supersedes = |signed: &SignedChange| {
            let (change, governors) = (&signed.change, &self.keys.governors);
            let is_later = match change.after.incarnation == applied_changes.incarnation {
                true => change.epoch >= applied_changes.epoch,
                false => change.restored.is_some(),
            };
            is_later
                && change.prepared_at > applied_changes.last_change_prepared_at
                && signed.signers_among(governors) >= usize::from(governors.required)
        };
        match new_changes.iter().position(supersedes) {
            Some(first) => Ok(new_changes.get(first..).unwrap_or_default()),
            None if new_changes.is_empty() => {
                Err("the nodes are missing changes that the governors have signed: either they withhold them, or the \
                 ledger was rolled back")
            }
            None if new_changes.iter().any(|signed| signed.change.restored.is_some()) => {
                Err("the nodes report a restore that reverts signed changes, and the governors that you trust have \
                 not approved it")
            }
            None => Err("the nodes report changes that differ from those in the trust file: this may be a different \
                 ledger with the same name"),
        }
    }

    /// Applies the keys that a node reports at `head`, without checking who signed them.
    pub(super) fn apply_keys_unchecked(&mut self, reported: &ReportedKeys, head: &Head) {
        let (keys, chain) = match reported {
            ReportedKeys::Unchanged => return,
            ReportedKeys::Ungoverned(keys) => (keys.clone(), None),
            ReportedKeys::Changed(chain) => (chain.keys(), Some(chain)),
        };
        let changes = chain.map_or(&[][..], |chain| &chain.changes);
        let old = std::mem::replace(&mut self.keys, keys);
        let (mut retired, by_changes): (Vec<_>, Vec<_>) =
            self.retired_keys.drain(..).partition(|it| it.retiring_change_hash.is_none());
        let next = changes.first().map_or_else(|| self.keys.clone(), |first| LedgerKeys::of(&first.change.before));
        if self.applied_governed_changes.is_none() && !old.nodes.keys.is_empty() && nodes_or_provers_differ(&old, &next)
        {
            // No signed change records when the old keys were replaced, so estimate their last trusted epoch from the
            // known heads and changes.
            let replaced_by = changes.first().map_or(head.epoch, |first| first.change.epoch);
            let last_epoch = replaced_by.saturating_sub(1).max(self.newest_head.head.epoch);
            let last_trusted_extent = Some(LedgerExtent::from_head(if head.batch < self.newest_head.head.batch {
                &self.newest_head.head
            } else {
                head
            }));
            retired.push(RetiredKeys {
                nodes: old.nodes,
                provers: old.provers,
                last_epoch,
                trusted_up_to: last_trusted_extent,
                retiring_change_hash: None,
            });
        }
        self.restores.clear();
        for change in changes.iter().map(|signed| &signed.change) {
            // Do not trust previously retired keys beyond this change's epoch. Their limit may be too high, because it
            // allowed extra epochs for approved nodes to join.
            retired
                .iter_mut()
                .filter(|it| it.retiring_change_hash.is_some())
                .for_each(|it| it.last_epoch = it.last_epoch.min(change.epoch));
            for mut keys in keys_retired_by(change) {
                let previous_entry = by_changes
                    .iter()
                    .find(|it| (it.retiring_change_hash, &it.nodes) == (keys.retiring_change_hash, &keys.nodes));
                keys.trusted_up_to = previous_entry.and_then(|previous_entry| previous_entry.trusted_up_to);
                retired.push(keys);
            }
            if let Some(restored_head) = change.restored.map(|point| point.head) {
                let retired_before_restore = retired
                    .iter_mut()
                    .filter(|it| it.retiring_change_hash.is_none() || it.last_epoch <= restored_head.epoch);
                retired_before_restore.for_each(|it| it.limit_trust_to(LedgerExtent::from_head(&restored_head)));
                self.restores.push(ApprovedRestore {
                    last_surviving_batch: restored_head.batch,
                    epoch: restored_head.epoch,
                    approved_at: change.prepared_at,
                });
            }
        }
        (self.retired_keys, self.applied_governed_changes) =
            (retired, chain.map(|chain| chain.applied_changes.clone()));
    }

    /// Restricts retired keys to the batches before `head`, if they were retired in an earlier epoch than that of
    /// `head`. Keys that already have a batch limit are unchanged.
    pub(super) fn expire_retired_keys_at_head(&mut self, head: &Head) {
        let before = LedgerExtent { last_batch: head.batch.saturating_sub(1), ..LedgerExtent::from_head(head) };
        let keys_to_limit = self
            .retired_keys
            .iter_mut()
            .filter(|retired| retired.trusted_up_to.is_none() && retired.last_epoch < head.epoch);
        keys_to_limit.for_each(|retired| retired.limit_trust_to(before));
    }
}

fn nodes_or_provers_differ(before: &LedgerKeys, after: &LedgerKeys) -> bool {
    (&before.nodes, &before.provers) != (&after.nodes, &after.provers)
}

/// Returns the node and prover keys that a configuration change retires.
///
/// If the change increases the number of required node signatures, the result also lists the continuing nodes with the
/// old threshold. Only those nodes can sign heads until the new nodes have joined.
fn keys_retired_by(change: &GovernedChange) -> Vec<RetiredKeys> {
    let (before, after) = (LedgerKeys::of(&change.before), LedgerKeys::of(&change.after));
    let hash: Option<Hash> = Some(change.hash());
    let keys_trusted_until = |nodes, provers, last_epoch| RetiredKeys {
        nodes,
        provers,
        last_epoch,
        trusted_up_to: None,
        retiring_change_hash: hash,
    };
    let continuing_nodes =
        Quorum::new(before.nodes.required, before.nodes.keys.intersection(&after.nodes.keys).copied());
    let sign_alone = after.nodes.required > continuing_nodes.required
        && continuing_nodes.keys.len() >= usize::from(continuing_nodes.required);
    let transitional_keys = sign_alone.then(|| {
        keys_trusted_until(
            continuing_nodes,
            after.provers.clone(),
            change.epoch.saturating_add(count_added_voters(change)),
        )
    });
    let replaced_keys = nodes_or_provers_differ(&before, &after)
        .then(|| keys_trusted_until(before.nodes, before.provers, change.epoch));
    replaced_keys.into_iter().chain(transitional_keys).collect()
}

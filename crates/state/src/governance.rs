//! Decides which configuration changes take effect, with and without governors, and stores the changes that governors
//! have signed.
//!
//! | Key in `Meta` | Value |
//! |---|---|
//! | `governance` | the settings that the governors signed last, and the number of their changes |
//! | `private` | 1, if the ledger is private |
//! | `prune-unattested` | from protocol 10 on: 1 if pruning ignores the provers, otherwise 0 |
//! | `coverage-settings` | from protocol 12 on: whether pruning waits for the archive, and the acknowledged gaps |
//! | `restored` | the head and the hash of the state that was restored last |
//! | `change`, its number from 1 | a signed change. These outlast history, because trust files follow them |
//!
//! Invariant: on a governed ledger, the configuration and the reference retention period always match the signed
//! settings.

use borsh::{BorshDeserialize, BorshSerialize};
use injected_bugs::{InjectedBug, is_injected};
use ledger::change::DecodedChange;
use ledger::entry::{Configuration, ConfigurationChange};
use ledger::governance::{ChangeFault, GovernanceStatus, GovernedChange, GovernedSettings, SignedChange};
use ledger::protocol::Protocol;
use ledger::reference_retention::ReferenceMemory;
use ledger::setting::{ACKNOWLEDGED_GAPS_MAX, Setting};
use storage::Table;

use super::query::{ReadKey, collect_without_short_circuit};
use super::{CoreMetadata, CoverageSettings, LedgerState, StateFault};

/// The maximum number of signed changes in one response.
pub const CHANGES_PER_PAGE_MAX: usize = 64;

/// The settings that the governors signed most recently, and the number of signed changes so far.
#[derive(Debug, Clone, BorshSerialize, BorshDeserialize)]
pub(super) struct Governance {
    settings: GovernedSettings,
    change_count: u64,
}

/// The origin of a configuration change that is being applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ChangeSource {
    /// The change comes from this cluster's Raft log.
    RaftLog,
    /// The change comes from a replayed batch record, which may have been written before the cluster was restored.
    ReplayedBatch,
}

/// A validated configuration change, with the settings that result from it.
#[derive(Debug)]
pub(super) struct AcceptedChange {
    /// The configuration after the change.
    pub(super) new_configuration: Configuration,
    /// The reference retention period after the change.
    reference_retention_ms: Option<u64>,
    is_private: bool,
    may_prune_unattested_batches: bool,
    coverage_settings: CoverageSettings,
    signed_change: Option<SignedChange>,
}

pub(super) fn signed_change_key(number: u64) -> Vec<u8> {
    [b"change".as_slice(), &number.to_be_bytes()].concat()
}

impl CoreMetadata {
    fn reference_retention_ms(&self) -> Option<u64> {
        self.reference_retention.as_ref().and_then(ReferenceMemory::keep_ms)
    }

    fn incarnation(&self) -> [u8; 16] {
        self.disk_registry.as_ref().map(|registry| *registry.incarnation.as_bytes()).unwrap_or_default()
    }

    /// Returns whether the ledger was restored from a backup and its governors have not yet approved the restore.
    pub(super) fn awaits_restore_approval(&self) -> bool {
        self.governance.as_ref().is_some_and(|governance| governance.settings.incarnation != self.incarnation())
            && !is_injected(InjectedBug::RestoreUnapproved)
    }

    /// Returns the active settings and governance state. `voters` is used only on a ledger without governors, whose
    /// state does not record the Raft voters.
    fn governance_status(&self, voters: impl IntoIterator<Item = u64>) -> GovernanceStatus {
        let (head, incarnation) = (*self.commitments.head(), self.incarnation());
        let Some(Governance { settings, change_count }) = self.governance.clone() else {
            let mut settings =
                GovernedSettings::ungoverned(&self.configuration, incarnation, voters, self.reference_retention_ms());
            settings.is_private = self.is_private;
            settings.prunes_unattested = self.may_prune_unattested_batches;
            settings.waits_for_archive = self.coverage_settings.pruning_waits_for_archive;
            settings.acknowledged_gaps = self.coverage_settings.acknowledged_gaps.clone();
            return GovernanceStatus::new(head, settings, incarnation, 0);
        };
        let mut status = GovernanceStatus::new(head, settings, incarnation, change_count);
        status.restored = self.last_restore.filter(|_| status.awaits_governors());
        status
    }

    fn check_signed_change(&self, signed: &SignedChange, source: ChangeSource) -> Result<(), ChangeFault> {
        let GovernedChange { before, after, .. } = &signed.change;
        let mut status = self.governance_status(before.voters.keys().copied());
        if source == ChangeSource::ReplayedBatch {
            (status.incarnation, status.restored) = (after.incarnation, None);
            if self.governance.is_none() {
                status.settings.incarnation = after.incarnation;
            }
        } else if self.disk_registry.is_none() && self.configuration.protocol >= Protocol::GOVERNORS {
            return Err(ChangeFault::OtherIncarnation);
        }
        signed.change.check_binding(&status)?;
        for (node, key) in &after.voters {
            match self.configuration.nodes.get(node) {
                Some(_) if !before.voters.contains_key(node) => {
                    return Err(ChangeFault::NotAllowed(format!(
                        "node id {node} has been used before: choose an id that was never used"
                    )));
                }
                Some(registered) if registered != key => {
                    return Err(ChangeFault::NotAllowed(format!(
                        "node {node} already has a different key, and a node's key cannot be changed"
                    )));
                }
                Some(_) | None => {}
            }
        }
        signed.verify()
    }

    /// Validates a configuration change and computes the resulting settings. Returns `None` if the change has no effect
    /// or is not allowed.
    pub(super) fn accept_change(&self, change: &ConfigurationChange, source: ChangeSource) -> Option<AcceptedChange> {
        let decoded = DecodedChange::decode(self.configuration.protocol, change);
        let governance = self.governance.as_ref().filter(|_| !is_injected(InjectedBug::UnsignedChangeApplied));
        let (mut next, mut keep_references_ms) = (self.configuration.clone(), self.reference_retention_ms());
        let (mut is_private, mut prunes_unattested) = (self.is_private, self.may_prune_unattested_batches);
        let mut coverage = self.coverage_settings.clone();
        match (&decoded, governance, change) {
            (DecodedChange::GovernorSigned(signed), ..) => {
                self.check_signed_change(signed, source).ok()?;
                let after = signed.change.after.clone();
                (next.validators.required, next.validators.keys) = (after.validators.required, after.validators.keys);
                (next.provers.required, next.provers.keys) = (after.provers.required, after.provers.keys);
                (next.keep_history_ms, keep_references_ms) = (after.keep_history_ms, after.keep_references_ms);
                (next.protocol, is_private) = (after.protocol, after.is_private);
                prunes_unattested = after.prunes_unattested;
                (coverage.pruning_waits_for_archive, coverage.acknowledged_gaps) =
                    (after.waits_for_archive, after.acknowledged_gaps);
            }
            // On a governed ledger, the only unsigned change allowed is the key registration of a voter that the
            // governors have approved.
            (DecodedChange::Ordinary(_), Some(governance), ConfigurationChange::RegisterNode { node, key }) => {
                // Refuse the change while a restore awaits approval. The governors sign the restored head, so the head
                // must not advance until they have approved it.
                let awaits_approval = source == ChangeSource::RaftLog && self.awaits_restore_approval();
                if awaits_approval
                    || governance.settings.voters.get(node) != Some(key)
                    || next.nodes.insert(*node, *key).is_some()
                {
                    return None;
                }
            }
            (_, Some(_), _) => return None,
            (_, None, _) => match (decoded.clone().into_setting(), &self.reference_retention) {
                (Some(Setting::KeepReferences(keep_ms)), Some(references)) => {
                    keep_references_ms = references.keeping(keep_ms)?.keep_ms();
                }
                (Some(Setting::MakePrivate), _) if !is_private => is_private = true,
                (Some(Setting::PruneUnattested(is_allowed)), _) if is_allowed != prunes_unattested => {
                    prunes_unattested = is_allowed
                }
                (Some(Setting::PruneUnarchived(is_allowed)), _) if is_allowed == coverage.pruning_waits_for_archive => {
                    coverage.pruning_waits_for_archive = !is_allowed;
                }
                (Some(Setting::AcknowledgeGap { first_batch, last_batch }), _)
                    if coverage.acknowledged_gaps.first_missing(first_batch) <= last_batch =>
                {
                    coverage.acknowledged_gaps.insert(first_batch..=last_batch);
                }
                _ => next = self.configuration.after(change)?,
            },
        }
        let gaps = &coverage.acknowledged_gaps;
        if gaps.last() >= Some(self.retained_history.beginning().batch) || gaps.ranges().len() > ACKNOWLEDGED_GAPS_MAX {
            return None;
        }
        next.validators.epoch = self.configuration.validators.epoch.checked_add(1)?;
        Some(AcceptedChange {
            new_configuration: next,
            reference_retention_ms: keep_references_ms,
            is_private,
            may_prune_unattested_batches: prunes_unattested,
            coverage_settings: coverage,
            signed_change: decoded.into_signed_change(),
        })
    }

    /// Applies an accepted change. If governors signed it, returns its number and the signed change, for storage.
    pub(super) fn activate_change(&mut self, accepted: AcceptedChange) -> Option<(u64, SignedChange)> {
        let AcceptedChange {
            new_configuration: next,
            reference_retention_ms: keep_references_ms,
            is_private,
            may_prune_unattested_batches: prunes_unattested,
            coverage_settings: coverage,
            signed_change: signed,
        } = accepted;
        self.attestation_state.clear_alarms_of_removed_provers(&next);
        if let Some(references) = self.reference_retention.as_ref().and_then(|it| it.keeping(keep_references_ms)) {
            self.reference_retention = Some(references);
        }
        if next.protocol >= Protocol::REFERENCES {
            let batch = self.commitments.head().batch + 1;
            self.reference_retention.get_or_insert_with(|| ReferenceMemory::of(&self.retained_history, batch));
        }
        (self.configuration, self.is_private, self.may_prune_unattested_batches) =
            (next, is_private, prunes_unattested);
        self.coverage_settings = coverage;
        self.activate_evidence_retention();
        self.start_tracking_coverage();
        self.advance_evidence_boundary();
        let signed = signed?;
        let change_count = self.governance.as_ref().map_or(0, |governance| governance.change_count) + 1;
        assert_eq!(
            self.reference_retention_ms(),
            signed.change.after.keep_references_ms,
            "signed settings take effect whole"
        );
        self.governance = Some(Governance { settings: signed.change.after.clone(), change_count });
        Some((change_count, signed))
    }
}

impl LedgerState {
    /// Returns the active settings and the governance state. `voters` lists the Raft voters, and is used only on a
    /// ledger without governors.
    #[must_use]
    pub fn governance_status(&self, voters: impl IntoIterator<Item = u64>) -> GovernanceStatus {
        self.read_lock_memory_state().core_metadata.governance_status(voters)
    }

    /// The settings that the governors have signed last; `None` on a ledger without governors.
    pub fn governed_settings(&self) -> Option<GovernedSettings> {
        self.read_lock_memory_state().core_metadata.governance.as_ref().map(|governance| governance.settings.clone())
    }

    /// Whether the ledger is private, so that each party can read only its own data.
    pub fn is_private(&self) -> bool {
        self.read_lock_memory_state().core_metadata.is_private
    }

    /// Returns whether the ledger is waiting for its governors to approve a restore. No transaction is applied until
    /// they do.
    pub fn awaits_restore_approval(&self) -> bool {
        self.read_lock_memory_state().core_metadata.awaits_restore_approval()
    }

    /// Checks that a signed change would take effect now.
    pub fn check_change(&self, signed: &SignedChange) -> Result<(), ChangeFault> {
        self.read_lock_memory_state().core_metadata.check_signed_change(signed, ChangeSource::RaftLog)
    }

    /// Returns up to `count` signed changes in order, starting at number `first`. Changes are numbered from 1.
    pub fn signed_changes(&self, first: u64, count: usize) -> Result<Vec<SignedChange>, StateFault> {
        self.query(|view| {
            let last_change_number =
                view.memory.core_metadata.governance.as_ref().map_or(0, |governance| governance.change_count);
            let read = |number| match view.overlays().find_map(|overlay| overlay.signed_changes.get(&number)) {
                Some(signed) => Ok(signed.clone()),
                None => view.store.load(ReadKey::DerivedValue("signed change", signed_change_key(number)), move |kv| {
                    let row = kv.get(Table::Meta, &signed_change_key(number))?;
                    row.and_then(|row| SignedChange::try_from_slice(&row).ok())
                        .ok_or(StateFault::UnreadableRow("meta/change"))
                }),
            };
            collect_without_short_circuit((first.max(1)..=last_change_number).take(count).map(read))
        })
    }
}

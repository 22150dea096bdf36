//! Tells the ledger which batches are archived, if this repository is its archive.
//!
//! The first repository that confirms a batch becomes the archive. Another replaces it only after copying its log
//! (`--continue-from`), or on the operator's word. From protocol 13 on, the ledger enforces this. Before that, it
//! depends on the markers in each repository.

use std::collections::BTreeSet;

use injected_bugs::{InjectedBug, is_injected};
use ledger::coverage::ProofCoverage;
use proto::wire;

use super::BackupJob;
use crate::RepositoryFault;
use crate::identity::ArchiveIdentity;
use crate::log::LogEnd;
use crate::source::{BackupNode, NodeReport};

/// What decides whether a repository may act as the archive.
#[derive(Debug, Clone, Default)]
pub(super) struct ArchiveRole {
    identity: Option<ArchiveIdentity>,
    /// Whether the process takes one backup and exits.
    pub(super) is_single_run: bool,
    /// The ids of a previous repository of this cluster, once its log has been copied.
    pub(super) predecessor_ids: Option<BTreeSet<u64>>,
}

impl ArchiveRole {
    fn may_confirm(&self, identity: ArchiveIdentity, ledger: &ProofCoverage, replaces_archive: bool) -> bool {
        // A one-off backup does not become the archive. A job that cron repeats does so in its second run.
        let may_become_archive = !(self.is_single_run && identity.is_new);
        let (is_archive, is_successor) = match ledger.archive_id {
            Some(id) => (id == identity.id, self.predecessor_ids.as_ref().is_some_and(|ids| ids.contains(&id))),
            None => (identity.has_confirmed, ledger.last_archived_batch == Some(0) || self.predecessor_ids.is_some()),
        };
        is_archive || replaces_archive || (is_successor && may_become_archive)
    }
}

impl<N: BackupNode> BackupJob<N> {
    pub(super) async fn load_archive_identity(&self) -> Result<(), RepositoryFault> {
        if self.archive_role.lock().identity.is_none() {
            let identity = self.repository.ensure_archive_identity(&*self.environment.entropy).await?;
            self.archive_role.lock().identity = Some(identity);
        }
        Ok(())
    }

    /// Whether this repository is the archive of a ledger, or that ledger needs none.
    pub(super) fn is_archive_of(&self, ledger: &ProofCoverage) -> bool {
        let is_archive =
            |identity: ArchiveIdentity| ledger.archive_id.map_or(identity.has_confirmed, |id| id == identity.id);
        ledger.last_archived_batch.is_none() || self.archive_role.lock().identity.is_none_or(is_archive)
    }

    /// Confirms the contiguous range of verified batches that ends at `end`.
    pub(super) async fn confirm_archived_batches(
        &self,
        node: &N,
        report: &NodeReport,
        end: &LogEnd,
    ) -> Result<(), RepositoryFault> {
        let role = self.archive_role.lock().clone();
        let Some(identity) = role.identity else { return Ok(()) };
        let ledger = node.proof_coverage().await?;
        let may_confirm = role.may_confirm(identity, &ledger, self.plan.replaces_archive)
            || is_injected(InjectedBug::SecondRepositoryConfirms);
        let is_ignored = ledger.last_archived_batch.is_some() && !may_confirm;
        self.metrics.send_modify(|metrics| metrics.is_ignored_as_archive = is_ignored);
        if is_ignored && role.is_single_run {
            let reason = if identity.is_new { "a first run with --once does not make it" } else { "it is not" };
            tracing::warn!(
                "this repository lets the nodes prune nothing, because {reason} the archive. See docs/runbooks/archive.md"
            );
        }
        let last_batch = end.head.batch;
        let stored_range =
            self.repository_report.borrow().log.iter().copied().find(|it| (it.first..=it.last).contains(&last_batch));
        let Some((archived_batch, stored_range)) = ledger.last_archived_batch.zip(stored_range).filter(|_| may_confirm)
        else {
            return Ok(());
        };
        if !identity.has_confirmed {
            tracing::warn!("this repository is becoming the ledger's archive: the nodes will prune what it has stored");
            self.repository.record_confirmation(identity.id).await?;
            self.archive_role.lock().identity = Some(ArchiveIdentity { has_confirmed: true, ..identity });
        }
        let replaced_archive_id = ledger.archive_id.filter(|id| *id != identity.id);
        if archived_batch >= last_batch && ledger.archive_id == Some(identity.id) {
            return Ok(());
        }
        let request = wire::ConfirmArchiveRequest {
            incarnation: report.identity.incarnation.clone().into(),
            first_batch: if is_injected(InjectedBug::ArchiveGapConfirmed) { 1 } else { stored_range.first },
            last_batch,
            last_attestation: end.last_attestation_number,
            archive_id: Some(identity.id),
            replaced_archive_id,
        };
        Ok(node.confirm_archive(request).await?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_archive_and_its_declared_successor_may_confirm() {
        let (own, other) = (1, 2);
        let new = ArchiveIdentity { id: own, has_confirmed: false, is_new: true };
        let (reused, established) =
            (ArchiveIdentity { is_new: false, ..new }, ArchiveIdentity { has_confirmed: true, ..new });
        // Columns: the repository, whether it is a single run, its predecessor, the ledger's archive and archived
        // batch.
        for (identity, is_single_run, predecessor, (archive_id, batch), expected) in [
            (new, false, None, (None, 0), true),
            (new, true, None, (None, 0), false),
            (reused, true, None, (None, 0), true),
            (new, false, None, (None, 5), false),
            (established, true, None, (None, 5), true),
            (new, false, Some(other), (None, 5), true),
            (reused, true, None, (Some(own), 5), true),
            (established, false, None, (Some(other), 5), false),
            (new, false, Some(3), (Some(other), 5), false),
            (new, false, Some(other), (Some(other), 5), true),
            (new, true, Some(other), (Some(other), 5), false),
        ] {
            let role =
                ArchiveRole { identity: None, is_single_run, predecessor_ids: predecessor.map(|id| [id].into()) };
            let ledger = ProofCoverage { archive_id, last_archived_batch: Some(batch), ..ProofCoverage::default() };
            assert_eq!(role.may_confirm(identity, &ledger, false), expected, "{identity:?} {role:?} {ledger:?}");
            assert!(role.may_confirm(identity, &ledger, true));
        }
    }
}

//! Checks which cluster a repository belongs to. The ledger's name is not sufficient, because a restored ledger has the
//! same name and early history as the original cluster.

use ledger::Head;
use ledger::identifier::canonical_bytes;

use crate::guards::Safeguard;
use crate::log::{contiguous_objects_after, records_after};
use crate::source::{BackupNode, ClusterIdentity, NodeReport};
use crate::{Repository, RepositoryFault};

/// The directory that records each change of the cluster's identity. Records are never overwritten, because the storage
/// may forbid that.
pub(crate) const IDENTITIES_DIRECTORY: &str = "cluster";

/// The cluster identity and newest head recorded in a backup repository. A node must match both before its data is
/// backed up.
#[derive(Debug, Default)]
pub(crate) struct RecordedIdentityAndHead {
    /// The recorded cluster identity. `None` if the repository is empty, or was written only by earlier releases.
    identity: Option<ClusterIdentity>,
    newest_head: Option<Head>,
}

impl RecordedIdentityAndHead {
    /// Creates a value from the cluster identity in a node's `report`, with `head` as the newest backed-up head.
    pub(crate) fn from_report(report: &NodeReport, head: Head) -> Self {
        Self { identity: Some(report.identity.clone()), newest_head: Some(head) }
    }

    pub(crate) fn with_head(self, head: Head) -> Self {
        Self { newest_head: self.newest_head.filter(|newest| newest.batch > head.batch).or(Some(head)), ..self }
    }

    /// Checks that the node belongs to the repository's cluster and extends the backed-up history. Fails with
    /// [`RepositoryFault::Forked`] otherwise. If the repository has no incarnation id recorded, any id is accepted,
    /// because an upgrade may have assigned one.
    pub(crate) async fn verify_node(&self, node: &impl BackupNode, report: &NodeReport) -> Result<(), RepositoryFault> {
        let (address, reported) = (node.address(), &report.identity);
        let recorded_identity = self.identity.clone().unwrap_or_default();
        if Safeguard::IncarnationCheck.is_enabled()
            && !recorded_identity.incarnation.is_empty()
            && recorded_identity.incarnation != reported.incarnation
        {
            let reported =
                if reported.incarnation.is_empty() { "none".to_owned() } else { hex::encode(&reported.incarnation) };
            return Err(RepositoryFault::Forked(format!(
                "{address} belongs to another cluster: its incarnation is {reported}, but the repository's is {}",
                hex::encode(recorded_identity.incarnation)
            )));
        }
        let Some(newest) =
            self.newest_head.filter(|newest| *newest != report.head && Safeguard::HistoryForkCheck.is_enabled())
        else {
            return Ok(());
        };
        match records_after(node, report, &newest).await {
            Err(RepositoryFault::LogGap(_)) => {}
            compared => return compared.map(drop),
        }
        if !recorded_identity.incarnation.is_empty()
            || !recorded_identity.member_ids_and_keys.is_disjoint(&reported.member_ids_and_keys)
            || !Safeguard::MembershipOverlapCheck.is_enabled()
        {
            return Ok(());
        }
        if recorded_identity.member_ids_and_keys.is_empty() && reported.incarnation.is_empty() {
            tracing::warn!(
                address,
                batch = newest.batch,
                "cannot confirm that the repository belongs to this ledger, because the ledger has pruned the \
                 repository's last batch. If the ledger was restored or recreated, stop this process and use a new \
                 repository, or retention will delete the previous ledger's backups"
            );
            return Ok(());
        }
        Err(RepositoryFault::Forked(format!(
            "the ledger at {address} has pruned batch {}, at which this repository ends. The repository cannot be \
             continued, because it has no record of this ledger's incarnation or members",
            newest.batch
        )))
    }
}

fn identity_path((number, batch): (u64, u64)) -> String {
    format!("{IDENTITIES_DIRECTORY}/{number:020}-{batch}")
}

impl Repository {
    pub(crate) async fn recorded_identity_and_head(&self) -> Result<RecordedIdentityAndHead, RepositoryFault> {
        let (snapshots, mut newest_head) = (self.snapshots().await?, None);
        for snapshot in snapshots.iter().rev() {
            if let Some(manifest) = self.intact_manifest(snapshot).await? {
                let log = self.log_objects_with(snapshot.batch + 1..=u64::MAX).await?;
                let end = self.find_log_end(&contiguous_objects_after(&log, snapshot.batch)).await?;
                newest_head = Some(end.map_or(*manifest.head(), |end| end.head));
                break;
            }
        }
        // Ignore the recorded identity if the repository has no backup yet.
        let identity = if snapshots.is_empty() { None } else { self.recorded_identity().await? };
        Ok(RecordedIdentityAndHead { identity, newest_head })
    }

    pub(crate) async fn recorded_identity(&self) -> Result<Option<ClusterIdentity>, RepositoryFault> {
        for recorded in self.list_numbered_objects(IDENTITIES_DIRECTORY).await?.into_iter().rev() {
            if let Some(identity) = RepositoryFault::skip_if_corrupt(self.get(&identity_path(recorded)).await)? {
                let corrupt = |_malformed| RepositoryFault::ObjectCorrupt(identity_path(recorded));
                return borsh::from_slice(&identity).map(Some).map_err(corrupt);
            }
        }
        Ok(None)
    }

    /// Stores a verified node's cluster identity if it has changed. Call this before storing any other data from that
    /// node.
    pub(crate) async fn record_identity(
        &self,
        lineage: &mut RecordedIdentityAndHead,
        report: &NodeReport,
    ) -> Result<(), RepositoryFault> {
        if lineage.identity.as_ref() != Some(&report.identity) {
            let number = self
                .list_numbered_objects(IDENTITIES_DIRECTORY)
                .await?
                .last()
                .map_or(1, |(last, _)| last.saturating_add(1));
            self.put(&identity_path((number, report.head.batch)), canonical_bytes(&report.identity)).await?;
            lineage.identity = Some(report.identity.clone());
        }
        Ok(())
    }
}

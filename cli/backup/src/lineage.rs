//! Checks which cluster a repository belongs to. The ledger's name is not sufficient, because a restored ledger has the
//! same name and early history as the original cluster.

use ledger::Head;
use ledger::identifier::canonical_bytes;

use crate::guards::Guard;
use crate::log::records_after;
use crate::source::{BackupNode, ClusterIdentity, NodeReport};
use crate::{Repository, RepositoryFault, restorable};

/// The directory that records each change of the cluster's identity. Records are never overwritten, because the storage
/// may forbid that.
pub(crate) const IDENTITIES_DIRECTORY: &str = "cluster";

/// The cluster identity and newest head in a repository, which a source node must match.
#[derive(Debug, Default)]
pub(crate) struct Lineage {
    /// The recorded cluster identity. `None` if the repository is empty, or was written only by earlier releases.
    identity: Option<ClusterIdentity>,
    newest: Option<Head>,
}

impl Lineage {
    /// Creates a lineage from a node's report and a head that the node supplied.
    pub(crate) fn of(report: &NodeReport, head: Head) -> Self {
        Self { identity: Some(report.identity.clone()), newest: Some(head) }
    }

    pub(crate) fn extended(self, head: Head) -> Self {
        Self { newest: self.newest.filter(|newest| newest.batch > head.batch).or(Some(head)), ..self }
    }

    /// Checks that the node's ledger continues this lineage, and otherwise fails with [`RepositoryFault::Forked`]. A
    /// ledger without an incarnation may gain one in an upgrade.
    pub(crate) async fn admit(&self, node: &impl BackupNode, report: &NodeReport) -> Result<(), RepositoryFault> {
        let (address, found) = (node.address(), &report.identity);
        let known = self.identity.clone().unwrap_or_default();
        if Guard::IncarnationCheck.is_enabled()
            && !known.incarnation.is_empty()
            && known.incarnation != found.incarnation
        {
            let found = if found.incarnation.is_empty() { "none".to_owned() } else { hex::encode(&found.incarnation) };
            return Err(RepositoryFault::Forked(format!(
                "{address} belongs to another cluster: its incarnation is {found}, but the repository's is {}",
                hex::encode(known.incarnation)
            )));
        }
        let Some(newest) = self.newest.filter(|newest| *newest != report.head && Guard::AncestryCheck.is_enabled())
        else {
            return Ok(());
        };
        match records_after(node, report, &newest).await {
            Err(RepositoryFault::LogGap(_)) => {}
            compared => return compared.map(drop),
        }
        if !known.incarnation.is_empty()
            || !known.members.is_disjoint(&found.members)
            || !Guard::MembershipCheck.is_enabled()
        {
            return Ok(());
        }
        if known.members.is_empty() && found.incarnation.is_empty() {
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

fn name((number, batch): (u64, u64)) -> String {
    format!("{IDENTITIES_DIRECTORY}/{number:020}-{batch}")
}

impl Repository {
    pub(crate) async fn lineage(&self) -> Result<Lineage, RepositoryFault> {
        let newest = restorable(self).await?.pop().map(|(_, newest)| newest);
        // Ignore the recorded identity if the repository has no backup yet.
        let is_bound = newest.is_some() || !self.snapshots().await?.is_empty();
        Ok(Lineage { identity: if is_bound { self.recorded_identity().await? } else { None }, newest })
    }

    pub(crate) async fn recorded_identity(&self) -> Result<Option<ClusterIdentity>, RepositoryFault> {
        for recorded in self.numbered(IDENTITIES_DIRECTORY).await?.into_iter().rev() {
            if let Some(identity) = RepositoryFault::unless_damaged(self.get(&name(recorded)).await)? {
                let damaged = |_malformed| RepositoryFault::ObjectCorrupt(name(recorded));
                return borsh::from_slice(&identity).map(Some).map_err(damaged);
            }
        }
        Ok(None)
    }

    /// Stores a verified node's cluster identity if it has changed. Call this before storing any other data from that
    /// node.
    pub(crate) async fn record(&self, lineage: &mut Lineage, report: &NodeReport) -> Result<(), RepositoryFault> {
        if lineage.identity.as_ref() != Some(&report.identity) {
            let number =
                self.numbered(IDENTITIES_DIRECTORY).await?.last().map_or(1, |(last, _)| last.saturating_add(1));
            self.put(&name((number, report.head.batch)), canonical_bytes(&report.identity)).await?;
            lineage.identity = Some(report.identity.clone());
        }
        Ok(())
    }
}

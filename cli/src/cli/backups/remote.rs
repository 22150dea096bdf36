//! The connection over which backups read one node.

use std::sync::Arc;
use std::time::Duration;

use ::backup::{BackupNode, ClusterIdentity, NodeReport, Parts, Records};
use client::{Access, Client, ConfigurationFault, Consistency, LedgerApi, Numbered};
use futures::StreamExt;
use proto::{Problem, ProblemKind, wire};
use tls::timeout_excluding_lookup;

use crate::cli::endpoints::{AdminConnection, ask_one};

/// How long a node may take to report, which includes an election.
const REPORT_TIMEOUT: Duration = Duration::from_secs(10);

/// The node that answers at an address.
pub(super) struct RemoteNode {
    address: String,
    access: Access,
    api: Arc<dyn LedgerApi>,
}

impl RemoteNode {
    pub(super) fn at(access: &Access, address: &str) -> Result<Self, ConfigurationFault> {
        let api = client::node_at(address, access.tls.as_ref())?;
        Ok(Self { address: address.to_owned(), access: access.only(address), api })
    }

    /// A new client on the same connection. It remembers no ledger: the repository decides which one is right.
    fn client(&self) -> Client {
        Client::builder().node(Arc::clone(&self.api)).contact(Duration::ZERO).connect().expect("it has one node")
    }
}

impl BackupNode for RemoteNode {
    fn address(&self) -> &str {
        &self.address
    }

    async fn report(&self) -> Result<NodeReport, Problem> {
        let report = async {
            // fails at once if nothing listens, while a client would try again
            self.api.get_cluster(wire::GetClusterRequest {}).await?;
            // a node that is behind may not know its incarnation yet
            let head = self.client().position(Consistency::Linearizable).await?;
            let cluster = self.api.get_cluster(wire::GetClusterRequest {}).await?;
            let members = cluster.members.iter().filter(|member| !member.key.is_empty());
            let members = members.map(|member| (member.node, member.key.to_vec())).collect();
            let identity = ClusterIdentity { incarnation: cluster.incarnation.to_vec(), members };
            Ok(NodeReport { head, identity, time_ms: cluster.log_time_ms })
        };
        let timed_out = |_elapsed| {
            Problem::new(ProblemKind::Timeout, format!("{} did not respond, or cannot reach a majority", self.address))
        };
        timeout_excluding_lookup(&self.address, REPORT_TIMEOUT, report).await.map_err(timed_out)?
    }

    async fn records(&self, from_batch: u64) -> Result<Records, Problem> {
        self.client().evidence(from_batch).await
    }

    async fn attestations(&self, from: u64) -> Result<Vec<Numbered>, Problem> {
        self.client().attestations(from).await
    }

    async fn attestation_near(&self, batch: u64) -> Result<u64, Problem> {
        let client = self.client();
        let newest = client.proof_status(Consistency::Linearizable).await?.attestations;
        let about_it = client.attestations_of(batch).await.unwrap_or_default();
        Ok(about_it.iter().map(|found| found.number).min().unwrap_or(newest))
    }

    async fn snapshot(&self, request: wire::BackupRequest) -> Result<Parts, Problem> {
        let request = &request;
        let parts = ask_one(&self.access, &self.address, |mut admin: AdminConnection| async move {
            admin.backup(request.clone()).await
        });
        Ok(parts.await?.boxed())
    }
}

//! Queries each endpoint for its status, once and without retries.

use std::time::Duration;

use futures::future::join_all;
use ledger::SignedHead;
use proto::addressee::Addressee;
use proto::convert::{self, Consistency};
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;
use tokio::time::{Instant, timeout};

use super::{Client, invalid_response};
use crate::connection::api::LedgerApi;
use crate::connection::endpoint_table::{EndpointTable, find_ledger_mismatch};

/// The time after which a probed node counts as unresponsive.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

/// The status that one node reports.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeProbe {
    /// The node id.
    pub node: u64,
    /// The id of the leader, according to this node.
    pub leader: Option<u64>,
    /// The last batch that the node has applied.
    pub batch: u64,
    /// The version of the node's binary.
    pub software_version: String,
    /// The round-trip time of the probe's first request.
    pub round_trip: Duration,
}

impl Client {
    /// Returns the ledger and incarnation that this client uses, or `None` before the first response. Store the value
    /// with any data that you read, because another incarnation may have a different history.
    #[must_use]
    pub fn ledger_in_use(&self) -> Option<Addressee> {
        self.inner.endpoint_table.ledger_in_use()
    }

    /// Returns the status of each endpoint, in endpoint order. Takes at most one second.
    #[compiled_once]
    pub async fn probe_nodes(&self) -> Vec<Result<NodeProbe, Problem>> {
        let timed_out = || Err(Problem::new(ProblemKind::Timeout, "the node did not respond within a second"));
        let endpoint_table = &*self.inner.endpoint_table;
        let nodes = &endpoint_table.nodes()[self.inner.endpoint_indices.clone()];
        let probes = nodes.iter().map(|node| timeout(PROBE_TIMEOUT, probe(endpoint_table, &**node)));
        join_all(probes).await.into_iter().map(|probe| probe.unwrap_or_else(|_elapsed| timed_out())).collect()
    }

    /// Requests a status overview from every node, and returns the responses that arrive within a second.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn node_overviews(&self) -> Vec<wire::NodeOverview> {
        let table = &*self.inner.endpoint_table;
        let calls = table.nodes()[self.inner.endpoint_indices.clone()]
            .iter()
            .map(|node| timeout(PROBE_TIMEOUT, node.get_overview(wire::GetClusterRequest {})));
        let responses = join_all(calls).await.into_iter().flatten().flatten();
        responses
            .filter(|overview| overview.cluster.as_ref().is_some_and(|it| table.check_ledger(it).is_ok()))
            .collect()
    }

    /// Checks which endpoints serve this client's ledger, for applications that call nodes directly. Returns one result
    /// per endpoint, in order: the ledger, or the reason why the endpoint is unusable. Waits up to ten seconds for the
    /// first response, excluding the first lookup of a host name, then one second for the other nodes.
    ///
    /// # Errors
    /// If the client would have to choose between ledgers, or no endpoint serves its ledger and at least one serves
    /// another ledger.
    #[compiled_once]
    pub async fn survey(&self) -> Result<Vec<Result<Addressee, Problem>>, Problem> {
        let mut endpoint_results = self.inner.endpoint_table.verify_all_endpoints().await?;
        let client_endpoints = endpoint_results.drain(self.inner.endpoint_indices.clone());
        let found: Vec<_> = client_endpoints.map(|admission| admission.map(|(ledger, _)| ledger)).collect();
        let unreachable_errors =
            found.iter().filter_map(|it| it.as_ref().err()).filter(|it| it.kind == ProblemKind::Unreachable);
        match find_ledger_mismatch(unreachable_errors.clone()) {
            Some(mismatch) if unreachable_errors.count() == found.len() => Err(mismatch),
            Some(_) | None => Ok(found),
        }
    }
}

async fn probe(endpoint_table: &EndpointTable, node: &dyn LedgerApi) -> Result<NodeProbe, Problem> {
    let sent_at = Instant::now();
    let info = node.get_cluster(wire::GetClusterRequest {}).await?;
    let round_trip = sent_at.elapsed();
    endpoint_table.check_ledger(&info)?;
    let head = node.get_head(wire::GetHeadRequest { consistency: Some(Consistency::Local.into()) }).await?;
    let head: SignedHead =
        convert::decode_canonical("signed_head", &head.signed_head).map_err(|fault| invalid_response(&fault))?;
    Ok(NodeProbe {
        node: info.node,
        leader: Some(info.leader).filter(|leader| *leader != 0),
        batch: head.head.batch,
        software_version: info.software_version,
        round_trip,
    })
}

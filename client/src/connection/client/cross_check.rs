//! Cross-checks one node's batch records against other nodes, which serve identical bytes if they are honest.
//!
//! Ledger heads do not commit to signatures or to the content of a configuration change. A faulty node can therefore
//! serve a batch with a corrupt or substituted signature that still matches the correct head.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use checker::Counterexample;
use checker::signatures::precheck_batches;
use futures::StreamExt;
use futures::future::join_all;
use futures::stream::BoxStream;
use ledger::SignedHead;
use ledger::batch::BatchRecord;
use proto::convert::{self, Consistency};
use proto::{Problem, wire};
use seams::compiled_once;
use tokio::time::{Instant, timeout_at};

use super::Client;
use super::proofs::decode_records;
use crate::connection::api::LedgerApi;

/// How long a second node may take to respond when a batch record is cross-checked against it.
const CROSS_CHECK_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a node is excluded from cross-checking after it fails or serves a different batch record.
const NODE_EXCLUSION_DURATION: Duration = Duration::from_secs(10);
/// The maximum total time to wait for one cross-checking node before switching to another, so that a slow node cannot
/// stall the reader.
const CROSS_CHECK_TOTAL_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long each node may take to send its version of a batch record that is in dispute.
const DISPUTED_BATCH_TIMEOUT: Duration = Duration::from_secs(5);

/// Cross-checks the batch records from one node by streaming the same batches from a second node. Endpoints are
/// identified by their index in the client's list, from 0.
pub struct Witnesses {
    client: Client,
    stream: Option<CrossCheckStream>,
    /// The index of the endpoint most recently chosen for cross-checking.
    last_chosen_endpoint_index: usize,
    excluded_until_by_endpoint: BTreeMap<usize, Instant>,
}

struct CrossCheckStream {
    endpoint_index: usize,
    next_batch: u64,
    records: BoxStream<'static, Result<BatchRecord, Problem>>,
    total_wait: Duration,
}

/// The result of comparing a batch record with a second node's record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum SecondOpinion {
    /// The second node serves the same record.
    Same,
    /// The second node serves a different record.
    Differs,
    /// No other node responded in time.
    Missing,
}

/// One version of a batch record, and the endpoints that serve it.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ServedBatch {
    /// The batch record, which has not been verified.
    pub record: BatchRecord,
    /// The endpoints that serve this version, as indices into the client's list, from 0.
    pub endpoints: Vec<usize>,
}

impl ServedBatch {
    /// Returns an error message if the batch record is malformed or has an invalid signature. These checks need no
    /// earlier history.
    #[must_use]
    pub fn fault(&self) -> Option<String> {
        match precheck_batches([&self.record]).pop()? {
            Ok(screened) => screened.verified_signature_count().err().map(ToString::to_string),
            Err(fault) => Some(format!("the record contradicts itself: {fault}")),
        }
    }

    /// Whether a failed check of this batch record must be confirmed with a second node, because the serving node may
    /// have tampered with the record. Heads cover neither signatures nor keys, so a node can corrupt, drop or replace
    /// them without changing the head.
    #[doc(hidden)]
    #[must_use]
    pub fn needs_cross_check(&self, refutation: Option<&Counterexample>) -> bool {
        let Some(Ok(screened)) = precheck_batches([&self.record]).pop() else { return true };
        screened.verified_signature_count().is_err()
            || screened.uses_policies()
            || refutation.is_some_and(Counterexample::is_unauthorized)
    }
}

impl std::fmt::Debug for Witnesses {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Witnesses").field("turn", &self.last_chosen_endpoint_index).finish_non_exhaustive()
    }
}

impl Witnesses {
    /// Creates a cross-checker for the client's nodes, without contacting them.
    #[must_use]
    pub fn new(client: &Client) -> Self {
        Self {
            client: client.clone(),
            stream: None,
            last_chosen_endpoint_index: 0,
            excluded_until_by_endpoint: BTreeMap::new(),
        }
    }

    /// Excludes an endpoint from cross-checking for ten seconds.
    pub fn pause(&mut self, endpoint: usize) {
        self.excluded_until_by_endpoint.insert(endpoint, Instant::now() + NODE_EXCLUSION_DURATION);
    }

    /// Compares `record`, which endpoint `source` served, with another node's record of the same batch. Consecutive
    /// batches reuse one stream, so they are cheap to compare.
    #[compiled_once]
    pub async fn compare(&mut self, source: usize, record: &BatchRecord) -> SecondOpinion {
        let batch = record.head.batch;
        for _ in 0..self.client.endpoint_count() {
            let started = Instant::now();
            let open = self.stream.take().filter(|open| {
                open.endpoint_index != source
                    && open.next_batch == batch
                    && open.total_wait < CROSS_CHECK_TOTAL_WAIT_MAX
            });
            let Some(endpoint) =
                open.as_ref().map(|open| open.endpoint_index).or_else(|| self.next_cross_check_endpoint(source))
            else {
                break;
            };
            let (client, end) = (&self.client, started + CROSS_CHECK_TIMEOUT);
            let read = async {
                let (mut records, total_wait) = match open {
                    Some(open) => (open.records, open.total_wait),
                    None => (client.open_batch_record_stream(endpoint, batch, end).await?, Duration::ZERO),
                };
                Some((records.next().await?.ok()?, records, total_wait))
            };
            match timeout_at(end, read).await.ok().flatten() {
                Some((witness_record, records, total_wait)) if witness_record == *record => {
                    let (next_batch, total_wait) = (batch.saturating_add(1), total_wait + started.elapsed());
                    self.stream = Some(CrossCheckStream { endpoint_index: endpoint, next_batch, records, total_wait });
                    return SecondOpinion::Same;
                }
                Some(_) => {
                    self.pause(endpoint);
                    return SecondOpinion::Differs;
                }
                None => self.pause(endpoint),
            }
        }
        SecondOpinion::Missing
    }

    fn next_cross_check_endpoint(&mut self, source: usize) -> Option<usize> {
        let (count, now) = (self.client.inner.endpoint_indices.len(), Instant::now());
        let is_paused =
            |endpoint: &usize| self.excluded_until_by_endpoint.get(endpoint).is_some_and(|until| *until > now);
        let mut endpoints = (1..=count).map(|step| (self.last_chosen_endpoint_index + step) % count);
        self.last_chosen_endpoint_index =
            endpoints.find(|it| !self.client.is_same_node(*it, source) && !is_paused(it))?;
        Some(self.last_chosen_endpoint_index)
    }
}

impl Client {
    /// Fetches every other node's version of a batch record that endpoint `source` served. Returns the distinct
    /// versions, with the most widely served first; the source's version wins ties. Nodes that do not respond are
    /// omitted.
    #[compiled_once]
    pub async fn versions_of_batch(&self, source: usize, record: &BatchRecord) -> Vec<ServedBatch> {
        let end = Instant::now() + DISPUTED_BATCH_TIMEOUT;
        let query = |endpoint: usize| async move {
            let read =
                async { self.open_batch_record_stream(endpoint, record.head.batch, end).await?.next().await?.ok() };
            Some((endpoint, timeout_at(end, read).await.ok()??))
        };
        let mut versions = vec![ServedBatch { record: record.clone(), endpoints: vec![source] }];
        for (endpoint, record) in join_all(self.endpoints_of_other_nodes(source).map(query)).await.into_iter().flatten()
        {
            match versions.iter_mut().find(|version| version.record == record) {
                Some(version) => version.endpoints.push(endpoint),
                None => versions.push(ServedBatch { record, endpoints: vec![endpoint] }),
            }
        }
        // Do not let fallback endpoints outvote the primary endpoints, because a single node may have supplied all the
        // fallback addresses.
        let is_primary = |endpoint: &usize| *endpoint < self.inner.primary_endpoint_count;
        if versions.iter().any(|version| version.endpoints.iter().filter(|it| is_primary(it)).count() > 1) {
            versions.iter_mut().for_each(|version| version.endpoints.retain(|it| is_primary(it) || *it == source));
            versions.retain(|version| !version.endpoints.is_empty());
        }
        versions.sort_by_key(|version| std::cmp::Reverse(version.endpoints.len()));
        versions
    }

    /// Whether the cluster reports more than one voting member. False if no node responds.
    #[compiled_once]
    pub async fn has_several_voters(&self) -> bool {
        self.fetch_cluster().await.is_ok_and(|cluster| cluster.members.iter().filter(|member| member.voter).count() > 1)
    }

    /// Returns the latest head of each node other than `source` that responds within `CROSS_CHECK_TIMEOUT`.
    pub(crate) async fn heads_of_other_nodes(&self, source: usize) -> Vec<SignedHead> {
        let end = Instant::now() + CROSS_CHECK_TIMEOUT;
        let query = |endpoint: usize| async move {
            let request = wire::GetHeadRequest { consistency: Some(Consistency::Linearizable.into()) };
            let response =
                timeout_at(end, self.node_at_endpoint(endpoint, end).await?.get_head(request)).await.ok()?.ok()?;
            convert::decode_canonical("signed_head", &response.signed_head).ok()
        };
        join_all(self.endpoints_of_other_nodes(source).map(query)).await.into_iter().flatten().collect()
    }

    /// Returns an endpoint's name for messages: its address, or its index if it has no address.
    pub(crate) fn name_of_endpoint(&self, endpoint: usize) -> String {
        self.inner.endpoint_table.endpoint_name(self.endpoint_table_index(endpoint))
    }

    /// Whether two endpoints are the same node. An address that is listed twice counts as one node.
    fn is_same_node(&self, one: usize, other: usize) -> bool {
        let address = |endpoint| self.inner.endpoint_table.nodes()[self.endpoint_table_index(endpoint)].address();
        one == other || (address(one).is_some() && address(one) == address(other))
    }

    fn endpoints_of_other_nodes(&self, source: usize) -> impl Iterator<Item = usize> {
        let is_new = move |it: &usize| !(0..*it).chain([source]).any(|other| self.is_same_node(*it, other));
        (0..self.inner.endpoint_indices.len()).filter(is_new)
    }

    async fn node_at_endpoint(&self, endpoint: usize, end: Instant) -> Option<Arc<dyn LedgerApi>> {
        self.verified_node(endpoint, end).await.ok()
    }

    /// Makes one attempt to open a stream of batch records from an endpoint.
    async fn open_batch_record_stream(
        &self,
        endpoint: usize,
        from_batch: u64,
        end: Instant,
    ) -> Option<BoxStream<'static, Result<BatchRecord, Problem>>> {
        let open_result =
            self.node_at_endpoint(endpoint, end).await?.watch_evidence(wire::WatchEvidenceRequest { from_batch }).await;
        Some(decode_records(open_result.ok()?, from_batch))
    }
}

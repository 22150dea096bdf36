//! Distinguishes a Byzantine node from an incorrect ledger by comparing the evidence that the nodes serve. Nodes are
//! indexed from 0, as listed in the configuration.

use std::sync::Arc;

use checker::Verdict;
use client::{Client, SecondOpinion, ServedBatch, Witnesses};
use futures::stream::{self, BoxStream, StreamExt};
use ledger::batch::BatchRecord;
use proto::{Problem, ProblemKind};

use super::NodeClient;
use super::files::ProverDirectory;
use super::metrics::ProverState;

type EvidenceStream = BoxStream<'static, Result<BatchRecord, Problem>>;

/// The component that is responsible for rejected evidence.
pub(crate) enum FaultSource {
    /// The node that sent the evidence is faulty. The prover stops following it.
    Node(String),
    /// The ledger is incorrect: several nodes serve the rejected evidence, and fewer serve a version that could be
    /// valid.
    Ledger,
    /// Too few nodes responded to assign blame, so the batch is neither proved nor refuted.
    Unknown(String),
}

/// Resolves disputes about a batch by comparing the versions that different nodes serve.
#[derive(Clone)]
pub(crate) struct DisputeResolver {
    cluster_client: Client,
    node_addresses: Arc<[String]>,
    directory: ProverDirectory,
    shared_state: Arc<ProverState>,
}

impl DisputeResolver {
    pub(crate) fn new(
        cluster_client: &Client,
        nodes: &[NodeClient],
        files: ProverDirectory,
        shared: Arc<ProverState>,
    ) -> Self {
        Self {
            cluster_client: cluster_client.clone(),
            node_addresses: nodes.iter().map(|node| node.address.clone()).collect(),
            directory: files,
            shared_state: shared,
        }
    }

    /// Wraps a node's evidence stream so that each batch is compared with a second node's version, if one responds. The
    /// stream yields an error where most nodes serve a different batch. Without this check, a node could make honest
    /// provers disagree by substituting another valid signature in a transaction.
    pub(crate) fn cross_check_stream(&self, source: usize, evidence: EvidenceStream) -> EvidenceStream {
        let next = move |(disputes, mut witnesses, mut evidence): (Self, Witnesses, EvidenceStream)| async move {
            let mut next = evidence.next().await?;
            if let Ok(record) = &next
                && witnesses.compare(source, record).await == SecondOpinion::Differs
                && let Some(description) = disputes.mark_minority_faulty(source, record).await
            {
                next = Err(Problem::new(ProblemKind::DoubtfulAnswer, description));
            }
            Some((next, (disputes, witnesses, evidence)))
        };
        stream::unfold((self.clone(), Witnesses::new(&self.cluster_client), evidence), next).fuse().boxed()
    }

    /// Marks as faulty the nodes whose version of a batch differs from the majority's. If `source` is among them,
    /// returns a description of its fault.
    async fn mark_minority_faulty(&self, source: usize, record: &BatchRecord) -> Option<String> {
        let versions = self.cluster_client.versions_of_batch(source, record).await;
        let Some(majority) =
            versions.iter().find(|version| version.endpoints.len() > 1 && has_plurality(version, &versions))
        else {
            let batch = record.head.batch;
            tracing::warn!(
                node = self.address(source),
                batch,
                "nodes serve different evidence, and none has a majority"
            );
            return None;
        };
        let mut source_fault = None;
        for version in versions.iter().filter(|version| version.record != majority.record) {
            let reason = version.fault().unwrap_or_else(|| "it differs from the evidence of the majority".to_owned());
            for node in &version.endpoints {
                self.save_rejected_batch(*node, &version.record, &reason);
                let description = self.report_faulty_node(*node, majority, &reason);
                source_fault = source_fault.or((*node == source).then_some(description));
            }
        }
        source_fault
    }

    /// Determines whether node `source` or the ledger is at fault for a batch record that the prover rejected with
    /// `verdict`.
    pub(crate) async fn find_fault_source(
        &self,
        source: usize,
        record: &BatchRecord,
        verdict: &Verdict,
    ) -> FaultSource {
        let reason = &verdict.to_string();
        self.save_rejected_batch(source, record, reason);
        let versions = self.cluster_client.versions_of_batch(source, record).await;
        let Some(source_version) = versions.iter().find(|version| version.record == *record) else {
            return FaultSource::Unknown(reason.to_owned());
        };
        let may_be_right = |other: &&ServedBatch| {
            other.record != *record
                && other.endpoints.iter().any(|node| !self.is_faulty(*node))
                && other.fault().is_none()
        };
        match versions.iter().find(may_be_right) {
            Some(other) if other.endpoints.len() >= source_version.endpoints.len() => {
                return FaultSource::Node(self.report_faulty_node(source, other, reason));
            }
            Some(_) | None
                if source_version.endpoints.len() > 1
                    || self.is_only_node_serving_batch(source, source_version, verdict).await =>
            {
                return FaultSource::Ledger;
            }
            Some(_) | None => {}
        }
        let description = format!(
            "batch {} cannot be checked: node {} serves invalid evidence, and too few other nodes confirm or \
             correct it. Configure the prover with the addresses of all nodes, and check that they are running. \
             In that node's evidence: {reason}",
            record.head.batch,
            self.address(source)
        );
        tracing::error!(what = description, "ALARM: a node is faulty, or the ledger is incorrect");
        FaultSource::Unknown(description)
    }

    fn address(&self, node: usize) -> &str {
        self.node_addresses.get(node).map_or("", String::as_str)
    }

    fn is_faulty(&self, node: usize) -> bool {
        self.shared_state.is_faulty(self.address(node))
    }

    /// Returns whether `source` is the only node that can supply the batch, so that its version must be taken as the
    /// ledger's. For a refutation about signatures or keys, which heads do not commit to, the cluster must also have
    /// only one voter.
    async fn is_only_node_serving_batch(&self, source: usize, version: &ServedBatch, verdict: &Verdict) -> bool {
        let refutation = if let Verdict::Refuted(counterexample) = verdict { Some(&**counterexample) } else { None };
        (0..self.node_addresses.len()).all(|node| self.address(node) == self.address(source) || self.is_faulty(node))
            && (!version.needs_cross_check(refutation) || !self.cluster_client.has_several_voters().await)
    }

    fn report_faulty_node(&self, faulty_node: usize, other: &ServedBatch, reason: &str) -> String {
        let other_addresses: Vec<&str> = other.endpoints.iter().map(|node| self.address(*node)).collect();
        let (batch, other_addresses) = (other.record.head.batch, other_addresses.join(" and "));
        let description =
            format!("its version of batch {batch} differs from that of node {other_addresses}; its evidence: {reason}");
        if self.shared_state.mark_faulty(self.address(faulty_node), description.clone()) {
            tracing::error!(
                node = self.address(faulty_node),
                what = description,
                "ALARM: a node's evidence differs from another node's"
            );
        }
        description
    }

    /// Saves a rejected record to disk. Records from a node that is already marked as faulty are skipped, because that
    /// node could fill the disk.
    fn save_rejected_batch(&self, node: usize, record: &BatchRecord, reason: &str) {
        let (node, batch) = (self.address(node), record.head.batch);
        if self.shared_state.is_faulty(node) {
            return;
        }
        match self.directory.save_unproved_batch(node, record, reason) {
            Ok(path) => {
                tracing::error!(node, batch, why = reason, evidence = %path.display(), "evidence was rejected and saved")
            }
            Err(fault) => {
                tracing::error!(node, batch, why = reason, %fault, "evidence was rejected and could not be saved")
            }
        }
    }
}

/// Whether more nodes serve this version than any other.
fn has_plurality(version: &ServedBatch, versions: &[ServedBatch]) -> bool {
    versions.iter().filter(|other| other.endpoints.len() >= version.endpoints.len()).count() == 1
}

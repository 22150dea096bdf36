//! Replays the evidence that nodes serve, and switches to another node when one fails or serves false data.
//!
//! A replayed batch cannot be undone, so each batch is first cross-checked with a second node. If that node disagrees,
//! or the batch is invalid, all nodes are queried and the version that most of them serve is used.

use checker::collect::TestimonyFault;
use checker::frontier::Standing;
use checker::signatures::{PrecheckedBatch, precheck_batches};
use checker::{Counterexample, Finding, Replay};
use futures::StreamExt;
use futures::stream::BoxStream;
use ledger::batch::BatchRecord;
use ledger::bundle::unpacked_bytes;
use proto::problem::Retry;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::saturating;
use tokio::time::{sleep, timeout};

use super::{AuditFault, BatchRollbackMode, NodeLie, Replayed, replay_prechecked_batch};
use crate::connection::client::{Client, SecondOpinion, ServedBatch, Witnesses};

/// The size limit for a group of consecutive batches whose signatures are verified together.
const BATCH_GROUP_BYTES_MAX: usize = 1024 * 1024;
const BATCHES_PER_GROUP_MAX: usize = 512;

/// Fetches batch records for an audit, cross-checks them between nodes, and replays them.
pub(super) struct EvidenceReader<'a> {
    client: &'a Client,
    cross_check_nodes: Witnesses,
    /// The known number of nodes in the cluster.
    cluster_node_count: usize,
    /// The number of signatures verified so far.
    pub(super) verified_signature_count: u64,
    /// The number of transactions whose signed `seen_head` field matches the replayed log, which proves that they were
    /// sequenced after that head.
    pub(super) confirmed_seen_head_count: u64,
    /// The first instance of false data from each faulty node.
    pub(super) false_responses: Vec<NodeLie>,
}

impl Client {
    /// Replays the batches up to `last_batch` as an audit does, but without checking heads or attestations. Calls
    /// `on_batch` with each accepted record. Returns the nodes that served false data.
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::audit`].
    pub async fn replay_up_to(
        &self,
        last_batch: u64,
        replay: &mut Replay,
        mut on_batch: impl FnMut(&BatchRecord),
    ) -> Result<Vec<NodeLie>, AuditFault> {
        let mut reader = EvidenceReader::new(self, 1);
        reader.replay_up_to(last_batch, replay, &mut |record, _| on_batch(record)).await?;
        Ok(reader.false_responses)
    }

    /// Fetches a batch from all nodes without replaying it. Returns the version that most nodes serve, and the list of
    /// nodes that served a false version.
    ///
    /// # Errors
    /// If no node provides the batch, or it has an invalid signature that a single faulty node may have introduced.
    #[compiled_once]
    pub async fn compared_batch(&self, batch: u64) -> Result<(BatchRecord, Vec<NodeLie>), Problem> {
        self.compare_batch_versions(batch, None).await
    }

    /// Fetches the replay's next batch from all nodes and returns the majority's version, like
    /// [`Self::compared_batch`]. Also checks that the keys that signed each transaction satisfy the signing policies.
    ///
    /// # Errors
    /// If the batch has an unauthorised transaction that a single faulty node may have introduced, or any error of
    /// [`Self::compared_batch`].
    #[doc(hidden)]
    #[compiled_once]
    pub async fn cross_check_next_batch(&self, replay: &Replay) -> Result<(BatchRecord, Vec<NodeLie>), Problem> {
        self.compare_batch_versions(replay.frontier().batch + 1, Some(replay)).await
    }

    async fn compare_batch_versions(
        &self,
        batch: u64,
        replay: Option<&Replay>,
    ) -> Result<(BatchRecord, Vec<NodeLie>), Problem> {
        let (source, mut evidence) = self.stream_evidence_with_endpoint_index(batch).await?;
        let mut reader = EvidenceReader::new(self, 1);
        let record = reader.next_record(&mut evidence).await?;
        let versions = self.versions_of_batch(source, &record).await;
        let find_policy_violation = |version: &ServedBatch| {
            let replay = replay?;
            let finding = Box::new(precheck_batches([&version.record]).pop()?.ok()?.check_policies(replay).err()?);
            Some((version.record.clone(), AuditFault::Refuted { batch, finding }))
        };
        let refuted_versions: Vec<_> = versions.iter().filter_map(find_policy_violation).collect();
        let majority_version = most_served_versions(&versions)
            .min_by_key(|version| describe_batch_fault(version, &refuted_versions).is_some());
        let Some(majority_version) = majority_version else { return Ok((record, Vec::new())) };
        if let Some(explanation) = describe_batch_fault(majority_version, &refuted_versions) {
            reader.require_second_node_confirmation(majority_version, &explanation).await?;
        }
        reader.record_faulty_nodes(majority_version, &versions, &refuted_versions);
        Ok((majority_version.record.clone(), reader.false_responses))
    }
}

impl<'a> EvidenceReader<'a> {
    pub(super) fn new(client: &'a Client, node_count: usize) -> Self {
        Self {
            client,
            cross_check_nodes: Witnesses::new(client),
            cluster_node_count: node_count,
            verified_signature_count: 0,
            confirmed_seen_head_count: 0,
            false_responses: Vec::new(),
        }
    }

    /// Replays every batch up to `last_batch`, and passes each replayed batch to `on_accepted`.
    pub(super) async fn replay_up_to(
        &mut self,
        last_batch: u64,
        replay: &mut Replay,
        on_accepted: &mut impl FnMut(&BatchRecord, Replayed),
    ) -> Result<(), AuditFault> {
        let (client, mut failures) = (self.client, 0_u32);
        while replay.frontier().batch < last_batch {
            let resumed_after = replay.frontier().batch;
            let open_result =
                client.try_each_node(|| client.stream_evidence_with_endpoint_index(resumed_after + 1), |_| true).await;
            let (source, mut evidence) = open_result?;
            let problem = loop {
                let (group, end) = self.read_batch_group(&mut evidence, last_batch - replay.frontier().batch).await;
                let source_is_correct = self.replay_batch_group(source, &group, replay, on_accepted).await?;
                if replay.frontier().batch >= last_batch {
                    return Ok(());
                }
                match end {
                    _ if !source_is_correct => {
                        break Problem::new(ProblemKind::DoubtfulAnswer, "the node serves invalid evidence");
                    }
                    Some(problem) => break problem,
                    None => {}
                }
            };
            failures = if replay.frontier().batch > resumed_after { 1 } else { failures + 1 };
            if (problem.retry() == Retry::Never && client.endpoint_count() == 1) || failures > client.endpoint_count() {
                return Err(problem.into());
            }
            self.cross_check_nodes.pause(source);
            client.fail_over_from(source);
            sleep(client.backoff(failures, &Problem { retry_after: None, ..problem })).await;
        }
        Ok(())
    }

    async fn next_record(
        &mut self,
        evidence: &mut BoxStream<'static, Result<BatchRecord, Problem>>,
    ) -> Result<BatchRecord, Problem> {
        match timeout(self.client.node_response_timeout(), evidence.next()).await {
            Ok(Some(record)) => record,
            Ok(None) => Err(Problem::new(ProblemKind::OutcomeUnknown, "the node closed the evidence stream")),
            Err(_elapsed) => Err(Problem::new(ProblemKind::Timeout, "the node stopped sending evidence")),
        }
    }

    /// Reads up to `count` batches from the evidence stream. If the stream fails, returns the batches read so far
    /// together with the error.
    async fn read_batch_group(
        &mut self,
        evidence: &mut BoxStream<'static, Result<BatchRecord, Problem>>,
        count: u64,
    ) -> (Vec<BatchRecord>, Option<Problem>) {
        let count = saturating::to_usize(count).min(BATCHES_PER_GROUP_MAX);
        let (mut group, mut bytes) = (Vec::new(), 0_usize);
        while group.len() < count && bytes < BATCH_GROUP_BYTES_MAX {
            match self.next_record(evidence).await {
                Ok(record) => {
                    bytes = bytes
                        .saturating_add(unpacked_bytes(&record.bundle))
                        .saturating_add(record.chosen_bytes_about());
                    group.push(record);
                }
                Err(problem) => return (group, Some(problem)),
            }
        }
        (group, None)
    }

    /// Cross-checks and replays a group of batches. Stops and returns false after the first batch that had to be taken
    /// from a node other than `source`.
    async fn replay_batch_group(
        &mut self,
        source: usize,
        group: &[BatchRecord],
        replay: &mut Replay,
        on_accepted: &mut impl FnMut(&BatchRecord, Replayed),
    ) -> Result<bool, AuditFault> {
        for (record, screened) in group.iter().zip(precheck_batches(group)) {
            let opinion = self.cross_check_nodes.compare(source, record).await;
            let mut refuted_versions = Vec::new();
            if opinion != SecondOpinion::Differs {
                let is_conclusive = opinion == SecondOpinion::Same || self.client.endpoint_count() == 1;
                match self.replay_batch(
                    record,
                    screened,
                    replay,
                    if is_conclusive { BatchRollbackMode::Never } else { BatchRollbackMode::OnFault },
                ) {
                    Ok(replayed) => {
                        on_accepted(record, replayed);
                        continue;
                    }
                    Err(fault) => refuted_versions.push((record.clone(), propagate_local_fault(fault)?)),
                }
            }
            let (agreed, replayed) = self.resolve_disagreement(source, record, refuted_versions, replay).await?;
            on_accepted(&agreed, replayed);
            if agreed != *record {
                return Ok(false);
            }
        }
        Ok(true)
    }

    fn replay_batch(
        &mut self,
        record: &BatchRecord,
        screened: Result<PrecheckedBatch, TestimonyFault>,
        replay: &mut Replay,
        rollback: BatchRollbackMode,
    ) -> Result<Replayed, AuditFault> {
        let signatures =
            screened.as_ref().map_or(0, |screened| screened.verified_signature_count().unwrap_or_default());
        let (replayed, client_ordered) = replay_prechecked_batch(record, screened, replay, rollback)?;
        self.verified_signature_count += signatures;
        self.confirmed_seen_head_count += client_ordered;
        Ok(replayed)
    }

    /// Fetches a batch from all nodes, and replays the version that most of them serve. In a tie, the first valid
    /// version is used. `refuted` lists the versions that have already failed.
    async fn resolve_disagreement(
        &mut self,
        source: usize,
        record: &BatchRecord,
        mut refuted: Vec<(BatchRecord, AuditFault)>,
        replay: &mut Replay,
    ) -> Result<(BatchRecord, Replayed), AuditFault> {
        let versions = self.client.versions_of_batch(source, record).await;
        for version in most_served_versions(&versions) {
            let is_tried = refuted.iter().any(|(tried, _)| *tried == version.record);
            if is_tried || replay.frontier().standing == Standing::InsideBatch {
                continue;
            }
            for screened in precheck_batches([&version.record]) {
                match self.replay_batch(&version.record, screened, replay, BatchRollbackMode::OnFault) {
                    Ok(replayed) => {
                        self.record_faulty_nodes(version, &versions, &refuted);
                        return Ok((version.record.clone(), replayed));
                    }
                    Err(fault) => refuted.push((version.record.clone(), propagate_local_fault(fault)?)),
                }
            }
        }
        for version in most_served_versions(&versions) {
            if let Some(tried) = refuted.iter().position(|(tried, _)| *tried == version.record) {
                let (_, fault) = refuted.swap_remove(tried);
                // Require a second node to serve the same invalid batch before blaming the ledger. With only one
                // endpoint, require this only for invalid signatures or keys. A node could forge those, because signed
                // heads cover outcomes but not signatures.
                if self.client.endpoint_count() > 1 || version.needs_cross_check(extract_counterexample(&fault)) {
                    self.require_second_node_confirmation(version, &describe_fault(&fault)).await?;
                }
                return Err(fault);
            }
        }
        let minority_nodes = versions
            .iter()
            .filter(|version| version.record == *record)
            .map(|version| self.format_endpoint_names(version));
        let message = format!(
            "batch {} cannot be checked: the version served by {} differs from that of the majority. Retry \
             without those nodes",
            record.head.batch,
            minority_nodes.collect::<String>()
        );
        Err(Problem::new(ProblemKind::DoubtfulAnswer, message).into())
    }

    /// Fails unless an invalid batch can be attributed to the ledger rather than to one faulty node: either several
    /// nodes serve it, or the ledger has only one node.
    async fn require_second_node_confirmation(
        &mut self,
        version: &ServedBatch,
        explanation: &str,
    ) -> Result<(), Problem> {
        if version.endpoints.len() > 1 || (self.cluster_node_count <= 1 && !self.client.has_several_voters().await) {
            return Ok(());
        }
        let message = format!(
            "batch {} cannot be checked: node {} serves invalid evidence, and no other node confirms or corrects \
             it. Either that node is faulty or the ledger is incorrect. Retry with the endpoints of all nodes. \
             In that node's evidence: {explanation}",
            version.record.head.batch,
            self.format_endpoint_names(version),
        );
        Err(Problem::new(ProblemKind::DoubtfulAnswer, message))
    }

    /// Records as faulty the nodes whose version of a batch is invalid, or is served by fewer nodes than the chosen
    /// version.
    fn record_faulty_nodes(
        &mut self,
        chosen: &ServedBatch,
        versions: &[ServedBatch],
        refuted: &[(BatchRecord, AuditFault)],
    ) {
        for version in versions.iter().filter(|version| version.record != chosen.record) {
            let explanation = describe_batch_fault(version, refuted);
            if explanation.is_none() && version.endpoints.len() >= chosen.endpoints.len() {
                continue;
            }
            let explanation =
                explanation.map(|explanation| format!("; in its evidence: {explanation}")).unwrap_or_default();
            let description = format!(
                "its version of the batch differs from that of {}{explanation}",
                self.format_endpoint_names(chosen)
            );
            for endpoint in &version.endpoints {
                self.record_false_response(*endpoint, chosen.record.head.batch, description.clone());
            }
        }
    }

    pub(super) fn record_false_response(&mut self, endpoint: usize, batch: u64, description: String) {
        let endpoint = self.client.name_of_endpoint(endpoint);
        if self.false_responses.iter().all(|recorded| recorded.endpoint != endpoint) {
            tracing::warn!(endpoint, batch, what = description, "a node served false data during an audit");
            self.false_responses.push(NodeLie { endpoint, batch, what: description });
        }
    }

    fn format_endpoint_names(&self, version: &ServedBatch) -> String {
        version
            .endpoints
            .iter()
            .map(|endpoint| self.client.name_of_endpoint(*endpoint))
            .collect::<Vec<_>>()
            .join(" and ")
    }
}

/// Replays batches from an archive, which cannot be cross-checked with a second node. Returns the number of signatures,
/// and the number of transactions whose signed head matches the log.
pub(super) fn replay_archived(
    records: &[BatchRecord],
    replay: &mut Replay,
    on_accepted: &mut impl FnMut(&BatchRecord, Replayed),
) -> Result<(u64, u64), AuditFault> {
    let (mut bytes, mut signatures, mut confirmed_seen_heads) = (0, 0, 0);
    let ends_group = |record: &BatchRecord| {
        bytes = unpacked_bytes(&record.bundle).saturating_add(if bytes < BATCH_GROUP_BYTES_MAX { bytes } else { 0 });
        bytes >= BATCH_GROUP_BYTES_MAX
    };
    for group in records.split_inclusive(ends_group) {
        for (record, screened) in group.iter().zip(precheck_batches(group)) {
            signatures += screened.as_ref().map_or(0, |it| it.verified_signature_count().unwrap_or_default());
            let (replayed, client_ordered) =
                replay_prechecked_batch(record, screened, replay, BatchRollbackMode::Never)?;
            confirmed_seen_heads += client_ordered;
            on_accepted(record, replayed);
        }
    }
    Ok((signatures, confirmed_seen_heads))
}

fn most_served_versions(versions: &[ServedBatch]) -> impl Iterator<Item = &ServedBatch> {
    let highest_node_count = versions.first().map_or(0, |version| version.endpoints.len());
    versions.iter().take_while(move |version| version.endpoints.len() == highest_node_count)
}

/// Returns `Err` for a local fault of the auditor, such as a failing disk, which must abort the audit. Returns `Ok` for
/// a fault in the evidence.
fn propagate_local_fault(fault: AuditFault) -> Result<AuditFault, AuditFault> {
    if matches!(fault, AuditFault::Problem(_)) { Err(fault) } else { Ok(fault) }
}

/// Returns the reason why a version of a batch is invalid, if it is listed in `refuted` or fails stateless validation.
fn describe_batch_fault(version: &ServedBatch, refuted: &[(BatchRecord, AuditFault)]) -> Option<String> {
    let refutation = refuted.iter().find(|(refutation, _)| *refutation == version.record);
    refutation.map(|(_, fault)| describe_fault(fault)).or_else(|| version.fault())
}

fn extract_counterexample(fault: &AuditFault) -> Option<&Counterexample> {
    let AuditFault::Refuted { finding, .. } = fault else { return None };
    let Finding::Refuted(counterexample) = &**finding else { return None };
    Some(counterexample)
}

fn describe_fault(fault: &AuditFault) -> String {
    match fault {
        AuditFault::Refuted { finding, .. } => finding.to_string(),
        AuditFault::Problem(_) | AuditFault::Record { .. } => fault.to_string(),
    }
}

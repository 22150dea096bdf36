//! Simulated clusters that share a ledger name, and operator actions on them. Each ledger is modelled only by its
//! heads.

use borsh::BorshDeserialize;
use bytes::Bytes;
use client::Numbered;
use futures::{StreamExt, stream};
use ledger::batch::BatchRecord;
use ledger::coverage::ProofCoverage;
use ledger::identifier::canonical_bytes;
use ledger::merkle::assembly::{Subtree, SubtreeHashes};
use ledger::{ClusterId, Hash, Head, LogTime};
use proto::wire::backup_part::Part;
use proto::{Problem, ProblemKind, wire};
use sequencer::{AppliedPosition, EntryId};
use storage::{FileEntry, Manifest};
use tokio::time::sleep;

use super::{BackupSimulation, MINUTE, SharedSimulation};
use crate::source::{
    BackupNode, BatchRecordStream, CheckpointStream, ClusterIdentity, NodeReport, RunningProver, SnapshotStream,
};

const LEDGER_NAME: &str = "venue";

/// The origin of a batch or a snapshot: the id of the simulated cluster that sent it, and whether that cluster had an
/// incarnation id at the time.
pub(super) type SourceClusterIdentity = (u8, bool);

#[derive(Debug)]
pub(super) struct ModelCluster {
    id: u8,
    has_incarnation: bool,
    /// The ledger's heads, indexed by batch number.
    pub(super) heads: Vec<Head>,
    earliest_batch: u64,
}

/// Returns the simulated time at which a batch was sequenced, unaffected by clock jumps. The simulation stores this
/// time in the head's `epoch` field, which backups do not read.
pub(super) const fn unskewed_batch_time_ms(head: &Head) -> u64 {
    head.epoch
}

/// Deserialises a value from `bytes` padded with zeros, so that its remaining fields are empty.
pub(super) fn decode_zero_padded<T: BorshDeserialize>(mut bytes: Vec<u8>) -> T {
    bytes.extend([0; 256]);
    T::deserialize(&mut &bytes[..]).unwrap()
}

impl ModelCluster {
    pub(super) fn new(id: u8, has_incarnation: bool) -> Self {
        let initial_head = Head { cluster: ClusterId::of_name(LEDGER_NAME), ..decode_zero_padded(Vec::new()) };
        Self { id, has_incarnation, heads: vec![initial_head], earliest_batch: 1 }
    }

    pub(super) fn contains(&self, head: &Head) -> bool {
        self.heads.get(usize::try_from(head.batch).unwrap()) == Some(head)
    }

    pub(super) fn head(&self) -> Head {
        *self.heads.last().unwrap()
    }

    const fn source_identity(&self) -> SourceClusterIdentity {
        (self.id, self.has_incarnation)
    }

    fn incarnation(&self) -> Vec<u8> {
        if self.has_incarnation { vec![self.id; 16] } else { Vec::new() }
    }

    fn append_batch(&mut self, true_ms: u64, log_ms: u64) {
        let (before, log_root) = (self.head(), Hash::from_bytes([self.id; 32]));
        let log_time = LogTime::from_unix_millis(log_ms);
        self.heads.push(Head { batch: before.batch + 1, log_root, log_time, epoch: true_ms, ..before });
    }

    /// Builds a snapshot with two files: one that consecutive snapshots share, and one that changes with every batch.
    fn snapshot(&self) -> Vec<Part> {
        let head = self.head();
        let contents = [format!("a {} {}", self.id, head.batch / 40), format!("b {} {}", self.id, head.batch)];
        let file = |content: &String| {
            FileEntry::new(&content[..1], content.len().try_into().unwrap(), blake3::hash(content.as_bytes())).unwrap()
        };
        let position =
            AppliedPosition { last_entry: EntryId { term: 1, node: 1, index: head.batch }, membership: Bytes::new() };
        let begin = wire::BackupBegin {
            cluster: LEDGER_NAME.to_owned(),
            node: 1,
            role: serde_json::json!(self.source_identity()).to_string(),
            head: canonical_bytes(&head).into(),
            manifest: Manifest::new(position.encode(), contents.iter().map(file).collect()).unwrap().encode().into(),
            incarnation: self.incarnation().into(),
        };
        let piece =
            |(file, content): (u32, String)| Part::Piece(wire::BackupPiece { file, offset: 0, bytes: content.into() });
        [Part::Begin(begin)].into_iter().chain((0..).zip(contents).map(piece)).collect()
    }
}

impl BackupSimulation {
    /// Appends batches to every cluster. The second cluster appends two at a time, so that it starts behind the first
    /// cluster and then overtakes it.
    pub(super) fn advance_clusters(&mut self) {
        let now_ms = self.elapsed_ms();
        for cluster in &mut self.clusters {
            for _ in 0..=cluster.id {
                cluster.append_batch(now_ms, self.ledger_start_ms + now_ms);
            }
        }
    }

    pub(super) fn apply_random_operator_action(&mut self) {
        match self.random_below(12) {
            0..=2 => {
                for cluster in &mut self.clusters {
                    cluster.earliest_batch = cluster.head().batch;
                }
            }
            3 if self.random_below(3) == 0 && !self.clusters[0].has_incarnation => {
                self.clusters[0].has_incarnation = true;
                self.count_event("upgrades");
            }
            4 if self.clusters.len() == 1 => {
                let batch = self.random_below(self.clusters[0].head().batch);
                self.restore(batch);
            }
            5 | 6 => self.should_restore_at_next_snapshot = true,
            _ => {
                self.cluster_index_by_endpoint =
                    [(); 2].map(|()| self.choose(&[None, Some(0), Some(0), Some(1), Some(1)]))
            }
        }
    }

    /// Simulates a restore: creates a second cluster from the first cluster's history up to `batch`, at the same
    /// addresses. Batch 0 creates an empty ledger.
    fn restore(&mut self, batch: u64) {
        let has_incarnation = self.clusters[0].has_incarnation || self.random_below(2) == 0;
        let heads = self.clusters[0].heads[..=usize::try_from(batch).unwrap()].to_vec();
        self.clusters.push(ModelCluster { heads, ..ModelCluster::new(1, has_incarnation) });
        self.cluster_index_by_endpoint = [Some(1); 2];
        self.count_event("second clusters");
    }
}

pub(super) struct ModelNode {
    shared: SharedSimulation,
    endpoint_index: usize,
}

impl ModelNode {
    pub(super) fn new(shared: &SharedSimulation, endpoint: usize) -> Self {
        Self { shared: shared.clone(), endpoint_index: endpoint }
    }

    fn query_cluster<T>(&self, query: impl FnOnce(&ModelCluster) -> Result<T, Problem>) -> Result<T, Problem> {
        let simulation = self.shared.lock();
        let cluster = simulation.cluster_index_by_endpoint[self.endpoint_index]
            .and_then(|cluster| simulation.clusters.get(cluster));
        query(cluster.ok_or_else(|| Problem::new(ProblemKind::Unreachable, "nothing listens"))?)
    }
}

impl BackupNode for ModelNode {
    fn address(&self) -> &str {
        ["a:7400", "b:7400"][self.endpoint_index]
    }

    async fn fetch_report(&self) -> Result<NodeReport, Problem> {
        let elapsed_ms = self.shared.lock().elapsed_ms();
        let time_ms = self.shared.lock().ledger_start_ms + elapsed_ms;
        self.query_cluster(|cluster| {
            let members = [(1, vec![cluster.id])].into();
            let identity = ClusterIdentity { incarnation: cluster.incarnation(), member_ids_and_keys: members };
            Ok(NodeReport { node: 1, head: cluster.head(), identity, ledger_time_ms: time_ms })
        })
    }

    async fn stream_batches(&self, from_batch: u64) -> Result<BatchRecordStream, Problem> {
        self.query_cluster(|cluster| {
            if from_batch < cluster.earliest_batch {
                return Err(Problem::new(ProblemKind::PositionUnavailable, "pruned"));
            }
            let (heads, sender) =
                (cluster.heads.iter().filter(|head| head.batch >= from_batch), cluster.source_identity());
            let record =
                move |head| Ok(decode_zero_padded::<BatchRecord>(canonical_bytes(&(head, canonical_bytes(&sender)))));
            Ok(stream::iter(heads.copied().collect::<Vec<_>>()).map(record).boxed())
        })
    }

    async fn attestations(&self, _: u64) -> Result<Vec<Numbered>, Problem> {
        self.query_cluster(|_| Ok(Vec::new()))
    }

    async fn signed_head(&self) -> Result<Option<ledger::SignedHead>, Problem> {
        self.query_cluster(|_| Ok(None))
    }

    async fn subtree_hashes(&self, _: &std::collections::BTreeSet<Subtree>) -> Result<SubtreeHashes, Problem> {
        self.query_cluster(|_| Ok(SubtreeHashes::new()))
    }

    async fn proof_coverage(&self) -> Result<ProofCoverage, Problem> {
        self.query_cluster(|_| Ok(ProofCoverage::default()))
    }

    async fn policy_records(&self, _: &ledger::Party) -> Result<Vec<ledger::policy::PolicyRecord>, Problem> {
        self.query_cluster(|_| Ok(Vec::new()))
    }

    async fn signed_changes(&self) -> Result<Vec<ledger::governance::SignedChange>, Problem> {
        self.query_cluster(|_| Ok(Vec::new()))
    }

    async fn provers(&self) -> Result<Vec<RunningProver>, Problem> {
        self.query_cluster(|_| Ok(Vec::new()))
    }

    async fn checkpoint(&self, _: &RunningProver) -> Result<Option<CheckpointStream>, Problem> {
        panic!("the ledger has no provers")
    }

    async fn confirm_archive(&self, _: wire::ConfirmArchiveRequest) -> Result<(), Problem> {
        panic!("a repository without --keep-log is not the archive")
    }

    async fn attestation_number_near_batch(&self, _: u64) -> Result<u64, Problem> {
        self.query_cluster(|_| Ok(0))
    }

    async fn snapshot(&self, _: wire::BackupRequest) -> Result<SnapshotStream, Problem> {
        let parts = self.query_cluster(|cluster| Ok(cluster.snapshot()))?;
        let mut simulation = self.shared.lock();
        // Simulate a restore during the snapshot, which is the hardest case to detect: the snapshot comes from the old
        // cluster, and the new cluster starts at the last backed-up batch.
        if simulation.should_restore_at_next_snapshot && simulation.clusters.len() == 1 {
            let end = simulation.restore_points_by_batch.keys().last().copied().unwrap_or_default();
            simulation.restore(end);
        }
        let delay_part = |part| async {
            if matches!(part, Part::Piece(_)) {
                sleep(2 * MINUTE).await;
            }
            Ok(wire::BackupPart { part: Some(part) })
        };
        Ok(stream::iter(parts).then(delay_part).boxed())
    }
}

//! Fetches a batch for `seriatim proof show`, and replays the ledger up to it, from the nodes, the archive or both.

use std::path::PathBuf;

use anyhow::{Context, bail, ensure};
use checker::Replay;
use clap::Args;
use client::archive::{LogArchive, consistency};
use client::{AuditFault, Client, ClientBuilder, Consistency, Numbered};
use futures::TryStreamExt;
use ledger::batch::BatchRecord;
use ledger::merkle::verify_consistency;
use ledger::{ClusterId, Head, SignedHead};
use proto::{Problem, ProblemKind};

use crate::cli::backups::{ArchiveSource, ArchiveSourceArguments, simplify_archive_error};
use crate::cli::endpoints::Endpoints;
use crate::cli::evidence::start_replay;
use crate::cli::progress;

#[derive(Debug, Args)]
pub(super) struct EvidenceArguments {
    #[command(flatten)]
    endpoints: Endpoints,
    /// The ledger's name [default: the name that the nodes report]
    #[arg(long, value_name = "NAME")]
    cluster: Option<String>,
    #[command(flatten)]
    archive_arguments: ArchiveSourceArguments,
    /// Use only the archive, and contact no node [default: only if no node responds]
    #[arg(long, requires = "archive")]
    offline: bool,
    /// Start from this checkpoint instead of the first batch. Use your own (`verify ledger --save-replay`) or a
    /// prover's (`curl -f -o FILE http://PROVER:7680/v1/replay-copy`; TLS needs https and --cacert)
    #[arg(long, visible_alias = "checkpoint", value_name = "FILE")]
    replay_copy: Option<PathBuf>,
}

pub(super) struct BatchEvidence {
    pub(super) record: BatchRecord,
    /// The state before the batch.
    pub(super) replay: Replay,
    pub(super) attestations: Vec<Numbered>,
    /// The archive's signed head, which includes the batch, if no node was used.
    pub(super) offline_head: Option<SignedHead>,
}

impl EvidenceArguments {
    /// Fetches `batch`, or by default the latest batch with transactions.
    pub(super) async fn fetch(&self, batch: Option<u64>) -> anyhow::Result<BatchEvidence> {
        let expected = self.cluster.as_deref().map(ClusterId::of_name);
        let connect =
            async { Ok(expected.into_iter().fold(self.endpoints.client_builder()?, ClientBuilder::ledger).connect()?) };
        let Some(mut source) = self.archive_arguments.open().await? else {
            return self.fetch_from(Some(&connect.await?), None, batch).await;
        };
        source.connect(self.offline, connect).await?;
        self.fetch_from(source.nodes(), Some(&source), batch).await.map_err(simplify_archive_error)
    }

    async fn fetch_from(
        &self,
        nodes: Option<&Client>,
        source: Option<&ArchiveSource>,
        batch: Option<u64>,
    ) -> anyhow::Result<BatchEvidence> {
        let (newest, offline_head) = match nodes {
            Some(client) => (client.position(Consistency::Linearizable).await?, None),
            None => {
                source.context("no node responds")?.signed_head(1).await.map(|signed| (signed.head, Some(signed)))?
            }
        };
        let is_expected = self.cluster.as_deref().is_none_or(|name| ClusterId::of_name(name) == newest.cluster);
        ensure!(is_expected, "the archive belongs to another ledger: correct --cluster or --archive");
        let batch = match batch {
            Some(batch) => batch,
            None => find_latest_batch_with_transactions(nodes, source, &newest).await?,
        };
        let mut replay = match source.filter(|_| self.replay_copy.is_none() && batch <= newest.batch) {
            Some(source) => source.start_replay_before(batch, newest.cluster, |_| true).await?,
            None => start_replay(self.replay_copy.as_deref(), newest.cluster)?,
        };
        let first_batch = replay.frontier().batch + 1;
        ensure!(
            first_batch <= newest.batch,
            "the checkpoint already includes the newest batch: repeat this command after the next transaction"
        );
        ensure!(
            (first_batch..=newest.batch).contains(&batch),
            "batch {batch} cannot be shown: choose one from {first_batch} to {}",
            newest.batch
        );
        let progress = progress::proof_verification_callback();
        let on_batch = |record: &BatchRecord| progress(record.head.batch, batch);
        let (archived, mut attestations) = match source {
            Some(source) => (
                replay_archive(source, &mut replay, batch, &on_batch).await?,
                source.archive.read_attestations(batch, batch).await?,
            ),
            None => (None, Vec::new()),
        };
        let record = match (archived, source, nodes) {
            (Some(record), Some(source), _) => require_in_log(&record.head, &newest, source).await.map(|()| record)?,
            (_, _, Some(client)) => replay_nodes(client, &mut replay, batch, &on_batch).await?,
            (_, _, None) => {
                bail!("the archive does not have batch {}. See docs/runbooks/archive.md", replay.frontier().batch + 1)
            }
        };
        on_batch(&record);
        if let Some(client) = nodes {
            match client.attestations_of(batch).await {
                Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable && source.is_some() => {}
                retained => attestations.extend(retained?),
            }
        }
        let mut hashes = std::collections::BTreeSet::new();
        attestations.retain(|found| hashes.insert(found.attestation.hash()));
        Ok(BatchEvidence { record, replay, attestations, offline_head })
    }
}

/// Finds the latest batch that contains transactions. A binary search locates the first batch at which the ledger
/// reached its current transaction count.
async fn find_latest_batch_with_transactions(
    nodes: Option<&Client>,
    source: Option<&ArchiveSource>,
    newest: &Head,
) -> anyhow::Result<u64> {
    ensure!(
        newest.size.get() > 0,
        "the ledger has no transactions yet: submit one, or specify a batch from 1 to {}",
        newest.batch
    );
    let (mut first, mut last) = (1, newest.batch);
    while first < last {
        let middle = first.midpoint(last);
        let record = match (nodes, source) {
            (Some(client), _) => match async { client.evidence(middle).await?.try_next().await }.await {
                Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => None,
                record => Some(record?.context("the node closed the stream: try again")?),
            },
            (None, Some(source)) => source.archive.read_batches_from(middle).await?.into_iter().next(),
            (None, None) => None,
        };
        (first, last) =
            if record.is_some_and(|it| it.head.size == newest.size) { (first, middle) } else { (middle + 1, last) };
    }
    Ok(last)
}

/// Replays the archived batches before `batch`, up to the first that is missing. Returns `batch` if the archive reaches
/// it.
async fn replay_archive(
    source: &ArchiveSource,
    replay: &mut Replay,
    batch: u64,
    on_batch: &impl Fn(&BatchRecord),
) -> anyhow::Result<Option<BatchRecord>> {
    let end = source.contents().await?.batches.first_missing(replay.frontier().batch + 1);
    loop {
        let first = replay.frontier().batch + 1;
        let records = if first < end { source.archive.read_batches_from(first).await? } else { Vec::new() };
        if records.is_empty() {
            return Ok(None);
        }
        for record in records.into_iter().take_while(|record| record.head.batch < end) {
            if record.head.batch == batch {
                return Ok(Some(record));
            }
            client::replay_batch(&record, replay)?;
            on_batch(&record);
        }
    }
}

/// Replays the batches before `batch` from the nodes, and returns that batch.
async fn replay_nodes(
    client: &Client,
    replay: &mut Replay,
    batch: u64,
    on_batch: &impl Fn(&BatchRecord),
) -> anyhow::Result<BatchRecord> {
    let first_batch = replay.frontier().batch + 1;
    let earlier_discrepancies = match client.replay_up_to(batch - 1, replay, on_batch).await {
        Err(AuditFault::Problem(pruned @ Problem { earliest_batch: Some(_), .. })) => bail!(
            "{pruned}, so the replay cannot start at batch {first_batch}. Name a complete archive with --archive. Otherwise, \
             download a recent checkpoint with `curl -f -o checkpoint http://PROVER:7680/v1/replay-copy` (TLS needs https \
             and --cacert), and pass `--replay-copy checkpoint` to show a batch after that checkpoint"
        ),
        result => result?,
    };
    let (record, discrepancies) = client.cross_check_next_batch(replay).await?;
    earlier_discrepancies.iter().chain(&discrepancies).for_each(|discrepancy| eprintln!("warning: {discrepancy}"));
    Ok(record)
}

/// Checks that the log of `newest` extends that of an archived batch.
async fn require_in_log(head: &Head, newest: &Head, source: &ArchiveSource) -> anyhow::Result<()> {
    let is_included = if head.size.get() == 0 || head.size >= newest.size {
        head.size.get() == 0 || head.log_root == newest.log_root
    } else {
        let proof = consistency((head.size, newest.size), &*source.archive, source.nodes()).await?;
        verify_consistency(head.size.get(), &head.log_root, newest.size.get(), &newest.log_root, &proof.hashes).is_ok()
    };
    ensure!(
        is_included,
        "batch {} of the archive is not part of the history up to batch {}. Check that the repository belongs to this ledger",
        head.batch,
        newest.batch
    );
    Ok(())
}

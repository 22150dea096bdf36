//! The source of history for `verify ledger`, `proof show`, `backups find` and `changes`: the archive, and the nodes if
//! any respond.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use ::backup::{ArchiveReader, Repository};
use anyhow::{Context, anyhow};
use checker::Replay;
use clap::Args;
use client::archive::{ArchiveContents, LogArchive};
use client::{Client, Consistency};
use ledger::coverage::ProofCoverage;
use ledger::{ClusterId, Party, SignedHead};
use proto::{Problem, ProblemKind};
use seams::scratch::ScratchDirectory;
use service::settings::LogFormat;

use super::format_log_time;
use crate::cli::evidence::start_replay;

// Options for reading pruned history from the archive, in addition to the nodes.
#[derive(Debug, Args)]
pub(in crate::cli) struct ArchiveSourceArguments {
    /// Read the history that the nodes have pruned from this backup repository
    #[arg(long, value_name = "REPOSITORY")]
    archive: Option<String>,
    /// File with the key of an encrypted repository
    #[arg(long, env = "SERIATIM_BACKUP_KEY_FILE", value_name = "FILE")]
    key_file: Option<PathBuf>,
}

impl ArchiveSourceArguments {
    pub(in crate::cli) async fn open(&self) -> anyhow::Result<Option<ArchiveSource>> {
        let Some(location) = &self.archive else { return Ok(None) };
        ArchiveSource::open(location, self.key_file.as_deref()).await.map(Some)
    }
}

/// An archive, and the running cluster that continues it.
pub(in crate::cli) struct ArchiveSource {
    pub(in crate::cli) archive: Arc<ArchiveReader>,
    /// The nodes, and what they have proved and retained. `None` if the archive is used alone.
    nodes: Option<(Client, ProofCoverage)>,
}

impl ArchiveSource {
    pub(in crate::cli) async fn open(location: &str, key_file: Option<&Path>) -> anyhow::Result<Self> {
        service::telemetry::init(LogFormat::Text);
        Ok(Self { archive: Arc::new(ArchiveReader::new(Repository::open(location, key_file).await?)), nodes: None })
    }

    pub(in crate::cli) fn log_archive(&self) -> Arc<dyn LogArchive> {
        self.archive.clone()
    }

    /// Adds the nodes that `connect` reaches, unless `is_offline` is set. Continues without them if none responds.
    pub(in crate::cli) async fn connect(
        &mut self,
        is_offline: bool,
        connect: impl Future<Output = anyhow::Result<Client>>,
    ) -> anyhow::Result<()> {
        if is_offline {
            return Ok(());
        }
        let nodes = async {
            let client = connect.await?.with_archive(Some(self.log_archive()));
            let coverage = client.proof_coverage(Consistency::Linearizable).await?;
            anyhow::Ok((client, coverage))
        };
        match nodes.await {
            Ok(nodes) => self.nodes = Some(nodes),
            Err(fault) => {
                let problem = fault.downcast::<Problem>()?;
                eprintln!("warning: using only the archive, because no node can be used: {problem}");
            }
        }
        Ok(())
    }

    pub(in crate::cli) fn nodes(&self) -> Option<&Client> {
        self.nodes.as_ref().map(|(client, _)| client)
    }

    /// Returns the archive's contents, without any batches that a restore of the running cluster has discarded.
    pub(in crate::cli) async fn contents(&self) -> Result<ArchiveContents, Problem> {
        let contents = self.archive.contents().await?;
        Ok(self.nodes.iter().fold(contents, |contents, (_, coverage)| contents.restrict_to_cluster_history(coverage)))
    }

    /// Returns the archive's newest signed head, which must include `batch`.
    pub(in crate::cli) async fn signed_head(&self, batch: u64) -> anyhow::Result<SignedHead> {
        let signed = self.archive.signed_head().await?.filter(|signed| signed.head.batch >= batch);
        signed.with_context(|| {
            format!("the archive has no signed head of batch {batch} or later: name a running node with --endpoint")
        })
    }

    /// Starts a replay that can reach `batch`. It starts at the first batch, unless some earlier batch is lost or has
    /// expired. It then starts from the newest stored checkpoint whose signer passes `is_trusted`, if there is one.
    pub(in crate::cli) async fn start_replay_before(
        &self,
        batch: u64,
        cluster: ClusterId,
        is_trusted: impl Fn(&Party) -> bool,
    ) -> anyhow::Result<Replay> {
        let mut contents = self.contents().await?;
        contents.batches = contents.batches.intersection(&self.archive.intact_batches().await?);
        let first_retained =
            self.nodes.as_ref().map_or(u64::MAX, |(_, coverage)| coverage.earliest_batch_with_evidence);
        let last_needed = batch.min(first_retained).saturating_sub(1);
        let checkpoint =
            contents.checkpoints_leading_to(last_needed).find(|it| it.batch < batch && is_trusted(&it.prover));
        let Some(checkpoint) = checkpoint.filter(|_| contents.batches.first_missing(1) <= last_needed) else {
            return start_replay(None, cluster);
        };
        eprintln!(
            "warning: starting after batch {}, from the checkpoint of prover {}, because the archive lacks earlier batches",
            checkpoint.batch, checkpoint.prover
        );
        let scratch = ScratchDirectory::below(&std::env::temp_dir())?;
        let file = scratch.path().join("checkpoint");
        self.archive.download_checkpoint(checkpoint, &file).await?;
        start_replay(Some(&file), cluster)
    }
}

/// States how far a result that used no node holds.
pub(in crate::cli) fn describe_offline_head(signed: &SignedHead) -> String {
    let head = &signed.head;
    format!(
        "no node was used, so the result holds up to the signed head of batch {} ({}, {})",
        head.batch,
        format_log_time(head),
        head.hash()
    )
}

/// Converts an archive read error to a plain message, so that the CLI does not print the error code's standard advice,
/// which applies only to nodes.
pub(in crate::cli) fn simplify_archive_error(fault: anyhow::Error) -> anyhow::Error {
    let is_archive_problem =
        |it: &&Problem| matches!(it.kind, ProblemKind::StorageFailed | ProblemKind::PositionUnavailable);
    match fault.downcast_ref::<Problem>().filter(is_archive_problem) {
        Some(problem) => anyhow!(problem.message.clone()),
        None => fault,
    }
}

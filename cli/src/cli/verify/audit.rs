//! `seriatim verify ledger`: replays a ledger, without a solver and without trusting a node.

mod archived;
mod summary;

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use checker::Frontier;
use clap::Args;
use client::archive::LogArchive;
use client::{ArchiveAudit, AuditEnd, AuditFault, AuditOptions, AuditStart, Client, Consistency};
use futures::StreamExt;
use ledger::ClusterId;
use ledger::batch::BatchRecord;
use ledger::coverage::ProofCoverage;
use proto::ProblemKind;
use tokio::time::timeout;

use super::supply::compute_supplies;
use super::trust::{TrustArguments, TrustContext};
use crate::cli::backups::{ArchiveSource, simplify_archive_error};
use crate::cli::endpoints::Endpoints;
use crate::cli::evidence::{EvidenceWriter, save_checkpoint, start_replay};
use crate::cli::progress;
use crate::cli::trust::print_fault;

use archived::{ArchiveArguments, SavedAudit};
use summary::{AuditSummary, CoverageFindings};

/// Audit a ledger: replay its history and verify the provers' attestations
///
/// The command replays the transactions serially and verifies every signature. The result must match a head that the
/// trusted nodes signed, and the trusted provers must have proved every batch in the range from exactly the same
/// evidence. If a node is down or returns incorrect data, the command continues with another node. If you use a trust
/// file, it is updated first, as by `seriatim trust update`.
///
/// A trusted prover's REFUTED or INCONCLUSIVE verdict fails the audit until it is superseded: the replay finds the
/// batch valid, enough trusted provers have proved it, and the old key has been removed. See
/// docs/runbooks/proof-alarms.md.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim verify ledger --trust trust.toml --endpoint a:7400
  seriatim verify ledger --trust trust.toml --archive /backups/venue --key-file backup.key \\
      --progress-file audit
  seriatim verify ledger --trust trust.toml --from 100 --to 200
  # saves a checkpoint for the next run
  seriatim verify ledger --trust trust.toml --save-replay today.copy
  seriatim verify ledger --trust trust.toml --replay-copy today.copy --resume \\
      --save-replay tomorrow.copy

By default, the replay starts at the first batch. If the ledger has pruned it, add --archive, which
needs no running node (see docs/runbooks/archive.md). Without an archive, start from a checkpoint,
either your own or any prover's (`curl -f -o replay.copy http://prover:7680/v1/replay-copy`; TLS
needs https and --cacert). Attestations cover only the parts of the checkpoint that later batches
use. The rest is not verified, and without provers none of the checkpoint is verified.

Exit codes: 0 all checks passed, 1 a check failed or could not be run.")]
pub(crate) struct VerifyLedgerArguments {
    #[command(flatten)]
    endpoints: Endpoints,
    #[command(flatten)]
    trust: TrustArguments,
    #[command(flatten)]
    archive: ArchiveArguments,
    /// The first batch whose attestations are verified [default: the first one that is replayed]
    #[arg(long, value_name = "BATCH", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// The last batch to verify [default: the latest batch, or the last batch that enough provers have reported on]
    #[arg(long, value_name = "BATCH")]
    to: Option<u64>,
    /// Start from this checkpoint instead of the first batch
    #[arg(long, visible_alias = "checkpoint", value_name = "FILE")]
    replay_copy: Option<PathBuf>,
    /// Skip attestations older than the checkpoint, because the run that saved the checkpoint verified them
    #[arg(long, requires = "replay_copy")]
    resume: bool,
    /// Save a checkpoint to this file at the end, for later use with --replay-copy
    #[arg(long, visible_alias = "save-checkpoint", value_name = "FILE")]
    save_replay: Option<PathBuf>,
    /// Save the evidence to this file, for `verify attestation`
    #[arg(long, value_name = "FILE")]
    save_evidence: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) async fn run(arguments: VerifyLedgerArguments) -> anyhow::Result<ExitCode> {
    let summary = Box::pin(arguments.audit()).await.inspect_err(|fault| print_fault(fault, arguments.json))?;
    summary.warnings().for_each(|warning| eprintln!("warning: {}", client::visible_text(&warning)));
    if arguments.json {
        println!("{:#}", summary.to_json());
    } else {
        summary.print();
    }
    let problems = summary.problems();
    if !problems.is_empty() {
        bail!("the verification failed: {}", problems.join("; "));
    }
    if let Some(file) = &arguments.save_replay {
        let end = &summary.report.replay;
        save_checkpoint(file, end)?;
        eprintln!("Wrote {}: a checkpoint at batch {}", file.display(), end.frontier().batch);
    }
    Ok(ExitCode::SUCCESS)
}

impl VerifyLedgerArguments {
    async fn audit(&self) -> anyhow::Result<AuditSummary> {
        let mut trust_context = self.trust.load()?;
        let (cluster, mut source) = (trust_context.cluster(), self.archive.source.open().await?);
        let client = match &mut source {
            Some(source) => {
                source.connect(self.archive.offline, self.client(cluster)).await.map(|()| source.nodes().cloned())?
            }
            None => Some(self.client(cluster).await?),
        };
        let archive = source.as_ref().map(ArchiveSource::log_archive);
        let saved_audit = self.archive.load_saved_audit(cluster)?;
        let (update, offline_head) = match (&client, &source) {
            (Some(client), _) => (trust_context.update_trust_file(client).await?, None),
            (None, Some(source)) => {
                let (update, head) = trust_context.update_from_archive(source).await.map_err(simplify_archive_error)?;
                (update, Some(head))
            }
            (None, None) => (None, None),
        };
        let end = client
            .as_ref()
            .map(AuditEnd::Nodes)
            .or(offline_head.as_ref().map(AuditEnd::Head))
            .context("no node responds")?;
        let (saved, start) = match (saved_audit, source.as_ref().zip(self.from).filter(|_| self.replay_copy.is_none()))
        {
            (Some((saved, replay)), _) => (Some(saved), replay),
            (None, Some((source, from))) => {
                (None, source.start_replay_before(from, cluster, |key| trust_context.is_trusted_prover(key)).await?)
            }
            (None, None) => (None, start_replay(self.replay_copy.as_deref(), cluster)?),
        };
        let start_batch = saved.as_ref().map_or(start.frontier().batch, |saved| saved.start_batch);
        let options = self.audit_options(&trust_context, start_batch, end).await?;
        check_checkpoint(client.as_ref(), archive.as_deref(), start.frontier()).await?;

        let mut file = self.save_evidence.as_deref().map(EvidenceWriter::create).transpose()?;
        let (progress, mut write_result, reached_batch) =
            (progress::proof_verification_callback(), Ok(()), start.frontier().batch);
        let on_record = |record: &BatchRecord, last_batch: u64| {
            progress(record.head.batch - reached_batch, last_batch.saturating_sub(reached_batch));
            if let (Some(file), Ok(())) = (&mut file, &write_result) {
                write_result = file.write(record);
            }
        };
        let trust = trust_context.trust();
        let (report, archive) = if let Some(archive) = &archive {
            saved.iter().try_for_each(|saved| saved.require_valid_for(&options))?;
            let last = options.last_batch.or(trust.map(|trust| trust.newest().head.batch));
            ensure!(
                saved.is_none() || last.is_none_or(|last| reached_batch <= last),
                "the saved audit has reached batch {reached_batch}, which is after the last batch to audit. If the ledger was restored, name a new --progress-file"
            );
            let saved_progress = saved.unwrap_or_default().progress;
            let audit = ArchiveAudit::begin(end, &**archive, trust, &options, (start, saved_progress))
                .await
                .map_err(|problem| simplify_archive_error(problem.into()))?;
            let (report, findings) =
                self.archive.run_audit(audit, SavedAudit::new(start_batch, &options), on_record).await?;
            (report, Some(findings))
        } else {
            let (client, checkpoint_batch) = (client.as_ref().context("no node responds")?, start.frontier().batch);
            let start = if self.resume { AuditStart::Resume(start) } else { AuditStart::Copy(start) };
            let audit_result = match trust {
                Some(trust) => trust.audit(client, &options, start, on_record).await,
                None => client.audit_report(&options, start, on_record).await,
            };
            (audit_result.map_err(|fault| with_pruning_advice(fault, checkpoint_batch))?, None)
        };
        drop(progress);
        write_result.and_then(|()| file.map_or(Ok(()), EvidenceWriter::finish)).context("writing the evidence")?;

        let supplies = if report.audit.signed {
            compute_supplies(&report.replay, client.as_ref(), &options.nodes).await
        } else {
            Vec::new()
        };
        let coverage = match &client {
            Some(client) => client.proof_coverage(Consistency::Local).await?,
            None => ProofCoverage::default(),
        };
        let record = CoverageFindings { archive, coverage, offline_head };
        Ok(AuditSummary::new(trust_context, update, options, start_batch, report, supplies, record))
    }

    /// Connects to the configured endpoints. The other cluster members, as reported by those endpoints, are added as
    /// fallbacks.
    async fn client(&self, cluster: ClusterId) -> anyhow::Result<Client> {
        let endpoints = self.endpoints.without_unused_defaults(cluster).await;
        let members = endpoints.client_builder()?.ledger(cluster).connect()?.fetch_cluster().await?.members;
        let is_given =
            |address: &String| endpoints.addresses.iter().any(|given| given.rsplit("://").next() == Some(address));
        let fallback_addresses = members.into_iter().map(|member| member.address).filter(|address| !is_given(address));
        Ok(endpoints
            .client_builder()?
            .ledger(cluster)
            .fallback_endpoints(fallback_addresses.take(FALLBACK_MEMBERS_MAX))
            .connect()?)
    }

    /// Builds the audit options. By default, the range runs from the checkpoint to the newest batch. With provers, the
    /// range ends at the last batch that enough provers have attested, because newer batches may not be attested yet.
    async fn audit_options(
        &self,
        trusted: &TrustContext,
        start_batch: u64,
        end: AuditEnd<'_>,
    ) -> anyhow::Result<AuditOptions> {
        let first_batch = self.from.unwrap_or(start_batch + 1);
        let mut options = trusted.audit_options(end, first_batch).await?;
        if self.to.is_some() {
            options.last_batch = self.to;
        } else if let AuditEnd::Nodes(client) = end
            && !trusted.has_file()
            && !options.provers.is_empty()
        {
            let last_reported_batch =
                client.proof_status(Consistency::Linearizable).await?.spoken_of(&options.provers, options.required);
            options.last_batch = Some(last_reported_batch).filter(|batch| *batch >= first_batch);
        }
        Ok(options)
    }
}

/// Checks that a replay checkpoint belongs to this ledger's history, because replaying from a different history would
/// make a correct ledger look faulty. If the checkpoint's batch cannot be fetched, the check is skipped, and the replay
/// reports the problem.
async fn check_checkpoint(
    client: Option<&Client>,
    archive: Option<&dyn LogArchive>,
    end: &Frontier,
) -> anyhow::Result<()> {
    if end.batch == 0 {
        return Ok(());
    }
    let from_node = async { client?.evidence(end.batch).await.ok()?.next().await?.ok() };
    let record = match (timeout(CHECKPOINT_BATCH_TIMEOUT, from_node).await.ok().flatten(), archive) {
        (None, Some(archive)) => archive.read_batches_from(end.batch).await?.into_iter().next(),
        (from_node, _) => from_node,
    };
    ensure!(
        record.is_none_or(|record| end.agrees_with(&record.head)),
        "the checkpoint and this node disagree about batch {}. Either the checkpoint belongs to another ledger \
         with the same name, the ledger was restored or has forked, or the node is faulty. Try another node, and \
         try without --replay-copy or --progress-file",
        end.batch
    );
    Ok(())
}

/// How long a node may take to send the batch at which a checkpoint ends.
const CHECKPOINT_BATCH_TIMEOUT: Duration = Duration::from_secs(3);

/// The maximum number of additional cluster members to use as fallback endpoints. The limit bounds the delay, because
/// every unreachable member costs one timeout.
const FALLBACK_MEMBERS_MAX: usize = 16;

/// Converts an audit failure into a CLI error. If the nodes have pruned the first batches, the error suggests using a
/// checkpoint or the archive. `checkpoint_batch` is 0 if the audit started without a checkpoint.
fn with_pruning_advice(fault: AuditFault, checkpoint_batch: u64) -> anyhow::Error {
    let is_pruned = matches!(&fault, AuditFault::Problem(problem) if problem.kind == ProblemKind::PositionUnavailable);
    let fault = anyhow::Error::from(fault);
    if !is_pruned {
        return fault;
    }
    let cause = match checkpoint_batch {
        0 => "the ledger has pruned its first batches".to_owned(),
        batch => format!("the checkpoint at batch {batch} is too old, because the ledger has pruned later batches"),
    };
    fault.context(format!(
        "{cause}: start with --replay-copy FILE, from a checkpoint that is recent \
         enough for its next batch to be retained. Use one that an earlier run saved with --save-replay, or download \
         one from any prover (`curl -f -o FILE http://PROVER:7680/v1/replay-copy`; TLS needs https and --cacert). \
         To audit from the first batch instead, name the backup repository with --archive"
    ))
}

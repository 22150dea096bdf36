//! `seriatim verify attestation` and `seriatim verify ledger`: check proofs without a solver, and without trusting a node.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use checker::Attestation;
use clap::Args;
use client::{Audit, AuditFault, AuditOptions, Client, DismissedProvers, TrustedNodes};
use json::verdict_name;
use ledger::batch::BatchRecord;
use ledger::{ClusterId, Party};
use proto::ProblemKind;
use serde_json::{Value, json};

use super::read;
use crate::cli::endpoints::Endpoints;
use crate::cli::evidence::{EvidenceFile, EvidenceWriter, save_replay, start_replay};
use crate::cli::progress;

/// Check a prover's attestation of a run of batches
///
/// With --evidence, the command replays the batches, verifies their signatures, and compares the result with the attestation.
/// Without it, only the prover's signature is checked. Needs no network.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  curl -s http://a:7480/v1/attestations/17 | jq '.attestations[0]' > 17.json
  seriatim verify ledger --cluster venue --endpoint a:7400 --node-key 6ace85… --prover-key 67dc93… --save-evidence e.bin
  seriatim verify attestation 17.json --prover-key 67dc93… --evidence e.bin

Get the provers' keys from their operators, not from the party that gives you the attestation.
Exit code 0: the attestation holds. 1: it does not.")]
pub(crate) struct AttestationArguments {
    /// File with the attestation, as bytes, in hexadecimal or as JSON; - reads standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    /// Key of a prover that you trust; repeat for several. Of a removed prover, attestations from before its removal count
    #[arg(long = "prover-key", value_name = "KEY", required = true, value_delimiter = ',')]
    prover_keys: Vec<Party>,
    /// Evidence file that `verify ledger --save-evidence` wrote, with the ledger's batches from the first one on
    #[arg(long, value_name = "FILE")]
    evidence: Option<PathBuf>,
    /// Copy of a replay that ends where the evidence begins, if the evidence does not begin with the first batch
    #[arg(long, value_name = "FILE", requires = "evidence")]
    replay_copy: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) fn attestation(arguments: &AttestationArguments) -> anyhow::Result<ExitCode> {
    let attestation: Attestation = read(&arguments.file, "attestation")?;
    attestation.verify_signature(&arguments.prover_keys).context("the attestation is not valid")?;
    let (statement, verdict) = (&attestation.findings.statement, &attestation.findings.verdict);
    let replayed = match &arguments.evidence {
        Some(file) => {
            replay(file, arguments.replay_copy.as_deref(), &attestation)?;
            true
        }
        None => false,
    };
    if arguments.json {
        println!(
            "{:#}",
            json!({ "valid": true, "replayed": replayed, "attestation": json::attestation(0, &attestation) })
        );
    } else {
        println!(
            "signed: prover {}, verdict {}, batches {} to {}\n  {} transactions, in the log of {} with root {}\n  judged by {} \
             and checker version {}",
            attestation.prover,
            verdict_name(verdict),
            statement.first_batch,
            statement.last_batch,
            attestation.findings.statistics.transactions,
            statement.after.next,
            statement.after.log_root,
            attestation.findings.versions.solver,
            attestation.findings.versions.checker,
        );
        if attestation.covers_signatures() {
            println!("  it covers the signatures of these transactions");
        } else if verdict.is_proved() {
            println!(
                "  it does not cover the signatures of these transactions: its prover's program did not verify them"
            );
        }
        println!(
            "{}",
            if replayed {
                "proved: replaying the evidence gives exactly this result, and every signature in it is valid"
            } else {
                "not checked: whether the verdict is right. To check it, give the evidence with --evidence"
            }
        );
    }
    if !verdict.is_proved() {
        bail!("the prover did not prove these batches: {verdict}");
    }
    Ok(ExitCode::SUCCESS)
}

fn replay(file: &Path, copy: Option<&Path>, attestation: &Attestation) -> anyhow::Result<()> {
    let statement = &attestation.findings.statement;
    let mut evidence = EvidenceFile::open(file)?;
    let mut replay = start_replay(copy, statement.cluster)?;
    if replay.frontier().batch >= statement.first_batch {
        bail!(
            "the copy of the replay ends with batch {}, and the attestation begins earlier: give an earlier copy",
            replay.frontier().batch
        );
    }
    let (mut replayed, mut dismissed) = (BTreeMap::new(), DismissedProvers::default());
    while replay.frontier().batch < statement.last_batch {
        let Some(record) = evidence.next()? else {
            bail!("{} ends with batch {}, before the attestation does", file.display(), replay.frontier().batch);
        };
        let here = client::replay_batch(&record, &mut replay).with_context(|| {
            format!(
                "{} is wrong, or the ledger is (`verify ledger` with the endpoints of all nodes tells which)",
                file.display()
            )
        })?;
        dismissed.take(&record);
        if record.head.batch >= statement.first_batch {
            replayed.insert(record.head.batch, here);
        }
    }
    let holds = dismissed.permit(attestation).and_then(|()| client::compare(attestation, &replayed));
    holds.map_err(|why| anyhow::anyhow!("the attestation does not hold: {why}"))
}

/// Fetch a ledger's evidence, replay all of it, and verify the provers' attestations
///
/// Any node can provide the evidence. The command replays it one transaction after another. The result must match a head that
/// the named nodes signed, and the named provers must have proved every batch of the range from exactly this evidence.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim verify ledger --cluster venue --endpoint a:7400 --node-key 6ace85… --node-key da6de5… --prover-key 67dc93…
  seriatim verify ledger --cluster venue --endpoint a:7400 --node-key 6ace85… --prover-key 67dc93… --from 100 --to 200
  seriatim verify ledger … --save-replay today.copy                              and tomorrow, only the new batches:
  seriatim verify ledger … --replay-copy today.copy --resume --save-replay tomorrow.copy

By default, the replay starts with the first batch and trusts nobody. If the ledger has forgotten its first batches, start from
a copy of a replay: your own, or any prover's (`curl -o replay.copy http://prover:7680/v1/replay-copy`).

With --prover-key, you need not trust the source of the copy: everything that the replay takes from it is part of the evidence
that the provers attest. Without --prover-key, you trust the copy.

Exit code 0: everything holds. 1: a check failed, or could not be made.")]
pub(crate) struct LedgerArguments {
    #[command(flatten)]
    endpoints: Endpoints,
    /// The ledger's name
    #[arg(long, value_name = "NAME")]
    cluster: String,
    /// Key of a node that you trust; repeat for several
    #[arg(long = "node-key", value_name = "KEY", required = true, value_delimiter = ',')]
    node_keys: Vec<Party>,
    /// How many of these nodes must have signed the head [default: a majority of them]
    #[arg(long, value_name = "COUNT")]
    require_nodes: Option<usize>,
    /// Key of a prover that you trust; repeat for several. Without any, only the replay is checked. Of a removed prover,
    /// attestations from before its removal count
    #[arg(long = "prover-key", value_name = "KEY", value_delimiter = ',')]
    prover_keys: Vec<Party>,
    /// How many of these provers must agree on each batch
    #[arg(long, value_name = "COUNT", default_value_t = 1)]
    require_provers: usize,
    /// The first batch whose attestations are verified [default: the first one that is replayed]
    #[arg(long, value_name = "BATCH", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// The last batch whose attestations are verified [default: the newest, or the last that enough provers spoke of]
    #[arg(long, value_name = "BATCH")]
    to: Option<u64>,
    /// Start from this copy of a replay instead of the first batch
    #[arg(long, value_name = "FILE")]
    replay_copy: Option<PathBuf>,
    /// Skip the attestations from before the copy, which the run that saved it has verified
    #[arg(long, requires = "replay_copy")]
    resume: bool,
    /// Save a copy of the replay to this file when it ends, to start from it another time
    #[arg(long, value_name = "FILE")]
    save_replay: Option<PathBuf>,
    /// Save the evidence to this file, for `verify attestation`
    #[arg(long, value_name = "FILE")]
    save_evidence: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) async fn ledger(arguments: LedgerArguments) -> anyhow::Result<ExitCode> {
    let cluster = ClusterId::of_name(&arguments.cluster);
    let client = arguments.endpoints.client()?.ledger(cluster).connect()?;
    let start = start_replay(arguments.replay_copy.as_deref(), cluster)?;
    let start_batch = start.frontier().batch;
    let options = arguments.options(cluster, start_batch, &client).await?;
    let mut file = arguments.save_evidence.as_deref().map(EvidenceWriter::create).transpose()?;
    let mut written = Ok(());
    let (progress, mut done) = (progress::proofs(), 0);
    let on_record = |record: &BatchRecord, of: u64| {
        done += 1;
        progress(done, of.saturating_sub(start_batch));
        if let (Some(file), Ok(())) = (&mut file, &written) {
            written = file.write(record);
        }
    };
    let audited = if arguments.resume {
        client.resume_audit(&options, start, on_record).await
    } else {
        client.audit(&options, Some(start), on_record).await
    };
    let (audit, end) = audited.map_err(with_advice)?;
    written.and_then(|()| file.map_or(Ok(()), EvidenceWriter::finish)).context("writing the evidence")?;
    let problems = problems(&audit, &options);
    if arguments.json {
        println!("{:#}", view(&audit, start_batch, &problems));
    } else {
        print(&audit, &options, start_batch);
    }
    if !problems.is_empty() {
        bail!("the verification failed: {}", problems.join("; "));
    }
    if let Some(file) = &arguments.save_replay {
        save_replay(file, &end)?;
        eprintln!("Wrote {}: a copy of the replay up to batch {}", file.display(), end.frontier().batch);
    }
    Ok(ExitCode::SUCCESS)
}

impl LedgerArguments {
    /// The range to verify: by default from the end of the copy to the newest batch. With provers, it ends at the last batch that
    /// attestations of enough provers cover.
    async fn options(&self, cluster: ClusterId, start_batch: u64, client: &Client) -> anyhow::Result<AuditOptions> {
        let first_batch = self.from.unwrap_or(start_batch + 1);
        let last_batch = match (self.to, self.prover_keys.is_empty()) {
            (Some(to), _) => Some(to),
            (None, true) => None,
            // newer batches may not be attested yet
            (None, false) => {
                let status = client.proof_status(client::Consistency::Linearizable).await?;
                let spoken_of = status.spoken_of(&self.prover_keys, self.require_provers);
                Some(spoken_of).filter(|batch| *batch >= first_batch)
            }
        };
        let required = self.require_nodes.unwrap_or(self.node_keys.len() / 2 + 1);
        Ok(AuditOptions {
            nodes: TrustedNodes { cluster, keys: self.node_keys.clone(), required },
            provers: self.prover_keys.clone(),
            required: self.require_provers,
            first_batch,
            last_batch,
        })
    }
}

/// Adds advice if the first batches have been pruned.
fn with_advice(fault: AuditFault) -> anyhow::Error {
    let is_pruned = matches!(&fault, AuditFault::Problem(problem) if problem.kind == ProblemKind::PositionUnavailable);
    let fault = anyhow::Error::from(fault);
    if !is_pruned {
        return fault;
    }
    fault.context(
        "the ledger has forgotten its first batches: start from a copy of a replay, with --replay-copy FILE. Use one that an \
         earlier run saved with --save-replay, or get one from any prover (`curl -o FILE http://PROVER:7680/v1/replay-copy`)",
    )
}

fn problems(audit: &Audit, options: &AuditOptions) -> Vec<String> {
    let mut problems = audit.problems.clone();
    if !options.provers.is_empty() && audit.missing_batches > 0 {
        problems.push(format!("{} batches are not attested", audit.missing_batches));
    }
    if !audit.signed {
        problems.push("the end is not signed".to_owned());
    }
    problems
}

fn view(audit: &Audit, start_batch: u64, problems: &[String]) -> Value {
    json!({
        "begins_behind": start_batch,
        "batches": audit.batches,
        "transactions": audit.transactions,
        "signed": audit.signed,
        "attestations": audit.attestations,
        "attested_batches": audit.attested_batches,
        "attested_transactions": audit.attested_transactions,
        "missing_batches": audit.missing_batches,
        "refuted": audit.refuted,
        "inconclusive": audit.inconclusive,
        "problems": problems,
    })
}

fn print(audit: &Audit, options: &AuditOptions, start_batch: u64) {
    if start_batch > 0 {
        let trust = if options.provers.is_empty() || audit.batches == 0 {
            "the copy itself is trusted"
        } else {
            "its content is part of the evidence that provers attest"
        };
        println!("started: after batch {start_batch}, from a copy; {trust}");
    }
    println!(
        "replayed: {} transactions in {} batches; every outcome is correct",
        audit.transactions, audit.batches
    );
    if audit.signed {
        println!(
            "signed: the end of the replay is in a head that {} or more of the {} nodes signed",
            options.nodes.required,
            options.nodes.keys.len()
        );
    }
    if !options.provers.is_empty() {
        println!(
            "attested: {} batches of the range, with {} transactions, by {} or more of the {} provers",
            audit.attested_batches,
            audit.attested_transactions,
            options.required,
            options.provers.len()
        );
    }
}

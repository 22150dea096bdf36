//! `seriatim verify attestation`: verifies a prover's attestation without a solver.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, bail};
use checker::{Attestation, Frontier};
use clap::Args;
use client::DismissedProvers;
use client::trust::{HeadComparison, TrustFile};
use client::verdict::AttestationFile;
use json::verdict_name;
use ledger::{Head, Party};
use serde_json::json;

use super::parse_file;
use super::trust::{TrustAssumptions, TrustFileArgument};
use crate::cli::evidence::{EvidenceReader, start_replay};

/// Verify a prover's attestation for a range of batches
///
/// With --evidence, the command replays the batches, verifies their signatures, and compares the result with the
/// attestation. Without --evidence, only the prover's signature is checked. Works offline.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  curl -s http://a:7480/v1/attestations/17 | jq '.attestations[0]' > 17.json
  seriatim verify ledger --trust trust.toml --endpoint a:7400 \\
    --save-evidence e.bin
  seriatim verify attestation 17.json --trust trust.toml --evidence e.bin

Exit codes: 0 the attestation is valid and its verdict is `proved`, 1 otherwise.")]
pub(crate) struct AttestationArguments {
    /// Attestation file, in binary, hexadecimal or JSON; - reads standard input
    #[arg(value_name = "FILE")]
    file: PathBuf,
    #[command(flatten)]
    trust: TrustFileArgument,
    /// Without a trust file: key of a prover that you trust; repeat for several
    #[arg(long = "prover-key", value_name = "KEY", value_delimiter = ',')]
    prover_keys: Vec<Party>,
    /// Evidence file written by `verify ledger --save-evidence`. It must start at the first batch, unless you pass
    /// --replay-copy
    #[arg(long, value_name = "FILE")]
    evidence: Option<PathBuf>,
    /// Checkpoint at which the evidence starts. Required if the evidence does not start at the first batch
    #[arg(long, visible_alias = "checkpoint", value_name = "FILE", requires = "evidence")]
    replay_copy: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(super) fn verify_attestation(arguments: &AttestationArguments) -> anyhow::Result<ExitCode> {
    let AttestationFile { attestation, number, .. } =
        parse_file(&arguments.file, "attestation", AttestationFile::read)?;
    let mut assumptions = TrustAssumptions::default();
    if let Some(number) = number {
        assumptions.add(format!(
            "that this is attestation number {number} of the ledger (the number in the file is not signed)"
        ));
    }
    let provers = match arguments.trust.open(!arguments.prover_keys.is_empty())? {
        Some(file) => {
            check_against_trust_file(&file, &attestation, &mut assumptions).context("the attestation is not valid")?;
            vec![attestation.prover]
        }
        None if arguments.prover_keys.is_empty() => {
            bail!(
                "no trusted keys were specified: pass --trust FILE (created by `seriatim trust init`) or --prover-key"
            )
        }
        None => {
            assumptions.add("that the keys on the command line belong to the ledger's provers and are not retired");
            assumptions.add(
                "that the attested batches belong to your ledger (checking the ledger name and head requires a \
                 trust file)",
            );
            arguments.prover_keys.clone()
        }
    };
    attestation.verify_signature(&provers).context("the attestation is not valid")?;
    match (&arguments.evidence, &arguments.replay_copy) {
        (None, _) => assumptions.add("that this prover's verdict is correct (this command replayed no batches)"),
        (Some(_), Some(_)) => {
            assumptions.add("that the checkpoint matches the ledger's state (earlier batches were not replayed)")
        }
        (Some(_), None) => {}
    }
    let (statement, verdict) = (&attestation.findings.statement, &attestation.findings.verdict);
    let was_replayed = match &arguments.evidence {
        Some(file) => {
            replay_evidence(file, arguments.replay_copy.as_deref(), &attestation)?;
            true
        }
        None => false,
    };
    if arguments.json {
        println!(
            "{:#}",
            json!({
                "valid": verdict.is_proved(),
                "replayed": was_replayed,
                "attestation": json::attestation_to_json(0, &attestation),
                "taken_on_trust": assumptions.to_json(),
            })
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
            println!("  the attestation covers the signatures of these transactions");
        } else if verdict.is_proved() {
            println!(
                "  the attestation does not cover the signatures of these transactions, because the prover's \
                 release did not verify them"
            );
        }
        println!(
            "{}",
            if was_replayed {
                "proved: replaying the evidence gives exactly this result, and every signature in it is valid"
            } else {
                "not checked: whether the verdict is correct. To check it, pass --evidence"
            }
        );
        assumptions.print();
    }
    if !verdict.is_proved() {
        bail!("the prover did not prove these batches: {verdict}");
    }
    Ok(ExitCode::SUCCESS)
}

fn replay_evidence(file: &Path, checkpoint: Option<&Path>, attestation: &Attestation) -> anyhow::Result<()> {
    let statement = &attestation.findings.statement;
    let mut evidence = EvidenceReader::open(file)?;
    let mut replay = start_replay(checkpoint, statement.cluster)?;
    if replay.frontier().batch >= statement.first_batch {
        bail!(
            "the checkpoint is at batch {}, but must precede the first attested batch: use an earlier checkpoint",
            replay.frontier().batch
        );
    }
    let (mut replayed, mut dismissed) = (BTreeMap::new(), DismissedProvers::default());
    while replay.frontier().batch < statement.last_batch {
        let Some(record) = evidence.next_record()? else {
            bail!("{} ends with batch {}, before the last attested batch", file.display(), replay.frontier().batch);
        };
        let replayed_batch = client::replay_batch(&record, &mut replay).with_context(|| {
            format!(
                "either {} or the ledger itself is incorrect (to find out which, run `verify ledger` with the \
                 endpoints of all nodes)",
                file.display()
            )
        })?;
        dismissed.take(&record);
        if record.head.batch >= statement.first_batch {
            replayed.insert(record.head.batch, replayed_batch);
        }
    }
    let result = dismissed.permit(attestation).and_then(|()| client::compare(attestation, &replayed));
    result.map_err(|reason| anyhow::anyhow!("the attestation is not valid: {reason}"))
}

/// Checks that the attestation's prover was trusted at the last attested batch, according to the trust file. Also
/// checks that the attested history does not conflict with the trust file's newest head.
fn check_against_trust_file(
    file: &TrustFile,
    attestation: &Attestation,
    assumptions: &mut TrustAssumptions,
) -> anyhow::Result<()> {
    let (trust, statement, prover) = (file.trust(), &attestation.findings.statement, &attestation.prover);
    let Frontier { batch, next: size, log_root, unspent, log_time, epoch, .. } = statement.after;
    let end =
        Head { cluster: statement.cluster, group: statement.group, batch, size, log_root, unspent, log_time, epoch };
    let (comparison, newest) = (trust.compare_unsigned(&end)?, trust.newest().head.batch);
    if !trust.trusts_prover(prover, &statement.after) {
        let reason = if trust.all_provers().contains(prover) {
            "was retired before the last attested batch"
        } else {
            "is not in the trust file"
        };
        bail!("its prover {prover} {reason}");
    }
    assumptions.assume_genuine_trust_file(file);
    match comparison {
        None => bail!("the attested history conflicts with the signed head of batch {newest} in the trust file"),
        Some(HeadComparison::SameLog) => {}
        Some(_) => assumptions.add(format!(
            "that the attested batches belong to the ledger (they cannot be compared offline with batch {newest} \
             in the trust file)"
        )),
    }
    if !trust.keys().provers.keys.contains(prover) {
        assumptions.add(
            "that the attestation was signed before its prover was retired (anyone with the retired key could \
             still sign it)",
        );
    }
    Ok(())
}

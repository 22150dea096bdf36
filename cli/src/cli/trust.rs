//! `seriatim trust`: creates, shows and updates a trust file.

use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::{Args, Subcommand};
use client::trust::{Acceptance, Continuity, Fingerprint, HeadConflict, Trust, TrustFault, TrustFile, TrustUpdate};
use client::{quoted_text, visible_text};
use ledger::governance::Quorum;
use ledger::identifier::canonical_bytes;
use ledger::{Head, SignedHead};
use serde_json::{Value, json};

use super::backups::{ArchiveSourceArguments, format_log_time};
use super::endpoints::{Endpoints, EndpointsWithLedgerName};

/// The default name of a trust file.
pub(super) const TRUST_FILE: &str = "trust.toml";
const WAITING_NOTICE_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  # with the fingerprint from another participant
  seriatim trust init --endpoint a:7400 --fingerprint 48210-77315-…
  seriatim trust update --endpoint a:7400,b:7400,c:7400
  seriatim verify proof T-1.proof --strict --trust trust.toml

See docs/applications/trust.md.")]
pub(crate) struct TrustCommandArguments {
    /// The trust file
    #[arg(long, env = "SERIATIM_TRUST", value_name = "FILE", default_value = TRUST_FILE, global = true)]
    trust: PathBuf,
    /// Print JSON instead of text
    #[arg(long, global = true)]
    json: bool,
    #[command(subcommand)]
    command: TrustCommand,
}

#[derive(Debug, Subcommand)]
enum TrustCommand {
    /// Create a trust file from the keys that the nodes report
    Init {
        #[command(flatten)]
        endpoints: EndpointsWithLedgerName,
        /// Fail unless the ledger has this fingerprint. An earlier fingerprint is accepted if the governors have signed
        /// every change since
        #[arg(long, value_name = "DIGITS")]
        fingerprint: Option<Fingerprint>,
    },
    /// Show the fingerprint, the trusted keys and the latest recorded head. Works offline
    Show {
        /// Fail unless the file has this fingerprint
        #[arg(long, value_name = "DIGITS")]
        fingerprint: Option<Fingerprint>,
    },
    /// Apply key changes that the governors have signed, and check the ledger for a fork or rollback
    Update {
        #[command(flatten)]
        endpoints: Endpoints,
        /// Accept new keys with this fingerprint even though no trusted governor signed them. Obtain the fingerprint
        /// from a person you trust, not from the nodes
        #[arg(long, value_name = "FINGERPRINT")]
        accept: Option<Fingerprint>,
        /// Accept the ledger's current history after a fork, a rollback or pruning. The trust file retains the evidence
        #[arg(long)]
        accept_history: bool,
        #[command(flatten)]
        archive: ArchiveSourceArguments,
    },
}

pub(crate) async fn run(arguments: TrustCommandArguments) -> anyhow::Result<ExitCode> {
    let TrustCommandArguments { trust: path, json, command } = arguments;
    let result = match command {
        TrustCommand::Init { endpoints, fingerprint } => init(path, &endpoints.into(), fingerprint, json).await,
        TrustCommand::Show { fingerprint } => return show(path, fingerprint, json),
        TrustCommand::Update { endpoints, accept, accept_history, archive } => {
            let mut acceptance = Acceptance::default();
            (acceptance.keys, acceptance.history) = (accept, accept_history);
            update(path, &endpoints, &archive, acceptance, json).await
        }
    };
    result.map(|()| ExitCode::SUCCESS).inspect_err(|fault| print_fault(fault, json))
}

/// Checks that `--cluster`, if it is given, names the ledger of the trust file.
pub(super) fn check_ledger_name(trust: &Trust, cluster_name: Option<&str>) -> anyhow::Result<()> {
    match cluster_name.filter(|cluster_name| *cluster_name != trust.name()) {
        Some(cluster_name) => {
            anyhow::bail!(
                "the trust file is for ledger {}, not {}",
                quoted_text(trust.name()),
                quoted_text(cluster_name)
            )
        }
        None => Ok(()),
    }
}

/// Awaits `work`. If that takes longer than `WAITING_NOTICE_DELAY`, prints a notice that the command is waiting for the
/// nodes.
pub(super) async fn with_waiting_notice<T>(work: impl Future<Output = T>) -> T {
    let mut work = Box::pin(work);
    if let Ok(result) = tokio::time::timeout(WAITING_NOTICE_DELAY, &mut work).await {
        return result;
    }
    eprintln!("Waiting for the nodes, and for a head that enough of them have signed");
    work.await
}

/// Prints a command's error as JSON if `--json` was given.
pub(super) fn print_fault(fault: &anyhow::Error, as_json: bool) {
    if !as_json {
        return;
    }
    let mut view = json!({ "valid": false, "fault": super::explain::format_with_causes(fault) });
    if let Some(TrustFault::Unapproved { differences, found, .. }) = fault.downcast_ref() {
        (view["differences"], view["found_fingerprint"]) = (json!(differences), json!(found.to_string()));
    }
    if let Some(TrustFault::Conflict(conflict)) = fault.downcast_ref() {
        view["conflict"] = head_conflict_json(conflict);
    }
    println!("{view:#}");
}

async fn init(
    path: PathBuf,
    endpoints: &Endpoints,
    expected: Option<Fingerprint>,
    as_json: bool,
) -> anyhow::Result<()> {
    let trust = with_waiting_notice(Trust::fetch(&endpoints.client_builder()?.connect()?, expected)).await?;
    let file = TrustFile::create(path, trust)?;
    if as_json {
        let mut view = trust_file_json(&file);
        view["fingerprint_checked"] = json!(expected.is_some());
        println!("{view:#}");
        return Ok(());
    }
    println!("Wrote {}\n{}", visible_text(&file.path().to_string_lossy()), describe_trust(file.trust()));
    match expected {
        Some(expected) if expected == file.trust().fingerprint() => {
            println!("The fingerprint matches.")
        }
        Some(_) => {
            println!(
                "The fingerprint matches an earlier set of keys, and the governors have signed every change since."
            )
        }
        None => println!(
            "These keys were reported by the nodes and are not verified. Before you rely on them, compare the \
             fingerprint with a governor or another participant over a separate channel, such as by telephone."
        ),
    }
    Ok(())
}

fn show(path: PathBuf, expected: Option<Fingerprint>, as_json: bool) -> anyhow::Result<ExitCode> {
    let file = TrustFile::open(path).map_err(anyhow::Error::from).inspect_err(|fault| print_fault(fault, as_json))?;
    let trust = file.trust();
    let conflict = trust.conflict().map(|conflict| TrustFault::Conflict(Box::new(conflict.clone())).to_string());
    let fault = conflict.or_else(|| {
        let mismatched_fingerprint = expected.filter(|expected| *expected != trust.fingerprint())?;
        Some(format!(
            "the fingerprint is not {mismatched_fingerprint}. Run `seriatim trust update` on both trust files. If the \
             fingerprints still differ, the files trust different keys"
        ))
    });
    if as_json {
        let mut view = trust_file_json(&file);
        (view["valid"], view["fault"]) = (json!(fault.is_none()), json!(fault));
        println!("{view:#}");
    } else {
        println!("{}", describe_trust(trust));
    }
    fault.map_or(Ok(ExitCode::SUCCESS), |fault| Err(anyhow::anyhow!(fault)))
}

async fn update(
    path: PathBuf,
    endpoints: &Endpoints,
    archive: &ArchiveSourceArguments,
    acceptance: Acceptance,
    as_json: bool,
) -> anyhow::Result<()> {
    let mut file = TrustFile::open(path)?;
    let client = endpoints
        .without_unused_defaults(file.trust().cluster())
        .await
        .client_builder()?
        .ledger(file.trust().cluster())
        .connect()?
        .with_archive(archive.open().await?.map(|source| source.log_archive()));
    let previous_fingerprint = file.trust().fingerprint();
    let update = with_waiting_notice(file.update(&client, acceptance)).await?;
    update.warnings.iter().for_each(|warning| eprintln!("warning: {}", visible_text(warning)));
    if as_json {
        let mut view = trust_file_json(&file);
        view["update"] = trust_update_json(&update);
        println!("{view:#}");
        return Ok(());
    }
    let trust = file.trust();
    format_trust_update(&update, trust).iter().for_each(|line| println!("{line}"));
    println!(
        "fingerprint: {}{}",
        trust.fingerprint(),
        if previous_fingerprint == trust.fingerprint() { ", as before" } else { ", which is new" }
    );
    if !file.is_saved() {
        println!("not saved: the trust file is read-only");
    }
    Ok(())
}

/// Formats the result of a trust file update as lines of text.
pub(super) fn format_trust_update(update: &TrustUpdate, trust: &Trust) -> Vec<String> {
    let (previous, newest) = (update.previous.batch, trust.newest().head.batch);
    let mut lines = vec![match update.continuity {
        Continuity::Proved => {
            format!(
                "continues: the ledger is at batch {newest}, and still contains the previously recorded batch \
                 {previous}"
            )
        }
        Continuity::Restored(restored_batch) => format!(
            "RESTORED: the governors have signed a restore to batch {restored_batch}. Later batches were lost, at least up \
             to the previously recorded batch {previous}. The ledger is at batch {newest}"
        ),
        Continuity::Pruned => format!(
            "not compared: the ledger is at batch {newest}, and has pruned the previously recorded batch \
             {previous} under the retention period that its governors signed"
        ),
        Continuity::Accepted | _ => {
            format!(
                "accepted: the ledger at batch {newest}, without proof that it extends the previously recorded \
                 batch {previous}"
            )
        }
    }];
    if update.compared > 0 {
        lines.push(format!(
            "compared: the ledger contains {} that offline verification saved",
            super::text::format_count(update.compared, "head")
        ));
    }
    let describe_head = |head: &Head| {
        format!("the head of batch {} ({}), recorded during offline verification", head.batch, format_log_time(head))
    };
    lines.extend(update.lost.iter().map(|head| {
        format!("LOST: the ledger does not contain {}. Check its transactions again", describe_head(head))
    }));
    lines.extend(
        update.pruned.iter().map(|head| format!("not compared: the ledger has pruned {}", describe_head(head))),
    );
    lines.extend(update.differences.iter().map(|difference| format!("keys: {difference}")));
    lines
}

pub(super) fn trust_update_json(update: &TrustUpdate) -> Value {
    let (continuity, restored_to) = match update.continuity {
        Continuity::Proved => ("proved", None),
        Continuity::Restored(batch) => ("restored", Some(batch)),
        Continuity::Pruned => ("pruned", None),
        Continuity::Accepted | _ => ("accepted", None),
    };
    json!({
        "previous_head": json::head(&update.previous),
        "continuity": continuity,
        "restored_to_batch": restored_to,
        "differences": update.differences,
        "compared_heads": update.compared,
        "lost_heads": update.lost.iter().map(json::head).collect::<Value>(),
        "pruned_heads": update.pruned.iter().map(json::head).collect::<Value>(),
        "warnings": update.warnings,
    })
}

fn describe_trust(trust: &Trust) -> String {
    let keys = |quorum: &Quorum, duty: &str, empty_text: &str| match quorum.keys.len() {
        0 => empty_text.to_owned(),
        count => {
            let lines = quorum.keys.iter().map(|key| format!("\n             {key}"));
            format!("{} of {count} {duty}{}", quorum.required, lines.collect::<String>())
        }
    };
    let (current_keys, head) = (trust.keys(), &trust.newest().head);
    let mut rows = vec![
        ("ledger", quoted_text(trust.name())),
        ("fingerprint", trust.fingerprint().to_string()),
        (
            "governors",
            keys(
                &current_keys.governors,
                "must sign a key change",
                "none, so you must accept each key change yourself",
            ),
        ),
        ("nodes", keys(&current_keys.nodes, "must sign a head", "none")),
        ("provers", keys(&current_keys.provers, "must prove a batch", "none")),
        (
            "newest head",
            format!(
                "batch {} of {}, after {} transactions, in epoch {}",
                head.batch,
                format_log_time(head),
                head.size,
                head.epoch
            ),
        ),
    ];
    rows.extend(trust.retired().map(|(nodes, provers, epoch)| {
        let (nodes, node_count, provers) = (nodes.required, nodes.keys.len(), provers.keys.len());
        ("earlier", format!("up to epoch {epoch}: {nodes} of {node_count} nodes; provers: {provers}"))
    }));
    if !trust.uncompared().is_empty() {
        rows.push((
            "uncompared",
            format!(
                "heads recorded during offline verification: {}. Run `seriatim trust update` to check them \
                 against the ledger",
                trust.uncompared().len()
            ),
        ));
    }
    rows.extend(trust.past_conflicts().iter().map(|past| {
        let (replaced, found) = (&past.known.head, past.found.head.batch);
        (
            "left",
            format!(
                "the history with batch {} ({}) was replaced by the history with batch {found}; both heads are \
                 retained",
                replaced.batch,
                format_log_time(replaced)
            ),
        )
    }));
    rows.iter().map(|(name, text)| format!("{name:<12} {text}")).collect::<Vec<_>>().join("\n")
}

fn trust_file_json(file: &TrustFile) -> Value {
    let trust = file.trust();
    let quorum = |it: &Quorum| json!({ "required": it.required, "keys": it.keys.iter().map(ToString::to_string).collect::<Value>() });
    let retired_keys_json =
        |(nodes, provers, epoch)| json!({ "last_epoch": epoch, "nodes": quorum(nodes), "provers": quorum(provers) });
    json!({
        "valid": true,
        "file": file.path().to_string_lossy(),
        "saved": file.is_saved(),
        "ledger": trust.name(),
        "fingerprint": trust.fingerprint().to_string(),
        "governors": quorum(&trust.keys().governors),
        "nodes": quorum(&trust.keys().nodes),
        "provers": quorum(&trust.keys().provers),
        "changes": trust.changes(),
        "retired": trust.retired().map(retired_keys_json).collect::<Value>(),
        "newest_head": signed_head_json(trust.newest()),
        "uncompared_heads": trust.uncompared().iter().map(signed_head_json).collect::<Value>(),
        "conflict": trust.conflict().map(head_conflict_json),
        "past_conflicts": trust.past_conflicts().iter().map(head_conflict_json).collect::<Value>(),
    })
}

fn signed_head_json(signed: &SignedHead) -> Value {
    let signers: Value = signed.signatures.iter().map(|signature| signature.node.to_string()).collect();
    json!({ "head": json::head(&signed.head), "signers": signers, "canonical": hex::encode(canonical_bytes(signed)) })
}

fn head_conflict_json(conflict: &HeadConflict) -> Value {
    json!({ "summary": conflict.to_string(), "known": signed_head_json(&conflict.known), "found": signed_head_json(&conflict.found) })
}

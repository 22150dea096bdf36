//! `seriatim proof show`: shows how a batch is proved.

mod source;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use checker::attestation::ProofStatistics;
use checker::collect::{self, BatchClaims};
use checker::{Chunk, Replay, Verdict};
use clap::{Args, Subcommand};
use client::Numbered;
use json::verdict_name;
use ledger::batch::BatchRecord;
use ledger::change::DecodedChange;
use ledger::dependency::ConflictKind;
use ledger::entry::ConfigurationChange;
use ledger::setting::Setting;
use prover::graph::Graph;
use prover::scope::ProofScope;
use prover::{ENCODER_VERSION, ProofReport, Prover, ProverSettings, TimedQuery, export};
use seams::saturating;
use serde_json::{Value, json};

use super::backups::describe_offline_head;
use super::text::{format_count, format_micros};
use super::{drawing, output, progress};
use source::EvidenceArguments;

/// The maximum number of transactions that `seriatim proof show` prints in each of two lists: the critical path, and
/// the rejected transactions.
const PRINTED_TRANSACTIONS_MAX: usize = 12;

/// Show how batches are proved.
#[derive(Debug, Subcommand)]
pub(crate) enum ProofCommand {
    Show(ShowArguments),
}

/// Show how a batch is proved: its conflicts, dependency chains, components, patterns, verdict and attestations
///
/// The command fetches the batch's evidence and proves it on this machine. It first replays the ledger up to the batch,
/// so it does not rely on any node for the preceding state.
#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  seriatim proof show
  seriatim proof show 17 --endpoint a:7400
  # draws the dependency graph, including conflicts between transactions
  seriatim proof show 17 --svg 17.svg
  # writes the proof as SMT-LIB 2; `z3` or `cvc5` must answer `unsat` for each file
  seriatim proof show 17 --smt-lib 17
  # a batch that the nodes have pruned, with or without a running node
  seriatim proof show 17 --archive /backups/venue --key-file backup.key

Kinds of conflicts: read after write (spends or references an output that another transaction
creates), write after write (both consume the same output), write after read (consumes an output
that another references). A transaction also reads the signing policy of each signer, and a policy
change writes it.")]
pub(crate) struct ShowArguments {
    /// Number of the batch [default: the latest batch with transactions]
    #[arg(value_name = "BATCH", value_parser = clap::value_parser!(u64).range(1..))]
    batch: Option<u64>,
    #[command(flatten)]
    source: EvidenceArguments,
    /// Draw the dependency graph into this SVG file
    #[arg(long, value_name = "FILE")]
    svg: Option<PathBuf>,
    /// Write the batch, its patterns and the lemmas to this directory in SMT-LIB 2 format
    #[arg(long, value_name = "DIRECTORY")]
    smt_lib: Option<PathBuf>,
    /// Print JSON instead of text
    #[arg(long)]
    json: bool,
}

pub(crate) async fn run(command: ProofCommand) -> anyhow::Result<ExitCode> {
    match command {
        ProofCommand::Show(arguments) => show(arguments).await,
    }
}

/// A batch with its whole dependency graph, and the results of proving it.
struct ProvedBatch {
    record: BatchRecord,
    graph: Graph,
    verdict: Verdict,
    statistics: ProofStatistics,
    pattern_count: usize,
    solver_results: Vec<TimedQuery>,
    scope: ProofScope,
    lemma_count: usize,
    chunks: Vec<Chunk>,
    attestations: Vec<Numbered>,
}

async fn show(arguments: ShowArguments) -> anyhow::Result<ExitCode> {
    let evidence = Box::pin(arguments.source.fetch(arguments.batch)).await?;
    let proved_batch = prove(evidence.record, evidence.replay, evidence.attestations)?;
    if let Some(file) = &arguments.svg {
        output::write_report_file(
            file,
            &drawing::render_svg(&format!("Batch {}", proved_batch.record.head.batch), &proved_batch.graph),
        )?;
        eprintln!("Wrote {}", file.display());
    }
    if let Some(directory) = &arguments.smt_lib {
        write_smt_files(directory, &Vec::from_iter(&proved_batch.chunks))?;
    }
    if arguments.json {
        let mut view = to_json(&proved_batch);
        view["offline_head"] = json!(evidence.offline_head.map(|signed| json::head(&signed.head)));
        println!("{view:#}");
    } else {
        print(&proved_batch);
        if let Some(signed) = &evidence.offline_head {
            println!("  {:<22} {}", "offline", describe_offline_head(signed));
        }
    }
    Ok(if proved_batch.verdict.is_proved() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

fn write_smt_files(directory: &Path, chunks: &[&Chunk]) -> anyhow::Result<()> {
    std::fs::create_dir_all(directory)
        .with_context(|| format!("cannot create the directory {}", directory.display()))?;
    let bar = progress::new_bar("Exporting the batch", "obligations");
    let progress = |_, total: usize| {
        bar.set_length(total.try_into().unwrap_or(u64::MAX));
        bar.inc(1);
    };
    let batch = export::batch_files(chunks, &progress).context("the batch cannot be exported")?;
    bar.finish_and_clear();
    let facts = batch.facts.context(
        "the batch's facts contradict each other, so `unsat` would prove nothing. Run `seriatim verify ledger`, and report \
         this as a bug if it passes",
    )?;
    let (patterns, lemmas) = (export::pattern_files(chunks)?, export::lemma_files());
    for file in patterns.iter().chain(&lemmas).chain([&batch.proof, &facts]) {
        output::write_report_file(&directory.join(format!("{}.smt2", file.name)), &file.text)?;
    }
    eprintln!("Wrote {} obligations to {}", patterns.len() + lemmas.len() + 2, directory.display());
    eprintln!(
        "{}.smt2 is the whole batch, and {}.smt2 shows that its facts are consistent. The other files are its patterns and the lemmas",
        batch.proof.name, facts.name
    );
    Ok(())
}

fn prove(record: BatchRecord, mut replay: Replay, attestations: Vec<Numbered>) -> anyhow::Result<ProvedBatch> {
    let batch_claims = BatchClaims::from_record(&record)?;
    let unsplit = collect::build_chunks_with_limit(&batch_claims, &replay, usize::MAX);
    let [unsplit] = unsplit.as_slice() else { bail!("the batch's transactions are not contiguous") };
    let graph = Graph::from_chunk(unsplit)
        .map_err(|finding| anyhow::anyhow!("the evidence does not form a graph: {finding}"))?;
    let chunks: Vec<Chunk> = collect::chunks(&batch_claims, &replay);
    let (scope, lemmas) =
        (ProofScope::from_chunks(&[unsplit])?, prover::lemmas::prove_once().map_err(anyhow::Error::msg)?);
    let ProofReport { verdict, statistics, pattern_digests: patterns, queries: solver_results, .. } =
        Prover::new(ProverSettings::default()).check_batch(&Vec::from_iter(&chunks), &mut replay);
    let patterns = patterns.len();
    Ok(ProvedBatch {
        record,
        graph,
        verdict,
        statistics,
        pattern_count: patterns,
        solver_results,
        scope,
        lemma_count: lemmas,
        chunks,
        attestations,
    })
}

/// Describes each property that Z3 has proved about the batch.
fn proved_statements(ProvedBatch { verdict, graph, scope, .. }: &ProvedBatch) -> Vec<String> {
    let ProofScope {
        output_count: outputs,
        multi_transaction_output_count: shared_outputs,
        terms_and_note_count: terms_and_notes,
        group_count: groups,
        signed_head_count: signed_heads,
        command_count: commands,
    } = *scope;
    let transactions = graph.nodes.len();
    let statements = [
        (
            transactions,
            "running the transactions one at a time, in log order, gives their outcomes and the final state".to_owned(),
        ),
        (
            outputs,
            format!("no output is spent twice or before its creation (outputs: {outputs}, shared: {shared_outputs})"),
        ),
        (
            terms_and_notes,
            format!("no terms or reference commits twice in this batch (checked: {terms_and_notes})"),
        ),
        (groups, format!("each atomic group commits or fails as a whole (groups: {groups})")),
        (
            transactions,
            format!("the order respects every stamp and signed head (signed heads: {signed_heads})"),
        ),
        (
            commands,
            format!("this assumes the outputs that each command selected or lacked (commands: {commands})"),
        ),
    ];
    statements
        .into_iter()
        .filter(|(count, _)| verdict.is_proved() && *count > 0)
        .map(|(_, statement)| statement)
        .collect()
}

/// The sizes of the connected components, with the number of components of each size.
fn component_sizes(graph: &Graph) -> BTreeMap<usize, usize> {
    let mut members: BTreeMap<usize, usize> = BTreeMap::new();
    for node in &graph.nodes {
        *members.entry(node.connected_component_index).or_default() += 1;
    }
    let mut sizes = BTreeMap::new();
    for size in members.into_values() {
        *sizes.entry(size).or_default() += 1;
    }
    sizes
}

fn to_json(proved_batch: &ProvedBatch) -> Value {
    let ProvedBatch {
        record, graph, verdict, statistics, pattern_count: patterns, solver_results, attestations, ..
    } = proved_batch;
    let sequence = |index: &usize| graph.nodes.get(*index).map(|node| node.sequence.get());
    json!({
        "batch": record.head.batch,
        "head": json::head(&record.head),
        "evidence": Chunk::digest(&proved_batch.chunks).to_string(),
        "configuration": record.change.as_ref().map(describe_configuration_change),
        "transactions": graph.nodes.len(),
        "rejected": graph.nodes.iter().filter(|node| node.rejection_name.is_some()).count(),
        "conflicts": {
            "read_after_write": graph.conflict_count(ConflictKind::ReadAfterWrite),
            "write_after_write": graph.conflict_count(ConflictKind::WriteAfterWrite),
            "write_after_read": graph.conflict_count(ConflictKind::WriteAfterRead),
        },
        "levels": graph.dependency_level_count,
        "width": graph.parallelism_max,
        "critical_path": graph.critical_path.iter().filter_map(sequence).collect::<Vec<_>>(),
        "components": graph.connected_component_count,
        "component_sizes": component_sizes(graph).iter().map(|(size, count)| json!({ "transactions": size, "count": count })).collect::<Vec<_>>(),
        "windows": statistics.windows,
        "patterns": patterns,
        "pattern_hits": statistics.pattern_hits,
        "pattern_misses": statistics.pattern_misses,
        "solver_checks": statistics.solver_checks,
        "solver_us": statistics.solver_us,
        "total_us": statistics.total_us,
        "answers": solver_results.iter().map(solver_result_json).collect::<Vec<_>>(),
        "encoder": ENCODER_VERSION,
        "lemmas": proved_batch.lemma_count,
        "proved": proved_statements(proved_batch),
        "verdict": verdict_name(verdict),
        "why": (!verdict.is_proved()).then(|| verdict.to_string()),
        "attestations": attestations.iter().map(|it| json::attestation_to_json(it.number, &it.attestation)).collect::<Vec<_>>(),
    })
}

fn solver_result_json(result: &TimedQuery) -> Value {
    json!({
        "pattern": result.pattern_digest.to_string(),
        "transactions": result.transaction_count,
        "audit": result.is_cache_audit,
        "proved": result.is_proved,
        "us": query_duration_micros(result),
    })
}

fn query_duration_micros(result: &TimedQuery) -> u64 {
    saturating::micros(result.duration)
}

/// Formats the median and the maximum duration of the Z3 queries, including their encoding.
fn solver_time_summary(solver_results: &[TimedQuery]) -> Option<String> {
    let mut sorted: Vec<&TimedQuery> = solver_results.iter().collect();
    sorted.sort_by_key(|result| result.duration);
    let (middle, slowest) = (sorted.get(sorted.len() / 2)?, sorted.last()?);
    let [median, longest] = [middle, slowest].map(|result| format_micros(query_duration_micros(result)));
    Some(format!("median {median}, slowest {longest} (pattern {})", slowest.pattern_digest))
}

fn print_row(name: &str, value: impl std::fmt::Display) {
    println!("  {name:<16} {value}");
}

fn print(proved_batch: &ProvedBatch) {
    let ProvedBatch { record, graph, verdict, attestations, .. } = proved_batch;
    println!("batch {}  {}", record.head.batch, verdict_name(verdict));
    let rejected: Vec<_> = graph.nodes.iter().filter(|node| node.rejection_name.is_some()).collect();
    print_row(
        "transactions",
        format!("{} committed, {} rejected", graph.nodes.len() - rejected.len(), rejected.len()),
    );
    for node in rejected.iter().take(PRINTED_TRANSACTIONS_MAX) {
        let winner = node.conflict_winner.map_or_else(String::new, |winner| format!(", lost to {winner}"));
        let reason = node.rejection_name.unwrap_or("");
        print_row("rejected", format!("{} {} ({reason}{winner})", node.sequence, node.transaction));
    }
    if let Some(change) = &record.change {
        print_row("configuration", describe_configuration_change(change));
    }
    for (number, statement) in proved_statements(proved_batch).into_iter().enumerate() {
        print_row(if number == 0 { "Z3 proved" } else { "" }, statement);
    }
    match verdict.is_proved() {
        true => print_row(
            "replay checked",
            "every rule, including signatures, the state before the batch and the Merkle root",
        ),
        false => print_row("why", verdict),
    }
    for Numbered { number, attestation } in attestations {
        let (findings, prover) = (&attestation.findings, attestation.prover);
        let batches = match (findings.statement.first_batch, findings.statement.last_batch) {
            (first, last) if first == last => format!("batch {first}"),
            (first, last) => format!("batches {first} to {last}"),
        };
        let signatures = if attestation.covers_signatures() { "covered" } else { "not covered" };
        print_row("attested", format!("{} by prover {prover}", verdict_name(&findings.verdict)));
        print_row(
            "",
            format!("attestation {number}, for {batches} ({}; signatures {signatures})", findings.versions.solver),
        );
    }
    if attestations.is_empty() {
        print_row("attested", "not yet");
    }
    println!();
    print_dependencies(graph);
    print_solver_work(proved_batch);
}

fn print_dependencies(graph: &Graph) {
    let [read_after_write, write_after_write, write_after_read] =
        [ConflictKind::ReadAfterWrite, ConflictKind::WriteAfterWrite, ConflictKind::WriteAfterRead]
            .map(|kind| graph.conflict_count(kind));
    if read_after_write + write_after_write + write_after_read == 0 {
        return print_row("conflicts", "none, so the transactions can run in parallel");
    }
    print_row(
        "conflicts",
        format!(
            "{read_after_write} read after write, {write_after_write} write after write, {write_after_read} write \
             after read"
        ),
    );
    let largest = component_sizes(graph).into_keys().next_back().unwrap_or_default();
    print_row(
        "parallelism",
        format!(
            "up to {} at once, in {}; the largest has {largest}",
            format_count(graph.parallelism_max, "transaction"),
            format_count(graph.connected_component_count, "independent group")
        ),
    );
    let path = graph.critical_path.iter().filter_map(|index| graph.nodes.get(*index)).take(PRINTED_TRANSACTIONS_MAX);
    let path: Vec<String> = path.map(|node| node.sequence.to_string()).collect();
    let ellipsis = if graph.critical_path.len() > PRINTED_TRANSACTIONS_MAX { " ▸ …" } else { "" };
    let length = format_count(graph.critical_path.len(), "transaction");
    print_row("longest chain", format!("{length}, at log positions {}{ellipsis}", path.join(" ▸ ")));
}

fn print_solver_work(proved_batch: &ProvedBatch) {
    let ProvedBatch { verdict, statistics, pattern_count, solver_results, lemma_count, .. } = proved_batch;
    print_row(
        "obligations",
        format!(
            "{}, with {}: {} from the cache, {} newly proved",
            statistics.windows,
            format_count(pattern_count, "pattern"),
            statistics.pattern_hits,
            statistics.pattern_misses
        ),
    );
    if verdict.is_proved() {
        print_row("lemmas", format!("{lemma_count} proved, for encoder version {ENCODER_VERSION}"));
    }
    let [total, solver] = [statistics.total_us, statistics.solver_us].map(format_micros);
    print_row(
        "time",
        format!("{total}, of which {solver} for {}", format_count(statistics.solver_checks, "Z3 query")),
    );
    solver_time_summary(solver_results).into_iter().for_each(|times| print_row("time per query", times));
}

fn describe_configuration_change(change: &ConfigurationChange) -> String {
    let decoded = DecodedChange::decode_with_newest_protocol(change);
    if let DecodedChange::GovernorSigned(signed) = &decoded {
        let signers: Vec<String> = signed.signatures.keys().map(ToString::to_string).collect();
        return format!(
            "{}; signed by {}",
            json::governance::describe_effects(&signed.change).join("; "),
            signers.join(", ")
        );
    }
    if let DecodedChange::Setting(Setting::KeepReferences(keep_ms)) = decoded {
        let period = keep_ms.map(|keep| humantime::format_duration(std::time::Duration::from_millis(keep)).to_string());
        return format!("references are remembered for {}", period.as_deref().unwrap_or("ever"));
    }
    if let DecodedChange::Setting(Setting::PruneUnattested(is_allowed)) = decoded {
        return format!("pruning of unattested batches is {}", if is_allowed { "allowed" } else { "denied" });
    }
    if let DecodedChange::Setting(Setting::PruneUnarchived(is_allowed)) = decoded {
        return format!("pruning of unarchived batches is {}", if is_allowed { "allowed" } else { "denied" });
    }
    if let DecodedChange::Setting(Setting::AcknowledgeGap { first_batch, last_batch }) = decoded {
        return format!("batches {first_batch} to {last_batch} are acknowledged as unproved");
    }
    if decoded == DecodedChange::Setting(Setting::MakePrivate) {
        return "the ledger is made private".to_owned();
    }
    let list = |keys: &[ledger::Party]| keys.iter().map(ToString::to_string).collect::<Vec<_>>().join(", ");
    match change {
        ConfigurationChange::AddValidators(keys) => format!("validators added: {}", list(keys)),
        ConfigurationChange::RemoveValidators(keys) => format!("validators removed: {}", list(keys)),
        ConfigurationChange::AddProvers(keys) => format!("provers added: {}", list(keys)),
        ConfigurationChange::RemoveProvers(keys) => format!("provers removed: {}", list(keys)),
        ConfigurationChange::RequireCertificates(count) => format!("certificates required: {count}"),
        ConfigurationChange::RequireProvers(count) => format!("provers required: {count}"),
        ConfigurationChange::RegisterNode { node, key } => format!("node {node} registered: {key}"),
        ConfigurationChange::KeepHistory(None) => "history is kept for ever".to_owned(),
        ConfigurationChange::KeepHistory(Some(keep_ms)) => {
            format!("history is kept for {}", humantime::format_duration(std::time::Duration::from_millis(*keep_ms)))
        }
        ConfigurationChange::RaiseProtocol(version) => format!("protocol {version} activated"),
    }
}

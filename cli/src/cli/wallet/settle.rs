//! `seriatim wallet settle`: settles a trade file by running the desk engine in this process with one party's keys.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, IsTerminal, Write};
use std::os::fd::AsFd;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Arc;

use ::desk::LineReportView;
use anyhow::{Context, anyhow, bail};
use bytes::{Bytes, BytesMut};
use clap::Args;
use client::party_file::PartyFile;
use client::{AddressBook, Client, Consistency, Signer};
use desk_engine::{
    ContentionStrategySettings, DateOrder, DecimalMark, DeskDisk, DeskFault, Engine, EngineOptions, FileFault,
    FileOptions, KeyDirectory, KeyService, LineReport, LineStatus, LocalDisk, MappingStore, SavedMapping, SpooledFile,
    TradeFileExecution, UnrestrictedCaller,
};
use futures::{StreamExt, stream};
use tokio::io::AsyncReadExt;
use tokio::task::spawn_blocking;

use super::file_questions::{prompt_for_choice, question_text, sanitise_for_terminal};
use super::keyring::Keyring;
use crate::cli::output::ensure_not_key_file;
use crate::cli::progress;
use crate::cli::signals::{EXIT_INTERRUPTED, wait_for_stop_request};

/// The strategy for funding payments without input conflicts. It is the same as a desk's default.
const DEFAULT_FUNDING_STRATEGY: &str = "shards:4:200";
/// The size of each read from the trade file, in bytes.
const FILE_READ_BUFFER_BYTES: usize = 256 * 1024;
/// The maximum number of trade file lines whose results are printed in one write.
const LINE_REPORTS_PER_WRITE_MAX: usize = 256;

#[derive(Debug, Args)]
#[command(after_help = "\
An example trade file in CSV:
  reference,side,counterparty,quantity,security,amount,currency
  T-1,buy,bob,5,BOND,502.50,USD

  seriatim wallet --key alice.key settle trades.csv --dry-run
  seriatim wallet --key alice.key settle trades.csv --output answer.csv

A trade settles once both parties have submitted it with the same reference, in either order.
Resubmitting a file does not settle anything twice. Parties and symbols are looked up in the address
book (`seriatim wallet name`). If an asset has a description, its amounts in a file are always in
whole units, even without a decimal point.

The exit code is 1 if any line fails. See docs/desk/files.md.")]
pub(super) struct SettleArguments {
    /// CSV, a workbook (xlsx, xls, ods), or XML with ISO 20022 settlement instructions (sese.023); - for standard input
    file: PathBuf,
    /// Show how each line is interpreted, without settling anything
    #[arg(long)]
    dry_run: bool,
    /// Write a response file (CSV or ISO 20022) with the outcome of each line; - for standard output
    #[arg(long, short, value_name = "FILE")]
    output: Option<PathBuf>,
    /// The decimal separator, if the file is ambiguous
    #[arg(long, value_name = "point|comma")]
    decimal_mark: Option<DecimalMark>,
    /// Whether dates put the day or the month first, if the file is ambiguous
    #[arg(long, value_name = "dmy|mdy")]
    date_order: Option<DateOrder>,
    /// Map column headings to their meanings, such as Account:party,Fee:ignore
    #[arg(long, value_name = "HEADING:MEANING,...")]
    columns: Vec<String>,
    /// The sheet to read, if several sheets of a workbook could contain trades
    #[arg(long, value_name = "NAME")]
    sheet: Option<String>,
    /// Whether to read or skip hidden rows
    #[arg(long, value_name = "read|skip")]
    hidden_rows: Option<String>,
    /// Whether to use the stored or the displayed value of a cell that is displayed rounded
    #[arg(long, value_name = "stored|shown")]
    number_cells: Option<String>,
    /// Settle the rows even if a title, such as "Cancelled trades", suggests that they should not be settled as written
    #[arg(long, value_name = "ignore")]
    titles: Option<String>,
    /// Use this saved mapping, or `none` [default: the mapping saved for the file's header]
    #[arg(long, value_name = "NAME")]
    mapping: Option<String>,
    /// Save your answers and the file's header as a mapping with this name, even in a dry run
    #[arg(long, value_name = "NAME")]
    save_mapping: Option<String>,
    /// File that stores the saved mappings, which may be a desk's [default: KEY.desk/mappings.toml]
    #[arg(long, value_name = "FILE")]
    mappings: Option<PathBuf>,
    /// Archive the wallet's journal (in KEY.desk) and rebuild it from the ledger. Use this after the ledger was
    /// restored, or with a new `seriatim dev` cluster
    #[arg(long)]
    new_journal: bool,
    /// Keep the journal even though pruning makes it impossible to check that the ledger was not restored from a
    /// backup. Confirm this with the ledger's operator first
    #[arg(long, conflicts_with = "new_journal")]
    same_ledger: bool,
}

/// The client, keys and global wallet options that `settle` uses.
pub(super) struct SettleContext {
    pub(super) client: Client,
    pub(super) keys: Keyring,
    pub(super) key_file: PathBuf,
    pub(super) address_book_file: PathBuf,
    pub(super) is_json_output: bool,
}

pub(super) async fn run(wallet: SettleContext, arguments: SettleArguments) -> anyhow::Result<ExitCode> {
    if wallet.is_json_output && arguments.output.as_deref().is_some_and(is_standard_stream) {
        bail!("--json and `--output -` both write to standard output: pass a file name to --output");
    }
    wallet.keys.require_spend_quorum().context("`settle` needs a quorum on this machine, and cannot be prepared")?;
    let input = open_input(&arguments.file)?;
    if let Some(output) = arguments.output.as_deref().filter(|path| !is_standard_stream(path)) {
        check_output_path(output, &input, &wallet)?;
    }
    // Check that the ledger is reachable first, because the desk engine would otherwise wait for it indefinitely.
    wallet.client.position(Consistency::Linearizable).await?;
    let engine = match Engine::open(wallet.client.clone(), desk_engine_options(&wallet, arguments.new_journal)?) {
        Err(DeskFault::InUse(_)) => {
            bail!("another file is being settled with this key: wait for that command to finish")
        }
        opened => opened?,
    };
    if arguments.same_ledger {
        engine.follower().assume_ledger_continuity();
    }
    engine.names().warnings().iter().for_each(|warning| eprintln!("warning: {}", warning.text));
    let settle_file = async {
        let file = engine
            .spool()
            .receive(file_byte_stream(input))
            .await
            .with_context(|| format!("reading {}", arguments.file.display()))?;
        engine.wait_until_started().await;
        let run = start_trade_file_execution(&engine, &file, &arguments, &wallet).await?;
        tokio::select! {
            () = wait_for_stop_request(false) => exit_interrupted(arguments.dry_run),
            result = report_results(run, &arguments, wallet.is_json_output) => result,
        }
    };
    let mut engine_task = tokio::spawn(Arc::clone(&engine).run());
    tokio::select! {
        // Cancelling either branch is safe: in-flight transactions are stored in the outbox, and the next run completes
        // them.
        fault = &mut engine_task => Err(fault?.into()),
        result = settle_file => result,
    }
}

/// Reports the interruption and exits immediately, without waiting for output that a pager is blocking.
fn exit_interrupted(dry_run: bool) -> ! {
    let advice = match dry_run {
        true => "Nothing was settled.",
        false => "More lines may have settled than are shown. Run the same command again: nothing settles twice.",
    };
    drop(writeln!(io::stderr(), "\nInterrupted: the results are incomplete. {advice}"));
    std::process::exit(EXIT_INTERRUPTED.into())
}

fn is_standard_stream(path: &Path) -> bool {
    path == Path::new("-")
}

fn open_input(path: &Path) -> anyhow::Result<File> {
    let open_result = match is_standard_stream(path) {
        true => io::stdin().as_fd().try_clone_to_owned().map(File::from),
        false => File::open(path),
    };
    let file = open_result.with_context(|| format!("reading {}", path.display()))?;
    if file.metadata()?.is_dir() {
        bail!("{} is a directory: specify a single file", path.display());
    }
    Ok(file)
}

/// Fails before anything is settled if the response file cannot be written, or would replace a key or a file that this
/// command reads.
fn check_output_path(output: &Path, input: &File, wallet: &SettleContext) -> anyhow::Result<()> {
    if output.extension().is_some_and(|it| ["xlsx", "xls", "ods"].iter().any(|kind| it.eq_ignore_ascii_case(kind))) {
        bail!(
            "--output {}: the results for a workbook are written as CSV, so the file name must end with .csv",
            output.display()
        );
    }
    let unwritable_message = || format!("the response file cannot be written to {}", output.display());
    let Ok(existing) = fs::metadata(output) else {
        return File::create_new(output).and_then(|_| fs::remove_file(output)).with_context(unwritable_message);
    };
    ensure_not_key_file(output)?;
    let read =
        [(input.metadata(), "the file to settle"), (fs::metadata(&wallet.address_book_file), "the address book")];
    for (other, description) in read {
        if existing.is_file() && other.is_ok_and(|other| (other.dev(), other.ino()) == (existing.dev(), existing.ino()))
        {
            bail!("--output {} is {description}: choose another file", output.display());
        }
    }
    // Skip pipes, because opening and closing a pipe would signal end of file to its reader.
    if existing.is_file() || existing.is_dir() {
        File::options().write(true).open(output).with_context(unwritable_message)?;
    }
    Ok(())
}

fn file_byte_stream(input: File) -> impl futures::Stream<Item = io::Result<Bytes>> {
    stream::try_unfold(tokio::fs::File::from_std(input), |mut input| async move {
        let mut chunk = BytesMut::with_capacity(FILE_READ_BUFFER_BYTES);
        Ok((input.read_buf(&mut chunk).await? > 0).then(|| (chunk.freeze(), input)))
    })
}

fn desk_engine_options(wallet: &SettleContext, new_journal: bool) -> anyhow::Result<EngineOptions> {
    // Map `NAME.party` to `NAME.key`, so that both files use the same journal directory.
    let key_file = &wallet.key_file;
    let key_file =
        if PartyFile::beside(key_file) == *key_file { key_file.with_extension("key") } else { key_file.clone() };
    let mut data_dir = key_file.into_os_string();
    data_dir.push(".desk");
    let data_dir = PathBuf::from(data_dir);
    // Use the party's name from the address book. Otherwise, use the key file's name if no other party has it.
    let (book, party) = (AddressBook::load(&wallet.address_book_file)?, wallet.keys.party());
    let stem =
        wallet.key_file.file_stem().and_then(|stem| KeyDirectory::party_name_from_stem(&stem.to_string_lossy()).ok());
    let name = book.name_of(&party).map(str::to_owned).or(stem.filter(|stem| book.party(stem).is_err()));
    let name = name.unwrap_or_else(|| format!("key-{party}").chars().take("key-".len() + 16).collect());
    Ok(EngineOptions {
        disk: Arc::new(LocalDisk),
        key_service: Arc::new(SinglePartyKeys::new(name, &wallet.keys)),
        address_book_path: wallet.address_book_file.clone(),
        contention_strategies: ContentionStrategySettings {
            default_strategy: DEFAULT_FUNDING_STRATEGY.parse()?,
            asset_overrides: Vec::new(),
        },
        data_dir,
        rebuild_journal: new_journal,
    })
}

#[derive(Debug)]
struct SinglePartyKeys {
    party_name: String,
    signer: Arc<dyn Signer>,
    /// The party file, which is used instead of `signer` if the party has a stored party file or a signing policy.
    party_file: Option<PartyFile>,
}

impl SinglePartyKeys {
    fn new(name: String, keys: &Keyring) -> Self {
        let mut file = keys.party_file();
        file.keys = keys.keys_matching(|_| true).into_iter().map(|key| key.source).collect();
        let uses_file = keys.stored_party_file_path().is_some() || keys.policy_status.policy().is_some();
        Self { party_name: name, signer: keys.signer(), party_file: uses_file.then_some(file) }
    }
}

impl KeyService for SinglePartyKeys {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        Ok(BTreeMap::from_iter(
            self.party_file.is_none().then(|| (self.party_name.clone(), Arc::clone(&self.signer))),
        ))
    }

    fn party_files(&self) -> Result<BTreeMap<String, Result<PartyFile, DeskFault>>, DeskFault> {
        Ok(self.party_file.iter().map(|file| (self.party_name.clone(), Ok(file.clone()))).collect())
    }

    fn create_key(&self, _name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        Err(DeskFault::InvalidSettings("a wallet has one key".to_owned()))
    }
}

/// Resolves any ambiguities in the file, prompting the user if possible, and then starts settling it.
async fn start_trade_file_execution(
    engine: &Engine,
    file: &SpooledFile,
    arguments: &SettleArguments,
    wallet: &SettleContext,
) -> anyhow::Result<TradeFileExecution> {
    let (files, json) = (engine.trade_file_service(), wallet.is_json_output);
    let mut options =
        FileOptions { default_party: Some(wallet.keys.party().address()), ..arguments.trade_file_options()? };
    let save_as =
        arguments.save_mapping.as_deref().map(|name| SavedMapping::validate_name("save-mapping", name)).transpose()?;
    let disk: Arc<dyn DeskDisk> = Arc::new(LocalDisk);
    let mappings = match &arguments.mappings {
        Some(path) if !path.exists() && save_as.is_none() => {
            bail!("--mappings {}: there is no such file", path.display())
        }
        Some(path) => MappingStore::new(&disk, path.clone()),
        None => Arc::clone(files.mappings()),
    };
    let may_prompt = !is_standard_stream(&arguments.file) && io::stdin().is_terminal() && io::stderr().is_terminal();
    let reviewed_file = loop {
        let ambiguities = match files.review(&UnrestrictedCaller, file.clone(), options.clone(), &mappings).await {
            Ok(reviewed_file) => break reviewed_file,
            Err(fault) if json => return Err(anyhow::Error::new(fault).context("nothing was settled")),
            Err(FileFault::Ambiguous(ambiguities)) => ambiguities,
            Err(fault) => bail!("nothing was settled: {fault}"),
        };
        if !may_prompt {
            let columns =
                ambiguities.field_mapping_report.iter().map(|reading| sanitise_for_terminal(&reading.to_string()));
            let texts: Vec<String> = ambiguities.questions.iter().map(question_text).chain(columns).collect();
            bail!("nothing was settled:\n{}\nTo answer only once, add --save-mapping NAME.", texts.join("\n"));
        }
        for question in ambiguities.questions {
            let option = question.resolving_option_name;
            options.set_option(option, &spawn_blocking(move || prompt_for_choice(&question)).await??)?;
        }
    };
    if let Some(name) = save_as {
        let mapping = reviewed_file.to_saved_mapping(&name)?;
        spawn_blocking(move || mappings.save(&mapping)).await?.context("nothing was settled")?;
    }
    files.start_execution(Arc::new(UnrestrictedCaller), reviewed_file).await.context("nothing was settled")
}

impl SettleArguments {
    fn trade_file_options(&self) -> anyhow::Result<FileOptions> {
        let Self { dry_run, decimal_mark, date_order, .. } = *self;
        let mut options = FileOptions { dry_run, decimal_mark, date_order, ..FileOptions::default() };
        for (option, values) in [
            ("columns", self.columns.as_slice()),
            ("sheet", self.sheet.as_slice()),
            ("hidden_rows", self.hidden_rows.as_slice()),
            ("number_cells", self.number_cells.as_slice()),
            ("titles", self.titles.as_slice()),
            ("mapping", self.mapping.as_slice()),
        ] {
            values.iter().try_for_each(|value| options.set_option(option, value))?;
        }
        Ok(options)
    }
}

/// Prints each line's report and writes the response file. If either output fails, the whole file is still settled.
async fn report_results(run: TradeFileExecution, arguments: &SettleArguments, json: bool) -> anyhow::Result<ExitCode> {
    let TradeFileExecution { line_count: lines, reports, response: mut response_writer, .. } = run;
    let to_stdout = arguments.output.as_deref().is_some_and(is_standard_stream);
    let stdout = || -> Box<dyn Write + Send> { Box::new(io::stdout()) };
    let mut listing = ReportSink((!to_stdout).then(|| Ok(stdout())));
    let mut response_file = ReportSink(arguments.output.as_deref().map(|path| match to_stdout {
        true => Ok(stdout()),
        false => File::create(path).map(|file| -> Box<dyn Write + Send> { Box::new(file) }),
    }));
    let bar = progress::new_bar(if arguments.dry_run { "Reading the file" } else { "Settling the file" }, "lines");
    bar.set_length(lines);
    let (mut reports, mut counts) =
        (reports.ready_chunks(LINE_REPORTS_PER_WRITE_MAX), BTreeMap::<LineStatus, u64>::new());
    while let Some(next) = reports.next().await {
        let next = next.into_iter().collect::<Result<Vec<_>, _>>()?;
        next.iter().for_each(|report| *counts.entry(report.status).or_default() += 1);
        if let Some(reading) = next.first().and_then(|report| report.column_interpretation.as_ref()).filter(|_| !json) {
            bar.suspend(|| drop(writeln!(io::stderr(), "{}", sanitise_for_terminal(&reading.to_string()))));
        }
        let bytes =
            if arguments.output.is_some() { response_writer.format_reports(&next).await? } else { Bytes::new() };
        let text =
            next.into_iter().map(|report| format_line_report(report, json)).collect::<anyhow::Result<String>>()?;
        bar.set_position(counts.values().sum());
        let bar = bar.clone();
        // Write on a blocking thread, because a pager may block the output while the engine must keep running.
        (listing, response_file) =
            spawn_blocking(move || bar.suspend(|| (listing.write(text.as_bytes()), response_file.write(&bytes))))
                .await?;
    }
    bar.finish_and_clear();
    if arguments.output.is_some() {
        response_file = response_file.write(&response_writer.finish().await?);
    }
    // Ignore a write error, because standard error may be a closed pipe.
    drop(writeln!(io::stderr(), "{}", format_summary(&counts, arguments.dry_run)));
    response_file.finish().context(
        "the response file is incomplete. Run the same command again to rewrite it, which settles nothing twice",
    )?;
    listing.finish().context("the printed results are incomplete")?;
    Ok(if counts.contains_key(&LineStatus::Failed) { ExitCode::FAILURE } else { ExitCode::SUCCESS })
}

fn format_line_report(report: LineReport, json: bool) -> anyhow::Result<String> {
    if json {
        return Ok(serde_json::to_string(&LineReportView::from(report))? + "\n");
    }
    let (line, status, reference) =
        (report.line_number, report.status.name(), report.reference.as_deref().unwrap_or("-"));
    let number = report.error.as_ref().map(|error| format!(" [{} {}]", error.code(), error.name()));
    let text = format!("line {line:<6} {status:<10}  {reference}  {}{}", report.detail(), number.unwrap_or_default());
    Ok(sanitise_for_terminal(&text) + "\n")
}

fn format_summary(counts: &BTreeMap<LineStatus, u64>, dry_run: bool) -> String {
    let parts: Vec<String> = counts.iter().map(|(status, count)| format!("{count} {}", status.name())).collect();
    let mut text = parts.join(", ") + ".";
    if dry_run {
        text.push_str(" This was a dry run: nothing was settled.");
    }
    if counts.contains_key(&LineStatus::AwaitingCounterparty) {
        text.push_str(" An open line settles when the counterparty submits the same trade.");
    }
    if counts.contains_key(&LineStatus::Failed) {
        text.push_str(" Correct the failed lines and resubmit the whole file: nothing settles twice.");
    }
    text
}

/// An output stream that stores its first write error. `None` discards all output.
struct ReportSink(Option<io::Result<Box<dyn Write + Send>>>);

impl ReportSink {
    fn write(self, bytes: &[u8]) -> Self {
        let write_and_flush =
            |mut output: Box<dyn Write + Send>| output.write_all(bytes).and(output.flush()).map(|()| output);
        Self(self.0.map(|output| output.and_then(write_and_flush)))
    }

    /// Returns the first write error. A broken pipe, as when piping into `head`, is not an error.
    fn finish(self) -> anyhow::Result<()> {
        match self.0 {
            Some(Err(fault)) if fault.kind() != io::ErrorKind::BrokenPipe => Err(anyhow!(fault)),
            Some(_) | None => Ok(()),
        }
    }
}

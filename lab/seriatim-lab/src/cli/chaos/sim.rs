//! `seriatim chaos sim`: runs the deterministic cluster simulator with one or more random seeds.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Write as _;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::thread;
use std::time::{Duration, Instant};

use anyhow::Context as _;
use chaos_tests::check::Property;
use chaos_tests::sim::fault::SimFault;
use chaos_tests::sim::stolen_keys::StolenKey;
use chaos_tests::{SeedReport, SimulationOptions, history, simulate_with_history};
use seams::sync::Mutex;
use seriatim::cli::parsers;

/// Run whole clusters in one thread, with simulated time, network and disks
///
/// The simulation runs the real code of nodes, validators, provers and the SDK. It is deterministic: a seed always
/// produces exactly the same execution, so every failure can be reproduced.
#[derive(Debug, clap::Args)]
#[command(after_help = "\
Examples:
  # one seed
  seriatim chaos sim --seed 7
  # prints every event to standard error
  seriatim chaos sim --seed 7 --trace
  # omits faults 3 and 5, as numbered by --shrink
  seriatim chaos sim --seed 7 --leave-out 3,5
  # with only these kinds of faults
  seriatim chaos sim --seed 7 --faults SplitVote,CrashAll
  # seeds 1 to 500, on every core
  seriatim chaos sim --seed 1 --count 500
  # firms that settle through desks
  seriatim chaos sim --desks --count 1000
  # desks that queue, match and net instructions
  seriatim chaos sim --day --count 1000
  # adds single-transaction swaps, some with a dishonest party
  seriatim chaos sim --swaps --count 500
  # adds applications that are killed, paused and duplicated
  seriatim chaos sim --sdk --count 500
  # adds parties that rotate keys, and a client that tries the old keys
  seriatim chaos sim --policies --count 500
  # pruning ledgers whose provers lose keys and disks, and whose archive fails
  seriatim chaos sim --archive --count 500
  # generated link and disk faults, during which commits must continue
  seriatim chaos sim --impairments --steps 1 --count 500
  # ledgers with governors, and attackers with one stolen key
  seriatim chaos sim --governors --count 500
  # the same attack without governors (expected to fail)
  seriatim chaos sim --steal node --calm
  # a nightly run, with new seeds each time
  seriatim chaos sim --seed $(date +%s) --for 8h --keep failing-seeds.txt")]
pub(crate) struct SimArguments {
    /// The first seed
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Number of seeds
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    count: u64,
    /// Run seeds for this long, ignoring --count
    #[arg(long = "for", value_name = "TIME", value_parser = parse_positive_duration)]
    time: Option<Duration>,
    /// Length of each simulation, in steps. A step is half a simulated second with one or two faults
    #[arg(long, default_value_t = chaos_tests::DEFAULT_STEPS, value_parser = clap::value_parser!(u32).range(1..))]
    steps: u32,
    /// Simulate firms with desks and a wallet, and check their books. Implied if --faults includes a desk fault
    #[arg(long)]
    desks: bool,
    /// Simulate a settlement day: desks queue instructions across midnight, while firms amend them and funds are scarce
    #[arg(long, conflicts_with_all = ["desks", "swaps", "governors", "steal"])]
    day: bool,
    /// Rebuild accounts from their ledger events across pruning and restores, while the SDK, the wallet and a desk
    /// submit transactions
    #[arg(long, conflicts_with_all = ["desks", "day", "archive", "impairments", "swaps", "sdk", "policies", "governors", "steal"])]
    books: bool,
    /// Freeze holders, pause their asset and force transfers across pruning and restores, while the holders pay
    #[arg(long, conflicts_with_all = ["desks", "day", "books", "archive", "impairments", "swaps", "sdk", "policies", "governors", "steal"])]
    controls: bool,
    /// Simulate a pruning ledger with an archive, and audit it from the first batch. Some seeds have governors or a
    /// restore. Required for the faults ReplaceProverKey, EraseProver, InterruptArchive, CorruptCopies, DamageArchive
    /// and SecondRepository
    #[arg(long, conflicts_with_all = ["desks", "day", "swaps", "sdk", "policies", "private", "governors", "steal"])]
    archive: bool,
    /// After the random faults, degrade connections and disks at random, and check commits and elections while they are
    /// degraded
    #[arg(long, conflicts_with_all = ["desks", "day", "archive", "swaps", "sdk", "policies", "private", "governors", "steal", "calm"])]
    impairments: bool,
    /// Also let parties swap in one transaction, with counterparties that cheat or vanish, and check their books
    #[arg(long, conflicts_with_all = ["desks", "governors"])]
    swaps: bool,
    /// Also run applications on the SDK's settlement API. They share keys, are killed, paused and duplicated, and
    /// recover by repeating their calls
    #[arg(long, conflicts_with_all = ["desks", "day", "swaps", "governors", "steal"])]
    sdk: bool,
    /// Also let parties rotate keys, sign with quorums and recover from lost keys, while a client keeps trying the old
    /// keys
    #[arg(long, conflicts_with_all = ["desks", "day", "swaps", "sdk"])]
    policies: bool,
    /// Make every ledger private. Parties swap while an outsider tries to read their data. With --desks or --day, firms
    /// use desks instead. With --sdk or --policies, that workload replaces the swaps
    #[arg(long, conflicts_with_all = ["governors", "steal"])]
    private: bool,
    /// Configure governors on every ledger, and require two governor signatures and two validator certificates. Some
    /// seeds use governors even without this flag
    #[arg(long, conflicts_with = "desks")]
    governors: bool,
    /// Kinds of keys that an attacker has stolen; repeat a kind for two keys. The attack succeeds with two keys, or
    /// without --governors
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KEY,…", conflicts_with_all = ["desks", "keep"])]
    steal: Vec<StolenKey>,
    /// Inject no faults
    #[arg(long)]
    calm: bool,
    /// Kinds of faults to draw from; by default, each seed selects its own kinds
    #[arg(long, value_enum, value_delimiter = ',', value_name = "KIND,…", conflicts_with = "calm")]
    faults: Vec<SimFault>,
    /// Omit the faults with these numbers, without changing the rest of the fault schedule
    #[arg(long, value_delimiter = ',', value_name = "NUMBER,…", conflicts_with_all = ["calm", "count", "time"])]
    leave_out: Vec<usize>,
    /// Find the fewest faults with which a failing seed still fails
    #[arg(long)]
    shrink: bool,
    /// Append each failing seed to this file as soon as it is found, one per line, for tests to run again
    #[arg(long, value_name = "FILE", conflicts_with_all = ["calm", "leave_out"])]
    keep: Option<PathBuf>,
    /// Write each seed's report and history (as JSON lines and as EDN) to its own subdirectory of this directory
    #[arg(long, value_name = "DIRECTORY")]
    out: Option<PathBuf>,
    /// Print every event to standard error
    #[arg(long)]
    trace: bool,
    /// Print one JSON object per seed
    #[arg(long)]
    json: bool,
}

fn parse_positive_duration(text: &str) -> Result<Duration, String> {
    match parsers::parse_duration(text) {
        Ok(Duration::ZERO) => Err("the duration must be greater than zero".to_owned()),
        other => other,
    }
}

/// The state shared by the threads that simulate seeds.
struct SeedRunner<'a> {
    arguments: &'a SimArguments,
    started_at: Instant,
    progress: Mutex<SeedProgress>,
}

struct SeedProgress {
    /// Seeds that no thread has started yet.
    remaining_seeds: RangeInclusive<u64>,
    started_seed_count: u64,
    finished_seed_count: u64,
    failed_seeds: Vec<u64>,
    partly_checked_seed_count: u64,
    availability_check_count: u64,
    failing_seeds_file: Option<File>,
    /// The file write error that stopped the run early, if any.
    write_error: Option<anyhow::Error>,
}

pub(crate) fn run(arguments: &SimArguments) -> anyhow::Result<ExitCode> {
    let Some(seeds) = seed_range(arguments) else {
        eprintln!(
            "error: cannot run {} seeds starting at {}: the largest seed is {}",
            arguments.count,
            arguments.seed,
            u64::MAX
        );
        return Ok(ExitCode::from(2));
    };
    if simulation_options(arguments, arguments.seed).runs_desks
        && (arguments.governors
            || arguments.archive
            || arguments.impairments
            || arguments.swaps
            || arguments.sdk
            || arguments.policies
            || !arguments.steal.is_empty())
    {
        eprintln!(
            "error: the desk simulation does not support governors, stolen keys, --archive, --impairments, --swaps, --sdk or \
             --policies: remove the desk faults from --faults"
        );
        return Ok(ExitCode::from(2));
    }
    if let Some(kind) = arguments.faults.iter().find(|kind| arguments.day && !kind.applies_to_settlement_day()) {
        eprintln!(
            "error: the settlement day simulation does not support the fault {kind:?}: remove it, or use --desks"
        );
        return Ok(ExitCode::from(2));
    }
    if let Some(kind) = arguments.faults.iter().find(|kind| kind.needs_archive() && !arguments.archive) {
        eprintln!("error: the fault {kind:?} needs a ledger with an archive: remove it, or use --archive");
        return Ok(ExitCode::from(2));
    }
    let failing_seeds_file = arguments.keep.as_deref().map(open_for_append).transpose()?;
    if let Some(out) = &arguments.out {
        fs::create_dir_all(out).with_context(|| format!("creating {}", out.display()))?;
    }
    let progress = SeedProgress {
        remaining_seeds: seeds,
        started_seed_count: 0,
        finished_seed_count: 0,
        failed_seeds: Vec::new(),
        partly_checked_seed_count: 0,
        availability_check_count: 0,
        failing_seeds_file,
        write_error: None,
    };
    let runner = SeedRunner { arguments, started_at: Instant::now(), progress: Mutex::new(progress) };
    let is_sequential = arguments.trace || (arguments.count == 1 && arguments.time.is_none());
    let threads = if is_sequential { 1 } else { thread::available_parallelism().map_or(1, usize::from) };
    thread::scope(|scope| (0..threads).for_each(|_| drop(scope.spawn(|| runner.run_worker()))));
    let SeedRunner { started_at, progress, .. } = runner;
    let SeedProgress {
        finished_seed_count: seeds_finished,
        mut failed_seeds,
        partly_checked_seed_count: seeds_not_fully_checked,
        availability_check_count: availability_windows,
        write_error,
        ..
    } = progress.into_inner();
    let unchecked_note = if seeds_not_fully_checked > 0 {
        format!(", {seeds_not_fully_checked} could not be fully checked")
    } else {
        String::new()
    };
    if availability_windows > 0 {
        eprintln!("availability was checked in {availability_windows} windows");
    }
    eprintln!(
        "{} of {seeds_finished} seeds failed{unchecked_note}, in {:.0} s",
        failed_seeds.len(),
        started_at.elapsed().as_secs_f64()
    );
    if let Some(write_error) = write_error {
        return Err(write_error);
    }
    failed_seeds.sort_unstable();
    for seed in failed_seeds.iter().filter(|_| arguments.shrink) {
        eprintln!("{}", chaos_tests::sim::shrink::shrink(&simulation_options(arguments, *seed)));
    }
    Ok(if failed_seeds.is_empty() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Returns the range of seeds to simulate, or `None` if the last seed would overflow a `u64`.
fn seed_range(arguments: &SimArguments) -> Option<RangeInclusive<u64>> {
    let last = match arguments.time {
        Some(_) => u64::MAX,
        None => arguments.seed.checked_add(arguments.count.checked_sub(1)?)?,
    };
    Some(arguments.seed..=last)
}

fn open_for_append(file: &Path) -> anyhow::Result<File> {
    File::options().append(true).create(true).open(file).with_context(|| format!("opening {}", file.display()))
}

impl SeedRunner<'_> {
    /// Simulates seeds until none remain or the time limit is reached.
    fn run_worker(&self) {
        while let Some(seed) = self.next_seed() {
            let (report, operations) = simulate_with_history(&simulation_options(self.arguments, seed));
            let write_result = self.write_seed_files(&report, &operations);
            self.print_result(&report, write_result);
        }
    }

    /// Claims the next seed to simulate, if any. The first seed is simulated even if the time limit has passed.
    fn next_seed(&self) -> Option<u64> {
        let mut progress = self.progress.lock();
        let is_out_of_time = self.arguments.time.is_some_and(|time| self.started_at.elapsed() >= time)
            && progress.started_seed_count > 0;
        if is_out_of_time || progress.write_error.is_some() {
            return None;
        }
        let seed = progress.remaining_seeds.next()?;
        progress.started_seed_count += 1;
        Some(seed)
    }

    fn print_result(&self, report: &SeedReport, write_result: anyhow::Result<()>) {
        let mut progress = self.progress.lock();
        if self.arguments.json {
            println!("{}", report.to_json());
        } else {
            println!("{report}");
        }
        progress.finished_seed_count += 1;
        progress.availability_check_count += report.findings.check_count(Property::Availability);
        progress.partly_checked_seed_count += u64::from(report.has_passed() && report.undecided_reason.is_some());
        if progress.finished_seed_count.is_multiple_of(100) {
            eprintln!("{} seeds after {:.0} s", progress.finished_seed_count, self.started_at.elapsed().as_secs_f64());
        }
        let mut save_result = Ok(());
        if !report.has_passed() {
            progress.failed_seeds.push(report.seed);
            save_result = progress
                .failing_seeds_file
                .as_mut()
                .map_or(Ok(()), |file| save_failing_seed(file, &simulation_options(self.arguments, report.seed)));
        }
        if let Err(write_error) = write_result.and(save_result) {
            progress.write_error.get_or_insert(write_error);
        }
    }

    fn write_seed_files(&self, report: &SeedReport, operations: &[history::Operation]) -> anyhow::Result<()> {
        let Some(out) = &self.arguments.out else { return Ok(()) };
        let directory = out.join(format!("seed-{}", report.seed));
        fs::create_dir_all(&directory).with_context(|| format!("creating {}", directory.display()))?;
        let file = directory.join("report.json");
        fs::write(&file, report.to_json() + "\n").with_context(|| format!("writing {}", file.display()))?;
        history::write(&directory, operations)
    }
}

/// Writes a failing seed to the file at once, because a long run may be interrupted.
fn save_failing_seed(file: &mut File, options: &SimulationOptions) -> anyhow::Result<()> {
    let kinds: Vec<String> = options.fault_kinds.iter().map(|kind| format!("{kind:?}")).collect();
    let kind = match (options.runs_desks, options.forces_governors) {
        _ if options.runs_archive => "archive ",
        _ if options.injects_impairments => "impairments ",
        _ if options.runs_sdk_applications && options.is_private => "private sdk ",
        _ if options.runs_sdk_applications => "sdk ",
        _ if options.runs_settlement_day && options.is_private => "private day ",
        _ if options.runs_settlement_day => "day ",
        _ if options.runs_bookkeeping && options.is_private => "private books ",
        _ if options.runs_bookkeeping => "books ",
        _ if options.runs_controls && options.is_private => "private controls ",
        _ if options.runs_controls => "controls ",
        (true, _) if options.is_private => "private desks ",
        (true, _) => "desks ",
        (false, _) if options.is_private => "private ",
        (false, true) => "governors ",
        (false, false) if options.runs_swaps => "swaps ",
        (false, false) => "",
    };
    let policies = if options.runs_key_rotations { "policies " } else { "" };
    let line = format!("{kind}{policies}{} {} {}", options.seed, options.steps, kinds.join(","));
    // Append the line in a single write, because other processes may append to the same file.
    file.write_all(format!("{}\n", line.trim_end()).as_bytes()).context("saving a failing seed")?;
    file.sync_data().context("saving a failing seed")
}

fn simulation_options(arguments: &SimArguments, seed: u64) -> SimulationOptions {
    SimulationOptions {
        steps: arguments.steps,
        runs_desks: arguments.desks || arguments.faults.iter().any(|kind| kind.affects_desks()),
        runs_settlement_day: arguments.day,
        runs_bookkeeping: arguments.books,
        runs_controls: arguments.controls,
        runs_archive: arguments.archive,
        injects_impairments: arguments.impairments,
        runs_swaps: arguments.swaps,
        runs_sdk_applications: arguments.sdk,
        runs_key_rotations: arguments.policies,
        is_private: arguments.private,
        forces_governors: arguments.governors,
        stolen_keys: arguments.steal.clone(),
        injects_faults: !arguments.calm,
        fault_kinds: arguments.faults.clone(),
        skipped_faults: arguments.leave_out.iter().copied().collect::<BTreeSet<usize>>(),
        prints_trace: arguments.trace,
        ..SimulationOptions::new(seed)
    }
}

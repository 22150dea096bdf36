//! The command line: one subcommand per role or tool.

pub mod node;
mod validator;
mod prover;
mod desk;
mod dev;
mod init;
mod doctor;
pub mod demo;
pub mod bench;
mod wallet;
mod changes;
mod admin;
mod backups;
mod restore;
mod health;
mod support;
mod key;
mod cert;
pub(crate) mod explain;
mod trust;
mod verify;
mod proof;
pub mod completions;
pub(crate) mod help;
pub(crate) mod shortcuts;
mod role;
mod settings;
mod limits;
pub mod endpoints;
pub mod parsers;
mod http;
mod signals;
mod governor_key;
mod naming;
mod text;
pub mod evidence;
pub mod drawing;
pub mod view;
pub mod progress;
pub mod output;

use std::process::ExitCode;

use clap::{Command, CommandFactory, Parser, Subcommand};
use seams::priority::{self, Priority};

use crate::harness::{self, HarnessArguments};

pub use signals::{exit_on_signals, run_until_signal};

/// A settlement ledger: parties swap assets atomically over a replicated UTXO ledger.
#[derive(Debug, Parser)]
#[command(name = "seriatim", version = crate::version::version(), propagate_version = true)]
pub struct Cli {
    /// Print output as JSON
    // Every subcommand defines its own `--json`. This global option only forwards the value.
    #[arg(long, global = true, hide = true)]
    json: bool,
    #[command(subcommand)]
    command: CliCommand,
}

// `--help` groups these commands under the headings that `help.rs` defines.
#[derive(Debug, Subcommand)]
enum CliCommand {
    /// Write the keys, certificates and settings of a hardened cluster, and finish its setup
    Init(Box<init::InitArguments>),
    /// Check that a cluster is ready for production, and print the remedy for each finding
    Doctor(Box<doctor::DoctorArguments>),
    #[command(hide = true)]
    CopySecrets(init::CopySecretsArguments),
    /// Run a node: a Raft member that stores the ledger and serves clients
    Node(Box<node::NodeArgs>),
    /// Run a validator, which performs stateless transaction validation for the nodes
    Validator(Box<validator::ValidatorArgs>),
    /// Run a prover, which proves every batch and submits attestations to the ledger
    Prover(Box<prover::ProverArgs>),
    /// Run a desk: a JSON API and web UI that holds a firm's keys and settles its trades
    Desk(Box<desk::DeskArgs>),
    /// Run a local cluster for development
    Dev(dev::DevArguments),
    Demo(demo::DemoArguments),
    /// Measure the performance of a cluster
    #[command(subcommand)]
    Bench(bench::BenchCommand),
    /// Benchmark the ledger with the transaction graph of a Bitcoin block
    Replay(HarnessArguments),
    /// Issue, transfer and swap assets with one party's key
    Wallet(Box<wallet::WalletArguments>),
    /// Print the ledger's changes as JSON lines, for a database or a message queue
    Changes(Box<changes::ChangesArguments>),
    /// Inspect and administer a cluster
    Admin(admin::AdminArguments),
    /// Back up continuously, list backups, and find transactions in the archive
    #[command(subcommand)]
    Backups(backups::BackupsCommand),
    Restore(restore::RestoreArguments),
    /// Check the health of the node, validator, prover or desk on this machine
    Health(health::HealthArguments),
    /// Collect status, metrics, settings and logs in one archive for troubleshooting
    SupportBundle(support::SupportArguments),
    /// Create a key in a file or an HSM, and print its public key
    Key(key::KeyArguments),
    /// Create or update the trust file, which lists the public keys that `verify` accepts
    Trust(trust::TrustCommandArguments),
    /// Verify receipts, proofs, backups or a whole ledger without trusting any single node
    #[command(subcommand)]
    Verify(verify::VerifyCommand),
    /// Show how a batch is proved
    #[command(subcommand)]
    Proof(proof::ProofCommand),
    /// Inject faults into simulated or real clusters, and check that the ledger stays correct
    Chaos(HarnessArguments),
    /// Create a certificate authority (CA) for a cluster, and issue TLS certificates
    #[command(subcommand)]
    Cert(cert::CertCommand),
    /// Explain an error or a rejection, by number or name
    Explain(explain::ExplainArguments),
    /// Print the completion script for a shell
    Completions(completions::CompletionsArguments),
}

/// Returns the number of threads for asynchronous tasks: `TOKIO_WORKER_THREADS`, or one fewer than there are cores.
/// That leaves a core for the threads that validate, apply and store transactions.
fn async_thread_count() -> usize {
    let configured = std::env::var("TOKIO_WORKER_THREADS").ok().and_then(|count| count.parse().ok());
    configured.unwrap_or_else(|| service::resources::available_cores().get() - 1).max(1)
}

impl Cli {
    /// Lowers the CPU priority of a prover or backup process, so that nodes on the same machine run first. Threads
    /// inherit the priority, so call this before starting any thread.
    pub(crate) fn set_cpu_priority(&self) {
        priority::enable();
        if matches!(self.command, CliCommand::Prover(_)) {
            Priority::Reduced.apply_to_thread();
        } else if matches!(self.command, CliCommand::Backups(_)) {
            Priority::Background.apply_to_thread();
        }
    }

    /// Configures the Tokio runtime for the command. A prover gets a single-threaded runtime, which handles only
    /// networking, because proofs run on a dedicated thread.
    pub fn runtime_builder(&self) -> tokio::runtime::Builder {
        if matches!(self.command, CliCommand::Prover(_)) {
            return tokio::runtime::Builder::new_current_thread();
        }
        let mut runtime = tokio::runtime::Builder::new_multi_thread();
        if matches!(self.command, CliCommand::Node(_)) {
            // This runtime runs Raft. The node starts the other threads for its servers.
            runtime.worker_threads(1);
        } else if matches!(self.command, CliCommand::Validator(_) | CliCommand::Desk(_) | CliCommand::Bench(_)) {
            runtime.worker_threads(async_thread_count());
        }
        runtime
    }

    /// Whether the command handles termination signals itself, in order to clean up before exiting.
    const fn handles_signals(&self) -> bool {
        matches!(
            &self.command,
            CliCommand::Node(_)
                | CliCommand::Validator(_)
                | CliCommand::Prover(_)
                | CliCommand::Dev(_)
                | CliCommand::Demo(_)
                | CliCommand::Bench(_)
                | CliCommand::Backups(_)
        ) || matches!(&self.command, CliCommand::Admin(arguments) if arguments.handles_signals())
            || matches!(&self.command, CliCommand::Wallet(arguments) if arguments.submits_transaction())
            || matches!(&self.command, CliCommand::Desk(arguments) if arguments.handles_signals())
    }

    /// Runs the command.
    pub async fn run(self) -> anyhow::Result<ExitCode> {
        if !self.handles_signals() {
            exit_on_signals();
        }
        match self.command {
            CliCommand::Init(arguments) => Box::pin(init::run(*arguments)).await,
            CliCommand::Doctor(arguments) => Box::pin(doctor::run(*arguments)).await,
            CliCommand::CopySecrets(arguments) => init::copy_secrets(&arguments),
            CliCommand::Node(args) => args.run().await,
            CliCommand::Validator(args) => args.run().await,
            CliCommand::Prover(args) => args.run().await,
            CliCommand::Desk(args) => args.run().await,
            CliCommand::Dev(arguments) => Box::pin(dev::run(arguments)).await,
            CliCommand::Wallet(arguments) => wallet::run(*arguments).await,
            CliCommand::Changes(arguments) => Box::pin(changes::run(*arguments)).await,
            CliCommand::Demo(arguments) => demo::run(arguments).await,
            CliCommand::Bench(command) => run_until_signal(Box::pin(bench::run(command))).await,
            CliCommand::Admin(arguments) => admin::run(arguments).await,
            CliCommand::Backups(command) => backups::run(command).await,
            CliCommand::Restore(arguments) => restore::run(arguments).await,
            CliCommand::Health(arguments) => health::run(arguments).await,
            CliCommand::SupportBundle(arguments) => support::run(arguments).await,
            CliCommand::Key(arguments) => key::run(&arguments).await,
            CliCommand::Cert(command) => cert::run(command),
            CliCommand::Trust(arguments) => Box::pin(trust::run(arguments)).await,
            CliCommand::Verify(command) => verify::run(command).await,
            CliCommand::Proof(command) => proof::run(command).await,
            CliCommand::Replay(_) | CliCommand::Chaos(_) => harness::exec_harness(),
            CliCommand::Explain(arguments) => explain::run(&arguments),
            CliCommand::Completions(arguments) => completions::run(&arguments),
        }
    }
}

/// The whole command tree, including the shortcuts `status` and `backup`.
#[must_use]
pub fn command_tree() -> Command {
    shortcuts::add_shortcuts(Cli::command())
}

/// Returns a random id for a benchmark or demo run. Party keys are derived from the id, so different runs use different
/// parties.
#[must_use]
pub fn random_run_id() -> u64 {
    seams::next_u64(&seams::OsEntropy)
}

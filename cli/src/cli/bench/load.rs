//! `seriatim bench load`: benchmarks settlement between many pairs of parties.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::time::Duration;

use ::bench::html::render_load_report;
use ::bench::load::{ArrivalModel, LoadOptions};
use ::bench::schedule::ArrivalSchedule;
use ::bench::signers::Algorithm;
use ::bench::trade::{TradeOptions, TransactionsPerSettlement};
use anyhow::Context as _;
use clap::value_parser;
use client::Access;
use launcher::Topology;

use super::ReportArguments;
use super::run::{self, RunOptions, TargetCluster};
use crate::cli::endpoints::TlsArgs;
use crate::cli::{output, parsers, random_run_id};

/// The minimum and maximum default number of trading pairs in an open-loop benchmark.
///
/// The default is one pair for each transaction scheduled per second. Too few pairs would limit the rate, and funding
/// too many would take longer than the benchmark.
const DEFAULT_TRADING_PAIR_COUNT_BOUNDS: (u32, u32) = (64, 8_192);

const HELP_EXAMPLES: &str = "\
Without --endpoints, the load runs on a temporary cluster. At the end, the state is audited against
every node's history.

Closed loop (--in-flight): every pair of parties settles again as soon as it has settled. This shows
the cluster's capacity.

Open loop (--rate): settlements are scheduled at a fixed rate, regardless of how fast the cluster
responds. Latency is measured from the scheduled time, so it includes waiting for an idle pair of
parties. This shows the latency that users would see. Settlements that cannot start within a second,
because no pair is idle or no node accepts them, are reported as pushed back.

By default, a settlement takes two transactions: a proposal and its acceptance. With
--one-transaction, both parties sign a single transaction. They run in the same process, so the time
to exchange signatures is not included. With --settlements-per-tx N, each transaction carries N
settlements, and latency is measured per transaction.

Examples:
  seriatim bench load --duration 30 --in-flight 256
  seriatim bench load --one-transaction --in-flight 16
  seriatim bench load --rate 1000 --html load.html --report load.json
  seriatim bench load --in-flight 64 --settlements-per-tx 50
  seriatim bench load --rtt 70ms --one-transaction --rate 500
  seriatim bench load --hot --in-flight 128
  seriatim bench load --policies p256 --validators 4 --cpu-quota 15%
  seriatim bench load --live-outputs 2000000 --no-audit
  seriatim bench load --endpoints 10.0.0.1:7400,10.0.0.2:7400 --connections 8";

/// Measure settlements between many pairs of parties.
#[derive(Debug, clap::Args)]
#[command(after_help = HELP_EXAMPLES)]
pub(crate) struct LoadArguments {
    /// How long to measure, in seconds
    #[arg(long, default_value_t = 20, value_parser = parsers::seconds_parser(1..=86_400))]
    duration: u64,
    /// How long to run the load before measuring, in seconds
    #[arg(long, default_value_t = 2, value_parser = parsers::seconds_parser(0..=3_600))]
    warm_up: u64,
    /// Closed loop: settlements in flight, which is the number of pairs that trade at the same time
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(1..=100_000))]
    in_flight: u32,
    /// Open loop: settlements offered per second
    #[arg(long, conflicts_with = "in_flight", value_parser = value_parser!(u32).range(1..=10_000_000))]
    rate: Option<u32>,
    /// Open loop: pairs of parties that settle. By default, enough for one second of arrivals, from 64 to 8192
    #[arg(long, requires = "rate", value_parser = value_parser!(u32).range(1..=100_000))]
    pairs: Option<u32>,
    /// Settle in one transaction that both parties sign, instead of two steps
    #[arg(long)]
    one_transaction: bool,
    /// Sign the latest observed head into each transaction, so that provers can check real-time order
    #[arg(long, conflicts_with = "one_transaction")]
    sign_observed_head: bool,
    /// Settlements per transaction
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u16).range(1..=200))]
    settlements_per_tx: u16,
    /// Number of client connections, across which the pairs are distributed
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u16).range(1..=1_000))]
    connections: u16,
    /// Create contention by involving the same party in every settlement
    #[arg(long)]
    hot: bool,
    /// Number of unspent outputs to preload before measuring
    #[arg(long, visible_alias = "unspent-outputs", default_value_t = 0, value_parser = value_parser!(u64).range(..=1_000_000_000))]
    live_outputs: u64,
    /// Give every trading party a 2-of-3 signing policy with keys of this algorithm
    #[arg(long, value_name = "ALGORITHM", num_args = 0..=1, default_missing_value = "ed25519", value_parser = ["ed25519", "p256"])]
    policies: Option<String>,
    /// Number of other parties' signing policies to preload before measuring. The ledger never deletes them
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u64).range(..=10_000_000))]
    idle_policies: u64,
    /// Nodes of a running cluster, separated by commas
    #[arg(long, alias = "endpoint", value_parser = parsers::parse_address, value_delimiter = ',', conflicts_with_all = ["nodes", "validators", "provers", "rtt", "bandwidth"])]
    endpoints: Vec<String>,
    #[command(flatten)]
    tls_files: TlsArgs,
    /// Use TLS for all connections to and within the temporary cluster
    #[arg(long, conflicts_with = "endpoints")]
    tls: bool,
    /// Voting nodes of the temporary cluster
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u8).range(1..=5))]
    nodes: u8,
    /// Number of validators in the temporary cluster. With 0, the nodes validate transactions themselves
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u8).range(..=16))]
    validators: u8,
    /// Number of provers in the temporary cluster. Their attestations are verified at the end
    #[arg(long, default_value_t = 0, value_parser = value_parser!(u8).range(..=4))]
    provers: u8,
    /// Give the temporary cluster two governors, and require two certificates
    #[arg(long, conflicts_with = "endpoints")]
    governors: bool,
    /// Make the temporary cluster's ledger private. Implies --tls
    #[arg(long, conflicts_with = "endpoints")]
    private: bool,
    /// Limit each process of the temporary cluster to this percentage of one core (5% to 6400%). Needs root and cgroups
    #[arg(long, value_name = "PERCENT", conflicts_with = "endpoints", value_parser = parse_cpu_percent)]
    cpu_quota: Option<u16>,
    #[command(flatten)]
    topology: Topology,
    /// Skip the final audit of every node's history
    #[arg(long)]
    no_audit: bool,
    #[command(flatten)]
    output: ReportArguments,
}

pub(crate) async fn run(arguments: LoadArguments) -> anyhow::Result<ExitCode> {
    let target = arguments.target_cluster()?;
    if let TargetCluster::Temporary { node_count: nodes, validator_count: validators, .. } = &target {
        eprintln!("Starting a cluster (nodes: {nodes}, validators: {validators})");
    }
    let run_options = RunOptions { should_audit: !arguments.no_audit, should_show_progress: true };
    let mut report = run::run(&target, arguments.load_options()?, run_options).await?;
    "bench load".clone_into(&mut report.workload);
    report.settings = arguments.settings_by_flag();
    output::emit_report(&report, None, arguments.output.json)?;
    arguments.output.write(&report.to_json(), || render_load_report(&report))?;
    Ok(if report.has_passed() { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

impl LoadArguments {
    fn target_cluster(&self) -> anyhow::Result<TargetCluster> {
        let Self { nodes, validators, provers, tls, governors, private, cpu_quota, .. } = *self;
        if self.endpoints.is_empty() {
            return Ok(TargetCluster::Temporary {
                node_count: nodes,
                validator_count: validators,
                prover_count: provers,
                uses_tls: tls || private,
                has_governors: governors,
                is_private: private,
                cpu_quota_percent: cpu_quota,
                topology: Box::new(self.topology.clone()),
            });
        }
        Ok(TargetCluster::Running(Access {
            addresses: self.endpoints.clone(),
            tls: self.tls_files.identity()?,
        }))
    }

    fn load_options(&self) -> anyhow::Result<LoadOptions> {
        let arrivals = match self.rate {
            None => ArrivalModel::ClosedLoop,
            Some(rate) => ArrivalModel::OpenLoop(
                ArrivalSchedule::new(rate, self.settlements_per_tx)
                    .context("--rate and --settlements-per-tx must be at least 1")?,
            ),
        };
        Ok(LoadOptions {
            arrival_model: arrivals,
            trade: TradeOptions {
                pair_count: usize::try_from(self.pair_count())?,
                transactions_per_settlement: if self.one_transaction {
                    TransactionsPerSettlement::OneTransaction
                } else {
                    TransactionsPerSettlement::TwoTransactions
                },
                settlements_per_transaction: usize::from(self.settlements_per_tx),
                has_hot_party: self.hot,
                policy_algorithm: self
                    .policies
                    .as_ref()
                    .map(|name| if name == "p256" { Algorithm::P256 } else { Algorithm::Ed25519 }),
                run_id: random_run_id(),
            },
            connection_count: usize::from(self.connections),
            signs_observed_head: self.sign_observed_head,
            preloaded_output_count: self.live_outputs,
            preloaded_policy_count: self.idle_policies,
            warm_up_duration: Duration::from_secs(self.warm_up),
            duration: Duration::from_secs(self.duration),
        })
    }

    fn pair_count(&self) -> u32 {
        self.rate
            .map_or(self.in_flight, |rate| self.pairs.unwrap_or_else(|| pairs_for_rate(rate, self.settlements_per_tx)))
    }

    /// Returns the benchmark's settings for the report, keyed by command-line flag.
    fn settings_by_flag(&self) -> BTreeMap<String, String> {
        let loop_flag = match self.rate {
            Some(rate) => vec![("rate", rate.to_string()), ("pairs", self.pair_count().to_string())],
            None => vec![("in-flight", self.in_flight.to_string())],
        };
        let common_settings = [
            ("settlements-per-tx", self.settlements_per_tx.to_string()),
            ("connections", self.connections.to_string()),
            ("hot", self.hot.to_string()),
            ("tls", (self.tls || self.tls_files.is_enabled()).to_string()),
            ("live-outputs", self.live_outputs.to_string()),
            ("warm-up", self.warm_up.to_string()),
        ];
        let governors = self.governors.then(|| ("governors", true.to_string()));
        let steps = self.one_transaction.then(|| ("one-transaction", true.to_string()));
        loop_flag
            .into_iter()
            .chain(common_settings)
            .chain(governors)
            .chain(self.private.then(|| ("private", true.to_string())))
            .chain(steps)
            .chain(self.cpu_quota.map(|percent| ("cpu-quota", format!("{percent}%"))))
            .chain(self.policies.clone().map(|algorithm| ("policies", algorithm)))
            .chain((self.idle_policies > 0).then(|| ("idle-policies", self.idle_policies.to_string())))
            .chain(self.sign_observed_head.then(|| ("sign-observed-head", true.to_string())))
            .chain(self.topology.command_line_flags())
            .map(|(name, value)| (name.to_owned(), value))
            .collect()
    }
}

/// Parses a CPU quota in percent. Below 5 %, the quota would be less than the kernel's minimum of one millisecond per
/// period.
fn parse_cpu_percent(text: &str) -> Result<u16, &'static str> {
    let percent = text.trim().trim_end_matches('%').trim_end().parse().ok();
    percent
        .filter(|it| (5..=6_400).contains(it))
        .ok_or("use a whole percentage of one core from 5% to 6400%, such as 15%")
}

/// Returns the number of trading pairs that an open-loop benchmark needs to sustain this rate.
#[must_use]
pub fn pairs_for_rate(settlements_per_second: u32, settlements_per_transaction: u16) -> u32 {
    settlements_per_second
        .div_ceil(u32::from(settlements_per_transaction))
        .clamp(DEFAULT_TRADING_PAIR_COUNT_BOUNDS.0, DEFAULT_TRADING_PAIR_COUNT_BOUNDS.1)
}

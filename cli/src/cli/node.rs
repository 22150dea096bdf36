//! `seriatim node`: runs a node until it is stopped or fails.

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use ::node::config::{NodeConfig, NodeSettings};
use ::node::gateway::SubmissionDelayModel;
use ::node::roles::RunningNode;
use clap::Args;
use service::telemetry::print_exit_message;

use super::role::{self, RoleArgs};
use crate::harness;

/// Exit code of a node that stopped because of a fatal error (EX_SOFTWARE of sysexits.h).
const EXIT_FATAL: i32 = 70;
/// The time after which a hanging shutdown is aborted. Aborting is safe, because the node can always restart from its
/// disk.
const STOP_TIMEOUT: Duration = Duration::from_secs(42);

/// Run a node: a Raft member that stores the ledger and serves clients.
#[derive(Debug, Args)]
#[command(after_help = "\
Every option can also be set by the environment variable named above, or in a TOML file under the
option's name.

Examples:
  A single-node cluster (after adding nodes, replace --initialize with --members):
    seriatim node --initialize
  The first of three nodes (give every node the same --members and --initialize):
    seriatim node --id 1 --cluster venue --members 1=a:7400,2=b:7400,3=c:7400 --initialize \\
                  --listen 0.0.0.0:7400 --http-listen 0.0.0.0:7480 --data-dir /var/lib/seriatim
  A node that joins the cluster later (start it, then run `seriatim admin join 4 d:7400`):
    seriatim node --id 4 --cluster venue --members 1=a:7400,2=b:7400,3=c:7400 \\
        --listen 0.0.0.0:7400 --advertise d:7400

Exit codes: 0 stopped on request or removed from the cluster, 1 did not start, 70 stopped by a fatal
error (see the node's log).")]
pub struct NodeArgs {
    #[command(flatten)]
    role: RoleArgs<NodeSettings>,
}

impl NodeArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        match self.config()? {
            None => Ok(ExitCode::SUCCESS),
            Some(config) if config.benchmark_cost_model.is_some() => harness::exec_harness(),
            Some(config) => self.serve(config, None).await,
        }
    }

    /// Resolves the node's configuration. With `--print-config`, prints the settings and returns `None`.
    ///
    /// # Errors
    /// If settings are missing or contradict each other.
    pub fn config(&self) -> anyhow::Result<Option<NodeConfig>> {
        self.role.config()
    }

    /// Runs the node until it is asked to stop.
    ///
    /// # Errors
    /// If the node does not start.
    pub async fn serve(
        self,
        config: NodeConfig,
        delays: Option<Arc<dyn SubmissionDelayModel>>,
    ) -> anyhow::Result<ExitCode> {
        role::init_telemetry("node", config.log_format);
        let mut stop_signal = std::pin::pin!(super::signals::wait_for_stop_request(self.role.attached));
        let config = NodeConfig { server_threads: super::async_thread_count() - 1, ..config };
        let start_up = RunningNode::start_with_delays(config, delays);
        let mut node = tokio::select! {
            // Poll the start-up first, so that a wrong key or certificate is reported even if a stop signal is already
            // pending.
            biased;
            started = start_up => started?,
            () = &mut stop_signal => return Ok(ExitCode::SUCCESS),
        };
        role::print_ready(node.ready_info(), self.role.ready_json)?;
        let failure = loop {
            let failure = tokio::select! {
                () = &mut stop_signal => return Ok(stop(node).await),
                failure = node.wait_for_failure() => failure,
            };
            if !node.replica().integrity().try_schedule_repair(&failure) {
                break failure;
            }
            // Restart the node to repair its storage. A stop signal can safely cancel the repair at any point.
            node = tokio::select! {
                repaired = node.restart_for_repair() => repaired.unwrap_or_else(|fault| exit_fatally(&format!("{fault:#}"))),
                () = &mut stop_signal => return Ok(ExitCode::SUCCESS),
            };
        };
        if node.replica().is_removed() {
            tracing::warn!("{failure}");
            return Ok(stop(node).await);
        }
        exit_fatally(&failure.to_string())
    }
}

fn exit_fatally(why: &str) -> ! {
    tracing::error!(%why, "the node is exiting because of a fatal error");
    print_exit_message(&format!("seriatim node: {why}"));
    // Exit immediately, because the node must not write or respond any more. `process::exit` would run RocksDB's exit
    // handlers, which wait for a running compaction.
    signal_hook::low_level::exit(EXIT_FATAL)
}

async fn stop(node: RunningNode) -> ExitCode {
    // Run the watchdog on a separate thread, because the runtime's threads may be blocked, and the runtime waits for
    // them at shutdown.
    std::thread::spawn(|| {
        std::thread::sleep(STOP_TIMEOUT);
        print_exit_message(&format!(
            "seriatim node: shutdown did not finish within {STOP_TIMEOUT:?}, exiting now. No acknowledged \
             transaction is lost"
        ));
        signal_hook::low_level::exit(EXIT_FATAL)
    });
    node.stop().await;
    tracing::info!("stopped");
    ExitCode::SUCCESS
}

//! `seriatim prover`: runs a prover process.

mod settings;
mod key;
mod metrics;
mod http;
mod archive;
mod peer;
mod report;

use std::io::Write;
use std::process::ExitCode;
use std::sync::Arc;

use checker::archive::ARCHIVE_THRESHOLD_ROWS;
use clap::Args;
use client::Access;
use ledger::ClusterId;
use prover::attester::{Attester, AttesterDependencies, AttesterOptions, ReplayArchiveOptions};
use serde_json::json;
use service::health::{HealthMonitor, ProcessHealth};
use service::http::HttpServer;
use service::load_tls_identity;
use tls::Role;

use super::role::{self, RoleArgs};
use archive::{ArchiveAccessConfig, LazyArchive};
use metrics::ProverMetrics;
pub(super) use peer::PeerProver;
use report::ProverStatusReporter;
pub(super) use report::REPORT_AGE_MAX;
use settings::{ProverConfig, ProverConfigSettings};

/// Run a prover, which proves every batch and submits attestations to the ledger.
#[derive(Debug, Args)]
#[command(after_help = "\
Every option can also be set by the environment variable named above, or in a TOML file under the
option's name.

The ledger accepts a prover's attestations once its key is registered. The prover's log and
--ready-json show the key:
    seriatim prover --cluster venue --nodes a:7400,b:7400,c:7400 --data-dir /var/lib/seriatim-prover
    seriatim admin add-prover KEY --endpoint a:7400
    # two of the configured provers must agree
    seriatim admin require-provers 2 --endpoint a:7400

If the nodes have pruned a batch that the prover needs, for example after it has lost its disk, it
recovers from another prover or from the archive (docs/runbooks/archive.md):
    seriatim prover --cluster venue --nodes a:7400 --peers b:7680,c:7680 \\
        --archive s3://backups/venue --archive-key-file backup.key --archive-env storage.env

You can restart a prover at any time. The ledger keeps running, and the prover resumes after its
last attestation. See docs/concepts/proofs.md for what an attestation guarantees. To verify
attestations, run `seriatim verify ledger`.")]
pub(super) struct ProverArgs {
    #[command(flatten)]
    role: RoleArgs<ProverConfigSettings>,
}

fn build_attester_dependencies(
    nodes: &Access,
    peers: &[PeerProver],
    archive: Option<&ArchiveAccessConfig>,
) -> anyhow::Result<AttesterDependencies> {
    let mut dependencies = AttesterDependencies::for_nodes(nodes)?;
    for peer in peers {
        dependencies.checkpoint_sources.push(Arc::new(peer.clone()));
    }
    if let Some(access) = archive {
        dependencies.log_archive = Some(Arc::new(LazyArchive::new(access.clone())));
    }
    Ok(dependencies)
}

impl ProverArgs {
    pub(super) async fn run(self) -> anyhow::Result<ExitCode> {
        let Some(config) = self.role.config::<ProverConfig>()? else { return Ok(ExitCode::SUCCESS) };
        role::init_telemetry("prover", config.log_format);
        let stop_signal = super::signals::wait_for_stop_request(self.role.attached);
        let key = key::load_or_create_prover_key(&config)?;
        let tls = load_tls_identity(config.tls.as_ref(), Role::Prover, config.http_listen, &config.data_dir)?;
        let addresses = config.node_addresses.as_slice().iter().map(|node| node.as_str().to_owned()).collect();
        let nodes = Access { addresses, tls: tls.clone() };
        let mut options =
            AttesterOptions::new(ClusterId::of_name(&config.cluster_name), key.clone(), config.data_dir.clone());
        options.attestation_interval = config.attest_interval;
        options.initial_checkpoint = config.initial_checkpoint;
        options.replay_archive_options = Some(ReplayArchiveOptions {
            open_archive: state::open_archive,
            in_memory_row_count: ARCHIVE_THRESHOLD_ROWS,
        });
        options.previous_key = config.previous_key;
        options.worker_count = config.worker_count;
        let peers: Vec<_> =
            config.peer_addresses.into_iter().map(|address| PeerProver { address, tls: tls.clone() }).collect();
        let dependencies = build_attester_dependencies(&nodes, &peers, config.archive.as_ref())?;
        let lemmas = tokio::task::spawn_blocking(prover::lemmas::prove_once).await?.map_err(anyhow::Error::msg)?;
        tracing::info!(lemmas, encoder = prover::ENCODER_VERSION, "proved the lemmas");
        let prover = Arc::new(Attester::start(options, dependencies.clone())?);
        let metrics = {
            let prover = Arc::clone(&prover);
            move || ProverMetrics(prover.metrics())
        };
        let checkpoints = {
            let prover = Arc::clone(&prover);
            Arc::new(move |before, is_signed| prover.checkpoint_before(before, is_signed))
        };
        let ledger = nodes.client().ledger(ClusterId::of_name(&config.cluster_name)).connect()?;
        let process = ProcessHealth::new(tls.clone());
        process.watch_directory(&config.data_dir, &[])?;
        let health = HealthMonitor::new(process, {
            let metrics = metrics.clone();
            move |report| metrics().check_health(report)
        });
        let status = http::status_router(config.cluster_name.clone(), key.party(), metrics.clone());
        let router = http::router(metrics, checkpoints, ledger.clone(), health.clone(), status);
        let http_server = HttpServer::serve(config.http_listen, router, tls.as_ref()).await?;
        let reporter = ProverStatusReporter {
            cluster_name: config.cluster_name.clone(),
            prover_public_key: key.party(),
            previous_key: config.previous_key,
            http_address: http_server.address(),
            nodes: dependencies.named_node_clients,
            ledger_client: ledger,
            tls,
            health: health.clone(),
            peers,
            archive: config.archive.map(LazyArchive::new),
        };
        let (http, key) = (http_server.address(), key.party().to_string());
        tracing::info!(%http, %key, solver = prover::solver_version(), "proving");
        if self.role.ready_json {
            let ready = json!({ "role": "prover", "cluster": config.cluster_name, "http": http, "key": key, "pid": std::process::id() });
            let mut out = std::io::stdout().lock();
            writeln!(out, "{ready}")?;
            out.flush()?;
        }
        tokio::select! {
            () = stop_signal => {}
            () = health.log_changes() => {}
            never = Box::pin(reporter.run()) => match never {},
        }
        http_server.stop().await;
        // Take ownership of the prover to stop it. The HTTP server, which has now stopped, held the only other
        // references.
        match Arc::try_unwrap(prover) {
            Ok(prover) => prover.stop().await,
            Err(_still_shared) => {
                tracing::warn!("stopping without saving a checkpoint, because a metrics request is still in flight")
            }
        }
        tracing::info!("stopped");
        Ok(ExitCode::SUCCESS)
    }
}

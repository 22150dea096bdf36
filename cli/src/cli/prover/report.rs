//! Reports to the nodes whether this prover is healthy, and whether it could recover from the loss of its disk.
//! `seriatim doctor` reads these reports from the nodes, and the backup process finds the prover through them.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use ::node::api::diagnostics::health_details;
use anyhow::ensure;
use client::archive::{ArchiveContents, LogArchive};
use client::{Client, Consistency, LedgerApi, TlsIdentity};
use futures::future::join_all;
use ledger::Party;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::identifier::canonical_bytes;
use proto::wire;
use service::health::HealthMonitor;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use super::archive::LazyArchive;
use super::peer::PeerProver;

const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// How long a prover may send no report before it is considered stopped. The limit allows for several lost reports.
pub(in crate::cli) const REPORT_AGE_MAX: Duration = Duration::from_secs(10);
/// The initial and the maximum delay between probes of the peer provers and the archive. The initial delay is short,
/// because the peers and the backup process start at about the same time as this prover.
const RECOVERY_PROBE_DELAY_BOUNDS: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(15));

pub(super) struct ProverStatusReporter {
    pub(super) cluster_name: String,
    pub(super) prover_public_key: Party,
    pub(super) previous_key: Option<Party>,
    /// The address on which the prover's HTTP server listens.
    pub(super) http_address: SocketAddr,
    pub(super) nodes: Vec<(String, Arc<dyn LedgerApi>)>,
    pub(super) ledger_client: Client,
    pub(super) tls: Option<TlsIdentity>,
    pub(super) health: HealthMonitor,
    pub(super) peers: Vec<PeerProver>,
    pub(super) archive: Option<LazyArchive>,
}

impl ProverStatusReporter {
    pub(super) async fn run(self) -> Infallible {
        let recovery = watch::Sender::new(wire::ProverReport::default());
        let report_loop = async {
            loop {
                let latest = recovery.borrow().clone();
                tokio::join!(self.send_report(latest), sleep(REPORT_INTERVAL));
            }
        };
        tokio::select! {
            biased;
            never = self.recovery_source_probe_loop(&recovery), if self.archive.is_some() || !self.peers.is_empty() => never,
            never = report_loop => never,
        }
    }

    /// Sends the prover's report to every node. Failures are ignored, because a node may be down or too old to accept
    /// reports.
    async fn send_report(&self, recovery: wire::ProverReport) {
        let health = Some(health_details(&self.health.report(), self.tls.as_ref()));
        let report = &wire::ProverReport { key: canonical_bytes(&self.prover_public_key).into(), health, ..recovery };
        let reports = self.nodes.iter().map(|(address, node)| async move {
            let send = async {
                let http_address =
                    self.http_address_towards(address).await.map(|it| it.to_string()).unwrap_or_default();
                node.report_prover(wire::ProverReport { http_address, ..report.clone() }).await
            };
            if let Ok(Err(problem)) = timeout(REPORT_INTERVAL, send).await {
                tracing::debug!(address, %problem, "a node did not accept the prover's report");
            }
        });
        join_all(reports).await;
    }

    /// Returns the address at which a process on the network of `node` reaches the prover's HTTP server.
    async fn http_address_towards(&self, node: &str) -> Option<SocketAddr> {
        let listening = self.http_address;
        if !listening.ip().is_unspecified() {
            return Some(listening);
        }
        let host = node.rsplit("://").next()?.rsplit_once(':')?.0.trim_matches(['[', ']']);
        // Connecting a UDP socket sends nothing, but selects the local address of the route.
        let local_ip = |remote| {
            let socket = UdpSocket::bind((listening.ip(), 0)).ok()?;
            socket
                .connect((remote, listening.port()))
                .and_then(|()| socket.local_addr())
                .ok()
                .map(|it| it.ip().to_canonical())
        };
        Some((tls::resolve(host).await.ok()?.into_iter().find_map(local_ip)?, listening.port()).into())
    }

    async fn recovery_source_probe_loop(&self, recovery: &watch::Sender<wire::ProverReport>) -> Infallible {
        recovery.send_modify(|it| it.recovery_problems.push("its peers and archive have not responded yet".to_owned()));
        let mut pause = RECOVERY_PROBE_DELAY_BOUNDS.0;
        loop {
            // Probe the peers and the archive only if the ledger is reachable. An unreachable ledger is reported as a
            // separate health condition.
            if let Ok(coverage) = self.ledger_client.proof_coverage(Consistency::Local).await {
                let report = self.probe_recovery_sources(&coverage).await;
                let problems = report.recovery_problems.join("; ");
                let had_problems = !recovery.send_replace(report).recovery_problems.is_empty();
                if !problems.is_empty() && (!had_problems || pause == RECOVERY_PROBE_DELAY_BOUNDS.0) {
                    tracing::warn!(problems, "this prover might not recover from the loss of its disk");
                }
                pause = RECOVERY_PROBE_DELAY_BOUNDS.1.min(pause + RECOVERY_PROBE_DELAY_BOUNDS.0);
            }
            sleep(pause).await;
        }
    }

    async fn probe_recovery_sources(&self, coverage: &ProofCoverage) -> wire::ProverReport {
        let pruned_batches = BatchSet::from(1..=coverage.earliest_batch_with_evidence.saturating_sub(1));
        let probes = join_all(self.peers.iter().map(|peer| self.probe_peer(peer, &pruned_batches))).await;
        // Count the distinct keys of other provers, because `--peers` may include this prover, or list one prover
        // twice.
        let peer_keys: BTreeSet<_> =
            probes.iter().flatten().filter(|key| **key != self.prover_public_key.to_string()).collect();
        let mut report = wire::ProverReport {
            reachable_peers: peer_keys.len().try_into().unwrap_or(u32::MAX),
            ..Default::default()
        };
        if peer_keys.is_empty() {
            let failed_probes =
                self.peers.iter().zip(&probes).filter_map(|(peer, probe)| Some((&peer.address, probe.as_ref().err()?)));
            report
                .recovery_problems
                .extend(failed_probes.map(|(address, fault)| format!("peer {address} cannot be used: {fault:#}")));
        }
        let Some(archive) = &self.archive else { return report };
        let status =
            self.ledger_client.proof_status(Consistency::Local).await.ok().filter(|status| status.required <= 1);
        let other_keys = status.iter().flat_map(|status| &status.provers).map(|prover| prover.key);
        let signers: BTreeSet<_> = other_keys.chain([self.prover_public_key]).chain(self.previous_key).collect();
        let find_missing = |contents: ArchiveContents| {
            let mut checkpoints = contents.checkpoints_leading_to(pruned_batches.last().unwrap_or(0));
            let has_checkpoint = checkpoints.any(|checkpoint| signers.contains(&checkpoint.prover));
            if has_checkpoint { BatchSet::default() } else { pruned_batches.difference(&contents.batches) }
        };
        match archive.contents().await.map(|contents| find_missing(contents.restrict_to_cluster_history(coverage))) {
            Ok(missing) if missing.is_empty() => report.can_replay_archive = true,
            // Report an incomplete archive only if no peer is usable. An archive without the earliest batches can still
            // help a lagging prover catch up.
            Ok(missing) => report.recovery_problems.extend(
                peer_keys.is_empty().then(|| format!("the archive lacks {missing}, and has no later checkpoint")),
            ),
            Err(problem) => report.recovery_problems.push(format!("the archive cannot be read: {}", problem.message)),
        }
        report
    }

    /// Checks that another prover has replayed every batch that the nodes have pruned, and returns its public key. Only
    /// then could this prover recover from that prover's checkpoint and the nodes' retained history.
    async fn probe_peer(&self, peer: &PeerProver, pruned: &BatchSet) -> anyhow::Result<String> {
        let status = peer.status().await?;
        ensure!(status.cluster == self.cluster_name, "it proves another ledger");
        ensure!(status.replayed_batch >= pruned.last(), "it is stuck, unregistered or behind pruning");
        Ok(status.key)
    }
}

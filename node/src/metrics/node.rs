//! The metrics of a node.

use std::fmt;
use std::time::Duration;

use ledger::Head;
use ledger::governance::GovernanceStatus;
use proto::wire;
use seams::meters::{Counter, Distribution};
use seams::saturating;
use sequencer::{RaftRole, SequencerMetrics, Status};
use service::metrics::{Labels, Metrics, MetricsWriter, count};
use state::{OverlayMetrics, ProofProgress, ProverProgress};
use storage::{LogMetrics, Table};
use validator::{PoolMetrics, ValidatorState, ValidatorStatus};

use crate::api::proof_health::BatchConsumer;
use crate::api::status::{Health, role_name};
use crate::api::{Api, RateMetrics};
use crate::gateway::GatewayMetrics;
use crate::integrity::Integrity;
use crate::replica::{DiskUsage, Replica};

/// A node's metric values, read for one scrape.
#[derive(Debug)]
pub(super) struct NodeMetrics {
    node: u64,
    health: Health,
    incomplete_message_bytes: u64,
    /// The units of work waiting in the fair queue, and the number of submissions refused because no permits were
    /// available.
    fair_queue: (u64, u64),
    rates: RateMetrics,
    integrity: wire::IntegrityStatus,
    backup_time: Duration,
    running: Option<RunningMetrics>,
}

/// The metric values that are available only while the replica is running.
#[derive(Debug)]
struct RunningMetrics {
    replica: Replica,
    status: Status,
    sequencer: SequencerMetrics,
    gateway: GatewayMetrics,
    pool: PoolMetrics,
    validators: Vec<ValidatorStatus>,
    required_certificates: u64,
    governance: GovernanceStatus,
    head: Head,
    signatures: u64,
    clock_deviation: Duration,
    unspent_outputs: u64,
    earliest_batch: u64,
    log: LogMetrics,
    overlay: OverlayMetrics,
    filter_size: (usize, usize),
    disk: Option<DiskUsage>,
    proofs: ProofProgress,
    unattested_age: Duration,
    earliest_evidence_batch: u64,
    held_back_batches: u64,
    gap_batches: u64,
    unarchived_age: Duration,
}

impl NodeMetrics {
    pub(super) async fn read(api: &Api) -> Self {
        let running = match api.replica() {
            Ok(replica) => Some(RunningMetrics::read(api, replica).await),
            Err(_starting) => None,
        };
        Self {
            node: api.info().node,
            health: api.health(),
            incomplete_message_bytes: count(api.message_limits().held_bytes()),
            fair_queue: api.fair_queue_metrics(),
            rates: api.rate_metrics(),
            integrity: api.integrity().map(Integrity::status).unwrap_or_default(),
            backup_time: Duration::from_millis(api.backup_report().map_or(0, |report| report.complete_until_ms)),
            running,
        }
    }
}

impl RunningMetrics {
    async fn read(api: &Api, replica: &Replica) -> Self {
        let state = replica.state();
        Self {
            replica: replica.clone(),
            status: replica.sequencer().status(),
            sequencer: replica.sequencer().metrics(),
            gateway: replica.gateway().metrics(),
            pool: replica.pool().metrics(),
            validators: replica.pool().status(),
            required_certificates: u64::from(state.configuration().validators.required),
            governance: state.governance([]),
            head: state.head(),
            clock_deviation: Duration::from_millis(replica.clocks().ahead_ms().unsigned_abs()),
            signatures: count(replica.newest_signed_head().signatures.len()),
            unspent_outputs: state.unspent_count(),
            earliest_batch: state.earliest_batch(),
            log: replica.log_stats(),
            overlay: state.overlay_metrics(),
            filter_size: state.filter_size(),
            disk: replica.disk_usage().await.ok(),
            proofs: state.proof_status(),
            unattested_age: api.oldest_waiting_batch(BatchConsumer::Proofs).map(|(_, age)| age).unwrap_or_default(),
            earliest_evidence_batch: state.earliest_evidence_batch(),
            held_back_batches: state.batches_held_for_provers().max(state.batches_held_for_archive()),
            gap_batches: state.coverage().gaps.count(),
            unarchived_age: api.oldest_waiting_batch(BatchConsumer::Archive).map(|(_, age)| age).unwrap_or_default(),
        }
    }
}

impl Metrics for NodeMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.gauge("node", "This node's id", self.node)?;
        writer.gauge("ready", "1 if the node is ready for clients", u64::from(self.health == Health::Ready))?;
        writer.bytes_gauge(
            "intake",
            "Bytes of client requests that are still being received",
            self.incomplete_message_bytes,
        )?;
        let (waiting, refused) = self.fair_queue;
        let help = "Work waiting for admission at the gateway, in units of one transaction or 4 KiB";
        writer.gauge("admission_waiting_pieces", help, waiting)?;
        writer.counter("admission_refused", "Submissions refused because they were not admitted in time", refused)?;
        let help = "Unix time up to which a backup process has reported a complete backup; 0 if none has since the node started";
        writer.seconds_gauge("backup_reported_timestamp", help, self.backup_time)?;
        self.write_rates(writer)?;
        self.write_integrity(writer)?;
        let help = "Client requests refused because they were for another ledger or incarnation";
        writer.counter("misaddressed_calls", help, crate::grpc::misaddressed_calls())?;
        match &self.running {
            Some(running) => running.write(writer),
            None => Ok(()),
        }
    }
}

impl NodeMetrics {
    fn write_integrity(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let status = &self.integrity;
        let help = "Unresolved corruption findings: at most one each for the tables, the log and every startup file";
        writer.gauge("corruption_unresolved", help, count(status.findings.len()))?;
        writer.gauge(
            "corruption_findings",
            "Corruption findings since the warning was last cleared",
            status.incidents,
        )?;
        writer.gauge("table_repairs", "Table repairs since the warning was last cleared", status.repairs)?;
        writer.counter("scrub_passes", "Complete scrub passes over this data directory", status.last_pass)?;
        let help = "Time since the last complete scrub pass ended; 0 before the first";
        writer.seconds_gauge("scrub_age", help, Duration::from_millis(status.last_pass_age_ms.unwrap_or_default()))?;
        let help = "Bytes that the running scrub pass has left to verify";
        writer.bytes_gauge("scrub_remaining", help, status.total_bytes - status.scrubbed_bytes)
    }

    fn write_rates(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let RateMetrics { clients, refused, delayed } = self.rates;
        let help = "Clients whose rate allowance has not fully refilled (only with --client-rate-max)";
        writer.gauge("rate_clients", help, count(clients))?;
        let help = "Submissions refused by the rate limit, by how the client is identified";
        writer.counters("rate_limited_submissions", help, &labelled_series("client", refused, |count| count))?;
        let help = "Stream admissions delayed by the rate limit, by how the client is identified";
        writer.counters("rate_delayed_turns", help, &labelled_series("client", delayed, |count| count))
    }
}

/// Converts named values to series with one label.
fn labelled_series<T, V>(
    label: &'static str,
    named: impl IntoIterator<Item = (&'static str, T)>,
    value: impl Fn(T) -> V,
) -> Vec<(Labels<'static>, V)> {
    named.into_iter().map(|(name, it)| (vec![(label, name.to_owned())], value(it))).collect()
}

impl RunningMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        self.write_stages(writer)?;
        self.write_outcomes(writer)?;
        self.write_gateway(writer)?;
        self.write_raft(writer)?;
        let help = "Peer messages refused, by reason: other_ledger, other_incarnation, other_node, other_key, removed, \
             stale_disk, empty_log or no_envelope";
        writer.counters(
            "peer_refusals",
            help,
            &labelled_series("reason", self.replica.peers().refusals(), |count| count),
        )?;
        self.write_ledger(writer)?;
        self.write_governance(writer)?;
        self.write_policies(writer)?;
        self.write_storage(writer)?;
        self.write_pool(writer)?;
        self.write_validators(writer)?;
        self.write_proofs(writer)
    }

    fn write_stages(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let stages = &self.replica.gateway().transaction_metrics().stages;
        let times: Vec<(Labels<'_>, Distribution)> =
            labelled_series("stage", stages.named(), |times| times.distribution());
        let help = "Time in each stage: admission per scheduling turn, queueing and response per submission, other stages per \
             bundle";
        writer.histograms("stage", help, &times)
    }

    fn write_outcomes(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let metrics = self.replica.gateway().transaction_metrics();
        let ordered = &metrics.ordered;
        let outcomes = labelled_series(
            "outcome",
            [("committed", &ordered.committed), ("rejected", &ordered.rejected)],
            Counter::get,
        );
        let help = "Transactions that this replica applied, admitted by any node, by outcome";
        writer.counters("ordered_transactions", help, &outcomes)?;
        let help = "Bundles ordered without effect, because all transactions were duplicates or unauthorised, or the certificates were \
             outdated";
        writer.counter("ordered_void_bundles", help, ordered.void_bundles.get())?;
        let rejections: Vec<_> = metrics
            .rejections
            .named()
            .map(|(code, name, count)| (vec![("code", code.to_string()), ("reason", name.to_owned())], count))
            .collect();
        let help = "Rejected transactions submitted to this node, by error number and name (docs/reference/errors.md)";
        writer.counters("rejections", help, &rejections)?;
        let races = labelled_series("input", metrics.lost_races.named(), Counter::get);
        let help = "Rejections caused by a conflict with an earlier transaction, by contended resource";
        writer.counters("lost_races", help, &races)
    }

    fn write_raft(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let status = &self.status;
        let roles = [RaftRole::Learner, RaftRole::Follower, RaftRole::Candidate, RaftRole::Leader, RaftRole::Stopped];
        let role = |role: &RaftRole| (vec![("role", role_name(*role).to_owned())], u64::from(*role == status.role));
        writer.gauges(
            "raft_role",
            "1 for the node's current Raft role",
            &roles.iter().map(role).collect::<Vec<_>>(),
        )?;
        writer.gauge("raft_term", "Current Raft term", status.term)?;
        writer.gauge(
            "raft_leader",
            "The leader's node id; 0 if unknown",
            status.leader.as_ref().map_or(0, |leader| leader.id),
        )?;
        writer.gauge("raft_last_log_index", "Index of the last log entry", status.last_log.unwrap_or(0))?;
        writer.gauge(
            "raft_committed_index",
            "Index of the last entry known to be committed",
            status.committed.map_or(0, |id| id.index),
        )?;
        writer.gauge(
            "raft_applied_index",
            "Index of the last entry applied",
            status.applied.map_or(0, |id| id.index),
        )?;
        writer.gauge(
            "raft_snapshot_index",
            "Index of the last entry in the newest snapshot",
            status.snapshot.unwrap_or(0),
        )?;
        writer.gauge("raft_purged_index", "Index of the last entry purged from the log", status.purged.unwrap_or(0))?;
        writer.gauge("raft_voters", "Voting members", count(status.members.voters.len()))?;
        writer.gauge("raft_learners", "Non-voting members (learners)", count(status.members.learners.len()))?;
        let replicated = |(id, index): (&u64, &Option<u64>)| (vec![("to", id.to_string())], index.unwrap_or(0));
        let replicated: Vec<_> = status.replicated.iter().map(replicated).collect();
        writer.gauges(
            "raft_replicated_index",
            "On the leader: index of the last entry that each node is known to have",
            &replicated,
        )?;
        let SequencerMetrics { log_bytes, proposed_bytes, snapshots } = self.sequencer;
        writer.bytes_gauge("raft_log", "Bytes of log entries that are not purged", log_bytes)?;
        let help = "On the leader: bytes of entries waiting to be committed";
        writer.bytes_gauge("raft_proposed", help, proposed_bytes)?;
        writer.histogram("raft_snapshot", "Time to take a snapshot", &snapshots)
    }

    fn write_ledger(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let head = &self.head;
        writer.gauge("head_batch", "Batches applied", head.batch)?;
        writer.gauge("head_size", "Transactions in the log", head.size.get())?;
        writer.gauge("head_epoch", "Epoch of the replicated configuration", head.epoch)?;
        let log_time = Duration::from_millis(head.log_time.unix_millis());
        writer.seconds_gauge("head_log_time", "Log time of the newest batch, in Unix time", log_time)?;
        writer.gauge("head_signatures", "Nodes that signed the newest signed head", self.signatures)?;
        let help = "Difference between this node's clock and the median of all nodes' clocks";
        writer.seconds_gauge("clock_deviation", help, self.clock_deviation)?;
        writer.gauge("live_outputs", "Unspent outputs", self.unspent_outputs)?;
        let help = "Age of the oldest retained batch that is waiting for attestation; 0 if there is none";
        writer.seconds_gauge("oldest_unattested_age", help, self.unattested_age)?;
        let help = "Age of the oldest retained batch that is waiting for the archive; 0 if there is none";
        writer.seconds_gauge("oldest_unarchived_age", help, self.unarchived_age)?;
        writer.gauge(
            "proof_gap_batches",
            "Unproved batches that were skipped or pruned, and are not acknowledged",
            self.gap_batches,
        )?;
        let help = "Unattested or unarchived batches that are retained beyond the retention period";
        writer.gauge("pruning_held_back_batches", help, self.held_back_batches)?;
        writer.gauge("earliest_evidence_batch", "Earliest batch retained for provers", self.earliest_evidence_batch)?;
        writer.gauge("earliest_batch", "Earliest retained batch", self.earliest_batch)
    }

    fn write_governance(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let status = &self.governance;
        let help = "Minimum number of keys an attacker needs to move others' funds";
        writer.gauge("stolen_keys_needed", help, u64::from(status.settings.stolen_keys_needed()))?;
        writer.gauge("governed_changes", "Governor-signed changes that took effect", status.changes)?;
        let help = "1 while a restored ledger waits for its governors' approval";
        writer.gauge("restore_awaits_governors", help, u64::from(status.awaits_governors()))
    }

    fn write_policies(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let summary = self.replica.state().policy_summary();
        writer.gauge("policies", "Parties that have a signing policy", summary.parties)?;
        writer.gauge("policy_changes", "Committed changes of signing policies", summary.changes)?;
        let help = "Key recoveries that have started, and are neither vetoed nor completed";
        writer.gauge("policy_recoveries_pending", help, summary.pending_recoveries)?;
        let refusals = &self.replica.gateway().transaction_metrics().policy_refusals;
        let help = "Transactions submitted to this node that a signing policy did not admit, by reason: retired, \
             unknown_policy, foreign_key, short_quorum or change";
        writer.counters("policy_refusals", help, &labelled_series("reason", refusals.named(), Counter::get))
    }

    fn write_storage(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let LogMetrics { batches, syncs, entries, payload_bytes, write_times } = self.log;
        writer.counter("log_batches", "Groups of entries and metadata written to the log", batches)?;
        writer.counter("log_syncs", "Log syncs", syncs)?;
        writer.counter("log_entries", "Entries written to the log", entries)?;
        writer.bytes_counter("log_written", "Bytes of entries and metadata written to the log", payload_bytes)?;
        writer.histogram("log_sync", "Time to write to the log, including the sync", &write_times)?;
        let OverlayMetrics { rows, bytes, memory_percent, flush_times } = self.overlay;
        writer.gauge("overlay_rows", "Rows changed in memory since the last flush began", count(rows))?;
        writer.bytes_gauge("overlay", "Bytes of batches in memory since the last flush began", count(bytes))?;
        let ratio = |percent: usize| f64::from(saturating::to_u32(percent)) / 100.0;
        let help = "Unflushed changes relative to the flush threshold; at 2.2 the node stops applying entries";
        writer.ratio_gauge("overlay_fill", help, ratio(memory_percent))?;
        let (filter_bytes, built_percent) = self.filter_size;
        writer.bytes_gauge("history_filter", "Memory used by the history filter", count(filter_bytes))?;
        let help = "Share of the history filter that is built; lookups in the rest read the tables";
        writer.ratio_gauge("history_filter_built", help, ratio(built_percent))?;
        writer.histogram(
            "overlay_write_out",
            "Time to flush in-memory changes to disk, including pauses",
            &flush_times,
        )?;
        let Some(DiskUsage { log, ledger, tables }) = &self.disk else { return Ok(()) };
        let disk = labelled_series("store", [("log", *log), ("ledger", *ledger)], |bytes| bytes);
        writer.bytes_gauges("disk", "Bytes on disk; the ledger includes its snapshots", &disk)?;
        let tables =
            labelled_series("table", tables.iter().map(|(table, bytes)| (Table::name(*table), *bytes)), |bytes| bytes);
        writer.bytes_gauges("table", "Bytes of each table's files", &tables)
    }

    fn write_gateway(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let (gateway, queued) = (&self.gateway, self.replica.gateway());
        let transactions = count(queued.queued_transactions());
        writer.gauge("gateway_queued_transactions", "Admitted transactions awaiting an outcome", transactions)?;
        writer.bytes_gauge(
            "gateway_queued",
            "Bytes of admitted transactions awaiting an outcome",
            count(queued.queued_bytes()),
        )?;
        let in_flight = labelled_series("lane", queued.bundles_in_flight(), count);
        writer.gauges("gateway_bundles_in_flight", "Bundles in flight, by lane", &in_flight)?;
        // Include this node with a round-trip time of zero, so that the metric exists before the first probe.
        let round_trips = self.replica.round_trips().by_member().into_iter().chain([(self.status.id, Duration::ZERO)]);
        let round_trips: Vec<_> = round_trips.map(|(node, rtt)| (vec![("peer", node.to_string())], rtt)).collect();
        writer.seconds_gauges(
            "peer_round_trip",
            "Shortest of the last ten round trips to each reachable member; 0 for this node",
            &round_trips,
        )?;
        writer.counter(
            "peer_relayed_calls",
            "Writes and linearizable reads that this node sent to the leader through another node",
            self.replica.connectivity().relayed_calls(),
        )?;
        writer.counter("gateway_admitted", "Transactions admitted", gateway.admitted)?;
        writer.counter("gateway_overloaded", "Transactions refused because the queue was full", gateway.overloaded)?;
        writer.counter("gateway_bundles", "Bundles formed", gateway.bundles)?;
        writer.counter(
            "gateway_repeated_forwards",
            "Repeated attempts to send a bundle to the leader",
            gateway.repeated_forwards,
        )?;
        writer.counter(
            "gateway_certified_again",
            "Bundles certified again because the validator set changed",
            gateway.recertified,
        )?;
        let responses = [
            ("outcome", gateway.completed),
            ("rejected", gateway.rejected),
            ("unauthorised", gateway.unauthorised),
            ("unknown", gateway.unknown),
        ];
        let responses = responses.map(|(response, value)| (vec![("answer", response.to_owned())], value));
        writer.counters(
            "gateway_answers",
            "Transaction responses, by result: outcome, rejected by validation, unauthorised under a signing policy, or unknown",
            &responses,
        )
    }

    fn write_pool(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let pool = &self.pool;
        writer.counter("pool_bundles", "Bundles certified", pool.bundles)?;
        writer.counter(
            "pool_uncertified_bundles",
            "Bundles returned without enough certificates",
            pool.uncertified_bundles,
        )?;
        writer.counter(
            "pool_fallback_bundles",
            "Bundles that this node validated itself because too few validators were usable",
            pool.fallback_bundles,
        )?;
        writer.counter(
            "pool_standby_bundles",
            "Bundles that other nodes validated because too few validators were usable",
            pool.standby_bundles,
        )?;
        writer.counter(
            "pool_hedges",
            "Bundles sent to an additional validator because another was slow",
            pool.hedges,
        )?;
        writer.counter("pool_failures", "Failed calls to validators", pool.failures)?;
        writer.counter("pool_refusals", "Calls refused by overloaded validators", pool.refusals)?;
        writer.counter("pool_disagreements", "Bundles on which validators disagreed", pool.disagreements)?;
        writer.counter(
            "pool_convictions",
            "Incorrect certificates, each of which marked a validator as faulty",
            pool.faulty_replies,
        )
    }

    fn write_proofs(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let proofs = &self.proofs;
        writer.gauge("attestations", "Attestations in the ledger", proofs.attestations)?;
        writer.gauge(
            "attested_batch",
            "Last batch up to which enough provers have proved every batch",
            proofs.attested_batch,
        )?;
        writer.gauge("provers_required", "Provers that must agree on a batch", u64::from(proofs.required))?;
        let series = |value: fn(&ProverProgress) -> u64| {
            let value = |(key, progress): (&ledger::Party, &Option<ProverProgress>)| {
                (vec![("key", key.to_string())], progress.as_ref().map_or(0, value))
            };
            proofs.provers.iter().map(value).collect::<Vec<_>>()
        };
        writer.gauges("prover_last_batch", "Last batch that each prover has attested", &series(|it| it.last_batch))?;
        writer.gauges("prover_proved_batches", "Batches that each prover has proved", &series(|it| it.proved))?;
        writer.gauges(
            "prover_inconclusive_batches",
            "Batches that each prover could not decide",
            &series(|it| it.inconclusive),
        )?;
        writer.gauges(
            "prover_alarm",
            "1 if a prover found an error, gave an inconclusive verdict, or contradicts the ledger or another prover",
            &series(|it| u64::from(it.reported_alarm().is_some())),
        )
    }

    fn write_validators(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let labels = |validator: &ValidatorStatus| {
            let key = validator.key.map(|key| key.to_string()).unwrap_or_default();
            vec![("address", validator.address.as_str().to_owned()), ("key", key)]
        };
        let state = |validator: &ValidatorStatus| {
            let mut labels = labels(validator);
            labels.push(("state", state_name(&validator.state).to_owned()));
            (labels, 1)
        };
        let series = |value: fn(&ValidatorStatus) -> u64| {
            self.validators.iter().map(|validator| (labels(validator), value(validator))).collect::<Vec<_>>()
        };
        writer.gauge("validators_required", "Certificates that each bundle needs", self.required_certificates)?;
        let states: Vec<_> = self.validators.iter().map(state).collect();
        writer.gauges("validator_state", "1 for each validator's current state", &states)?;
        let latency = |validator: &ValidatorStatus| Some((labels(validator), validator.latency_p95?));
        let latencies: Vec<_> = self.validators.iter().filter_map(latency).collect();
        let help = "95th percentile of each validator's response time for recent bundles";
        writer.seconds_gauges("validator_latency_p95", help, &latencies)?;
        writer.gauges(
            "validator_in_flight",
            "Bundles that each validator is checking now",
            &series(|validator| count(validator.in_flight)),
        )?;
        writer.counters(
            "validator_served",
            "Bundles that each validator answered",
            &series(|validator| validator.served),
        )?;
        writer.counters("validator_failed", "Failed calls to each validator", &series(|validator| validator.failed))
    }
}

fn state_name(state: &ValidatorState) -> &'static str {
    match state {
        ValidatorState::Healthy => "healthy",
        ValidatorState::Probation { .. } => "probation",
        ValidatorState::Faulty { .. } => "faulty",
        ValidatorState::UnknownKey => "unknown_key",
    }
}

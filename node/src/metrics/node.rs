//! The metrics of a node.

use std::fmt;
use std::time::Duration;

use ledger::Head;
use ledger::governance::GovernanceStatus;
use proto::wire;
use seams::meters::{Counter, Distribution};
use seams::saturating;
use sequencer::{RaftRole, SequencerMetrics, Status};
use service::metrics::{Labels, Metrics, MetricsWriter, to_metric_value};
use state::{OverlayMetrics, ProofProgress, ProverProgress};
use storage::{LogMetrics, Table};
use validator::{PoolMetrics, ValidatorState, ValidatorStatus};

use crate::api::proof_health::BatchConsumer;
use crate::api::status::{Health, role_name};
use crate::api::{Api, RateLimitMetrics};
use crate::gateway::GatewayMetrics;
use crate::integrity::IntegrityTracker;
use crate::replica::{DiskUsage, Replica};

/// A node's metric values, read for one scrape.
#[derive(Debug)]
pub(super) struct NodeMetrics {
    node_id: u64,
    health: Health,
    incomplete_message_bytes: u64,
    /// The units of work waiting in the fair queue, and the number of submissions refused because no permits were
    /// available.
    fair_queue_backlog_and_refusal_count: (u64, u64),
    rate_limit_metrics: RateLimitMetrics,
    heaviest_members: std::collections::BTreeMap<String, u64>,
    integrity: wire::IntegrityStatus,
    reported_backup_timestamp: Duration,
    replica_metrics: Option<ReplicaMetrics>,
}

/// The metric values that are available only while the replica is running.
#[derive(Debug)]
struct ReplicaMetrics {
    replica: Replica,
    status: Status,
    sequencer: SequencerMetrics,
    gateway: GatewayMetrics,
    validator_pool: PoolMetrics,
    validators: Vec<ValidatorStatus>,
    required_certificate_count: u64,
    governance: GovernanceStatus,
    head: Head,
    head_signature_count: u64,
    clock_deviation_from_median: Duration,
    unspent_output_count: u64,
    earliest_batch: u64,
    log: LogMetrics,
    overlay: OverlayMetrics,
    history_filter_bytes_and_percent_built: (usize, usize),
    disk: Option<DiskUsage>,
    proof_progress: ProofProgress,
    oldest_unattested_age: Duration,
    earliest_evidence_batch: u64,
    pruning_deferred_batch_count: u64,
    proof_gap_batch_count: u64,
    oldest_unarchived_age: Duration,
}

impl NodeMetrics {
    pub(super) async fn read(api: &Api) -> Self {
        let replica_metrics = match api.replica() {
            Ok(replica) => Some(ReplicaMetrics::read(api, replica).await),
            Err(_starting) => None,
        };
        Self {
            node_id: api.info().node,
            health: api.health(),
            incomplete_message_bytes: to_metric_value(api.message_limits().buffered_bytes()),
            fair_queue_backlog_and_refusal_count: api.fair_queue_backlog_and_refusal_count(),
            rate_limit_metrics: api.rate_limit_metrics(),
            heaviest_members: api.heaviest_members(),
            integrity: api.integrity_tracker().map(IntegrityTracker::status).unwrap_or_default(),
            reported_backup_timestamp: Duration::from_millis(
                api.backup_report().map_or(0, |report| report.complete_until_ms),
            ),
            replica_metrics,
        }
    }
}

impl ReplicaMetrics {
    async fn read(api: &Api, replica: &Replica) -> Self {
        let state = replica.state();
        Self {
            replica: replica.clone(),
            status: replica.sequencer().status(),
            sequencer: replica.sequencer().metrics(),
            gateway: replica.gateway().metrics(),
            validator_pool: replica.validator_pool().metrics(),
            validators: replica.validator_pool().status(),
            required_certificate_count: u64::from(state.configuration().validators.required),
            governance: state.governance_status([]),
            head: state.head(),
            clock_deviation_from_median: Duration::from_millis(replica.clocks().offset_from_median_ms().unsigned_abs()),
            head_signature_count: to_metric_value(replica.newest_signed_head().signatures.len()),
            unspent_output_count: state.unspent_count(),
            earliest_batch: state.earliest_batch(),
            log: replica.log_stats(),
            overlay: state.overlay_metrics(),
            history_filter_bytes_and_percent_built: state.bloom_filter_bytes_and_percent_built(),
            disk: replica.disk_usage().await.ok(),
            proof_progress: state.proof_progress(),
            oldest_unattested_age: api
                .oldest_pending_batch(BatchConsumer::Provers)
                .map(|(_, age)| age)
                .unwrap_or_default(),
            earliest_evidence_batch: state.earliest_evidence_batch(),
            pruning_deferred_batch_count: state
                .batch_count_held_for_provers()
                .max(state.batch_count_held_for_archive()),
            proof_gap_batch_count: state.coverage().proof_gaps.count(),
            oldest_unarchived_age: api
                .oldest_pending_batch(BatchConsumer::Archive)
                .map(|(_, age)| age)
                .unwrap_or_default(),
        }
    }
}

impl Metrics for NodeMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.gauge("node", "This node's id", self.node_id)?;
        writer.gauge("ready", "1 if the node is ready for clients", u64::from(self.health == Health::Ready))?;
        writer.bytes_gauge(
            "intake",
            "Bytes of client requests that are still being received",
            self.incomplete_message_bytes,
        )?;
        let (waiting, refused) = self.fair_queue_backlog_and_refusal_count;
        let help = "Work waiting for admission at the gateway, in units of one transaction or 4 KiB";
        writer.gauge("admission_waiting_pieces", help, waiting)?;
        writer.counter("admission_refused", "Submissions refused because they were not admitted in time", refused)?;
        let help = "Unix time up to which a backup process has reported a complete backup; 0 if none has since the node started";
        writer.seconds_gauge("backup_reported_timestamp", help, self.reported_backup_timestamp)?;
        self.write_rate_limit_metrics(writer)?;
        self.write_integrity_metrics(writer)?;
        let help = "Client requests refused because they were for another ledger or incarnation";
        writer.counter("misaddressed_calls", help, crate::grpc::misaddressed_call_count())?;
        match &self.replica_metrics {
            Some(running) => running.write(writer),
            None => Ok(()),
        }
    }
}

impl NodeMetrics {
    fn write_integrity_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let status = &self.integrity;
        let help = "Unresolved corruption findings: at most one each for the tables, the log and every startup file";
        writer.gauge("corruption_unresolved", help, to_metric_value(status.findings.len()))?;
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

    fn write_rate_limit_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let RateLimitMetrics { tracked_client_count: clients, refusal_counts: refused, delay_counts: delayed } =
            self.rate_limit_metrics;
        let help = "Clients whose rate allowance has not fully refilled (only with --client-rate-max)";
        writer.gauge("rate_clients", help, to_metric_value(clients))?;
        let help = "Submissions refused by the rate limit, by how the client is identified";
        writer.counters("rate_limited_submissions", help, &labelled_series("client", refused, |count| count))?;
        let help = "Transactions offered by the ten heaviest members of the last two minutes, counted as for the rate \
            limit (only with --require-client-certificate)";
        let members = self.heaviest_members.iter().map(|(subject, total)| (vec![("member", subject.clone())], *total));
        writer.counters("member_transactions", help, &members.collect::<Vec<_>>())?;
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

impl ReplicaMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        self.write_stage_metrics(writer)?;
        self.write_outcome_metrics(writer)?;
        self.write_gateway_metrics(writer)?;
        self.write_raft_metrics(writer)?;
        let help = "Peer messages refused, by reason: other_ledger, other_incarnation, other_node, other_key, removed, \
             stale_disk, empty_log or no_envelope";
        writer.counters(
            "peer_refusals",
            help,
            &labelled_series("reason", self.replica.peers().refusal_counts(), |count| count),
        )?;
        self.write_ledger_metrics(writer)?;
        self.write_governance_metrics(writer)?;
        self.write_policy_metrics(writer)?;
        self.write_storage_metrics(writer)?;
        self.write_validator_pool_metrics(writer)?;
        self.write_validator_metrics(writer)?;
        self.write_proof_metrics(writer)
    }

    fn write_stage_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let stages = &self.replica.gateway().transaction_metrics().stage_durations;
        let times: Vec<(Labels<'_>, Distribution)> =
            labelled_series("stage", stages.by_label(), |times| times.distribution());
        let help = "Time in each stage: admission per scheduling turn, queueing and response per submission, other stages per \
             bundle";
        writer.histograms("stage", help, &times)
    }

    fn write_outcome_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let metrics = self.replica.gateway().transaction_metrics();
        let applied_outcomes = &metrics.applied_outcomes;
        let outcomes = labelled_series(
            "outcome",
            [("committed", &applied_outcomes.committed), ("rejected", &applied_outcomes.rejected)],
            Counter::get,
        );
        let help = "Transactions that this replica applied, admitted by any node, by outcome";
        writer.counters("ordered_transactions", help, &outcomes)?;
        let help = "Bundles ordered without effect, because all transactions were duplicates or unauthorised, or the certificates were \
             outdated";
        writer.counter("ordered_void_bundles", help, applied_outcomes.no_op_bundles.get())?;
        let rejections: Vec<_> = metrics
            .rejections
            .by_reason()
            .map(|(code, name, count)| (vec![("code", code.to_string()), ("reason", name.to_owned())], count))
            .collect();
        let help = "Rejected transactions submitted to this node, by error number and name (docs/reference/errors.md)";
        writer.counters("rejections", help, &rejections)?;
        let races = labelled_series("input", metrics.conflicts.by_label(), Counter::get);
        let help = "Rejections caused by a conflict with an earlier transaction, by contended resource";
        writer.counters("lost_races", help, &races)
    }

    fn write_raft_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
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
        writer.gauge("raft_last_log_index", "Index of the last log entry", status.last_log_index.unwrap_or(0))?;
        writer.gauge(
            "raft_committed_index",
            "Index of the last entry known to be committed",
            status.last_committed.map_or(0, |id| id.index),
        )?;
        writer.gauge(
            "raft_applied_index",
            "Index of the last entry applied",
            status.last_applied.map_or(0, |id| id.index),
        )?;
        writer.gauge(
            "raft_snapshot_index",
            "Index of the last entry in the newest snapshot",
            status.snapshot_index.unwrap_or(0),
        )?;
        writer.gauge(
            "raft_purged_index",
            "Index of the last entry purged from the log",
            status.purged_index.unwrap_or(0),
        )?;
        writer.gauge("raft_voters", "Voting members", to_metric_value(status.members.voters.len()))?;
        writer.gauge(
            "raft_learners",
            "Non-voting members (learners)",
            to_metric_value(status.members.learners.len()),
        )?;
        let replicated = |(id, index): (&u64, &Option<u64>)| (vec![("to", id.to_string())], index.unwrap_or(0));
        let replicated: Vec<_> = status.match_index_by_node.iter().map(replicated).collect();
        writer.gauges(
            "raft_replicated_index",
            "On the leader: index of the last entry that each node is known to have",
            &replicated,
        )?;
        let SequencerMetrics { log_bytes, pending_proposal_bytes: proposed_bytes, snapshot_durations: snapshots } =
            self.sequencer;
        writer.bytes_gauge("raft_log", "Bytes of log entries that are not purged", log_bytes)?;
        let help = "On the leader: bytes of entries waiting to be committed";
        writer.bytes_gauge("raft_proposed", help, proposed_bytes)?;
        writer.histogram("raft_snapshot", "Time to take a snapshot", &snapshots)
    }

    fn write_ledger_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let head = &self.head;
        writer.gauge("head_batch", "Batches applied", head.batch)?;
        writer.gauge("head_size", "Transactions in the log", head.size.get())?;
        writer.gauge("head_epoch", "Epoch of the replicated configuration", head.epoch)?;
        let log_time = Duration::from_millis(head.log_time.unix_millis());
        writer.seconds_gauge("head_log_time", "Log time of the newest batch, in Unix time", log_time)?;
        writer.gauge("head_signatures", "Nodes that signed the newest signed head", self.head_signature_count)?;
        let help = "Difference between this node's clock and the median of all nodes' clocks";
        writer.seconds_gauge("clock_deviation", help, self.clock_deviation_from_median)?;
        writer.gauge("live_outputs", "Unspent outputs", self.unspent_output_count)?;
        let help = "Age of the oldest retained batch that is waiting for attestation; 0 if there is none";
        writer.seconds_gauge("oldest_unattested_age", help, self.oldest_unattested_age)?;
        let help = "Age of the oldest retained batch that is waiting for the archive; 0 if there is none";
        writer.seconds_gauge("oldest_unarchived_age", help, self.oldest_unarchived_age)?;
        writer.gauge(
            "proof_gap_batches",
            "Unproved batches that were skipped or pruned, and are not acknowledged",
            self.proof_gap_batch_count,
        )?;
        let help = "Unattested or unarchived batches that are retained beyond the retention period";
        writer.gauge("pruning_held_back_batches", help, self.pruning_deferred_batch_count)?;
        writer.gauge("earliest_evidence_batch", "Earliest batch retained for provers", self.earliest_evidence_batch)?;
        writer.gauge("earliest_batch", "Earliest retained batch", self.earliest_batch)
    }

    fn write_governance_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let status = &self.governance;
        let help = "Minimum number of keys an attacker needs to move others' funds";
        writer.gauge("stolen_keys_needed", help, u64::from(status.settings.stolen_keys_needed()))?;
        writer.gauge("governed_changes", "Governor-signed changes that took effect", status.changes)?;
        let help = "1 while a restored ledger waits for its governors' approval";
        writer.gauge("restore_awaits_governors", help, u64::from(status.awaits_governors()))
    }

    fn write_policy_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let summary = self.replica.state().policy_summary();
        writer.gauge("policies", "Parties that have a signing policy", summary.party_count)?;
        writer.gauge("policy_changes", "Committed changes of signing policies", summary.change_count)?;
        let help = "Key recoveries that have started, and are neither vetoed nor completed";
        writer.gauge("policy_recoveries_pending", help, summary.pending_recovery_count)?;
        let refusals = &self.replica.gateway().transaction_metrics().policy_refusals;
        let help = "Transactions submitted to this node that a signing policy did not admit, by reason: retired, \
             unknown_policy, foreign_key, short_quorum or change";
        writer.counters("policy_refusals", help, &labelled_series("reason", refusals.by_label(), Counter::get))
    }

    fn write_storage_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let LogMetrics {
            batch_count: batches,
            sync_count: syncs,
            entry_count: entries,
            payload_bytes,
            write_durations: write_times,
        } = self.log;
        writer.counter("log_batches", "Groups of entries and metadata written to the log", batches)?;
        writer.counter("log_syncs", "Log syncs", syncs)?;
        writer.counter("log_entries", "Entries written to the log", entries)?;
        writer.bytes_counter("log_written", "Bytes of entries and metadata written to the log", payload_bytes)?;
        writer.histogram("log_sync", "Time to write to the log, including the sync", &write_times)?;
        let OverlayMetrics {
            row_count: rows,
            bytes,
            percent_of_flush_threshold: memory_percent,
            flush_durations: flush_times,
        } = self.overlay;
        writer.gauge("overlay_rows", "Rows changed in memory since the last flush began", to_metric_value(rows))?;
        writer.bytes_gauge(
            "overlay",
            "Bytes of batches in memory since the last flush began",
            to_metric_value(bytes),
        )?;
        let ratio = |percent: usize| f64::from(saturating::to_u32(percent)) / 100.0;
        let help = "Unflushed changes relative to the flush threshold; at 2.2 the node stops applying entries";
        writer.ratio_gauge("overlay_fill", help, ratio(memory_percent))?;
        let (filter_bytes, built_percent) = self.history_filter_bytes_and_percent_built;
        writer.bytes_gauge("history_filter", "Memory used by the history filter", to_metric_value(filter_bytes))?;
        let help = "Share of the history filter that is built; lookups in the rest read the tables";
        writer.ratio_gauge("history_filter_built", help, ratio(built_percent))?;
        writer.histogram(
            "overlay_write_out",
            "Time to flush in-memory changes to disk, including pauses",
            &flush_times,
        )?;
        let Some(DiskUsage { log_bytes: log, ledger_bytes: ledger, bytes_by_table: tables }) = &self.disk else {
            return Ok(());
        };
        let disk = labelled_series("store", [("log", *log), ("ledger", *ledger)], |bytes| bytes);
        writer.bytes_gauges("disk", "Bytes on disk; the ledger includes its snapshots", &disk)?;
        let tables =
            labelled_series("table", tables.iter().map(|(table, bytes)| (Table::name(*table), *bytes)), |bytes| bytes);
        writer.bytes_gauges("table", "Bytes of each table's files", &tables)
    }

    fn write_gateway_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let (gateway, queued) = (&self.gateway, self.replica.gateway());
        let transactions = to_metric_value(queued.queued_transaction_count());
        writer.gauge("gateway_queued_transactions", "Admitted transactions awaiting an outcome", transactions)?;
        writer.bytes_gauge(
            "gateway_queued",
            "Bytes of admitted transactions awaiting an outcome",
            to_metric_value(queued.queued_bytes()),
        )?;
        let in_flight = labelled_series("lane", queued.bundles_in_flight(), to_metric_value);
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
            self.replica.connectivity().relayed_call_count(),
        )?;
        writer.counter("gateway_admitted", "Transactions admitted", gateway.admitted_transaction_count)?;
        writer.counter(
            "gateway_overloaded",
            "Transactions refused because the queue was full",
            gateway.overload_refusal_count,
        )?;
        writer.counter("gateway_bundles", "Bundles formed", gateway.bundle_count)?;
        writer.counter(
            "gateway_repeated_forwards",
            "Repeated attempts to send a bundle to the leader",
            gateway.forward_retry_count,
        )?;
        writer.counter(
            "gateway_certified_again",
            "Bundles certified again because the validator set changed",
            gateway.recertified_bundle_count,
        )?;
        let responses = [
            ("outcome", gateway.completed_transaction_count),
            ("rejected", gateway.rejected_transaction_count),
            ("unauthorised", gateway.unauthorised_transaction_count),
            ("unknown", gateway.unknown_outcome_count),
        ];
        let responses = responses.map(|(response, value)| (vec![("answer", response.to_owned())], value));
        writer.counters(
            "gateway_answers",
            "Transaction responses, by result: outcome, rejected by validation, unauthorised under a signing policy, or unknown",
            &responses,
        )
    }

    fn write_validator_pool_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let pool = &self.validator_pool;
        writer.counter("pool_bundles", "Bundles certified", pool.certified_bundle_count)?;
        writer.counter(
            "pool_uncertified_bundles",
            "Bundles returned without enough certificates",
            pool.uncertified_bundle_count,
        )?;
        writer.counter(
            "pool_fallback_bundles",
            "Bundles that this node validated itself because too few validators were usable",
            pool.local_fallback_bundle_count,
        )?;
        writer.counter(
            "pool_standby_bundles",
            "Bundles that other nodes validated because too few validators were usable",
            pool.standby_certified_bundle_count,
        )?;
        writer.counter(
            "pool_hedges",
            "Bundles sent to an additional validator because another was slow",
            pool.hedged_request_count,
        )?;
        writer.counter("pool_failures", "Failed calls to validators", pool.failed_call_count)?;
        writer.counter("pool_refusals", "Calls refused by overloaded validators", pool.refused_call_count)?;
        writer.counter("pool_disagreements", "Bundles on which validators disagreed", pool.disagreement_count)?;
        writer.counter(
            "pool_convictions",
            "Incorrect certificates, each of which marked a validator as faulty",
            pool.faulty_reply_count,
        )
    }

    fn write_proof_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let proofs = &self.proof_progress;
        writer.gauge("attestations", "Attestations in the ledger", proofs.attestation_count)?;
        writer.gauge(
            "attested_batch",
            "Last batch up to which enough provers have proved every batch",
            proofs.attested_through_batch,
        )?;
        writer.gauge(
            "provers_required",
            "Provers that must agree on a batch",
            u64::from(proofs.required_prover_count),
        )?;
        let series = |value: fn(&ProverProgress) -> u64| {
            let value = |(key, progress): (&ledger::Party, &Option<ProverProgress>)| {
                (vec![("key", key.to_string())], progress.as_ref().map_or(0, value))
            };
            proofs.progress_by_prover.iter().map(value).collect::<Vec<_>>()
        };
        writer.gauges(
            "prover_last_batch",
            "Last batch that each prover has attested",
            &series(|it| it.last_attested_batch),
        )?;
        writer.gauges(
            "prover_proved_batches",
            "Batches that each prover has proved",
            &series(|it| it.proved_batch_count),
        )?;
        writer.gauges(
            "prover_inconclusive_batches",
            "Batches that each prover could not decide",
            &series(|it| it.inconclusive_batch_count),
        )?;
        writer.gauges(
            "prover_alarm",
            "1 if a prover found an error, gave an inconclusive verdict, or contradicts the ledger or another prover",
            &series(|it| u64::from(it.reported_alarm().is_some())),
        )
    }

    fn write_validator_metrics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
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
        writer.gauge("validators_required", "Certificates that each bundle needs", self.required_certificate_count)?;
        let states: Vec<_> = self.validators.iter().map(state).collect();
        writer.gauges("validator_state", "1 for each validator's current state", &states)?;
        let latency = |validator: &ValidatorStatus| Some((labels(validator), validator.latency_p95?));
        let latencies: Vec<_> = self.validators.iter().filter_map(latency).collect();
        let help = "95th percentile of each validator's response time for recent bundles";
        writer.seconds_gauges("validator_latency_p95", help, &latencies)?;
        writer.gauges(
            "validator_in_flight",
            "Bundles that each validator is checking now",
            &series(|validator| to_metric_value(validator.in_flight_bundle_count)),
        )?;
        writer.counters(
            "validator_served",
            "Bundles that each validator responded to",
            &series(|validator| validator.certified_bundle_count),
        )?;
        writer.counters(
            "validator_failed",
            "Failed calls to each validator",
            &series(|validator| validator.failed_call_count),
        )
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

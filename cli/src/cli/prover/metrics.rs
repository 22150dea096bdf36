//! The metrics of a prover.

use std::fmt;
use std::time::Duration;

use prover::attester::AttesterMetrics;
use service::health::HealthReport;
use service::metrics::{Metrics, MetricsWriter, to_metric_value};

/// A snapshot of a prover's metrics, taken for one request.
#[derive(Debug, Default)]
pub(super) struct ProverMetrics(pub(super) AttesterMetrics);

impl ProverMetrics {
    /// Adds the prover's health conditions to `report`. Error details appear only in the process log, because they may
    /// contain transaction data.
    pub(super) fn check_health(&self, report: &mut HealthReport) {
        let stuck = "the prover is stuck: see its log for the cause";
        report.add_not_ready_condition("prover_stuck", self.0.stuck_reason.is_some().then(|| stuck.to_owned()));
        let unknown_key_message = "the prover's key or its --succeeds key is unknown to the ledger, or no node responds. Register \
             the key shown in the prover's log with `seriatim admin add-prover`";
        report.add_not_ready_condition(
            "prover_not_configured",
            (!self.0.is_key_configured).then(|| unknown_key_message.to_owned()),
        );
        let cut_off = "cannot reach a node that has a quorum. Check --nodes and `seriatim admin status`";
        report.add_not_ready_condition("ledger_unreachable", self.0.is_cluster_unreachable.then(|| cut_off.to_owned()));
        let unproved_batch_message = |verdict: &str, batch: u64| {
            format!(
                "this prover's key reported batch {batch} as {verdict}, so it no longer advances the ledger's attested \
                 batch. Follow docs/runbooks/proof-alarms.md"
            )
        };
        report.add_warning_condition(
            "proof_refuted",
            self.0.first_refuted_batch.map(|batch| unproved_batch_message("REFUTED", batch)),
        );
        report.add_warning_condition(
            "proof_inconclusive",
            self.0.first_inconclusive_batch.map(|batch| unproved_batch_message("INCONCLUSIVE", batch)),
        );
    }
}

impl Metrics for ProverMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.gauge(
            "prover_configured",
            "1 if this prover's key is in the ledger's configuration",
            u64::from(self.0.is_key_configured),
        )?;
        writer.gauge(
            "proof_stuck",
            "1 if the prover is stuck (see its log for the cause)",
            u64::from(self.0.stuck_reason.is_some()),
        )?;
        writer.gauge(
            "proof_faulty_nodes",
            "Nodes that sent wrong data",
            to_metric_value(self.0.faults_by_node_address.len()),
        )?;
        self.write_progress(writer)?;
        self.write_proving_statistics(writer)
    }
}

fn labelled_samples<'a, T: Copy>(label: &'a str, names: &[&str], values: &[T]) -> Vec<(Vec<(&'a str, String)>, T)> {
    names.iter().zip(values).map(|(name, value)| (vec![(label, (*name).to_owned())], *value)).collect()
}

impl ProverMetrics {
    fn write_progress(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        writer.gauge("proof_newest_batch", "Newest batch seen on any node", self.0.newest_batch)?;
        writer.gauge("proof_judged_batch", "Last batch that the prover checked", self.0.last_checked_batch)?;
        writer.gauge("proof_attested_batch", "Last batch attested", self.0.last_attested_batch)?;
        let lag = self.0.newest_batch.saturating_sub(self.0.last_attested_batch);
        writer.gauge("proof_lag_batches", "Batches not yet attested", lag)?;
        let lags = self.0.attestation_lag_p50_p99_max_ms.map(|lag_ms| Duration::from_secs_f64(lag_ms / 1_000.0));
        let lags = labelled_samples("quantile", &["0.5", "0.99", "1"], &lags);
        let help = "Time from a batch's log time to its attestation, over the last 4,096 batches";
        writer.seconds_gauges("proof_lag", help, &lags)?;
        writer.counter(
            "proof_attestations",
            "Attestations from this prover that were committed to the log",
            self.0.attestation_count,
        )
    }

    fn write_proving_statistics(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let statistics = &self.0.statistics;
        let verdicts = labelled_samples(
            "verdict",
            &["proved", "refuted", "inconclusive"],
            &[self.0.proved_batch_count, self.0.refuted_batch_count, self.0.inconclusive_batch_count],
        );
        writer.counters("proof_batches", "Batches checked, by verdict", &verdicts)?;
        writer.counter("proof_transactions", "Transactions checked", statistics.transactions)?;
        let patterns =
            labelled_samples("pattern", &["known", "new"], &[statistics.pattern_hits, statistics.pattern_misses]);
        let help = "Proof obligations checked, by whether their pattern was cached (known) or not (new)";
        writer.counters("proof_windows", help, &patterns)?;
        writer.gauge("proof_patterns", "Patterns in the cache", self.0.cached_pattern_count)?;
        writer.counter("proof_solver_checks", "Solver queries", statistics.solver_checks)?;
        writer.counter("proof_solver_unknown", "Solver queries without a result", statistics.solver_unknown)?;
        writer.counter(
            "proof_solvers_replaced",
            "Solver instances replaced by new ones",
            self.0.solver_replacement_count,
        )?;
        writer.seconds_counter("proof_time", "Time spent proving", Duration::from_micros(statistics.total_us))?;
        let replay = labelled_samples(
            "held",
            &["transactions", "live_outputs"],
            &[self.0.replayed_transaction_count, self.0.unspent_output_count],
        );
        writer.gauges(
            "proof_replay",
            "Transactions and unspent outputs that the prover holds in memory for replay",
            &replay,
        )
    }
}

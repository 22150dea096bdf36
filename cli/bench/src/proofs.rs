//! Measures prover lag and verifies the attestations. Attestations are timed as they arrive. At the end, all of them
//! are verified against the evidence, without a solver.

use std::collections::BTreeMap;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use checker::Replay;
use client::{AuditOptions, Client, Consistency, TrustedNodes};
use futures::StreamExt;
use ledger::{LogTime, Party};
use seams::sync::Mutex;
use seams::{Clock, SystemClock};
use tokio::time::{Instant, sleep};

use crate::report::{LatencyPercentiles, ProofMetrics, Report, u64_to_f64};

/// How long the provers may take to reach the last batch after the load has stopped.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(60);

/// The arrival time of attestations, keyed by their last batch. If several provers attest a batch, the first arrival is
/// recorded.
#[derive(Debug, Clone, Default)]
pub struct AttestationArrivalTimes(Arc<Mutex<BTreeMap<u64, u64>>>);

impl AttestationArrivalTimes {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, u64>> {
        self.0.lock()
    }

    /// Records attestations as they arrive. Runs until it is dropped or aborted.
    pub async fn record_arrivals(self, client: Client) {
        let mut from = 1;
        loop {
            if let Ok(mut attestations) = client.watch_attestations(from).await {
                while let Some(Ok(numbered)) = attestations.next().await {
                    from = numbered.number + 1;
                    let last_batch = numbered.attestation.findings.statement.last_batch;
                    self.lock().entry(last_batch).or_insert_with(|| SystemClock.unix_millis());
                }
            }
            // The node is unavailable. Pause before reconnecting, which uses another node.
            sleep(Duration::from_millis(100)).await;
        }
    }
}

/// Waits until the provers have attested every batch, then verifies the attestations and adds the result to the report.
/// If `start` is given, verification resumes from that checkpoint. Calls `progress` with the number of batches replayed
/// so far, and the total.
pub async fn audit_proofs(
    client: &Client,
    provers: &[Party],
    start: Option<Replay>,
    arrivals: &AttestationArrivalTimes,
    progress: impl Fn(u64, u64),
    report: &mut Report,
) {
    let mut problem = |message: String| report.problems.push(message);
    if let Err(message) = await_provers(client).await {
        problem(message);
    }
    let (cluster, status) = match (client.fetch_cluster().await, client.proof_status(Consistency::Linearizable).await) {
        (Ok(cluster), Ok(status)) => (cluster, status),
        (Err(fault), _) | (_, Err(fault)) => return problem(format!("the proof status cannot be read: {fault}")),
    };
    for prover in &status.provers {
        if let Some((batch, message)) = &prover.alarm {
            problem(format!("prover {} raised an alarm at batch {batch}: {message}", prover.key));
        }
    }
    let start_batch = start.as_ref().map_or(0, |replay| replay.frontier().batch);
    let voters = cluster.members.iter().filter(|member| member.voter).count();
    let options = AuditOptions {
        nodes: TrustedNodes::named_by(&cluster, voters / 2 + 1),
        provers: provers.to_vec(),
        required: usize::from(status.required),
        first_batch: start_batch + 1,
        last_batch: Some(status.attested_batch).filter(|batch| *batch > start_batch),
    };
    let mut replayed_batches = 0;
    let on_batch = |_: &_, total: u64| {
        replayed_batches += 1;
        progress(replayed_batches, total);
    };
    let audit_result = match start {
        // Use `resume_audit` because, unlike a new audit, it accepts a checkpoint that is already at the ledger's last
        // batch.
        Some(start) => client.resume_audit(&options, start, on_batch).await,
        None => client.audit(&options, None, on_batch).await,
    };
    let audit = match audit_result {
        Ok((audit, _)) => audit,
        Err(fault) => return problem(format!("the proofs could not be verified: {fault}")),
    };
    audit.problems.iter().for_each(|message| problem(message.clone()));
    if audit.missing_batches > 0 {
        problem(format!("{} batches are not attested", audit.missing_batches));
    }
    if audit.refuted > 0 {
        problem(format!("{} attestations have the verdict refuted", audit.refuted));
    }
    let statistics = &audit.statistics;
    let seconds = u64_to_f64(statistics.total_us) / 1e6;
    let rate = if seconds > 0.0 { u64_to_f64(statistics.transactions) / seconds } else { 0.0 };
    let [attestation_lag_ms, attestation_lag_batches] =
        attestation_lag_millis_and_batches(&arrivals.lock(), &audit.log_times);
    report.proofs = Some(ProofMetrics {
        attested_batches: audit.attested_batches,
        attested_transactions: audit.attested_transactions,
        refuted: audit.refuted,
        inconclusive: audit.inconclusive,
        attestation_lag_ms,
        attestation_lag_batches,
        pattern_hits: statistics.pattern_hits,
        pattern_misses: statistics.pattern_misses,
        proved_transactions_per_second: rate,
    });
}

async fn await_provers(client: &Client) -> Result<(), String> {
    let started_at = Instant::now();
    loop {
        let head = client.position(Consistency::Linearizable).await;
        let status = client.proof_status(Consistency::Linearizable).await;
        if let (Ok(head), Ok(status)) = (&head, &status) {
            if status.attested_batch >= head.batch {
                return Ok(());
            }
            if started_at.elapsed() > CATCH_UP_TIMEOUT {
                return Err(format!(
                    "the ledger has {} batches, but only {} are attested",
                    head.batch, status.attested_batch
                ));
            }
        } else if started_at.elapsed() > CATCH_UP_TIMEOUT {
            return Err("the nodes do not report their proof status".to_owned());
        }
        sleep(Duration::from_millis(100)).await;
    }
}

/// Returns the percentiles of the attestation lag, in milliseconds and in batches. A batch's lag ends when the first
/// attestation that covers it arrives.
fn attestation_lag_millis_and_batches(
    arrivals: &BTreeMap<u64, u64>,
    log_times: &BTreeMap<u64, LogTime>,
) -> [LatencyPercentiles; 2] {
    let (mut millis, mut batches) = (Vec::new(), Vec::new());
    // Log times never decrease, so a binary search of this list finds the ledger's newest batch at any time.
    let times: Vec<(u64, u64)> = log_times.iter().map(|(batch, time)| (time.unix_millis(), *batch)).collect();
    // Find the earliest attestation that reaches each batch. Provers choose their batch ranges independently, so an
    // attestation that ends at a later batch may arrive first.
    let mut earliest = BTreeMap::new();
    let mut earliest_arrival_ms = u64::MAX;
    for (last_batch, arrived) in arrivals.iter().rev() {
        earliest_arrival_ms = earliest_arrival_ms.min(*arrived);
        earliest.insert(*last_batch, earliest_arrival_ms);
    }
    for (time, batch) in &times {
        let Some((_, arrived)) = earliest.range(batch..).next() else { continue };
        let newest = times.partition_point(|(time, _)| time <= arrived).checked_sub(1).and_then(|at| times.get(at));
        millis.push(arrived.saturating_sub(*time));
        batches.push(newest.map_or(0, |(_, newest)| newest.saturating_sub(*batch)));
    }
    [percentiles(millis), percentiles(batches)]
}

fn percentiles(mut values: Vec<u64>) -> LatencyPercentiles {
    values.sort_unstable();
    let percentile =
        |percent: usize| values.get(values.len().saturating_sub(1) * percent / 100).map_or(0.0, |it| u64_to_f64(*it));
    LatencyPercentiles { p50: percentile(50), p95: percentile(95), p99: percentile(99), max: percentile(100) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lag_of_a_batch_ends_with_the_first_attestation_that_covers_it() {
        let times = (1..=4).map(|batch| (batch, LogTime::from_unix_millis(batch * 100))).collect();
        let [millis, batches] = attestation_lag_millis_and_batches(&[(2, 350), (4, 1_000)].into(), &times);
        // The four batches waited 250, 150, 700 and 600 ms. When the two attestations arrived, the ledger was at
        // batches 3 and 4.
        assert_eq!((millis.p50, millis.max), (250.0, 700.0));
        assert_eq!((batches.p50, batches.max), (1.0, 2.0));
        // The attestation up to batch 4 arrives before the attestation up to batch 2.
        let [millis, batches] = attestation_lag_millis_and_batches(&[(2, 350), (4, 300)].into(), &times);
        assert_eq!((millis.p50, millis.max, batches.max), (0.0, 200.0, 2.0));
        assert_eq!(attestation_lag_millis_and_batches(&BTreeMap::new(), &times), [LatencyPercentiles::default(); 2]);
    }
}

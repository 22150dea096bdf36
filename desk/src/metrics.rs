//! The desk's metrics. They are served without authentication, so they never include a party, an asset or an amount.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use seams::meters::{Counter, Durations};
use service::metrics::{Metrics, MetricsWriter};

use crate::desk::Desk;
use crate::policy_watch::PolicyAlert;

const STATUS_CLASSES: [&str; 4] = ["2xx", "3xx", "4xx", "5xx"];

/// Request and instruction counts since the process started.
#[derive(Debug, Default)]
pub(crate) struct DeskCounters {
    requests_by_status_class: [Counter; STATUS_CLASSES.len()],
    response_times: Durations,
    succeeded_instructions: Counter,
    failed_instructions: Counter,
}

impl DeskCounters {
    pub(crate) fn record_request(&self, status: StatusCode, time: Duration) {
        if let Some(counter) = self.requests_by_status_class.get(usize::from(status.as_u16() / 100).saturating_sub(2)) {
            counter.add(1);
        }
        self.response_times.record(time);
    }

    pub(crate) fn record_instruction<T, E>(&self, result: &Result<T, E>) {
        let counter = if result.is_ok() { &self.succeeded_instructions } else { &self.failed_instructions };
        counter.add(1);
    }
}

#[derive(Debug)]
pub(crate) struct DeskMetrics(pub(crate) Arc<Desk>);

impl Metrics for DeskMetrics {
    fn write(&self, writer: &mut MetricsWriter<'_>) -> fmt::Result {
        let Desk { engine, counters, signing_policy_monitor: policies, .. } = &*self.0;
        let series = |label, value: &str, counter: &Counter| (vec![(label, value.to_owned())], counter.get());
        let requests: Vec<_> = STATUS_CLASSES
            .iter()
            .zip(&counters.requests_by_status_class)
            .map(|(class, counter)| series("status", class, counter))
            .collect();
        writer.counters("desk_requests", "Requests to the API and the web UI, by HTTP status class", &requests)?;
        let help = "Time from receiving a request to sending the response headers";
        writer.histogram("desk_response", help, &counters.response_times.distribution())?;
        let results = [
            series("result", "succeeded", &counters.succeeded_instructions),
            series("result", "failed", &counters.failed_instructions),
        ];
        writer.counters(
            "desk_instructions",
            "Instructions executed immediately, including repeats, by result",
            &results,
        )?;
        let help = "Settlements read from the ledger that involve the desk's parties";
        writer.counter("desk_settlements", help, engine.recent_activity().settlement_count())?;
        writer.gauge(
            "desk_journal_batch",
            "Last batch recorded in the desk's journal",
            engine.follower().last_written_batch(),
        )?;
        let help = "Parties that the desk follows whose keys a pending recovery will replace";
        writer.gauge("desk_pending_recoveries", help, policies.alerted_party_count(PolicyAlert::KeyRecoveryPending))?;
        let help = "Parties that the desk cannot act for because it lacks their current keys or marker secret";
        writer.gauge("desk_blocked_parties", help, policies.alerted_party_count(PolicyAlert::KeysUnusable))?;
        let help = "Time since the desk last received a batch or confirmed that it is current";
        writer.seconds_gauge("desk_ledger_silence", help, engine.follower().time_since_contact())
    }
}

//! The open-loop workload, which starts settlements at a fixed rate. One dispatcher task assigns each settlement to an
//! idle pair of parties, and spawns a task to run it.

use std::sync::Arc;
use std::time::Duration;

use seams::saturating;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::trade_context::{TradeContext, TradingPair};
use super::{TradeFault, TradingSummary};
use crate::meter::Meter;
use crate::pool::WorkerPool;
use crate::schedule::ArrivalSchedule;

/// How long a scheduled settlement waits for an idle pair of parties before it is dropped and counted as pushed back.
/// Real clients would regard a wait of more than a second as an outage.
const ARRIVAL_WAIT_MAX: Duration = Duration::from_secs(1);

/// A pair of trading parties, with the client connection that carries all of the pair's settlements.
struct TradingPairWithContext {
    pair: TradingPair,
    trade_context: Arc<TradeContext>,
}

type FinishedSettlement = (TradingPairWithContext, Instant, Result<(), TradeFault>);

/// Runs the open-loop workload until every settlement scheduled before `begin + duration` has finished or been dropped
/// because it could not start.
pub(super) async fn run(
    pairs: Vec<TradingPair>,
    trade_contexts: &[Arc<TradeContext>],
    schedule: ArrivalSchedule,
    begin: Instant,
    duration: Duration,
    summary: &mut TradingSummary,
) {
    let Some(first) = trade_contexts.first() else { return };
    let assigned = pairs
        .into_iter()
        .zip(trade_contexts.iter().cycle())
        .map(|(pair, trade_context)| TradingPairWithContext { pair, trade_context: Arc::clone(trade_context) });
    let settlements_per_arrival = saturating::to_u64(first.settlements_per_transaction);
    let pool = WorkerPool::new(assigned, ARRIVAL_WAIT_MAX);
    let mut dispatcher = Dispatcher {
        pool,
        settlement_tasks: JoinSet::new(),
        meter: Arc::clone(&first.meter),
        settlements_per_arrival,
        summary,
    };
    let arrivals = schedule.arrivals_before(duration);
    let mut enqueued_count = 0;
    while enqueued_count < arrivals || !dispatcher.settlement_tasks.is_empty() || dispatcher.pool.has_waiting_arrivals()
    {
        let next = if enqueued_count < arrivals {
            begin + schedule.arrival_offset(enqueued_count)
        } else {
            Instant::now() + ARRIVAL_WAIT_MAX
        };
        tokio::select! {
            // Cancelling this branch loses nothing, because a finished task stays in the `JoinSet` until it is joined.
            Some(finished) = dispatcher.settlement_tasks.join_next() => dispatcher.on_finished(finished),
            // Cancelling the timer loses nothing, because all due settlements are queued after the `select!`.
            () = sleep_until(next) => {}
        }
        let now = Instant::now();
        while enqueued_count < arrivals && begin + schedule.arrival_offset(enqueued_count) <= now {
            dispatcher.enqueue_arrival(begin + schedule.arrival_offset(enqueued_count));
            enqueued_count += 1;
        }
        dispatcher.dispatch();
    }
    dispatcher.collect_acknowledged_transactions();
}

/// Assigns scheduled settlements to idle pairs of parties, and tracks the settlements in flight.
struct Dispatcher<'a> {
    pool: WorkerPool<TradingPairWithContext>,
    settlement_tasks: JoinSet<FinishedSettlement>,
    meter: Arc<Meter>,
    /// The number of settlements that start together at each scheduled time.
    settlements_per_arrival: u64,
    summary: &'a mut TradingSummary,
}

impl Dispatcher<'_> {
    fn enqueue_arrival(&mut self, due: Instant) {
        self.meter.record_scheduled_settlements(self.settlements_per_arrival, due);
        self.pool.enqueue_arrival(due);
    }

    /// Drops the queued settlements that have waited too long, and starts the others while there are idle pairs of
    /// parties.
    fn dispatch(&mut self) {
        let now = Instant::now();
        while let Some(due) = self.pool.pop_timed_out(now) {
            self.meter.record_pushed_back_settlements(self.settlements_per_arrival, due);
        }
        while let Some((mut assigned, due)) = self.pool.assign_next_arrival() {
            self.settlement_tasks.spawn(async move {
                let result = assigned.trade_context.settle_once(&mut assigned.pair, due, Duration::ZERO).await;
                (assigned, due, result)
            });
        }
    }

    /// Handles a finished settlement. After a success or a refusal, the pair of parties becomes available for the next
    /// settlement. After any other failure, the pair stops trading.
    fn on_finished(&mut self, finished: Result<FinishedSettlement, JoinError>) {
        match finished {
            Ok((assigned, _, Ok(()))) => self.pool.release(assigned),
            Ok((assigned, due, Err(TradeFault::Refused(_)))) => {
                self.meter.record_pushed_back_settlements(self.settlements_per_arrival, due);
                self.pool.release(assigned);
            }
            Ok((mut assigned, _, Err(fault))) => {
                self.summary.record_problem(&fault);
                self.summary.acknowledged_transactions.append(&mut assigned.pair.acknowledged_transactions);
            }
            Err(panic) => self.summary.record_problem(&panic),
        }
    }

    fn collect_acknowledged_transactions(self) {
        for mut assigned in self.pool.into_idle_workers() {
            self.summary.acknowledged_transactions.append(&mut assigned.pair.acknowledged_transactions);
        }
    }
}

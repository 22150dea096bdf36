//! The open-loop workload. One task owns the schedule and the pool of pairs, and spawns a task for each settlement.

use std::sync::Arc;
use std::time::Duration;

use seams::saturating;
use tokio::task::{JoinError, JoinSet};
use tokio::time::{Instant, sleep_until};

use super::trade_context::{TradeContext, TradingPair};
use super::{TradeFault, TradingSummary};
use crate::meter::Meter;
use crate::pool::WorkerPool;
use crate::schedule::Schedule;

/// How long an arrival waits for an idle pair before it counts as pushed back. Clients that wait longer than a second would
/// not call the ledger available.
const ARRIVAL_WAIT_MAX: Duration = Duration::from_secs(1);

/// A pair and its context. They stay together, so that one connection carries all settlements of the pair.
struct AssignedPair {
    pair: TradingPair,
    trade_context: Arc<TradeContext>,
}

type FinishedSettlement = (AssignedPair, Instant, Result<(), TradeFault>);

/// Runs until every settlement scheduled before `begin + duration` has finished or was pushed back.
pub(super) async fn run(
    pairs: Vec<TradingPair>,
    trade_contexts: &[Arc<TradeContext>],
    schedule: Schedule,
    begin: Instant,
    duration: Duration,
    summary: &mut TradingSummary,
) {
    let Some(first) = trade_contexts.first() else { return };
    let assigned = pairs
        .into_iter()
        .zip(trade_contexts.iter().cycle())
        .map(|(pair, trade_context)| AssignedPair { pair, trade_context: Arc::clone(trade_context) });
    let settlements_per_arrival = saturating::to_u64(first.settlements_per_transaction);
    let pool = WorkerPool::new(assigned, ARRIVAL_WAIT_MAX);
    let mut dispatcher =
        Dispatcher { pool, running: JoinSet::new(), meter: Arc::clone(&first.meter), settlements_per_arrival, summary };
    let arrivals = schedule.arrivals_before(duration);
    let mut arrived = 0;
    while arrived < arrivals || !dispatcher.running.is_empty() || dispatcher.pool.has_waiting() {
        let next = if arrived < arrivals {
            begin + schedule.arrival_offset(arrived)
        } else {
            Instant::now() + ARRIVAL_WAIT_MAX
        };
        tokio::select! {
            // cancelling loses nothing: a finished task stays in the set until it is taken
            Some(finished) = dispatcher.running.join_next() => dispatcher.on_finished(finished),
            // Cancelling the timer loses nothing, because due arrivals are handled below.
            () = sleep_until(next) => {}
        }
        let now = Instant::now();
        while arrived < arrivals && begin + schedule.arrival_offset(arrived) <= now {
            dispatcher.enqueue_arrival(begin + schedule.arrival_offset(arrived));
            arrived += 1;
        }
        dispatcher.dispatch();
    }
    dispatcher.close();
}

/// Assigns scheduled arrivals to idle pairs, and tracks the running settlements.
struct Dispatcher<'a> {
    pool: WorkerPool<AssignedPair>,
    running: JoinSet<FinishedSettlement>,
    meter: Arc<Meter>,
    /// Settlements per arrival.
    settlements_per_arrival: u64,
    summary: &'a mut TradingSummary,
}

impl Dispatcher<'_> {
    fn enqueue_arrival(&mut self, due: Instant) {
        self.meter.record_offered(self.settlements_per_arrival, due);
        self.pool.enqueue_arrival(due);
    }

    /// Drops the arrivals that have waited too long, and starts the remaining arrivals while there are idle pairs.
    fn dispatch(&mut self) {
        let now = Instant::now();
        while let Some(due) = self.pool.pop_timed_out(now) {
            self.meter.record_pushed_back(self.settlements_per_arrival, due);
        }
        while let Some((mut assigned, due)) = self.pool.start() {
            self.running.spawn(async move {
                let result = assigned.trade_context.settle_once(&mut assigned.pair, due, Duration::ZERO).await;
                (assigned, due, result)
            });
        }
    }

    /// Handles a finished settlement. The pair returns to the pool after a success or a refusal, and is retired after
    /// any other failure.
    fn on_finished(&mut self, finished: Result<FinishedSettlement, JoinError>) {
        match finished {
            Ok((assigned, _, Ok(()))) => self.pool.release(assigned),
            Ok((assigned, due, Err(TradeFault::Refused(_)))) => {
                self.meter.record_pushed_back(self.settlements_per_arrival, due);
                self.pool.release(assigned);
            }
            Ok((mut assigned, _, Err(fault))) => {
                self.summary.record_problem(&fault);
                self.summary.acknowledged.append(&mut assigned.pair.acknowledged);
            }
            Err(panic) => self.summary.record_problem(&panic),
        }
    }

    fn close(self) {
        for mut assigned in self.pool.into_idle() {
            self.summary.acknowledged.append(&mut assigned.pair.acknowledged);
        }
    }
}

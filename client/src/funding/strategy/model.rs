//! The cost of transactions: a model of latency and capacity, and a clock that simulates it.
//!
//! A transaction needs CPU time, and its outcome also takes at least a minimum latency. The two overlap: latency
//! dominates on an idle ledger, and CPU time on a busy ledger. The planner uses the clock to estimate a plan's
//! duration. The testkit, and nodes that have a [`CostModel`] in their settings, use it to delay their responses.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use ledger::transaction::ReceivedTransaction;
use ledger::{Command, Intent, TermsAction};
use seams::saturating;

/// The maximum number of CPUs in a cost model.
const CPUS_MAX: usize = 1_024;
/// The largest factor by which a cost model's times can be multiplied.
const SLOWDOWN_FACTOR_MAX: u32 = 1_000;

/// A model of the latency and CPU time of transactions.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CostModel {
    /// The base latency of a transaction, excluding the latency that its settlements add.
    pub latency_fixed: Duration,
    /// Latency that each settlement of a transaction adds.
    pub latency_per_settlement: Duration,
    /// The base CPU time of a transaction, excluding the CPU time that its settlements add.
    pub work_fixed: Duration,
    /// The CPU time that each settlement adds to a transaction.
    pub work_per_settlement: Duration,
    /// The number of CPUs.
    pub processors: usize,
    /// The maximum number of settlements in one transaction.
    pub settlements_max: usize,
    /// How long it takes to apply one command. Commands are applied one after another.
    pub command: Duration,
}

/// The error returned when a string is not a valid cost model.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a cost model. Use \"slow-ledger\", followed by \",processors=N\" or \",slowdown=N\" if they differ from 10 and 1"
)]
pub struct CostModelFault(String);

impl CostModel {
    /// A slow ledger, on which contention is expensive. Latency is 250 ms plus 10 ms per settlement. Work is 1 unit
    /// plus 0.04 units per settlement, on 10 CPUs that each process 100 units per second. A transaction has at most 3
    /// units, which allows 50 settlements. `docs/applications/strategies.md` names the source of these figures.
    pub const SLOW_LEDGER: Self = Self {
        latency_fixed: Duration::from_millis(250),
        latency_per_settlement: Duration::from_millis(10),
        work_fixed: Duration::from_millis(10),
        work_per_settlement: Duration::from_micros(400),
        processors: 10,
        settlements_max: 50,
        command: Duration::from_millis(10),
    };

    /// The former name of [`Self::SLOW_LEDGER`].
    pub const DOCUMENT: Self = Self::SLOW_LEDGER;

    /// Returns the model with the given number of CPUs.
    #[must_use]
    pub const fn with_processors(self, processors: usize) -> Self {
        Self { processors, ..self }
    }

    /// Returns the model with all times multiplied by `factor`, so that the host's own delays matter less.
    #[must_use]
    pub fn slowed_down(self, factor: u32) -> Self {
        Self {
            latency_fixed: self.latency_fixed.saturating_mul(factor),
            latency_per_settlement: self.latency_per_settlement.saturating_mul(factor),
            work_fixed: self.work_fixed.saturating_mul(factor),
            work_per_settlement: self.work_per_settlement.saturating_mul(factor),
            command: self.command.saturating_mul(factor),
            ..self
        }
    }

    /// Returns the latency, on an idle ledger, of a transaction with the given number of settlements.
    #[must_use]
    pub fn latency(&self, settlements: usize) -> Duration {
        self.latency_fixed.saturating_add(self.latency_per_settlement.saturating_mul(saturating::to_u32(settlements)))
    }

    /// Returns the CPU time of a transaction with the given number of settlements.
    #[must_use]
    pub fn work(&self, settlements: usize) -> Duration {
        self.work_fixed.saturating_add(self.work_per_settlement.saturating_mul(saturating::to_u32(settlements)))
    }

    /// Returns the combined throughput of all CPUs, for transactions with the given number of settlements.
    #[must_use]
    pub fn transactions_per_second(&self, settlements: usize) -> f64 {
        f64::from(saturating::to_u32(self.processors)) / self.work(settlements).as_secs_f64()
    }
}

impl FromStr for CostModel {
    type Err = CostModelFault;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let fault = || CostModelFault(text.to_owned());
        let mut parts = text.split(',');
        // Also accept "document", the former name of the slow-ledger model, because existing settings may still use it.
        if !matches!(parts.next(), Some("slow-ledger" | "document")) {
            return Err(fault());
        }
        let mut model = Self::SLOW_LEDGER;
        let mut slowdown_factor = 1;
        for part in parts {
            let (name, value) = part.split_once('=').ok_or_else(fault)?;
            let value: u32 = value.parse().map_err(|_digits| fault())?;
            match name {
                "processors" if value > 0 => {
                    model.processors = saturating::to_usize(value);
                }
                "slowdown" if (1..=SLOWDOWN_FACTOR_MAX).contains(&value) => slowdown_factor = value,
                _ => return Err(fault()),
            }
        }
        if model.processors > CPUS_MAX {
            return Err(fault());
        }
        Ok(model.slowed_down(slowdown_factor))
    }
}

/// The properties of a transaction that determine its cost.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cost {
    /// A transaction with explicit inputs and this number of settlements.
    Movements(usize),
    /// A command, whose inputs the ledger selects after sequencing.
    Command,
}

impl Cost {
    /// Returns the cost of a transaction from its canonical encoding. Bytes that cannot be decoded cost as much as a
    /// transaction with no settlements.
    #[must_use]
    pub fn of(bytes: &bytes::Bytes) -> Self {
        let Ok(received) = ReceivedTransaction::decode(bytes) else { return Self::Movements(0) };
        match &received.transaction().body.intent {
            Intent::Movements(movements) => {
                let settles = |entry: &&ledger::TermsEntry| entry.action == TermsAction::Settle;
                Self::Movements(movements.terms.iter().filter(settles).count())
            }
            Intent::Command(Command::Settle { .. } | Command::Transfer { .. }) => Self::Command,
        }
    }
}

/// Simulates a cost model by computing when each transaction's response is due. Transactions are served in arrival
/// order.
#[derive(Clone)]
pub struct WorkClock {
    model: CostModel,
    /// When each CPU next becomes idle, measured from the start of the clock.
    cpu_idle_at: Vec<Duration>,
    command_thread_idle_at: Duration,
}

impl fmt::Debug for WorkClock {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("WorkClock").field("model", &self.model).finish_non_exhaustive()
    }
}

impl WorkClock {
    /// Creates a clock with all CPUs idle.
    #[must_use]
    pub fn new(model: CostModel) -> Self {
        Self {
            model,
            cpu_idle_at: vec![Duration::ZERO; model.processors.max(1)],
            command_thread_idle_at: Duration::ZERO,
        }
    }

    /// Accepts a transaction at `now`, and returns when its outcome is due. Both are times since the clock started, and
    /// `now` must never decrease.
    ///
    /// # Panics
    /// Does not panic in practice, because a clock always has at least one CPU.
    pub fn take_in(&mut self, now: Duration, cost: Cost) -> Duration {
        match cost {
            Cost::Movements(settlements) => {
                let work = self.model.work(settlements);
                let first_free = self.cpu_idle_at.iter_mut().min();
                let free_at = first_free.expect("the constructor makes at least one processor");
                *free_at = (*free_at).max(now).saturating_add(work);
                (*free_at).max(now.saturating_add(self.model.latency(settlements)))
            }
            Cost::Command => {
                // Start the command when the previous command finishes, because a single thread applies all commands
                // regardless of the number of CPUs.
                let starts_at = self.command_thread_idle_at.max(now);
                self.command_thread_idle_at = starts_at.saturating_add(self.model.command);
                self.command_thread_idle_at.max(now.saturating_add(self.model.latency(1)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SLOW_LEDGER: CostModel = CostModel::SLOW_LEDGER;

    fn millis(millis: u64) -> Duration {
        Duration::from_millis(millis)
    }

    #[test]
    fn an_idle_ledger_responds_after_the_latency() {
        let mut clock = WorkClock::new(SLOW_LEDGER);
        assert_eq!(clock.take_in(millis(0), Cost::Movements(0)), millis(250));
        assert_eq!(clock.take_in(millis(1_000), Cost::Movements(1)), millis(1_260));
        assert_eq!(clock.take_in(millis(2_000), Cost::Movements(50)), millis(2_750));
        assert_eq!(clock.take_in(millis(3_000), Cost::Command), millis(3_260));
    }

    #[test]
    fn a_busy_ledger_is_limited_by_its_cpus() {
        let mut clock = WorkClock::new(SLOW_LEDGER);
        let last = (0..10_000).map(|_| clock.take_in(millis(0), Cost::Movements(1))).max();
        assert_eq!(last, Some(millis(10_400)), "10,000 transactions of 1.04 units at 1,000 units per second");
        assert!((SLOW_LEDGER.transactions_per_second(1) - 961.5).abs() < 0.1);
    }

    #[test]
    fn commands_run_serially_on_any_number_of_cpus() {
        for processors in [1, 4, 10] {
            let mut clock = WorkClock::new(SLOW_LEDGER.with_processors(processors));
            let last = (0..1_000).map(|_| clock.take_in(millis(0), Cost::Command)).max();
            assert_eq!(last, Some(millis(10_000)));
        }
    }

    #[test]
    fn the_former_name_of_the_slow_ledger_model_still_parses() {
        assert_eq!("document".parse(), Ok(CostModel::DOCUMENT));
        assert_eq!("document,processors=4".parse(), Ok(SLOW_LEDGER.with_processors(4)));
    }

    #[test]
    fn a_model_is_parsed_from_its_name_and_options() {
        assert_eq!("slow-ledger".parse(), Ok(SLOW_LEDGER));
        let four: CostModel = "slow-ledger,processors=4,slowdown=5".parse().expect("a model");
        assert_eq!((four.processors, four.latency(1)), (4, millis(1_300)));
        for text in [
            "",
            "other",
            "slow-ledger,processors=0",
            "slow-ledger,processors=x",
            "slow-ledger,speed=2",
            "slow-ledger,slowdown=0",
        ] {
            assert!(text.parse::<CostModel>().is_err(), "{text}");
        }
    }
}

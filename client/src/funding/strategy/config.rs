//! The choice of a strategy, as a value and as text.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::plan::SplitPlan;

/// Requests per transaction if the text does not say: as many as a transaction of the slow-ledger cost model holds.
const BATCH: usize = 50;
/// How long the first request of a batch waits for others if the text does not say. A busy ledger needs this long to fill
/// batches. On an idle one, half of a transaction's time is shorter, and limits the wait.
const LINGER: Duration = Duration::from_millis(10);
/// How long requests are gathered into a burst before it is planned.
const GATHER: Duration = Duration::from_millis(20);
/// Positions in a pool if the text does not say.
const TARGET: usize = 100;
/// The positions of an asset are netted once there are this many.
const NET_AT: usize = 100;

/// Selects a strategy. As text: `naive`, `serial`, `batching[:N]`, `per-position[:N]`, `bookkeeping[:N]`, `shards[:S[:N]]`,
/// `p99[:S[:N]]`, `split`, `command`, with N requests per transaction and S positions in the pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StrategyConfig {
    /// Sends every request at once, all with the same position. One wins and the others are rejected: only a demonstration.
    Naive,
    /// One request after another.
    Serial,
    /// Requests in batches, one batch after another.
    Batching {
        /// The most requests in one transaction.
        batch: usize,
        /// How long the first one waits for others at most. Never longer than half of what transactions take.
        linger: Duration,
    },
    /// As [`Self::Batching`], but each asset has its own batches. Using an asset merges all its positions.
    PerPosition {
        /// The most requests in one transaction; 1 turns batching off.
        batch: usize,
        /// How long the first one waits for others at most. Never longer than half of what transactions take.
        linger: Duration,
    },
    /// Pays by negative positions under a grant, so that no request waits for funds. They are netted in the background.
    Bookkeeping {
        /// The most requests in one transaction.
        batch: usize,
        /// How long the first one waits for others at most. Never longer than half of what transactions take.
        linger: Duration,
        /// The positions of an asset are netted once there are this many.
        net_at: usize,
    },
    /// Keeps about `target` positions. Each is used by one transaction at a time.
    Shards {
        /// The number of positions.
        target: usize,
        /// The most requests in one transaction.
        batch: usize,
        /// How long the first one waits for others at most. Never longer than half of what transactions take.
        linger: Duration,
    },
    /// Keeps positions between the 99th percentile of the requests' sizes and twice that, and one large remainder.
    P99 {
        /// The number of positions, including the remainder.
        target: usize,
        /// The most requests in one transaction.
        batch: usize,
        /// How long the first one waits for others at most. Never longer than half of what transactions take.
        linger: Duration,
    },
    /// For bursts: splits the position into a tree of positions, then settles everything in parallel.
    Split {
        /// The tree; `None` lets the planner find the fastest.
        plan: Option<SplitPlan>,
        /// How long requests are gathered into a burst.
        gather: Duration,
    },
    /// The ledger chooses the inputs after ordering. Every payer has to sign.
    Command,
}

/// A text that does not name a strategy.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a strategy. Use naive, serial, batching[:N], per-position[:N], bookkeeping[:N], shards[:S[:N]], p99[:S[:N]], split or command"
)]
pub struct StrategyConfigFault(String);

impl StrategyConfig {
    /// The name of the strategy, without its numbers.
    #[must_use]
    pub const fn name(&self) -> &'static str {
        match self {
            Self::Naive => "naive",
            Self::Serial => "serial",
            Self::Batching { .. } => "batching",
            Self::PerPosition { .. } => "per-position",
            Self::Bookkeeping { .. } => "bookkeeping",
            Self::Shards { .. } => "shards",
            Self::P99 { .. } => "p99",
            Self::Split { .. } => "split",
            Self::Command => "command",
        }
    }
}

impl FromStr for StrategyConfig {
    type Err = StrategyConfigFault;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let fault = || StrategyConfigFault(text.to_owned());
        let mut parts = text.split(':');
        let name = parts.next().unwrap_or_default();
        let numbers: Vec<usize> = parts
            .map(|part| part.parse().ok().filter(|number| *number > 0).ok_or_else(fault))
            .collect::<Result<_, _>>()?;
        let linger = LINGER;
        let config = match (name, numbers.as_slice()) {
            ("naive", []) => Self::Naive,
            ("serial", []) => Self::Serial,
            ("split", []) => Self::Split { plan: None, gather: GATHER },
            ("command", []) => Self::Command,
            ("batching", []) => Self::Batching { batch: BATCH, linger },
            ("batching", [batch]) => Self::Batching { batch: *batch, linger },
            ("per-position", []) => Self::PerPosition { batch: 1, linger: Duration::ZERO },
            ("per-position", [batch]) => Self::PerPosition { batch: *batch, linger },
            ("bookkeeping", []) => Self::Bookkeeping { batch: 1, linger: Duration::ZERO, net_at: NET_AT },
            ("bookkeeping", [batch]) => Self::Bookkeeping { batch: *batch, linger, net_at: NET_AT },
            ("shards", []) => Self::Shards { target: TARGET, batch: 1, linger: Duration::ZERO },
            ("shards", [target]) => Self::Shards { target: *target, batch: 1, linger: Duration::ZERO },
            ("shards", [target, batch]) => Self::Shards { target: *target, batch: *batch, linger },
            ("p99", []) => Self::P99 { target: TARGET, batch: 1, linger: Duration::ZERO },
            ("p99", [target]) => Self::P99 { target: *target, batch: 1, linger: Duration::ZERO },
            ("p99", [target, batch]) => Self::P99 { target: *target, batch: *batch, linger },
            _ => return Err(fault()),
        };
        Ok(config)
    }
}

impl fmt::Display for StrategyConfig {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let name = self.name();
        match self {
            Self::Naive | Self::Serial | Self::Split { .. } | Self::Command => formatter.write_str(name),
            Self::Batching { batch, .. } | Self::PerPosition { batch, .. } | Self::Bookkeeping { batch, .. } => {
                write!(formatter, "{name}:{batch}")
            }
            Self::Shards { target, batch, .. } | Self::P99 { target, batch, .. } => {
                write!(formatter, "{name}:{target}:{batch}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_config_round_trips_through_its_text() {
        for text in [
            "naive",
            "serial",
            "batching:7",
            "per-position:1",
            "bookkeeping:50",
            "shards:10:5",
            "p99:100:1",
            "split",
            "command",
        ] {
            assert_eq!(text.parse::<StrategyConfig>().map(|config| config.to_string()), Ok(text.to_owned()));
        }
        for text in ["", "fast", "serial:2", "batching:0", "batching:x", "shards:1:2:3"] {
            assert!(text.parse::<StrategyConfig>().is_err(), "{text}");
        }
    }
}

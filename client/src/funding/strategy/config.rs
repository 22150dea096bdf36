//! The configuration that selects a strategy, and its text format.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use super::plan::SplitPlan;

/// The default maximum number of requests per transaction. It equals the limit on settlements per transaction in
/// `CostModel::SLOW_LEDGER`.
const DEFAULT_BATCH_SIZE: usize = 50;
/// The default time that the first request of a batch waits for more requests, which is long enough to fill batches on
/// a busy ledger. On an idle ledger, the wait is shorter, because it is capped at half the transaction latency.
const DEFAULT_LINGER: Duration = Duration::from_millis(10);
/// The default time for which the `split` strategy collects requests before it plans how to settle them.
const DEFAULT_REQUEST_COLLECTION_TIME: Duration = Duration::from_millis(20);
/// The default number of positions that the `shards` and `p99` strategies maintain for each asset.
const DEFAULT_POOL_SIZE: usize = 100;
/// The default number of positions of one asset that triggers netting in the `bookkeeping` strategy.
const DEFAULT_NETTING_THRESHOLD: usize = 100;

/// Selects a strategy. As text: `naive`, `serial`, `batching[:N]`, `per-position[:N]`, `bookkeeping[:N]`,
/// `shards[:S[:N]]`, `p99[:S[:N]]`, `split`, `command`, with N requests per transaction and S positions in the pool.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum StrategyConfig {
    /// Sends all requests concurrently with the same input, so one commits and the others are rejected. For
    /// demonstration only.
    Naive,
    /// Settles one request at a time.
    Serial,
    /// Combines requests into one transaction, and sends one transaction at a time.
    Batching {
        /// The maximum number of requests in one transaction.
        batch: usize,
        /// The maximum time that a batch's first request waits for more requests. Capped at half the recent transaction
        /// latency.
        linger: Duration,
    },
    /// Combines requests like [`Self::Batching`], but with a separate queue for each asset. A transaction that spends
    /// an asset also merges all of that asset's positions.
    PerPosition {
        /// The maximum number of requests in one transaction; 1 disables batching.
        batch: usize,
        /// The maximum time that a batch's first request waits for more requests. Capped at half the recent transaction
        /// latency.
        linger: Duration,
    },
    /// Pays by creating negative positions under an issuer's grant, so that no request waits for funds. Negative and
    /// positive positions are netted in the background.
    Bookkeeping {
        /// The maximum number of requests in one transaction.
        batch: usize,
        /// The maximum time that a batch's first request waits for more requests. Capped at half the recent transaction
        /// latency.
        linger: Duration,
        /// The number of positions of one asset that triggers netting of its negative and positive positions.
        net_at: usize,
    },
    /// Divides each asset into a pool of about `target` positions (shards), so that transactions can run concurrently.
    /// Each position is used by one transaction at a time.
    Shards {
        /// The number of positions to maintain in the pool.
        target: usize,
        /// The maximum number of requests in one transaction.
        batch: usize,
        /// The maximum time that a batch's first request waits for more requests. Capped at half the recent transaction
        /// latency.
        linger: Duration,
    },
    /// Maintains a pool of positions that each hold one to two times the 99th percentile of the requested amounts. The
    /// remaining funds stay in one large position.
    P99 {
        /// The number of positions to maintain, including the large position with the remaining funds.
        target: usize,
        /// The maximum number of requests in one transaction.
        batch: usize,
        /// The maximum time that a batch's first request waits for more requests. Capped at half the recent transaction
        /// latency.
        linger: Duration,
    },
    /// Splits one position into a tree of positions, then settles all requests in parallel. Suited to bursts of
    /// requests.
    Split {
        /// The shape of the split tree, or `None` to let the planner choose the fastest shape.
        plan: Option<SplitPlan>,
        /// How long the strategy collects requests before it plans how to settle them.
        gather: Duration,
    },
    /// Sends commands, whose inputs the ledger selects after sequencing. Every payer must sign.
    Command,
}

/// The error returned when a string is not a valid strategy configuration.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is not a strategy. Use naive, serial, batching[:N], per-position[:N], bookkeeping[:N], shards[:S[:N]], p99[:S[:N]], split or command"
)]
pub struct StrategyConfigFault(String);

impl StrategyConfig {
    /// Returns the strategy's name, without its parameters.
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
        let linger = DEFAULT_LINGER;
        let config = match (name, numbers.as_slice()) {
            ("naive", []) => Self::Naive,
            ("serial", []) => Self::Serial,
            ("split", []) => Self::Split { plan: None, gather: DEFAULT_REQUEST_COLLECTION_TIME },
            ("command", []) => Self::Command,
            ("batching", []) => Self::Batching { batch: DEFAULT_BATCH_SIZE, linger },
            ("batching", [batch]) => Self::Batching { batch: *batch, linger },
            ("per-position", []) => Self::PerPosition { batch: 1, linger: Duration::ZERO },
            ("per-position", [batch]) => Self::PerPosition { batch: *batch, linger },
            ("bookkeeping", []) => {
                Self::Bookkeeping { batch: 1, linger: Duration::ZERO, net_at: DEFAULT_NETTING_THRESHOLD }
            }
            ("bookkeeping", [batch]) => Self::Bookkeeping { batch: *batch, linger, net_at: DEFAULT_NETTING_THRESHOLD },
            ("shards", []) => Self::Shards { target: DEFAULT_POOL_SIZE, batch: 1, linger: Duration::ZERO },
            ("shards", [target]) => Self::Shards { target: *target, batch: 1, linger: Duration::ZERO },
            ("shards", [target, batch]) => Self::Shards { target: *target, batch: *batch, linger },
            ("p99", []) => Self::P99 { target: DEFAULT_POOL_SIZE, batch: 1, linger: Duration::ZERO },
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

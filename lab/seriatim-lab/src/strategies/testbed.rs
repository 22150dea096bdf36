//! The clients and settings with which scenarios run.

use client::Client;
use client::strategy::{CostModel, Outbox};

/// The number of positions of one asset at which the buyer nets them. It applies when the ledger runs at full speed,
/// without a cost model.
pub const COUNTERPARTY_NETTING_THRESHOLD: usize = 100;

/// The environment in which scenarios run.
#[derive(Debug, Clone)]
pub struct Testbed {
    /// The ledger client that all sellers share.
    pub seller_client: Client,
    /// The ledger client through which the buyer submits proposals.
    pub buyer_client: Client,
    /// The cost model that the strategies use to plan their transactions.
    pub model: CostModel,
    /// The factor by which the cost model's delays and the runs' durations are multiplied. A factor of 1 means no
    /// slowdown.
    pub slowdown: u32,
    /// Whether the outcomes of all shards arrive at the same time, as happens when the cluster delays transactions by
    /// the cost model.
    pub has_simultaneous_outcomes: bool,
    /// The number of positions of one asset at which the buyer nets them. The cost model's predictions assume that the
    /// buyer never nets.
    pub counterparty_netting_threshold: usize,
    /// The optional outbox that stores the strategies' pending requests.
    pub outbox: Option<Outbox>,
    /// Distinguishes this run's parties from those of other runs.
    pub run_id: u64,
}

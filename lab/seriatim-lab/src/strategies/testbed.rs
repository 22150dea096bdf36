//! The clients and settings with which scenarios run.

use client::Client;
use client::strategy::{CostModel, Outbox};

/// The counterparty nets its positions of an asset once it holds this many. Applies to ledgers without a cost model.
pub const COUNTERPARTY_NETTING_THRESHOLD: usize = 100;

/// The environment in which scenarios run.
#[derive(Debug, Clone)]
pub struct Testbed {
    /// The client of the hot parties.
    pub seller_client: Client,
    /// The client of the counterparty.
    pub buyer_client: Client,
    /// The cost model by which strategies plan.
    pub model: CostModel,
    /// Factor by which everything is slower than the model; 1 for full speed.
    pub slowdown: u32,
    /// Whether the outcomes of all shards arrive at the same time, as happens when the cluster delays transactions by
    /// the cost model.
    pub outcomes_in_lockstep: bool,
    /// The counterparty nets its positions of an asset once it holds this many. The model's predictions assume no
    /// netting.
    pub counterparty_netting_threshold: usize,
    /// The optional outbox that stores the strategies' pending requests.
    pub outbox: Option<Outbox>,
    /// Distinguishes this run's parties from those of other runs.
    pub run_id: u64,
}

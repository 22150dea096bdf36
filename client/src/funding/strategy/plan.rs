//! Plans for a burst of settlements on one position: split it into a tree of positions, then settle in parallel.
//!
//! ```text
//! position ─► split ─► 10 positions ─► split ─► 100 positions ─► several settlements from each position
//! ```
//! The cost model predicts how long a plan takes. The planner tries every allowed batch size, both without splits and
//! with split trees of uniform fan-out. It chooses the fastest plan, and breaks ties by the lowest number of
//! transactions.

use std::time::Duration;

use super::model::{Cost, CostModel, WorkClock};

/// A plan that splits one position into a tree of positions, and pays a batch of settlements from each leaf.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SplitPlan {
    /// The number of positions that each split creates, for each level from the root. If empty, all settlements use the
    /// original position.
    pub fan_outs: Vec<usize>,
    /// The number of settlements in each transaction.
    pub batch: usize,
}

/// The per-transaction limits that a [`SplitPlan`] must respect.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PlanBounds {
    /// The maximum number of positions that one transaction creates.
    pub fan_out_max: usize,
    /// The maximum number of settlements in one transaction.
    pub batch_max: usize,
}

impl SplitPlan {
    /// Returns the plan that `model` predicts to be fastest for the given number of settlements.
    #[must_use]
    pub fn fastest(settlements: usize, model: &CostModel, bounds: &PlanBounds) -> Self {
        let mut best: Option<(Duration, usize, Self)> = None;
        for batch in 1..=bounds.batch_max.min(settlements).max(1) {
            let leaves = settlements.div_ceil(batch).max(1);
            for fan_outs in candidate_split_tree_fan_outs(leaves, bounds.fan_out_max.max(2)) {
                let plan = Self { fan_outs, batch };
                let transactions = plan.transactions(settlements);
                let predicted_duration = plan.predict(settlements, model);
                let better =
                    |(time, count, _): &(Duration, usize, Self)| (predicted_duration, transactions) < (*time, *count);
                if best.as_ref().is_none_or(better) {
                    best = Some((predicted_duration, transactions, plan));
                }
            }
        }
        best.map_or(Self { fan_outs: Vec::new(), batch: 1 }, |(_, _, plan)| plan)
    }

    /// Returns the number of positions at each level of the split tree, starting at the root. Each level has only as
    /// many positions as the given number of settlements needs.
    #[must_use]
    pub fn widths(&self, settlements: usize) -> Vec<usize> {
        if self.fan_outs.is_empty() {
            return vec![1];
        }
        let leaves = settlements.div_ceil(self.batch.max(1)).max(1);
        let mut widths = vec![leaves];
        for fan_out in self.fan_outs.iter().skip(1).rev() {
            let below = widths.last().copied().unwrap_or(1);
            widths.push(below.div_ceil((*fan_out).max(1)));
        }
        widths.push(1);
        widths.reverse();
        widths
    }

    /// Returns the number of transactions, including splits, that the plan needs for the given number of settlements.
    #[must_use]
    pub fn transactions(&self, settlements: usize) -> usize {
        let widths = self.widths(settlements);
        let splits: usize = widths.iter().rev().skip(1).sum();
        splits + settlements.div_ceil(self.batch.max(1))
    }

    /// Predicts the time from the plan's first split transaction to its last outcome, using the cost model. Each split
    /// is sent once its parent has committed.
    #[must_use]
    pub fn predict(&self, settlements: usize, model: &CostModel) -> Duration {
        let mut clock = WorkClock::new(*model);
        let widths = self.widths(settlements);
        let mut ready = vec![Duration::ZERO];
        for below in widths.iter().skip(1) {
            let mut children_ready = Vec::with_capacity(*below);
            let parents = ready.len();
            // Split the positions in the order in which they become available.
            ready.sort_unstable();
            for (parent, time) in ready.iter().enumerate() {
                let finishes_at = clock.take_in(*time, Cost::Movements(0));
                children_ready.extend(std::iter::repeat_n(finishes_at, even_share(*below, parents, parent)));
            }
            ready = children_ready;
        }
        ready.sort_unstable();
        let leaves = ready.len();
        let settle = |(leaf, time): (usize, &Duration)| {
            let count = even_share(settlements, leaves, leaf);
            // Batches that pay from the same position run sequentially.
            let mut finishes_at = *time;
            let mut left = count;
            while left > 0 {
                let batch = left.min(self.batch.max(1));
                finishes_at = clock.take_in(finishes_at, Cost::Movements(batch));
                left -= batch;
            }
            finishes_at
        };
        ready.iter().enumerate().map(settle).max().unwrap_or_default()
    }
}

/// Returns the size of part `index` when `total` is divided into `parts` as evenly as possible.
pub(super) const fn even_share(total: usize, parts: usize, index: usize) -> usize {
    if parts == 0 {
        return 0;
    }
    let rest = total % parts;
    if index < rest { total / parts + 1 } else { total / parts }
}

/// Returns the fan-outs of the split trees to evaluate: an empty tree (no splits), and the two shallowest uniform trees
/// that produce `leaves` positions without exceeding `fan_out_max`.
fn candidate_split_tree_fan_outs(leaves: usize, fan_out_max: usize) -> Vec<Vec<usize>> {
    let mut trees = vec![Vec::new()];
    if leaves == 1 {
        return trees;
    }
    let side = |depth: u32| (2_usize..).find(|side| side.saturating_pow(depth) >= leaves).unwrap_or(leaves);
    let allowed_trees = (1..=usize::BITS).map(|depth| (depth, side(depth))).filter(|(_, side)| *side <= fan_out_max);
    for (depth, side) in allowed_trees.take(2) {
        trees.push(vec![side; usize::try_from(depth).unwrap_or(1)]);
    }
    trees
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    const SLOW_LEDGER: CostModel = CostModel::SLOW_LEDGER;
    const BOUNDS: PlanBounds = PlanBounds { fan_out_max: 1_024, batch_max: 50 };

    #[test]
    fn plans_take_the_published_times_on_the_slow_ledger() {
        let tree = SplitPlan { fan_outs: vec![10, 10, 10], batch: 1 };
        assert_eq!(tree.predict(1_000, &SLOW_LEDGER), Duration::from_millis(1_790));
        assert_eq!(tree.transactions(1_000), 1_111);
        let one = SplitPlan { fan_outs: Vec::new(), batch: 1_000 };
        assert_eq!(one.predict(1_000, &SLOW_LEDGER), Duration::from_millis(10_250));
        let serial = SplitPlan { fan_outs: Vec::new(), batch: 50 };
        assert_eq!(serial.predict(1_000, &SLOW_LEDGER), Duration::from_millis(15_000));
    }

    #[test]
    fn the_planner_beats_the_published_plans() {
        let plan = SplitPlan::fastest(1_000, &SLOW_LEDGER, &BOUNDS);
        let predicted = plan.predict(1_000, &SLOW_LEDGER);
        assert_eq!(plan, SplitPlan { fan_outs: vec![250], batch: 4 });
        assert_eq!(predicted, Duration::from_millis(540));
        assert_eq!(SplitPlan::fastest(1, &SLOW_LEDGER, &BOUNDS), SplitPlan { fan_outs: Vec::new(), batch: 1 });
    }

    #[test]
    fn a_small_fan_out_limit_requires_a_two_level_split_tree() {
        let bounds = PlanBounds { fan_out_max: 10, batch_max: 2 };
        let plan = SplitPlan::fastest(100, &SLOW_LEDGER, &bounds);
        assert_eq!(plan.fan_outs.len(), 2, "{plan:?}");
        assert!(plan.fan_outs.iter().all(|fan_out| *fan_out <= 10));
    }

    proptest! {
        #[test]
        fn a_plan_covers_every_settlement_and_is_never_slower_than_one_position(
            settlements in 1_usize..3_000, fan_out_max in 2_usize..200, batch_max in 1_usize..60,
        ) {
            let plan = SplitPlan::fastest(settlements, &SLOW_LEDGER, &PlanBounds { fan_out_max, batch_max });
            let widths = plan.widths(settlements);
            prop_assert_eq!(widths[0], 1);
            prop_assert!(plan.batch <= batch_max);
            let leaves = widths.last().copied().unwrap_or_default();
            prop_assert!(leaves * plan.batch >= settlements || plan.fan_outs.is_empty());
            for (level, pair) in widths.windows(2).enumerate() {
                prop_assert!(pair[1] <= pair[0] * plan.fan_outs[level]);
                prop_assert!(plan.fan_outs[level] <= fan_out_max);
            }
            let unsplit = SplitPlan { fan_outs: Vec::new(), batch: batch_max };
            prop_assert!(plan.predict(settlements, &SLOW_LEDGER) <= unsplit.predict(settlements, &SLOW_LEDGER));
        }

        #[test]
        fn even_shares_sum_to_the_total(total in 0_usize..5_000, parts in 1_usize..300) {
            prop_assert_eq!((0..parts).map(|part| even_share(total, parts, part)).sum::<usize>(), total);
        }
    }
}

//! Distributions of the quantities that benchmark settlements transfer.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use bench::report::truncate_to_u64;

/// A distribution of quantities, in minor units.
#[derive(Debug, Clone, Copy, PartialEq)]
pub enum SizeDistribution {
    /// Every request is for one unit.
    One,
    /// Every request is for the given quantity.
    Fixed(u64),
    /// Each request takes the same percentage of the remaining holding.
    Shares {
        /// The seller's balance before the first request.
        initial_balance: u64,
        /// The percentage of the remaining balance that each request takes, from 0 to 100.
        percent: u64,
    },
    /// Several one-unit requests, followed by one request for the entire remaining holding.
    OnesThenAll {
        /// The number of one-unit requests.
        unit_request_count: u64,
        /// The seller's balance before the first request.
        initial_balance: u64,
    },
    /// A log-normal distribution.
    LogNormal {
        /// The median quantity.
        median: f64,
        /// The standard deviation of the quantity's natural logarithm.
        sigma: f64,
    },
    /// A Pareto distribution, in which a few quantities are very large.
    Pareto {
        /// The smallest quantity.
        quantity_min: f64,
        /// The shape parameter. Smaller values give a heavier tail.
        alpha: f64,
    },
}

/// A seeded, deterministic generator of settlement quantities.
#[derive(Debug)]
pub struct SizeGenerator {
    distribution: SizeDistribution,
    total_drawn: u64,
    rng: StdRng,
}

impl SizeGenerator {
    /// Creates a generator with the given distribution and seed.
    #[must_use]
    pub fn new(sizes: SizeDistribution, seed: u64) -> Self {
        Self { distribution: sizes, total_drawn: 0, rng: StdRng::seed_from_u64(seed) }
    }

    /// Draws the next quantity from the distribution. The result is at least 1.
    pub fn draw(&mut self) -> i128 {
        let size = match self.distribution {
            SizeDistribution::One => 1,
            SizeDistribution::Fixed(size) => size,
            SizeDistribution::Shares { initial_balance: holding, percent } => {
                let size = holding.saturating_sub(self.total_drawn) / 100 * percent;
                self.total_drawn += size;
                size
            }
            SizeDistribution::OnesThenAll { unit_request_count: unit_requests, initial_balance: holding }
                if self.total_drawn == unit_requests =>
            {
                holding.saturating_sub(unit_requests)
            }
            SizeDistribution::OnesThenAll { .. } => {
                self.total_drawn += 1;
                1
            }
            SizeDistribution::LogNormal { median, sigma } => {
                truncate_to_u64(median * (sigma * self.standard_normal()).exp())
            }
            SizeDistribution::Pareto { quantity_min: smallest, alpha } => {
                truncate_to_u64(smallest / self.positive_uniform().powf(1.0 / alpha))
            }
        };
        i128::from(size.max(1))
    }

    /// A standard normal value, by the Box–Muller transform.
    fn standard_normal(&mut self) -> f64 {
        let radius = (-2.0 * self.positive_uniform().ln()).sqrt();
        radius * (std::f64::consts::TAU * self.rng.random::<f64>()).cos()
    }

    /// Returns a uniformly distributed value in (0, 1].
    fn positive_uniform(&mut self) -> f64 {
        1.0 - self.rng.random::<f64>()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quantile(sizes: SizeDistribution, percent: usize) -> i128 {
        let mut source = SizeGenerator::new(sizes, 1);
        let mut drawn: Vec<i128> = (0..200_000).map(|_| source.draw()).collect();
        drawn.sort_unstable();
        drawn[drawn.len() * percent / 100]
    }

    #[test]
    fn generated_quantities_follow_their_distributions() {
        let assert_near =
            |actual: i128, expected: i128| assert!((actual - expected).abs() * 10 <= expected, "{actual} {expected}");
        let normal = SizeDistribution::LogNormal { median: 1_000.0, sigma: 1.0 };
        assert_near(quantile(normal, 50), 1_000);
        // the 99th percentile is the median times exp(2.326)
        assert_near(quantile(normal, 99), 10_240);
        let pareto = SizeDistribution::Pareto { quantity_min: 100.0, alpha: 1.5 };
        assert_near(quantile(pareto, 50), 158);
        assert_near(quantile(pareto, 99), 2_154);
        assert_eq!((quantile(SizeDistribution::One, 99), quantile(SizeDistribution::Fixed(7), 1)), (1, 7));
        let mut source =
            SizeGenerator::new(SizeDistribution::OnesThenAll { unit_request_count: 2, initial_balance: 10 }, 1);
        assert_eq!([(); 3].map(|()| source.draw()), [1, 1, 8]);
    }
}

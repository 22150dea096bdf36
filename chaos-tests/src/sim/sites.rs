//! Generates random latencies and bandwidths for a simulated network that spans three sites. The values stay fixed for
//! the whole run.

use std::time::Duration;

use relay::Topology;

use crate::rng::SeededRng;
use crate::sim::options::SimulationOptions;

/// The upper bound on the round-trip time between sites, which the nodes' default timers must tolerate.
pub(super) const RTT_MAX: Duration = Duration::from_millis(100);
/// Share of seeds that run across sites, in thousandths.
const MULTI_SITE_PER_MILLE: u32 = 150;

/// Random round-trip times and bandwidths for the links between three sites, in the order 1-2, 1-3 and 2-3.
#[derive(Debug)]
pub struct RandomSiteLinks {
    /// Round-trip times in milliseconds.
    pub rtt_ms: [u64; 3],
    megabytes_per_second: [u64; 3],
}

impl RandomSiteLinks {
    /// Draws the links between sites for `seed`.
    #[must_use]
    pub fn from_seed(seed: u64) -> Self {
        let rng = SeededRng::new(seed);
        Self {
            rtt_ms: [(); 3].map(|()| rng.between(12..=95)),
            megabytes_per_second: [(); 3].map(|()| rng.between(1..=100)),
        }
    }

    /// Draws the links for a multi-site run, or returns `None` for a single-site run. Runs with explicit fault kinds
    /// use one site because it is faster, and runs with impairments because those add their own delays.
    pub(super) fn draw(options: &SimulationOptions) -> Option<Self> {
        let is_multi_site = options.fault_kinds.is_empty()
            && !options.injects_impairments
            && SeededRng::new(options.seed.reverse_bits()).chance(MULTI_SITE_PER_MILLE);
        is_multi_site.then(|| Self::from_seed(options.seed))
    }

    /// Converts the links to a network topology.
    ///
    /// # Panics
    /// Never: the drawn values are within the limits.
    pub fn topology(&self) -> Topology {
        let list = |[a, b, c]: [u64; 3], unit: &str| format!("1-2={a}{unit},1-3={b}{unit},2-3={c}{unit}");
        Topology::parse(&list(self.rtt_ms, "ms"), Some(&list(self.megabytes_per_second, "MB/s"))).expect("valid links")
    }
}

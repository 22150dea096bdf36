//! Draws permanent latency and bandwidth between three sites.

use std::time::Duration;

use relay::Topology;

use crate::rng::SeededRng;
use crate::sim::options::SimulationOptions;

/// The longest round trip that is drawn, which the default timers have to tolerate.
pub(super) const RTT_MAX: Duration = Duration::from_millis(100);
/// Share of seeds that run across sites, in thousandths.
const SITES_PER_MILLE: u32 = 150;

/// The links between sites 1 and 2, 1 and 3, and 2 and 3.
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

    /// The links of a simulation, if it runs across sites. A search for given kinds of faults stays on the faster local network.
    /// Impairments bring their own delays.
    pub(super) fn draw(options: &SimulationOptions) -> Option<Self> {
        let is_multi_site = options.fault_kinds.is_empty()
            && !options.impairments
            && SeededRng::new(options.seed.reverse_bits()).chance(SITES_PER_MILLE);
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

//! Measures the gridlock search's work against its budget, and provides deterministic pseudorandom numbers.

/// The number of work steps between calls to the caller's interruption check.
const STEPS_BETWEEN_INTERRUPT_CHECKS: u64 = 1_000_000;

pub(crate) struct WorkMeter<'a> {
    steps_spent: u64,
    steps_max: u64,
    steps_at_last_interrupt_check: u64,
    is_interrupted: &'a dyn Fn() -> bool,
    rng_state: u64,
}

impl<'a> WorkMeter<'a> {
    pub(crate) const fn new(steps_max: u64, is_interrupted: &'a dyn Fn() -> bool) -> Self {
        Self { steps_spent: 0, steps_max, steps_at_last_interrupt_check: 0, is_interrupted, rng_state: 0 }
    }

    pub(crate) fn spend(&mut self, steps: usize) {
        self.steps_spent = self.steps_spent.saturating_add(u64::try_from(steps).unwrap_or(u64::MAX));
        if self.steps_spent - self.steps_at_last_interrupt_check >= STEPS_BETWEEN_INTERRUPT_CHECKS {
            self.steps_at_last_interrupt_check = self.steps_spent;
            if (self.is_interrupted)() {
                self.steps_max = 0;
            }
        }
    }

    pub(crate) const fn steps_spent(&self) -> u64 {
        self.steps_spent
    }

    pub(crate) const fn is_exhausted(&self) -> bool {
        self.steps_spent >= self.steps_max
    }

    /// Returns the next pseudorandom number, using SplitMix64.
    fn next_random(&mut self) -> u32 {
        self.rng_state = self.rng_state.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.rng_state ^ (self.rng_state >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        u32::try_from(mixed >> u32::BITS).unwrap_or_default()
    }

    /// Returns a random number below `bound`, which must not be 0.
    pub(crate) fn random_below(&mut self, bound: usize) -> usize {
        usize::try_from(self.next_random()).unwrap_or_default() % bound
    }

    /// Returns a random number from 0 to 1.
    pub(crate) fn random_fraction(&mut self) -> f64 {
        f64::from(self.next_random()) / f64::from(u32::MAX)
    }
}

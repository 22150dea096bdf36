//! A deterministic, seeded random number generator.

use std::ops::RangeInclusive;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use rand::rngs::StdRng;
use rand::{Rng, RngExt, SeedableRng};
use seams::saturating;
use seams::sync::Mutex;

/// A seeded random number generator. Clones draw from the same sequence.
#[derive(Debug, Clone)]
pub struct SeededRng(Arc<Mutex<StdRng>>);

impl SeededRng {
    /// Creates a generator from a seed.
    #[must_use]
    pub fn new(seed: u64) -> Self {
        Self(Arc::new(Mutex::new(StdRng::seed_from_u64(seed))))
    }

    /// Creates an independent generator, seeded with one value from this generator. Later draws from either do not
    /// affect the other.
    #[must_use]
    pub fn fork(&self) -> Self {
        Self::new(self.next_u64())
    }

    fn lock_rng(&self) -> MutexGuard<'_, StdRng> {
        self.0.lock()
    }

    /// Returns a uniformly random `u64`.
    pub fn next_u64(&self) -> u64 {
        self.lock_rng().next_u64()
    }

    /// Returns a uniformly random number in `range`.
    #[must_use]
    pub fn between(&self, range: RangeInclusive<u64>) -> u64 {
        self.lock_rng().random_range(range)
    }

    /// Returns a random duration in `range`, in whole milliseconds, which is the resolution of the runtime's timers.
    #[must_use]
    pub fn duration_between(&self, range: &RangeInclusive<Duration>) -> Duration {
        let millis = |duration: &Duration| saturating::millis(*duration);
        Duration::from_millis(self.between(millis(range.start())..=millis(range.end())))
    }

    /// Returns `true` with a probability of `per_mille` in 1,000.
    #[must_use]
    pub fn chance(&self, per_mille: u32) -> bool {
        per_mille > 0 && self.lock_rng().random_ratio(per_mille.min(1000), 1000)
    }

    /// Returns a random item, or `None` if the slice is empty. Always draws exactly once, so that later draws do not
    /// depend on the slice's length.
    #[must_use]
    pub fn pick<'a, T>(&self, items: &'a [T]) -> Option<&'a T> {
        let drawn = self.next_u64();
        let count = u64::try_from(items.len()).ok().filter(|count| *count > 0)?;
        items.get(usize::try_from(drawn % count).ok()?)
    }

    /// Returns 32 random bytes for seeding a key.
    pub fn key_seed(&self) -> [u8; 32] {
        let mut seed = [0; 32];
        self.fill(&mut seed);
        seed
    }

    /// Fills the buffer from the seeded sequence.
    pub fn fill(&self, buffer: &mut [u8]) {
        self.lock_rng().fill_bytes(buffer);
    }
}

impl seams::Entropy for SeededRng {
    fn fill(&self, buffer: &mut [u8]) {
        Self::fill(self, buffer);
    }
}

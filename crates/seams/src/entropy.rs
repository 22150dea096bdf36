//! Randomness: keys, jitter, nonces.

use std::fmt::Debug;

use rand::rngs::OsRng;
use rand::{RngCore, TryRngCore};

/// A source of random bytes.
pub trait Entropy: Send + Sync + Debug + 'static {
    /// Fills the whole buffer.
    fn fill(&self, buffer: &mut [u8]);
}

/// The minimum length of a key, in bytes. Shorter requests for random bytes are for numbers and jitter.
const KEY_BYTES_MIN: usize = 16;

/// The operating system's random number generator, which is suitable for keys. Every transaction makes some requests
/// that are shorter than a key. To save a system call each, those use a thread-local generator that the operating
/// system seeds.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsEntropy;

impl Entropy for OsEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        if buffer.len() < KEY_BYTES_MIN {
            return rand::rng().fill_bytes(buffer);
        }
        OsRng.try_fill_bytes(buffer).expect("an operating system without randomness cannot run a ledger");
    }
}

/// A random number over the full range of `u64`.
pub fn next_u64(entropy: &dyn Entropy) -> u64 {
    let mut bytes = [0; 8];
    entropy.fill(&mut bytes);
    u64::from_le_bytes(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn consecutive_random_numbers_differ() {
        assert_ne!(next_u64(&OsEntropy), next_u64(&OsEntropy));
    }
}

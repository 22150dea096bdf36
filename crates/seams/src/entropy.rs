//! Sources of randomness for keys, nonces and jitter.

use std::fmt::Debug;

use rand::rngs::SysRng;
use rand::{Rng, TryRng};

/// A source of random bytes.
pub trait Entropy: Send + Sync + Debug + 'static {
    /// Fills all of `buffer` with random bytes.
    fn fill(&self, buffer: &mut [u8]);
}

/// The minimum length of a cryptographic key, in bytes. Requests for fewer random bytes, such as for jitter, use a
/// faster thread-local generator.
const CRYPTOGRAPHIC_KEY_BYTES_MIN: usize = 16;

/// The operating system's random number generator, which is suitable for keys. Requests for fewer than 16 bytes, which
/// every transaction makes, avoid a system call by using a thread-local generator seeded by the operating system.
#[derive(Debug, Clone, Copy, Default)]
pub struct OsEntropy;

impl Entropy for OsEntropy {
    fn fill(&self, buffer: &mut [u8]) {
        if buffer.len() < CRYPTOGRAPHIC_KEY_BYTES_MIN {
            return rand::rng().fill_bytes(buffer);
        }
        SysRng.try_fill_bytes(buffer).expect("an operating system without randomness cannot run a ledger");
    }
}

/// Returns a uniformly distributed random `u64`.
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

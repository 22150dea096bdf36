//! The digest of the unspent set: a cheap sum that replicas compare after every batch.
//!
//! Output identifiers are BLAKE3 hashes. The digest is their sum, as four little-endian 64-bit integers that wrap. It
//! detects divergence and corruption. An attacker who can choose identifiers could make sums collide, so protection
//! against attackers comes from the log root and the snapshot manifest instead.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::identifier::OutputId;

/// The UTXO set digest: the sum of the ids of all unspent outputs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, BorshSerialize, BorshDeserialize)]
pub struct UnspentDigest {
    word_sums: [u64; 4],
}

impl UnspentDigest {
    /// Adds an output to the sum.
    pub fn insert(&mut self, id: &OutputId) {
        self.update_word_sums(id, u64::wrapping_add);
    }

    /// Subtracts an output from the sum.
    pub fn remove(&mut self, id: &OutputId) {
        self.update_word_sums(id, u64::wrapping_sub);
    }

    fn update_word_sums(&mut self, id: &OutputId, operation: fn(u64, u64) -> u64) {
        for (lane, bytes) in self.word_sums.iter_mut().zip(id.as_bytes().as_chunks().0) {
            *lane = operation(*lane, u64::from_le_bytes(*bytes));
        }
    }
}

impl std::fmt::Display for UnspentDigest {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        for lane in self.word_sums {
            formatter.write_str(&hex::encode(lane.to_le_bytes()))?;
        }
        Ok(())
    }
}

//! Chunks whose hashes need no second check. Only [`crate::collect`] makes them.

use ledger::merkle;

use crate::evidence::Chunk;

/// A chunk that this process made. The identifiers of its outputs and the log after its entries were computed here, so a
/// replay need not compute these hashes again. Nothing that depends on state was judged.
#[derive(Debug, Clone)]
pub struct Collected {
    pub(crate) chunk: Chunk,
    pub(crate) log_after: merkle::MerkleFrontier,
    /// Whether the replay need not verify its signatures: see [`crate::signatures::Screened`].
    pub(crate) is_signed: bool,
    /// Whether [`crate::precomputed::Precomputed::keeps_rules`] holds for all its transactions.
    pub(crate) keeps_rules: bool,
}

impl Collected {
    /// The evidence, which nobody has judged yet.
    #[must_use]
    pub const fn chunk(&self) -> &Chunk {
        &self.chunk
    }
}

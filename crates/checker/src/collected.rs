//! Evidence chunks that this process built itself, so that their hashes need not be verified again. Only the chunk
//! builder in `collect.rs` constructs them.

use ledger::merkle;

use crate::evidence::Chunk;

/// A chunk that this process built. Its output ids and the resulting Merkle log were computed locally, so a replay need
/// not recompute those hashes. No stateful check has been run on the chunk.
#[derive(Debug, Clone)]
pub struct Collected {
    pub(crate) chunk: Chunk,
    pub(crate) merkle_log_after: merkle::MerkleFrontier,
    /// Whether the replay may skip verifying the chunk's signatures, because [`crate::signatures`] has already handled
    /// them.
    pub(crate) skip_signature_check: bool,
    /// Whether all of the chunk's transactions have already passed stateless validation.
    pub(crate) passes_stateless_rules: bool,
}

impl Collected {
    /// Returns the evidence chunk, which has not been checked yet.
    #[must_use]
    pub const fn chunk(&self) -> &Chunk {
        &self.chunk
    }
}

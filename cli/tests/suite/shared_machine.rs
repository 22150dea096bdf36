//! Several tests with clusters run at the same time, on few cores.

/// The setting that makes elections rare: a busy machine can stall a node for longer than the default timeout.
pub(crate) const LONG_ELECTION_TIMEOUT: (&str, &str) = ("SERIATIM_ELECTION_TIMEOUT_MS", "3000");

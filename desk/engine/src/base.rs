//! Errors, the seams to disks and keys, and small concurrency tools.

pub(crate) mod error;
pub(crate) mod keys;
pub(crate) mod disk;
pub(crate) mod sqlite;
pub(crate) mod keyed;
pub(crate) mod shared_read;
pub(crate) mod pulse;
pub(crate) mod expiry;

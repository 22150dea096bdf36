//! Error types, the disk and key abstractions, and small concurrency primitives.

pub(crate) mod error;
pub(crate) mod keys;
pub(crate) mod disk;
pub(crate) mod sqlite;
pub(crate) mod keyed;
pub(crate) mod shared_read;
pub(crate) mod recent_activity;
pub(crate) mod expiry;

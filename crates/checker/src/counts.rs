//! Checks counts against limits, and converts counts and indexes to the integer types that rejections use.

use ledger::Rejection;
use ledger::rejection::Counted;

pub(crate) fn check_count(counted: Counted, count: usize, count_max: usize) -> Result<(), Rejection> {
    if count > count_max {
        return Err(Rejection::TooMany { counted, count: to_u64(count), count_max: to_u64(count_max) });
    }
    Ok(())
}

pub(crate) fn to_u64(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

/// Converts an index to `u16`, saturating on overflow. The protocol's limits ensure that valid indexes always fit.
pub(crate) fn to_u16(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}

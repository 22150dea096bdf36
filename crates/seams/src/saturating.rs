//! Conversions of counts and durations, which return the maximum of the target type if the value does not fit.
//!
//! The values must not be negative. Never use these functions for asset quantities, whose overflow is an error.

use std::time::Duration;

/// Converts a count to `u64`.
#[inline]
pub fn to_u64(count: impl TryInto<u64>) -> u64 {
    count.try_into().unwrap_or(u64::MAX)
}

/// Converts a count to `usize`.
#[inline]
pub fn to_usize(count: impl TryInto<usize>) -> usize {
    count.try_into().unwrap_or(usize::MAX)
}

/// Converts a count to `u32`.
#[inline]
pub fn to_u32(count: impl TryInto<u32>) -> u32 {
    count.try_into().unwrap_or(u32::MAX)
}

/// Converts a count to `u16`.
#[inline]
pub fn to_u16(count: impl TryInto<u16>) -> u16 {
    count.try_into().unwrap_or(u16::MAX)
}

/// Converts a count to `i64`.
#[inline]
pub fn to_i64(count: impl TryInto<i64>) -> i64 {
    count.try_into().unwrap_or(i64::MAX)
}

/// Returns a duration in whole milliseconds.
#[inline]
pub fn millis(duration: Duration) -> u64 {
    to_u64(duration.as_millis())
}

/// Returns a duration in whole microseconds.
#[inline]
pub fn micros(duration: Duration) -> u64 {
    to_u64(duration.as_micros())
}

/// Returns a duration in whole nanoseconds.
#[inline]
pub fn nanos(duration: Duration) -> u64 {
    to_u64(duration.as_nanos())
}

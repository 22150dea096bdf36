//! Limits the bytes that a bulk transfer keeps in flight.
//!
//! The congestion window starts at one piece of data and doubles with each round trip. It shrinks once latency rises
//! noticeably above the minimum, because pieces are then queueing for a link, disk or CPU that commits also need. It
//! halves when a response takes a quarter of its timeout, because concurrent pieces would otherwise all time out on a
//! slow link.

use std::time::Duration;

/// The maximum size of a bulk transfer's congestion window, in bytes. Half of it fills the HTTP/2 flow-control window,
/// while the other half is being read from or written to disk.
const WINDOW_BYTES_MAX: usize = 64 << 20;
/// The extra latency, above the link's minimum, that is tolerated before the congestion window shrinks. If the minimum
/// latency itself is larger than this value, it is used as the tolerance instead.
const QUEUEING_DELAY_MAX: Duration = Duration::from_millis(10);
/// The maximum number of pieces in flight, regardless of their size.
pub(crate) const IN_FLIGHT_PIECES_MAX: usize = 32;

/// The congestion window of one bulk transfer, which limits the bytes and pieces in flight.
#[derive(Debug)]
pub struct TransferWindow {
    piece_bytes: usize,
    timeout: Duration,
    bytes_in_flight_max: usize,
    bytes_in_flight: usize,
    pieces_in_flight: usize,
    /// The baseline latency: the shortest observed for a piece of at least half of `piece_bytes`.
    latency_min: Duration,
}

impl TransferWindow {
    /// Creates a window for pieces of about `piece_bytes`, each of which times out after `timeout`.
    #[must_use]
    pub const fn new(piece_bytes: usize, timeout: Duration) -> Self {
        Self {
            piece_bytes,
            timeout,
            bytes_in_flight_max: piece_bytes,
            bytes_in_flight: 0,
            pieces_in_flight: 0,
            latency_min: timeout,
        }
    }

    /// Whether another piece may be sent.
    pub const fn has_room(&self) -> bool {
        self.bytes_in_flight < self.bytes_in_flight_max && self.pieces_in_flight < IN_FLIGHT_PIECES_MAX
    }

    /// Records that a piece was sent.
    pub const fn record_sent(&mut self, bytes: usize) {
        (self.bytes_in_flight, self.pieces_in_flight) = (self.bytes_in_flight + bytes, self.pieces_in_flight + 1);
    }

    /// Records the response to a piece, and resizes the window according to its latency.
    pub fn record_response(&mut self, bytes: usize, latency: Duration) {
        (self.bytes_in_flight, self.pieces_in_flight) = (self.bytes_in_flight - bytes, self.pieces_in_flight - 1);
        if bytes >= self.piece_bytes / 2 {
            // Reset the baseline latency if this was the only piece in flight, and so had no queueing delay. This lets
            // the baseline rise if the route becomes slower.
            self.latency_min = if self.bytes_in_flight_max == self.piece_bytes && self.pieces_in_flight == 0 {
                latency
            } else {
                latency.min(self.latency_min)
            };
        }
        let target_bytes = if latency >= self.timeout / 4 {
            self.bytes_in_flight_max / 2
        } else if latency > self.latency_min + self.latency_min.max(QUEUEING_DELAY_MAX) {
            self.bytes_in_flight_max.saturating_sub(bytes / 2)
        } else {
            self.bytes_in_flight_max + bytes
        };
        self.bytes_in_flight_max = target_bytes
            .min(self.piece_bytes.saturating_mul(IN_FLIGHT_PIECES_MAX).min(WINDOW_BYTES_MAX))
            .max(self.piece_bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_doubles_on_a_fast_link_and_closes_on_a_slow_one() {
        let mut window = TransferWindow::new(100, Duration::from_secs(10));
        let round = |seconds| {
            let pieces = std::iter::from_fn(|| window.has_room().then(|| window.record_sent(100))).count();
            (0..pieces).for_each(|_| window.record_response(100, Duration::from_secs(seconds)));
            pieces
        };
        assert_eq!([1, 1, 1, 1, 1, 3, 3, 1, 1].map(round), [1, 2, 4, 8, 16, 32, 1, 1, 2]);
    }

    /// Sends 1,000 pieces through a bottleneck that takes `service_ms` for each. Returns the largest window, and the
    /// share of the time in which the bottleneck was busy, in percent.
    fn simulate_transfer(round_trip_ms: u64, service_ms: u64) -> (usize, u64) {
        let mut window = TransferWindow::new(100, Duration::from_secs(10));
        let (mut in_flight, mut now, mut free_at, mut largest) = (std::collections::VecDeque::new(), 0, 0, 0);
        for _ in 0..1_000 {
            while window.has_room() {
                window.record_sent(100);
                free_at = free_at.max(now) + service_ms;
                in_flight.push_back((now, free_at + round_trip_ms));
            }
            largest = largest.max(in_flight.len());
            let (sent_at, responded_at) = in_flight.pop_front().expect("the window holds at least one piece");
            now = responded_at;
            window.record_response(100, Duration::from_millis(now - sent_at));
        }
        (largest, 100_000 * service_ms / now)
    }

    #[test]
    fn the_window_fills_the_bottleneck_without_a_long_queue() {
        for (round_trip_ms, service_ms, pieces_max) in [(1, 5, 8), (70, 5, 32), (70, 100, 8), (250, 20, 32)] {
            let (pieces, busy_percent) = simulate_transfer(round_trip_ms, service_ms);
            assert!(
                pieces <= pieces_max && busy_percent >= 90,
                "{round_trip_ms} ms: {pieces} pieces, {busy_percent} %"
            );
        }
    }
}

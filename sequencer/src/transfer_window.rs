//! Limits the bytes that a bulk transfer keeps in flight.
//!
//! The window starts at one piece and doubles with each round trip. It halves when an answer takes a quarter of its timeout, because
//! concurrent pieces share the bandwidth, and would otherwise all time out on a slow link.

use std::time::Duration;

/// The largest window, in full pieces. With pieces of 4 MiB, half of them fill the HTTP/2 window while the others are read or written.
const FULL_PIECES_MAX: usize = 16;
/// The most pieces in flight, however small they are.
pub(crate) const PIECES_MAX: usize = 32;

/// The window of one transfer.
#[derive(Debug)]
pub struct TransferWindow {
    piece_bytes: usize,
    timeout: Duration,
    bytes_max: usize,
    bytes: usize,
    pieces: usize,
}

impl TransferWindow {
    /// A window for pieces of about this size, each of which has this timeout.
    #[must_use]
    pub const fn new(piece_bytes: usize, timeout: Duration) -> Self {
        Self { piece_bytes, timeout, bytes_max: piece_bytes, bytes: 0, pieces: 0 }
    }

    /// Whether another piece may be sent.
    #[must_use]
    pub const fn has_room(&self) -> bool {
        self.bytes < self.bytes_max && self.pieces < PIECES_MAX
    }

    /// Records that a piece was sent.
    pub const fn sent(&mut self, bytes: usize) {
        (self.bytes, self.pieces) = (self.bytes + bytes, self.pieces + 1);
    }

    /// Records the answer to a piece, and how long it took.
    pub fn answered(&mut self, bytes: usize, latency: Duration) {
        (self.bytes, self.pieces) = (self.bytes - bytes, self.pieces - 1);
        let wanted = if latency < self.timeout / 4 { self.bytes_max + bytes } else { self.bytes_max / 2 };
        self.bytes_max = wanted.clamp(self.piece_bytes, self.piece_bytes.saturating_mul(FULL_PIECES_MAX));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_window_doubles_on_a_fast_link_and_closes_on_a_slow_one() {
        let mut window = TransferWindow::new(100, Duration::from_secs(10));
        let round = |seconds| {
            let pieces = std::iter::from_fn(|| window.has_room().then(|| window.sent(100))).count();
            (0..pieces).for_each(|_| window.answered(100, Duration::from_secs(seconds)));
            pieces
        };
        assert_eq!([1, 1, 1, 1, 1, 3, 3, 1, 1].map(round), [1, 2, 4, 8, 16, 16, 1, 1, 2]);
    }
}

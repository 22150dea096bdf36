//! A bounded queue of log lines, which prevents a stalled log collector from blocking the threads that log.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::MutexGuard;
use std::time::Duration;

use seams::sync::{Condvar, Mutex};

use crate::health::IncidentCounter;

/// A bounded queue of log lines. Each `write` call is one line, which is queued or dropped as a whole.
#[derive(Debug)]
pub(super) struct LogQueue {
    bytes_max: usize,
    pending_lines: Mutex<PendingLines>,
    change_signal: Condvar,
    pub(super) dropped_line_counter: IncidentCounter,
}

#[derive(Debug)]
struct PendingLines {
    lines: VecDeque<Vec<u8>>,
    /// The total size of the pending lines, including the line that is being written.
    total_bytes: usize,
}

impl LogQueue {
    pub(super) const fn new(bytes_max: usize) -> Self {
        let pending = Mutex::new(PendingLines { lines: VecDeque::new(), total_bytes: 0 });
        Self {
            bytes_max,
            pending_lines: pending,
            change_signal: Condvar::new(),
            dropped_line_counter: IncidentCounter::new(),
        }
    }

    /// Queues a log line. If the queue is full, drops the oldest lines, because the newest lines explain why a process
    /// exits.
    pub(super) fn push(&self, line: Vec<u8>) {
        let mut pending = self.lock_pending_lines();
        pending.total_bytes += line.len();
        while pending.total_bytes > self.bytes_max
            && let Some(oldest) = pending.lines.pop_front()
        {
            pending.total_bytes -= oldest.len();
            self.dropped_line_counter.record();
        }
        pending.lines.push_back(line);
        self.change_signal.notify_all();
    }

    /// Blocks until a log line is queued, and writes that line to `output`.
    pub(super) fn write_next(&self, output: &mut impl Write) {
        let line = self
            .change_signal
            .wait_while(self.lock_pending_lines(), |pending| pending.lines.is_empty())
            .lines
            .pop_front()
            .unwrap_or_default();
        if output.write_all(&line).is_err() {
            self.dropped_line_counter.record();
        }
        self.lock_pending_lines().total_bytes -= line.len();
        self.change_signal.notify_all();
    }

    pub(super) fn wait_until_written(&self, timeout: Duration) {
        drop(
            self.change_signal
                .wait_timeout_while(self.lock_pending_lines(), timeout, |pending| pending.total_bytes > 0),
        );
    }

    fn lock_pending_lines(&self) -> MutexGuard<'_, PendingLines> {
        self.pending_lines.lock()
    }
}

impl Write for &LogQueue {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        self.push(line.to_vec());
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_and_counts_its_oldest_lines() {
        let (queue, mut output) = (LogQueue::new(6), Vec::new());
        (0..10).for_each(|number| queue.push(format!("{number}\n").into_bytes()));
        (0..3).for_each(|_| queue.write_next(&mut output));
        assert_eq!(
            (&output[..], queue.dropped_line_counter.total(), queue.lock_pending_lines().total_bytes),
            (&b"7\n8\n9\n"[..], 7, 0)
        );
    }

    #[test]
    fn a_line_that_the_output_rejects_counts_as_dropped() {
        let queue = LogQueue::new(6);
        queue.push(b"1\n".to_vec());
        queue.write_next(&mut [0_u8; 0].as_mut_slice());
        assert_eq!(queue.dropped_line_counter.total(), 1);
    }
}

//! Runs calls to a vendor's PKCS#11 library on detached threads. Calls cannot be cancelled, so a hung call is
//! abandoned.

use std::sync::{Arc, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use seams::sync::Mutex;

use crate::Fault;

/// The maximum number of threads that calls to one unresponsive token can occupy.
const THREADS_MAX: usize = 32;
/// The delay before an unresponsive token is retried. It is multiplied by the number of calls that still hang.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs calls to one PKCS#11 token on detached threads, and tracks the calls in flight. Clones share their state.
#[derive(Debug, Clone, Default)]
pub(crate) struct TokenCallRunner(Arc<Mutex<TokenCallTracker>>);

#[derive(Debug, Default)]
struct TokenCallTracker {
    call_deadlines: Vec<Instant>,
    last_response_at: Option<Instant>,
}

impl TokenCallTracker {
    /// Returns whether a new call may start. While the token is unresponsive, most calls fail immediately. An
    /// occasional retry is allowed, because a call on a lost connection may never return.
    fn allows_call(&self, now: Instant) -> bool {
        let is_unresponsive =
            self.call_deadlines.iter().any(|deadline| self.last_response_at < Some(*deadline) && *deadline <= now);
        let pause: Duration = self.call_deadlines.iter().map(|_| RETRY_DELAY).sum();
        let is_retry_due = self.call_deadlines.iter().all(|deadline| *deadline + pause <= now);
        self.call_deadlines.len() < THREADS_MAX && (!is_unresponsive || is_retry_due)
    }
}

impl TokenCallRunner {
    /// Starts `call` on a detached thread, and passes its result to the `deliver` callback.
    pub(crate) fn start<T>(
        &self,
        timeout: Duration,
        call: impl FnOnce() -> T + Send + 'static,
        deliver: impl FnOnce(T) + Send + 'static,
    ) -> Result<(), Fault> {
        let (mut state, shared, now) = (self.0.lock(), Arc::clone(&self.0), Instant::now());
        if !state.allows_call(now) {
            return Err(Fault::TokenUnresponsive);
        }
        let run = move || {
            let result = call();
            let mut state = shared.lock();
            if let Some(index) = state.call_deadlines.iter().position(|deadline| *deadline == now + timeout) {
                state.call_deadlines.swap_remove(index);
            }
            state.last_response_at = Some(Instant::now());
            drop(state);
            deliver(result);
        };
        thread::Builder::new()
            .name("pkcs11".to_owned())
            .spawn(run)
            .map_err(|error| Fault::DeviceError(error.to_string()))?;
        state.call_deadlines.push(now + timeout);
        Ok(())
    }

    /// Blocks until `call` returns or `timeout` elapses.
    pub(crate) fn run<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Fault> {
        let (sender, receiver) = mpsc::channel();
        self.start(timeout, call, move |result| drop(sender.send(result)))?;
        receiver.recv_timeout(timeout).or(Err(Fault::TokenUnresponsive))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unresponsive_token_is_retried_with_a_bounded_number_of_threads() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (deadlines, last_response, now, is_admitted) in [
            (vec![10], 0, 9, true),
            (vec![10], 0, 10, false),
            (vec![10], 11, 12, true),
            (vec![10], 0, 15, true),
            (vec![10, 25], 0, 16, false),
            (vec![10, 25], 0, 35, true),
            (vec![10; THREADS_MAX], 11, 9_999, false),
        ] {
            let state = TokenCallTracker {
                call_deadlines: deadlines.into_iter().map(at).collect(),
                last_response_at: Some(at(last_response)),
            };
            assert_eq!(state.allows_call(at(now)), is_admitted, "at {now}: {state:?}");
        }
    }
}

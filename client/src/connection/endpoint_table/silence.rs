//! Tells a frozen node from a slow one. A node that is silent gets an inquiry, and is left only if it does not answer that while
//! another endpoint does. So a slow cluster gets nothing twice, and a client whose own network fails stays where it is.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::addressee::LedgerMismatch;
use proto::{Problem, ProblemKind};
use tokio::time::{Instant, sleep, sleep_until};

use super::{EndpointTable, UNCHECKED_AGE_MAX};
use crate::connection::api::LedgerApi;

/// The default silence timeout. A call notices a frozen node after twice this, which is about what an election takes.
pub(crate) const SILENCE_TIMEOUT: Duration = Duration::from_millis(400);
/// How long calls skip a node that was found silent, instead of finding that out again.
const SKIPPED_FOR: Duration = Duration::from_secs(1);
/// The timeout doubles with each node that is left while none answers a call, this often at most. Otherwise a client on a slow
/// line, whose inquiries wait behind its own uploads, would go round for ever.
const DOUBLINGS_MAX: u32 = 4;

/// Why an attempt at an endpoint has failed.
#[derive(Debug)]
pub(crate) struct AttemptFailure {
    pub(crate) problem: Problem,
    /// If the node is silent: an endpoint that answers.
    pub(crate) answering: Option<usize>,
}

impl From<Problem> for AttemptFailure {
    fn from(problem: Problem) -> Self {
        Self { problem, answering: None }
    }
}

impl EndpointTable {
    /// Watches a node from which an answer is due. Returns only if it should be left.
    pub(crate) async fn watch_call(&self, endpoint: usize) -> AttemptFailure {
        self.watch(endpoint, self.silence_timeout).await
    }

    /// As [`Self::watch_call`] for a stream, which may be silent for ever and so gets fewer inquiries.
    pub(crate) async fn watch_stream(&self, endpoint: usize) -> AttemptFailure {
        self.watch(endpoint, self.silence_timeout * 5 / 2).await
    }

    async fn watch(&self, endpoint: usize, silence: Duration) -> AttemptFailure {
        let mut since = Instant::now();
        loop {
            let Some(due) = self.inquiry_due(endpoint, since, silence) else { return pending().await };
            if due > Instant::now() {
                sleep_until(due).await;
                continue;
            }
            match self.examine_unless_silent(endpoint).await {
                Err(AttemptFailure { answering, .. }) => {
                    let message = format!("{} has stopped responding", self.name(endpoint));
                    return AttemptFailure { problem: Problem::new(ProblemKind::Timeout, message), answering };
                }
                // the call may have reached the node that was there before
                Ok(Err(problem)) if LedgerMismatch::of(&problem).is_some() => {
                    return Problem::new(ProblemKind::OutcomeUnknown, problem.message).into();
                }
                // if the connection is broken, the call fails by itself
                Ok(Ok(_) | Err(_)) => since = Instant::now(),
            }
        }
    }

    /// When a watcher that began or last asked at `since` makes its next inquiry; `None` if no inquiry would change anything.
    fn inquiry_due(&self, endpoint: usize, since: Instant, silence: Duration) -> Option<Instant> {
        let state = self.state();
        let known = &state.endpoints[endpoint];
        let after = |time: Option<Instant>| time.map_or(since, |time| time.max(since));
        let silent = (self.nodes.len() > 1).then(|| after(known.heard_at) + silence);
        let lacks_incarnation = state.ledger.is_some_and(|ledger| ledger.incarnation().is_none());
        let outdated = lacks_incarnation.then(|| after(known.admitted.as_ref().map(|it| it.at)) + UNCHECKED_AGE_MAX);
        silent.into_iter().chain(outdated).min()
    }

    /// The result of [`Self::examine`], or an error if the node is silent while another one answers.
    pub(super) async fn examine_unless_silent(
        &self,
        endpoint: usize,
    ) -> Result<Result<Arc<dyn LedgerApi>, Problem>, AttemptFailure> {
        let silent = |answering| AttemptFailure { problem: self.unanswered(endpoint), answering: Some(answering) };
        let known = self.state().endpoints[endpoint].silent;
        if let Some((_, answering)) = known.filter(|(at, _)| at.elapsed() < SKIPPED_FOR) {
            return Err(silent(answering));
        }
        tokio::select! {
            biased;
            // cancelling loses only an inquiry
            examined = self.examine(endpoint) => Ok(examined),
            answering = self.detect_silence(endpoint) => {
                self.mark_silent(endpoint, answering);
                Err(silent(answering))
            }
        }
    }

    /// Waits until the node has been silent for the timeout and another one has answered after that. Returns that one.
    async fn detect_silence(&self, endpoint: usize) -> usize {
        loop {
            let started = Instant::now();
            let silence_timeout = self.silence_timeout * (1 << self.state().failovers.min(DOUBLINGS_MAX));
            sleep(silence_timeout).await;
            let is_silent = || self.state().endpoints[endpoint].heard_at.is_none_or(|at| at <= started);
            if !is_silent() {
                continue;
            }
            let (answering, round_trip) = self.first_to_answer(endpoint).await;
            // where the others are slow too, this one gets as much longer
            sleep(round_trip).await;
            if is_silent() {
                return answering;
            }
        }
    }

    /// Waits for another node of the ledger to answer an inquiry. Also returns how long that took.
    async fn first_to_answer(&self, except: usize) -> (usize, Duration) {
        let answers = |other: usize| async move {
            loop {
                let sent_at = Instant::now();
                if self.examine(other).await.is_ok() {
                    return (other, sent_at.elapsed());
                }
                sleep(self.silence_timeout).await;
            }
        };
        let mut others: FuturesUnordered<_> = (0..self.nodes.len()).filter(|it| *it != except).map(answers).collect();
        match others.next().await {
            Some(other) => other,
            None => pending().await,
        }
    }

    pub(super) fn mark_silent(&self, endpoint: usize, answering: usize) {
        let mut state = self.state();
        let known = &mut state.endpoints[endpoint];
        known.admitted = None;
        // many calls find the same, which counts once
        if known.silent.replace((Instant::now(), answering)).is_none() {
            tracing::debug!(node = self.name(endpoint), "a node is unresponsive while another node responds");
            state.failovers = state.failovers.saturating_add(1);
        }
    }
}

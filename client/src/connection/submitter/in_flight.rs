//! Tracks a pipeline's in-flight submissions, with their deadlines and retry times.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use proto::{Problem, ProblemKind, wire};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;

use crate::transaction::outcome::{Outcome, SignedSubmission};

/// A submission that has been enqueued and has no outcome yet.
#[derive(Debug)]
pub(super) struct InFlightSubmission {
    pub(super) submission: SignedSubmission,
    deadline: Instant,
    reply: oneshot::Sender<Vec<Outcome>>,
    /// The number of times that the submission has been sent.
    pub(super) attempt_count: u32,
    /// Whether the submission was sent on the current stream and is awaiting a response.
    is_sent: bool,
    may_have_executed: bool,
    last_problem: Option<Problem>,
    // A permit that counts this submission towards the submitter's `open_max` limit until it is dropped.
    _permit: OwnedSemaphorePermit,
}

impl InFlightSubmission {
    pub(super) fn new(
        submission: SignedSubmission,
        deadline: Instant,
        reply: oneshot::Sender<Vec<Outcome>>,
        permit: OwnedSemaphorePermit,
    ) -> Self {
        Self {
            submission,
            deadline,
            reply,
            attempt_count: 0,
            is_sent: false,
            may_have_executed: false,
            last_problem: None,
            _permit: permit,
        }
    }
}

/// A pipeline's in-flight submissions, keyed by tag (the id that matches a response to its submission). Each submission
/// is either ready to send, scheduled for a retry, or sent.
#[derive(Debug, Default)]
pub(super) struct InFlightSubmissions {
    next_tag: u64,
    submissions_by_tag: BTreeMap<u64, InFlightSubmission>,
    /// The tags of the submissions that are ready to send, in order.
    send_queue: VecDeque<u64>,
    /// The tags of the submissions to retry later, ordered by retry time.
    scheduled_retries: BTreeSet<(Instant, u64)>,
    deadline_queue: BTreeSet<(Instant, u64)>,
    sent_count: usize,
}

impl InFlightSubmissions {
    pub(super) fn is_empty(&self) -> bool {
        self.submissions_by_tag.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.submissions_by_tag.len()
    }

    pub(super) fn has_submissions_to_send(&self) -> bool {
        !self.send_queue.is_empty()
    }

    /// Returns the number of submissions that were sent on the current stream and are awaiting a response.
    pub(super) fn sent_count(&self) -> usize {
        self.sent_count
    }

    pub(super) fn get(&self, tag: u64) -> Option<&InFlightSubmission> {
        self.submissions_by_tag.get(&tag)
    }

    /// Returns the earliest deadline or retry time of any submission.
    pub(super) fn next_timer_at(&self) -> Option<Instant> {
        let earliest_time = |times: &BTreeSet<(Instant, u64)>| times.first().map(|(time, _)| *time);
        [earliest_time(&self.scheduled_retries), earliest_time(&self.deadline_queue)].into_iter().flatten().min()
    }

    pub(super) fn enqueue(&mut self, in_flight: InFlightSubmission) {
        let tag = self.next_tag;
        self.next_tag += 1;
        self.deadline_queue.insert((in_flight.deadline, tag));
        self.submissions_by_tag.insert(tag, in_flight);
        self.send_queue.push_back(tag);
    }

    /// Takes the submissions for the next message, and marks them as sent.
    pub(super) fn take_submissions_to_send(
        &mut self,
        submissions_max: usize,
        bytes_max: usize,
    ) -> Vec<wire::Submission> {
        let mut message = Vec::new();
        let mut bytes = 0;
        while message.len() < submissions_max && bytes < bytes_max {
            let Some(tag) = self.send_queue.pop_front() else { break };
            let Some(in_flight) = self.submissions_by_tag.get_mut(&tag) else { continue };
            in_flight.is_sent = true;
            in_flight.attempt_count = in_flight.attempt_count.saturating_add(1);
            self.sent_count += 1;
            bytes += in_flight.submission.size_bytes();
            message.push(wire::Submission { tag, transactions: in_flight.submission.encoded_transactions.clone() });
        }
        message
    }

    /// Removes a submission and delivers its outcomes to the caller. Late results and unknown tags are ignored.
    pub(super) fn complete(&mut self, tag: u64, outcomes: impl FnOnce(&SignedSubmission) -> Vec<Outcome>) {
        if let Some(in_flight) = self.remove(tag) {
            let outcomes = outcomes(&in_flight.submission);
            // Ignore a send error, because the caller may have dropped its receiver.
            let _received = in_flight.reply.send(outcomes);
        }
    }

    /// Fails a submission that received no definite response.
    pub(super) fn fail_submission(&mut self, tag: u64, problem: &Problem, may_have_executed: bool) {
        if let Some(in_flight) = self.remove(tag) {
            let outcomes =
                in_flight.submission.outcomes_after_failure(problem, may_have_executed || in_flight.may_have_executed);
            let _received = in_flight.reply.send(outcomes);
        }
    }

    /// Schedules a submission to be resent at the given time.
    pub(super) fn schedule_retry(&mut self, tag: u64, retry_at: Instant, problem: Problem, may_have_executed: bool) {
        if let Some(in_flight) = self.submissions_by_tag.get_mut(&tag).filter(|in_flight| in_flight.is_sent) {
            in_flight.is_sent = false;
            self.sent_count -= 1;
            in_flight.may_have_executed |= may_have_executed;
            in_flight.last_problem = Some(problem);
            self.scheduled_retries.insert((retry_at, tag));
        }
    }

    /// Requeues the submissions sent on a lost stream, in their original order, and marks them as possibly executed.
    pub(super) fn requeue_sent(&mut self, problem: &Problem) {
        let mut tags_to_send: BTreeSet<u64> = self.send_queue.drain(..).collect();
        for (tag, in_flight) in self.submissions_by_tag.iter_mut().filter(|(_, in_flight)| in_flight.is_sent) {
            in_flight.is_sent = false;
            in_flight.may_have_executed = true;
            in_flight.last_problem = Some(problem.clone());
            tags_to_send.insert(*tag);
        }
        self.sent_count = 0;
        self.send_queue = tags_to_send.into_iter().collect();
    }

    /// Records a connection error on every in-flight submission. A submission that reaches its deadline fails with its
    /// last recorded error.
    pub(super) fn set_last_problem(&mut self, problem: &Problem) {
        for in_flight in self.submissions_by_tag.values_mut() {
            in_flight.last_problem = Some(problem.clone());
        }
    }

    /// Fails the submissions whose deadline has passed, and queues the retries that are due.
    pub(super) fn process_timers(&mut self, now: Instant) {
        while let Some((_, tag)) = self.deadline_queue.first().copied().filter(|(deadline, _)| *deadline <= now) {
            let in_flight = self.submissions_by_tag.get(&tag);
            let is_sent = in_flight.is_some_and(|in_flight| in_flight.is_sent);
            let last_problem = in_flight.and_then(|in_flight| in_flight.last_problem.clone());
            let problem =
                last_problem.unwrap_or_else(|| Problem::new(ProblemKind::Timeout, "no outcome before the deadline"));
            self.fail_submission(tag, &problem, is_sent);
        }
        while let Some((due, tag)) = self.scheduled_retries.first().copied().filter(|(due, _)| *due <= now) {
            self.scheduled_retries.remove(&(due, tag));
            if self.submissions_by_tag.contains_key(&tag) {
                self.send_queue.push_back(tag);
            }
        }
    }

    fn remove(&mut self, tag: u64) -> Option<InFlightSubmission> {
        let in_flight = self.submissions_by_tag.remove(&tag)?;
        self.deadline_queue.remove(&(in_flight.deadline, tag));
        self.sent_count -= usize::from(in_flight.is_sent);
        Some(in_flight)
    }
}

//! Runs an account's writes through [`at_most_once`], each in its own task and until its deadline. Invariants:
//! 1. A failure is reported as definite only after a linearizable read has shown that the write is not on the ledger.
//! 2. An account's writes with one reference run one at a time, so none is rejected while an earlier one is in flight.

use std::sync::atomic::Ordering;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::reference_retention::ReferenceStatus;
use ledger::{AssetType, LogTime, Quantity, SettlementReference};
use proto::ProblemKind;
use proto::convert::Consistency;
use seams::compiled_once;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::connection::{RESTORE_CHECK_INTERVAL, TIME_LEFT_FOR_RETRY_MIN, timeout_message};
use super::reference_queue::QueueSlot;
use super::{Account, Amount, Error, ErrorKind, Settlement, State, Transfer};
use crate::funding::strategy::unbatched::redeem;
use crate::funding::strategy::{self, Request, RequestLifetimeGuard, Settled, Unsettled};
use crate::transaction::faults::Shortage;
use crate::transaction::outcome::SignedSubmission;
use crate::write::{self, Content, FirstStep, Write, WriteSteps, at_most_once};
use crate::{Outcome, Prepared, ReferenceForms};

/// The maximum time between a call and its `not_after` deadline: 30 days. This gives an earliest possible commit time,
/// from which the client determines whether the call's reference may have been pruned.
const TIME_TO_NOT_AFTER_MS_MAX: u64 = 30 * 86_400_000;

/// The number of subsequent writes that look up their reference before submitting, after a duplicate write is detected.
/// Duplicate writes tend to arrive in bursts.
const REFERENCE_LOOKUPS_AFTER_DUPLICATE: u32 = 8;

/// An idempotent operation on the ledger, such as a payment or a proposal, which [`at_most_once`] retries.
pub(super) trait WriteOperation: Send + Sync + 'static {
    type Output: Send;

    /// Returns whether to check the ledger for this write before the first attempt, because the attempt alone might not
    /// detect a duplicate. `_is_recent_reference` is true if a recent write of the account used the same reference.
    fn needs_duplicate_check(&self, _call: &WriteCallContext, _is_recent_reference: bool) -> bool {
        false
    }

    fn attempt(&self, call: &WriteCallContext) -> impl Future<Output = Result<Self::Output, Error>> + Send;

    /// Looks up the write on the ledger, and returns its result if it has already been made.
    fn find_existing_result(
        &self,
        call: &WriteCallContext,
    ) -> impl Future<Output = Result<Option<Self::Output>, Error>> + Send;
}

/// The context of one write call: its account, reference and deadline.
pub(super) struct WriteCallContext {
    pub(super) account: Account,
    pub(super) reference_forms: ReferenceForms,
    pub(super) deadline: Instant,
}

impl<W: WriteOperation> WriteSteps for (WriteCallContext, W) {
    type Output = W::Output;
    type Error = Error;

    async fn attempt(&mut self) -> Result<W::Output, Error> {
        self.1.attempt(&self.0).await
    }

    /// Looks up the write with retries. Also fails if the write can never commit.
    async fn find_original(&self, _failure: Option<&Error>) -> Result<Option<W::Output>, Error> {
        let (call @ WriteCallContext { account, deadline, .. }, write) = self;
        let read = || async {
            let elapsed_not_after = account.not_after_if_passed().await?;
            match (write.find_existing_result(call).await?, elapsed_not_after) {
                (None, Some(time)) => Err(account.not_after_passed_error(time).await),
                (found, _) => Ok(found),
            }
        };
        let remaining = deadline.saturating_duration_since(Instant::now());
        Box::pin(account.ledger().retry_read(remaining, read)).await.map_err(Error::map_unavailable_to_outcome_unknown)
    }

    async fn prepare_retry(&mut self, failure: Error, retries: u32) -> Result<(), Error> {
        if !failure.is_transient() {
            return Err(failure);
        }
        sleep(self.0.account.client().jittered_backoff(retries)).await;
        let time_needed =
            if failure.kind() == ErrorKind::Unavailable { TIME_LEFT_FOR_RETRY_MIN } else { Duration::ZERO };
        if Instant::now() + time_needed < self.0.deadline { Ok(()) } else { Err(Error::outcome_unknown(failure)) }
    }
}

pub(super) fn parse_reference(text: &str) -> Result<ReferenceForms, Error> {
    text.parse().map_err(|fault| Error::invalid_argument(format_args!("the reference {fault}")))
}

impl Account {
    /// Runs a write in its own task, and waits for it until the timeout.
    pub(super) async fn write<W: WriteOperation>(&self, reference: &str, write: W) -> Result<W::Output, Error> {
        let call = self.new_write_context(reference)?;
        let slot = call.join_reference_queue();
        call.spawn_and_wait(write, slot, FirstStep::Attempt).await.map_err(|error| error.with_reference(reference))
    }

    pub(super) fn new_write_context(&self, reference: &str) -> Result<WriteCallContext, Error> {
        self.ledger().ensure_open().map_err(|error| error.with_reference(reference))?;
        Ok(WriteCallContext {
            account: self.clone(),
            reference_forms: parse_reference(reference)?,
            deadline: Instant::now() + self.timeout,
        })
    }

    /// Waits for background work. Fails at the deadline, or as soon as a restore of the ledger is detected.
    pub(super) async fn wait_for_background_work<F: Future + Unpin>(
        &self,
        mut work: F,
        deadline: Instant,
    ) -> Result<F::Output, Error> {
        loop {
            match timeout_at(deadline.min(Instant::now() + RESTORE_CHECK_INTERVAL), &mut work).await {
                Ok(result) => break Ok(result),
                Err(_elapsed) => match self.ledger().detect_restore() {
                    Some(restored) => break Err(restored),
                    None if Instant::now() >= deadline => {
                        break Err(Error::outcome_unknown(timeout_message(self.timeout)));
                    }
                    None => {}
                },
            }
        }
    }

    /// Returns the account's `not_after` deadline if the ledger's clock has reached it, and `None` otherwise.
    pub(super) async fn not_after_if_passed(&self) -> Result<Option<LogTime>, Error> {
        let Some(time) = self.not_after else { return Ok(None) };
        Ok(self.ledger().has_log_time_reached(time).await?.then_some(time))
    }

    /// Returns the error for a write that is still not on the ledger after its `not_after` time.
    #[compiled_once]
    pub(super) async fn not_after_passed_error(&self, not_after: LogTime) -> Error {
        match self.client().forgotten_references(Consistency::Linearizable).await.map(|status| status.forgotten) {
            Ok(Some(pruned)) if pruned.until.plus_millis(TIME_TO_NOT_AFTER_MS_MAX) >= not_after => {
                let message = format!(
                    "`not_after` has passed, and the ledger has pruned the references used until {}. An earlier call may \
                     have committed: check your records",
                    pruned.until
                );
                Error::from_problem_kind(ErrorKind::Pruned, ProblemKind::PositionUnavailable, message)
            }
            Ok(_) => {
                let message = "`not_after` has passed, so no call with this limit can commit any more";
                Error::with_code(ErrorKind::Rejected, (200, "Expired"), message)
            }
            Err(problem) => problem.into(),
        }
    }
}

impl WriteCallContext {
    /// Joins the queue of writes with this reference. The returned watch receiver makes [`super::Ledger::close`] wait
    /// for the write.
    pub(super) fn join_reference_queue(&self) -> (QueueSlot, watch::Receiver<()>) {
        (
            self.account.state.reference_queues.join(self.reference_forms.plain()),
            self.account.ledger().0.in_flight_write_tracker.subscribe(),
        )
    }

    /// Returns whether the call must check the ledger for a duplicate before its first attempt.
    pub(super) fn needs_duplicate_check(&self) -> Result<bool, Error> {
        let limit = self.account.not_after.map(|not_after| (not_after, self.account.client().now()));
        if let Some(Err(reason)) = limit.map(|(not_after, now)| check_not_after(not_after, now)) {
            return Err(Error::invalid_argument(format_args!("`not_after` {reason}")));
        }
        let expects_repeat = self.account.state.writes_left_to_check_for_duplicates.load(Ordering::Relaxed) > 0;
        Ok(expects_repeat
            || !self.reference_forms.earlier().is_empty()
            || limit.is_some_and(|(not_after, now)| now >= not_after))
    }

    /// Runs the write's retry loop in a new task, and waits for the result. A lookup precedes the first attempt if
    /// a duplicate is likely.
    pub(super) async fn spawn_and_wait<W: WriteOperation>(
        self,
        write: W,
        (mut slot, in_flight): (QueueSlot, watch::Receiver<()>),
        mut step: FirstStep<Error>,
    ) -> Result<W::Output, Error> {
        let (account, deadline) = (self.account.clone(), self.deadline);
        let task = seams::tasks::spawn(async move {
            let _in_flight = in_flight;
            if timeout_at(deadline, slot.wait()).await.is_err() {
                return Err(Error::outcome_unknown("an earlier call with this reference is still in flight"));
            }
            if matches!(step, FirstStep::Attempt)
                && (self.needs_duplicate_check()?
                    || write.needs_duplicate_check(&self, slot.is_reference_recently_used))
            {
                step = FirstStep::LookUp;
            }
            at_most_once(&mut (self, write), step).await
        });
        account
            .wait_for_background_work(task, deadline)
            .await?
            .unwrap_or_else(|stopped| Err(Error::outcome_unknown(stopped)))
    }

    /// Returns the call's normalised reference, or an error if the reference cannot be used for a new settlement.
    pub(super) fn reference(&self) -> Result<SettlementReference, Error> {
        self.reference_forms
            .for_new()
            .cloned()
            .map_err(|fault| Error::invalid_argument(format_args!("the reference {fault}")))
    }

    pub(super) async fn reference_status(&self) -> Result<ReferenceStatus, Error> {
        let status = self.account.reference_status(self.account.party(), &self.reference_forms).await?;
        let update = |remaining: u32| {
            if status.found.is_some() { Some(REFERENCE_LOOKUPS_AFTER_DUPLICATE) } else { remaining.checked_sub(1) }
        };
        let _unchanged = self.account.state.writes_left_to_check_for_duplicates.try_update(
            Ordering::Relaxed,
            Ordering::Relaxed,
            update,
        );
        Ok(status)
    }

    /// Returns the settlement that already uses the reference, with `is_repeat` set. Fails with a reference conflict
    /// unless `content` repeats that settlement.
    pub(super) async fn find_original_settlement(
        &self,
        status: ReferenceStatus,
        content: &Content,
    ) -> Result<Option<Settlement>, Error> {
        let original = Content::of_original(self.account.client(), &status).await?;
        match self.account.settlement_from_status(status).await?.zip(original) {
            Some((other, original)) if !content.repeats(&original) => Err(Error::reference_conflict(other)),
            found => Ok(found.map(|(original, _)| Settlement { is_repeated_request: true, ..original })),
        }
    }

    /// Builds the [`Settlement`] for a transaction that this call committed.
    pub(super) fn build_settlement(
        &self,
        Settled { transaction, batch, kept, .. }: Settled,
        transfers: Vec<Transfer>,
    ) -> Settlement {
        let references = vec![(self.account.party(), self.reference_forms.plain().clone())];
        Settlement {
            batch: Some(batch),
            time: kept.log_time,
            references,
            ..Settlement::new(State::Settled, transaction, transfers)
        }
    }

    /// Funds, signs and submits a write. `amounts` has the assets in which to report a shortage.
    pub(super) async fn execute(&self, write: &Write, amounts: &[Amount]) -> Result<Settled, Error> {
        let result = if let Write::Request(request) = write {
            self.enqueue_with_funding_strategy(request.clone(), None)?.await
        } else if let Write::Redeem(leg) = write {
            redeem(&*self.account.funding_strategy()?, *leg, &self.reference()?, self.account.not_after).await
        } else {
            return Box::pin(self.execute_unfunded(write)).await;
        };
        result.map_err(|fault| self.funding_error(write, amounts, fault))
    }

    /// Executes a write that needs none of the account's positions.
    async fn execute_unfunded(&self, write: &Write) -> Result<Settled, Error> {
        let reference = write.content().map(|_| self.reference()).transpose()?;
        let mut transaction = self.account.client().begin().await?;
        transaction.renew(transaction.context().with_expiry_limit(self.account.not_after));
        let members = write.build(transaction, self.account.party(), reference.as_ref());
        require_committed(self.submit(members.map_err(Error::from_unsettled)?).await?)
    }

    pub(super) fn funding_error(&self, write: &Write, amounts: &[Amount], fault: Unsettled) -> Error {
        shortage_error(write.required_funds(&self.account.party()).unwrap_or_default(), amounts, fault)
    }

    pub(super) fn enqueue_with_funding_strategy(
        &self,
        request: Request,
        guard: Option<RequestLifetimeGuard>,
    ) -> Result<strategy::Settlement, Error> {
        let is_omitted = is_injected(InjectedBug::PaymentWithoutReference) && request.terms().legs.len() == 1;
        let reference = (!is_omitted).then_some(self.reference()?);
        Ok(self.account.funding_strategy()?.settle_with_deadline(request, reference, self.account.not_after, guard))
    }

    /// Signs and submits a transaction or an atomic group, and tries to resolve an unknown outcome until the deadline.
    /// An error means that nothing was sent.
    #[compiled_once]
    pub(super) async fn submit(&self, members: Vec<Prepared>) -> Result<Outcome, Error> {
        let client = self.account.client();
        let signers = &[self.account.state.signer.as_dyn_signer()];
        let (signed, _) = write::sign(client, &*signers[0], members).await.map_err(Error::from_unsettled)?;
        let mut outcome = Outcome::from_group(self.account.ledger().0.submitter.enqueue(&signed).await.await);
        outcome = client.reauthorize_group(SignedSubmission::from_transactions(&signed), signers, outcome).await;
        let next_pause = || (Instant::now() < self.deadline).then(|| client.jittered_backoff(3));
        outcome = write::resolve_while(client, signers, outcome, next_pause).await;
        client.observe_log_time(&outcome);
        Ok(outcome)
    }
}

/// Converts the failure of a party that had to pay `needs` to an [`Error`]. A `Shortage` does not name its asset, so
/// the asset is inferred from the required amount if that is unambiguous.
pub(super) fn shortage_error(mut needs: Vec<(AssetType, Quantity)>, amounts: &[Amount], fault: Unsettled) -> Error {
    if let Unsettled::Shortage(Shortage::Insufficient { wanted, .. } | Shortage::Locked { wanted, .. }) = fault
        && needs.len() > 1
    {
        needs.retain(|(_, needed)| *needed == wanted);
    }
    match amounts.iter().find(|amount| matches!(needs[..], [(asset, _)] if asset == amount.asset().id())) {
        Some(amount) => amount.asset().payment_error(fault),
        None => Error::from_unsettled(fault),
    }
}

/// Checks that a write's deadline is not too far ahead.
///
/// # Errors
/// Returns the cause and the remedy, as a sentence about the deadline without its subject.
pub fn check_not_after(not_after: LogTime, now: LogTime) -> Result<(), &'static str> {
    match not_after > now.plus_millis(TIME_TO_NOT_AFTER_MS_MAX) {
        true => Err("is more than 30 days ahead: choose an earlier time"),
        false => Ok(()),
    }
}

/// Converts any outcome but a commit to an error. The error is transient if a rebuilt transaction could succeed.
pub(super) fn require_committed(outcome: Outcome) -> Result<Settled, Error> {
    let is_outdated = outcome.is_valid_for_too_long();
    let result = strategy::outcome_to_result(outcome).map_err(Error::from_unsettled);
    result.map_err(|error| if is_outdated { error.with_transient(true) } else { error })
}

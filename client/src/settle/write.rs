//! The retry loop that makes every write idempotent.
//!
//! ```text
//! attempt ── committed ──► result
//!    ▲  └─── failed ──► read the ledger ── already done ──► original result, or a conflict
//!    └─── transient ────────┴── otherwise ──► error
//! ```
//! The ledger rejects a reused reference, so a new write can be submitted without reading the ledger first. Invariants:
//! 1. A failure is reported as definite only after a later linearizable read has shown that the write is not on the ledger.
//! 2. An account's writes with one reference run one at a time, so none is rejected while an earlier one is in flight.

use std::sync::atomic::Ordering;
use std::time::Duration;

use injected_bugs::{InjectedBug, is_injected};
use ledger::reference_retention::ReferenceStatus;
use ledger::{LogTime, SettlementEvent, SettlementReference, TransactionId};
use proto::ProblemKind;
use proto::convert::Consistency;
use seams::compiled_once;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout_at};

use super::connection::{RESTORE_CHECK_INTERVAL, TIME_LEFT_FOR_RETRY_MIN, timeout_message};
use super::reference_queue::QueueSlot;
use super::{Account, Asset, Error, ErrorKind, Settlement, State, Transfer};
use crate::funding::strategy::{self, Request, RequestLifetimeGuard};
use crate::transaction::outcome::SignedSubmission;
use crate::{Outcome, Prepared, RebuildCounter, ReferenceForms, TransactionBuilder};

/// The maximum time between a call and its `not_after` deadline: 30 days. This gives an earliest possible commit time,
/// from which the client determines whether the call's reference may have been pruned.
const TIME_TO_NOT_AFTER_MS_MAX: u64 = 30 * 86_400_000;

/// The number of subsequent writes that look up their reference before submitting, after a duplicate write is detected.
/// Duplicate writes tend to arrive in bursts.
const REFERENCE_LOOKUPS_AFTER_DUPLICATE: u32 = 8;

/// The id, batch number and log time of a committed transaction.
#[derive(Clone, Copy)]
pub(super) struct CommittedTransaction {
    transaction: TransactionId,
    batch: u64,
    time: Option<LogTime>,
}

impl From<strategy::Settled> for CommittedTransaction {
    fn from(settled: strategy::Settled) -> Self {
        Self { transaction: settled.transaction, batch: settled.batch, time: settled.kept.log_time }
    }
}

/// An idempotent operation on the ledger, such as a payment or a proposal, which `WriteCallContext::run` retries.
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

pub(super) fn parse_reference(text: &str) -> Result<ReferenceForms, Error> {
    text.parse().map_err(|fault| Error::invalid_argument(format_args!("the reference {fault}")))
}

impl Account {
    /// Runs a write in its own task, and waits for it until the timeout.
    pub(super) async fn write<W: WriteOperation>(&self, reference: &str, write: W) -> Result<W::Output, Error> {
        let call = self.new_write_context(reference)?;
        let slot = call.join_reference_queue();
        call.spawn_and_wait(write, slot, None).await.map_err(|error| error.with_reference(reference))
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
        if limit.is_some_and(|(not_after, now)| not_after > now.plus_millis(TIME_TO_NOT_AFTER_MS_MAX)) {
            return Err(Error::invalid_argument("`not_after` is more than 30 days ahead: choose an earlier time"));
        }
        let expects_repeat = self.account.state.writes_left_to_check_for_duplicates.load(Ordering::Relaxed) > 0;
        Ok(expects_repeat
            || !self.reference_forms.earlier().is_empty()
            || limit.is_some_and(|(not_after, now)| now >= not_after))
    }

    /// Runs the write's retry loop in a new task, and waits for the result. `failure` is the error of an attempt that
    /// the caller has already made, if any.
    pub(super) async fn spawn_and_wait<W: WriteOperation>(
        self,
        write: W,
        (mut slot, in_flight): (QueueSlot, watch::Receiver<()>),
        failure: Option<Error>,
    ) -> Result<W::Output, Error> {
        let (account, deadline) = (self.account.clone(), self.deadline);
        let task = seams::tasks::spawn(async move {
            let _in_flight = in_flight;
            if timeout_at(deadline, slot.wait()).await.is_err() {
                return Err(Error::outcome_unknown("an earlier call with this reference is still in flight"));
            }
            let needs_duplicate_check = failure.is_none()
                && (self.needs_duplicate_check()?
                    || write.needs_duplicate_check(&self, slot.is_reference_recently_used));
            self.run(&write, needs_duplicate_check, failure).await
        });
        account
            .wait_for_background_work(task, deadline)
            .await?
            .unwrap_or_else(|stopped| Err(Error::outcome_unknown(stopped)))
    }

    async fn run<W: WriteOperation>(
        &self,
        write: &W,
        needs_duplicate_check: bool,
        mut first_failure: Option<Error>,
    ) -> Result<W::Output, Error> {
        if needs_duplicate_check && let Some(output) = Box::pin(self.look_up_existing_result(write)).await? {
            return Ok(output);
        }
        let mut retries = 0;
        loop {
            let failure = match first_failure.take() {
                Some(failure) => failure,
                None => match write.attempt(self).await {
                    Ok(output) => return Ok(output),
                    Err(failure) => failure,
                },
            };
            if !is_injected(InjectedBug::EarlierAttemptNotLookedUp)
                && let Some(output) = Box::pin(self.look_up_existing_result(write)).await?
            {
                return Ok(output);
            }
            if !failure.is_transient() {
                return Err(failure);
            }
            sleep(self.account.client().jittered_backoff(retries)).await;
            retries += 1;
            let time_needed =
                if failure.kind() == ErrorKind::Unavailable { TIME_LEFT_FOR_RETRY_MIN } else { Duration::ZERO };
            if Instant::now() + time_needed >= self.deadline {
                return Err(Error::outcome_unknown(failure));
            }
        }
    }

    /// Looks up whether the write is already on the ledger, with retries. Fails if the write can never commit.
    async fn look_up_existing_result<W: WriteOperation>(&self, write: &W) -> Result<Option<W::Output>, Error> {
        let account = &self.account;
        let read = || async {
            let elapsed_not_after = account.not_after_if_passed().await?;
            match (write.find_existing_result(self).await?, elapsed_not_after) {
                (None, Some(time)) => Err(account.not_after_passed_error(time).await),
                (found, _) => Ok(found),
            }
        };
        let remaining = self.deadline.saturating_duration_since(Instant::now());
        account.ledger().retry_read(remaining, read).await.map_err(Error::map_unavailable_to_outcome_unknown)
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

    /// Returns the settlement that already uses the reference, with `is_repeat` set. Fails with a reference conflict if
    /// `is_same_write` returns false for that settlement's event.
    pub(super) async fn find_original_settlement(
        &self,
        status: ReferenceStatus,
        is_same_write: impl FnOnce(&SettlementEvent) -> bool,
    ) -> Result<Option<Settlement>, Error> {
        let is_same_write = status.found.as_ref().is_some_and(|(event, _)| is_same_write(event));
        match self.account.settlement_from_status(status).await? {
            Some(other) if !is_same_write && !is_injected(InjectedBug::RepeatContentUnchecked) => {
                Err(Error::reference_conflict(other))
            }
            found => Ok(found.map(|original| Settlement { is_repeated_request: true, ..original })),
        }
    }

    /// Builds the [`Settlement`] for a transaction that this call committed.
    pub(super) fn build_settlement(
        &self,
        CommittedTransaction { transaction, batch, time }: CommittedTransaction,
        transfers: Vec<Transfer>,
    ) -> Settlement {
        let references = vec![(self.account.party(), self.reference_forms.plain().clone())];
        Settlement { batch: Some(batch), time, references, ..Settlement::new(State::Settled, transaction, transfers) }
    }

    /// Funds and submits a request that pays `asset`, using the account's contention strategy.
    pub(super) async fn fund_and_submit(&self, request: Request, asset: &Asset) -> Result<CommittedTransaction, Error> {
        self.enqueue_with_funding_strategy(request, None)?
            .await
            .map(CommittedTransaction::from)
            .map_err(|fault| asset.payment_error(fault))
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

    /// Builds and submits a transaction that spends none of the party's positions.
    pub(super) async fn build_and_submit(
        &self,
        build: impl FnOnce(&mut TransactionBuilder),
    ) -> Result<CommittedTransaction, Error> {
        let mut transaction = self.begin_transaction().await?;
        build(&mut transaction);
        self.sign_and_submit(transaction.into_prepared().map_err(Error::from_unsettled)?).await
    }

    pub(super) async fn begin_transaction(&self) -> Result<TransactionBuilder, Error> {
        let mut transaction = self.account.client().begin().await?;
        transaction.renew(transaction.context().with_expiry_limit(self.account.not_after));
        Ok(transaction)
    }

    pub(super) async fn sign_and_submit(&self, prepared: Prepared) -> Result<CommittedTransaction, Error> {
        self.require_committed(self.submit(vec![prepared]).await?)
    }

    /// Signs and submits a transaction or an atomic group, and tries to resolve an unknown outcome until the deadline.
    /// An error means that nothing was sent.
    #[compiled_once]
    pub(super) async fn submit(&self, members: Vec<Prepared>) -> Result<Outcome, Error> {
        let (client, signers, mut signed) =
            (self.account.client(), &[self.account.state.signer.as_dyn_signer()], Vec::new());
        for member in members {
            signed.push(client.sign_with(&*signers[0], member).await?.finish().map_err(Error::from_unsettled)?);
        }
        let mut outcome = Outcome::from_group(self.account.ledger().0.submitter.enqueue(&signed).await.await);
        outcome = client.reauthorize_group(SignedSubmission::from_transactions(&signed), signers, outcome).await;
        while let Outcome::Unknown { token, .. } = &outcome
            && !outcome.is_unauthorised()
            && Instant::now() < self.deadline
        {
            sleep(client.jittered_backoff(3)).await;
            outcome = client.resolve_and_reauthorize(token, signers).await;
        }
        Ok(outcome)
    }

    pub(super) fn require_committed(&self, outcome: Outcome) -> Result<CommittedTransaction, Error> {
        // Check whether a rebuilt transaction could succeed. Rebuilds need not be counted across attempts, because the
        // call's deadline limits them.
        let is_outdated = RebuildCounter::default().should_rebuild(self.account.client(), &outcome);
        match outcome {
            Outcome::Committed { record, batch } => {
                Ok(CommittedTransaction { transaction: record.transaction, batch, time: Some(record.log_time) })
            }
            Outcome::Rejected { rejection, .. } => Err(Error::from_rejection(&rejection)),
            Outcome::Refused { problem } if is_outdated => Err(Error::from(problem).with_transient(true)),
            Outcome::Refused { problem } => Err(problem.into()),
            Outcome::Unknown { problem, .. } => Err(Error::outcome_unknown(problem.message)),
        }
    }
}

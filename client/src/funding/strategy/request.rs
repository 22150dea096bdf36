//! Requests to a strategy, and their results.

use std::fmt::{self, Debug};
use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use ledger::view::LiveOutput;
use ledger::{AssetType, LogTime, Party, Quantity, Rejection, SettlementReference, Terms, TransactionId};
use proto::convert::Proposal;
use proto::problem::Retry;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use super::attempt::TransactionSender;
use super::outbox::PendingResultDelivery;
use super::reservation::{FundsReservation, ReservationRequest};
use crate::connection::client::{Client, IdempotencyKeys};
pub use crate::transaction::faults::Unsettled;
use crate::write::legs::required_funds;
pub use crate::write::request::Request;

/// Two references that a party attaches to one request, such as a trade's reference and the party's own instruction
/// reference. Events list `first` before `second`.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReferencePair {
    /// The first reference.
    pub first: SettlementReference,
    /// The second reference.
    pub second: SettlementReference,
}

impl ReferencePair {
    /// Creates a pair from two references, in the order in which events list them.
    #[must_use]
    pub const fn new(first: SettlementReference, second: SettlementReference) -> Self {
        Self { first, second }
    }
}

/// The result of a request that succeeded.
#[derive(Debug, Clone)]
pub struct Settled {
    /// The transaction that executed the request, possibly together with other requests.
    pub transaction: TransactionId,
    /// The batch that contains the transaction.
    pub batch: u64,
    /// The proposal that a [`Request::Propose`] made, to be passed to the other parties.
    pub proposal: Option<Proposal>,
    /// The number of times that the request was retried in a new transaction, for example because another transaction
    /// spent an input first.
    pub retries: u32,
    /// A guard that retains the transaction in the outbox until it is dropped.
    pub kept: Kept,
}

/// A guard that retains a transaction in the [`Outbox`](super::Outbox), if there is one, until the guard and all its
/// clones are dropped. An application that records each settlement before dropping the guard never misses a settlement,
/// even if it is killed or panics; at worst, it sees a settlement twice. An early return or a cancelled task also drops
/// the guard. Use [`std::mem::forget`] to leave the transaction for the next process.
#[derive(Debug, Clone, Default)]
pub struct Kept {
    _retention_guard: Option<Arc<OutboxRetentionGuard>>,
    /// The log time at which the transaction committed, which [`crate::settle`] reports. It is stored here because
    /// adding a field to [`Settled`] would break the public API.
    pub(crate) log_time: Option<LogTime>,
}

impl Kept {
    pub(super) const fn with_log_time(log_time: Option<LogTime>) -> Self {
        Self { _retention_guard: None, log_time }
    }
}

#[derive(Debug)]
struct OutboxRetentionGuard(Arc<PendingResultDelivery>);

impl Drop for OutboxRetentionGuard {
    fn drop(&mut self) {
        if !std::thread::panicking() {
            self.0.release_waiter();
        }
    }
}

impl Unsettled {
    /// Returns the idempotency keys to look up to determine whether an earlier execution of the same request caused
    /// this failure.
    pub(super) fn idempotency_keys_to_check<'a>(
        &self,
        references: impl IntoIterator<Item = (Party, SettlementReference)>,
        terms: impl IntoIterator<Item = &'a Terms>,
    ) -> IdempotencyKeys {
        if let Self::Rejected(rejection) = self {
            IdempotencyKeys::for_rejection(rejection, references)
        } else if matches!(self, Self::Shortage(_)) {
            IdempotencyKeys::new(references, terms)
        } else {
            IdempotencyKeys::default()
        }
    }

    /// Looks up the idempotency keys. If a key is already used, replaces this failure with the rejection `NoteRepeated`
    /// (214) or `TermsSettled` (213). If the lookup fails, returns the lookup's error.
    pub(super) async fn check_for_duplicate(self, client: &Client, keys: IdempotencyKeys) -> Self {
        client
            .find_duplicate_rejection(&keys)
            .await
            .map_or_else(Self::Refused, |repeat| repeat.map_or(self, Self::Rejected))
    }

    /// Whether the failure was caused by the signer's retired keys rather than by a request in the transaction.
    pub(crate) fn is_caused_by_retired_keys(&self) -> bool {
        matches!(self, Self::Rejected(Rejection::SignatureInvalid { .. }))
            || matches!(self, Self::Refused(problem) if crate::connection::policy::is_retired_keys_error(problem))
    }

    /// Whether no node accepted the transaction, for a reason that does not depend on its content.
    pub(super) fn is_node_failure(&self) -> bool {
        matches!(self, Self::Refused(problem) if problem.retry() != Retry::Never)
    }
}

/// A request's result, with the guard that retains its transaction in the outbox until the caller drops the result.
#[derive(Debug)]
pub(super) struct RequestResult {
    outcome: Result<Settled, Unsettled>,
    pending_result_delivery: Option<Arc<PendingResultDelivery>>,
    /// The party that caused a multi-party swap or netted settlement to fail, if a single party did.
    party_at_fault: Option<Party>,
}

impl RequestResult {
    fn into_result(self) -> Result<Settled, Unsettled> {
        let hold = self.pending_result_delivery.map(|delivery| Arc::new(OutboxRetentionGuard(delivery)));
        self.outcome.map(|settled| Settled { kept: Kept { _retention_guard: hold, ..settled.kept }, ..settled })
    }
}

/// The sending half of the one-shot channel that delivers a request's result.
#[derive(Debug)]
pub(super) struct ResultSender(oneshot::Sender<RequestResult>);

impl ResultSender {
    /// Sends the result. If the receiver has been dropped, deliberately or by cancellation, a committed transaction
    /// stays in the outbox.
    pub(super) fn respond(self, outcome: Result<Settled, Unsettled>, delivery: Option<Arc<PendingResultDelivery>>) {
        drop(self.0.send(RequestResult { outcome, pending_result_delivery: delivery, party_at_fault: None }));
    }

    pub(super) fn fail_with_party_at_fault(self, cause: Option<Party>, fault: Unsettled) {
        drop(self.0.send(RequestResult { outcome: Err(fault), pending_result_delivery: None, party_at_fault: cause }));
    }
}

/// A future that resolves to the result of a request submitted to a strategy.
#[derive(Debug)]
#[must_use = "a request's result arrives here"]
pub struct Settlement(oneshot::Receiver<RequestResult>);

impl Settlement {
    pub(super) fn channel() -> (ResultSender, Self) {
        let (reply, outcome) = oneshot::channel();
        (ResultSender(reply), Self(outcome))
    }

    /// Polls for the result and for the party that caused a failure, as given to
    /// [`ResultSender::fail_with_party_at_fault`].
    pub(super) fn poll_result_and_party_at_fault(
        &mut self,
        context: &mut Context<'_>,
    ) -> Poll<(Result<Settled, Unsettled>, Option<Party>)> {
        Pin::new(&mut self.0).poll(context).map(|reported| match reported {
            Ok(reported) => {
                let cause = reported.party_at_fault;
                (reported.into_result(), cause)
            }
            Err(_dropped) => (Err(Unsettled::Stopped), None),
        })
    }
}

impl Future for Settlement {
    type Output = Result<Settled, Unsettled>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.poll_result_and_party_at_fault(context).map(|(result, _)| result)
    }
}

/// The kind of a request queue. A strategy can have one queue of each kind per asset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum QueueKind {
    /// The default queue for payments, proposals and settlements.
    Main,
    /// The queue for requests that the `p99` strategy pays from its one large position instead of from its pool of
    /// smaller positions.
    PaidFromRemainderPosition,
    /// The queue for requests to reserve funds for swaps.
    Reservations,
}

/// The caller that is waiting for a [`PendingRequest`].
enum Requester {
    /// A request from the application. `permit` counts towards the limit on pending requests, and `client` is used to
    /// look up the party's references after a failure.
    Application { reply: ResultSender, permit: OwnedSemaphorePermit, client: Client, party: Party },
    /// A task that reserves funds for its own transaction, with the number of parties in that transaction.
    Reservation(ReservationRequest, usize),
}

/// A caller-supplied guard that is dropped when its request finishes, even if the caller no longer waits for the
/// result.
pub(crate) type RequestLifetimeGuard = Box<dyn Send + Sync>;

/// An accepted request that has no result yet, with its funding needs and retry state.
pub(super) struct PendingRequest {
    pub(super) request: Request,
    pub(super) reference: Option<SettlementReference>,
    pub(super) second_reference: Option<SettlementReference>,
    /// The latest expiry time that any transaction containing this request may have.
    pub(super) not_after: Option<LogTime>,
    pub(super) lifetime_guard: Option<RequestLifetimeGuard>,
    /// Whether this request's references have been looked up on the ledger to check that it is not a duplicate. The
    /// lookup runs after another request turns out to be a duplicate.
    pub(super) is_checked_for_duplicate: bool,
    /// Whether the caller checks for a duplicate request after a failure, so that the strategy need not look up the
    /// reference.
    pub(super) caller_checks_duplicates: bool,
    pub(super) legs_to_fund: Vec<u16>,
    pub(super) required_funds: Vec<(AssetType, Quantity)>,
    pub(super) arrived_at: tokio::time::Instant,
    pub(super) retry_count: u32,
    /// The queue in which the request waits.
    pub(super) queue_kind: QueueKind,
    /// The maximum number of requests in this request's next transaction. Lowered when this request may have caused a
    /// transaction to fail.
    pub(super) batch_size_max: usize,
    /// How many more times the request may replace a spent allocation with another allocation for the same leg. Zero
    /// unless the proposal had more allocations than the request uses.
    allocation_replacements_left: u32,
    requester: Requester,
}

impl Debug for PendingRequest {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter
            .debug_struct("Item")
            .field("needs", &self.required_funds)
            .field("retries", &self.retry_count)
            .finish_non_exhaustive()
    }
}

impl PendingRequest {
    /// Validates and accepts a request. If it is refused, returns `None` and a future that is ready with the error.
    pub(super) fn new(
        mut request: Request,
        reference: Option<SettlementReference>,
        sender: &TransactionSender,
        permits: &Arc<Semaphore>,
    ) -> (Option<Self>, Settlement) {
        let (reply, settlement) = Settlement::channel();
        let (client, party) = (sender.client.clone(), sender.party());
        let replacements_left = request.select_allocations(&party, &client);
        let admit = || -> Result<_, Unsettled> {
            let permit = Arc::clone(permits).try_acquire_owned().map_err(|_full| Unsettled::TooManyOpen)?;
            let legs = request.legs_to_fund(&party)?;
            let needs = required_funds(request.terms(), &legs)?;
            if needs.iter().any(|(_, quantity)| !quantity.is_positive()) {
                return Err(Unsettled::Unsupported("fund a leg with a zero or negative quantity"));
            }
            Ok((permit, legs, needs))
        };
        match admit() {
            Ok((permit, legs, needs)) => {
                let arrived_at = tokio::time::Instant::now();
                (
                    Some(Self {
                        request,
                        reference,
                        second_reference: None,
                        not_after: None,
                        lifetime_guard: None,
                        is_checked_for_duplicate: false,
                        caller_checks_duplicates: false,
                        legs_to_fund: legs,
                        required_funds: needs,
                        arrived_at,
                        retry_count: 0,
                        queue_kind: QueueKind::Main,
                        batch_size_max: usize::MAX,
                        allocation_replacements_left: replacements_left,
                        requester: Requester::Application { reply, permit, client, party },
                    }),
                    settlement,
                )
            }
            Err(fault) => {
                reply.respond(Err(fault), None);
                (None, settlement)
            }
        }
    }

    /// Creates the queue entry that reserves funds for a batch of swaps. `terms` and `arrived_at` come from the batch's
    /// first swap, and the entry waits only for that swap's funds.
    pub(super) fn for_reservation(
        terms: Terms,
        reservation: ReservationRequest,
        parties: usize,
        arrived_at: tokio::time::Instant,
    ) -> Self {
        Self {
            request: Request::Settle(Proposal { terms, allocations: Vec::new() }),
            reference: None,
            second_reference: None,
            not_after: None,
            lifetime_guard: None,
            is_checked_for_duplicate: false,
            caller_checks_duplicates: false,
            legs_to_fund: Vec::new(),
            required_funds: reservation.funds_per_swap.first().cloned().unwrap_or_default(),
            arrived_at,
            retry_count: 0,
            queue_kind: QueueKind::Reservations,
            batch_size_max: 1,
            allocation_replacements_left: 0,
            requester: Requester::Reservation(reservation, parties),
        }
    }

    /// Returns the requested reservation, if any, and the number of parties in its transaction.
    pub(super) const fn reservation_request(&self) -> Option<(&ReservationRequest, usize)> {
        match &self.requester {
            Requester::Application { .. } => None,
            Requester::Reservation(reservation, parties) => Some((reservation, *parties)),
        }
    }

    /// Delivers reserved funds to the requester. If the requester has stopped waiting, the reservation is dropped,
    /// which releases the funds.
    pub(super) fn grant_reservation(self, reservation: FundsReservation) {
        if let Requester::Reservation(request, _) = self.requester {
            drop(request.reply.send(Ok(reservation)));
        }
    }

    /// Returns whether the failure is an expiry rejection that occurred at or after the request's `not_after` deadline.
    pub(super) fn is_past_deadline(&self, fault: &Unsettled) -> bool {
        let Unsettled::Rejected(Rejection::Expired { log_time }) = fault else { return false };
        self.not_after.is_some_and(|not_after| not_after <= *log_time)
    }

    pub(super) fn references(&self) -> impl Iterator<Item = &SettlementReference> {
        self.reference.iter().chain(&self.second_reference)
    }

    /// Returns the quantity that the request needs of its first asset, or zero if it needs no funds.
    pub(super) fn first_required_quantity(&self) -> Quantity {
        self.required_funds.first().map(|(_, quantity)| *quantity).unwrap_or_default()
    }

    pub(super) fn first_required_asset(&self) -> Option<AssetType> {
        self.required_funds.first().map(|(asset, _)| *asset)
    }

    /// Switches to spare allocations if the rejection shows that a selected allocation is spent or unknown. Returns
    /// whether it switched.
    pub(super) async fn replace_spent_allocations(&mut self, client: &Client, rejection: &Rejection) -> bool {
        self.request.replace_spent_allocations(client, rejection, &mut self.allocation_replacements_left).await
    }

    /// Completes the request with a failure or an unknown outcome. If an earlier execution of the same request caused
    /// the failure, reports the request as a duplicate instead.
    pub(super) fn respond_with_failure(self, fault: Unsettled) {
        let (reply, permit, client, party) = match self.requester {
            Requester::Application { reply, permit, client, party } => (reply, permit, client, party),
            Requester::Reservation(reservation, _) => return drop(reservation.reply.send(Err(fault))),
        };
        let references = self.reference.into_iter().chain(self.second_reference).map(|reference| (party, reference));
        let keys = if self.caller_checks_duplicates {
            IdempotencyKeys::default()
        } else {
            fault.idempotency_keys_to_check(references, [self.request.terms()])
        };
        report_failure(&client, fault, keys, move |fault| {
            // Release the semaphore permit before replying, because the application may send its next request as soon
            // as it has the result.
            drop(permit);
            reply.respond(Err(fault), None);
        });
    }

    /// Completes the request successfully. A proposal takes its allocations from the front of `locked`, one for each
    /// leg.
    pub(super) fn respond_settled(
        self,
        transaction: TransactionId,
        batch: u64,
        log_time: Option<LogTime>,
        locked: &mut impl Iterator<Item = LiveOutput>,
        delivery: Option<Arc<PendingResultDelivery>>,
    ) {
        let proposal = match self.request {
            Request::Propose { terms, .. } => {
                Some(Proposal { terms, allocations: locked.take(self.legs_to_fund.len()).collect() })
            }
            Request::Settle(_) => None,
        };
        let Requester::Application { reply, permit, .. } = self.requester else { return };
        drop(permit);
        let settled =
            Settled { transaction, batch, proposal, retries: self.retry_count, kept: Kept::with_log_time(log_time) };
        reply.respond(Ok(settled), delivery);
    }
}

/// Checks whether a failed request was a duplicate, using [`Unsettled::check_for_duplicate`], and passes the resulting
/// error to `report`. Any lookup runs in a separate task, so that other requests do not wait.
pub(super) fn report_failure(
    client: &Client,
    fault: Unsettled,
    keys: IdempotencyKeys,
    report: impl FnOnce(Unsettled) + Send + 'static,
) {
    if keys.is_empty() {
        return report(fault);
    }
    let client = client.clone();
    drop(seams::tasks::spawn(async move { report(fault.check_for_duplicate(&client, keys).await) }));
}

//! Funds a party's side of single-transaction swaps, and implements the offer and acceptance steps between two
//! processes.
//!
//! ```text
//! A: offer ─► claims ─► OpenOffer ───────────────── SwapOffer ─► B: accept ─► claims, checks, signs ─► outbox
//! A: outbox ◄─ signs ◄─ checks ◄─ OpenOffer::settle ◄─ SwapAcceptance ─┘            └─► looks the outcome up
//! ```
//! Invariant: reserved funds can be released early only before the party signs. After signing, they stay reserved until
//! the outcome is known.

use std::sync::Arc;
use std::time::Duration;

use ledger::{Leg, Limits, LogTime, Party, SettlementReference, Terms};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::saturating;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::attempt::TransactionSender;
use super::outbox::PendingResultDelivery;
use super::request::{Kept, PendingRequest, ResultSender, Settled, Settlement, Unsettled};
use super::reservation::{FundsReservation, RequiredFunds, ReservationRequest, ReservationSizing};
use crate::transaction::build_fault::BuildFault;
use crate::transaction::context::Context;
use crate::transaction::outcome::Outcome;
use crate::transaction::prepared::{Prepared, SignedTransaction};
use crate::transaction::swap::{SwapAcceptance, SwapFault, SwapOffer, SwapShare, check_terms, sole_counterparty};
use crate::write::legs::required_funds;

/// The default validity period of an offer. It is shorter than the default time that other requests wait for funds, so
/// an unresponsive counterparty does not make those requests time out.
const DEFAULT_OFFER_VALIDITY: Duration = Duration::from_secs(20);
/// The maximum time by which the offering party's clock may be ahead of the local clock, in milliseconds.
const CLOCK_SKEW_MS_MAX: u64 = 5_000;

/// One party's options for a swap between two processes.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct SwapOptions {
    /// The party's references (idempotency keys) for the swap. Reusing a reference causes the rejection
    /// [`ledger::Rejection::NoteRepeated`].
    pub references: Vec<SettlementReference>,
    /// How long the swap may reserve the party's funds. The party's own offers are valid for this period, and it
    /// refuses offers that exceed the period by more than five seconds. Default: 20 s.
    pub validity: Duration,
    /// An optional upper bound on the swap's expiry time.
    pub(crate) not_after: Option<LogTime>,
    /// Whether the caller that makes the offer handles key rotation by the counterparty. If true, the caller checks
    /// acceptances against the counterparty's signing policy, and is notified immediately if the ledger refuses the
    /// signatures.
    pub(crate) caller_handles_key_rotation: bool,
}

impl Default for SwapOptions {
    fn default() -> Self {
        Self {
            references: Vec::new(),
            validity: DEFAULT_OFFER_VALIDITY,
            not_after: None,
            caller_handles_key_rotation: false,
        }
    }
}

impl SwapOptions {
    /// Adds a reference with which this party identifies the swap.
    #[must_use]
    pub fn with_reference(mut self, reference: SettlementReference) -> Self {
        self.references.push(reference);
        self
    }

    /// Sets how long the swap may reserve the party's funds.
    #[must_use]
    pub fn valid_for(self, validity: Duration) -> Self {
        Self { validity, ..self }
    }

    /// The latest expiry that the party accepts from a counterparty.
    pub(crate) fn latest_expiry(&self, now: LogTime) -> LogTime {
        let latest = now.plus_millis(saturating::millis(self.validity).saturating_add(CLOCK_SKEW_MS_MAX));
        self.not_after.map_or(latest, |not_after| not_after.min(latest))
    }
}

/// A strategy's limits on batching, concurrency and retries.
#[derive(Debug, Clone, Copy)]
pub(super) struct StrategyLimits {
    pub(super) ledger_limits: Limits,
    pub(super) batch_size_max: usize,
    pub(super) batch_linger: Duration,
    /// The maximum number of concurrently funded transactions per asset.
    pub(super) in_flight_max: usize,
    pub(super) retries_max: u32,
}

/// A handle that funds one party's side of swaps, created by [`super::Strategy::swapper`]. Use [`Self::offer`] and
/// [`Self::accept`] for a counterparty in another process, or [`super::JointSwaps`] for a counterparty in the same
/// process.
#[derive(Debug, Clone)]
pub struct Swapper {
    pub(super) sender: Arc<TransactionSender>,
    pub(super) request_sender: mpsc::UnboundedSender<PendingRequest>,
    pub(super) request_permits: Arc<Semaphore>,
    pub(super) limits: StrategyLimits,
    pub(super) should_limit_reserved_funds: bool,
}

/// A swap offer whose funds are reserved. The funds become free when the offer is released, is dropped or expires.
#[derive(Debug)]
#[must_use = "dropping an offer releases it"]
pub struct OpenOffer {
    offer: SwapOffer,
    context: Context,
    acceptance_sender: oneshot::Sender<(Prepared, ResultSender)>,
    /// A channel that closes when the offer's funds are no longer reserved.
    funds_released: oneshot::Receiver<()>,
}

impl Swapper {
    /// Limits the funds that each swap reserves, so that a slow counterparty cannot block the party's other requests.
    /// See [`ReservationSizing`].
    pub(crate) fn with_limited_reserved_funds(self) -> Self {
        Self { should_limit_reserved_funds: true, ..self }
    }

    /// Returns the party whose funds this swapper spends.
    #[must_use]
    pub fn party(&self) -> Party {
        self.sender.party()
    }

    /// Reserves the funds for this party's legs, and creates the offer for the other party. Nothing is signed or sent.
    ///
    /// # Errors
    /// If the terms are not between this party and exactly one other, or this party cannot pay.
    pub async fn offer(&self, terms: Terms, options: &SwapOptions) -> Result<OpenOffer, SwapFault> {
        let request = self.admit_swap()?;
        check_terms(&terms, &self.limits.ledger_limits).map_err(BuildFault::from)?;
        sole_counterparty(&terms, &self.party())?;
        let reservation = self.reserve_for_swap(&terms, options, options.validity).await?;
        let context = self.sender.client.context().await?;
        // Cap the validity period at half of the ledger's maximum, as for any other transaction.
        let validity = saturating::millis(options.validity).min(context.limits.validity_ms_max / 2);
        let now = self.sender.client.now();
        let context =
            Context { valid_until: now.plus_millis(validity), ..context }.with_expiry_limit(options.not_after);
        let validity = context.valid_until.unix_millis().saturating_sub(now.unix_millis());
        let offer = SwapOffer::new(&context, terms, self.build_swap_share(&reservation, options))?;
        let ((accepted, acceptance), (end, funds_released)) = (oneshot::channel(), oneshot::channel());
        let expires_at = Instant::now() + Duration::from_millis(validity);
        let handles_rotation = options.caller_handles_key_rotation;
        drop(seams::tasks::spawn(async move {
            request.await_acceptance_and_submit(reservation, acceptance, expires_at, handles_rotation).await;
            drop(end);
        }));
        Ok(OpenOffer { offer, context, acceptance_sender: accepted, funds_released })
    }

    /// Reserves the funds for this party's legs, checks the transaction against the `agreed` terms, signs it and stores
    /// it in the outbox. Returns the acceptance to send to the other party, and a future for the result. If that party
    /// never submits, the future resolves with [`ledger::Rejection::Expired`]. The funds stay reserved until the future
    /// resolves.
    ///
    /// # Errors
    /// If the offer is not as agreed, has expired or is valid for too long, or this party cannot pay.
    pub async fn accept(
        &self,
        offer: &SwapOffer,
        agreed: &Terms,
        options: &SwapOptions,
    ) -> Result<(SwapAcceptance, Settlement), SwapFault> {
        let request = self.admit_swap()?;
        let (client, party, valid_until) = (&self.sender.client, self.party(), offer.valid_until());
        let context = client.context().await?;
        offer.check_acceptable(&context, agreed, &party)?;
        let latest = options.latest_expiry(client.now());
        if valid_until > latest {
            return Err(SwapFault::ValidTooLong { valid_until, latest });
        }
        let reservation_future = self.reserve_for_swap(agreed, options, self.time_until(valid_until)?);
        let reservation = timeout(self.time_until(valid_until)?, reservation_future).await;
        let reservation = reservation.map_err(|_elapsed| SwapFault::Expired { valid_until })??;
        // Refresh the signing policy first. The accepting party does not submit the transaction, so it would not
        // otherwise learn that its keys are retired.
        client.refresh_policy(&party).await?;
        let signed =
            self.sender.sign(offer.complete(&context, agreed, &self.build_swap_share(&reservation, options))?).await?;
        let acceptance = SwapAcceptance::new(&signed, &party)?;
        let (transaction, body) = signed.into_partly_signed();
        if let Some(outbox) = &self.sender.outbox {
            // Store the transaction in the outbox. If a failed write leaves a copy there, the copy is harmless, because
            // the signature has not been shared.
            let store_result = outbox.keep(&transaction).await;
            store_result.map_err(|fault| Problem::new(ProblemKind::Cancelled, fault.to_string()))?;
        }
        let (reply, settlement) = Settlement::channel();
        drop(seams::tasks::spawn(async move {
            let (outcome, delivery) = request.sender.await_counterparty_submission(&transaction.unresolved(), 1).await;
            reservation.finish_with_outcome(&request.sender, &body, outcome.clone()).await;
            request.report_outcome(reply, &transaction, outcome, delivery).await;
        }));
        Ok((acceptance, settlement))
    }

    /// Releases reserved funds early when their transaction is blocked by the counterparty's key rotation, so that this
    /// party's other requests can proceed. If the blocked transaction commits later, those requests find their inputs
    /// spent and are retried.
    pub(super) async fn abandon_reservation(&self, reservation: FundsReservation) {
        reservation.release().await;
        // refresh the policy, so that if this party's keys are retired, its next attempt fails before anything is sent
        let _read = self.sender.client.policy(&self.party(), Consistency::Linearizable).await;
    }

    fn admit_swap(&self) -> Result<OpenSwapGuard, Unsettled> {
        let permit = Arc::clone(&self.request_permits).try_acquire_owned();
        self.sender.metrics.count_request(permit.is_ok());
        let permit = permit.map_err(|_full| Unsettled::TooManyOpen)?;
        Ok(OpenSwapGuard { sender: Arc::clone(&self.sender), is_settled: false, _permit: permit })
    }

    fn time_until(&self, valid_until: LogTime) -> Result<Duration, SwapFault> {
        match valid_until.unix_millis().saturating_sub(self.sender.client.now().unix_millis()) {
            0 => Err(SwapFault::Expired { valid_until }),
            left => Ok(Duration::from_millis(left)),
        }
    }

    fn build_swap_share(&self, reservation: &FundsReservation, options: &SwapOptions) -> SwapShare {
        let funds = reservation.funding_draft.claimed_positions.iter().chain(&reservation.funding_draft.grants);
        SwapShare::new(self.party(), funds, options.references.clone())
            .with_change_positions(reservation.funding_draft.split_outputs.clone())
    }

    /// Returns the total amount of each asset that this party pays under `terms`.
    pub(super) fn required_funds(&self, terms: &Terms) -> Result<RequiredFunds, BuildFault> {
        let party = self.party();
        let own_legs = (0..).zip(&terms.legs).filter(|(_, leg)| leg.payer == party).map(|(number, _)| number);
        required_funds(terms, &own_legs.collect::<Vec<u16>>())
    }

    /// Reserves the funds for one swap between two processes.
    async fn reserve_for_swap(
        &self,
        terms: &Terms,
        options: &SwapOptions,
        validity: Duration,
    ) -> Result<FundsReservation, Unsettled> {
        // Reserve a whole position only for a short-lived swap. Other payments may have to wait for that position, and
        // would time out behind a long-lived swap.
        let claim_mode = match (
            self.should_limit_reserved_funds,
            saturating::millis(validity) <= saturating::millis(DEFAULT_OFFER_VALIDITY) + CLOCK_SKEW_MS_MAX,
        ) {
            (false, _) => ReservationSizing::Unrestricted,
            (true, true) => ReservationSizing::WholePosition,
            (true, false) => ReservationSizing::ExactAmount,
        };
        let fault = match self
            .request_reservation(terms, vec![self.required_funds(terms)?], 2, Instant::now(), claim_mode)
            .await
        {
            Ok(reservation) => return Ok(reservation),
            Err(fault) => fault,
        };
        let keys =
            fault.idempotency_keys_to_check(options.references.iter().map(|it| (self.party(), it.clone())), [terms]);
        Err(fault.check_for_duplicate(&self.sender.client, keys).await)
    }

    /// Reserves funds for swaps in a transaction that has `parties` parties. `first` and `arrived_at` are the terms and
    /// arrival time of the first swap.
    pub(super) async fn reserve_funds(
        &self,
        first: &Terms,
        swaps: Vec<RequiredFunds>,
        parties: usize,
        arrived_at: Instant,
    ) -> Result<FundsReservation, Unsettled> {
        self.request_reservation(first, swaps, parties, arrived_at, ReservationSizing::Unrestricted).await
    }

    /// Reserves the funds for a payment that the caller submits itself.
    pub(super) async fn reserve_for_payment(&self, payment: Leg) -> Result<FundsReservation, Unsettled> {
        let terms = Terms { legs: vec![payment], nonce: 0 };
        self.reserve_funds(&terms, vec![self.required_funds(&terms)?], 1, Instant::now()).await
    }

    async fn request_reservation(
        &self,
        first: &Terms,
        swaps: Vec<RequiredFunds>,
        parties: usize,
        arrived_at: Instant,
        claim: ReservationSizing,
    ) -> Result<FundsReservation, Unsettled> {
        let (reply, reservation) = oneshot::channel();
        // Ignore a send error. If the strategy's task has exited, the reply channel closes and the call returns
        // `Stopped`.
        let _sent = self.request_sender.send(PendingRequest::for_reservation(
            first.clone(),
            ReservationRequest { funds_per_swap: swaps, sizing: claim, reply },
            parties,
            arrived_at,
        ));
        reservation.await.unwrap_or(Err(Unsettled::Stopped))
    }
}

impl OpenOffer {
    /// Returns the offer message to send to the other party.
    #[must_use]
    pub const fn offer(&self) -> &SwapOffer {
        &self.offer
    }

    /// Checks that the other party's acceptance matches the offer, then signs and submits the swap, as
    /// [`super::Strategy::settle`] does. The swap is not retried if another transaction spends one of its inputs first:
    /// offer the same terms again.
    ///
    /// # Errors
    /// If the acceptance does not match the offer or arrives too late. Nothing was signed, and the offer is released.
    pub fn settle(self, acceptance: &SwapAcceptance) -> Result<Settlement, SwapFault> {
        let prepared_transaction = self.offer.verify(&self.context, acceptance)?;
        let (reply, settlement) = Settlement::channel();
        let expired_error = |_closed| SwapFault::Expired { valid_until: self.offer.valid_until() };
        self.acceptance_sender.send((prepared_transaction, reply)).map_err(expired_error)?;
        Ok(settlement)
    }

    /// Cancels the offer, and waits until its funds are free.
    pub async fn release(self) {
        drop(self.acceptance_sender);
        let _dropped = self.funds_released.await;
    }
}

/// A guard that counts a swap against the limit on open requests. Dropping the guard records the swap as settled or
/// failed in the metrics.
struct OpenSwapGuard {
    sender: Arc<TransactionSender>,
    is_settled: bool,
    _permit: OwnedSemaphorePermit,
}

impl Drop for OpenSwapGuard {
    fn drop(&mut self) {
        let mut metrics = self.sender.metrics.lock();
        metrics.settled += u64::from(self.is_settled);
        metrics.failed += u64::from(!self.is_settled);
    }
}

impl OpenSwapGuard {
    /// Holds an offer's reserved funds until the offer is cancelled or expires. If an acceptance arrives first, signs
    /// and submits the swap, and holds the funds until its outcome.
    async fn await_acceptance_and_submit(
        self,
        reservation: FundsReservation,
        mut acceptance: oneshot::Receiver<(Prepared, ResultSender)>,
        expires_at: Instant,
        handles_rotation: bool,
    ) {
        let received_acceptance = match timeout_at(expires_at, &mut acceptance).await {
            Ok(received_acceptance) => received_acceptance.ok(),
            Err(_elapsed) => {
                // still process an acceptance that arrived just as the offer expired
                acceptance.close();
                acceptance.try_recv().ok()
            }
        };
        let Some((prepared, mut reply)) = received_acceptance else { return reservation.release().await };
        let signing_future = async {
            if !handles_rotation {
                self.check_counterparty(&prepared).await?;
            }
            Ok::<_, Unsettled>(self.sender.sign(prepared).await?.into_signed()?)
        };
        let signed = signing_future.await;
        match signed {
            Ok((transaction, body)) => {
                let signers = std::slice::from_ref(&self.sender.owner.signer);
                let (mut outcome, mut delivery) = self.sender.send_with_signers(signers, transaction.clone(), 1).await;
                if let Some(token) = outcome.resolution_token_if_unauthorised().cloned() {
                    if handles_rotation {
                        std::mem::replace(&mut reply, Settlement::channel().0)
                            .respond(outcome_to_result(outcome), None);
                    }
                    (outcome, delivery) = self.sender.await_counterparty_submission(&token, 1).await;
                }
                self.sender.metrics.lock().committed += u64::from(outcome.is_committed());
                reservation.finish_with_outcome(&self.sender, &body, outcome.clone()).await;
                self.report_outcome(reply, &transaction, outcome, delivery).await;
            }
            Err(fault) => {
                reservation.release().await;
                self.respond(reply, Err(fault), None);
            }
        }
    }

    /// Checks an acceptance's keys against the counterparty's policy, because anyone can sign an acceptance with their
    /// own keys.
    async fn check_counterparty(&self, accepted: &Prepared) -> Result<(), Unsettled> {
        for party in accepted.required_signers() {
            if let Some(signed) = accepted.authorization_of(party)
                && let Err(fault) =
                    self.sender.client.check_against_current_policy(party, signed).await.map_err(Unsettled::Refused)?
            {
                let message = SwapFault::unauthorised(&fault).to_string();
                return Err(Unsettled::Refused(Problem::new(ProblemKind::Forbidden, message)));
            }
        }
        Ok(())
    }

    async fn report_outcome(
        self,
        reply: ResultSender,
        transaction: &SignedTransaction,
        outcome: Outcome,
        delivery: Option<PendingResultDelivery>,
    ) {
        let result = match outcome_to_result(outcome) {
            Ok(settled) => Ok(settled),
            Err(fault) => {
                let keys = fault.idempotency_keys_to_check(transaction.references(), []);
                Err(fault.check_for_duplicate(&self.sender.client, keys).await)
            }
        };
        self.respond(reply, result, delivery);
    }

    fn respond(
        mut self,
        reply: ResultSender,
        result: Result<Settled, Unsettled>,
        delivery: Option<PendingResultDelivery>,
    ) {
        self.is_settled = result.is_ok();
        // free the permit first: the application may send its next request as soon as it has the result
        drop(self);
        reply.respond(result, delivery.map(Arc::new));
    }
}

/// Converts the outcome of a swap's transaction to the result for the caller.
pub(crate) fn outcome_to_result(outcome: Outcome) -> Result<Settled, Unsettled> {
    match outcome {
        Outcome::Committed { record, batch } => Ok(Settled {
            transaction: record.transaction,
            batch,
            proposal: None,
            retries: 0,
            kept: Kept::with_log_time(Some(record.log_time)),
        }),
        Outcome::Rejected { rejection, .. } => Err(Unsettled::Rejected(rejection)),
        Outcome::Refused { problem } => Err(Unsettled::Refused(problem)),
        Outcome::Unknown { token, problem } => Err(Unsettled::Unknown { token: Box::new(token), problem }),
    }
}

//! Settles swaps among parties whose strategies all run in this process. Many swaps are batched into one transaction,
//! which every party signs.
//!
//! ```text
//! swaps ─► queue ─► batch ─► funds reserved from each party, in the order of the parties ─► transaction ─► results
//!            ▲                       │                                                │
//!            └── not covered ◄───────┘◄─────── after a lost race, or another's failure ┘
//! ```
//! Every batch reserves funds in ascending order of party, regardless of the direction of its swaps. This fixed lock
//! order prevents deadlocks between batches.

mod batch;

use std::collections::{BTreeSet, VecDeque};
use std::future::{Future, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::StreamExt;
use futures::future::{BoxFuture, Shared};
use futures::stream::FuturesUnordered;
use ledger::{Party, Rejection, SettlementReference, Terms};
use seams::compiled_once;
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep_until};

use super::request::{ResultSender, Settled, Settlement, Unsettled, report_failure};
use super::reservation::RequiredFunds;
use super::swapper::{StrategyLimits, Swapper};
use super::window::CongestionWindow;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::prepared::SignatureFault;
use crate::transaction::swap::check_terms;

use batch::{BatchResult, SwapBatch};

/// Settles swaps among parties whose strategies run in this process. Use one instance for each set of strategies,
/// because only swaps of the same instance share transactions. Transactions go through one strategy's outbox and
/// pipeline, so configure all the strategies with the same outbox and pipeline. Accepted swaps still finish after the
/// last clone is dropped.
#[derive(Debug, Clone)]
pub struct JointSwaps {
    parties: Arc<JointSwapParties>,
    // The channel to the batching task. It is bounded in practice, because every swap holds a semaphore permit until it
    // has a result.
    swap_sender: mpsc::UnboundedSender<JointSwap>,
}

/// The reason why a swap that was submitted to [`JointSwaps`] did not settle.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{reason}")]
#[non_exhaustive]
pub struct JointFault {
    /// The party whose funds, grant, key or reference caused the failure, if a single party did.
    pub party: Option<Party>,
    /// The reason why the swap failed.
    pub reason: Unsettled,
}

/// A future that resolves to the result of a swap submitted to [`JointSwaps`].
#[derive(Debug)]
#[must_use = "a swap's result arrives here"]
pub struct JointSettlement(Settlement);

impl Future for JointSettlement {
    type Output = Result<Settled, JointFault>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        self.0
            .poll_result_and_party_at_fault(context)
            .map(|(result, party)| result.map_err(|reason| JointFault { party, reason }))
    }
}

#[derive(Debug)]
struct JointSwapParties {
    /// Each party's [`Swapper`] handle, sorted by party id.
    swappers: Vec<Swapper>,
    /// The handle of the strategy that stores and submits the transactions. That strategy's limit on open requests
    /// applies to all swaps.
    submitting_swapper: Swapper,
    /// The strictest batching and concurrency limits of all the parties' strategies.
    batching_limits: StrategyLimits,
}

/// A swap that has no result yet.
#[derive(Debug)]
struct JointSwap {
    terms: Terms,
    references: Vec<(Party, SettlementReference)>,
    /// The funds that the swap needs from each party, in ascending order of party.
    required_funds: Vec<RequiredFunds>,
    arrived_at: Instant,
    retry_count: u32,
    /// The maximum number of swaps in this swap's next transaction. Lowered when this swap may have caused a
    /// transaction to fail.
    batch_size_max: usize,
    /// The pending results of earlier transactions for this swap that failed because of unauthorised signatures. Those
    /// transactions may still commit, because they can be signed again until they expire.
    unresolved_earlier_attempts: Vec<Shared<BoxFuture<'static, Result<Settled, Unsettled>>>>,
    reply: ResultSender,
    permit: OwnedSemaphorePermit,
}

impl JointSwaps {
    /// Spawns the task that batches and settles swaps among the given parties. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// If there are fewer than two swappers, or two belong to the same party.
    pub fn open(swappers: impl IntoIterator<Item = Swapper>) -> Result<Self, Unsettled> {
        let mut swappers: Vec<Swapper> = swappers.into_iter().collect();
        swappers.sort_by_key(Swapper::party);
        let are_different = swappers.is_sorted_by(|one, next| one.party() < next.party());
        let ([first, _, ..], true) = (swappers.as_slice(), are_different) else {
            return Err(Unsettled::Unsupported("swap, except among two or more different parties"));
        };
        let submitting_swapper =
            swappers.iter().find(|swapper| swapper.sender.outbox.is_some()).unwrap_or(first).clone();
        let pacing = swappers.iter().fold(first.limits, |all, Swapper { limits: pacing, .. }| StrategyLimits {
            ledger_limits: all.ledger_limits,
            batch_size_max: all.batch_size_max.min(pacing.batch_size_max),
            batch_linger: all.batch_linger.min(pacing.batch_linger),
            in_flight_max: all.in_flight_max.min(pacing.in_flight_max),
            retries_max: all.retries_max.min(pacing.retries_max),
        });
        let parties = Arc::new(JointSwapParties { swappers, submitting_swapper, batching_limits: pacing });
        let (swaps, arrivals) = mpsc::unbounded_channel();
        let queue = SwapBatcher {
            parties: Arc::clone(&parties),
            waiting_swaps: VecDeque::new(),
            in_flight_batches: FuturesUnordered::new(),
            congestion_window: CongestionWindow::new(pacing.batch_size_max, pacing.in_flight_max),
        };
        drop(seams::tasks::spawn(queue.run(arrivals)));
        Ok(Self { parties, swap_sender: swaps })
    }

    /// Accepts a swap, as [`super::Strategy::settle_as`] accepts a request. Every payer, and every party with a
    /// reference, must be among the parties passed to [`Self::open`]. Events list the references in the given order.
    pub fn settle(&self, terms: Terms, references: Vec<(Party, SettlementReference)>) -> JointSettlement {
        let (reply, settlement) = Settlement::channel();
        let admission_result = self.parties.admit_swap(&terms, &references);
        self.parties.swappers.iter().for_each(|swapper| swapper.sender.metrics.count_request(admission_result.is_ok()));
        match admission_result {
            Ok((needs, permit)) => {
                let (arrived_at, batch_max) = (Instant::now(), self.parties.batching_limits.batch_size_max);
                // Ignore a send error. If the batching task has stopped, the swap is dropped, which resolves its future
                // with an error.
                let _sent = self.swap_sender.send(JointSwap {
                    terms,
                    references,
                    required_funds: needs,
                    arrived_at,
                    retry_count: 0,
                    batch_size_max: batch_max,
                    unresolved_earlier_attempts: Vec::new(),
                    reply,
                    permit,
                });
            }
            Err(fault) => reply.respond(Err(fault), None),
        }
        JointSettlement(settlement)
    }
}

impl JointSwapParties {
    fn admit_swap(
        &self,
        terms: &Terms,
        references: &[(Party, SettlementReference)],
    ) -> Result<(Vec<RequiredFunds>, OwnedSemaphorePermit), Unsettled> {
        check_terms(terms, &self.batching_limits.ledger_limits).map_err(BuildFault::from)?;
        let is_local = |party: &Party| self.swappers.iter().any(|swapper| swapper.party() == *party);
        if let Some((leg, absent)) = (0..).zip(&terms.legs).find(|(_, leg)| !is_local(&leg.payer)) {
            return Err(Unsettled::Unfunded { leg, payer: absent.payer });
        }
        for (note, (party, _)) in (0..).zip(references) {
            if !terms.names(party) {
                return Err(BuildFault::from(Rejection::NoteInvalid { note }).into());
            }
            if !is_local(party) {
                return Err(SignatureFault::Missing(vec![*party]).into());
            }
        }
        let needs = self.swappers.iter().map(|swapper| swapper.required_funds(terms)).collect::<Result<_, _>>()?;
        let permit = Arc::clone(&self.submitting_swapper.request_permits)
            .try_acquire_owned()
            .map_err(|_full| Unsettled::TooManyOpen)?;
        Ok((needs, permit))
    }

    /// Fails a swap, after waiting for the outcomes of its earlier transactions. If one of them commits, reports the
    /// swap as settled instead.
    fn fail_swap(self: &Arc<Self>, mut swap: JointSwap, party: Option<Party>, mut reason: Unsettled) {
        if swap.unresolved_earlier_attempts.is_empty() {
            return self.fail_swap_now(swap, party, reason);
        }
        let parties = Arc::clone(self);
        drop(seams::tasks::spawn(async move {
            while let Some(earlier) = swap.unresolved_earlier_attempts.pop() {
                match earlier.await {
                    Ok(settled) => return SwapBatch { parties, swaps: vec![swap] }.respond_settled(&settled, None),
                    Err(Unsettled::Rejected(_)) => {}
                    Err(unknown) => reason = unknown,
                }
            }
            parties.fail_swap_now(swap, party, reason);
        }));
    }

    fn fail_swap_now(&self, swap: JointSwap, party: Option<Party>, reason: Unsettled) {
        self.swappers.iter().for_each(|swapper| swapper.sender.metrics.lock().failed += 1);
        let keys = reason.idempotency_keys_to_check(swap.references.iter().cloned(), [&swap.terms]);
        let code = reason.code();
        report_failure(&self.submitting_swapper.sender.client, reason, keys, move |reason| {
            let party = if reason.code() == code {
                party
            } else if let Unsettled::Rejected(Rejection::NoteRepeated { note, .. }) = &reason {
                swap.references.get(usize::from(*note)).map(|(party, _)| *party)
            } else {
                None
            };
            drop(swap.permit);
            swap.reply.fail_with_party_at_fault(party, reason);
        });
    }
}

/// The background task that groups queued swaps into transactions.
struct SwapBatcher {
    parties: Arc<JointSwapParties>,
    waiting_swaps: VecDeque<JointSwap>,
    in_flight_batches: FuturesUnordered<JoinHandle<BatchResult>>,
    congestion_window: CongestionWindow,
}

impl SwapBatcher {
    /// Processes swaps until the channel is closed and every swap has a result.
    #[compiled_once]
    async fn run(mut self, mut swaps: mpsc::UnboundedReceiver<JointSwap>) {
        let batch_max = self.parties.batching_limits.batch_size_max;
        let mut arrivals = Vec::new();
        let mut is_channel_open = true;
        while is_channel_open || !self.waiting_swaps.is_empty() || !self.in_flight_batches.is_empty() {
            let now = Instant::now();
            let next_batch_at = self.next_batch_at(now, is_channel_open);
            // All branches are cancel safe. The select is `biased`, so that finished transactions and new swaps are
            // handled before the next batch is formed.
            tokio::select! {
                biased;
                Some(ended) = self.in_flight_batches.next() => {
                    let BatchResult { swap_count: swaps, latency, swaps_to_retry } = ended.expect("a transaction's task neither panics nor is aborted alone");
                    self.congestion_window.record_completion(swaps, self.in_flight_batches.len() + 1, latency, Instant::now());
                    self.requeue(swaps_to_retry);
                }
                count = swaps.recv_many(&mut arrivals, batch_max), if is_channel_open && self.waiting_swaps.len() < batch_max => {
                    is_channel_open = count > 0;
                    self.waiting_swaps.extend(arrivals.drain(..));
                }
                // Send a batch that is already due without using a timer, which would wait for its next tick.
                () = ready(()), if next_batch_at.is_some_and(|next_batch_at| next_batch_at <= now) => self.send_next_batch().await,
                () = sleep_until(next_batch_at.unwrap_or(now)), if next_batch_at.is_some() => {}
            }
        }
    }

    /// Returns when to form the next batch, or `None` if no swap is waiting or too many transactions are in flight.
    fn next_batch_at(&self, now: Instant, is_channel_open: bool) -> Option<Instant> {
        let (first, open) = (self.waiting_swaps.front()?, self.in_flight_batches.len());
        if open >= self.congestion_window.in_flight_limit() {
            return None;
        }
        if self.waiting_swaps.len() >= first.batch_size_max || first.retry_count > 0 || !is_channel_open {
            return Some(now);
        }
        Some(
            first.arrived_at
                + self.congestion_window.linger_time(
                    self.parties.batching_limits.batch_linger,
                    open,
                    self.waiting_swaps.len(),
                    now,
                ),
        )
    }

    /// Puts swaps back at the head of the queue, in their order.
    fn requeue(&mut self, swaps: Vec<JointSwap>) {
        swaps.into_iter().rev().for_each(|swap| self.waiting_swaps.push_front(swap));
    }

    /// Removes the next batch of swaps from the queue. Swaps with identical terms never share a batch, because they
    /// would be paid twice but settle only once.
    fn take_batch(&mut self) -> Vec<JointSwap> {
        let (mut batch, mut nonces) = (Vec::<JointSwap>::new(), BTreeSet::new());
        let (mut batch_max, separates) =
            (usize::MAX, self.parties.submitting_swapper.sender.client.separates_counterparties());
        while let Some(swap) = self.waiting_swaps.pop_front() {
            batch_max = batch_max.min(swap.batch_size_max);
            let is_repeated = !nonces.insert(swap.terms.nonce) && batch.iter().any(|other| other.terms == swap.terms);
            let has_other_parties =
                separates && batch.first().is_some_and(|first| !first.terms.has_parties_of(&swap.terms));
            if is_repeated || has_other_parties || batch.len() >= batch_max {
                self.waiting_swaps.push_front(swap);
                break;
            }
            batch.push(swap);
        }
        batch
    }

    /// Reserves the funds for a batch and sends it. The batch's first swap is either sent or fails.
    async fn send_next_batch(&mut self) {
        let parties = Arc::clone(&self.parties);
        let mut swaps = self.take_batch();
        let mut reservations = Vec::with_capacity(parties.swappers.len());
        for (index, swapper) in parties.swappers.iter().enumerate() {
            let Some(first) = swaps.first() else { return };
            let needs = swaps.iter().map(|swap| swap.required_funds.get(index).cloned().unwrap_or_default()).collect();
            match swapper.reserve_funds(&first.terms, needs, parties.swappers.len(), first.arrived_at).await {
                Ok(reservation) => {
                    if reservation.funded_swap_indices.len() < swaps.len() {
                        let mut indices = 0..;
                        let is_uncovered = |_: &mut JointSwap| {
                            indices
                                .next()
                                .is_some_and(|index| reservation.funded_swap_indices.binary_search(&index).is_err())
                        };
                        let unfunded_swaps = swaps.extract_if(.., is_uncovered).collect();
                        self.requeue(unfunded_swaps);
                    }
                    reservations.push(reservation);
                }
                Err(reason) => {
                    for reservation in reservations {
                        reservation.release().await;
                    }
                    parties.fail_swap(swaps.remove(0), Some(swapper.party()), reason);
                    return self.requeue(swaps);
                }
            }
        }
        self.in_flight_batches.push(seams::tasks::spawn(SwapBatch { parties, swaps }.execute(reservations)));
    }
}

//! The scenarios that the SDK applications run. Scenarios only make calls, and `check/sdk.rs` verifies the results.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::{join, join_all};
use seams::Clock;
use tokio::time::sleep;

use super::pool::{ClientPool, RETRY_PAUSE};
use crate::check::sdk::OFFER_EXPIRED_CODE;
use crate::history::sdk::SdkMethod::{self, *};
use crate::history::sdk::{SdkAmount, SdkRequest, SdkResult, SdkTransfer};
use crate::rng::SeededRng;

/// The workload's assets. Traders have plenty of cash and bonds, but gold is scarce.
pub(super) const SYMBOLS: [&str; 3] = [CASH, BOND, GOLD];
const CASH: &str = "CASH";
const BOND: &str = "BOND";
const GOLD: &str = "GOLD";
const INITIAL_HOLDING: u64 = 1_000_000_000;
/// The validity period of an offer. It is short, because an abandoned offer reserves funds until it expires.
const OFFER_VALIDITY_MS: u64 = 3_000;

pub(super) struct Scenarios {
    pub(super) pool: Arc<ClientPool>,
    pub(super) rng: SeededRng,
    pub(super) clock: Arc<dyn Clock>,
    pub(super) issuer: String,
    pub(super) traders: [String; 2],
    /// A party that receives payments and never spends.
    pub(super) merchant: String,
    pub(super) next_reference_number: AtomicU64,
}

impl Scenarios {
    /// Issues one output of cash and one of bonds to each trader, so that concurrent calls contend for them.
    pub(super) async fn fund(&self) {
        for trader in &self.traders {
            for symbol in [CASH, BOND] {
                self.pool.call_until_definite(&self.issue_request(trader, symbol, INITIAL_HOLDING)).await;
            }
        }
    }

    /// Runs a random scenario until all its calls have definite results.
    pub(super) async fn run_one(&self) {
        let first = usize::from(self.rng.chance(500));
        let (party, other) = (&self.traders[first], &self.traders[1 - first]);
        match self.rng.between(0..=11) {
            0 | 1 => self.pay_concurrently(party, other).await,
            2 => self.reuse_reference(party, other).await,
            3 | 4 => self.exhaust_funds(party).await,
            5 => self.write_with_deadline(party, other).await,
            6..=8 => self.propose(party, other).await,
            9 | 10 => self.swap(party, other).await,
            _ => self.read(party).await,
        }
    }

    /// Reads a party's next events, and advances the cursor. Returns their references, or `None` if events were pruned.
    pub(super) async fn read_events(&self, party: &str, cursor: &mut Option<String>) -> Option<Vec<String>> {
        let mut request = SdkRequest::new(Events, party, "", &[]);
        request.options.after.clone_from(cursor);
        // Small limits leave cursors in the middle of a batch.
        request.options.limit = Some(if self.rng.chance(800) { self.rng.between(1..=4) } else { 50 });
        sleep(RETRY_PAUSE).await;
        let SdkResult::Events(events) = self.pool.call_until_definite(&request).await else {
            if let SdkResult::Cursor(end) =
                self.pool.call_until_definite(&SdkRequest::new(Cursor, party, "", &[])).await
            {
                *cursor = Some(end);
            }
            return None;
        };
        *cursor = events.last().map(|event| event.cursor.clone()).or(cursor.take());
        Some(events.into_iter().flat_map(|event| event.settlement.references).map(|it| it.reference).collect())
    }

    /// Makes a final payment and reads events until it arrives, so that a stalled stream fails the check.
    pub(super) async fn read_to_end(&self, party: &str, mut cursor: Option<String>) {
        loop {
            let last = self.payment_request(party, &self.merchant, CASH, 1);
            if !matches!(self.pool.call_until_definite(&last).await, SdkResult::Settlement(_)) {
                // Give up if the payment failed. The history checker reports that failure.
                return;
            }
            while let Some(references) = self.read_events(party, &mut cursor).await {
                if references.contains(&last.reference) {
                    return self.read(party).await;
                }
            }
        }
    }

    async fn pay_concurrently(&self, party: &str, other: &str) {
        let payments =
            (0..self.rng.between(1..=4)).map(|_| self.payment_request(party, other, CASH, self.random_quantity()));
        join_all(payments.map(|payment| self.write(payment))).await;
    }

    /// Two writes with different content race for one reference.
    async fn reuse_reference(&self, party: &str, other: &str) {
        let quantity = self.random_quantity();
        let first = self.payment_request(party, other, CASH, quantity);
        let second = match self.rng.between(0..=3) {
            0 => self.payment_request(party, other, CASH, quantity + 1),
            1 => self.payment_request(party, other, BOND, quantity),
            2 => self.payment_request(party, &self.merchant, CASH, quantity),
            _ => self.trade_request(Propose, party, other),
        };
        let second = SdkRequest { reference: first.reference.clone(), ..second };
        join(self.write_after_delay(first), self.write_after_delay(second)).await;
    }

    /// Tries to pay more than the party's balance, so that some payments fail and successful payments are repeated when
    /// no funds are left.
    async fn exhaust_funds(&self, party: &str) {
        let quantity = self.random_quantity();
        self.write(self.issue_request(party, GOLD, 3 * quantity)).await;
        join_all(
            [2, 2, 1].map(|share| self.write(self.payment_request(party, &self.merchant, GOLD, share * quantity))),
        )
        .await;
    }

    async fn write_with_deadline(&self, party: &str, other: &str) {
        let mut request = match self.rng.between(0..=3) {
            0 => self.issue_request(party, CASH, self.random_quantity()),
            1 => self.trade_request(Propose, party, other),
            _ => self.payment_request(party, other, CASH, self.random_quantity()),
        };
        request.options.not_after_ms = Some(self.clock.unix_millis() + self.rng.between(0..=2_000) - 1_000);
        self.write(request).await;
    }

    /// Proposes a trade, and lets acceptance, rejection, withdrawal and expiry race to end it.
    async fn propose(&self, party: &str, other: &str) {
        let mut proposal = self.trade_request(Propose, party, other);
        proposal.options.expires_in_ms = self.rng.chance(200).then(|| self.rng.between(100..=2_000));
        if !matches!(self.write(proposal.clone()).await, SdkResult::Settlement(_)) {
            return;
        }
        let step = |method, party| SdkRequest::new(method, party, &proposal.reference, &proposal.transfers);
        if self.rng.chance(150) {
            let mut mismatch = step(Accept, other);
            mismatch.transfers[1].amount.minor_units += 1;
            self.write(mismatch).await;
        }
        let endings = [(Accept, other), (Accept, other), (Reject, other), (Withdraw, party)];
        let racing = (0..self.rng.between(1..=2)).filter_map(|_| self.rng.pick(&endings).copied());
        let racing: Vec<_> = racing.map(|(method, party)| self.write_after_delay(step(method, party))).collect();
        join(join_all(racing), self.pool.call_until_definite(&step(Wait, party))).await;
        self.pool.call_until_definite(&proposal).await;
    }

    /// Swaps in one transaction, and starts again whenever the offer expires. Some swaps are abandoned or repeated.
    async fn swap(&self, party: &str, other: &str) {
        let mut offer = self.trade_request(Offer, party, other);
        offer.options.expires_in_ms = Some(OFFER_VALIDITY_MS);
        loop {
            let mut result = self.pool.call_until_definite(&offer).await;
            for (method, party) in [(Countersign, other), (Complete, party)] {
                let SdkResult::Message(message) = &result else { break };
                if self.rng.chance(30) {
                    return;
                }
                let mut step = SdkRequest::new(method, party, &offer.reference, &offer.transfers);
                step.options.message = Some(message.clone());
                step.options.expires_in_ms =
                    Some(if method == Countersign && self.rng.chance(500) { 2 } else { 100 } * OFFER_VALIDITY_MS);
                result = self.write(step).await;
            }
            if result.failure().is_none_or(|failure| failure.code != OFFER_EXPIRED_CODE) && self.rng.chance(700) {
                return;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Reads the balances and looks up an earlier reference, which may be unused or in flight.
    async fn read(&self, party: &str) {
        let number = self.rng.between(1..=self.next_reference_number.load(Ordering::Relaxed));
        self.pool.call_until_definite(&SdkRequest::new(Lookup, party, &reference(number), &[])).await;
        self.pool.call_until_definite(&SdkRequest::new(Balances, party, "", &[])).await;
    }

    async fn write_after_delay(&self, request: SdkRequest) -> SdkResult {
        sleep(Duration::from_millis(self.rng.between(0..=30))).await;
        self.write(request).await
    }

    /// Retries a write until its result is definite. Sometimes the write is also made concurrently, repeated
    /// afterwards, or looked up.
    async fn write(&self, request: SdkRequest) -> SdkResult {
        let resolve = || self.pool.call_until_definite(&request);
        let result = if self.rng.chance(200) { join(resolve(), resolve()).await.0 } else { resolve().await };
        if self.rng.chance(250) {
            resolve().await;
        }
        if self.rng.chance(200) {
            self.pool.call_until_definite(&SdkRequest::new(Lookup, &request.party, &request.reference, &[])).await;
        }
        result
    }

    fn issue_request(&self, to: &str, symbol: &str, quantity: u64) -> SdkRequest {
        SdkRequest { method: Issue, ..self.payment_request(&self.issuer, to, symbol, quantity) }
    }

    fn payment_request(&self, party: &str, to: &str, symbol: &str, quantity: u64) -> SdkRequest {
        SdkRequest::new(Pay, party, &self.new_reference(), &[self.transfer(party, to, symbol, quantity)])
    }

    fn trade_request(&self, method: SdkMethod, party: &str, other: &str) -> SdkRequest {
        let legs = [
            self.transfer(party, other, BOND, self.random_quantity()),
            self.transfer(other, party, CASH, self.random_quantity()),
        ];
        SdkRequest::new(method, party, &self.new_reference(), &legs)
    }

    fn transfer(&self, payer: &str, receiver: &str, symbol: &str, quantity: u64) -> SdkTransfer {
        let amount = SdkAmount { asset: format!("{symbol}@{}", self.issuer), minor_units: quantity.into() };
        SdkTransfer { payer: payer.to_owned(), receiver: receiver.to_owned(), amount }
    }

    /// Draws one of only a few quantities, so that different references often have the same content.
    fn random_quantity(&self) -> u64 {
        25 * self.rng.between(1..=5)
    }

    fn new_reference(&self) -> String {
        reference(self.next_reference_number.fetch_add(1, Ordering::Relaxed))
    }
}

fn reference(number: u64) -> String {
    format!("R-{number}")
}

//! SDK accounts that pay and swap while their signing policies change, without being notified of the changes.

use std::sync::Arc;
use std::time::Duration;

use client::settle::{Account, Amount, Error, ErrorKind, Settlement, SwapStep, Trade};
use ledger::Quantity;
use tokio::time::sleep;

use super::THINK_TIME;
use super::connection::{PolicyConnection, asset};
use super::keys::PartyKeys;
use super::owner::PolicyOwner;

const INITIAL_FUNDS: Quantity = Quantity::new(1_000_000_000);
/// The validity period of an offer. It is short, so that an offer that a rotation has invalidated expires within a run.
const OFFER_VALIDITY: Duration = Duration::from_secs(3);

#[derive(Clone)]
pub(super) struct Trader {
    connection: Arc<PolicyConnection>,
    account: Account,
    /// The amount of each payment. Swaps use a different asset, so that open offers cannot lock the funds for a
    /// payment.
    payment_amount: Amount,
    swap_amount: Amount,
}

impl Trader {
    /// Funds a party that has no policy yet, and opens its account.
    pub(super) async fn open(connection: &Arc<PolicyConnection>, owner: &PolicyOwner) -> anyhow::Result<Self> {
        let (ledger, ring, party) = (&connection.ledger, &connection.key_ring, owner.party);
        let (founding, [cash, bond]) =
            (PartyKeys::with_founding_key(party), ["CASH", "BOND"].map(|it| asset(party, it)));
        loop {
            let funding =
                connection.builder().issue(cash, party, INITIAL_FUNDS).issue(bond, party, INITIAL_FUNDS).prepare()?;
            if connection.send(vec![ring.sign_transaction(funding.body(), &[&founding])]).await[0].is_some() {
                break;
            }
            connection.back_off("funding").await;
        }
        let keys = founding.keys.iter().chain(&owner.spend_keys.keys).map(|key| ring.sdk_signer(key)).collect();
        Ok(Self {
            connection: Arc::clone(connection),
            account: ledger.account_with_keys(party, keys).await?,
            payment_amount: ledger.asset(&cash.to_string()).await?.minor_units(1)?,
            swap_amount: ledger.asset(&bond.to_string()).await?.minor_units(1)?,
        })
    }

    pub(super) async fn keep_paying(self, prefix: String, receiver: Self) {
        let mut count = 0;
        while let Some(reference) = self.next_reference(&prefix, &mut count).await {
            let settlement = loop {
                let error =
                    match self.account.pay(&reference, receiver.account.party(), self.payment_amount.clone()).await {
                        Ok(settlement) => break settlement,
                        Err(error) => error,
                    };
                if !matches!(error.kind(), ErrorKind::OutcomeUnknown | ErrorKind::Unavailable) {
                    return self.connection.journal.history.lock().failed_payments.push(format!("{error:?}"));
                }
                self.connection.back_off(&error.to_string()).await;
            };
            self.record_settlement(reference, &settlement, "an account with rotating keys pays");
        }
    }

    pub(super) async fn keep_swapping(self, other: Self) {
        let mut count = 0;
        while let Some(reference) = self.next_reference("S", &mut count).await {
            let settlement = loop {
                match Box::pin(self.swap(&reference, &other)).await {
                    Ok(settlement) => break settlement,
                    Err(error) => self.connection.back_off(&error.to_string()).await,
                }
            };
            self.record_settlement(reference, &settlement, "accounts with rotating keys swap");
        }
    }

    async fn swap(&self, reference: &str, other: &Self) -> Result<Settlement, Error> {
        let [ours, theirs] = [(self, other), (other, self)].map(|(from, to)| {
            Trade::new(to.account.party(), from.swap_amount.clone(), to.swap_amount.clone()).expires_in(OFFER_VALIDITY)
        });
        let mut step = self.account.offer(reference, &ours).await?;
        if let SwapStep::Send(offer) = &step {
            step = other.account.countersign(reference, &theirs, offer).await?;
        }
        // Either party may rotate while the acceptance is in transit.
        sleep(self.connection.rng.duration_between(&THINK_TIME)).await;
        match step {
            SwapStep::Send(acceptance) => self.account.complete(reference, &ours, &acceptance).await,
            SwapStep::Settled(settlement) => Ok(settlement),
        }
    }

    /// Sleeps for a random think time, and then records and returns a new settlement reference. Returns `None` once the
    /// workload is stopping.
    async fn next_reference(&self, prefix: &str, count: &mut u64) -> Option<String> {
        self.connection.is_running().then_some(())?;
        sleep(self.connection.rng.duration_between(&THINK_TIME)).await;
        *count += 1;
        let reference = format!("{prefix}-{count}");
        self.connection.journal.history.lock().settlements.insert(reference.clone(), None);
        Some(reference)
    }

    fn record_settlement(&self, reference: String, settlement: &Settlement, tally: &'static str) {
        self.connection.journal.history.lock().settlements.insert(reference, Some(settlement.transaction()));
        self.connection.increment_tally(tally);
    }
}

//! The general transfer, which has any legs among the caller's open accounts and may capture a hold.

use std::collections::BTreeMap;
use std::sync::Arc;

use ledger::{Leg, Party};
use seams::compiled_once;

use super::write::{WriteCallContext, WriteOperation, shortage_error};
use super::{Account, Amount, Error, Settlement, Transfer};
use crate::funding::strategy::unbatched::settle_jointly;
use crate::funding::strategy::{Settled, Swapper};
use crate::write::{JointWrite, check_transfer_legs};

/// The content of an [`Account::transfer`]: payments from open accounts, and at most one capture of a hold.
#[derive(Debug, Clone, Default)]
#[must_use]
pub struct Legs {
    payments: Vec<(Account, Party, Amount)>,
    captures: Vec<(Party, Option<String>, Amount)>,
}

impl Legs {
    /// Creates an empty list.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let legs = Legs::new().pay(&alice, bob.party(), usd.amount("1")?);
    /// # });
    /// ```
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a payment from an account of the same connection to any other party.
    ///
    /// ```
    /// # client::example!(alice, bob, usd, bond => {
    /// let exchange = Legs::new().pay(&alice, bob.party(), usd.amount("100")?).pay(&bob, alice.party(), bond.amount("5")?);
    /// # });
    /// ```
    pub fn pay(mut self, from: &Account, to: Party, amount: Amount) -> Self {
        self.payments.push((from.clone(), to, amount));
        self
    }

    /// Captures `amount` of the hold that `from` has placed for the account that makes the transfer, and returns the
    /// remainder to `from`. The hold must have the transfer's reference, unless you pass `their_reference`.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let platform = Key::from_seed([3; 32]).party();
    /// alice.hold("H-1", bob.party(), usd.amount("40")?, Duration::from_secs(3_600)).await?;
    /// let legs = Legs::new().capture(alice.party(), None, usd.amount("25")?).pay(&bob, platform, usd.amount("1")?);
    /// bob.transfer("H-1", &legs).await?;
    /// assert_eq!(bob.balance(&usd).await?.total(), &usd.amount("24")?);
    /// # });
    /// ```
    pub fn capture(mut self, from: Party, their_reference: Option<&str>, amount: Amount) -> Self {
        self.captures.push((from, their_reference.map(str::to_owned), amount));
        self
    }
}

/// The validated payments of a transfer.
#[derive(Default)]
pub(super) struct ResolvedLegs {
    pub(super) legs: Vec<Leg>,
    /// The amount of each leg.
    pub(super) amounts: Vec<Amount>,
    pub(super) payers: BTreeMap<Party, Account>,
}

impl Account {
    /// Makes up to 64 payments from several accounts atomically, under this party's reference. Every payer signs, and
    /// needs funds only for its net payment in each asset. A repeated call may list the payments in any order. Each
    /// party can see all of them, even on a private ledger.
    ///
    /// This party must pay or receive one of the payments, and must be the payer if there is only one. Only this
    /// handle's timeout and [`Self::not_after`] apply.
    ///
    /// ```
    /// # client::example!(alice, bob, usd, bond => {
    /// let platform = Key::from_seed([3; 32]).party();
    /// let exchange = Legs::new()
    ///     .pay(&alice, bob.party(), usd.amount("100")?)
    ///     .pay(&bob, alice.party(), bond.amount("5")?)
    ///     .pay(&bob, platform, usd.amount("2")?);
    /// assert_eq!(alice.transfer("X-1", &exchange).await?.transfers().len(), 3);
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`super::ErrorKind::Invalid`] if the legs break these rules, or any error of [`Self::pay`] or
    /// [`Self::capture_part`]. The message names a payer whose funds are insufficient.
    #[compiled_once]
    pub async fn transfer(&self, reference: &str, legs: &Legs) -> Result<Settlement, Error> {
        let mut resolved = ResolvedLegs::default();
        for (from, to, amount) in &legs.payments {
            self.ledger().ensure_owns(from)?;
            resolved.legs.push(amount.to_leg(from.party(), *to)?);
            resolved.amounts.push(amount.clone());
            resolved.payers.entry(from.party()).or_insert_with(|| from.clone());
        }
        resolved.payers.remove(&self.party());
        check_transfer_legs(&self.party(), &resolved.legs, !legs.captures.is_empty())
            .map_err(Error::invalid_argument)?;
        match &legs.captures[..] {
            [(from, their_reference, amount)] => {
                self.capture_hold(reference, *from, their_reference.as_deref(), Some(amount), resolved).await
            }
            [_, _, ..] => {
                Err(Error::invalid_argument("a transfer can capture only one hold: make a transfer for each"))
            }
            [] if resolved.payers.is_empty() => {
                let payments: Vec<_> = legs.payments.iter().map(|(_, to, amount)| (*to, amount.clone())).collect();
                self.pay_many(reference, &payments).await
            }
            [] => self.write(reference, resolved).await,
        }
    }

    /// Merges this party's many small positions in an asset into a few, which keeps [`Self::balance`] and opening the
    /// account cheap. Call this periodically for an account that only receives. It changes no balance, has no event,
    /// and may run during payments. Returns the number by which the positions were reduced.
    ///
    /// The call takes one transaction for each 1,024 positions, and the timeout applies to each of them.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// for number in 0..10 {
    ///     alice.pay(&format!("fee-{number}"), bob.party(), usd.amount("1")?).await?;
    /// }
    /// assert!(bob.merge(&usd).await? > 0);
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the signer fails or the cluster is unavailable. Repeat the call to merge the rest.
    #[compiled_once]
    pub async fn merge(&self, asset: &super::Asset) -> Result<usize, Error> {
        self.ledger().ensure_open()?;
        let signer = self.state.signer.as_dyn_signer();
        crate::write::merge_positions(self.client(), &signer, asset.id()).await.map_err(Error::from_unsettled)
    }
}

impl WriteOperation for ResolvedLegs {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let write = JointWrite::transfer(call.account.party(), call.reference()?, self.legs.clone());
        let terms = Some(write.terms.id());
        let committed = call.execute_jointly(write, &self.payers, &self.amounts).await?;
        Ok(Settlement { terms, ..call.build_settlement(committed, to_transfers(&self.legs, &self.amounts)) })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        call.find_original_settlement(call.reference_status().await?, &JointWrite::content_of_legs(&self.legs)).await
    }
}

impl WriteCallContext {
    /// Funds, signs and submits a write of the call's account and `other_payers`. `amounts` has the assets in which to
    /// report a shortage.
    pub(super) async fn execute_jointly(
        &self,
        write: JointWrite,
        other_payers: &BTreeMap<Party, Account>,
        amounts: &[Amount],
    ) -> Result<Settled, Error> {
        let accounts = other_payers.values().chain([&self.account]);
        let swappers = accounts.map(|account| account.funding_strategy().map(Arc::<Swapper>::unwrap_or_clone));
        let swappers = swappers.collect::<Result<_, _>>()?;
        let debts = write.net_debts().map_err(Error::from_unsettled)?;
        settle_jointly(swappers, write, self.account.not_after).await.map_err(|fault| {
            let Some(payer) = fault.party else { return Error::from_unsettled(fault.reason) };
            let needs = debts.iter().filter(|((party, _), _)| *party == payer).map(|((_, id), debt)| (*id, *debt));
            shortage_error(needs.collect(), amounts, fault.reason).with_payer(&payer)
        })
    }
}

/// Converts legs to transfers. `amounts` must include an amount of each leg's asset.
pub(super) fn to_transfers(legs: &[Leg], amounts: &[Amount]) -> Vec<Transfer> {
    Transfer::from_legs(legs, &amounts.iter().map(|amount| (amount.asset().id(), amount.asset().clone())).collect())
}

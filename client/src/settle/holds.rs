//! Payment holds, which lock a payer's funds until the receiver captures them. A hold is a proposal in which only one
//! party pays, with the terms that [`ledger::books::hold`] defines.

use std::time::Duration;

use ledger::books::hold::{hold_marker_leg, payment_leg_of_hold};
use ledger::{Contract, Leg, Party};
use proto::convert::Proposal;
use seams::compiled_once;

use super::proposals::{map_expiry_to_proposal_ended, proposal};
use super::write::{WriteCallContext, WriteOperation, parse_reference};
use super::{Account, Amount, Error, ErrorKind, Settlement, Transfer};
use crate::write::Write;
use crate::{ReferenceForms, allocations_to_settle};

impl Account {
    /// Places a payment hold, which locks funds that only `to` can [capture](Self::capture). The funds are released
    /// after `expires_in`, or by [`Self::withdraw`] or [`Self::reject`]. **The payer can withdraw until the capture**,
    /// so a hold does not guarantee payment. Repeating the call returns the hold's current state.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.hold("H-1", bob.party(), usd.amount("40")?, Duration::from_secs(3_600)).await?;
    /// assert_eq!(alice.balance(&usd).await?.locked(), &usd.amount("40")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`Self::pay`].
    #[compiled_once]
    pub async fn hold(
        &self,
        reference: &str,
        to: Party,
        amount: Amount,
        expires_in: Duration,
    ) -> Result<Settlement, Error> {
        if to == self.party() {
            return Err(Error::invalid_argument("a party cannot hold funds for itself: check the receiver"));
        }
        if expires_in.as_millis() == 0 {
            return Err(Error::invalid_argument("the hold would expire at once: increase `expires_in`"));
        }
        let legs = vec![amount.to_leg(self.party(), to)?, hold_marker_leg(to)];
        self.write(reference, proposal(legs, vec![amount], expires_in)).await
    }

    /// Captures a payment hold, which pays its whole amount to this party. The payer chooses that amount, so check the
    /// result's transfer. The hold must have the same reference, unless you pass `their_reference`.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.hold("H-1", bob.party(), usd.amount("40")?, Duration::from_secs(3_600)).await?;
    /// let captured = bob.capture("H-1", alice.party(), None).await?;
    /// assert_eq!(captured.transfers()[0].amount(), &usd.amount("40")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 432 if the proposal is not a hold for this party, or any error of [`Self::accept`].
    #[compiled_once]
    pub async fn capture(
        &self,
        reference: &str,
        from: Party,
        their_reference: Option<&str>,
    ) -> Result<Settlement, Error> {
        if from == self.party() {
            return Err(Error::invalid_argument("a party cannot capture its own hold: to release it, call `withdraw`"));
        }
        let payer_reference = parse_reference(their_reference.unwrap_or(reference))?;
        self.write(reference, CaptureHoldOperation { payer: from, receiver: self.party(), payer_reference }).await
    }
}

struct CaptureHoldOperation {
    payer: Party,
    receiver: Party,
    payer_reference: ReferenceForms,
}

impl CaptureHoldOperation {
    fn find_payment_leg(&self, legs: &[Leg]) -> Option<Leg> {
        payment_leg_of_hold(legs).copied().filter(|leg| (leg.payer, leg.receiver) == (self.payer, self.receiver))
    }
}

impl WriteOperation for CaptureHoldOperation {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let account = &call.account;
        let Proposal { terms, mut allocations } =
            account.fetch_funded_proposal(self.payer, &self.payer_reference, None).await?;
        let Some(payment) = self.find_payment_leg(&terms.legs) else {
            let message = "the proposal is not a hold for this party: accept it as a trade, or reject it";
            return Err(Error::with_code(ErrorKind::Rejected, (432, "TradeMismatch"), message));
        };
        allocations.retain(|output| matches!(output.contract, Contract::Allocation(locked) if locked.leg == 0));
        let allocations = allocations_to_settle(&allocations, &self.receiver, account.client().now());
        let transfer = Transfer::new(&payment, &account.ledger().find_asset(payment.asset).await?);
        let id = terms.id();
        let committed = call.execute(&Write::Capture(Proposal { terms, allocations }), &[]).await;
        Ok(Settlement {
            terms: Some(id),
            ..call.build_settlement(committed.map_err(map_expiry_to_proposal_ended)?, vec![transfer])
        })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        let legs_of_hold =
            |legs: &[Leg]| self.find_payment_leg(legs).into_iter().chain([hold_marker_leg(self.receiver)]).collect();
        call.find_original_acceptance(self.payer, &self.payer_reference, legs_of_hold).await
    }
}

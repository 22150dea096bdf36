//! Payment holds, which lock a payer's funds until the receiver captures them. A hold is a proposal in which only one
//! party pays, with the terms that [`ledger::books::hold`] defines.

use std::time::Duration;

use ledger::books::hold::{capture_in_event, hold_marker_leg, net_legs, onward_legs, payment_leg_of_hold};
use ledger::{Leg, Party, SettlementEvent};
use seams::compiled_once;

use super::proposals::{map_expiry_to_proposal_ended, proposal};
use super::transfers::ResolvedLegs;
use super::write::{WriteCallContext, WriteOperation, parse_reference};
use super::{Account, Amount, Error, ErrorKind, Legs, Settlement};
use crate::ReferenceForms;
use crate::write::{JointWrite, Write, have_same_legs};

impl Account {
    /// Places a payment hold, which locks funds that only `to` can [capture](Self::capture). The funds are released
    /// after `expires_in`, or by [`Self::withdraw`] or [`Self::reject`]. **The payer can withdraw until the capture**,
    /// so a hold does not guarantee payment. Repeating the call returns the hold's current state and its original
    /// [expiry](Settlement::expires_at).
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
        self.capture_hold(reference, from, their_reference, None, ResolvedLegs::default()).await
    }

    /// Captures `amount` of a payment hold, and returns the remainder to the payer in the same transaction. This is
    /// short for a [transfer](Self::transfer) with only a [capture](Legs::capture).
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.hold("H-1", bob.party(), usd.amount("40")?, Duration::from_secs(3_600)).await?;
    /// bob.capture_part("H-1", alice.party(), None, usd.amount("25")?).await?;
    /// assert_eq!(alice.balance(&usd).await?.available(), &usd.amount("975")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 432 if the hold is smaller or in another asset, or any error of [`Self::capture`].
    #[compiled_once]
    pub async fn capture_part(
        &self,
        reference: &str,
        from: Party,
        their_reference: Option<&str>,
        amount: Amount,
    ) -> Result<Settlement, Error> {
        self.transfer(reference, &Legs::new().capture(from, their_reference, amount)).await
    }

    /// Captures `amount` of a hold, or all of it, and makes the `further` legs in the same transaction.
    pub(super) async fn capture_hold(
        &self,
        reference: &str,
        from: Party,
        their_reference: Option<&str>,
        amount: Option<&Amount>,
        further: ResolvedLegs,
    ) -> Result<Settlement, Error> {
        if from == self.party() {
            return Err(Error::invalid_argument("a party cannot capture its own hold: to release it, call `withdraw`"));
        }
        let capture = CaptureHoldOperation {
            payer: from,
            receiver: self.party(),
            payer_reference: parse_reference(their_reference.unwrap_or(reference))?,
            part: amount.map(|amount| amount.to_leg(from, self.party())).transpose()?,
            further,
        };
        self.write(reference, capture).await
    }

    /// Returns the legs of the onward transfer that accompanied `event`. They are empty for a plain capture, for any
    /// other event, and if a private ledger hides them from this party.
    pub(super) async fn find_onward_legs(&self, event: &SettlementEvent) -> Result<Vec<Leg>, Error> {
        let Some((payment, reference)) = capture_in_event(event) else { return Ok(Vec::new()) };
        let found = self.status_of_exact_reference(payment.receiver, &reference).await?.found;
        Ok(found.filter(|(it, _)| it.transaction == event.transaction).map(|(it, _)| it.legs).unwrap_or_default())
    }
}

struct CaptureHoldOperation {
    payer: Party,
    receiver: Party,
    payer_reference: ReferenceForms,
    /// The part of the hold's payment to capture, or `None` for all of it.
    part: Option<Leg>,
    further: ResolvedLegs,
}

impl CaptureHoldOperation {
    fn find_payment_leg(&self, legs: &[Leg]) -> Option<Leg> {
        payment_leg_of_hold(legs).copied().filter(|leg| (leg.payer, leg.receiver) == (self.payer, self.receiver))
    }

    fn onward_legs(&self, payment: &Leg) -> Option<Vec<Leg>> {
        let part = self.part.unwrap_or(*payment);
        onward_legs(payment, (part.asset, part.quantity), &self.further.legs)
    }
}

impl WriteOperation for CaptureHoldOperation {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let account = &call.account;
        let mismatch = |message: &str| Error::with_code(ErrorKind::Rejected, (432, "TradeMismatch"), message);
        let hold = account.fetch_funded_proposal(self.payer, &self.payer_reference, None).await?;
        let payment = self
            .find_payment_leg(&hold.terms.legs)
            .ok_or_else(|| mismatch("the proposal is not a hold for this party: accept it as a trade, or reject it"))?;
        let held = account.ledger().find_asset(payment.asset).await?.amount_from_quantity(payment.quantity);
        let onward = self
            .onward_legs(&payment)
            .ok_or_else(|| mismatch(&format!("the hold is for {held:?}: capture at most that amount, or reject it")))?;
        let amounts = [std::slice::from_ref(&held), &self.further.amounts].concat();
        let (terms, legs) = (hold.terms.id(), net_legs(&payment, &onward));
        let hold = Write::capturable(hold, &self.receiver, account.client().now());
        let committed = if onward.is_empty() {
            call.execute(&Write::Capture(hold), &[]).await
        } else {
            let write = JointWrite::capture(self.receiver, call.reference()?, hold, onward);
            call.execute_jointly(write, &self.further.payers, &amounts).await
        };
        let committed = committed.map_err(map_expiry_to_proposal_ended)?;
        let settlement = call.build_settlement(committed, super::transfers::to_transfers(&legs, &amounts));
        Ok(Settlement { terms: Some(terms), ..settlement }.into_capture())
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        let legs_of_hold =
            |legs: &[Leg]| self.find_payment_leg(legs).into_iter().chain([hold_marker_leg(self.receiver)]).collect();
        let status = call.reference_status().await?;
        let Some((event, _)) = status.found.clone() else { return Ok(None) };
        let original = call.find_original_acceptance(status, self.payer, &self.payer_reference, legs_of_hold).await?;
        let Some(original) = original else { return Ok(None) };
        let expected = self.find_payment_leg(&event.legs).and_then(|payment| self.onward_legs(&payment));
        let actual = call.account.find_onward_legs(&event).await?;
        match expected.is_some_and(|expected| have_same_legs(&expected, &actual)) {
            true => Ok(Some(original)),
            false => Err(Error::reference_conflict(Settlement { is_repeated_request: false, ..original })),
        }
    }
}

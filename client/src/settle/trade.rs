//! One party's view of an exchange of two assets.

use std::time::Duration;

use ledger::{Leg, Party, Terms};

use super::write::{WriteCallContext, parse_reference};
use super::{Amount, Error, Settlement, Transfer};
use crate::ReferenceForms;
use crate::funding::strategy::Settled;

/// An exchange with a counterparty, in which both transfers happen or neither does. Each party states its own side, and
/// the trade settles only if the two sides match.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct Trade {
    pub(super) counterparty: Party,
    pub(super) amount_to_deliver: Amount,
    pub(super) amount_to_receive: Amount,
    pub(super) expires_in: Option<Duration>,
    pub(super) their_reference: Option<String>,
}

impl Trade {
    /// Creates a trade in which the caller delivers one amount to the counterparty and receives the other.
    ///
    /// ```
    /// # client::example!(alice, bob, usd, bond => {
    /// let purchase = Trade::new(bob.party(), usd.amount("100")?, bond.amount("5")?); // Alice's side
    /// let sale = Trade::new(alice.party(), bond.amount("5")?, usd.amount("100")?); // Bob's side
    /// # });
    /// ```
    pub const fn new(counterparty: Party, deliver: Amount, receive: Amount) -> Self {
        Self {
            counterparty,
            amount_to_deliver: deliver,
            amount_to_receive: receive,
            expires_in: None,
            their_reference: None,
        }
    }

    /// Sets how long the caller's funds may be locked. The default is 10 minutes for a proposal and 20 seconds for a
    /// swap. Repeating a call does not extend the time.
    ///
    /// ```
    /// # client::example!(alice, purchase => {
    /// alice.propose("T-1", &purchase.expires_in(Duration::from_secs(3_600))).await?;
    /// # });
    /// ```
    pub fn expires_in(self, time: Duration) -> Self {
        Self { expires_in: Some(time), ..self }
    }

    /// Sets the reference of the counterparty's proposal or offer, if it differs from the caller's reference. For a
    /// proposal without a reference, pass its [terms id](Settlement::terms) as text.
    ///
    /// ```
    /// # client::example!(alice, bob, purchase, sale => {
    /// alice.propose("A-1", &purchase).await?;
    /// bob.accept("B-7", &sale.their_reference("A-1")).await?;
    /// # });
    /// ```
    pub fn their_reference(self, reference: &str) -> Self {
        Self { their_reference: Some(reference.to_owned()), ..self }
    }

    pub(super) fn validate_for_party(&self, party: Party, reference: &str) -> Result<ValidatedTrade, Error> {
        if self.counterparty == party {
            return Err(Error::invalid_argument("a party cannot trade with itself: check the counterparty"));
        }
        if self.expires_in.is_some_and(|time| time.as_millis() == 0) {
            return Err(Error::invalid_argument("the trade would expire at once: increase `expires_in`"));
        }
        let legs = vec![
            self.amount_to_deliver.to_leg(party, self.counterparty)?,
            self.amount_to_receive.to_leg(self.counterparty, party)?,
        ];
        let counterparty_reference = parse_reference(self.their_reference.as_deref().unwrap_or(reference))?;
        Ok(ValidatedTrade { trade: self.clone(), legs, counterparty_reference })
    }
}

/// One party's side of a trade, validated and converted to legs.
pub(super) struct ValidatedTrade {
    pub(super) trade: Trade,
    /// The trade's two legs: the caller's payment, followed by the counterparty's payment.
    pub(super) legs: Vec<Leg>,
    /// The reference under which the counterparty proposed or offered the trade.
    pub(super) counterparty_reference: ReferenceForms,
}

impl ValidatedTrade {
    /// The terms that the caller proposes or offers. Desks and wallets derive the same terms from the reference.
    pub(super) fn build_terms(&self, call: &WriteCallContext) -> Terms {
        Terms::referenced(self.legs.clone(), &call.account.party(), call.reference_forms.plain())
    }

    pub(super) fn to_settlement(&self, call: &WriteCallContext, committed: Settled, terms: &Terms) -> Settlement {
        let Trade { counterparty, amount_to_deliver: deliver, amount_to_receive: receive, .. } = &self.trade;
        let transfer =
            |leg: &Leg| Transfer::new(leg, if leg.payer == *counterparty { receive } else { deliver }.asset());
        Settlement {
            terms: Some(terms.id()),
            ..call.build_settlement(committed, terms.legs.iter().map(transfer).collect())
        }
    }
}

//! Redemptions. A reference can label only a payment, so the issuer pays itself and then destroys the paid output, in
//! one atomic group. The command-line wallet redeems in the same way.

use ledger::{EventKind, Leg, TransactionId};
use proto::convert::Consistency;
use seams::compiled_once;

use super::reads::body_of;
use super::write::{Call, Write};
use super::{Account, Amount, Asset, Error, Kind, Settlement, Transfer};
use crate::connection::idempotency::has_content;
use crate::transaction::builder::chain;

impl Account {
    /// Destroys units of this party's own asset out of its balance. To redeem a holder's funds, have the holder pay them first.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// alice.redeem("withdrawal-2", usd.amount("250")?).await?;
    /// assert_eq!(alice.balance(&usd).await?.total(), &usd.amount("750")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`super::ErrorKind::Invalid`] if the asset has another issuer. Otherwise as [`Self::pay`].
    #[compiled_once]
    pub async fn redeem(&self, reference: &str, amount: Amount) -> Result<Settlement, Error> {
        let leg = amount.leg(self.party(), self.party())?;
        if leg.asset.issuer != self.party() {
            return Err(Error::invalid(format_args!(
                "only its issuer can redeem {}: pay the amount to the issuer",
                leg.asset
            )));
        }
        self.write(reference, Redemption { leg, asset: amount.asset().clone() }).await
    }

    /// Determines whether an issuer's payment to itself is a redemption. Only the transaction body shows this, so a
    /// pruned transaction yields [`Kind::Other`].
    pub(super) async fn kind_of_own_payment(&self, transaction: TransactionId) -> Result<Kind, Error> {
        Ok(match body_of(self.client(), transaction, Consistency::Linearizable).await? {
            Some(body) if body.atomic.is_some() => Kind::Redemption,
            Some(_) => Kind::Payment,
            None => Kind::Other,
        })
    }
}

struct Redemption {
    leg: Leg,
    asset: Asset,
}

impl Write for Redemption {
    type Output = Settlement;

    async fn attempt(&self, call: &Call) -> Result<Settlement, Error> {
        let (Leg { payer: issuer, asset, quantity, .. }, strategy) = (self.leg, call.account.strategy()?);
        let loan = strategy.borrow_for(self.leg).await.map_err(|fault| self.asset.explain(fault))?;
        let mut redemption = call.begin().await?;
        let mut payment = redemption.clone();
        loan.add_to(payment.transfer(issuer, issuer, asset, quantity).reference(issuer, call.reference()?));
        let group = payment
            .into_prepared()
            .and_then(|payment| chain(payment, redemption.redeem(asset, issuer, quantity)))
            .map_err(Error::unsettled)?;
        let payment = group[0].body().clone();
        let outcome = call.submit(group).await?;
        loan.conclude_chain(&strategy, &payment, outcome.clone()).await;
        let settlement = call.settlement(call.committed(outcome)?, vec![Transfer::new(&self.leg, &self.asset)]);
        Ok(Settlement { kind: Kind::Redemption, transaction: payment.id(), ..settlement })
    }

    async fn find(&self, call: &Call) -> Result<Option<Settlement>, Error> {
        match call.original(call.status().await?, |event| has_content(event, EventKind::Paid, &[self.leg])).await? {
            Some(other) if other.kind == Kind::Payment => Err(Error::conflict(other)),
            found => Ok(found),
        }
    }
}

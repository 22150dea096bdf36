//! Redemptions. A reference can label only a payment, so the issuer pays itself and then destroys the paid output, in
//! one atomic group. The command-line wallet redeems in the same way.

use ledger::{EventKind, Leg, TransactionId};
use proto::convert::Consistency;
use seams::compiled_once;

use super::reads::fetch_body;
use super::write::{WriteCallContext, WriteOperation};
use super::{Account, Amount, Asset, Error, Kind, Settlement, Transfer};
use crate::connection::idempotency::matches_kind_and_legs;
use crate::transaction::builder::build_chained_atomic_group;

impl Account {
    /// Destroys units of an asset that this party issues, taking them from its own balance. To redeem a holder's funds,
    /// have the holder pay them to this party first.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// alice.redeem("withdrawal-2", usd.amount("250")?).await?;
    /// assert_eq!(alice.balance(&usd).await?.total(), &usd.amount("750")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`super::ErrorKind::Invalid`] if the asset has another issuer, or any error of [`Self::pay`].
    #[compiled_once]
    pub async fn redeem(&self, reference: &str, amount: Amount) -> Result<Settlement, Error> {
        let leg = amount.to_leg(self.party(), self.party())?;
        if leg.asset.issuer != self.party() {
            return Err(Error::invalid_argument(format_args!(
                "only its issuer can redeem {}: pay the amount to the issuer",
                leg.asset
            )));
        }
        self.write(reference, RedemptionOperation { leg, asset: amount.asset().clone() }).await
    }

    /// Determines whether an issuer's payment to itself is a redemption. Only the transaction body shows this, so a
    /// pruned transaction yields [`Kind::Other`].
    pub(super) async fn classify_self_payment(&self, transaction: TransactionId) -> Result<Kind, Error> {
        Ok(match fetch_body(self.client(), transaction, Consistency::Linearizable).await? {
            Some(body) if body.atomic.is_some() => Kind::Redemption,
            Some(_) => Kind::Payment,
            None => Kind::Other,
        })
    }
}

struct RedemptionOperation {
    leg: Leg,
    asset: Asset,
}

impl WriteOperation for RedemptionOperation {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let (Leg { payer: issuer, asset, quantity, .. }, strategy) = (self.leg, call.account.funding_strategy()?);
        let reservation =
            strategy.reserve_for_payment(self.leg).await.map_err(|fault| self.asset.payment_error(fault))?;
        let mut redemption = call.begin_transaction().await?;
        let mut payment = redemption.clone();
        reservation.add_to(payment.transfer(issuer, issuer, asset, quantity).reference(issuer, call.reference()?));
        let group = payment
            .into_prepared()
            .and_then(|payment| build_chained_atomic_group(payment, redemption.redeem(asset, issuer, quantity)))
            .map_err(Error::from_unsettled)?;
        let payment = group[0].body().clone();
        let outcome = call.submit(group).await?;
        reservation.finish_with_atomic_group_outcome(&strategy, &payment, outcome.clone()).await;
        let settlement =
            call.build_settlement(call.require_committed(outcome)?, vec![Transfer::new(&self.leg, &self.asset)]);
        Ok(Settlement { kind: Kind::Redemption, transaction: payment.id(), ..settlement })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        match call
            .find_original_settlement(call.reference_status().await?, |event| {
                matches_kind_and_legs(event, EventKind::Paid, &[self.leg])
            })
            .await?
        {
            Some(other) if other.kind == Kind::Payment => Err(Error::reference_conflict(other)),
            found => Ok(found),
        }
    }
}

//! Operations that need no counterparty's consent: paying, issuing, redeeming and defining an asset.

use ledger::note::DECIMALS_MAX;
use ledger::{AssetDescription, AssetType, Limits, Party, Terms};
use proto::convert::Proposal;
use seams::compiled_once;

use super::referenced::ReferencedWrite;
use super::write::{WriteCallContext, WriteOperation};
use super::{Account, Amount, Asset, Error, ErrorKind, Settlement};
use crate::funding::strategy::Request;
use crate::quoted_text;
use crate::write::{FirstStep, Write};

impl Account {
    /// Pays another party. Repeating the call returns the original payment.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.pay("invoice-17", bob.party(), usd.amount("100.50")?).await?;
    /// assert_eq!(bob.balance(&usd).await?.available().to_string(), "100.50 USD");
    /// # });
    /// ```
    ///
    /// # Errors
    /// Code 400 if the funds are insufficient, or 401 if open proposals lock them. Funds that arrive during the call
    /// may not count.
    #[compiled_once]
    pub async fn pay(&self, reference: &str, to: Party, amount: Amount) -> Result<Settlement, Error> {
        let leg = amount.to_leg(self.party(), to)?;
        let (call, add_reference) =
            (self.new_write_context(reference)?, |error: Error| error.with_reference(reference));
        let write = Write::pay(leg);
        let payment = ReferencedWrite::new(write.clone(), amount);
        let (mut slot, mut step) = (call.join_reference_queue(), FirstStep::Attempt);
        // Make the first attempt without spawning a task, which would cost as much CPU time as funding the payment. The
        // strategy completes the attempt even if the caller stops polling, so a task is needed only after a failure.
        if !call.needs_duplicate_check().map_err(add_reference)? && !slot.0.must_wait() {
            let request = Request::pay(leg.payer, to, leg.asset, leg.quantity, 0);
            let pending = call.enqueue_with_funding_strategy(request, Some(Box::new(slot))).map_err(add_reference)?;
            match self.wait_for_background_work(pending, call.deadline).await.map_err(add_reference)? {
                Ok(settled) => return Ok(payment.to_settlement(&call, &write, settled)),
                Err(fault) => step = FirstStep::Recover(call.funding_error(&write, &payment.amounts, fault)),
            }
            slot = call.join_reference_queue();
        }
        Box::pin(call.spawn_and_wait(payment, slot, step)).await.map_err(add_reference)
    }

    /// Makes up to 64 payments atomically, in any assets. A repeated call may list the payments in any order. Each
    /// receiver can see all of the payments, even on a private ledger.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// let platform = Key::from_seed([3; 32]).party();
    /// alice.pay_many("sale-9", &[(bob.party(), usd.amount("97")?), (platform, usd.amount("3")?)]).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the list is empty, is too long or pays this party, or any error of [`Self::pay`].
    #[compiled_once]
    pub async fn pay_many(&self, reference: &str, payments: &[(Party, Amount)]) -> Result<Settlement, Error> {
        let (count, count_max) = (payments.len(), Limits::V1.legs_max);
        if !(1..=count_max).contains(&count) {
            return Err(Error::invalid_argument(format_args!(
                "`pay_many` takes 1 to {count_max} payments, not {count}. To exceed that limit, call `pay` concurrently, with a reference for each"
            )));
        }
        if payments.iter().any(|(to, _)| *to == self.party()) {
            return Err(Error::invalid_argument("`pay_many` cannot pay the payer itself: remove that payment"));
        }
        if let [(to, amount)] = payments {
            return self.pay(reference, *to, amount.clone()).await;
        }
        let legs: Vec<_> =
            payments.iter().map(|(to, amount)| amount.to_leg(self.party(), *to)).collect::<Result<_, _>>()?;
        let define = move |call: &WriteCallContext| {
            let terms = Terms::referenced(legs.clone(), &call.account.party(), call.reference_forms.plain());
            Write::Request(Request::Settle(Proposal { terms, allocations: Vec::new() }))
        };
        let amounts = payments.iter().map(|(_, amount)| amount.clone()).collect();
        self.write(reference, ReferencedWrite { define: Box::new(define), amounts }).await
    }

    /// Creates new units of this party's own asset, and pays them to `to`.
    ///
    /// ```
    /// # client::example!(alice, bob, usd => {
    /// alice.issue("deposit-4", bob.party(), usd.amount("250")?).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::Invalid`] if the asset has another issuer.
    #[compiled_once]
    pub async fn issue(&self, reference: &str, to: Party, amount: Amount) -> Result<Settlement, Error> {
        let leg = amount.to_leg(self.party(), to)?;
        if leg.asset.issuer != self.party() {
            return Err(Error::invalid_argument(format_args!(
                "only its issuer can issue {}: use the issuer's account",
                leg.asset
            )));
        }
        self.write(reference, ReferencedWrite::new(Write::Issue(leg), amount)).await
    }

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
    /// [`ErrorKind::Invalid`] if the asset has another issuer, or any error of [`Self::pay`].
    #[compiled_once]
    pub async fn redeem(&self, reference: &str, amount: Amount) -> Result<Settlement, Error> {
        let leg = amount.to_leg(self.party(), self.party())?;
        if leg.asset.issuer != self.party() {
            return Err(Error::invalid_argument(format_args!(
                "only its issuer can redeem {}: pay the amount to the issuer",
                leg.asset
            )));
        }
        self.write(reference, ReferencedWrite::new(Write::Redeem(leg), amount)).await
    }

    /// Permanently sets the name and decimals of an asset that this party issues. The symbol acts as the idempotency
    /// key, so the call is safe to repeat.
    ///
    /// ```
    /// # client::example!(alice, bob => {
    /// let eur = alice.define_asset("EUR", "Euro", 2).await?;
    /// alice.issue("deposit-5", bob.party(), eur.amount("9.99")?).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// [`ErrorKind::ReferenceConflict`] if the symbol already has a different definition.
    #[compiled_once]
    pub async fn define_asset(&self, symbol: &str, name: &str, decimals: u8) -> Result<Asset, Error> {
        let asset = AssetType { issuer: self.party(), symbol: symbol.parse().map_err(Error::invalid_argument)? };
        let name = name.parse().map_err(|fault| Error::invalid_argument(format_args!("the asset's name {fault}")))?;
        if decimals > DECIMALS_MAX {
            return Err(Error::invalid_argument(format_args!("an asset can have at most {DECIMALS_MAX} decimals")));
        }
        self.write(symbol, AssetDescription { asset, name, decimals }).await
    }
}

impl WriteOperation for AssetDescription {
    type Output = Asset;

    // Always check first whether the asset is already defined. After references are pruned, the ledger would commit a
    // second definition but ignore it.
    fn needs_duplicate_check(&self, _call: &WriteCallContext, _is_recent_reference: bool) -> bool {
        true
    }

    async fn attempt(&self, call: &WriteCallContext) -> Result<Asset, Error> {
        call.execute(&Write::Describe(self.clone()), &[]).await?;
        Ok(Asset::new(self.asset, Some(self.clone())))
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Asset>, Error> {
        let asset = call.account.ledger().find_asset(self.asset).await?;
        let Some((name, decimals)) = asset.name().zip(asset.decimals()) else { return Ok(None) };
        if (name, decimals) == (self.name.as_str(), self.decimals) {
            return Ok(Some(asset));
        }
        let message = format!(
            "the asset is already defined as {} with {decimals} decimals: use another symbol",
            quoted_text(name)
        );
        Err(Error::with_code(ErrorKind::ReferenceConflict, (421, "NameTaken"), message))
    }
}

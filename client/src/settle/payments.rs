//! Writes that involve no counterparty's consent: payments, issues and asset definitions.

use ledger::note::DECIMALS_MAX;
use ledger::{AssetDescription, AssetType, EventKind, Leg, Party, Terms};
use proto::convert::Proposal;
use seams::compiled_once;

use super::write::{Call, Committed, Write};
use super::{Account, Amount, Asset, Error, ErrorKind, Settlement, Transfer};
use crate::connection::idempotency::has_content;
use crate::funding::strategy::Request;
use crate::quoted_text;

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
    /// Code 400 if the funds are insufficient, or 401 if open proposals lock them. Funds that arrive during the call may not count.
    #[compiled_once]
    pub async fn pay(&self, reference: &str, to: Party, amount: Amount) -> Result<Settlement, Error> {
        let payment = Payment { kind: EventKind::Paid, leg: amount.leg(self.party(), to)?, amount };
        let (call, named) = (self.call(reference)?, |error: Error| error.with_reference(reference));
        let (mut turn, mut failure) = (call.take_turn(), None);
        // A task per payment would cost as much CPU time as the strategy itself. The strategy completes an attempt without
        // the caller, so only a failure needs a task.
        if !call.must_read_first().map_err(named)? && !turn.0.must_wait() {
            let pending = call.enqueue(payment.request(), Some(Box::new(turn))).map_err(named)?;
            match self.wait_for(pending, call.deadline).await.map_err(named)? {
                Ok(settled) => return Ok(payment.settlement(&call, (settled.transaction, settled.batch))),
                Err(fault) => (turn, failure) = (call.take_turn(), Some(payment.amount.asset().explain(fault))),
            }
        }
        Box::pin(call.spawn(payment, turn, failure)).await.map_err(named)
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
        let leg = amount.leg(self.party(), to)?;
        if leg.asset.issuer != self.party() {
            return Err(Error::invalid(format_args!(
                "only its issuer can issue {}: use the issuer's account",
                leg.asset
            )));
        }
        self.write(reference, Payment { kind: EventKind::Issued, leg, amount }).await
    }

    /// Permanently sets the name and decimals of an asset that this party issues. The symbol identifies the call, so it is safe
    /// to repeat.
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
        let asset = AssetType { issuer: self.party(), symbol: symbol.parse().map_err(Error::invalid)? };
        let name = name.parse().map_err(|fault| Error::invalid(format_args!("the asset's name {fault}")))?;
        if decimals > DECIMALS_MAX {
            return Err(Error::invalid(format_args!("an asset can have at most {DECIMALS_MAX} decimals")));
        }
        self.write(symbol, AssetDescription { asset, name, decimals }).await
    }
}

struct Payment {
    kind: EventKind,
    leg: Leg,
    amount: Amount,
}

impl Payment {
    fn request(&self) -> Request {
        Request::Settle(Proposal { terms: Terms { legs: vec![self.leg], nonce: 0 }, allocations: Vec::new() })
    }

    fn settlement(&self, call: &Call, committed: Committed) -> Settlement {
        call.settlement(committed, vec![Transfer::new(&self.leg, self.amount.asset())])
    }
}

impl Write for Payment {
    type Output = Settlement;

    async fn attempt(&self, call: &Call) -> Result<Settlement, Error> {
        let (leg, asset) = (&self.leg, self.amount.asset());
        let committed = if self.kind == EventKind::Issued {
            let reference = call.reference()?;
            Box::pin(call.send(|transaction| {
                transaction.issue(leg.asset, leg.receiver, leg.quantity).reference(leg.payer, reference);
            }))
            .await?
        } else {
            call.fund(self.request(), asset).await?
        };
        Ok(self.settlement(call, committed))
    }

    async fn find(&self, call: &Call) -> Result<Option<Settlement>, Error> {
        call.original(call.status().await?, |event| has_content(event, self.kind, &[self.leg])).await
    }
}

impl Write for AssetDescription {
    type Output = Asset;
    // once references are pruned, the ledger commits a second description but keeps the first
    const READS_FIRST: bool = true;

    async fn attempt(&self, call: &Call) -> Result<Asset, Error> {
        call.send(|transaction| _ = transaction.describe(self.clone())).await?;
        Ok(Asset::new(self.asset, Some(self.clone())))
    }

    async fn find(&self, call: &Call) -> Result<Option<Asset>, Error> {
        let asset = call.account.ledger().find_asset(self.asset).await?;
        let Some((name, decimals)) = asset.name().zip(asset.decimals()) else { return Ok(None) };
        if (name, decimals) == (self.name.as_str(), self.decimals) {
            return Ok(Some(asset));
        }
        let message = format!(
            "the asset is already defined as {} with {decimals} decimals: use another symbol",
            quoted_text(name)
        );
        Err(Error::coded(ErrorKind::ReferenceConflict, (421, "NameTaken"), message))
    }
}

//! Operations that need no counterparty's consent: paying, issuing and defining an asset.

use std::collections::BTreeMap;

use ledger::note::DECIMALS_MAX;
use ledger::{AssetDescription, AssetType, EventKind, Leg, Limits, Party, Terms};
use proto::convert::Proposal;
use seams::compiled_once;

use super::write::{CommittedTransaction, WriteCallContext, WriteOperation};
use super::{Account, Amount, Asset, Error, ErrorKind, Kind, Settlement, Transfer};
use crate::connection::idempotency::matches_kind_and_legs;
use crate::funding::legs::required_funds;
use crate::funding::strategy::Request;
use crate::quoted_text;
use crate::transaction::faults::{Shortage, Unsettled};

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
        let payment = PaymentOperation { kind: EventKind::Paid, leg: amount.to_leg(self.party(), to)?, amount };
        let (call, add_reference) =
            (self.new_write_context(reference)?, |error: Error| error.with_reference(reference));
        let (mut slot, mut failure) = (call.join_reference_queue(), None);
        // Make the first attempt without spawning a task, which would cost as much CPU time as funding the payment. The
        // strategy completes the attempt even if the caller stops polling, so a task is needed only after a failure.
        if !call.needs_duplicate_check().map_err(add_reference)? && !slot.0.must_wait() {
            let pending = call
                .enqueue_with_funding_strategy(payment.to_request(), Some(Box::new(slot)))
                .map_err(add_reference)?;
            match self.wait_for_background_work(pending, call.deadline).await.map_err(add_reference)? {
                Ok(settled) => return Ok(payment.to_settlement(&call, settled.into())),
                Err(fault) => {
                    (slot, failure) = (call.join_reference_queue(), Some(payment.amount.asset().payment_error(fault)))
                }
            }
        }
        Box::pin(call.spawn_and_wait(payment, slot, failure)).await.map_err(add_reference)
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
        let legs = payments.iter().map(|(to, amount)| amount.to_leg(self.party(), *to)).collect::<Result<_, _>>()?;
        let assets = payments.iter().map(|(_, amount)| (amount.asset().id(), amount.asset().clone())).collect();
        self.write(reference, AtomicPaymentsOperation { legs, assets_by_type: assets }).await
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
        self.write(reference, PaymentOperation { kind: EventKind::Issued, leg, amount }).await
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

struct PaymentOperation {
    kind: EventKind,
    leg: Leg,
    amount: Amount,
}

impl PaymentOperation {
    fn to_request(&self) -> Request {
        Request::Settle(Proposal { terms: Terms { legs: vec![self.leg], nonce: 0 }, allocations: Vec::new() })
    }

    fn to_settlement(&self, call: &WriteCallContext, committed: CommittedTransaction) -> Settlement {
        call.build_settlement(committed, vec![Transfer::new(&self.leg, self.amount.asset())]).with_event_kind(self.kind)
    }
}

impl WriteOperation for PaymentOperation {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let (leg, asset) = (&self.leg, self.amount.asset());
        let committed_transaction = if self.kind == EventKind::Issued {
            let reference = call.reference()?;
            Box::pin(call.build_and_submit(|transaction| {
                transaction.issue(leg.asset, leg.receiver, leg.quantity).reference(leg.payer, reference);
            }))
            .await?
        } else {
            call.fund_and_submit(self.to_request(), asset).await?
        };
        Ok(self.to_settlement(call, committed_transaction))
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        match call
            .find_original_settlement(call.reference_status().await?, |event| {
                matches_kind_and_legs(event, self.kind, &[self.leg])
            })
            .await?
        {
            Some(other) if other.kind == Kind::Redemption => Err(Error::reference_conflict(other)),
            found => Ok(found),
        }
    }
}

/// The operation that implements `pay_many`: several payments that settle atomically as the legs of one set of terms.
struct AtomicPaymentsOperation {
    legs: Vec<Leg>,
    assets_by_type: BTreeMap<AssetType, Asset>,
}

impl AtomicPaymentsOperation {
    /// Converts a failure to an [`Error`]. A `Shortage` does not name its asset, so the asset is inferred from the
    /// required amount if that is unambiguous.
    fn payment_error(&self, terms: &Terms, fault: Unsettled) -> Error {
        if let Unsettled::Shortage(
            Shortage::Insufficient { wanted: required, .. } | Shortage::Locked { wanted: required, .. },
        ) = fault
        {
            let mut needs = required_funds(terms, &Vec::from_iter((0..).take(self.legs.len()))).unwrap_or_default();
            needs.retain(|(_, needed)| *needed == required);
            if let [(asset, _)] = needs[..] {
                return self.assets_by_type[&asset].payment_error(fault);
            }
        }
        Error::from_unsettled(fault)
    }
}

impl WriteOperation for AtomicPaymentsOperation {
    type Output = Settlement;

    async fn attempt(&self, call: &WriteCallContext) -> Result<Settlement, Error> {
        let terms = Terms::referenced(self.legs.clone(), &call.account.party(), call.reference_forms.plain());
        let request = Request::Settle(Proposal { terms: terms.clone(), allocations: Vec::new() });
        let settled = call
            .enqueue_with_funding_strategy(request, None)?
            .await
            .map_err(|fault| self.payment_error(&terms, fault))?;
        Ok(Settlement {
            terms: Some(terms.id()),
            ..call.build_settlement(settled.into(), Transfer::from_legs(&self.legs, &self.assets_by_type))
        })
    }

    async fn find_existing_result(&self, call: &WriteCallContext) -> Result<Option<Settlement>, Error> {
        call.find_original_settlement(call.reference_status().await?, |event| {
            matches_kind_and_legs(event, EventKind::Settled, &self.legs)
        })
        .await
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
        call.build_and_submit(|transaction| _ = transaction.describe(self.clone())).await?;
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

//! The Python binding of [`settle::Account`].

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use client::settle::{self, ErrorKind, SwapStep};
use ledger::identifier::canonical_bytes;
use pyo3::prelude::*;

use crate::call::Call;
use crate::connection::Connection;
use crate::controller::Controller;
use crate::events::Events;
use crate::failure::{BindingResult, Failure};
use crate::keys::KeySigner;
use crate::policy::{PolicyStatus, change_from_bytes, encode_changes, public_key_from_text, recovery_fields};
use crate::runtime::ProcessBound;
use crate::values::{AmountFields, Party, Settlement, amount_fields, parse_cursor};

/// An amount passed from Python: the asset id, the number of decimals that Python assumed, and the quantity in minor
/// units.
type AmountArgument = (String, Option<u8>, String);
/// A trade passed from Python: the amounts to deliver and receive, the time until expiry in milliseconds, and the
/// counterparty's reference.
type TradeArgument = (AmountArgument, AmountArgument, Option<u64>, Option<String>);

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Account(ProcessBound<Arc<AccountHandle>>);

struct AccountHandle {
    connection: Arc<Connection>,
    account: settle::Account,
    /// The account's timeout, if it overrides the connection's timeout.
    timeout: Option<Duration>,
}

impl AccountHandle {
    async fn resolve_amount(&self, (id, decimals, minor_units): AmountArgument) -> BindingResult<settle::Amount> {
        let matches = |asset: &settle::Asset| decimals.is_none() || asset.decimals() == decimals;
        let asset = match self.connection.cached_asset(&id).filter(matches) {
            Some(asset) => asset,
            None => Box::pin(self.fetch_asset_for_write(&id)).await?,
        };
        if !matches(&asset) {
            return Err(Failure::invalid(format_args!(
                "{id} has different decimals on this ledger: create the amount from ledger.asset()"
            )));
        }
        let minor_units = minor_units.parse().map_err(|_overflow| Failure::invalid(client::AmountFault::TooLarge))?;
        Ok(asset.minor_units(minor_units)?)
    }

    /// Fetches the asset for a write operation. If the ledger is unavailable, reports an unknown outcome, because an
    /// earlier attempt with the same reference may have committed.
    async fn fetch_asset_for_write(&self, id: &str) -> BindingResult<settle::Asset> {
        match tokio::time::timeout(self.timeout.unwrap_or(Duration::MAX), self.connection.fetch_asset(id)).await {
            Ok(Err(failure)) if failure.kind == ErrorKind::Unavailable => {
                Err(Failure::outcome_unknown(failure.message))
            }
            Ok(result) => result,
            Err(_elapsed) => Err(Failure::outcome_unknown("no node responded in time")),
        }
    }

    async fn resolve_trade(
        &self,
        counterparty: ledger::Party,
        argument: TradeArgument,
    ) -> BindingResult<settle::Trade> {
        let (deliver, receive, expires_in_ms, their_reference) = argument;
        let mut trade =
            settle::Trade::new(counterparty, self.resolve_amount(deliver).await?, self.resolve_amount(receive).await?);
        if let Some(millis) = expires_in_ms {
            trade = trade.expires_in(Duration::from_millis(millis));
        }
        if let Some(reference) = their_reference {
            trade = trade.their_reference(&reference);
        }
        Ok(trade)
    }
}

#[derive(IntoPyObject)]
enum PythonSwapStep {
    Send(Vec<u8>),
    Settled(Settlement),
}

impl From<SwapStep> for PythonSwapStep {
    fn from(step: SwapStep) -> Self {
        match step {
            SwapStep::Send(message) => Self::Send(message),
            SwapStep::Settled(settlement) => Self::Settled(Settlement(settlement)),
        }
    }
}

pub(crate) fn balance_fields(balance: &settle::Balance) -> (AmountFields, AmountFields, String, Option<&'static str>) {
    let restriction = balance.restriction().map(settle::Restriction::name);
    (
        amount_fields(balance.available()),
        amount_fields(balance.locked()),
        balance.cursor().to_string(),
        restriction,
    )
}

impl Account {
    pub(crate) fn new(connection: Arc<Connection>, account: settle::Account) -> Self {
        Self(ProcessBound::new(Arc::new(AccountHandle { connection, account, timeout: None })))
    }

    pub(crate) fn sdk_account(&self) -> BindingResult<&settle::Account> {
        Ok(&self.0.get()?.account)
    }

    fn handle(&self) -> BindingResult<Arc<AccountHandle>> {
        self.0.get().cloned()
    }
}

#[pymethods]
impl Account {
    fn party(&self) -> BindingResult<String> {
        Ok(self.0.get()?.account.party().to_string())
    }

    fn with_limits(&self, timeout_ms: Option<u64>, not_after_ms: Option<u64>) -> BindingResult<Self> {
        let (handle, timeout) = (self.0.get()?, timeout_ms.map(Duration::from_millis));
        let mut account = handle.account.clone();
        if let Some(timeout) = timeout {
            account = account.timeout(timeout);
        }
        if let Some(millis) = not_after_ms {
            account = account.not_after(UNIX_EPOCH + Duration::from_millis(millis));
        }
        Ok(Self(self.0.bind_to_same_process(Arc::new(AccountHandle {
            connection: Arc::clone(&handle.connection),
            account,
            timeout,
        }))))
    }

    fn define_asset(&self, symbol: String, name: String, decimals: i64) -> BindingResult<Call> {
        // Map out-of-range values to `u8::MAX`, which the SDK refuses with a message that states the valid limit.
        let decimals = u8::try_from(decimals).unwrap_or(u8::MAX);
        let handle = self.handle()?;
        Ok(Call::uncancellable(async move {
            let asset = handle.account.define_asset(&symbol, &name, decimals).await?;
            Ok(handle.connection.cache_asset(&asset))
        }))
    }

    fn issue(&self, reference: String, to: &Party, amount: AmountArgument) -> BindingResult<Call> {
        let (handle, to) = (self.handle()?, to.0);
        Ok(Call::uncancellable(async move {
            let amount = handle.resolve_amount(amount).await?;
            Ok(Settlement(handle.account.issue(&reference, to, amount).await?))
        }))
    }

    fn pay(&self, reference: String, to: &Party, amount: AmountArgument) -> BindingResult<Call> {
        let (handle, to) = (self.handle()?, to.0);
        Ok(Call::uncancellable(async move {
            let amount = handle.resolve_amount(amount).await?;
            Ok(Settlement(handle.account.pay(&reference, to, amount).await?))
        }))
    }

    fn pay_many(&self, reference: String, payments: Vec<(Bound<'_, Party>, AmountArgument)>) -> BindingResult<Call> {
        let handle = self.handle()?;
        let payments: Vec<_> = payments.into_iter().map(|(to, amount)| (to.get().0, amount)).collect();
        Ok(Call::uncancellable(async move {
            let mut resolved = Vec::new();
            for (to, amount) in payments {
                resolved.push((to, handle.resolve_amount(amount).await?));
            }
            Ok(Settlement(handle.account.pay_many(&reference, &resolved).await?))
        }))
    }

    fn redeem(&self, reference: String, amount: AmountArgument) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::uncancellable(async move {
            Ok(Settlement(handle.account.redeem(&reference, handle.resolve_amount(amount).await?).await?))
        }))
    }

    fn force(
        &self,
        reference: String,
        controller: &Controller,
        from_: &Party,
        to: &Party,
        amount: AmountArgument,
    ) -> BindingResult<Call> {
        let (handle, controller, from, to) = (self.handle()?, controller.sdk_controller()?, from_.0, to.0);
        Ok(Call::uncancellable(async move {
            Ok(Settlement(
                handle.account.force(&reference, &controller, from, to, handle.resolve_amount(amount).await?).await?,
            ))
        }))
    }

    fn hold(&self, reference: String, to: &Party, amount: AmountArgument, expires_in_ms: u64) -> BindingResult<Call> {
        let (handle, to, expires_in) = (self.handle()?, to.0, Duration::from_millis(expires_in_ms));
        Ok(Call::uncancellable(async move {
            Ok(Settlement(
                handle.account.hold(&reference, to, handle.resolve_amount(amount).await?, expires_in).await?,
            ))
        }))
    }

    fn capture(
        &self,
        reference: String,
        payer: &Party,
        their_reference: Option<String>,
        amount: Option<AmountArgument>,
    ) -> BindingResult<Call> {
        let (handle, payer) = (self.handle()?, payer.0);
        Ok(Call::uncancellable(async move {
            let (account, theirs) = (&handle.account, their_reference.as_deref());
            Ok(Settlement(match amount {
                Some(amount) => {
                    account.capture_part(&reference, payer, theirs, handle.resolve_amount(amount).await?).await?
                }
                None => account.capture(&reference, payer, theirs).await?,
            }))
        }))
    }

    fn transfer(
        &self,
        reference: String,
        payments: Vec<(Bound<'_, Self>, Bound<'_, Party>, AmountArgument)>,
        captures: Vec<(Bound<'_, Party>, Option<String>, AmountArgument)>,
    ) -> BindingResult<Call> {
        let handle = self.handle()?;
        let payments = payments.into_iter().map(|(from, to, amount)| Ok((from.get().handle()?, to.get().0, amount)));
        let payments = payments.collect::<BindingResult<Vec<_>>>()?;
        let captures: Vec<_> =
            captures.into_iter().map(|(from, theirs, amount)| (from.get().0, theirs, amount)).collect();
        Ok(Call::uncancellable(async move {
            let mut legs = settle::Legs::new();
            for (from, their_reference, amount) in captures {
                legs = legs.capture(from, their_reference.as_deref(), handle.resolve_amount(amount).await?);
            }
            for (from, to, amount) in payments {
                legs = legs.pay(&from.account, to, handle.resolve_amount(amount).await?);
            }
            Ok(Settlement(handle.account.transfer(&reference, &legs).await?))
        }))
    }

    fn merge(&self, id: String) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::cancellable(async move {
            Ok(handle.account.merge(&handle.connection.fetch_asset(&id).await?).await?)
        }))
    }

    fn propose(&self, reference: String, party: &Party, trade: TradeArgument) -> BindingResult<Call> {
        let (handle, party) = (self.handle()?, party.0);
        Ok(Call::uncancellable(async move {
            let trade = handle.resolve_trade(party, trade).await?;
            Ok(Settlement(handle.account.propose(&reference, &trade).await?))
        }))
    }

    fn accept(&self, reference: String, party: &Party, trade: TradeArgument) -> BindingResult<Call> {
        let (handle, party) = (self.handle()?, party.0);
        Ok(Call::uncancellable(async move {
            let trade = handle.resolve_trade(party, trade).await?;
            Ok(Settlement(handle.account.accept(&reference, &trade).await?))
        }))
    }

    fn offer(&self, reference: String, party: &Party, trade: TradeArgument) -> BindingResult<Call> {
        let (handle, party) = (self.handle()?, party.0);
        Ok(Call::uncancellable(async move {
            let trade = handle.resolve_trade(party, trade).await?;
            Ok(PythonSwapStep::from(handle.account.offer(&reference, &trade).await?))
        }))
    }

    fn countersign(
        &self,
        reference: String,
        party: &Party,
        trade: TradeArgument,
        offer: Vec<u8>,
    ) -> BindingResult<Call> {
        let (handle, party) = (self.handle()?, party.0);
        Ok(Call::uncancellable(async move {
            let trade = handle.resolve_trade(party, trade).await?;
            Ok(PythonSwapStep::from(handle.account.countersign(&reference, &trade, &offer).await?))
        }))
    }

    fn complete(
        &self,
        reference: String,
        party: &Party,
        trade: TradeArgument,
        acceptance: Vec<u8>,
    ) -> BindingResult<Call> {
        let (handle, party) = (self.handle()?, party.0);
        Ok(Call::uncancellable(async move {
            let trade = handle.resolve_trade(party, trade).await?;
            Ok(Settlement(handle.account.complete(&reference, &trade, &acceptance).await?))
        }))
    }

    fn reject(&self, their_reference: String, proposer: &Party) -> BindingResult<Call> {
        let (handle, proposer) = (self.handle()?, proposer.0);
        Ok(Call::uncancellable(async move {
            Ok(Settlement(handle.account.reject(&their_reference, proposer).await?))
        }))
    }

    fn withdraw(&self, reference: String) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::uncancellable(async move { Ok(Settlement(handle.account.withdraw(&reference).await?)) }))
    }

    fn wait(&self, reference: String) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::cancellable(async move { Ok(Settlement(handle.account.wait(&reference).await?)) }))
    }

    fn lookup(&self, reference: String, payer: &Party) -> BindingResult<Call> {
        let (handle, payer) = (self.handle()?, payer.0);
        Ok(Call::cancellable(async move {
            Ok(handle.account.lookup_from(&reference, payer).await?.map(Settlement))
        }))
    }

    fn proof(&self, reference: String, payer: &Party) -> BindingResult<Call> {
        let (handle, payer) = (self.handle()?, payer.0);
        Ok(Call::cancellable(async move { Ok(handle.account.proof_from(&reference, payer).await?) }))
    }

    fn proposals(&self) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::cancellable(async move {
            Ok(handle.account.proposals().await?.into_iter().map(Settlement).collect::<Vec<_>>())
        }))
    }

    fn balances(&self, at: Option<&str>) -> BindingResult<Call> {
        let (handle, at) = (self.handle()?, parse_cursor(at)?);
        Ok(Call::cancellable(async move {
            let balances = match at {
                Some(cursor) => handle.account.balances_at(&cursor).await?,
                None => handle.account.balances().await?,
            };
            Ok(balances.iter().map(balance_fields).collect::<Vec<_>>())
        }))
    }

    fn balance(&self, id: String) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::cancellable(async move {
            let asset = match handle.connection.cached_asset(&id).filter(|asset| asset.decimals().is_some()) {
                Some(asset) => asset,
                None => handle.connection.fetch_asset(&id).await?,
            };
            Ok(balance_fields(&handle.account.balance(&asset).await?))
        }))
    }

    /// Replaces the key `old` with `new`. `source` is the new key's location, if the account was opened from a file.
    fn rotate_key(&self, old: &str, new: &KeySigner, source: Option<String>) -> BindingResult<Call> {
        let (handle, old, new) = (self.handle()?, public_key_from_text(old)?, Arc::clone(&new.0));
        Ok(Call::uncancellable(async move {
            let rotation = match source {
                Some(source) => handle.account.rotate_key_in_file(old, source.parse()?).await?,
                None => handle.account.rotate_key(old, new).await?,
            };
            Ok((PolicyStatus(rotation.status), encode_changes(&rotation.changes), rotation.marker_secret))
        }))
    }

    fn sign_policy_change(&self, change: &[u8]) -> BindingResult<Call> {
        let (handle, mut change) = (self.handle()?, change_from_bytes(change)?);
        Ok(Call::cancellable(async move {
            handle.account.sign_policy_change(&mut change).await?;
            Ok(canonical_bytes(&change))
        }))
    }

    fn wait_for_recovery(&self) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::cancellable(async move { Ok(recovery_fields(handle.account.wait_for_recovery().await?)) }))
    }

    fn veto_recovery(&self) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::uncancellable(async move { Ok(PolicyStatus(handle.account.veto_recovery().await?)) }))
    }

    fn funded_proposals(&self) -> BindingResult<Call> {
        let handle = self.handle()?;
        Ok(Call::cancellable(async move {
            Ok(handle.account.funded_proposals().await?.into_iter().map(Settlement).collect::<Vec<_>>())
        }))
    }

    fn events(&self, py: Python<'_>, after: Option<&str>, until: Option<&str>) -> PyResult<Events> {
        Events::start(py, self.sdk_account()?.events(parse_cursor(after)?), until)
    }
}

//! Translates conformance test requests into calls to the Rust SDK, [`client::settle`].

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use client::settle::{self, Account, Amount, Asset, Ledger, Legs, Trade};
use client::verdict::FixedKeys;
use client::{Key, TlsFiles, TlsOwnFiles};
use futures::FutureExt;
use seams::sync::Mutex;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout, timeout_at};

use crate::policies::{self, status_json};
use crate::protocol::{
    Failure, RequestFields, Response, asset_json, balance_json, event_json, invalid_field, settlement_json,
    swap_step_json,
};
use crate::signer::ExternalSigner;

/// Executes conformance requests with the Rust SDK, independently of standard input and output. Clones share the
/// connection and the accounts.
#[derive(Debug, Clone, Default)]
pub struct Driver {
    connection: Arc<Mutex<Option<Arc<Connection>>>>,
}

#[derive(Debug)]
struct Connection {
    ledger: Ledger,
    accounts_by_name: Mutex<BTreeMap<String, Account>>,
    /// A cache of the assets whose decimals are known, by id. As in a real application, each asset is loaded once, so
    /// that creating an amount needs no request to a node.
    assets_by_id: Mutex<BTreeMap<String, Asset>>,
}

impl Driver {
    /// Creates a conformance driver that is already connected to `ledger`, for use in the simulator.
    #[must_use]
    pub fn with_ledger(ledger: Ledger) -> Self {
        Self { connection: Arc::new(Mutex::new(Some(Connection::new(ledger)))) }
    }

    /// Executes one conformance test request and returns the response. The request's `id` field is not required. Calls
    /// may run concurrently.
    ///
    /// # Errors
    /// If the SDK returns an error, the call is cancelled, or the request is malformed.
    pub async fn call(&self, request: Value) -> Response {
        let request = RequestFields(&request);
        let call = self.execute(request).boxed();
        match request.parse_duration_ms("cancel_after_ms")? {
            Some(delay) => timeout(delay, call).await.unwrap_or_else(|_elapsed| Err(Failure::cancelled())),
            None => call.await,
        }
    }

    async fn execute(&self, request: RequestFields<'_>) -> Response {
        match request.text("op")? {
            "connect" => {
                let connection = Connection::new(connect(request).boxed().await?);
                *self.connection.lock() = Some(connection);
                Ok(Value::Null)
            }
            "verify_proof" => verify_proof(request),
            operation => {
                let connection = self.connection.lock().clone();
                let connection =
                    connection.ok_or_else(|| Failure::invalid_request("send `connect` first".to_owned()))?;
                connection.call_ledger(operation, request).boxed().await
            }
        }
    }
}

impl Connection {
    fn new(ledger: Ledger) -> Arc<Self> {
        Arc::new(Self { ledger, accounts_by_name: Mutex::default(), assets_by_id: Mutex::default() })
    }

    async fn call_ledger(&self, operation: &str, request: RequestFields<'_>) -> Response {
        Ok(match operation {
            "account" => self.open_account(request).await?.party().to_string().into(),
            "asset" => asset_json(&self.load_asset(request.text("asset")?).await?),
            "cursor" => self.ledger.cursor().await?.to_string().into(),
            "earliest_cursor" => self.ledger.earliest_cursor().await?.to_string().into(),
            "cursor_at_time" => self
                .ledger
                .cursor_at_time(UNIX_EPOCH + Duration::from_millis(request.get("time_ms")?))
                .await?
                .to_string()
                .into(),
            "follow" => self.read_events(None, request).await?,
            "balances_at" => {
                let at = request.text("at")?.parse()?;
                let balances = self.ledger.balances_at(parse_parties(request)?, &at).await?;
                balances.values().flatten().map(balance_json).collect()
            }
            "address" => {
                let party: ledger::Party = request.parse("message")?;
                json!({ "address": party.address(), "party": party.to_string() })
            }
            "policy" => status_json(&self.ledger.policy(request.parse("party")?).await?),
            "prepare_change" => policies::prepare_change(&self.ledger.policy(request.parse("party")?).await?, request)?,
            "sign_change" => policies::change_json(&policies::sign(request).await?),
            "change_policy" => status_json(&self.ledger.change_policy(&policies::sign(request).await?).await?),
            "complete_recovery" => status_json(&self.ledger.complete_recovery(request.parse("party")?).await?),
            "close" => {
                self.ledger.close().await;
                Value::Null
            }
            _ => self.call_account(operation, request).boxed().await?,
        })
    }

    async fn call_account(&self, operation: &str, request: RequestFields<'_>) -> Response {
        let account = self.account(request)?;
        let reference = || request.text("reference");
        let amount = || self.parse_amount(request.object("amount"));
        let trade = || self.parse_trade(request);
        let message = || request.bytes::<Vec<u8>>("message");
        Ok(match operation {
            "define_asset" => {
                let (symbol, name) = (request.text("symbol")?, request.text("name")?);
                asset_json(&account.define_asset(symbol, name, request.get("decimals")?).await?)
            }
            "issue" => settlement_json(&account.issue(reference()?, request.parse("to")?, amount().await?).await?),
            "pay" => settlement_json(&account.pay(reference()?, request.parse("to")?, amount().await?).await?),
            "pay_many" => settlement_json(&account.pay_many(reference()?, &self.parse_payments(request).await?).await?),
            "redeem" => settlement_json(&account.redeem(reference()?, amount().await?).await?),
            "hold" => {
                let expires_in = Duration::from_millis(request.get("expires_in_ms")?);
                settlement_json(&account.hold(reference()?, request.parse("to")?, amount().await?, expires_in).await?)
            }
            "capture" => {
                let (from, their_reference) = (request.parse("counterparty")?, request.0["their_reference"].as_str());
                settlement_json(&match request.0["amount"].is_object() {
                    true => account.capture_part(reference()?, from, their_reference, amount().await?).await?,
                    false => account.capture(reference()?, from, their_reference).await?,
                })
            }
            "transfer" => settlement_json(&account.transfer(reference()?, &self.parse_legs(request).await?).await?),
            "merge" => account.merge(&self.get_or_load_asset(request.text("asset")?).await?).await?.into(),
            "propose" => settlement_json(&account.propose(reference()?, &trade().await?).await?),
            "accept" => settlement_json(&account.accept(reference()?, &trade().await?).await?),
            "reject" => settlement_json(&account.reject(reference()?, request.parse("counterparty")?).await?),
            "withdraw" => settlement_json(&account.withdraw(reference()?).await?),
            "offer" => swap_step_json(&account.offer(reference()?, &trade().await?).await?),
            "countersign" => swap_step_json(&account.countersign(reference()?, &trade().await?, &message()?).await?),
            "complete" => settlement_json(&account.complete(reference()?, &trade().await?, &message()?).await?),
            "wait" => settlement_json(&account.wait(reference()?).await?),
            "wait_for_attestation" => {
                self.ledger.wait_for_attestation(&account.wait(reference()?).await?).await?;
                Value::Null
            }
            "lookup" if request.0["payer"].is_string() => {
                account.lookup_from(reference()?, request.parse("payer")?).await?.as_ref().map(settlement_json).into()
            }
            "proof" if request.0["payer"].is_string() => {
                account.proof_from(reference()?, request.parse("payer")?).await?.into()
            }
            "lookup" => account.lookup(reference()?).await?.as_ref().map(settlement_json).into(),
            "proof" => account.proof(reference()?).await?.into(),
            "balance" => balance_json(&account.balance(&self.get_or_load_asset(request.text("asset")?).await?).await?),
            "balances" => match request.cursor("at")? {
                Some(at) => account.balances_at(&at).await?.iter().map(balance_json).collect(),
                None => account.balances().await?.iter().map(balance_json).collect(),
            },
            "proposals" => account.proposals().await?.iter().map(settlement_json).collect(),
            "funded_proposals" => account.funded_proposals().await?.iter().map(settlement_json).collect(),
            "rotate_key" => {
                let new = Arc::new(Key::from_seed(request.bytes("new")?));
                status_json(&account.rotate_key(request.parse("old")?, new).await?.status)
            }
            "wait_for_recovery" => account.wait_for_recovery().await?.attempt.into(),
            "veto_recovery" => status_json(&account.veto_recovery().await?),
            "events" => self.read_events(Some(account), request).await?,
            unknown => return Err(Failure::invalid_request(format!("unknown op {unknown}"))),
        })
    }

    async fn open_account(&self, request: RequestFields<'_>) -> Result<Account, Failure> {
        let key = || request.bytes("seed").map(Key::from_seed);
        let account = if request.0["keys"].is_array() {
            self.ledger.account_with_keys(request.parse("party")?, policies::parse_keys(request)?).await?
        } else if request.get::<Option<bool>>("external")?.unwrap_or_default() {
            let signer = ExternalSigner { key: key()?, fault: request.get("signer_fault")? };
            self.ledger.account_for(signer.key.party(), Arc::new(signer)).await?
        } else {
            self.ledger.account(key()?).await?
        };
        self.accounts_by_name.lock().insert(request.get("account")?, account.clone());
        Ok(account)
    }

    /// Returns the account that the request names, configured with the request's time limits.
    fn account(&self, request: RequestFields<'_>) -> Result<Account, Failure> {
        let name = request.text("account")?;
        let account = self.accounts_by_name.lock().get(name).cloned();
        let mut account = account.ok_or_else(|| Failure::invalid_request(format!("open the account {name} first")))?;
        if let Some(since_epoch) = request.parse_duration_ms("not_after_ms")? {
            account = account.not_after(UNIX_EPOCH + since_epoch);
        }
        if let Some(timeout) = request.parse_duration_ms("timeout_ms")? {
            account = account.timeout(timeout);
        }
        Ok(account)
    }

    async fn load_asset(&self, id: &str) -> Result<Asset, Failure> {
        let asset = self.ledger.asset(id).await?;
        if asset.decimals().is_some() {
            self.assets_by_id.lock().insert(id.to_owned(), asset.clone());
        }
        Ok(asset)
    }

    async fn get_or_load_asset(&self, id: &str) -> Result<Asset, Failure> {
        let cached_asset = self.assets_by_id.lock().get(id).cloned();
        match cached_asset {
            Some(asset) => Ok(asset),
            None => self.load_asset(id).await,
        }
    }

    async fn parse_amount(&self, amount: RequestFields<'_>) -> Result<Amount, Failure> {
        let asset = self.get_or_load_asset(amount.text("asset")?).await?;
        Ok(match amount.get::<Option<String>>("decimal")? {
            Some(decimal) => asset.amount(&decimal)?,
            None => asset.minor_units(amount.parse("minor_units")?)?,
        })
    }

    async fn parse_payments(&self, request: RequestFields<'_>) -> Result<Vec<(ledger::Party, Amount)>, Failure> {
        let mut payments = Vec::new();
        for payment in &request.get::<Vec<Value>>("payments")? {
            payments.push((
                RequestFields(payment).parse("to")?,
                self.parse_amount(RequestFields(&payment["amount"])).await?,
            ));
        }
        Ok(payments)
    }

    async fn parse_legs(&self, request: RequestFields<'_>) -> Result<Legs, Failure> {
        let mut legs = Legs::new();
        if request.0["counterparty"].is_string() {
            let (from, their_reference) = (request.parse("counterparty")?, request.0["their_reference"].as_str());
            legs = legs.capture(from, their_reference, self.parse_amount(request.object("amount")).await?);
        }
        for leg in request.get::<Vec<Value>>("legs")?.iter().map(RequestFields) {
            legs = legs.pay(&self.account(leg)?, leg.parse("to")?, self.parse_amount(leg.object("amount")).await?);
        }
        Ok(legs)
    }

    /// Reads the events of an account, or without one, of the parties in the request.
    async fn read_events(&self, account: Option<Account>, request: RequestFields<'_>) -> Response {
        let (after, until, limit) =
            (request.cursor("after")?, request.cursor("until")?, request.get::<usize>("limit")?);
        let deadline = Instant::now() + Duration::from_millis(request.get("wait_ms")?);
        let stream = match (account, request.get::<Option<Vec<String>>>("also")?) {
            (None, _) if request.0["parties"].is_null() => self.ledger.follow_all(after),
            (None, _) => self.ledger.follow(parse_parties(request)?, after)?,
            (Some(account), Some(names)) => {
                let other_accounts = names.iter().map(|name| self.account(RequestFields(&json!({ "account": name }))));
                self.ledger.events(&other_accounts.chain([Ok(account)]).collect::<Result<Vec<_>, _>>()?, after)?
            }
            (Some(account), None) => account.events(after),
        };
        let (mut stream, mut events) = (until.clone().into_iter().fold(stream, settle::Events::until), Vec::new());
        while events.len() < limit {
            match timeout_at(deadline, stream.next()).await {
                Ok(Ok(Some(event))) => events.push(event_json(&event)),
                Ok(Err(error)) if events.is_empty() || until.is_some() => return Err(error.into()),
                Err(_elapsed) if until.is_some() => return Err(Failure::cancelled()),
                Ok(Ok(None) | Err(_)) | Err(_) => break,
            }
        }
        Ok(events.into())
    }

    async fn parse_trade(&self, request: RequestFields<'_>) -> Result<Trade, Failure> {
        let deliver = self.parse_amount(request.object("deliver")).await?;
        let receive = self.parse_amount(request.object("receive")).await?;
        let mut trade = Trade::new(request.parse("counterparty")?, deliver, receive);
        if let Some(validity) = request.parse_duration_ms("expires_in_ms")? {
            trade = trade.expires_in(validity);
        }
        if let Some(reference) = request.get::<Option<String>>("their_reference")? {
            trade = trade.their_reference(&reference);
        }
        Ok(trade)
    }
}

fn parse_parties(request: RequestFields<'_>) -> Result<Vec<ledger::Party>, Failure> {
    let parties = request.get::<Vec<String>>("parties")?;
    parties.iter().map(|party| party.parse().map_err(|fault| invalid_field("parties", &fault))).collect()
}

async fn connect(request: RequestFields<'_>) -> Result<Ledger, Failure> {
    let mut builder = Ledger::builder(request.text("ledger")?).endpoints(request.get::<Vec<String>>("endpoints")?);
    if let Some(timeout) = request.parse_duration_ms("timeout_ms")? {
        builder = builder.timeout(timeout);
    }
    if let Some(authority) = request.get::<Option<PathBuf>>("ca")? {
        let identity = match request.get::<Option<PathBuf>>("cert")? {
            Some(certificate) => Some(TlsOwnFiles { certificate, key: request.get("key")? }),
            None => None,
        };
        builder = builder.tls(TlsFiles { authority, own: identity });
    }
    Ok(builder.connect().await?)
}

fn verify_proof(request: RequestFields<'_>) -> Response {
    let proof = match request.get::<Option<String>>("proof")? {
        Some(text) => text.into_bytes(),
        None => request.bytes("proof_hex")?,
    };
    let provers = request.get::<Option<Vec<String>>>("provers")?.unwrap_or_default();
    let keys = provers.iter().map(|key| key.parse::<ledger::Party>()).collect::<Result<_, _>>();
    let keys = keys.map_err(|fault| Failure::invalid_request(format!("invalid field provers: {fault}")))?;
    let mut trusted_keys = FixedKeys::new(request.parse("trusted")?).with_provers(keys, provers.len());
    Ok(settlement_json(&settle::verify_proof(&proof, &mut trusted_keys)?))
}

//! The Python binding of [`settle::Ledger`].

use std::collections::HashMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use client::settle::{self, LedgerBuilder};
use client::{PolicySigner, Signer, TlsFiles, TlsOwnFiles};
use futures::channel::mpsc;
use pyo3::prelude::*;
use seams::sync::Mutex;

use crate::account::{Account, balance_fields};
use crate::call::Call;
use crate::controller::Controller;
use crate::events::Events;
use crate::failure::{BindingResult, Failure};
use crate::keys::KeySigner;
use crate::policy::{PolicyStatus, change_from_bytes, encode_changes, public_key_from_text};
use crate::runtime::ProcessBound;
use crate::signer::{ExternalSigner, SigningQueue, SigningQueueEntry};
use crate::values::{AssetFields, Key, Party, Settlement, amount_fields, asset_fields, parse_cursor};

/// The maximum number of cached assets. The cache is cleared when it reaches this size.
const CACHED_ASSETS_MAX: usize = 100_000;

#[pyfunction]
pub(crate) fn connect(
    endpoints: Vec<String>,
    name: &str,
    authority: Option<PathBuf>,
    own: Option<(PathBuf, PathBuf)>,
    timeout_ms: u64,
    strategy: Option<&str>,
    conceal_balances: bool,
) -> BindingResult<Call> {
    let mut builder = settle::Ledger::builder(name).endpoints(endpoints).conceal_balances(conceal_balances);
    if let Some(authority) = authority {
        let own = own.map(|(certificate, key)| TlsOwnFiles { certificate, key });
        builder = builder.tls(TlsFiles { authority, own });
    }
    if let Some(strategy) = strategy {
        builder = builder.strategy(strategy.parse().map_err(Failure::invalid)?);
    }
    Ok(Ledger::open(builder, timeout_ms))
}

/// The connection state that a Python `Ledger` object shares with its accounts.
pub(crate) struct Connection {
    ledger: settle::Ledger,
    /// A cache of the Rust SDK's assets by id. Python's asset objects contain only plain values, so that they can be
    /// pickled.
    assets_by_id: Mutex<HashMap<String, settle::Asset>>,
    signing_requests: mpsc::UnboundedSender<SigningQueueEntry>,
}

impl Connection {
    pub(crate) fn cache_asset(&self, asset: &settle::Asset) -> AssetFields {
        let mut assets = self.assets_by_id.lock();
        if assets.len() >= CACHED_ASSETS_MAX {
            assets.clear();
        }
        assets.insert(asset.to_string(), asset.clone());
        asset_fields(asset)
    }

    pub(crate) fn cached_asset(&self, id: &str) -> Option<settle::Asset> {
        self.assets_by_id.lock().get(id).cloned()
    }

    pub(crate) async fn fetch_asset(&self, id: &str) -> BindingResult<settle::Asset> {
        let asset = Box::pin(self.ledger.asset(id)).await?;
        self.cache_asset(&asset);
        Ok(asset)
    }
}

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Ledger(ProcessBound<Arc<Connection>>);

impl Ledger {
    pub(crate) fn open(builder: LedgerBuilder, timeout_ms: u64) -> Call {
        Call::cancellable(async move {
            let ledger = Box::pin(builder.timeout(Duration::from_millis(timeout_ms)).connect()).await?;
            let (signing_requests, queue) = SigningQueue::open();
            let connection = Connection { ledger, assets_by_id: Mutex::default(), signing_requests };
            Ok((Self(ProcessBound::new(Arc::new(connection))), queue))
        })
    }

    fn connection(&self) -> BindingResult<Arc<Connection>> {
        self.0.get().cloned()
    }

    fn open_account(&self, party: ledger::Party, signer: Arc<dyn Signer>) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move {
            let account = Box::pin(connection.ledger.account_for(party, signer)).await?;
            Ok(Account::new(connection, account))
        }))
    }
}

#[pymethods]
impl Ledger {
    fn account(&self, party: &Party, key: &Key) -> BindingResult<Call> {
        self.open_account(party.0, Arc::new(key.0.clone()))
    }

    fn external_account(&self, party: &Party, signer_party: &Party, signer_id: u64) -> BindingResult<Call> {
        let signer = ExternalSigner::new(signer_id, signer_party.0, self.0.get()?.signing_requests.clone());
        self.open_account(party.0, Arc::new(signer))
    }

    fn external_key(&self, key: &str, signer_id: u64) -> BindingResult<KeySigner> {
        Ok(KeySigner(Arc::new(ExternalSigner::new(
            signer_id,
            public_key_from_text(key)?,
            self.0.get()?.signing_requests.clone(),
        ))))
    }

    fn account_with_keys(&self, party: &Party, keys: Vec<Bound<'_, KeySigner>>) -> BindingResult<Call> {
        let (connection, party) = (self.connection()?, party.0);
        let keys = keys.iter().map(|key| Arc::clone(&key.get().0)).collect();
        Ok(Call::cancellable(async move {
            let account = connection.ledger.account_with_keys(party, keys).await?;
            Ok(Account::new(connection, account))
        }))
    }

    fn account_from_file(&self, path: PathBuf) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move {
            let account = connection.ledger.account_from_file(path).await?;
            Ok(Account::new(connection, account))
        }))
    }

    fn create_issuer(
        &self,
        issuer_key: &KeySigner,
        controller_key: &KeySigner,
        has_allow_list: bool,
        can_force: bool,
    ) -> BindingResult<Call> {
        let (connection, mut powers) = (self.connection()?, settle::Powers::default());
        (powers.has_allow_list, powers.can_force) = (has_allow_list, can_force);
        let keys = [issuer_key, controller_key].map(|key| Arc::clone(&key.0));
        Ok(Call::uncancellable(async move {
            Ok(connection.ledger.create_issuer(powers, &*keys[0], &*keys[1]).await?.to_string())
        }))
    }

    fn controller(&self, issuer: &Party, keys: Vec<Bound<'_, KeySigner>>) -> BindingResult<Call> {
        let (connection, issuer) = (self.connection()?, issuer.0);
        let keys = keys.iter().map(|key| Arc::clone(&key.get().0)).collect();
        Ok(Call::cancellable(async move {
            let controller = connection.ledger.controller(issuer, keys).await?;
            Ok(Controller::new(connection, controller))
        }))
    }

    fn controller_from_file(&self, path: PathBuf) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move {
            let controller = connection.ledger.controller_from_file(path).await?;
            Ok(Controller::new(connection, controller))
        }))
    }

    fn holders(&self, asset: String) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move {
            let list = connection.ledger.holders(&connection.fetch_asset(&asset).await?).await?;
            let fields = |it: &settle::Holder| {
                (
                    it.party.to_string(),
                    it.total.minor_units(),
                    it.locked.minor_units(),
                    it.restriction.map(settle::Restriction::name),
                )
            };
            Ok((
                Vec::from_iter(list.holders.iter().map(fields)),
                amount_fields(&list.supply),
                list.cursor.to_string(),
            ))
        }))
    }

    fn policy(&self, party: &Party) -> BindingResult<Call> {
        let (connection, party) = (self.connection()?, party.0);
        Ok(Call::cancellable(async move { Ok(PolicyStatus(connection.ledger.policy(party).await?)) }))
    }

    fn policy_changes(&self, party: &Party) -> BindingResult<Call> {
        let (connection, party) = (self.connection()?, party.0);
        Ok(Call::cancellable(async move {
            Ok(encode_changes(
                &connection.ledger.client().policy_changes(&party).await.map_err(settle::Error::from)?,
            ))
        }))
    }

    fn change_policy(&self, change: &[u8]) -> BindingResult<Call> {
        let (connection, change) = (self.connection()?, change_from_bytes(change)?);
        Ok(Call::uncancellable(
            async move { Ok(PolicyStatus(connection.ledger.change_policy(&change).await?)) },
        ))
    }

    /// Waits for the recovery delay and completes the recovery. The wait can last for days, so the call is aborted when
    /// its caller stops waiting.
    fn complete_recovery(&self, party: &Party) -> BindingResult<Call> {
        let (connection, party) = (self.connection()?, party.0);
        Ok(Call::cancellable(
            async move { Ok(PolicyStatus(connection.ledger.complete_recovery(party).await?)) },
        ))
    }

    fn marker_secret(&self, party: &Party, founding: &KeySigner) -> BindingResult<Call> {
        let (connection, party, key) = (self.connection()?, party.0, Arc::clone(&founding.0));
        Ok(Call::cancellable(async move {
            let client = connection.ledger.client();
            Ok(client
                .derive_stop_marker_secret(&PolicySigner::new(client, party, vec![key]))
                .await
                .map_err(settle::Error::from)?)
        }))
    }

    fn asset(&self, id: String) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move { Ok(asset_fields(&connection.fetch_asset(&id).await?)) }))
    }

    fn now(&self) -> BindingResult<u64> {
        Ok(self.0.get()?.ledger.client().now().unix_millis())
    }

    fn cursor(&self) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move { Ok(connection.ledger.cursor().await?.to_string()) }))
    }

    fn earliest_cursor(&self) -> BindingResult<Call> {
        let connection = self.connection()?;
        Ok(Call::cancellable(async move { Ok(connection.ledger.earliest_cursor().await?.to_string()) }))
    }

    fn cursor_at_time(&self, unix_ms: u64) -> BindingResult<Call> {
        let (connection, time) = (self.connection()?, UNIX_EPOCH + Duration::from_millis(unix_ms));
        Ok(Call::cancellable(async move { Ok(connection.ledger.cursor_at_time(time).await?.to_string()) }))
    }

    fn events(
        &self,
        py: Python<'_>,
        accounts: Vec<Bound<'_, Account>>,
        after: Option<&str>,
        until: Option<&str>,
    ) -> PyResult<Events> {
        let accounts = accounts
            .into_iter()
            .map(|account| account.get().sdk_account().cloned())
            .collect::<BindingResult<Vec<_>>>()?;
        Events::start(py, self.0.get()?.ledger.events(&accounts, parse_cursor(after)?).map_err(Failure::from)?, until)
    }

    /// Follows the given parties, or all readable parties if `parties` is `None`.
    fn follow(
        &self,
        py: Python<'_>,
        parties: Option<Vec<Bound<'_, Party>>>,
        after: Option<&str>,
        until: Option<&str>,
    ) -> PyResult<Events> {
        let (ledger, after) = (&self.0.get()?.ledger, parse_cursor(after)?);
        let events = match parties {
            Some(parties) => ledger.follow(parties.iter().map(|party| party.get().0), after).map_err(Failure::from)?,
            None => ledger.follow_all(after),
        };
        Events::start(py, events, until)
    }

    fn balances_at(&self, parties: Vec<Bound<'_, Party>>, cursor: &str) -> BindingResult<Call> {
        let (connection, cursor) = (self.connection()?, cursor.parse::<settle::Cursor>()?);
        let parties: Vec<_> = parties.into_iter().map(|party| party.get().0).collect();
        Ok(Call::cancellable(async move {
            let balances = connection.ledger.balances_at(parties, &cursor).await?.into_iter();
            let fields = balances.map(|(party, it)| (party.to_string(), Vec::from_iter(it.iter().map(balance_fields))));
            Ok(fields.collect::<Vec<_>>())
        }))
    }

    fn add_read_credential(&self, text: &str) -> BindingResult<()> {
        let credential = text.trim().parse().map_err(Failure::invalid)?;
        self.0.get()?.ledger.client().add_read_credential(credential).map_err(Failure::invalid)
    }

    fn wait_for_attestation(&self, settlement: &Settlement) -> BindingResult<Call> {
        let (connection, settlement) = (self.connection()?, settlement.0.clone());
        Ok(Call::cancellable(async move { Ok(connection.ledger.wait_for_attestation(&settlement).await?) }))
    }

    /// Closes the connection. Returns `None` in a forked child process, which has nothing to close.
    fn close(&self) -> Option<Call> {
        let connection = self.connection().ok()?;
        Some(Call::uncancellable(async move {
            connection.ledger.close().await;
            connection.signing_requests.close_channel();
            Ok(())
        }))
    }
}

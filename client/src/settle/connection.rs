//! The connection to a cluster, which all accounts of a [`Ledger`] share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Once, Weak};
use std::time::{Duration, SystemTime};

use ledger::{AssetType, ClusterId, LogTime, Party};
use proto::ProblemKind;
use proto::convert::Consistency;
use seams::sync::Mutex;
use seams::{Clock, SystemClock, compiled_once};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::account::AccountState;
use super::expiry::release_expired_funds;
use super::settlement::to_system_time;
use super::{Account, Asset, Error, ErrorKind};
use crate::connection::lookups::CoalescedLookups;
use crate::funding::strategy::StrategyConfig;
use crate::testkit::LocalLedger;
use crate::{
    Client, ClientBuilder, LedgerMismatch, Signer, Submitter, SubmitterOptions, TlsFiles, TlsIdentity, holdings,
};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// The maximum timeout, ten years. Longer timeouts are capped so that deadlines cannot overflow.
pub(super) const TIMEOUT_MAX: Duration = Duration::from_secs(10 * 365 * 86_400);
/// The minimum time that must remain for another attempt. With less, a call reports why the cluster is unavailable
/// instead of retrying and timing out.
pub(super) const TIME_LEFT_FOR_RETRY_MIN: Duration = Duration::from_secs(2);
/// The interval at which a write that is waiting for its outcome checks whether the ledger was restored from a backup.
pub(super) const RESTORE_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum size of the asset cache. A limit is needed because anyone can send a party new assets.
const CACHED_ASSETS_MAX: usize = 100_000;
const DEFAULT_STRATEGY: StrategyConfig =
    StrategyConfig::Shards { target: 4, batch: 200, linger: Duration::from_millis(10) };

/// A connection to a cluster, which fails over between nodes. Clones share the connection.
#[derive(Debug, Clone)]
pub struct Ledger(pub(super) Arc<Connection>);

#[derive(Debug)]
pub(super) struct Connection {
    client: Client,
    pub(super) submitter: Submitter,
    pub(super) funding_strategy: StrategyConfig,
    pub(super) timeout: Duration,
    /// A cache of assets. An asset is cached only once its issuer has set its name and decimals, which then never
    /// change.
    asset_cache: Mutex<BTreeMap<AssetType, Asset>>,
    asset_lookups: CoalescedLookups<AssetType, Asset, Error>,
    pub(super) accounts: Mutex<Vec<Weak<AccountState>>>,
    /// Starts the task that releases the accounts' expired funds.
    expiry_task: Once,
    restore_check: Mutex<RestoreCheck>,
    pub(super) is_closed: watch::Sender<bool>,
    /// Tracks the writes in flight. Each write holds a receiver, so `close` can wait until all receivers are dropped.
    pub(super) in_flight_write_tracker: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct RestoreCheck {
    is_running: bool,
    restore_error: Option<Error>,
}

/// The settings of a [`Ledger`].
#[derive(Debug)]
#[must_use]
pub struct LedgerBuilder {
    client: ClientBuilder,
    tls: Option<TlsFiles>,
    timeout: Duration,
    funding_strategy: StrategyConfig,
    should_conceal_balances: bool,
}

impl LedgerBuilder {
    /// Adds the gRPC addresses of nodes. List all of them, so that calls can fail over.
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").endpoints(["a.example:7400", "b.example:7400", "c.example:7400"]);
    /// # });
    /// ```
    pub fn endpoints<A: Into<String>>(self, addresses: impl IntoIterator<Item = A>) -> Self {
        self.client(|client| client.endpoints(addresses))
    }

    /// Enables TLS. For mutual TLS, also set [`TlsFiles::own`].
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").tls(TlsFiles { authority: "ca.crt".into(), own: None });
    /// # });
    /// ```
    pub fn tls(self, files: TlsFiles) -> Self {
        Self { tls: Some(files), ..self }
    }

    /// Sets how long a call, or an external signer, may take. The default is 30 seconds.
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").timeout(Duration::from_secs(10));
    /// # });
    /// ```
    pub fn timeout(self, timeout: Duration) -> Self {
        let timeout = timeout.min(TIMEOUT_MAX);
        Self { timeout, client: self.client.deadline(timeout).signer_timeout(timeout), ..self }
    }

    /// Selects the accounts' [contention strategy](crate::strategy). The default is `shards:4:200`.
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").strategy("shards:16:50".parse()?);
    /// # });
    /// ```
    pub fn strategy(self, strategy: StrategyConfig) -> Self {
        Self { funding_strategy: strategy, ..self }
    }

    /// Sets whether accounts on a private ledger hide their balances from receivers, by first splitting the exact
    /// amount of each payment into its own position. This takes one more commit, and needs the `shards` strategy. The
    /// default is true.
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").conceal_balances(false);
    /// # });
    /// ```
    pub fn conceal_balances(self, conceal: bool) -> Self {
        Self { should_conceal_balances: conceal, ..self }
    }

    /// Changes the settings of the underlying client. [`ClientBuilder::sign_observed_head`] is on by default.
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").client(|client| client.ping_interval(Duration::from_secs(300)));
    /// # });
    /// ```
    pub fn client(self, configure: impl FnOnce(ClientBuilder) -> ClientBuilder) -> Self {
        Self { client: configure(self.client), ..self }
    }

    /// Uses an in-memory ledger and its clock, which a test controls.
    ///
    /// ```
    /// # client::example!(local => {
    /// let ledger = Ledger::builder("venue").local(&local).connect().await?;
    /// local.clock().advance(Duration::from_secs(60));
    /// # });
    /// ```
    pub fn local(self, ledger: &LocalLedger) -> Self {
        self.client(|client| client.node(ledger.node()).clock(ledger.clock()))
    }

    /// Connects, and checks that the nodes serve the named ledger.
    ///
    /// ```
    /// # client::example!(local => {
    /// assert!(Ledger::builder("venue").local(&local).connect().await.is_ok());
    /// assert!(Ledger::builder("staging").local(&local).connect().await.is_err());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If a setting is invalid, or no node of the ledger responds within the timeout.
    #[compiled_once]
    pub async fn connect(self) -> Result<Ledger, Error> {
        let Self { mut client, tls, timeout, funding_strategy: strategy, should_conceal_balances: conceals_balances } =
            self;
        if matches!(strategy, StrategyConfig::Naive | StrategyConfig::Split { .. } | StrategyConfig::Command) {
            return Err(Error::invalid_argument(format_args!(
                "accounts do not support the strategy `{strategy}`: use `shards`"
            )));
        }
        if let Some(files) = tls {
            client = client.tls(TlsIdentity::calling(files).map_err(Error::invalid_argument)?);
        }
        let client = client.connect().map_err(Error::invalid_argument)?;
        if conceals_balances {
            client.conceal_balances();
        }
        client.cluster().await.map_err(|problem| match LedgerMismatch::of(&problem) {
            Some(LedgerMismatch::OtherLedger) => Error::new(ErrorKind::Invalid, problem.kind.code(), problem),
            Some(_) | None => problem.into(),
        })?;
        Ok(Ledger::new(client, strategy, timeout))
    }
}

/// Wraps a connected client, with the default settings. Must be called on a tokio runtime.
#[must_use]
pub fn ledger_over(client: Client) -> Ledger {
    Ledger::new(client, DEFAULT_STRATEGY, DEFAULT_TIMEOUT)
}

impl Ledger {
    /// Starts to configure a connection to the ledger with this name.
    ///
    /// ```
    /// # client::example!(=> {
    /// let builder = Ledger::builder("venue").endpoints(["127.0.0.1:7401"]);
    /// # });
    /// ```
    pub fn builder(name: &str) -> LedgerBuilder {
        let client =
            Client::builder().ledger(ClusterId::of_name(name)).sign_observed_head(true).cross_check_clock_skew();
        LedgerBuilder {
            client,
            tls: None,
            timeout: DEFAULT_TIMEOUT,
            funding_strategy: DEFAULT_STRATEGY,
            should_conceal_balances: true,
        }
        .timeout(DEFAULT_TIMEOUT)
    }

    /// Creates an empty ledger for tests, which applies the production rules. Its clock is stopped at the current time.
    /// To advance the clock or inject faults, use [`LedgerBuilder::local`].
    ///
    /// ```
    /// # client::example!(=> {
    /// let ledger = Ledger::in_memory().await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// Fails for the same reasons as [`LedgerBuilder::connect`].
    #[compiled_once]
    pub async fn in_memory() -> Result<Self, Error> {
        let local = LocalLedger::new("in-memory");
        let lag_ms = SystemClock.unix_millis().saturating_sub(local.clock().unix_millis());
        local.clock().advance(Duration::from_millis(lag_ms));
        Self::builder("in-memory").local(&local).connect().await
    }

    /// Opens the account of the party that `signer` signs for: a [`crate::Key`], or your own [`Signer`]. Open it once
    /// and clone it, so that concurrent calls can share transactions.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// let carol = ledger.account(Key::from_seed([3; 32])).await?;
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the party's holdings cannot be read.
    pub async fn account(&self, signer: impl Signer) -> Result<Account, Error> {
        self.account_for(signer.party(), Arc::new(signer)).await
    }

    /// Opens the account of a given party, and checks that the signer acts for that party.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let wrong_key = std::sync::Arc::new(Key::from_seed([3; 32]));
    /// assert!(ledger.account_for(alice.party(), wrong_key).await.is_err());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the signer acts for another party, or the party's holdings cannot be read.
    #[compiled_once]
    pub async fn account_for(&self, party: Party, signer: Arc<dyn Signer>) -> Result<Account, Error> {
        if signer.party() != party {
            let (actual, party) = (signer.party().address(), party.address());
            return Err(Error::invalid_argument(format_args!(
                "the signer acts for {actual}, not for {party}: check the key"
            )));
        }
        crate::write::refuse_controller(&party).map_err(Error::from_request)?;
        let account =
            self.read_with_retries(self.0.timeout, || Account::open(self, party, Arc::clone(&signer))).await?;
        self.0.expiry_task.call_once(|| drop(seams::tasks::spawn(release_expired_funds(Arc::downgrade(&self.0)))));
        let mut accounts = self.0.accounts.lock();
        if accounts.len() == accounts.capacity() {
            accounts.retain(|account| account.strong_count() > 0);
        }
        accounts.push(Arc::downgrade(&account.state));
        Ok(account)
    }

    /// Looks up the asset `SYMBOL@ISSUER`.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// let found = ledger.asset(&format!("USD@{}", alice.party())).await?;
    /// assert_eq!(found.decimals(), Some(2));
    /// # });
    /// ```
    ///
    /// # Errors
    /// If `id` is not of the form `SYMBOL@ISSUER`, or the cluster is unavailable.
    #[compiled_once]
    pub async fn asset(&self, id: &str) -> Result<Asset, Error> {
        let missing_issuer_error =
            || Error::invalid_argument("write an asset as SYMBOL@ISSUER, because issuers can share a symbol");
        let (symbol, issuer) = id.split_once('@').ok_or_else(missing_issuer_error)?;
        let symbol = symbol.trim().parse().map_err(Error::invalid_argument)?;
        let issuer =
            issuer.parse().map_err(|fault| Error::invalid_argument(format_args!("invalid issuer: {fault}")))?;
        self.read_with_retries(self.0.timeout, || self.find_asset(AssetType { issuer, symbol })).await
    }

    /// The current time: the local clock, corrected if the ledger's clock is known to be ahead.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// let in_an_hour = ledger.now() + Duration::from_secs(3_600);
    /// # });
    /// ```
    #[must_use]
    pub fn now(&self) -> SystemTime {
        to_system_time(self.client().now())
    }

    /// The underlying client, for the low-level API.
    ///
    /// ```
    /// # client::example!(ledger => {
    /// assert_eq!(ledger.client().cluster().await?.name, "venue");
    /// # });
    /// ```
    #[must_use]
    pub fn client(&self) -> &Client {
        &self.0.client
    }

    /// Closes the connection: refuses new calls, ends event streams, and waits up to the timeout for writes in flight.
    /// It is safe to exit without closing.
    ///
    /// ```
    /// # client::example!(ledger, alice => {
    /// ledger.close().await;
    /// assert!(alice.balances().await.is_err());
    /// # });
    /// ```
    #[compiled_once]
    pub async fn close(&self) {
        self.0.is_closed.send_replace(true);
        let _finished = timeout(self.0.timeout, self.0.in_flight_write_tracker.closed()).await;
        self.0.accounts.lock().drain(..).filter_map(|account| account.upgrade()).for_each(|account| account.stop());
    }

    fn new(client: Client, funding_strategy: StrategyConfig, timeout: Duration) -> Self {
        Self(Arc::new(Connection {
            submitter: Submitter::start(&client, SubmitterOptions::default()),
            client,
            funding_strategy,
            timeout,
            asset_cache: Mutex::default(),
            asset_lookups: CoalescedLookups::default(),
            accounts: Mutex::default(),
            expiry_task: Once::new(),
            restore_check: Mutex::default(),
            is_closed: watch::Sender::new(false),
            in_flight_write_tracker: watch::Sender::new(()),
        }))
    }

    pub(super) fn ensure_owns(&self, account: &Account) -> Result<(), Error> {
        match Arc::ptr_eq(&account.ledger().0, &self.0) {
            true => Ok(()),
            false => Err(Error::invalid_argument("an account belongs to another connection: open it on this one")),
        }
    }

    pub(super) fn ensure_open(&self) -> Result<(), Error> {
        if *self.0.is_closed.borrow() { Err(Error::connection_closed()) } else { Ok(()) }
    }

    /// Returns an error if the last background check found that the ledger was restored from a backup, and starts a new
    /// check unless one is running. Submissions need this check, because they would otherwise try other nodes until
    /// their deadline.
    pub(super) fn detect_restore(&self) -> Option<Error> {
        let mut check = self.0.restore_check.lock();
        if !std::mem::replace(&mut check.is_running, true) {
            let ledger = self.clone();
            drop(seams::tasks::spawn(async move {
                let failure = ledger.client().fetch_cluster().await.err().map(Error::from);
                ledger.0.restore_check.lock().restore_error =
                    failure.filter(|error| error.kind() == ErrorKind::Restored);
                sleep(RESTORE_CHECK_INTERVAL).await;
                ledger.0.restore_check.lock().is_running = false;
            }));
        }
        check.restore_error.clone()
    }

    /// Returns whether log time has reached `time`. Log time does not advance on an idle ledger, so this method
    /// advances it if necessary.
    #[compiled_once]
    pub(super) async fn has_log_time_reached(&self, time: LogTime) -> Result<bool, Error> {
        let client = self.client();
        let is_reached = || async {
            client.forgotten_references(Consistency::Linearizable).await.map(|status| status.head.log_time >= time)
        };
        Ok(client.now() >= time
            && (is_reached().await?
                || (client.try_advance_log_time_to(time, client.new_call_deadline()).await && is_reached().await?)))
    }

    /// Runs a read with retries, unless the connection is closed.
    pub(super) async fn read_with_retries<T, F>(
        &self,
        time_limit: Duration,
        attempt: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        self.ensure_open()?;
        self.retry_read(time_limit, attempt).await
    }

    /// Repeats a read after transient failures, within a time limit.
    pub(super) async fn retry_read<T, F>(&self, time_limit: Duration, attempt: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let (started, mut retries) = (Instant::now(), 0);
        let attempts = async {
            loop {
                match attempt().await {
                    Err(error) if error.is_transient() && started.elapsed() + TIME_LEFT_FOR_RETRY_MIN < time_limit => {
                        retries += 1
                    }
                    result => return result,
                }
                sleep(self.client().jittered_backoff(retries)).await;
            }
        };
        let timed_out = |_elapsed| {
            Err(Error::from_problem_kind(ErrorKind::Unavailable, ProblemKind::Timeout, timeout_message(time_limit)))
        };
        timeout(time_limit, attempts).await.unwrap_or_else(timed_out)
    }

    pub(super) async fn find_asset(&self, id: AssetType) -> Result<Asset, Error> {
        Ok(self.find_assets([id].into()).await?[&id].clone())
    }

    pub(super) async fn find_assets(&self, mut ids: BTreeSet<AssetType>) -> Result<BTreeMap<AssetType, Asset>, Error> {
        let mut assets = self.resolve_ids_from_asset_cache(&mut ids);
        if !ids.is_empty() {
            let ledger = self.clone();
            let found =
                self.0.asset_lookups.get_all(ids.clone(), Duration::ZERO, move |ids| ledger.read_assets(ids)).await?;
            assets.extend(ids.into_iter().map(|id| (id, found[&id].clone())));
        }
        Ok(assets)
    }

    async fn read_assets(self, ids: Vec<AssetType>) -> Result<Vec<Asset>, Error> {
        let mut ids = BTreeSet::from_iter(ids);
        let mut assets = self.resolve_ids_from_asset_cache(&mut ids);
        let mut descriptions = holdings::descriptions(self.client(), ids.clone()).await?;
        for id in ids {
            self.cache_asset(assets.entry(id).or_insert(Asset::new(id, descriptions.remove(&id))));
        }
        Ok(assets.into_values().collect())
    }

    fn resolve_ids_from_asset_cache(&self, ids: &mut BTreeSet<AssetType>) -> BTreeMap<AssetType, Asset> {
        let find_in_cache = |id: &AssetType| Some((*id, self.0.asset_cache.lock().get(id)?.clone()));
        let assets: BTreeMap<_, _> = ids.iter().filter_map(find_in_cache).collect();
        ids.retain(|id| !assets.contains_key(id));
        assets
    }

    fn cache_asset(&self, asset: &Asset) {
        let mut assets = self.0.asset_cache.lock();
        if assets.len() >= CACHED_ASSETS_MAX {
            assets.clear();
        }
        if asset.decimals().is_some() {
            assets.insert(asset.id(), asset.clone());
        }
    }
}

pub(super) fn timeout_message(time_limit: Duration) -> String {
    format!(
        "no result within {time_limit:.1?}. Check the endpoints, the cluster, the signer, and whether open swaps reserve the funds"
    )
}

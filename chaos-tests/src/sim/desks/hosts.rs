//! The simulated machines on which desks run, and the operator who restarts a desk that has stopped.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use client::party_file::{KeySource, PartyFile};
use client::testkit::Interceptor;
use client::{Client, ClientBuilder, Key, KeySigner, Signer};
use desk_engine::{
    ContentionStrategySettings, DeskDisk, DeskFault, Engine, EngineOptions, KeyService, MemoryDisk, PartyFiles,
};
use seams::sync::Mutex;
use seams::{Address, TaskGroup};
use tokio::time::sleep;

use super::connection::CurrentClusterEndpoint;
use super::day;
use super::orders::{Trader, asset, symbols};
use super::venue::SettlementVenue;
use crate::check::Property;
use crate::sim::clock::NodeClock;
use crate::sim::world::{Simulation, TraceEvent};

const DATA_DIR: &str = "/desk";
const ENDPOINT_COUNT: usize = 3;
const CLOCK_SKEW: Duration = Duration::from_millis(500);
const STRATEGIES: [&str; 5] = ["shards:2:20", "shards:2:20", "batching:20", "serial", "per-position:4"];

/// A simulated machine that runs a desk, or holds the directory in which the wallet settles files. Clones share the
/// machine.
#[derive(Debug, Clone)]
pub(super) struct DeskHost(Arc<DeskHostInner>);

#[derive(Debug)]
struct DeskHostInner {
    world: Simulation,
    venue: SettlementVenue,
    address: Address,
    keys: Arc<FirmKeys>,
    clock: Arc<NodeClock>,
    strategy: &'static str,
    state: Mutex<HostState>,
}

#[derive(Debug)]
struct HostState {
    disk: MemoryDisk,
    /// An earlier copy of the disk, with the index of the incarnation in which its journal was created.
    saved_disk: Option<(MemoryDisk, usize)>,
    /// The index of the cluster incarnation in which the journal was created.
    journal_incarnation: usize,
    wants_new_journal: bool,
    was_journal_replaced: bool,
    process: Option<(TaskGroup, Arc<Engine>)>,
    /// The number of times that the desk has started or crashed. A scheduled restart is skipped if this count has
    /// changed.
    start_and_crash_count: u64,
}

#[derive(Debug)]
struct FirmKeys {
    traders: &'static [Trader],
    /// The party files, by party name. Each file replaces its party's founding key.
    party_files: Mutex<BTreeMap<&'static str, PartyFile>>,
}

/// Derives the key of a simulated key file from the file's name.
pub(super) fn key_from_source(source: &KeySource) -> Key {
    Key::from_seed(*blake3::hash(source.to_string().as_bytes()).as_bytes())
}

impl KeyService for FirmKeys {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        let signer = |trader: &Trader| -> Arc<dyn Signer> { Arc::new(trader.key()) };
        let with_founding_key =
            self.traders.iter().filter(|trader| !self.party_files.lock().contains_key(trader.name()));
        Ok(with_founding_key.map(|trader| (trader.name().to_owned(), signer(trader))).collect())
    }

    fn party_files(&self) -> Result<PartyFiles, DeskFault> {
        Ok(self.party_files.lock().iter().map(|(name, file)| ((*name).to_owned(), Ok(file.clone()))).collect())
    }

    fn open_key(
        &self,
        source: &KeySource,
        _public: Option<ledger::policy::PublicKey>,
    ) -> Result<Arc<dyn KeySigner>, DeskFault> {
        Ok(Arc::new(key_from_source(source)))
    }

    fn create_key(&self, name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        Err(DeskFault::InvalidSettings(format!("no key is made for {name} in a simulation")))
    }
}

impl DeskHost {
    pub(super) fn new(world: &Simulation, venue: &SettlementVenue, name: &str, traders: &'static [Trader]) -> Self {
        let disk = MemoryDisk::with_delays(Arc::new(world.fork()));
        let state = HostState {
            disk,
            saved_disk: None,
            journal_incarnation: 0,
            wants_new_journal: false,
            was_journal_replaced: false,
            process: None,
            start_and_crash_count: 0,
        };
        Self(Arc::new(DeskHostInner {
            world: world.clone(),
            venue: venue.clone(),
            address: Address::new(name.to_owned()),
            keys: Arc::new(FirmKeys { traders, party_files: Mutex::default() }),
            clock: Arc::new(NodeClock::new(world, CLOCK_SKEW)),
            strategy: world.pick(&STRATEGIES).copied().unwrap_or_default(),
            state: Mutex::new(state),
        }))
    }

    fn state(&self) -> MutexGuard<'_, HostState> {
        self.0.state.lock()
    }

    pub(super) fn address(&self) -> &Address {
        &self.0.address
    }

    pub(super) fn traders(&self) -> &'static [Trader] {
        self.0.keys.traders
    }

    pub(super) fn install_party_file(&self, trader: Trader, file: &PartyFile) {
        self.0.keys.party_files.lock().insert(trader.name(), file.clone());
    }

    /// Refreshes the signing policies once a second in the machine's current process, as a production desk does.
    pub(super) async fn refresh_keys_periodically(self) {
        loop {
            let process = self.state().process.clone();
            if let Some((group, engine)) = process {
                drop(group.spawn(async move { engine.names().refresh_keys().await }).await);
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Returns the parties whose balances stay hidden on a private ledger, because all of their hosts use the `shards`
    /// strategy.
    pub(super) fn parties_with_hidden_balances<'a>(
        hosts: impl Iterator<Item = &'a Self> + Clone,
    ) -> Vec<ledger::Party> {
        let is_hidden = |trader: &&Trader| {
            hosts
                .clone()
                .filter(|host| host.traders().contains(trader))
                .all(|host| host.0.strategy.starts_with("shards"))
        };
        hosts.clone().flat_map(Self::traders).filter(is_hidden).map(|trader| trader.party()).collect()
    }

    /// Creates a ledger client that runs on this machine.
    pub(super) fn client(&self) -> Client {
        self.configure_client(Client::builder().sign_observed_head(true)).connect().expect("the client has endpoints")
    }

    pub(super) fn configure_client(&self, client: ClientBuilder) -> ClientBuilder {
        let DeskHostInner { world, venue, address, clock, .. } = &*self.0;
        let client = client.clock(clock.clone()).entropy(Arc::new(world.fork()));
        (0..ENDPOINT_COUNT)
            .fold(client, |client, index| client.node(CurrentClusterEndpoint::new(venue, address, index).into_node()))
    }

    /// Starts the desk unless it is already running.
    pub(super) async fn start(&self) {
        let (disk, new_journal, start_and_crash_count) = {
            let mut state = self.state();
            if state.process.is_some() {
                return;
            }
            state.start_and_crash_count += 1;
            (state.disk.clone(), std::mem::take(&mut state.wants_new_journal), state.start_and_crash_count)
        };
        self.0.world.record(&TraceEvent::Started(self.address()));
        let group = TaskGroup::new();
        // `open` never awaits, so no other task runs in the meantime.
        let engine = match group.scope(async { self.open(disk, new_journal) }).await {
            Ok(engine) => engine,
            Err(fault) => {
                return self.0.world.record_violation(
                    Property::NoUnexpectedExits,
                    format!("{} does not start: {fault}", self.address()),
                );
            }
        };
        let running = group.spawn(Arc::clone(&engine).run());
        let incarnation = self.0.venue.current_history_point().incarnation;
        let mut state = self.state();
        state.process = Some((group, engine));
        if new_journal {
            (state.journal_incarnation, state.was_journal_replaced) = (incarnation, true);
        }
        let host = self.clone();
        drop(tokio::spawn(async move {
            if let Ok(fault) = running.await {
                host.handle_exit(start_and_crash_count, &fault);
            }
        }));
    }

    fn open(&self, disk: MemoryDisk, new_journal: bool) -> anyhow::Result<Arc<Engine>> {
        let options = EngineOptions {
            disk: Arc::new(disk),
            data_dir: DATA_DIR.into(),
            key_service: self.0.keys.clone(),
            address_book_path: Path::new(DATA_DIR).join("address-book.toml"),
            contention_strategies: ContentionStrategySettings {
                default_strategy: self.0.strategy.parse()?,
                asset_overrides: Vec::new(),
            },
            rebuild_journal: new_journal,
        };
        let engine = Engine::open(self.client(), options)?;
        engine.names().update_address_book(|book| {
            Trader::IN_ADDRESS_BOOK.iter().try_for_each(|trader| book.name_party(trader.name(), trader.party()))?;
            symbols().chain(day::SYMBOLS).try_for_each(|symbol| book.name_asset(asset(symbol)))
        })?;
        Ok(engine)
    }

    /// Restarts a stopped desk as its error message instructs. Stopping for any reason other than a restore is a
    /// violation.
    fn handle_exit(&self, start_and_crash_count: u64, fault: &DeskFault) {
        if self.state().start_and_crash_count != start_and_crash_count {
            return;
        }
        let (world, message) = (&self.0.world, format!("{} stops: {fault}", self.address()));
        world.count_checks(Property::NoUnexpectedExits, 1);
        world.record(&TraceEvent::Note(&message));
        // A desk that starts during a restore may connect to both the old and the new cluster.
        let needs_new_journal = message.contains("--new-journal") && !matches!(fault, DeskFault::IncarnationChanged(_));
        let is_about_history = message.contains("--new-journal") || message.contains("restored separately");
        if !is_about_history || self.0.venue.current_history_point().incarnation == self.state().journal_incarnation {
            world.record_violation(Property::NoUnexpectedExits, message);
        }
        self.crash();
        self.state().wants_new_journal |= needs_new_journal;
        self.start_after(Duration::from_millis(world.between(10..=500)));
    }

    pub(super) fn start_after(&self, pause: Duration) {
        let (host, start_and_crash_count) = (self.clone(), self.state().start_and_crash_count);
        drop(tokio::spawn(async move {
            sleep(pause).await;
            if host.state().start_and_crash_count == start_and_crash_count {
                host.start().await;
            }
        }));
    }

    /// Simulates a power cut on the desk's machine. Returns false if the desk was not running.
    pub(super) fn crash(&self) -> bool {
        let mut state = self.state();
        let Some((group, _)) = state.process.take() else { return false };
        state.start_and_crash_count += 1;
        // Switch to a copy of the durable content, so that any writes made while the tasks are dropped are discarded.
        state.disk = durable_copy(&state.disk);
        self.0.world.record(&TraceEvent::Crashed(self.address()));
        group.abort_all();
        true
    }

    pub(super) fn task_group(&self) -> Option<TaskGroup> {
        self.state().process.as_ref().map(|(group, _)| group.clone())
    }

    /// Makes the desk's next start use `--new-journal`.
    pub(super) fn request_new_journal(&self) {
        self.state().wants_new_journal = true;
    }

    /// Replaces the desk's disk with an empty disk. The desk must not be running.
    pub(super) fn lose_disk(&self) {
        let (mut state, incarnation) = (self.state(), self.0.venue.current_history_point().incarnation);
        (state.disk, state.journal_incarnation) = (MemoryDisk::with_delays(Arc::new(self.0.world.fork())), incarnation);
    }

    /// Rolls a stopped desk's disk back to the saved copy, and saves the replaced content as the next copy.
    pub(super) fn roll_back_disk(&self) {
        let mut state = self.state();
        let current = (durable_copy(&state.disk), state.journal_incarnation);
        if let Some(earlier) = state.saved_disk.replace(current) {
            (state.disk, state.journal_incarnation) = earlier;
        }
    }

    /// Saves a copy of the disk's durable content, which [`Self::roll_back_disk`] later restores.
    pub(super) fn copy_disk(&self) {
        let mut state = self.state();
        state.saved_disk = Some((durable_copy(&state.disk), state.journal_incarnation));
    }

    /// Removes a file from the desk's data directory, if the file exists. The desk must not be running.
    pub(super) fn lose_file(&self, name: &str) {
        drop(self.state().disk.rename(&Path::new(DATA_DIR).join(name), Path::new("/lost")));
    }

    pub(super) fn shift_clock(&self, millis: i64) {
        self.0.clock.jump(millis, i64::MAX);
    }

    pub(super) fn was_journal_replaced(&self) -> bool {
        self.state().was_journal_replaced
    }

    /// Returns a counter that changes with every start and every crash.
    pub(super) fn start_and_crash_count(&self) -> u64 {
        self.state().start_and_crash_count
    }

    /// Whether the desk is accepting requests.
    pub(super) fn has_started(&self) -> bool {
        self.state().process.as_ref().is_some_and(|(_, engine)| engine.has_started())
    }

    /// Runs a request in the desk's process. Returns `None` if the desk is down or still starting, or exits before it
    /// responds.
    pub(super) async fn call<T, F>(&self, request: impl FnOnce(Arc<Engine>) -> F) -> Option<T>
    where
        T: Send + 'static,
        F: Future<Output = T> + Send + 'static,
    {
        let (group, engine) = self.state().process.clone().filter(|(_, engine)| engine.has_started())?;
        group.spawn(request(engine)).await.ok()
    }
}

fn durable_copy(disk: &MemoryDisk) -> MemoryDisk {
    disk.durable_copy().expect("a database in memory can be copied")
}

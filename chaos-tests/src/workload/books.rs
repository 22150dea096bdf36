//! Checks that a balance, plus the changes in the events after its cursor, equals any later balance.
//!
//! The settlement API, the wallet and a desk all submit transactions for the same parties. A local copy of the balances
//! is updated from their events, and compared with the SDK's balances and the parties' unspent outputs. After a
//! restore, all clients reconnect, and the local copy is retained.

mod desk_mirror;
mod mirror;
mod writers;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use client::settle::{Account, Asset, Error, ErrorKind, Ledger};
use client::{ClientBuilder, Key};
use futures::future::{join_all, try_join_all};
use seams::TaskGroup;
use seams::sync::Mutex;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use crate::check::{CheckResults, Property};
use crate::rng::SeededRng;
use mirror::BalanceMirror;
use writers::{WriteKind, Writers};

pub(super) const CALL_TIMEOUT: Duration = Duration::from_secs(5);
pub(super) const THINK_TIME: std::ops::RangeInclusive<Duration> =
    Duration::from_millis(20)..=Duration::from_millis(600);
/// The time limit, after the last fault, for every kind of write to succeed and for the balances to reconcile.
pub(super) const RECOVERY_TIMEOUT: Duration = Duration::from_secs(240);
const WRITER_COUNT: usize = 3;

pub(crate) type ConfigureClient = Box<dyn Fn(ClientBuilder) -> ClientBuilder + Send + Sync>;

/// A handle to the running bookkeeping workload. Dropping the handle stops the workload.
pub(crate) struct BookkeepingWorkload {
    firm: Arc<FirmState>,
    task: JoinHandle<()>,
}

/// The workload state that survives reconnections.
struct FirmState {
    ledger_name: &'static str,
    configure_client: ConfigureClient,
    rng: SeededRng,
    /// The keys of the three parties. The first party issues the asset.
    keys: [Key; 3],
    is_stopping: AtomicBool,
    mirror: Mutex<BalanceMirror>,
    /// The most recent error message, which is reported if the workload does not finish.
    last_error: Mutex<String>,
}

/// One connection to one incarnation of the ledger.
struct Session {
    firm: Arc<FirmState>,
    ledger: Ledger,
    accounts: Vec<Account>,
    asset: Asset,
}

/// Aborts the tasks of a connection when it is dropped.
pub(super) struct TaskGuard(pub(super) TaskGroup);

impl BookkeepingWorkload {
    /// Starts the workload. `configure` must add the nodes to a client builder.
    pub(crate) fn start(
        ledger: &'static str,
        rng: SeededRng,
        configure: impl Fn(ClientBuilder) -> ClientBuilder + Send + Sync + 'static,
    ) -> Self {
        let keys = [(); 3].map(|()| Key::from_seed(rng.key_seed()));
        let (is_stopping, mirror, last_error) = Default::default();
        let firm = Arc::new(FirmState {
            ledger_name: ledger,
            configure_client: Box::new(configure),
            rng,
            keys,
            is_stopping,
            mirror,
            last_error,
        });
        Self { task: tokio::spawn(Arc::clone(&firm).run()), firm }
    }

    /// Waits for the workload to finish, and returns the errors that forced the local copy of the balances to be reset.
    /// Call this after the faults have ended.
    pub(crate) async fn finish(mut self, findings: &mut CheckResults) -> Vec<ErrorKind> {
        self.firm.is_stopping.store(true, Ordering::Relaxed);
        *self.firm.last_error.lock() = "no call has failed since".to_owned();
        findings.count_checks(Property::Recovery, 1);
        if !matches!(timeout(RECOVERY_TIMEOUT, &mut self.task).await, Ok(Ok(()))) {
            let cause = self.firm.last_error.lock();
            findings.record_violation(
                Property::Recovery,
                format!("the books are not complete {RECOVERY_TIMEOUT:?} after the last fault: {cause}"),
            );
        }
        let mirror = std::mem::take(&mut *self.firm.mirror.lock());
        findings.extend(mirror.findings);
        mirror.reset_causes
    }
}

impl Drop for BookkeepingWorkload {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Drop for TaskGuard {
    fn drop(&mut self) {
        self.0.abort_all();
    }
}

impl FirmState {
    async fn run(self: Arc<Self>) {
        loop {
            let process = TaskGuard(TaskGroup::new());
            let Err(error) = process.0.scope(Box::pin(self.connect_and_work())).await else { return };
            self.record_error_and_pause(Err(error)).await;
        }
    }

    async fn connect(&self) -> Result<Ledger, Error> {
        Ledger::builder(self.ledger_name).timeout(CALL_TIMEOUT).client(&self.configure_client).connect().await
    }

    async fn connect_and_work(self: &Arc<Self>) -> anyhow::Result<()> {
        let ledger = self.connect().await?;
        let accounts = try_join_all(self.keys.clone().map(|key| ledger.account(key))).await?;
        let asset = accounts[0].define_asset("BOOKS", "Books", 0).await?;
        let session = Session { firm: Arc::clone(self), ledger, accounts, asset };
        let (writers, has_written) = (Writers::open(&session).await?, AtomicBool::new(false));
        let writing = async {
            join_all((0..WRITER_COUNT).map(|_| async {
                while let Some(kind) =
                    self.rng.pick(&WriteKind::ALL).filter(|_| !self.is_stopping.load(Ordering::Relaxed))
                {
                    self.record_error_and_pause(writers.write(*kind).await).await;
                    if self.rng.chance(100) {
                        self.record_error_and_pause(session.reconcile_desk(&writers.desk).await).await;
                    }
                }
            }))
            .await;
            for kind in WriteKind::ALL {
                while let failed @ Err(_) = writers.write(kind).await {
                    self.record_error_and_pause(failed).await;
                }
            }
            while let failed @ Err(_) = writers.ensure_holds_released().await {
                self.record_error_and_pause(failed).await;
            }
            while let failed @ Err(_) = session.reconcile_desk(&writers.desk).await {
                self.record_error_and_pause(failed).await;
            }
            has_written.store(true, Ordering::Relaxed);
            Ok(())
        };
        let reading = async {
            loop {
                let is_last = has_written.load(Ordering::Relaxed);
                match session.reconcile().await {
                    Ok(()) if is_last => return Ok::<_, Error>(()),
                    Err(error) if error.kind() == ErrorKind::Restored => return Err(error),
                    result => self.record_error_and_pause(result.map_err(Into::into)).await,
                }
                // Occasionally pause for longer than the minimum retention period, so that the reader's cursor is
                // pruned.
                if self.rng.chance(15) && !self.is_stopping.load(Ordering::Relaxed) {
                    sleep(Duration::from_secs(15)).await;
                }
            }
        };
        futures::try_join!(writing, reading)?;
        Ok(())
    }

    async fn record_error_and_pause(&self, result: anyhow::Result<()>) {
        if let Err(error) = result {
            *self.last_error.lock() = format!("{error:#}");
        }
        sleep(self.rng.duration_between(&THINK_TIME)).await;
    }
}

//! The application processes of a run, and the history of their calls. Every process has every key.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context as _, ensure};
use conformance::{NoResponse, Response, Signal};
use futures::future::BoxFuture;
use seams::TaskGroup;
use seams::sync::Mutex;
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};

use super::faults::ClientFault;
use crate::history::sdk::{SdkCall, SdkRequest, SdkResult};
use crate::rng::SeededRng;

/// The timeout of the SDK's calls. Many faults last longer, so that outcomes are often unknown.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The indexes of the hosts that normally run an application process.
pub(super) const HOSTS: [usize; 2] = [0, 1];
/// The host on which a duplicate process runs.
pub(crate) const SPARE_HOST: usize = 2;
/// How long an application waits for a response before it repeats the call, possibly in another process.
const FAILOVER_DELAY: RangeInclusive<Duration> = Duration::from_millis(500)..=Duration::from_secs(5);
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Runs SDK drivers (applications that make SDK calls on request), either in the simulator or as real processes.
pub(crate) trait DriverEnvironment: Send + Sync {
    /// Starts an SDK driver process on `host`.
    fn spawn(&self, host: usize) -> anyhow::Result<Box<dyn RunningDriver>>;

    /// The request that connects a driver to the cluster.
    fn connect_request(&self) -> Value;

    /// Reports a fault that has just ended.
    fn record_fault(&self, fault: ClientFault, detail: String, duration: Duration);

    /// Reports that a call has begun or ended.
    fn trace(&self, _call: &SdkCall) {}
}

/// A handle to a running SDK driver. Dropping the handle kills the driver.
pub(crate) trait RunningDriver: Send + Sync {
    fn call(&self, request: Value) -> BoxFuture<'static, Result<Response, NoResponse>>;

    /// Sends `KILL`, `STOP` or `CONT`.
    fn signal(&self, signal: Signal);
}

pub(super) struct ClientProcess {
    pub(super) id: u64,
    pub(super) driver: Box<dyn RunningDriver>,
    /// The indexes of the calls that wait for a response.
    in_flight_calls: Mutex<Vec<usize>>,
    is_killed: AtomicBool,
}

pub(super) struct ClientPool {
    pub(super) environment: Box<dyn DriverEnvironment>,
    pub(super) tasks: TaskGroup,
    pub(super) calls: Mutex<Vec<SdkCall>>,
    /// The first failure of a driver that no injected fault explains.
    pub(super) unexpected_failure: OnceLock<String>,
    rng: SeededRng,
    /// The key seed of each party, in hexadecimal.
    key_seeds_by_party: BTreeMap<String, String>,
    processes: Mutex<BTreeMap<usize, Arc<ClientProcess>>>,
    next_process_id: AtomicU64,
    /// A logical clock that orders requests and responses, even within one instant of simulated time.
    logical_clock: AtomicU64,
}

impl ClientProcess {
    /// Sends a setup request, and retries it until it succeeds or definitely fails. The request is not recorded in the
    /// history.
    pub(super) async fn send_setup_request(&self, request: Value) -> anyhow::Result<Value> {
        loop {
            let failure = match self.driver.call(request.clone()).await? {
                Ok(value) => return Ok(value),
                Err(failure) => failure,
            };
            ensure!(!SdkResult::Error(failure.clone()).is_definite(), "{} failed with {failure}", request["op"]);
            sleep(RETRY_PAUSE).await;
        }
    }
}

impl ClientPool {
    pub(super) fn new(
        environment: Box<dyn DriverEnvironment>,
        rng: SeededRng,
        seeds: BTreeMap<String, String>,
    ) -> Self {
        Self {
            environment,
            tasks: TaskGroup::new(),
            calls: Mutex::default(),
            unexpected_failure: OnceLock::new(),
            rng,
            key_seeds_by_party: seeds,
            processes: Mutex::default(),
            next_process_id: AtomicU64::new(1),
            logical_clock: AtomicU64::new(1),
        }
    }

    /// Starts a process without any saved state, and waits until it has opened all accounts.
    pub(super) async fn start(&self, host: usize) -> anyhow::Result<Arc<ClientProcess>> {
        let process = Arc::new(ClientProcess {
            id: self.next_process_id.fetch_add(1, Ordering::Relaxed),
            driver: self.environment.spawn(host)?,
            in_flight_calls: Mutex::default(),
            is_killed: AtomicBool::new(false),
        });
        process.send_setup_request(self.environment.connect_request()).await?;
        for (party, seed) in &self.key_seeds_by_party {
            let external = self.rng.chance(250);
            process
                .send_setup_request(json!({ "op": "account", "account": party, "seed": seed, "external": external }))
                .await?;
        }
        self.processes.lock().insert(host, Arc::clone(&process));
        Ok(process)
    }

    pub(super) fn process(&self, host: usize) -> anyhow::Result<Arc<ClientProcess>> {
        self.processes.lock().get(&host).cloned().context("the host has no process")
    }

    pub(super) fn kill(&self, host: usize) {
        if let Some(process) = self.processes.lock().remove(&host) {
            process.is_killed.store(true, Ordering::SeqCst);
            process.driver.signal(Signal::KILL);
        }
    }

    /// Kills all processes and aborts all tasks.
    pub(super) fn shut_down(&self) {
        self.tasks.abort_all();
        (0..=SPARE_HOST).for_each(|host| self.kill(host));
    }

    /// The writes that a process is executing.
    pub(super) fn in_flight_writes(&self, process: &ClientProcess) -> Vec<SdkRequest> {
        let (open, calls) = (process.in_flight_calls.lock().clone(), self.calls.lock());
        open.iter().map(|index| &calls[*index].request).filter(|request| request.method.is_write()).cloned().collect()
    }

    /// Repeats a call until its result is definite. Some attempts are cancelled.
    pub(super) async fn call_until_definite(self: &Arc<Self>, request: &SdkRequest) -> SdkResult {
        loop {
            let mut attempt = request.clone();
            attempt.options.cancel_after_ms = self.rng.chance(100).then(|| self.rng.between(0..=30));
            if self.unexpected_failure.get().is_none()
                && let Some(process) = self.choose_process(request)
                && let Ok(Ok(Some(result))) =
                    timeout(self.rng.duration_between(&FAILOVER_DELAY), self.send(process, attempt)).await
                && result.is_definite()
            {
                return result;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Chooses the process for a call. For half of the calls the reference determines the process, so that the steps of
    /// a swap often share a process.
    fn choose_process(&self, request: &SdkRequest) -> Option<Arc<ClientProcess>> {
        let processes: Vec<_> = self.processes.lock().values().cloned().collect();
        let sticky = SeededRng::new(crc32fast::hash(request.reference.as_bytes()).into());
        (if self.rng.chance(500) { &sticky } else { &self.rng }).pick(&processes).cloned()
    }

    /// Makes one call. Its result is recorded even if nobody waits for it.
    pub(super) fn send(
        self: &Arc<Self>,
        process: Arc<ClientProcess>,
        request: SdkRequest,
    ) -> JoinHandle<Option<SdkResult>> {
        let pool = Arc::clone(self);
        self.tasks.spawn(async move {
            let (method, message) = (request.method, request.to_json());
            let index = pool.record_request(process.id, request);
            process.in_flight_calls.lock().push(index);
            let response = process.driver.call(message).await;
            process.in_flight_calls.lock().retain(|open| *open != index);
            if let Err(reason) = &response
                && !process.is_killed.load(Ordering::SeqCst)
            {
                pool.unexpected_failure.get_or_init(|| format!("process {}: {reason}", process.id));
            }
            let result = SdkResult::parse(method, response.ok()?);
            pool.record_result(index, result.clone());
            Some(result)
        })
    }

    fn record_request(&self, process: u64, request: SdkRequest) -> usize {
        let mut calls = self.calls.lock();
        let invoked = self.logical_clock.fetch_add(1, Ordering::SeqCst);
        let call = SdkCall { process, invoked, answered: None, request, result: None };
        self.environment.trace(&call);
        calls.push(call);
        calls.len() - 1
    }

    fn record_result(&self, index: usize, result: SdkResult) {
        let call = &mut self.calls.lock()[index];
        (call.answered, call.result) = (Some(self.logical_clock.fetch_add(1, Ordering::SeqCst)), Some(result));
        self.environment.trace(call);
    }

    /// Describes the calls in flight and the last completed writes, to show why the applications have not finished.
    pub(super) fn describe_activity(&self) -> String {
        const LISTED_CALLS_MAX: usize = 4;
        let open: Vec<usize> =
            self.processes.lock().values().flat_map(|it| it.in_flight_calls.lock().clone()).collect();
        let calls = self.calls.lock();
        let last = calls.iter().rev().filter(|call| call.result.is_some() && call.request.method.is_write());
        let listed = open.iter().take(LISTED_CALLS_MAX).map(|index| &calls[*index]).chain(last.take(LISTED_CALLS_MAX));
        listed.map(ToString::to_string).collect::<Vec<_>>().join("; ")
    }
}

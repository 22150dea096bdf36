//! Runs the applications of `workload/sdk.rs` as real driver processes, and checks their calls against a node's log.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use client::Client;
use conformance::{DriverProcess, NoResponse, Response, Signal};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use ledger::identifier::canonical_bytes;
use ledger::{Limits, Party};
use rustix::process::kill_process_group;
use seams::SystemClock;
use seams::sync::Mutex;
use serde_json::{Value, json};
use tokio::time::timeout;

use super::clients::ClientContext;
use super::cluster::CLUSTER_NAME;
use super::read_back::STREAM_TIMEOUT;
use crate::check::sdk::{self, SettlementLog};
use crate::check::{CheckResults, Property};
use crate::history::sdk::{SdkCall, SdkResult};
use crate::history::{ClientCall, Operation};
use crate::report::{DriverReport, FaultSpan};
use crate::workload::sdk::{CALL_TIMEOUT, ClientFault, DriverEnvironment, RunningDriver, SdkApplications};

/// The client id under which the SDK driver processes' transactions are recorded.
const DRIVERS_CLIENT_ID: u64 = 3_000;

/// The driver processes that run the SDK under test. Dropping this value kills them.
pub(super) struct LiveDrivers {
    applications: SdkApplications,
    environment: ProcessEnvironment,
}

/// The calls that the SDK driver processes made during a run, with a summary for the report.
pub(super) struct DriverHistory {
    parties: [Party; 4],
    calls: Vec<SdkCall>,
    pub(super) report: DriverReport,
}

impl LiveDrivers {
    /// Starts the SDK driver processes and their workload, and begins injecting faults into them.
    pub(super) async fn start(
        command: &str,
        endpoints: Vec<String>,
        directory: &Path,
        context: &Arc<ClientContext>,
    ) -> anyhow::Result<Self> {
        let environment = ProcessEnvironment {
            command: command.to_owned(),
            endpoints,
            log_path: directory.join("drivers.log"),
            context: Arc::clone(context),
            faults: Arc::default(),
        };
        let opening = SdkApplications::open(Box::new(environment.clone()), Arc::new(SystemClock), context.rng.fork());
        let applications = Box::pin(opening).await.with_context(|| {
            format!("the driver `{command}` did not start: check --driver and {}", environment.log_path.display())
        })?;
        applications.start(&ClientFault::ALL);
        Ok(Self { applications, environment })
    }

    /// Waits until every call has a definite result, stops the drivers, and writes their history into the directory.
    pub(super) async fn finish(self, directory: &Path, findings: &mut CheckResults) -> anyhow::Result<DriverHistory> {
        let parties = self.applications.parties;
        let calls = self.applications.finish(findings).await;
        let (mut lines, mut results) = (String::new(), BTreeMap::new());
        for call in &calls {
            lines.extend([&serde_json::to_string(call)?, "\n"]);
            *results.entry(call.result.as_ref().map_or("no_response", SdkResult::name).to_owned()).or_default() += 1;
        }
        let file = directory.join("drivers.jsonl");
        fs::write(&file, lines).with_context(|| format!("writing {}", file.display()))?;
        let faults = self.environment.faults.lock().clone();
        Ok(DriverHistory {
            parties,
            calls,
            report: DriverReport { command: self.environment.command, results, faults },
        })
    }
}

impl DriverHistory {
    /// Checks the SDK drivers' calls against a node's log, up to batch number `batches`. Returns the drivers'
    /// submissions, which the journal does not record, or `None` if the log cannot be read.
    pub(super) async fn check(
        &self,
        node: &Client,
        batches: Option<usize>,
        context: &ClientContext,
        findings: &mut CheckResults,
    ) -> Option<Vec<Operation>> {
        match self.read_log(node, batches, context).await {
            Ok((log, submissions)) => {
                findings.extend(sdk::check(&log, &self.calls));
                findings.extend(sdk::check_coverage(&log));
                Some(submissions)
            }
            Err(fault) => {
                for property in Property::DESK_PROPERTIES.into_iter().chain([Property::Outcomes]) {
                    findings.record_undecided(property, format!("the drivers' transactions cannot be read: {fault:#}"));
                }
                None
            }
        }
    }

    async fn read_log(
        &self,
        node: &Client,
        batches: Option<usize>,
        context: &ClientContext,
    ) -> anyhow::Result<(SettlementLog, Vec<Operation>)> {
        let batches = batches.context("the nodes' logs are unavailable")?;
        let (mut log, mut submissions) = (SettlementLog::default(), Vec::new());
        let mut evidence = node.evidence(1).await?;
        for _ in 0..batches {
            let batch = timeout(STREAM_TIMEOUT, evidence.next()).await.context("the evidence stream timed out")?;
            let batch = batch.context("the evidence stream ended")??;
            log.append(&batch, &self.parties)?;
            for received in batch.transactions(&Limits::V1)? {
                let (id, transaction) = (received.id(), received.transaction());
                let is_own = transaction.body.signers.iter().all(|it| self.parties.contains(it));
                // Exclude policy changes, which the SDK drivers never submit. They have no signers, so `is_own` is
                // trivially true for them.
                if is_own && received.policy_change().is_none() && !context.has_submitted(&id) {
                    let members = vec![canonical_bytes(&received).into()];
                    let call = ClientCall::Submission { members, ids: vec![id], responses: vec![None] };
                    submissions.push(Operation {
                        client: DRIVERS_CLIENT_ID,
                        invoked_at: Duration::ZERO,
                        responded_at: None,
                        call,
                    });
                }
            }
        }
        Ok((log, submissions))
    }
}

#[derive(Clone)]
struct ProcessEnvironment {
    command: String,
    endpoints: Vec<String>,
    /// The file to which every SDK driver's standard error is appended.
    log_path: PathBuf,
    context: Arc<ClientContext>,
    faults: Arc<Mutex<Vec<FaultSpan>>>,
}

impl DriverEnvironment for ProcessEnvironment {
    fn spawn(&self, _host: usize) -> anyhow::Result<Box<dyn RunningDriver>> {
        let log = File::options().create(true).append(true).open(&self.log_path)?;
        let mut shell = Command::new("sh");
        shell.args(["-c", &self.command]).stderr(log).process_group(0);
        Ok(Box::new(ProcessGroup(DriverProcess::spawn(shell)?)))
    }

    fn connect_request(&self) -> Value {
        json!({ "op": "connect", "endpoints": self.endpoints, "ledger": CLUSTER_NAME, "timeout_ms": CALL_TIMEOUT.as_millis() })
    }

    fn record_fault(&self, fault: ClientFault, detail: String, duration: Duration) {
        let end = self.context.now().as_secs_f64();
        self.faults.lock().push(FaultSpan {
            name: fault.name().to_owned(),
            detail,
            begin: end - duration.as_secs_f64(),
            end,
        });
    }
}

/// An SDK driver that runs in its own process group, so that signals reach it even if a shell or wrapper script started
/// it.
struct ProcessGroup(DriverProcess);

impl RunningDriver for ProcessGroup {
    fn call(&self, request: Value) -> BoxFuture<'static, Result<Response, NoResponse>> {
        self.0.call(request).boxed()
    }

    fn signal(&self, signal: Signal) {
        if let Some(leader) = self.0.pid() {
            // Ignore the result, because signalling fails only if every process in the group has exited.
            kill_process_group(leader, signal).unwrap_or_default();
        }
    }
}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        self.signal(Signal::KILL);
    }
}

//! In-memory object storage with fault injection, for the backup simulation. Each backed-up batch is also recorded in
//! the test's reference model.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use ledger::Head;
use node::backup::BackupManifest;
use object_store::ObjectMeta;
use tokio::time::{Instant, sleep};

use super::clusters::SourceClusterIdentity;
use super::{BackupSimulation, MINUTE, SharedSimulation};
use crate::log::LogObject;
use crate::protection::ObjectProtection;
use crate::repository::METADATA_FILE;
use crate::store::{ObjectStorage, StorageFuture};
use crate::{Repository, RepositoryFault};

const REQUEST_LATENCY: Duration = Duration::from_millis(10);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum AccessRights {
    Writer,
    PinningReader,
    ReadOnly,
    /// Read-only access for the test's own checks, without latency or injected failures.
    FaultFreeReader,
}

#[derive(Debug, Default)]
struct ProcessState {
    has_exited: bool,
    disconnected_until: Option<Instant>,
    last_failure_at: Option<Instant>,
    lease_acquired_at: Option<Instant>,
}

#[derive(Debug)]
pub(super) struct ModelStorage {
    /// The content and modification time (in Unix milliseconds) of each object, keyed by name.
    objects: BTreeMap<String, (Bytes, u64)>,
    processes: Vec<ProcessState>,
    pub(super) flaky_until: Instant,
    pub(super) outage_until: Instant,
    /// The indexes of the simulated processes that have modified backup data, in chronological order. Writes under
    /// `writers/` and `readers/`, which hold only locks, are ignored.
    writer_process_history: Vec<usize>,
    last_lease_holder: Option<usize>,
    backed_up_heads: Vec<Head>,
    backed_up_cluster_id: Option<u8>,
}

impl ModelStorage {
    pub(super) fn new() -> Self {
        Self {
            objects: BTreeMap::from([(METADATA_FILE.to_owned(), (Bytes::new(), 0))]),
            processes: Vec::new(),
            flaky_until: Instant::now(),
            outage_until: Instant::now(),
            writer_process_history: Vec::new(),
            last_lease_holder: None,
            backed_up_heads: Vec::new(),
            backed_up_cluster_id: None,
        }
    }

    pub(super) fn object_names(&self, directory: &str) -> Vec<&String> {
        self.objects.range(format!("{directory}/")..format!("{directory}0")).map(|(name, _)| name).collect()
    }

    pub(super) fn disconnect_writer(&mut self, until: Instant) {
        if let Some(writer) = self.last_lease_holder {
            self.processes[writer].disconnected_until = Some(until);
        }
    }

    fn has_no_recent_failure(&self, process: usize) -> bool {
        self.processes[process].last_failure_at.is_none_or(|failure| failure.elapsed() > 5 * MINUTE)
    }
}

impl BackupSimulation {
    fn record_object_modification(&mut self, process: usize, name: &str) {
        if !name.starts_with("writers/")
            && !name.starts_with("readers/")
            && self.storage.writer_process_history.last() != Some(&process)
        {
            self.check_invariant(!self.storage.writer_process_history.contains(&process), || {
                format!("two writers take turns, at {name}")
            });
            self.storage.writer_process_history.push(process);
        }
    }

    fn record_lease(&mut self, process: usize) {
        if self.storage.processes[process].lease_acquired_at.is_some() {
            return;
        }
        self.storage.processes[process].lease_acquired_at = Some(Instant::now());
        if let Some(previous) = self.storage.last_lease_holder.replace(process) {
            let state = &self.storage.processes[previous];
            let is_running =
                !state.has_exited && state.lease_acquired_at.is_some_and(|claimed| claimed.elapsed() > MINUTE);
            let is_healthy = is_running
                && self.storage.has_no_recent_failure(previous)
                && self.storage.has_no_recent_failure(process);
            self.check_invariant(!is_healthy, || "a healthy writer was replaced".to_owned());
        }
    }

    fn store_object(&mut self, process: usize, name: &str, object: &Bytes) {
        self.record_object_modification(process, name);
        let content = ObjectProtection::Checksum.verify_and_decode(name, object.to_vec()).unwrap();
        if name.starts_with("writers/") {
            self.record_lease(process);
        } else if name.starts_with("snapshots/") {
            let manifest = BackupManifest::read(&content).unwrap();
            self.record_backed_up_head(*manifest.head(), serde_json::from_str(&manifest.origin().role).unwrap());
            self.restore_points_by_batch.insert(manifest.head().batch, *manifest.head());
        } else if name.starts_with("log/") {
            for record in borsh::from_slice::<LogObject>(&content).unwrap().batches {
                self.record_backed_up_head(record.head, borsh::from_slice(&record.bundle).unwrap());
                if self.restore_points_by_batch.contains_key(&(record.head.batch - 1)) {
                    self.restore_points_by_batch.insert(record.head.batch, record.head);
                }
            }
        } else if name.starts_with("expired/") {
            self.count_event("snapshots expired");
        }
        self.storage.objects.insert(name.to_owned(), (object.clone(), self.local_start_ms + self.elapsed_ms()));
    }

    fn record_backed_up_head(&mut self, head: Head, (cluster, has_incarnation): SourceClusterIdentity) {
        self.storage.backed_up_heads.push(head);
        let is_linear =
            self.clusters.iter().any(|cluster| self.storage.backed_up_heads.iter().all(|head| cluster.contains(head)));
        self.check_invariant(is_linear, || format!("two histories are mixed, at batch {}", head.batch));
        let is_same_incarnation = self.storage.backed_up_cluster_id.is_none_or(|owner| owner == cluster);
        self.check_invariant(is_same_incarnation, || format!("two incarnations are mixed, at batch {}", head.batch));
        if has_incarnation {
            self.storage.backed_up_cluster_id = Some(cluster);
        }
    }
}

/// A simulated process that uses the storage. Dropping the value simulates the process's exit.
pub(super) struct ModelProcess(ModelConnection);

#[derive(Debug, Clone)]
struct ModelConnection {
    shared: SharedSimulation,
    process_index: usize,
    rights: AccessRights,
}

pub(super) fn start_process(shared: &SharedSimulation, rights: AccessRights) -> ModelProcess {
    let processes = &mut shared.lock().storage.processes;
    processes.push(ProcessState::default());
    ModelProcess(ModelConnection { shared: shared.clone(), process_index: processes.len() - 1, rights })
}

impl ModelProcess {
    pub(super) fn repository(&self) -> Repository {
        Repository::new(Arc::new(self.0.clone()), ObjectProtection::Checksum)
    }

    pub(super) fn has_no_recent_failure(&self) -> bool {
        self.0.shared.lock().storage.has_no_recent_failure(self.0.process_index)
    }
}

impl Drop for ModelProcess {
    fn drop(&mut self) {
        self.0.shared.0.lock().storage.processes[self.0.process_index].has_exited = true;
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestOutcome {
    Succeeded,
    Refused,
    RequestLost,
    ResponseLost,
}

impl ModelConnection {
    async fn request<T>(&self, effect: impl FnOnce(&mut BackupSimulation) -> T) -> Result<T, RepositoryFault> {
        if self.rights == AccessRights::FaultFreeReader {
            return Ok(effect(&mut self.shared.lock()));
        }
        sleep(REQUEST_LATENCY).await;
        let outcome = self.choose_outcome();
        let response = matches!(outcome, RequestOutcome::Succeeded | RequestOutcome::ResponseLost)
            .then(|| effect(&mut self.shared.lock()));
        if matches!(outcome, RequestOutcome::RequestLost | RequestOutcome::ResponseLost) {
            sleep(REQUEST_TIMEOUT).await;
        }
        response
            .filter(|_| outcome == RequestOutcome::Succeeded)
            .ok_or_else(|| RepositoryFault::StoreUnavailable("injected".to_owned()))
    }

    fn choose_outcome(&self) -> RequestOutcome {
        let (mut simulation, now) = (self.shared.lock(), Instant::now());
        let storage = &simulation.storage;
        let outcome =
            if now < storage.outage_until || Some(now) < storage.processes[self.process_index].disconnected_until {
                simulation.choose(&[RequestOutcome::Refused, RequestOutcome::RequestLost])
            } else if now < storage.flaky_until && simulation.random_below(3) == 0 {
                simulation.choose(&[RequestOutcome::Refused, RequestOutcome::RequestLost, RequestOutcome::ResponseLost])
            } else {
                return RequestOutcome::Succeeded;
            };
        simulation.storage.processes[self.process_index].last_failure_at = Some(now);
        simulation.count_event("requests failed");
        outcome
    }

    async fn write_request(&self, effect: impl FnOnce(&mut BackupSimulation)) -> Result<(), RepositoryFault> {
        if matches!(self.rights, AccessRights::ReadOnly | AccessRights::FaultFreeReader) {
            return Err(RepositoryFault::StoreFailed("access denied".to_owned()));
        }
        self.request(effect).await
    }
}

impl ObjectStorage for ModelConnection {
    fn fetch<'a>(&'a self, name: &'a str) -> StorageFuture<'a, Option<Vec<u8>>> {
        self.request(move |simulation| simulation.storage.objects.get(name).map(|(object, _)| object.to_vec())).boxed()
    }

    fn store<'a>(&'a self, name: &'a str, content: Bytes) -> StorageFuture<'a, ()> {
        self.write_request(move |simulation| simulation.store_object(self.process_index, name, &content)).boxed()
    }

    fn list_objects<'a>(&'a self, directory: &'a str) -> StorageFuture<'a, Vec<ObjectMeta>> {
        let list = move |simulation: &mut BackupSimulation| {
            let metadata = |name: &String| {
                let (object, written_ms) = &simulation.storage.objects[name];
                ObjectMeta {
                    location: name.as_str().into(),
                    last_modified: chrono::DateTime::from_timestamp_millis(written_ms.cast_signed()).unwrap(),
                    size: object.len().try_into().unwrap(),
                    e_tag: None,
                    version: None,
                }
            };
            simulation.storage.object_names(directory).into_iter().map(metadata).collect()
        };
        self.request(list).boxed()
    }

    fn remove<'a>(&'a self, names: &'a [String]) -> StorageFuture<'a, ()> {
        let remove = move |simulation: &mut BackupSimulation| {
            for name in names {
                simulation.record_object_modification(self.process_index, name);
                simulation.storage.objects.remove(name);
            }
        };
        self.write_request(remove).boxed()
    }
}

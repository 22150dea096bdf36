//! The settings of a simulated prover, and the sources from which it recovers.

use std::fs;
use std::io::{self, Read};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use backup::{ArchiveReader, Repository, RunningProver};
use client::archive::LogArchive;
use futures::future::{BoxFuture, FutureExt};
use prover::attester::{AttesterOptions, CheckpointSource};
use seams::Address;
use tokio::time::sleep;

use super::{ATTESTATION_INTERVAL, ProverHost, Provers, ProversInner};
use crate::sim::cluster::{ProverKey, SimCluster};

/// The settings with which a simulated prover will next start.
#[derive(Debug, Clone)]
pub struct ProverSetup {
    /// The prover's key, directory and flags.
    pub options: AttesterOptions,
    /// Whether the prover may download the checkpoints of other provers.
    pub has_peers: bool,
    /// The archive that the prover may read.
    pub archive: Option<Repository>,
    disk_replacement_count: u32,
}

impl ProverSetup {
    pub(super) fn new(cluster: &SimCluster, prover: &ProverKey, directory: PathBuf) -> Self {
        let mut options = AttesterOptions::new(cluster.identity().cluster, prover.key.clone(), directory);
        options.attestation_interval = ATTESTATION_INTERVAL;
        // Vary the number of workers between provers. The workers are real threads, and their timing must not affect
        // the trace.
        options.worker_count = options.worker_count.saturating_add(usize::from(options.key.party().as_bytes()[0] % 2));
        Self { options, has_peers: false, archive: None, disk_replacement_count: 0 }
    }

    /// Gives the prover an empty data directory. If `checkpoint` is set, the prover starts from that file, as with
    /// `--replay-copy`.
    ///
    /// # Panics
    /// If the checkpoint cannot be copied.
    pub fn replace_disk(&mut self, checkpoint: Option<PathBuf>) {
        self.disk_replacement_count += 1;
        self.options.data_dir.set_extension(self.disk_replacement_count.to_string());
        let checkpoint_path = self.options.data_dir.with_extension("copy");
        self.options.initial_checkpoint = checkpoint
            .map(|file| fs::copy(file, &checkpoint_path).map(|_| checkpoint_path).expect("the checkpoint exists"));
    }

    pub(super) fn archive_reader(&self) -> Option<Arc<dyn LogArchive>> {
        Some(Arc::new(ArchiveReader::new(self.archive.clone()?)))
    }
}

impl Provers {
    /// Reads or changes the settings of a prover's next start.
    pub fn with_setup<T>(&self, index: usize, edit: impl FnOnce(&mut ProverSetup) -> T) -> T {
        edit(&mut self.0.machines[index].setup.lock())
    }

    /// Stops a prover, even while it is starting, and waits until it has written its last checkpoint.
    pub async fn stop(&self, index: usize) {
        sleep(Duration::from_millis(1)).await;
        self.crash(index);
        sleep(Duration::from_millis(1)).await;
    }

    /// The newest checkpoint on a prover's disk.
    #[must_use]
    pub fn newest_checkpoint(&self, index: usize) -> Option<PathBuf> {
        let files = self.with_setup(index, |setup| fs::read_dir(&setup.options.data_dir)).ok()?;
        files.flatten().map(|file| file.path()).filter(|path| path.extension().is_some_and(|it| it == "copy")).max()
    }

    /// Returns the peers from which a prover can download checkpoints. As in a deployment, the list includes the prover
    /// itself.
    pub(super) fn peers_of(&self, machine: &ProverHost) -> Vec<Arc<dyn CheckpointSource>> {
        let peer = |host: &ProverHost| -> Arc<dyn CheckpointSource> {
            let (requester, address, name) = (machine.address.clone(), host.address.clone(), host.address.to_string());
            Arc::new(SimPeer { provers: self.clone(), requester, address, name })
        };
        self.0.machines.iter().map(peer).collect()
    }

    /// Returns the provers that are running, as a node reports them.
    pub(in crate::sim) fn running(&self) -> Vec<RunningProver> {
        let report = |host: &ProverHost| {
            let last_attested_batch = host.metrics()?.last_attested_batch;
            Some(RunningProver { key: host.party(), address: host.address.to_string(), last_attested_batch })
        };
        self.0.machines.iter().filter_map(report).collect()
    }

    /// Downloads the newest checkpoint before a batch from the prover at `address`.
    pub(in crate::sim) async fn download_checkpoint(
        &self,
        requester: &Address,
        address: &Address,
        before: u64,
        is_signed: bool,
    ) -> io::Result<Option<Vec<u8>>> {
        let ProversInner { network, machines, .. } = &*self.0;
        let host = machines.iter().find(|host| host.address == *address).ok_or(io::ErrorKind::HostUnreachable)?;
        let is_reached = network.transmit(requester, address, None, &[]).await;
        let running = host.process.lock();
        let serving = running.as_ref().filter(|process| is_reached && !process.group.stands_still());
        let attester = serving.and_then(|process| process.attester.as_ref()).ok_or(io::ErrorKind::TimedOut)?;
        let Some(mut file) = attester.checkpoint_before(before, is_signed)? else { return Ok(None) };
        let mut content = Vec::new();
        file.read_to_end(&mut content).map(|_| Some(content))
    }
}

#[derive(Debug)]
struct SimPeer {
    provers: Provers,
    requester: Address,
    address: Address,
    name: String,
}

impl CheckpointSource for SimPeer {
    fn name(&self) -> &str {
        &self.name
    }

    fn download<'a>(&'a self, before: u64, file: &'a Path) -> BoxFuture<'a, io::Result<()>> {
        async move {
            let content = self.provers.download_checkpoint(&self.requester, &self.address, before, false).await?;
            fs::write(file, content.ok_or(io::ErrorKind::NotFound)?)?;
            self.provers.0.world.tally("a prover downloads a checkpoint");
            Ok(())
        }
        .boxed()
    }
}

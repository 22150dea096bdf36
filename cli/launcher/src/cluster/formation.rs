//! Admits validators and provers to a cluster that has just started, and waits until it is ready.

use std::time::Duration;

use bytes::Bytes;
use ledger::Party;
use proto::wire;
use seams::process::{ChildProcess, last_lines};
use tokio::net::TcpStream;
use tokio::time::{Instant, sleep};

use super::{LocalCluster, START_TIMEOUT};
use crate::fault::LocalClusterFault;
use crate::status::{HEALTHY_VALIDATOR_STATE, connect_admin};

impl LocalCluster {
    /// Waits until every node is ready, and knows all nodes' keys and every validator.
    pub(super) async fn wait_until_ready(&mut self, validators: &[Party]) -> Result<(), LocalClusterFault> {
        let started = Instant::now();
        let mut are_validators_admitted = false;
        loop {
            self.check_processes_alive()?;
            let views = self.status().await;
            let are_ready =
                views.iter().all(|view| view.status.as_ref().is_some_and(|status| status.health == "ready"));
            if are_ready && !are_validators_admitted && !validators.is_empty() {
                are_validators_admitted = self.admit_validators(validators).await;
                if !are_validators_admitted {
                    self.require_admitted_keys(validators).await?;
                }
            }
            let knows_all_members = |status: &wire::NodeStatus| {
                let have_keys =
                    status.members.iter().filter(|member| !member.key.is_empty()).count() == self.nodes.len();
                let healthy = status.validators.iter().flat_map(|set| &set.known);
                have_keys
                    && healthy.filter(|validator| validator.state == HEALTHY_VALIDATOR_STATE).count()
                        >= validators.len()
            };
            if are_ready && views.iter().all(|view| view.status.as_ref().is_some_and(knows_all_members)) {
                return Ok(());
            }
            if started.elapsed() > START_TIMEOUT {
                let directory = self.directory.display().to_string();
                tracing::warn!(?views, "the cluster is not ready");
                return Err(LocalClusterFault::Timeout("cluster start-up", START_TIMEOUT, directory));
            }
            sleep(Duration::from_millis(50)).await;
        }
    }

    /// Waits until a process accepts connections at `address`. `step` describes the start-up step in the timeout error.
    pub(super) async fn wait_until_listening(
        &mut self,
        step: &'static str,
        address: &str,
    ) -> Result<(), LocalClusterFault> {
        let started = Instant::now();
        while TcpStream::connect(address).await.is_err() {
            self.check_processes_alive()?;
            if started.elapsed() > START_TIMEOUT {
                return Err(LocalClusterFault::Timeout(step, START_TIMEOUT, self.directory.display().to_string()));
            }
            sleep(Duration::from_millis(20)).await;
        }
        Ok(())
    }

    async fn admit_validators(&self, validators: &[Party]) -> bool {
        let add = validators.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        let request = wire::ConfigureValidatorsRequest { add, remove: Vec::new(), required: 0 };
        match self.nodes.first() {
            Some(node) => match connect_admin(&self.access(), &node.address).await {
                Some(mut admin) => admin.configure_validators(request).await.is_ok(),
                None => false,
            },
            None => false,
        }
    }

    pub(super) async fn admit_provers(&self) -> Result<(), LocalClusterFault> {
        let started = Instant::now();
        let add: Vec<Bytes> = self.prover_keys.iter().map(|key| Bytes::copy_from_slice(key.as_bytes())).collect();
        loop {
            let request = wire::ConfigureProversRequest { add: add.clone(), ..Default::default() };
            if let Some(node) = self.nodes.first()
                && let Some(mut admin) = connect_admin(&self.access(), &node.address).await
                && admin.configure_provers(request).await.is_ok()
            {
                return Ok(());
            }
            self.require_admitted_keys(&[]).await?;
            if started.elapsed() > START_TIMEOUT {
                let directory = self.directory.display().to_string();
                return Err(LocalClusterFault::Timeout("prover admission", START_TIMEOUT, directory));
            }
            sleep(Duration::from_millis(100)).await;
        }
    }

    fn check_processes_alive(&mut self) -> Result<(), LocalClusterFault> {
        for process in self.nodes.iter_mut().chain(&mut self.validators).chain(&mut self.provers).chain(&mut self.desk)
        {
            let exit_status = process.child.as_mut().and_then(ChildProcess::exit_status);
            if let Some(status) = exit_status {
                return Err(LocalClusterFault::ProcessExited {
                    name: process.name.clone(),
                    status: status.to_string(),
                    log_path: process.log_path.display().to_string(),
                    log_tail: last_lines(&process.log_path, 8).join("\n"),
                });
            }
        }
        Ok(())
    }
}

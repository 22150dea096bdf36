//! `seriatim validator`: checks bundles for nodes. Its key is its only state.

use std::sync::Arc;

use ledger::check::LedgerIdentity;
use ledger::{ClusterId, Limits};
use seams::{SystemClock, TaskGroup, ThreadPool, compiled_once};
use service::health::{HealthMonitor, ProcessHealth};
use service::http::Servers;
use service::{KeyFile, load_tls_identity};
use tls::Role;
use validator::{AnnounceStatus, Announcer, ServiceOptions, ValidatorService};

use super::listeners::Listeners;
use super::{ReadyInfo, advertised_address};
use crate::config::ValidatorConfig;
use crate::network::{Channels, GrpcTransport};
use crate::{grpc, http};

/// A running validator. Stop it with [`RunningValidator::stop`].
#[derive(Debug)]
pub struct RunningValidator {
    service: ValidatorService,
    ready_info: ReadyInfo,
    servers: Servers,
    tasks: TaskGroup,
}

impl RunningValidator {
    /// Starts a validator, and returns once it is serving requests.
    ///
    /// # Errors
    /// Fails if the validator cannot start with this configuration. The error message describes the remedy.
    #[compiled_once]
    pub async fn start(config: ValidatorConfig) -> anyhow::Result<Self> {
        let key_file = KeyFile {
            path: &config.key_file,
            accept_lost_flag_value: config.accepted_data_loss.as_deref(),
            loss_consequence: "The validator then gets a new key, which you must admit with `seriatim admin add-validator`",
        };
        let key = key_file.open(|| key_file.is_in_inventory())?;
        key_file.add_to_inventory();
        let tasks = TaskGroup::new();
        let key_directory = config.key_file.parent().unwrap_or(&config.key_file);
        let tls = tasks
            .scope(async {
                load_tls_identity(config.tls.as_ref(), Role::Validator, config.grpc_listen_address, key_directory)
            })
            .await?;
        let listeners = Listeners::bind(config.grpc_listen_address, config.http_listen_address).await?;
        let (grpc_address, http_address) = listeners.grpc_and_http_addresses()?;
        let address = advertised_address(config.advertised_grpc_address.as_deref(), grpc_address)?;
        let identity = LedgerIdentity { cluster: ClusterId::of_name(&config.cluster), group: 0 };
        let mut options = ServiceOptions {
            simulated_delay_per_transaction: config.artificial_delay_per_transaction,
            ..ServiceOptions::default()
        };
        if let Some(count) = config.concurrent_bundles_max {
            options.concurrent_bundles_max = count;
        }
        let compute = Arc::new(ThreadPool::new(config.compute_threads)?);
        let service = ValidatorService::new(options, identity, Limits::V1, key.clone(), compute);
        let routes = grpc::validator_routes(Arc::new(service.clone()));
        let nodes = config.nodes.as_slice().to_vec();
        let announce_status = AnnounceStatus::for_nodes(&nodes);
        let health = HealthMonitor::new(ProcessHealth::new(tls.clone()), {
            let status = announce_status.clone();
            move |report| report.add_not_ready_condition("validator_unused", status.check_accepted_by_any_node().err())
        });
        drop(tasks.spawn(health.clone().log_changes()));
        let router = http::validator_router(&service, health);
        let runtime = tokio::runtime::Handle::current();
        let servers = listeners.serve((routes, std::slice::from_ref(&runtime)), (router, &runtime), tls.as_ref())?;
        let announcer = Announcer {
            identity,
            key: key.clone(),
            address: address.clone(),
            nodes,
            transport: Arc::new(GrpcTransport::new(Channels::with_identity(tls))),
            clock: Arc::new(SystemClock),
            announce_status,
        };
        drop(tasks.spawn(announcer.run()));
        let ready = ReadyInfo {
            role: "validator".to_owned(),
            node: None,
            cluster: config.cluster,
            grpc: grpc_address,
            http: http_address,
            advertise: address.as_str().to_owned(),
            key: key.party().to_string(),
            pid: std::process::id(),
        };
        Ok(Self { service, ready_info: ready, servers, tasks })
    }

    /// The validator's addresses and public key.
    pub const fn ready_info(&self) -> &ReadyInfo {
        &self.ready_info
    }

    /// The service that validates bundles.
    pub const fn service(&self) -> &ValidatorService {
        &self.service
    }

    /// Stops the validator, cancelling its announcements to the nodes and its calls in flight.
    #[compiled_once]
    pub async fn stop(self) {
        self.tasks.abort_all();
        self.servers.stop();
        self.servers.drain().await;
    }
}

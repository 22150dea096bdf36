//! Starts and stops the clients of all workloads, for `chaos run` and `chaos check` alike.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context as _;
use client::{Access, Client, node_at};
use ledger::Sequence;
use tokio::task::JoinSet;

use super::clients::{self, ClientContext, ClientWorkload};
use super::strategies::{self, StrategyTraders};
use crate::check::availability::{AvailabilityMonitor, ClientRoute};
use crate::check::{CheckResults, Property, to_registers_edn};
use crate::history::{self, Journal};
use crate::workload::{SwapTraders, WorkloadMarket};

/// The client id under which the journal records the probe transactions that measure outages.
const PROBE_CLIENT_ID: u64 = 1_000;
/// The client id under which the journal records submissions through the load balancer.
const LOAD_BALANCED_CLIENT_ID: u64 = 1_001;

/// The clients of a run. Dropping this value aborts them.
pub(super) struct RunningWorkloads {
    context: Arc<ClientContext>,
    client: Client,
    traders: Option<Arc<StrategyTraders>>,
    swaps: Option<Arc<SwapTraders>>,
    tasks: JoinSet<()>,
    /// The size of the log before the submissions with unknown outcomes were sent again.
    log_size_before_retries: Sequence,
}

impl RunningWorkloads {
    /// Issues the initial positions and starts the clients.
    pub(super) async fn start(
        context: &Arc<ClientContext>,
        access: &Access,
        client_count: usize,
        workloads: &[ClientWorkload],
        monitor: Option<&AvailabilityMonitor>,
    ) -> anyhow::Result<Self> {
        let client = clients::connect(access)?;
        context.prepare_market(&client).await?;
        let (mut traders, mut swaps) = (None, None);
        if workloads.contains(&ClientWorkload::Strategies) {
            let nodes: Vec<_> = access
                .addresses
                .iter()
                .map(|address| node_at(address, access.tls.as_ref()))
                .collect::<Result<_, _>>()?;
            let swap_client = strategies::recording_client(context, Client::builder(), nodes.clone())?;
            traders =
                Some(StrategyTraders::open(context, Client::builder(), nodes).await.context("opening the strategies")?);
            if context.market.has_references {
                swaps = Some(
                    Box::pin(SwapTraders::open(swap_client, context.rng.fork())).await.context("opening the swaps")?,
                );
            }
        }
        let mut tasks = JoinSet::new();
        for number in (1_u64..).take(client_count) {
            tasks.spawn(clients::run_client(Arc::clone(context), number, clients::connect(access)?));
        }
        let connect = |_| Ok((clients::connect(access)?, monitor.map(|it| it.add_client(ClientRoute::Direct))));
        let probe_clients = access.addresses.iter().map(connect).collect::<anyhow::Result<_>>()?;
        tasks.spawn(clients::send_probes(Arc::clone(context), PROBE_CLIENT_ID, probe_clients));
        tasks.spawn(clients::track_heads(Arc::clone(context), clients::connect(access)?));
        if let Some(traders) = &traders {
            tasks.spawn(Arc::clone(traders).trade(Arc::clone(context)));
        }
        if let Some(swaps) = &swaps {
            let context = Arc::clone(context);
            tasks.spawn(Arc::clone(swaps).trade(move || !context.is_stopped()));
        }
        Ok(Self {
            context: Arc::clone(context),
            client,
            traders,
            swaps,
            tasks,
            log_size_before_retries: Sequence::default(),
        })
    }

    /// Starts `count` clients that connect only through the load balancer, and registers them with `monitor`.
    pub(super) fn start_load_balanced_clients(
        &mut self,
        balancer: &Access,
        count: usize,
        monitor: &AvailabilityMonitor,
    ) -> anyhow::Result<()> {
        let connect = |_| Ok((clients::connect(balancer)?, Some(monitor.add_client(ClientRoute::LoadBalanced))));
        let probe_clients = (0..count).map(connect).collect::<anyhow::Result<_>>()?;
        self.tasks.spawn(clients::send_probes(Arc::clone(&self.context), LOAD_BALANCED_CLIENT_ID, probe_clients));
        Ok(())
    }

    /// Stops the clients, checks that every strategy still settles, and resolves unknown outcomes.
    pub(super) async fn finish(&mut self, is_pruned: bool, findings: &mut CheckResults) -> anyhow::Result<()> {
        self.context.stop();
        while let Some(result) = self.tasks.join_next().await {
            result.context("a client panicked")?;
        }
        if let Some(swaps) = &self.swaps {
            Box::pin(swaps.check_recovery(findings)).await;
        }
        if let Some(traders) = &self.traders {
            match traders.check_recovery(findings).await {
                Ok(log_size_before_retries) => self.log_size_before_retries = log_size_before_retries,
                Err(fault) => findings.record_violation(
                    Property::Recovery,
                    format!("the ledger cannot be read after the faults: {fault:#}"),
                ),
            }
        }
        self.context.resolve_unknown_outcomes(&self.client, is_pruned).await;
        Ok(())
    }

    /// Compares the results that the strategies returned with the journal. Call it only after [`Self::finish`].
    pub(super) fn check(&self, journal: &Journal, findings: &mut CheckResults) {
        if let Some(traders) = &self.traders {
            traders.check(journal.operations(), self.log_size_before_retries, findings);
        }
        if let Some(swaps) = &self.swaps {
            strategies::check_swaps(swaps, journal.operations(), self.log_size_before_retries, findings);
        }
    }
}

/// Writes the history files. Do this before the checks, so that the history can be examined even if a check crashes.
pub(super) fn write_histories(directory: &Path, journal: &Journal, market: &WorkloadMarket) -> anyhow::Result<()> {
    history::write(directory, journal.operations())?;
    let file = directory.join("registers.edn");
    std::fs::write(&file, to_registers_edn(journal.operations(), &market.registers()))
        .with_context(|| format!("writing {}", file.display()))
}

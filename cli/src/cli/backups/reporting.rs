//! Reports the backup process's status to the nodes, so that `seriatim doctor` and monitoring alerts can read it from
//! them.

use std::convert::Infallible;

use ::backup::BackupMetrics;
use ::node::api::diagnostics::{BACKUP_REPORT_INTERVAL, duration_to_millis, health_details};
use client::Access;
use futures::future::join_all;
use proto::wire;
use service::health::HealthMonitor;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::cli::endpoints::{AdminConnection, request_node};

pub(super) struct BackupStatusReporter {
    pub(super) access: Access,
    pub(super) metrics: watch::Receiver<BackupMetrics>,
    pub(super) repository_report: watch::Receiver<wire::RepositoryReport>,
    /// The process's health monitor, or `None` with `--once`, which runs no health checks.
    pub(super) health: Option<HealthMonitor>,
}

impl BackupStatusReporter {
    pub(super) async fn run(&self) -> Infallible {
        loop {
            tokio::join!(self.send_report(), sleep(BACKUP_REPORT_INTERVAL));
        }
    }

    /// Sends the backup status to every node. Failures are ignored, because a node may be down or too old to accept
    /// reports.
    pub(super) async fn send_report(&self) {
        let (metrics, contents) = (*self.metrics.borrow(), self.repository_report.borrow().clone());
        let report = &wire::BackupReport {
            incarnation: metrics.incarnation.map(|bytes| bytes.to_vec().into()).unwrap_or_default(),
            complete_until_ms: duration_to_millis(metrics.last_log_backup_started_at),
            batch: metrics.last_restorable_batch,
            health: self.health.as_ref().map(|health| health_details(&health.report(), self.access.tls.as_ref())),
            age_ms: 0,
            repository: Some(contents).filter(|contents| !contents.key_check.is_empty()),
        };
        let send = |mut admin: AdminConnection| async move { admin.report_backup(report.clone()).await };
        let reports = self.access.addresses.iter().map(|address| async move {
            if let Ok(Err(problem)) = timeout(BACKUP_REPORT_INTERVAL, request_node(&self.access, address, send)).await {
                tracing::debug!(address, %problem, "a node did not accept the backup report");
            }
        });
        join_all(reports).await;
    }
}

//! The health checks that are common to all process roles.

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Instant, SystemTime};

use tls::Identity;

use super::disk::DiskProbe;
use super::{DiskSpace, HealthReport, certificate};
use crate::connections::{REFUSED_CONNECTIONS, REFUSED_SUBSCRIPTIONS};
use crate::telemetry::dropped_log_line_counter;

/// Checks a process's certificate chain, disk, log output, connection limits and name lookups. Clones share their
/// state.
#[derive(Debug, Clone, Default)]
pub struct ProcessHealth {
    identity: Option<Identity>,
    disk: Arc<DiskProbe>,
}

impl ProcessHealth {
    /// Creates the health checks for a process. `identity` is its TLS identity, if it has one.
    #[must_use]
    pub fn new(identity: Option<Identity>) -> Self {
        Self { identity, disk: Arc::default() }
    }

    /// Starts checking that `directory` is writable. Also checks each of `subdirectories` that exists, because they may
    /// be on other volumes. Call this at most once.
    ///
    /// # Errors
    /// If no thread can be started.
    pub fn watch_directory(&self, directory: &Path, subdirectories: &'static [&str]) -> io::Result<()> {
        self.disk.watch(directory, subdirectories)
    }

    /// Returns a report of the health conditions that are common to all processes. The caller adds role-specific
    /// conditions.
    pub fn report(&self) -> HealthReport {
        let mut report = HealthReport::default();
        let authority = self.identity().and_then(Identity::expiring_authority);
        let expiry = self.identity().and_then(Identity::expires);
        certificate::check_expiry(&mut report, expiry, authority.as_deref(), SystemTime::now());
        certificate::check_revocation(&mut report, self.identity().and_then(Identity::revocation_status).as_ref());
        self.disk.add_conditions(&mut report, Instant::now());
        let dropped_lines_message = dropped_log_line_counter().has_recent_incident().then(|| {
            let total = dropped_log_line_counter().total();
            format!("log lines were dropped ({total} so far) because standard error does not accept them. Check the log collector")
        });
        report.add_warning_condition("log_lines_dropped", dropped_lines_message);
        let connection_limit_message =
            (REFUSED_CONNECTIONS.has_recent_incident() || REFUSED_SUBSCRIPTIONS.has_recent_incident()).then(|| {
                "connections or subscriptions were refused because too many are open. Close unused ones, or raise the \
             limit on open files"
                    .to_owned()
            });
        report.add_warning_condition("connection_limit", connection_limit_message);
        let lookups = tls::lookup_problems().join("; ");
        let advice =
            "The last known addresses stay in use. Check the name servers in /etc/resolv.conf and the DNS records";
        report.add_warning_condition("slow_name_lookup", (!lookups.is_empty()).then(|| format!("{lookups}. {advice}")));
        report
    }

    pub(crate) const fn identity(&self) -> Option<&Identity> {
        self.identity.as_ref()
    }

    pub(crate) fn disk_space(&self) -> Option<DiskSpace> {
        self.disk.space()
    }
}

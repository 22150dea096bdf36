//! Checks the small files that a node reads only at startup, so that an operator can restore them before the next
//! restart.
//!
//! A running node does not need its startup files, so a faulty file triggers neither a repair nor a leadership
//! transfer, and the fault is not persisted.

use std::path::PathBuf;
use std::sync::{Arc, Weak};
use std::time::Duration;

use ledger::Party;
use ledger::signature::SigningKey;
use seams::Compute;
use storage::SegmentLog;

use super::IntegrityTracker;

/// The interval at which faulty startup files are checked again, so that a restored file is noticed without waiting for
/// the next scrub.
const RECHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The files that a node reads only at startup, apart from the files in the tables' directory.
#[derive(Debug, Clone)]
pub(crate) struct StartupFiles {
    pub(crate) log: Weak<SegmentLog>,
    /// The path of the node's key file, or `None` if the key came from a pipe, which cannot be read again.
    pub(crate) key_file: Option<PathBuf>,
    pub(crate) public_key: Party,
    pub(crate) tls_files: Option<tls::Files>,
}

impl StartupFiles {
    fn key_file_problem(&self) -> Option<String> {
        let path = self.key_file.as_ref()?;
        let cause = match tls::read_seed(path) {
            Ok(seed) if SigningKey::from_seed(seed).party() == self.public_key => return None,
            Ok(_) => format!("key file {} no longer contains this node's key", path.display()),
            Err(fault @ tls::KeyFault::Exposed { .. }) => return Some(fault.to_string()),
            Err(fault) => fault.to_string(),
        };
        Some(format!("{cause}: restore the original key file, or replace the node"))
    }
}

impl IntegrityTracker {
    /// Includes the startup files in every scrub, and spawns a task that clears the warning about a faulty file once
    /// the file is restored.
    pub(crate) fn watch_startup_files(&self, files: StartupFiles, compute: Arc<dyn Compute>) {
        self.state().startup_files = Some(files);
        let integrity = self.clone();
        drop(seams::tasks::spawn(async move {
            loop {
                if integrity.startup_files_warning().is_some() {
                    integrity.verify_startup_files(&*compute).await;
                }
                tokio::time::sleep(RECHECK_INTERVAL).await;
            }
        }));
    }

    pub(super) async fn verify_startup_files(&self, compute: &dyn Compute) {
        let Some(files) = self.state().startup_files.clone() else { return };
        let verify = move |integrity: &Self| {
            let tables = integrity.state().table_store.as_ref().and_then(Weak::upgrade);
            let mut findings = tables.map(|tables| tables.startup_file_problems()).unwrap_or_default();
            findings.extend(files.log.upgrade().iter().flat_map(|log| log.startup_file_problems()));
            findings.extend(files.key_file_problem());
            let identity =
                files.tls_files.map(|files| tls::Identity::serving(files, tls::Role::Node(integrity.0.node)));
            findings.extend(identity.and_then(Result::err).map(|fault| fault.to_string()));
            integrity.state().startup_file_faults = findings;
        };
        self.run_blocking(compute, verify).await;
    }

    pub(crate) fn startup_files_warning(&self) -> Option<String> {
        let findings = self.state().startup_file_faults.join("; ");
        (!findings.is_empty()).then(|| {
            format!("do not restart this node until its startup files are restored (docs/runbooks/corruption.md): {findings}")
        })
    }
}

//! Reads the backup repository from the operator's machine, if that machine has access to it.

use std::path::PathBuf;
use std::time::Duration;

use ::backup::{Repository, RepositoryFault, StorageSettings};
use proto::wire;
use seams::{Clock, SystemClock};
use tokio::time::timeout;

use crate::cli::init::DeploymentDirectory;

/// The timeout for opening the repository. It is short because the storage may be reachable only from within the
/// cluster.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const LISTING_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug, Clone)]
pub(super) enum RepositoryInspection {
    Readable(wire::RepositoryReport),
    /// The storage responded, but the repository is missing, corrupt or encrypted with a different key.
    Unusable(String),
    /// This machine cannot access the repository, so the checks use the backup process's report instead.
    Inaccessible,
}

/// A reader for the backup repository. The field contains the repository's location, key file and storage settings, or
/// `None` if this machine cannot access the storage.
pub(super) struct RepositoryReader(Option<(String, PathBuf, StorageSettings)>);

impl RepositoryReader {
    pub(super) fn new(directory: Option<&DeploymentDirectory>) -> Self {
        let access = directory.and_then(DeploymentDirectory::backup_location_and_credentials);
        // Skip the repository if its directory, key file or cloud identity is unavailable here. These may exist only on
        // the backup host.
        Self(access.filter(|(location, key_file, settings)| {
            Repository::may_exist_at(location) && key_file.exists() && !settings.needs_host_credentials(location)
        }))
    }

    pub(super) async fn read(&mut self) -> RepositoryInspection {
        let Some((location, key_file, settings)) = &self.0 else { return RepositoryInspection::Inaccessible };
        let timed_out = |_elapsed| RepositoryFault::StoreUnavailable("no response in time".to_owned());
        let inspect = async {
            let open_result =
                timeout(OPEN_TIMEOUT, Repository::open_with_settings(location, Some(key_file), settings)).await;
            let repository = open_result.map_err(timed_out)??.with_retry_timeout(OPEN_TIMEOUT);
            timeout(LISTING_TIMEOUT, repository.inspect(SystemClock.unix_millis())).await.map_err(timed_out)?
        };
        match Box::pin(inspect).await {
            Ok(report) => RepositoryInspection::Readable(report),
            Err(RepositoryFault::StoreFailed(reason) | RepositoryFault::StoreUnavailable(reason)) => {
                let reason = client::visible_text(&reason);
                eprintln!("using the backup process's report, because this machine cannot read {location}: {reason}");
                self.0 = None;
                RepositoryInspection::Inaccessible
            }
            Err(RepositoryFault::WrongKey(_)) => {
                RepositoryInspection::Unusable(format!("{} does not open {location}", key_file.display()))
            }
            Err(fault) => RepositoryInspection::Unusable(fault.to_string()),
        }
    }
}

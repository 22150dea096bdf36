//! A process's TLS certificates, which are loaded from files and reloaded when the files change.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{ClientConfig, ServerConfig};
use seams::sync::{Mutex, RwLock};
use tokio::sync::watch;
use tokio::time::sleep;

use crate::expiry::ChainExpiry;
use crate::fault::{TlsFault, format_time};
use crate::files::Files;
use crate::material::{FileContents, TlsConfigs};
use crate::revocation::{ListSource, ListWatch, RevocationLists, RevocationStatus};
use crate::role::Role;

/// How often the certificate files are checked for changes. A check takes only a few short reads.
const CERTIFICATE_FILE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// How long before a certificate's expiry the warnings start. Two weeks leave enough time even if the operator is on
/// holiday.
const EXPIRY_WARNING_PERIOD: Duration = Duration::from_secs(14 * 86_400);
/// The number of certificate file checks between expiry warnings. At one check per second, the warning repeats hourly.
const FILE_CHECKS_PER_EXPIRY_WARNING: u64 = 3_600;

/// The protocol that a server speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplicationProtocol {
    /// gRPC, which needs HTTP/2.
    Grpc,
    /// HTTP/1.1, which the JSON API uses.
    Http,
}

/// This process's certificate and the CAs that it trusts. Clones share their state.
#[derive(Clone)]
pub struct Identity(Arc<IdentityInner>);

struct IdentityInner {
    files: Files,
    server_role: Option<Role>,
    configs: RwLock<Arc<TlsConfigs>>,
    reload_state: Mutex<CertificateReloadState>,
    reloads_succeeded: AtomicU64,
    reloads_failed: AtomicU64,
    list_source: Mutex<Option<ListSource>>,
    /// The source's latest problem. It is kept apart, so that a hung disk does not block health checks.
    list_problem: Mutex<Option<String>>,
    lists: watch::Sender<Option<RevocationLists>>,
    requires_client_certificate: AtomicBool,
}

/// The result of the last check of the certificate files for changes.
struct CertificateReloadState {
    active_contents: FileContents,
    /// The invalid file contents or the read error from the last failed reload, stored so that the same failure is
    /// reported only once.
    last_failure: Option<ReloadFailure>,
}

#[derive(PartialEq, Eq)]
enum ReloadFailure {
    InvalidContents(Box<FileContents>),
    Unreadable(String),
}

impl fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Identity").field("files", &self.0.files).field("role", &self.role()).finish()
    }
}

impl Identity {
    /// Loads the TLS identity of a server, whose certificate must have the given role.
    ///
    /// # Errors
    /// If the files are unusable; the message says what to do.
    pub fn serving(files: Files, role: Role) -> Result<Self, TlsFault> {
        Self::load(files, Some(role))
    }

    /// Loads the TLS identity of a client, which makes only outgoing connections.
    ///
    /// # Errors
    /// If the files are unusable; the message says what to do.
    pub fn calling(files: Files) -> Result<Self, TlsFault> {
        Self::load(files, None)
    }

    fn load(files: Files, server_role: Option<Role>) -> Result<Self, TlsFault> {
        let active_contents = FileContents::read(&files)?;
        let lists = watch::Sender::new(None);
        let configs = Arc::new(TlsConfigs::build(&active_contents, &files, server_role, &lists.subscribe())?);
        let last_check = Mutex::new(CertificateReloadState { active_contents, last_failure: None });
        let (reloads_succeeded, reloads_failed) = (AtomicU64::new(0), AtomicU64::new(0));
        Ok(Self(Arc::new(IdentityInner {
            files,
            server_role,
            configs: RwLock::new(configs),
            reload_state: last_check,
            reloads_succeeded,
            reloads_failed,
            list_source: Mutex::default(),
            list_problem: Mutex::default(),
            lists,
            requires_client_certificate: AtomicBool::new(false),
        })))
    }

    /// Refuses the peers that the lists in `file` revoke, and keeps a copy of the last good lists in `copy_directory`.
    /// Call this before the first connection.
    ///
    /// # Errors
    /// If neither the file nor the copy has a valid list.
    #[doc(hidden)]
    pub fn use_revocation_list(&self, file: PathBuf, copy_directory: Option<PathBuf>) -> std::io::Result<()> {
        *self.0.list_source.lock() = Some(ListSource::new(file, copy_directory));
        self.refresh_revocation_lists();
        let Some(status) = self.revocation_status().filter(|it| it.lists.lists().next().is_none()) else {
            return Ok(());
        };
        Err(std::io::Error::other(format!(
            "{}, and this process has no earlier copy. Install the CA's current list, because revoked certificates would \
             otherwise be accepted (docs/operating/admission.md)",
            status.problem.unwrap_or_default()
        )))
    }

    /// Returns the revocation lists in use, or `None` if none is configured.
    #[doc(hidden)]
    #[must_use]
    pub fn revocation_status(&self) -> Option<RevocationStatus> {
        let lists = self.0.lists.borrow().clone()?;
        Some(RevocationStatus::new(lists, self.0.list_problem.lock().clone(), &self.configs().own_chain))
    }

    /// Marks incoming connections so that their server refuses callers without a certificate.
    #[doc(hidden)]
    pub fn require_client_certificate(&self) {
        self.0.requires_client_certificate.store(true, Ordering::Relaxed);
    }

    /// Returns whether [`Self::require_client_certificate`] has been called.
    #[doc(hidden)]
    #[must_use]
    pub fn requires_client_certificate(&self) -> bool {
        self.0.requires_client_certificate.load(Ordering::Relaxed)
    }

    pub(crate) fn watch_revocations(&self) -> ListWatch {
        self.0.lists.subscribe()
    }

    fn refresh_revocation_lists(&self) {
        let Some(source) = &mut *self.0.list_source.lock() else { return };
        let active = self.0.lists.borrow().clone();
        let Some(lists) = source.reload(&active.clone().unwrap_or_default(), &self.configs().list_signers) else {
            return;
        };
        *self.0.list_problem.lock() = source.problem();
        if active.is_none_or(|active| active.id() != lists.id()) {
            if lists.lists().next().is_some() {
                tracing::info!(list = lists.id(), revoked = lists.revoked_count(), "a revocation list is in use");
            }
            self.0.lists.send_replace(Some(lists));
        }
    }

    /// The role in this process's certificate.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.configs().role
    }

    /// Returns the earliest expiry time among this process's certificate and the CAs in its chain, or `None` without a
    /// certificate.
    #[must_use]
    pub fn expires(&self) -> Option<SystemTime> {
        let expires = self.configs().chain_expiry.as_ref()?.expires_at;
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(expires.as_secs()))
    }

    /// Returns the subject of the CA certificate that expires first in the chain (see [`Self::expires`]), or `None` if
    /// this process's own certificate expires first.
    #[must_use]
    pub fn expiring_authority(&self) -> Option<String> {
        self.configs().chain_expiry.as_ref()?.first_expiring_ca_subject.clone()
    }

    /// Returns the number of successful certificate reloads and the number of failed reloads.
    #[must_use]
    pub fn reloads(&self) -> (u64, u64) {
        (self.0.reloads_succeeded.load(Ordering::Relaxed), self.0.reloads_failed.load(Ordering::Relaxed))
    }

    /// Reloads the certificate files if they have changed, so that new connections use them. If the new files are
    /// unusable, the error is reported once and the old certificates stay in use. This call blocks on file I/O.
    ///
    /// # Errors
    /// If the new files are unusable and that has not been reported yet.
    pub fn refresh(&self) -> Result<(), TlsFault> {
        let result = self.refresh_certificates();
        self.refresh_revocation_lists();
        result
    }

    fn refresh_certificates(&self) -> Result<(), TlsFault> {
        let mut last_check = self.0.reload_state.lock();
        let contents = match FileContents::read(&self.0.files) {
            Ok(contents) => contents,
            Err(fault) => {
                return self.record_reload_failure(
                    &mut last_check,
                    ReloadFailure::Unreadable(fault.to_string()),
                    fault,
                );
            }
        };
        if contents == last_check.active_contents {
            last_check.last_failure = None;
            return Ok(());
        }
        match TlsConfigs::build(&contents, &self.0.files, self.0.server_role, &self.watch_revocations()) {
            Ok(configs) => {
                let until = configs.chain_expiry.as_ref().map(|expiry| format_time(expiry.expires_at));
                *self.0.configs.write() = Arc::new(configs);
                *last_check = CertificateReloadState { active_contents: contents, last_failure: None };
                self.0.reloads_succeeded.fetch_add(1, Ordering::Relaxed);
                tracing::info!(authority = %self.0.files.authority.display(), until, "new certificate files are in use");
                Ok(())
            }
            Err(fault) => {
                self.record_reload_failure(&mut last_check, ReloadFailure::InvalidContents(Box::new(contents)), fault)
            }
        }
    }

    fn record_reload_failure(
        &self,
        last_check: &mut CertificateReloadState,
        failure: ReloadFailure,
        fault: TlsFault,
    ) -> Result<(), TlsFault> {
        if last_check.last_failure.as_ref() == Some(&failure) {
            return Ok(());
        }
        last_check.last_failure = Some(failure);
        self.0.reloads_failed.fetch_add(1, Ordering::Relaxed);
        tracing::error!("the new certificate files cannot be used, so the old ones stay in use: {fault}");
        Err(fault)
    }

    /// Reloads the certificate files whenever they change, and logs a warning when the certificate is about to expire.
    /// Never returns.
    pub async fn keep_fresh(self) {
        for check in (0..FILE_CHECKS_PER_EXPIRY_WARNING).cycle() {
            if check == 0 {
                self.warn_of_expiry();
            }
            sleep(CERTIFICATE_FILE_POLL_INTERVAL).await;
            self.refresh_on_blocking_thread().await;
        }
    }

    fn warn_of_expiry(&self) {
        let Some(ChainExpiry { expires_at: until, first_expiring_ca_subject: authority }) =
            self.configs().chain_expiry.clone()
        else {
            return;
        };
        let remaining = Duration::from_secs(until.as_secs().saturating_sub(UnixTime::now().as_secs()));
        if remaining < EXPIRY_WARNING_PERIOD {
            let until = format_time(until);
            match authority {
                Some(authority) => {
                    tracing::warn!(until, authority, "a CA certificate expires soon: renew or replace the CA")
                }
                None => tracing::warn!(
                    until,
                    "the certificate expires soon: issue a new one under the same name (`seriatim cert issue`)"
                ),
            }
        }
    }

    /// Reloads the certificate files if they have changed, using tokio's blocking thread pool.
    pub(crate) async fn refresh_on_blocking_thread(&self) {
        let identity = self.clone();
        // Ignore the result: `refresh` has already logged its error, and a join error means that the runtime is
        // shutting down.
        drop(tokio::task::spawn_blocking(move || identity.refresh()).await);
    }

    pub(crate) fn server_config(&self, protocol: ApplicationProtocol) -> Option<Arc<ServerConfig>> {
        let configs = self.configs();
        let servers = configs.server_configs.as_ref()?;
        Some(match protocol {
            ApplicationProtocol::Grpc => Arc::clone(&servers.grpc),
            ApplicationProtocol::Http => Arc::clone(&servers.http),
        })
    }

    /// Returns the configuration for outgoing connections. If `verify_host_name` is set, the server's certificate must
    /// contain its host name. Otherwise only its role is checked.
    pub(crate) fn client_config(&self, verify_host_name: bool) -> Arc<ClientConfig> {
        let configs = self.configs();
        Arc::clone(if verify_host_name { &configs.client_with_host_check } else { &configs.client_without_host_check })
    }

    fn configs(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.0.configs.read())
    }
}

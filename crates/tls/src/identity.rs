//! A process's TLS certificates, which are loaded from files and reloaded when the files change.

use std::fmt;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};
use std::time::{Duration, SystemTime};

use rustls::pki_types::UnixTime;
use rustls::{ClientConfig, ServerConfig};
use tokio::time::sleep;

use crate::expiry::ChainExpiry;
use crate::fault::{TlsFault, format_time};
use crate::files::Files;
use crate::material::{FileContents, TlsConfigs};
use crate::role::Role;

/// How often the files are checked: new files are in use within a second, and a check is only three short reads.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Warn of a certificate that expires within 14 days: enough time even if its owner is on holiday.
const EXPIRY_WARNING: Duration = Duration::from_secs(14 * 86_400);
/// Repeat the warning once an hour (with one check per second).
const CHECKS_PER_WARNING: u64 = 3_600;

/// The protocol that a server speaks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ApplicationProtocol {
    /// gRPC, which needs HTTP/2.
    Grpc,
    /// The JSON routes, over HTTP/1.1.
    Http,
}

/// This process's certificate and the CAs that it trusts. Clones share their state.
#[derive(Clone)]
pub struct Identity(Arc<IdentityInner>);

struct IdentityInner {
    files: Files,
    serving: Option<Role>,
    material: RwLock<Arc<TlsConfigs>>,
    last_check: Mutex<FileCheck>,
    replaced: AtomicU64,
    refused: AtomicU64,
}

/// The result of the last check of the files.
struct FileCheck {
    used: FileContents,
    /// The content, or the read error, that was rejected last, so that each is reported only once.
    refused: Option<ReloadFailure>,
}

#[derive(PartialEq, Eq)]
enum ReloadFailure {
    FileContents(Box<FileContents>),
    Unreadable(String),
}

impl fmt::Debug for Identity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Identity").field("files", &self.0.files).field("role", &self.role()).finish()
    }
}

impl Identity {
    /// Loads the certificates of a process that serves in this role.
    ///
    /// # Errors
    /// If the files are unusable; the message says what to do.
    pub fn serving(files: Files, role: Role) -> Result<Self, TlsFault> {
        Self::load(files, Some(role))
    }

    /// Loads the certificates of a process that only makes calls.
    ///
    /// # Errors
    /// If the files are unusable; the message says what to do.
    pub fn calling(files: Files) -> Result<Self, TlsFault> {
        Self::load(files, None)
    }

    fn load(files: Files, serving: Option<Role>) -> Result<Self, TlsFault> {
        let used = FileContents::read(&files)?;
        let material = Arc::new(TlsConfigs::of(&used, &files, serving)?);
        let last_check = Mutex::new(FileCheck { used, refused: None });
        let (replaced, refused) = (AtomicU64::new(0), AtomicU64::new(0));
        Ok(Self(Arc::new(IdentityInner {
            files,
            serving,
            material: RwLock::new(material),
            last_check,
            replaced,
            refused,
        })))
    }

    /// The role in this process's certificate.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.material().role
    }

    /// When this side's certificate expires, or a CA in its chain if that is earlier.
    #[must_use]
    pub fn expires(&self) -> Option<SystemTime> {
        let expires = self.material().expires.as_ref()?.at;
        Some(SystemTime::UNIX_EPOCH + Duration::from_secs(expires.as_secs()))
    }

    /// The subject of the CA that determines [`Self::expires`]; `None` if this side's own certificate expires first.
    #[must_use]
    pub fn expiring_authority(&self) -> Option<String> {
        self.material().expires.as_ref()?.authority.clone()
    }

    /// How many times changed files were activated, and how many times they were rejected.
    #[must_use]
    pub fn reloads(&self) -> (u64, u64) {
        (self.0.replaced.load(Ordering::Relaxed), self.0.refused.load(Ordering::Relaxed))
    }

    /// Checks whether the files have changed, and uses the new content for new connections. Unusable files are reported once
    /// and change nothing. Reads files, so do not call it on a thread that must not block.
    ///
    /// # Errors
    /// If the new files are unusable and that has not been reported yet.
    pub fn refresh(&self) -> Result<(), TlsFault> {
        let mut last_check = self.0.last_check.lock().unwrap_or_else(PoisonError::into_inner);
        let contents = match FileContents::read(&self.0.files) {
            Ok(contents) => contents,
            Err(fault) => return self.refuse(&mut last_check, ReloadFailure::Unreadable(fault.to_string()), fault),
        };
        if contents == last_check.used {
            last_check.refused = None;
            return Ok(());
        }
        match TlsConfigs::of(&contents, &self.0.files, self.0.serving) {
            Ok(material) => {
                let until = material.expires.as_ref().map(|expiry| format_time(expiry.at));
                *self.0.material.write().unwrap_or_else(PoisonError::into_inner) = Arc::new(material);
                *last_check = FileCheck { used: contents, refused: None };
                self.0.replaced.fetch_add(1, Ordering::Relaxed);
                tracing::info!(authority = %self.0.files.authority.display(), until, "new certificate files are in use");
                Ok(())
            }
            Err(fault) => self.refuse(&mut last_check, ReloadFailure::FileContents(Box::new(contents)), fault),
        }
    }

    fn refuse(&self, last_check: &mut FileCheck, refused: ReloadFailure, fault: TlsFault) -> Result<(), TlsFault> {
        if last_check.refused.as_ref() == Some(&refused) {
            return Ok(());
        }
        last_check.refused = Some(refused);
        self.0.refused.fetch_add(1, Ordering::Relaxed);
        tracing::error!("the new certificate files cannot be used, so the old ones stay in use: {fault}");
        Err(fault)
    }

    /// Checks the files for ever, and warns when the certificate is about to expire.
    pub async fn keep_fresh(self) {
        for check in 0_u64.. {
            if check % CHECKS_PER_WARNING == 0 {
                self.warn_of_expiry();
            }
            sleep(CHECK_INTERVAL).await;
            self.refresh_off_runtime().await;
        }
    }

    fn warn_of_expiry(&self) {
        let Some(ChainExpiry { at: until, authority }) = self.material().expires.clone() else { return };
        let left = Duration::from_secs(until.as_secs().saturating_sub(UnixTime::now().as_secs()));
        if left < EXPIRY_WARNING {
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

    /// Checks the files once, on a thread that may block.
    pub(crate) async fn refresh_off_runtime(&self) {
        let identity = self.clone();
        // `refresh` has logged its error, and a join error means that the runtime is shutting down
        drop(tokio::task::spawn_blocking(move || identity.refresh()).await);
    }

    pub(crate) fn server(&self, protocol: ApplicationProtocol) -> Option<Arc<ServerConfig>> {
        let material = self.material();
        let servers = material.servers.as_ref()?;
        Some(match protocol {
            ApplicationProtocol::Grpc => Arc::clone(&servers.grpc),
            ApplicationProtocol::Http => Arc::clone(&servers.http),
        })
    }

    /// Returns the configuration for outgoing connections. If `verify_host_name` is set, the server's certificate must
    /// contain its host name. Otherwise only its role is checked.
    pub(crate) fn client_config(&self, by_name: bool) -> Arc<ClientConfig> {
        let material = self.material();
        Arc::clone(if by_name { &material.by_name } else { &material.by_role })
    }

    fn material(&self) -> Arc<TlsConfigs> {
        Arc::clone(&self.0.material.read().unwrap_or_else(PoisonError::into_inner))
    }
}

//! Loads a vendor's PKCS#11 library and pools its sessions. This state is global, because PKCS#11 shares the library
//! and its sessions across the whole process.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, RwLockReadGuard, mpsc};
use std::time::{Duration, Instant};
use std::{mem, process, thread};

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::object::ObjectHandle;
use cryptoki::session::Session;
use cryptoki::slot::{Slot, SlotInfo, TokenInfo};
use seams::sync::{Mutex, RwLock};

use crate::calls::TokenCallRunner;
use crate::fault::describe_error;
use crate::uri::{PinSource, trim_padding};
use crate::{Fault, Uri};

/// The timeout for closing PKCS#11 sessions, which limits how long they can delay the process's exit.
pub(crate) const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for the remaining slots after a matching token is found, in order to detect a URI that matches
/// several tokens.
const DUPLICATE_TOKEN_SEARCH_TIMEOUT: Duration = Duration::from_secs(1);
/// The minimum interval between two resets of the vendor's library.
const LIBRARY_RESET_INTERVAL: Duration = Duration::from_secs(1);
/// The minimum interval between library resets while other tokens are reachable. It is longer because a reset forces
/// those tokens to log in again.
const LIBRARY_RESET_INTERVAL_WHILE_IN_USE: Duration = Duration::from_secs(60);

/// The loaded modules, by process id and path. The key includes the process id because a forked child must not use or
/// close its parent's sessions.
static MODULES: Mutex<BTreeMap<(u32, PathBuf), Arc<Module>>> = Mutex::new(BTreeMap::new());

#[derive(Debug, Default)]
pub(crate) struct Module {
    path: PathBuf,
    library: OnceLock<Pkcs11>,
    /// Whether this crate initialised the PKCS#11 library. This crate never finalises a library that other code in the
    /// process initialised.
    was_initialised_by_this_crate: AtomicBool,
    /// Whether this crate initialised the library in a parent process, before a fork. If so, the child process
    /// finalises the library only to recover from a failure.
    is_inherited_from_parent: bool,
    initialization_lock: Mutex<()>,
    /// Prevents the library from being finalised during a call. Calls take the read lock, and finalisation takes the
    /// write lock.
    finalization_lock: RwLock<()>,
    last_library_reset_at: Mutex<Option<Instant>>,
    slot_states_by_id: Mutex<BTreeMap<u64, Arc<SlotState>>>,
    /// The idle sessions, by token URI.
    pub(crate) idle_sessions_by_token: Mutex<BTreeMap<Uri, Vec<PooledSession>>>,
    /// The tokens whose last connection attempt succeeded.
    pub(crate) reachable_tokens: Mutex<BTreeSet<Uri>>,
}

#[derive(Debug, Default)]
pub(crate) struct SlotState {
    token_search_runner: TokenCallRunner,
    /// The PIN source that the last login to this slot used. The mutex is held throughout a login.
    pub(crate) login_pin_source: Mutex<Option<PinSource>>,
}

/// A logged-in session and its cached key handles. The handles are cached per session, because they may refer to other
/// objects after the session closes.
#[derive(Debug)]
pub(crate) struct PooledSession {
    pub(crate) session: Session,
    pub(crate) key_handles: BTreeMap<Uri, ObjectHandle>,
}

/// Closes this process's sessions, which some HSMs would otherwise keep after its exit. A key reconnects if it is used
/// again.
///
/// Returns false if a call hangs. The module's exit handlers may then hang as well.
pub fn close_sessions() -> bool {
    let (sender, finished) = mpsc::channel::<()>();
    for (_, module) in MODULES.lock().iter().filter(|((owner, _), _)| *owner == process::id()) {
        let (module, running) = (Arc::clone(module), sender.clone());
        drop(TokenCallRunner::default().start(CLOSE_TIMEOUT, move || module.close(), move |()| drop(running)));
    }
    drop(sender);
    finished.recv_timeout(CLOSE_TIMEOUT) == Err(mpsc::RecvTimeoutError::Disconnected)
}

impl Module {
    /// Returns the process-wide module for `path`. The library is loaded on first use.
    pub(crate) fn for_path(path: &Path) -> Arc<Self> {
        let path = path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let mut modules = MODULES.lock();
        let is_inherited = modules
            .values()
            .any(|other| other.path == path && other.was_initialised_by_this_crate.load(Ordering::Relaxed));
        let entry = modules.entry((process::id(), path.clone()));
        Arc::clone(
            entry.or_insert_with(|| Arc::new(Self { path, is_inherited_from_parent: is_inherited, ..Self::default() })),
        )
    }

    /// Returns a guard that prevents a reset of the library until it is dropped.
    pub(crate) fn prevent_library_reset(&self) -> RwLockReadGuard<'_, ()> {
        self.finalization_lock.read()
    }

    pub(crate) fn library(&self) -> Result<&Pkcs11, Fault> {
        if let Some(library) = self.library.get() {
            return Ok(library);
        }
        let library = Pkcs11::new(&self.path).map_err(|error| Fault::ModuleUnavailable(describe_error(&error)))?;
        Ok(self.library.get_or_init(|| library))
    }

    pub(crate) fn slot_state(&self, slot: Slot) -> Arc<SlotState> {
        Arc::clone(self.slot_states_by_id.lock().entry(slot.id()).or_default())
    }

    /// Resets the library by finalising it, because many modules reconnect or detect tokens only during initialisation.
    /// Returns whether the library was reset. Skips the reset while a call is in flight, so that a hung token cannot
    /// block other tokens.
    pub(crate) fn try_reset_library(&self) -> bool {
        let Some(_exclusive) = self.finalization_lock.try_write() else { return false };
        let mut last_reset_at = self.last_library_reset_at.lock();
        let is_due = match self.reachable_tokens.lock().is_empty() {
            true => last_reset_at.is_none_or(|last_reset_at| last_reset_at.elapsed() >= LIBRARY_RESET_INTERVAL),
            false => last_reset_at.get_or_insert_with(Instant::now).elapsed() >= LIBRARY_RESET_INTERVAL_WHILE_IN_USE,
        };
        if !is_due || !(self.is_inherited_from_parent || self.was_initialised_by_this_crate.load(Ordering::Relaxed)) {
            return false;
        }
        *last_reset_at = Some(Instant::now());
        self.finalize()
    }

    fn close(&self) {
        let reset_guard = self.prevent_library_reset();
        self.close_idle_sessions();
        drop(reset_guard);
        // Poll for the write lock, because a waiting writer would block calls to healthy tokens.
        let deadline = Instant::now() + 2 * CLOSE_TIMEOUT;
        while self.was_initialised_by_this_crate.load(Ordering::Relaxed) && Instant::now() < deadline {
            if let Some(_exclusive) = self.finalization_lock.try_write() {
                self.finalize();
                return;
            }
            thread::sleep(Duration::from_millis(10));
        }
    }

    fn finalize(&self) -> bool {
        self.close_idle_sessions();
        self.library.get().is_some_and(|library| library.clone().finalize().is_ok())
    }

    /// Closes all idle sessions. Uses one thread per token, so that an unresponsive token does not delay the others.
    fn close_idle_sessions(&self) {
        let idle = mem::take(&mut *self.idle_sessions_by_token.lock());
        thread::scope(|scope| idle.into_values().for_each(|sessions| drop(scope.spawn(|| drop(sessions)))));
    }

    fn initialize(&self) -> Result<&Pkcs11, Fault> {
        let (_guard, library) = (self.initialization_lock.lock(), self.library()?);
        match library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)) {
            Ok(()) => {
                self.was_initialised_by_this_crate.store(true, Ordering::Relaxed);
                self.close_idle_sessions();
                Ok(library)
            }
            Err(Error::Pkcs11(RvError::CryptokiAlreadyInitialized, _)) => Ok(library),
            Err(error) => Err(Fault::ModuleUnavailable(describe_error(&error))),
        }
    }

    pub(crate) fn token_info(&self, slot: Slot) -> Result<TokenInfo, Fault> {
        match self.library()?.get_token_info(slot) {
            Err(error @ (Error::ParseInt(_) | Error::Utf8(_))) => {
                Ok(pkcs11_token_info::read_token_info(&self.path, slot.into()).ok_or(error)?.try_into()?)
            }
            read => Ok(read?),
        }
    }

    /// Finds the token that `uri` selects. Queries all slots concurrently, so that a faulty or unresponsive token
    /// cannot block the search.
    pub(crate) fn find_token(self: &Arc<Self>, uri: &Uri) -> Result<(Slot, TokenInfo), Fault> {
        let library = self.initialize()?;
        let (library_info, (sender, responses)) = (library.get_library_info()?, mpsc::channel());
        let (mut labels, mut matching, mut faults) = (Vec::new(), Vec::new(), Vec::new());
        for slot in library.get_slots_with_token()? {
            let (module, sender) = (Arc::clone(self), sender.clone());
            let read = move || -> Result<(Slot, SlotInfo, TokenInfo), Fault> {
                let _reset_guard = module.prevent_library_reset();
                Ok((slot, module.library()?.get_slot_info(slot)?, module.token_info(slot)?))
            };
            faults.extend(
                self.slot_state(slot)
                    .token_search_runner
                    .start(uri.timeout, read, move |found| drop(sender.send(found)))
                    .err(),
            );
        }
        drop(sender);
        loop {
            let timeout =
                if matching.is_empty() { uri.timeout } else { DUPLICATE_TOKEN_SEARCH_TIMEOUT.min(uri.timeout / 2) };
            match responses.recv_timeout(timeout) {
                Ok(Ok((slot, slot_info, token))) if token.token_initialized() => {
                    labels.push(trim_padding(token.label()).to_owned());
                    let (slot_id, version) = (slot.id().to_string(), library_info.library_version().to_string());
                    let attributes = [
                        ("token", token.label()),
                        ("serial", token.serial_number()),
                        ("manufacturer", token.manufacturer_id()),
                        ("model", token.model()),
                        ("slot-id", slot_id.as_str()),
                        ("slot-description", slot_info.slot_description()),
                        ("slot-manufacturer", slot_info.manufacturer_id()),
                        ("library-description", library_info.library_description()),
                        ("library-manufacturer", library_info.manufacturer_id()),
                        ("library-version", version.as_str()),
                    ];
                    if attributes.iter().all(|(name, value)| uri.matches_attribute(name, value)) {
                        matching.push((slot, token));
                    }
                }
                Ok(other) => faults.extend(other.err()),
                Err(mpsc::RecvTimeoutError::Timeout) => break faults.push(Fault::TokenUnresponsive),
                Err(mpsc::RecvTimeoutError::Disconnected) => break,
            }
        }
        if matching.len() > 1 {
            return Err(Fault::AmbiguousToken(matching.len()));
        }
        labels.sort();
        matching.pop().ok_or_else(|| faults.pop().unwrap_or(Fault::TokenNotFound(labels)))
    }
}

//! A vendor's library, its sessions and its logins. PKCS#11 shares all three within a process, so this state is global.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError, RwLock};

use cryptoki::context::{CInitializeArgs, CInitializeFlags, Pkcs11};
use cryptoki::error::{Error, RvError};
use cryptoki::session::{Session, UserType};
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use ledger::identifier::tagged_hash;

use crate::fault::describe;
use crate::{Fault, Uri, lock};

/// The most concurrent calls for one key, and the most idle sessions for one token. Small HSMs allow only 16 sessions.
pub(crate) const SESSIONS_MAX: usize = 4;

/// Indexed by process id too, because a forked child must not use or close its parent's sessions.
static MODULES: Mutex<BTreeMap<(u32, PathBuf), Arc<Module>>> = Mutex::new(BTreeMap::new());
/// For each rejected login, a hash of the token's identity and the PIN.
static REJECTED: Mutex<BTreeSet<[u8; 32]>> = Mutex::new(BTreeSet::new());

pub(crate) struct Module {
    library: Pkcs11,
    /// False if other code in the process initialised the library, in which case it is never finalised here.
    is_owned: AtomicBool,
    /// Shared while a session is in use, and exclusive during a reset.
    calls: RwLock<()>,
    /// Serialises logins, so that concurrent callers see a rejection before they try the same PIN.
    login: Mutex<()>,
    /// Indexed by slot id.
    idle: Mutex<BTreeMap<u64, Vec<Session>>>,
}

#[derive(Clone, Copy)]
pub(crate) enum Access {
    ReadOnly,
    ReadWrite,
}

impl Module {
    /// Loads the library at a canonical path, unless it is loaded already.
    pub(crate) fn load(path: &Path) -> Result<Arc<Self>, Fault> {
        let (mut modules, index) = (lock(&MODULES), (std::process::id(), path.to_owned()));
        if let Some(module) = modules.get(&index) {
            return Ok(Arc::clone(module));
        }
        let library = Pkcs11::new(path).map_err(|error| Fault::Module(describe(&error)))?;
        let (is_owned, calls, login, idle) = Default::default();
        let module = Arc::new(Self { library, is_owned, calls, login, idle });
        modules.insert(index, Arc::clone(&module));
        Ok(module)
    }

    /// Runs `call` in a pooled session, which relies on an earlier login.
    pub(crate) fn pooled<T>(&self, slot: Slot, call: impl FnOnce(&Session) -> Result<T, Fault>) -> Result<T, Fault> {
        let _shared = self.calls.read().unwrap_or_else(PoisonError::into_inner);
        let idle = lock(&self.idle).get_mut(&slot.id()).and_then(Vec::pop);
        let session = idle.map_or_else(|| self.library.open_ro_session(slot), Ok)?;
        call(&session).inspect(|_| self.release(slot, session))
    }

    /// Finds the token, and runs `call` in a new, logged-in session.
    pub(crate) fn connected<T>(
        &self,
        uri: &Uri,
        access: Access,
        call: impl FnOnce(Slot, &Session) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let _shared = self.calls.read().unwrap_or_else(PoisonError::into_inner);
        let _login = lock(&self.login);
        self.initialize()?;
        let (slot, token) = self.find_token(uri)?;
        self.close_lost_sessions(slot);
        let session = match access {
            Access::ReadOnly => self.library.open_ro_session(slot)?,
            Access::ReadWrite => self.library.open_rw_session(slot)?,
        };
        log_in(&session, &token, uri)?;
        call(slot, &session).inspect(|_| self.release(slot, session))
    }

    /// Finalises the library, because many modules reconnect or detect tokens only when they are initialised. Does nothing
    /// during another call, so that a token that hangs cannot block the others.
    pub(crate) fn reset(&self) -> bool {
        let Ok(_exclusive) = self.calls.try_write() else { return false };
        if !self.is_owned.load(Ordering::Relaxed) {
            return false;
        }
        lock(&self.idle).clear();
        self.library.clone().finalize().is_ok()
    }

    fn initialize(&self) -> Result<(), Fault> {
        match self.library.initialize(CInitializeArgs::new(CInitializeFlags::OS_LOCKING_OK)) {
            Ok(()) => {
                self.is_owned.store(true, Ordering::Relaxed);
                lock(&self.idle).clear();
                Ok(())
            }
            Err(Error::Pkcs11(RvError::CryptokiAlreadyInitialized, _)) => Ok(()),
            Err(error) => Err(Fault::Module(describe(&error))),
        }
    }

    /// The module may reuse the handles of lost sessions, so closing them later could close a new session.
    fn close_lost_sessions(&self, slot: Slot) {
        let idle = lock(&self.idle).remove(&slot.id()).unwrap_or_default();
        for session in idle.into_iter().filter(|session| session.get_session_info().is_ok()) {
            self.release(slot, session);
        }
    }

    fn release(&self, slot: Slot, session: Session) {
        let mut idle = lock(&self.idle);
        let sessions = idle.entry(slot.id()).or_default();
        if sessions.len() < SESSIONS_MAX {
            sessions.push(session);
        }
    }

    fn find_token(&self, uri: &Uri) -> Result<(Slot, TokenInfo), Fault> {
        let (library, mut labels, mut matching) = (self.library.get_library_info()?, Vec::new(), Vec::new());
        for slot in self.library.get_slots_with_token()? {
            // A faulty token in another slot must not hide this one.
            let token = self.library.get_token_info(slot).ok().filter(TokenInfo::token_initialized);
            let (Some(token), Ok(reader)) = (token, self.library.get_slot_info(slot)) else { continue };
            labels.push(token.label().to_owned());
            let (slot_id, version) = (slot.id().to_string(), library.library_version().to_string());
            let attributes = [
                ("token", token.label()),
                ("serial", token.serial_number()),
                ("manufacturer", token.manufacturer_id()),
                ("model", token.model()),
                ("slot-id", slot_id.as_str()),
                ("slot-description", reader.slot_description()),
                ("slot-manufacturer", reader.manufacturer_id()),
                ("library-description", library.library_description()),
                ("library-manufacturer", library.manufacturer_id()),
                ("library-version", version.as_str()),
            ];
            if attributes.iter().all(|(name, value)| uri.permits(name, value)) {
                matching.push((slot, token));
            }
        }
        if matching.len() > 1 {
            return Err(Fault::AmbiguousToken(matching.len()));
        }
        matching.pop().ok_or(Fault::NoToken(labels))
    }
}

fn log_in(session: &Session, token: &TokenInfo, uri: &Uri) -> Result<(), Fault> {
    let pin = match &uri.pin {
        Some(source) => Some(source.read()?),
        None if token.protected_authentication_path() => None,
        None if !token.login_required() => return Ok(()),
        None => return Err(Fault::NoPin("add &pin-source=file:/PATH or &pin-source=env:NAME to the URI".to_owned())),
    };
    let attempt = pin.as_deref().map(|pin| {
        tagged_hash(b"seriatim hsm pin", &[[token.serial_number(), token.label(), pin].join("\0").as_bytes()])
    });
    if attempt.is_some_and(|attempt| lock(&REJECTED).contains(&attempt)) {
        return Err(Fault::WrongPinEarlier);
    }
    // A service that keeps restarting with a wrong PIN must not use up the last attempt.
    if token.user_pin_locked() || token.user_pin_final_try() && token.user_pin_count_low() {
        return Err(Fault::PinLocked);
    }
    let fault = match session.login(UserType::User, pin.map(AuthPin::from).as_ref()) {
        Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => return Ok(()),
        Err(error) => Fault::from(error),
    };
    lock(&REJECTED).extend(attempt.filter(|_| fault == Fault::WrongPin));
    Err(fault)
}

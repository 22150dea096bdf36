//! The sessions and logins of one token. The sessions are closed when the token's last key is dropped.

use std::collections::BTreeMap;
use std::process;
use std::sync::{Arc, Weak};

use cryptoki::error::{Error, RvError};
use cryptoki::session::{Session, SessionState, UserType};
use cryptoki::slot::{Slot, TokenInfo};
use cryptoki::types::AuthPin;
use seams::sync::Mutex;
use tokio::sync::Semaphore;

use crate::calls::TokenCallRunner;
use crate::module::{CLOSE_TIMEOUT, Module, PooledSession};
use crate::rejections::{RejectedPins, pin_source_version};
use crate::{Fault, Uri};

/// The maximum number of concurrent signatures, and of idle sessions, for one token. Small HSMs allow only 16 sessions
/// for all their clients.
const SESSIONS_MAX: usize = 4;
const CONFLICTING_LOGIN_FAULT: Fault = Fault::UnusableKey(
    "another key has logged in to this token with a different PIN, and a process has one login for each token: use the same \
     PIN, or sign in separate processes",
);

/// The open tokens, by process id and token URI.
static TOKENS: Mutex<BTreeMap<(u32, Uri), Weak<Token>>> = Mutex::new(BTreeMap::new());

#[derive(Debug)]
pub(crate) struct Token {
    uri: Uri,
    process_id: u32,
    module: Arc<Module>,
    pub(crate) call_runner: TokenCallRunner,
    pub(crate) signing_permits: Arc<Semaphore>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum SessionAccess {
    /// Access to public objects, which needs no login.
    WithoutLogin,
    ReadOnly,
    ReadWrite,
}

/// Clears the record of the PINs that a token has rejected, which permits one more attempt with each PIN.
///
/// # Errors
/// If the token is not found, or the record cannot be changed.
pub fn clear_rejected_pins(uri: &Uri) -> Result<(), Fault> {
    let token = Token::for_key(uri);
    let clear = |_, token_info: &TokenInfo| {
        RejectedPins::open_and_lock(token_info).clear().map_err(|error| Fault::PinUnavailable(error.to_string()))
    };
    token.call_runner.clone().run(uri.timeout, move || token.with_slot(clear))?
}

impl Token {
    pub(crate) fn for_key(key: &Uri) -> Arc<Self> {
        let (uri, process, module) = (key.without_key_attributes(), process::id(), Module::for_path(&key.module_path));
        let mut tokens = TOKENS.lock();
        let cached_token = tokens.entry((process, uri.clone())).or_default();
        cached_token.upgrade().unwrap_or_else(|| {
            let permits = Arc::new(Semaphore::new(SESSIONS_MAX));
            let token = Arc::new(Self {
                uri,
                process_id: process,
                module,
                call_runner: TokenCallRunner::default(),
                signing_permits: permits,
            });
            *cached_token = Arc::downgrade(&token);
            token
        })
    }

    /// Whether the token was opened before a fork.
    pub(crate) fn is_inherited_from_parent(&self) -> bool {
        self.process_id != process::id()
    }

    /// Runs `call` in an idle session. If there is none or the call fails, uses a new session.
    pub(crate) fn with_session<T>(
        &self,
        access: SessionAccess,
        call: impl Fn(&mut PooledSession) -> Result<T, Fault>,
    ) -> Result<T, Fault> {
        let run = |mut pooled| {
            call(&mut pooled).inspect(|_| {
                if access != SessionAccess::WithoutLogin {
                    self.release_session(pooled)
                }
            })
        };
        if access == SessionAccess::ReadOnly {
            let _reset_guard = self.module.prevent_library_reset();
            let idle = self.module.idle_sessions_by_token.lock().get_mut(&self.uri).and_then(Vec::pop);
            if let Some(Ok(result)) = idle.map(run) {
                return Ok(result);
            }
        }
        self.with_slot(|slot, token| {
            self.close_logged_out_sessions();
            let library = self.module.library()?;
            let session = if access == SessionAccess::ReadWrite {
                library.open_rw_session(slot)
            } else {
                library.open_ro_session(slot)
            }?;
            if access != SessionAccess::WithoutLogin {
                self.log_in(&session, slot, token)?;
            }
            run(PooledSession { session, key_handles: BTreeMap::new() })
        })
    }

    /// Finds the token, and runs `call`. After a failure, resets the module and tries once more.
    pub(crate) fn with_slot<T>(&self, call: impl Fn(Slot, &TokenInfo) -> Result<T, Fault>) -> Result<T, Fault> {
        // Treat a missing key as a lost connection too, because some modules report a disconnected token as empty.
        let is_lost = |fault: &Fault| fault.is_transient() || *fault == Fault::KeyNotFound;
        let attempt = || {
            let _reset_guard = self.module.prevent_library_reset();
            let result = self.module.find_token(&self.uri).and_then(|(slot, token)| call(slot, &token));
            match result.as_ref().is_err_and(is_lost) {
                true => self.module.reachable_tokens.lock().remove(&self.uri),
                false => self.module.reachable_tokens.lock().insert(self.uri.clone()),
            };
            result
        };
        match attempt() {
            Err(fault) if is_lost(&fault) && self.module.try_reset_library() => attempt(),
            result => result,
        }
    }

    /// Closes the idle sessions that are no longer logged in. The module may reuse their handles, so closing them later
    /// could close a new session.
    fn close_logged_out_sessions(&self) {
        let idle = self.module.idle_sessions_by_token.lock().remove(&self.uri).unwrap_or_default();
        idle.into_iter().filter(|pooled| is_logged_in(&pooled.session)).for_each(|pooled| self.release_session(pooled));
    }

    fn release_session(&self, pooled: PooledSession) {
        let mut idle = self.module.idle_sessions_by_token.lock();
        let sessions = idle.entry(self.uri.clone()).or_default();
        if sessions.len() < SESSIONS_MAX {
            sessions.push(pooled);
        }
    }

    fn log_in(&self, session: &Session, slot: Slot, token: &TokenInfo) -> Result<(), Fault> {
        let state = self.module.slot_state(slot);
        let mut login = state.login_pin_source.lock();
        if is_logged_in(session) {
            return match (&*login, &self.uri.pin_source) {
                (Some(current), Some(requested)) if current != requested && current.read()? != requested.read()? => {
                    Err(CONFLICTING_LOGIN_FAULT)
                }
                _ => Ok(()),
            };
        }
        let mut rejections = RejectedPins::open_and_lock(token);
        let (version, pin) = match &self.uri.pin_source {
            Some(source) => (Some(pin_source_version(source)), Some(AuthPin::from(source.read()?))),
            None if token.protected_authentication_path() => (None, None),
            None if !token.login_required() => return Ok(()),
            None => {
                return Err(Fault::PinUnavailable(
                    "add &pin-source=file:/PATH or &pin-source=env:NAME to the URI".to_owned(),
                ));
            }
        };
        version.as_deref().map_or(Ok(()), |version| rejections.check_not_rejected(version))?;
        // Read the PIN flags again, because another process may have used up a login attempt while this process waited
        // for the lock.
        let token = self.module.token_info(slot)?;
        if token.user_pin_locked() || token.user_pin_final_try() {
            return Err(Fault::PinLocked);
        }
        let fault = match session.login(UserType::User, pin.as_ref()) {
            Ok(()) | Err(Error::Pkcs11(RvError::UserAlreadyLoggedIn, _)) => {
                login.clone_from(&self.uri.pin_source);
                return Ok(());
            }
            Err(error) => Fault::from(error),
        };
        // Check whether the token counted a failed login attempt, because some modules report a wrong PIN as a general
        // error.
        let was_counted = |after: TokenInfo| {
            after.user_pin_final_try() || (after.user_pin_count_low() && !token.user_pin_count_low())
        };
        if !matches!(fault, Fault::WrongPin | Fault::OperationRefused(_))
            && !self.module.token_info(slot).is_ok_and(was_counted)
        {
            return Err(fault);
        }
        if let Some(version) = version {
            rejections.add(version);
        }
        Err(Fault::WrongPin)
    }
}

impl Drop for Token {
    fn drop(&mut self) {
        if self.is_inherited_from_parent() {
            return;
        }
        self.module.reachable_tokens.lock().remove(&self.uri);
        let (module, uri) = (Arc::clone(&self.module), self.uri.clone());
        drop(self.call_runner.run(CLOSE_TIMEOUT, move || {
            let _reset_guard = module.prevent_library_reset();
            let sessions = module.idle_sessions_by_token.lock().remove(&uri);
            drop(sessions);
        }));
    }
}

fn is_logged_in(session: &Session) -> bool {
    session
        .get_session_info()
        .is_ok_and(|info| matches!(info.session_state(), SessionState::RoUser | SessionState::RwUser))
}

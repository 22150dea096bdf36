//! A key in a token, which reconnects when it has lost its session.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use cryptoki::object::ObjectHandle;
use cryptoki::session::Session;
use cryptoki::slot::Slot;
use ledger::Signature;
use ledger::policy::PublicKey;
use tokio::sync::Semaphore;

use crate::module::{Access, Module, SESSIONS_MAX};
use crate::{Algorithm, Fault, Uri, lock, object};

/// The shortest time between two resets for one key. A reset also closes the sessions of the module's healthy tokens.
const RESET_INTERVAL: Duration = Duration::from_secs(1);

/// A private key in a PKCS#11 token.
#[derive(Debug, Clone)]
pub struct TokenKey {
    shared: Arc<Shared>,
    permits: Arc<Semaphore>,
}

#[derive(Debug)]
struct Shared {
    uri: Uri,
    public: PublicKey,
    location: Mutex<(Slot, ObjectHandle)>,
    last_reset: Mutex<Option<Instant>>,
}

impl TokenKey {
    /// Loads the module, logs in and reads the public key. Blocks until the token responds.
    ///
    /// # Errors
    /// If the login fails, or the URI does not select exactly one suitable key.
    pub fn open(uri: &Uri) -> Result<Self, Fault> {
        Self::connect(uri, Access::ReadOnly, |session| object::find_private(session, uri))
    }

    /// As [`Self::open`], but generates the key inside the token if it does not exist.
    ///
    /// # Errors
    /// Also if the key exists with another algorithm, or the token cannot generate it.
    pub fn open_or_generate(uri: &Uri, algorithm: Algorithm) -> Result<Self, Fault> {
        let key = Self::connect(uri, Access::ReadWrite, |session| match object::find_private(session, uri) {
            Err(Fault::NoKey) => object::generate(session, uri, algorithm),
            found => found,
        })?;
        if Algorithm::of(&key.public_key()) != algorithm {
            return Err(Fault::Unusable("this key already exists with another algorithm: choose a different label"));
        }
        Ok(key)
    }

    /// The public key.
    #[must_use]
    pub fn public_key(&self) -> PublicKey {
        self.shared.public
    }

    /// Signs on one of Tokio's blocking threads. The signature is verified, and has the form that the ledger accepts.
    ///
    /// # Errors
    /// If the token fails even after reconnecting. The next call reconnects again.
    pub async fn sign(&self, message: [u8; 48]) -> Result<Signature, Fault> {
        let (permit, shared) = (Arc::clone(&self.permits).acquire_owned().await, Arc::clone(&self.shared));
        let signing = tokio::task::spawn_blocking(move || {
            // The thread holds the permit, so that abandoned calls to a hung token cannot accumulate threads.
            let _permit = permit;
            shared.sign(&message)
        });
        signing.await.map_err(|error| Fault::Device(error.to_string()))?
    }

    fn connect(
        uri: &Uri,
        access: Access,
        find: impl Fn(&Session) -> Result<ObjectHandle, Fault>,
    ) -> Result<Self, Fault> {
        let (path, mut uri) = (&uri.module, uri.clone());
        uri.module = path.canonicalize().map_err(|error| Fault::Module(format!("{}: {error}", path.display())))?;
        let read = |slot, session: &Session| {
            let private = find(session)?;
            Ok((object::public_key(session, private)?, Mutex::new((slot, private))))
        };
        let module = Module::load(&uri.module)?;
        let (public, location) = match module.connected(&uri, access, read) {
            Err(fault) if fault.is_transient() && module.reset() => module.connected(&uri, access, read)?,
            result => result?,
        };
        let shared = Arc::new(Shared { uri, public, location, last_reset: Mutex::default() });
        Ok(Self { shared, permits: Arc::new(Semaphore::new(SESSIONS_MAX)) })
    }
}

impl Shared {
    /// Tries a pooled session, then a new login, then a reset of the module.
    fn sign(&self, message: &[u8; 48]) -> Result<Signature, Fault> {
        let module = Module::load(&self.uri.module)?;
        let (slot, private) = *lock(&self.location);
        let reconnect = || {
            module.connected(&self.uri, Access::ReadOnly, |slot, session| {
                let private = object::find_private(session, &self.uri)?;
                *lock(&self.location) = (slot, private);
                object::sign(session, private, &self.public, message)
            })
        };
        let pooled = module.pooled(slot, |session| object::sign(session, private, &self.public, message));
        match pooled.or_else(|_stale| reconnect()) {
            // Some modules report a token that has disappeared as empty.
            Err(fault) if (fault.is_transient() || fault == Fault::NoKey) && self.reset(&module) => reconnect(),
            result => result,
        }
    }

    fn reset(&self, module: &Module) -> bool {
        let mut last = lock(&self.last_reset);
        let is_reset = last.is_none_or(|last| last.elapsed() >= RESET_INTERVAL) && module.reset();
        if is_reset {
            *last = Some(Instant::now());
        }
        is_reset
    }
}

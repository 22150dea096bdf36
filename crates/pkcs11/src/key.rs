//! A signing key in a PKCS#11 token. The key logs in before its first signature, and reconnects if its session is lost.

use std::sync::Arc;
use std::time::{Duration, Instant};

use cryptoki::object::ObjectHandle;
use cryptoki::session::Session;
use ledger::Signature;
use ledger::policy::PublicKey;
use seams::sync::Mutex;
use tokio::sync::oneshot;

use crate::token::{SessionAccess, Token};
use crate::{Algorithm, Fault, Uri, object};

/// The message that is signed to test a key pair. Its signature authorises nothing, because no message that the ledger
/// accepts starts with the same 16 bytes.
pub const TEST_MESSAGE: [u8; 48] = *b"seriatim keytest: this text authorises no action";
/// The pause between two health checks of a key.
const HEALTH_CHECK_INTERVAL: Duration = Duration::from_secs(2);
/// The factor by which the call timeout is extended for key generation.
const KEY_GENERATION_TIMEOUT_FACTOR: u32 = 6;

/// A private key in a PKCS#11 token.
#[derive(Debug, Clone)]
pub struct TokenSigningKey(Arc<KeyState>);

#[derive(Debug)]
struct KeyState {
    uri: Uri,
    public_key: PublicKey,
    token: Mutex<Arc<Token>>,
    health: Mutex<KeyHealth>,
}

#[derive(Debug, Default)]
struct KeyHealth {
    /// The error from the last signing attempt, if it failed.
    signing_error: Option<Fault>,
    /// The error from the last health check, if the check could not reach the token.
    connection_error: Option<Fault>,
    next_check_at: Option<Instant>,
}

impl TokenSigningKey {
    /// Creates a handle for a key whose public key is already known. The token is not contacted until the key is used.
    #[must_use]
    pub fn new(uri: &Uri, public: PublicKey) -> Self {
        Self(Arc::new(KeyState {
            uri: uri.clone(),
            public_key: public,
            token: Mutex::new(Token::for_key(uri)),
            health: Mutex::default(),
        }))
    }

    /// Reads the public key, and logs in only if the token requires that. Blocks for up to the URI's timeout.
    ///
    /// # Errors
    /// Fails under the same conditions as [`Self::open`].
    pub fn open_with_deferred_login(uri: &Uri) -> Result<Self, Fault> {
        let (token, key_uri) = (Token::for_key(uri), uri.clone());
        let calls = token.call_runner.clone();
        let read = move || {
            token.with_session(SessionAccess::WithoutLogin, |pooled| {
                Ok(object::find_public_key(&pooled.session, &key_uri))
            })
        };
        calls.run(uri.timeout, read)??.map_or_else(|| Self::open(uri), |public| Ok(Self::new(uri, public)))
    }

    /// Logs in, and checks that the token has a suitable private key. Blocks for up to the URI's timeout.
    ///
    /// # Errors
    /// Fails if the login fails, or if the URI does not select exactly one suitable key.
    pub fn open(uri: &Uri) -> Result<Self, Fault> {
        Self::connect(uri, SessionAccess::ReadOnly, uri.timeout, object::find_private_key)
    }

    /// Opens the key like [`Self::open`], and generates it inside the token if it does not exist.
    ///
    /// # Errors
    /// Fails if [`Self::open`] would, if the key exists with another algorithm, or if the token cannot generate the
    /// key.
    pub fn open_or_generate(uri: &Uri, algorithm: Algorithm) -> Result<Self, Fault> {
        let find = move |session: &Session, uri: &Uri| match object::find_private_key(session, uri) {
            Err(Fault::KeyNotFound) => object::generate_key_pair(session, uri, algorithm),
            result => result,
        };
        let key = Self::connect(uri, SessionAccess::ReadWrite, uri.timeout * KEY_GENERATION_TIMEOUT_FACTOR, find)?;
        if Algorithm::from_key(&key.public_key()) != algorithm {
            return Err(Fault::UnusableKey("this key already exists with another algorithm: choose a different label"));
        }
        Ok(key)
    }

    /// The public key.
    pub fn public_key(&self) -> PublicKey {
        self.0.public_key
    }

    /// Signs a message. The signature is verified, and has the form that the ledger accepts.
    ///
    /// # Errors
    /// Fails if the token does not respond in time, or returns an error even after a reconnection. The next call tries
    /// to reconnect again.
    pub async fn sign(&self, message: [u8; 48]) -> Result<Signature, Fault> {
        let (permit, key) = (Arc::clone(&self.token().signing_permits).acquire_owned().await, self.clone());
        // Sign in a separate task, so that the key's health is updated even if the caller stops waiting and uses
        // another key.
        let signing = tokio::spawn(async move {
            let (_permit, result) = (permit, key.call_token(move |key, token| key.sign(token, &message)).await);
            let mut health = key.0.health.lock();
            (health.signing_error, health.connection_error) = (result.clone().err(), None);
            result
        });
        signing.await.map_err(|error| Fault::DeviceError(error.to_string()))?
    }

    /// Returns the error from the key's last use or health check, if any. Also starts the next health check, so call
    /// this method regularly, inside a Tokio runtime. A health check logs in only to retry after a failed signature.
    pub fn poll_health_fault(&self) -> Option<Fault> {
        let mut health = self.0.health.lock();
        if health.next_check_at.is_none_or(|due| due <= Instant::now()) {
            health.next_check_at = Some(Instant::now() + self.0.uri.timeout + HEALTH_CHECK_INTERVAL);
            // Request a test signature only if a PIN source is configured, because a health check must not trigger a
            // prompt on a PIN pad.
            drop(tokio::spawn(
                self.clone().check_health(health.signing_error.is_some() && self.0.uri.pin_source.is_some()),
            ));
        }
        health.connection_error.clone().or_else(|| health.signing_error.clone())
    }

    async fn check_health(self, should_sign: bool) {
        if should_sign {
            drop(self.sign(TEST_MESSAGE).await);
        } else {
            let result = self.call_token(|_, token| token.with_slot(|_, _| Ok(()))).await;
            let mut health = self.0.health.lock();
            health.connection_error = result.err();
            health.signing_error.take_if(|_| self.0.uri.pin_source.is_none());
        }
        self.0.health.lock().next_check_at = Some(Instant::now() + HEALTH_CHECK_INTERVAL);
    }

    async fn call_token<T: Send + 'static>(
        &self,
        call: impl FnOnce(&KeyState, &Token) -> Result<T, Fault> + Send + 'static,
    ) -> Result<T, Fault> {
        let (key, token, timeout, (sender, receiver)) =
            (Arc::clone(&self.0), self.token(), self.0.uri.timeout, oneshot::channel());
        token.call_runner.clone().start(timeout, move || call(&key, &token), |result| drop(sender.send(result)))?;
        tokio::time::timeout(timeout, receiver).await.ok().and_then(Result::ok).unwrap_or(Err(Fault::TokenUnresponsive))
    }

    fn token(&self) -> Arc<Token> {
        let mut token = self.0.token.lock();
        if token.is_inherited_from_parent() {
            *token = Token::for_key(&self.0.uri);
        }
        Arc::clone(&token)
    }

    fn connect(
        uri: &Uri,
        access: SessionAccess,
        timeout: Duration,
        find: impl Fn(&Session, &Uri) -> Result<ObjectHandle, Fault> + Send + 'static,
    ) -> Result<Self, Fault> {
        let (token, uri) = (Token::for_key(uri), uri.clone());
        token.call_runner.clone().run(timeout, move || {
            let public = token.with_session(access, |pooled| {
                object::read_public_key(&pooled.session, find(&pooled.session, &uri)?)
            })?;
            Ok(Self::new(&uri, public))
        })?
    }
}

impl KeyState {
    fn sign(&self, token: &Token, message: &[u8; 48]) -> Result<Signature, Fault> {
        token.with_session(SessionAccess::ReadOnly, |pooled| {
            if !pooled.key_handles.contains_key(&self.uri) {
                pooled.key_handles.insert(self.uri.clone(), object::find_private_key(&pooled.session, &self.uri)?);
            }
            object::sign(&pooled.session, pooled.key_handles[&self.uri], &self.public_key, message)
        })
    }
}

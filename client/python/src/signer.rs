//! Signers written in Python. The runtime queues requests, and Python threads pull them.

mod decoded;
mod content;

use std::sync::Arc;

use client::{KeySigner, Prepared, Problem, ProblemKind, Signer, SigningContent};
use futures::channel::{mpsc, oneshot};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use ledger::identifier::canonical_bytes;
use ledger::policy::PublicKey;
use ledger::{Party, Pass, Signature, UnsignedPass};
use pyo3::prelude::*;
use seams::sync::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::call::Call;
use crate::failure::BindingResult;
use crate::runtime::ProcessBound;

pub(crate) use content::{SigningRequestContent, decode_request};

/// The maximum number of outstanding requests per signer. This bounds the queue, and the Python threads that a hung
/// signer can occupy.
const PENDING_REQUESTS_MAX: usize = 16;

/// An entry in the signing queue: a Python signer's id and a request for it. `None` instead of a request means that the
/// signer was dropped.
pub(crate) type SigningQueueEntry = (u64, Option<SigningRequest>);
type SigningResponse = Result<[u8; 64], Problem>;

/// Forwards signing requests to Python. Implements [`Signer`] if its identity is a party, and [`KeySigner`] if its
/// identity is a public key.
#[derive(Debug)]
pub(crate) struct ExternalSigner<I> {
    id: u64,
    party_or_public_key: I,
    queue: mpsc::UnboundedSender<SigningQueueEntry>,
    request_permits: Arc<Semaphore>,
}

impl<I> ExternalSigner<I> {
    pub(crate) fn new(id: u64, identity: I, queue: mpsc::UnboundedSender<SigningQueueEntry>) -> Self {
        Self {
            id,
            party_or_public_key: identity,
            queue,
            request_permits: Arc::new(Semaphore::new(PENDING_REQUESTS_MAX)),
        }
    }

    async fn request_signature(&self, content: SigningRequestContent) -> Result<Signature, Problem> {
        let closed_error = || signer_error("the connection is closed");
        let permit = Arc::clone(&self.request_permits).acquire_owned().await.map_err(|_closed| closed_error())?;
        let (sender, response) = oneshot::channel();
        let responder = ProcessBound::new(Mutex::new(Some((sender, permit))));
        let request = SigningRequest { content: canonical_bytes(&content), responder };
        self.queue.unbounded_send((self.id, Some(request))).map_err(|_closed| closed_error())?;
        response.await.map_err(|_closed| closed_error())?.map(Signature::from_bytes)
    }
}

impl Signer for ExternalSigner<Party> {
    fn party(&self) -> Party {
        self.party_or_public_key
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        async move {
            let signature = self
                .request_signature(SigningRequestContent::Transaction(
                    self.party_or_public_key,
                    None,
                    prepared.body().clone().into(),
                ))
                .await?;
            prepared.add_signature(self.party_or_public_key, signature).map_err(|_invalid| invalid_signature())
        }
        .boxed()
    }

    fn sign_pass(&self, credential: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        async move {
            let signature = self.request_signature(SigningRequestContent::ReadCredential(None, credential)).await?;
            Some(credential.with_signature(signature))
                .filter(|credential| credential.claim().holds())
                .ok_or_else(invalid_signature)
        }
        .boxed()
    }
}

impl KeySigner for ExternalSigner<PublicKey> {
    fn public_key(&self) -> PublicKey {
        self.party_or_public_key
    }

    fn sign_message(&self, _: [u8; 48]) -> BoxFuture<'_, Result<Signature, Problem>> {
        async { Err(signer_error("a Python key signs only content that it can review")) }.boxed()
    }

    fn sign_content<'a>(
        &'a self,
        content: SigningContent<'a>,
        message: [u8; 48],
    ) -> BoxFuture<'a, Result<Signature, Problem>> {
        SigningRequestContent::from_signing_content(content)
            .map_or_else(|| self.sign_message(message), |content| self.request_signature(content).boxed())
    }
}

impl<I> Drop for ExternalSigner<I> {
    fn drop(&mut self) {
        drop(self.queue.unbounded_send((self.id, None)));
    }
}

fn signer_error(reason: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::Forbidden, reason.into())
}

fn invalid_signature() -> Problem {
    signer_error("the signer returned an invalid signature: sign request.message with the party's Ed25519 key")
}

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct SigningRequest {
    /// The transaction, read credential or policy change to sign, as an encoded [`SigningRequestContent`].
    #[pyo3(get)]
    content: Vec<u8>,
    responder: ProcessBound<Mutex<Option<ResponseSenderWithPermit>>>,
}

type ResponseSenderWithPermit = (oneshot::Sender<SigningResponse>, OwnedSemaphorePermit);

impl SigningRequest {
    fn send_response(&self, response: SigningResponse) -> BindingResult<()> {
        if let Some((sender, _permit)) = self.responder.get()?.lock().take() {
            drop(sender.send(response));
        }
        Ok(())
    }
}

#[pymethods]
impl SigningRequest {
    /// Whether the SDK is still waiting for the signature. False once the request has timed out.
    fn is_awaited(&self) -> BindingResult<bool> {
        Ok(self.responder.get()?.lock().as_ref().is_some_and(|(sender, _)| !sender.is_canceled()))
    }

    fn respond(&self, signature: [u8; 64]) -> BindingResult<()> {
        self.send_response(Ok(signature))
    }

    fn fail(&self, reason: String) -> BindingResult<()> {
        self.send_response(Err(signer_error(reason)))
    }

    fn refuse(&self, reason: &str) -> BindingResult<()> {
        self.send_response(Err(client::settle::signer_refusal(reason)))
    }
}

/// The receiving end of a connection's queue of signing requests. It does not keep the connection alive.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct SigningQueue(ProcessBound<Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<SigningQueueEntry>>>>);

impl SigningQueue {
    pub(crate) fn open() -> (mpsc::UnboundedSender<SigningQueueEntry>, Self) {
        let (sender, receiver) = mpsc::unbounded();
        (sender, Self(ProcessBound::new(Arc::new(receiver.into()))))
    }
}

#[pymethods]
impl SigningQueue {
    /// Waits for the next entry in the signing queue. The call returns `None` once the connection is closed or dropped.
    fn receive(&self) -> BindingResult<Call> {
        let receiver = Arc::clone(self.0.get()?);
        Ok(Call::cancellable(async move { Ok(receiver.lock().await.next().await) }))
    }
}

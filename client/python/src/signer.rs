//! Signers written in Python. The runtime queues requests, and Python threads pull them.

mod decoded;

use std::sync::{Arc, Mutex};

use client::{Prepared, Problem, ProblemKind, Signer};
use futures::channel::{mpsc, oneshot};
use futures::future::BoxFuture;
use futures::{FutureExt, StreamExt};
use ledger::identifier::canonical_bytes;
use ledger::{Party, Pass, Signature, UnsignedPass};
use pyo3::prelude::*;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::call::Call;
use crate::failure::Fallible;
use crate::lock;
use crate::runtime::ProcessBound;

/// Unanswered requests per signer. This bounds the queue, and the Python threads that a hung signer can occupy.
const REQUESTS_MAX: usize = 16;

/// A signer's id with a request, or with `None` once the signer is no longer used.
pub(crate) type Message = (u64, Option<SigningRequest>);
type Response = Result<[u8; 64], String>;

#[derive(Debug)]
pub(crate) struct ExternalSigner {
    id: u64,
    party: Party,
    queue: mpsc::UnboundedSender<Message>,
    permits: Arc<Semaphore>,
}

impl ExternalSigner {
    pub(crate) fn new(id: u64, party: Party, queue: mpsc::UnboundedSender<Message>) -> Self {
        Self { id, party, queue, permits: Arc::new(Semaphore::new(REQUESTS_MAX)) }
    }

    async fn request(&self, message: [u8; 48], encoded: Vec<u8>, decoded: Value) -> Result<Signature, Problem> {
        let closed = || refusal("the connection is closed");
        let permit = Arc::clone(&self.permits).acquire_owned().await.map_err(|_closed| closed())?;
        let (sender, response) = oneshot::channel();
        let responder = ProcessBound::new(Mutex::new(Some((sender, permit))));
        let request = SigningRequest { message, encoded, decoded: decoded.to_string(), responder };
        self.queue.unbounded_send((self.id, Some(request))).map_err(|_closed| closed())?;
        response.await.map_err(|_closed| closed())?.map(Signature::from_bytes).map_err(refusal)
    }
}

impl Signer for ExternalSigner {
    fn party(&self) -> Party {
        self.party
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        async move {
            let (body, encoded) = (prepared.body(), prepared.canonical_bytes());
            let signature = self.request(body.signed_message(), encoded, decoded::transaction(body)).await?;
            prepared.add_signature(self.party, signature).map_err(|_invalid| invalid_signature())
        }
        .boxed()
    }

    fn sign_pass(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        async move {
            let signature = self.request(pass.message(), canonical_bytes(&pass), decoded::credential(&pass)).await?;
            Some(pass.with_signature(signature)).filter(|pass| pass.claim().holds()).ok_or_else(invalid_signature)
        }
        .boxed()
    }
}

impl Drop for ExternalSigner {
    fn drop(&mut self) {
        drop(self.queue.unbounded_send((self.id, None)));
    }
}

fn refusal(reason: impl Into<String>) -> Problem {
    Problem::new(ProblemKind::Forbidden, reason.into())
}

fn invalid_signature() -> Problem {
    refusal("the signer returned an invalid signature: sign request.message with the party's Ed25519 key")
}

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct SigningRequest {
    #[pyo3(get)]
    message: [u8; 48],
    #[pyo3(get)]
    encoded: Vec<u8>,
    /// JSON.
    #[pyo3(get)]
    decoded: String,
    responder: ProcessBound<Mutex<Option<Responder>>>,
}

type Responder = (oneshot::Sender<Response>, OwnedSemaphorePermit);

impl SigningRequest {
    fn send(&self, response: Response) -> Fallible<()> {
        if let Some((sender, _permit)) = lock(self.responder.get()?).take() {
            drop(sender.send(response));
        }
        Ok(())
    }
}

#[pymethods]
impl SigningRequest {
    /// False once the request has timed out.
    fn is_awaited(&self) -> Fallible<bool> {
        Ok(lock(self.responder.get()?).as_ref().is_some_and(|(sender, _)| !sender.is_canceled()))
    }

    fn respond(&self, signature: [u8; 64]) -> Fallible<()> {
        self.send(Ok(signature))
    }

    fn fail(&self, reason: String) -> Fallible<()> {
        self.send(Err(reason))
    }
}

/// The receiving end of a connection's queue. It does not keep the connection alive.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct SigningQueue(ProcessBound<Arc<tokio::sync::Mutex<mpsc::UnboundedReceiver<Message>>>>);

impl SigningQueue {
    pub(crate) fn open() -> (mpsc::UnboundedSender<Message>, Self) {
        let (sender, receiver) = mpsc::unbounded();
        (sender, Self(ProcessBound::new(Arc::new(receiver.into()))))
    }
}

#[pymethods]
impl SigningQueue {
    /// The next message, or `None` after the connection has been closed or dropped.
    fn receive(&self) -> Fallible<Call> {
        let receiver = Arc::clone(self.0.get()?);
        Ok(Call::read(async move { Ok(receiver.lock().await.next().await) }))
    }
}

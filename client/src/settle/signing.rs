//! Applies a timeout to an account's signer, and tags the signer's errors to distinguish them from cluster errors.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use ledger::policy::ReadCredential;
use ledger::{Party, Pass, UnsignedPass};
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use tokio::time::timeout;

use crate::connection::policy::is_retired_keys_error;
use crate::{Client, KeySigner, PolicySigner, Prepared, Signer};

const SIGNER_FAILURE_TAG: &str = "signer";
const SIGNER_REFUSAL_TAG: &str = "signer-refusal";

/// Creates the error that a [`Signer`] returns to decline a transaction. The write then fails as
/// [`super::ErrorKind::Rejected`]. Any other signer error becomes [`super::ErrorKind::Unavailable`], which tells the
/// application to retry.
///
/// ```
/// # client::example!(=> {
/// assert_eq!(Error::from(signer_refusal("the amount exceeds the daily limit")).kind(), ErrorKind::Rejected);
/// # });
/// ```
pub fn signer_refusal(reason: impl std::fmt::Display) -> Problem {
    let problem = Problem::new(ProblemKind::Forbidden, format!("the signer refused, so nothing was sent: {reason}"));
    Problem { resource: Some((SIGNER_REFUSAL_TAG.to_owned(), String::new())), ..problem }
}

pub(super) fn is_signer_refusal(problem: &Problem) -> bool {
    problem.resource.as_ref().is_some_and(|(kind, _)| kind == SIGNER_REFUSAL_TAG)
}

#[derive(Debug)]
pub(super) struct SignerWithTimeout {
    party: Party,
    /// The underlying signer, which is replaced during key rotation.
    signer: Mutex<Arc<dyn Signer>>,
    timeout: Duration,
}

/// Returns whether `problem` reports a failure of the signer. Such failures are not retried, to avoid sending the
/// signer repeated requests.
pub(super) fn is_signer_failure(problem: &Problem) -> bool {
    problem.resource.as_ref().is_some_and(|(kind, _)| kind == SIGNER_FAILURE_TAG)
}

impl SignerWithTimeout {
    pub(super) fn new(signer: Arc<dyn Signer>, timeout: Duration) -> Self {
        Self { party: signer.party(), signer: Mutex::new(signer), timeout }
    }

    pub(super) fn as_dyn_signer(self: &Arc<Self>) -> Arc<dyn Signer> {
        Arc::<Self>::clone(self)
    }

    /// Adds `key` to the signer, which then signs under the party's signing policy with the new and the existing keys.
    pub(super) fn add_key(self: &Arc<Self>, client: &Client, key: Arc<dyn KeySigner>) {
        let mut signer = self.signer.lock();
        *signer = Arc::new(PolicySigner::new(client, self.party, [vec![key], signer.key_signers()].concat()));
        drop(signer);
        client.read_for(self.as_dyn_signer());
    }

    fn current_signer(&self) -> Arc<dyn Signer> {
        Arc::clone(&self.signer.lock())
    }

    pub(super) async fn run_with_timeout<T>(
        &self,
        signing: impl Future<Output = Result<T, Problem>>,
    ) -> Result<T, Problem> {
        // Convert a panic in the application's signer to an error, so that it does not stop the account's funding task.
        let panic_to_error = |_payload| Err(Problem::new(ProblemKind::Forbidden, "it panicked"));
        let signing = AssertUnwindSafe(signing).catch_unwind().map(|result| result.unwrap_or_else(panic_to_error));
        let timed_out =
            |_elapsed| Err(Problem::new(ProblemKind::Unreachable, format!("no response within {:?}", self.timeout)));
        timeout(self.timeout, signing).await.unwrap_or_else(timed_out).map_err(|problem| {
            if is_retired_keys_error(&problem)
                || is_signer_refusal(&problem)
                || crate::LedgerMismatch::of(&problem).is_some()
            {
                return problem;
            }
            Problem {
                resource: Some((SIGNER_FAILURE_TAG.to_owned(), self.party().to_string())),
                ..Problem::new(problem.kind, format!("the signer failed, so nothing was sent: {}", problem.message))
            }
        })
    }
}

impl Signer for SignerWithTimeout {
    fn party(&self) -> Party {
        self.party
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        self.run_with_timeout(async move { self.current_signer().add_signature(prepared).await }).boxed()
    }

    fn sign_pass(&self, credential: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        self.run_with_timeout(async move { self.current_signer().sign_pass(credential).await }).boxed()
    }

    fn sign_read_credential(&self, content: UnsignedPass) -> BoxFuture<'_, Result<ReadCredential, Problem>> {
        self.run_with_timeout(async move { self.current_signer().sign_read_credential(content).await }).boxed()
    }

    fn key_signers(&self) -> Vec<Arc<dyn KeySigner>> {
        self.current_signer().key_signers()
    }
}

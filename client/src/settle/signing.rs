//! Limits the time that an account's signer may take, and tells its failures from those of the cluster.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use ledger::{Party, Pass, UnsignedPass};
use proto::{Problem, ProblemKind};
use tokio::time::timeout;

use crate::{Prepared, Signer};

const RESOURCE: &str = "signer";

#[derive(Debug)]
pub(super) struct CheckedSigner {
    pub(super) signer: Arc<dyn Signer>,
    pub(super) timeout: Duration,
}

/// Whether the problem is a signer's. Calls do not retry those, so that a signer is not asked again and again.
pub(super) fn has_failed(problem: &Problem) -> bool {
    problem.resource.as_ref().is_some_and(|(kind, _)| kind == RESOURCE)
}

impl CheckedSigner {
    async fn call<T>(&self, signing: impl Future<Output = Result<T, Problem>>) -> Result<T, Problem> {
        // a panic in the application's signer must not stop the account's strategy
        let panicked = |_payload| Err(Problem::new(ProblemKind::Forbidden, "it panicked"));
        let signing = AssertUnwindSafe(signing).catch_unwind().map(|result| result.unwrap_or_else(panicked));
        let silent =
            |_elapsed| Err(Problem::new(ProblemKind::Unreachable, format!("no response within {:?}", self.timeout)));
        timeout(self.timeout, signing).await.unwrap_or_else(silent).map_err(|problem| Problem {
            resource: Some((RESOURCE.to_owned(), self.party().to_string())),
            ..Problem::new(problem.kind, format!("the signer failed, so nothing was sent: {}", problem.message))
        })
    }
}

impl Signer for CheckedSigner {
    fn party(&self) -> Party {
        self.signer.party()
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        self.call(async move { self.signer.add_signature(prepared).await }).boxed()
    }

    fn sign_pass(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        self.call(async move { self.signer.sign_pass(pass).await }).boxed()
    }
}

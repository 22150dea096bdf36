//! A test signer that simulates an external signing service, with optional injected faults.

use client::{Key, Prepared, Problem, ProblemKind, Signer};
use futures::FutureExt;
use futures::future::{BoxFuture, pending, ready};
use ledger::{Party, Pass, UnsignedPass};
use serde::Deserialize;

/// How an external signer fails when it is asked to sign a transaction.
#[derive(Debug, Clone, Copy, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum SignerFault {
    Error,
    Refuse,
    Hang,
    InvalidSignature,
}

#[derive(Debug)]
pub(crate) struct ExternalSigner {
    pub(crate) key: Key,
    pub(crate) fault: Option<SignerFault>,
}

impl Signer for ExternalSigner {
    fn party(&self) -> Party {
        self.key.party()
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        async move {
            let signature = match self.fault {
                None => self.key.sign(prepared.body()),
                Some(SignerFault::InvalidSignature) => self.key.signing_key().sign(&[0; 48]),
                Some(SignerFault::Refuse) => return Err(client::settle::signer_refusal("over the limit")),
                Some(SignerFault::Hang) => pending().await,
                Some(SignerFault::Error) => return Err(Problem::new(ProblemKind::Unreachable, "the signer is down")),
            };
            let signed = prepared.add_signature(self.party(), signature);
            signed.map_err(|fault| Problem::new(ProblemKind::Forbidden, fault.to_string()))
        }
        .boxed()
    }

    fn sign_pass(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        ready(Ok(pass.with_signature(self.key.signing_key().sign(&pass.message())))).boxed()
    }
}

//! The seam between those who build transactions and the place where a party's key is kept.

use std::fmt::Debug;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use ledger::{Party, Pass, UnsignedPass};
use proto::{Problem, ProblemKind};

use crate::key::Key;
use crate::prepared::Prepared;

/// Signs for one party: a [`Key`] in this process, or an external key service.
///
/// The SDK drops a call that exceeds [`crate::ClientBuilder::signer_timeout`], and sends nothing if the signer returns a
/// different transaction.
pub trait Signer: Send + Sync + Debug + 'static {
    /// The party that it signs for.
    fn party(&self) -> Party;

    /// Adds the party's signature. A key service signs [`ledger::Body::signed_message`] of [`Prepared::body`], and returns the
    /// result of [`Prepared::add_signature`]. After a problem, the transaction is not sent.
    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>>;

    /// Signs a pass, with which the client reads for the party on a private ledger. A key service signs [`UnsignedPass::message`],
    /// and returns the result of [`UnsignedPass::with_signature`]. Without this, give the client passes by [`crate::Client::add_pass`].
    fn sign_pass(&self, _pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        ready(Err(Problem::new(ProblemKind::Unsupported, "this signer cannot sign read credentials"))).boxed()
    }
}

impl Signer for Key {
    fn party(&self) -> Party {
        Self::party(self)
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        ready(prepared.sign(self).map_err(|fault| Problem::new(ProblemKind::Forbidden, fault.to_string()))).boxed()
    }

    fn sign_pass(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        ready(Ok(pass.sign(self.signing_key()))).boxed()
    }
}

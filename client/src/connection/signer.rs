//! The interface between code that builds transactions and the store that holds a party's key.

use std::fmt::Debug;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, ready};
use ledger::policy::ReadCredential;
use ledger::{Party, Pass, UnsignedPass};
use proto::{Problem, ProblemKind};

use crate::connection::policy::KeySigner;
use crate::transaction::key::Key;
use crate::transaction::prepared::Prepared;

/// Signs for one party: a [`Key`] in this process, a [`crate::PolicySigner`], or an external key service.
///
/// The SDK drops a call that exceeds [`crate::ClientBuilder::signer_timeout`], and sends nothing if the signer returns
/// a different transaction.
pub trait Signer: Send + Sync + Debug + 'static {
    /// Returns the party that this signer signs for.
    fn party(&self) -> Party;

    /// Adds the party's signature. A key service signs [`ledger::Body::signed_message`] of [`Prepared::body`], and
    /// returns the result of [`Prepared::add_signature`]. If this method returns an error, the transaction is not sent.
    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>>;

    /// Signs a read credential, which lets the client read the party's data on a private ledger. A key service signs
    /// [`UnsignedPass::message`], and returns the result of [`UnsignedPass::with_signature`]. If you do not implement
    /// this method, supply credentials with [`crate::Client::add_pass`].
    fn sign_pass(&self, _credential: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        ready(Err(Problem::new(ProblemKind::Unsupported, "this signer cannot sign read credentials"))).boxed()
    }

    /// Signs a read credential. The default calls [`Self::sign_pass`], which suffices for a party without a policy. A
    /// signer that wraps another must forward this call.
    fn sign_read_credential(&self, content: UnsignedPass) -> BoxFuture<'_, Result<ReadCredential, Problem>> {
        self.sign_pass(content).map(|signed| signed.map(ReadCredential::from)).boxed()
    }

    /// Returns the signer's individual keys, for signing policy changes. The list is empty if the signer does not
    /// expose its keys.
    #[doc(hidden)]
    fn key_signers(&self) -> Vec<Arc<dyn KeySigner>> {
        Vec::new()
    }
}

impl Signer for Key {
    fn party(&self) -> Party {
        Self::party(self)
    }

    fn add_signature(&self, prepared: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
        ready(prepared.sign(self).map_err(|fault| Problem::new(ProblemKind::Forbidden, fault.to_string()))).boxed()
    }

    fn sign_pass(&self, credential: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
        ready(Ok(credential.sign(self.signing_key()))).boxed()
    }

    fn key_signers(&self) -> Vec<Arc<dyn KeySigner>> {
        vec![Arc::new(self.clone())]
    }
}

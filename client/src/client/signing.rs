//! Calls to signers and co-signers. Each call has a timeout, and its result is checked.

use std::time::Duration;

use ledger::{Pass, UnsignedPass};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::timeout;

use super::Client;
use crate::prepared::Prepared;
use crate::signer::Signer;

impl Client {
    /// Asks a signer to sign a transaction.
    ///
    /// # Errors
    /// If the signer fails, exceeds [`crate::ClientBuilder::signer_timeout`] (317), or returns a different transaction (320).
    #[doc(hidden)]
    #[compiled_once]
    pub async fn sign_with(&self, signer: &dyn Signer, prepared: Prepared) -> Result<Prepared, Problem> {
        self.call_signer(prepared, |prepared| signer.add_signature(prepared)).await?
    }

    /// As [`Self::sign_with`], for any kind of signer. The inner error is the signer's own.
    pub(crate) async fn call_signer<E, F: Future<Output = Result<Prepared, E>>>(
        &self,
        prepared: Prepared,
        sign: impl FnOnce(Prepared) -> F,
    ) -> Result<Result<Prepared, E>, Problem> {
        let (id, group) = (prepared.id(), prepared.body().atomic);
        let valid_for = prepared.body().valid_until.unix_millis().saturating_sub(self.now().unix_millis());
        let limit = self.shared.signer_timeout.unwrap_or(Duration::from_millis(valid_for).max(self.shared.deadline));
        let signed = timeout(limit, sign(prepared)).await.map_err(|_elapsed| {
            let message =
                format!("the signer did not respond within {limit:?}, so nothing was sent: check the key service");
            Problem::new(ProblemKind::Unreachable, message)
        })?;
        if signed.as_ref().is_ok_and(|signed| (signed.id(), signed.body().atomic) != (id, group)) {
            let message = format!(
                "the signer returned a transaction other than {id}, so nothing was sent: check the key service"
            );
            return Err(Problem::new(ProblemKind::Forbidden, message));
        }
        Ok(signed)
    }

    /// Asks a signer to sign a read credential.
    pub(super) async fn sign_pass_with(&self, signer: &dyn Signer, unsigned: UnsignedPass) -> Result<Pass, Problem> {
        let limit = self.shared.signer_timeout.unwrap_or(self.shared.policy.attempt_max);
        let failure = |kind, why: String| {
            let party = unsigned.party.address();
            Err(Problem::new(kind, format!("the signer of {party} did not provide a read credential: {why}")))
        };
        match timeout(limit, signer.sign_pass(unsigned)).await {
            Ok(Ok(pass)) if pass.content.party == unsigned.party && pass.claim().holds() => Ok(pass),
            Ok(Ok(_)) => failure(ProblemKind::Unauthenticated, "the signature is not valid for this party".to_owned()),
            Ok(Err(problem)) if problem.kind == ProblemKind::Unsupported => Err(problem),
            Ok(Err(problem)) => failure(ProblemKind::Unauthenticated, problem.to_string()),
            // the read is retried, which asks the signer again
            Err(_elapsed) => failure(ProblemKind::Timeout, format!("no response within {limit:?}")),
        }
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use futures::FutureExt;
    use futures::future::BoxFuture;
    use ledger::Party;
    use tokio::time::sleep;

    use super::*;
    use crate::Key;
    use crate::testkit::LocalLedger;

    /// Signs read credentials for the party of seed 1, with the key of `seed`.
    #[derive(Debug)]
    struct KeyService {
        seed: u8,
        seconds: u64,
    }

    impl Signer for KeyService {
        fn party(&self) -> Party {
            Key::from_seed([1; 32]).party()
        }

        fn add_signature(&self, _: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
            unreachable!("the test only reads")
        }

        fn sign_pass(&self, pass: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
            let signed = pass.sign(Key::from_seed([self.seed; 32]).signing_key());
            sleep(Duration::from_secs(self.seconds)).map(move |()| Ok(signed)).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_faulty_signer_blocks_only_the_reads_that_need_its_credential() {
        let ledger = LocalLedger::new("private");
        ledger.set_incarnation([1; 16]);
        let builder = ledger.client_builder().node(ledger.node());
        let client = builder.signer_timeout(Duration::from_secs(100)).connect().unwrap();
        client.shared.passes.note_private();
        let read = async |signer: Arc<dyn Signer>| {
            client.read_for(Arc::clone(&signer));
            client.all_holdings(&signer.party()).await.map(drop).map_err(|problem| problem.kind)
        };
        assert_eq!(read(Arc::new(KeyService { seed: 2, seconds: 1 })).await, Err(ProblemKind::Unauthenticated));
        assert_eq!(read(Arc::new(KeyService { seed: 1, seconds: 15 })).await, Ok(()), "slower than one attempt");

        let silent = Arc::new(KeyService { seed: 1, seconds: 9_999 });
        ledger.clock().advance(Duration::from_secs(360));
        assert_eq!(read(silent.clone()).await, Ok(()), "the credential is due for renewal, but still valid");
        ledger.clock().advance(Duration::from_secs(360));
        assert_eq!(read(silent).await, Err(ProblemKind::Timeout));
        assert_eq!(read(Arc::new(Key::from_seed([2; 32]))).await, Ok(()));
    }
}

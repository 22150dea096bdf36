//! Calls to signers and co-signers. Each call has a timeout, and its result is checked.

use std::time::Duration;

use ledger::policy::{Authorization, AuthorizationFault, ReadCredential};
use ledger::{AssetType, LogTime, UnsignedPass};
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use tokio::time::timeout;

use super::Client;
use crate::connection::policy::{SigningContent, is_retired_keys_error, retired_keys_error, sign_and_verify};
use crate::connection::rebuild::REBUILDS_MAX;
use crate::connection::signer::Signer;
use crate::transaction::builder::TransactionBuilder;
use crate::transaction::context::Context;
use crate::transaction::prepared::{Prepared, SignedTransaction};

/// The asset symbol in the fixed transaction that [`Client::derive_stop_marker_secret`] signs to derive a party's
/// secret. Never change it, or desks could no longer find their existing on-ledger hold and cancellation records.
const SECRET_DERIVATION_SYMBOL: &str = "seriatim.marker";

impl Client {
    /// Asks a signer to sign a transaction.
    ///
    /// # Errors
    /// If the signer fails, exceeds [`crate::ClientBuilder::signer_timeout`] (317), or returns a different transaction
    /// or signatures that the party's policy is known to refuse (320).
    #[doc(hidden)]
    #[compiled_once]
    pub async fn sign_with(&self, signer: &dyn Signer, prepared: Prepared) -> Result<Prepared, Problem> {
        let party = signer.party();
        let mut signed = self.call_signer(prepared, |prepared| signer.add_signature(prepared)).await??;
        // Replace signatures from retired keys only if the transaction has several signers, because its outcome would
        // otherwise stay unknown until it expires. With a single signer, the ledger rejects retired keys immediately.
        let is_sole_signer = signed.required_signers().len() == 1;
        for _ in 0..REBUILDS_MAX {
            if is_sole_signer
                || self.cached_authorization_fault(&signed, &party) != Some(AuthorizationFault::RetiredKeys)
            {
                break;
            }
            // Sign again, because the policy may have changed while the signer was working.
            signed = self.call_signer(signed, |prepared| signer.add_signature(prepared)).await??;
        }
        match self.cached_authorization_fault(&signed, &party) {
            None | Some(AuthorizationFault::UnknownPolicy) => Ok(signed),
            Some(AuthorizationFault::RetiredKeys) if is_sole_signer => Ok(signed),
            Some(fault) => Err(retired_keys_error(ProblemKind::Forbidden, &party, fault)),
        }
    }

    /// Derives the secret that a party's desks use to name and encrypt their on-ledger hold and cancellation records.
    /// The secret comes from the founding key's signature over a fixed, already expired transaction, which is never
    /// sent.
    ///
    /// # Errors
    /// If the signer fails or does not hold the founding key.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn derive_stop_marker_secret(&self, founding_signer: &dyn Signer) -> Result<[u8; 32], Problem> {
        let party = founding_signer.party();
        let prepared = secret_derivation_transaction(self.context().await?, party)?;
        let first_signed_copy = self.sign_with_founding_key(founding_signer, prepared.clone()).await?;
        let material: &[u8] = if first_signed_copy == self.sign_with_founding_key(founding_signer, prepared).await? {
            first_signed_copy.bytes()
        } else {
            tracing::warn!(
                party = party.address(),
                "the key service randomises signatures, so whoever sees this party's markers can read them"
            );
            party.as_bytes()
        };
        Ok(blake3::derive_key("seriatim desk marker key 1", material))
    }

    async fn sign_with_founding_key(
        &self,
        signer: &dyn Signer,
        prepared: Prepared,
    ) -> Result<SignedTransaction, Problem> {
        let party = signer.party();
        let founding_key = signer.key_signers().into_iter().find(|key| key.public_key() == party.into());
        let sign = |prepared: Prepared| async move {
            let Some(key) = founding_key else { return signer.add_signature(prepared).await };
            let signature =
                sign_and_verify(&*key, SigningContent::Transaction(party, None, &prepared), prepared.signing_message())
                    .await?;
            Ok(prepared.with_verified_authorization(party, Authorization::FoundingKey(signature)))
        };
        let signed = self.call_signer(prepared, sign).await??;
        if !matches!(signed.authorization_of(&party), Some(Authorization::FoundingKey(_))) {
            let message = "only the founding key can derive the marker secret: use the party file that stores it";
            return Err(Problem::new(ProblemKind::Forbidden, message));
        }
        Ok(signed.into_partly_signed().0)
    }

    /// Calls any kind of signer with a timeout, and checks that it returns the same transaction. The inner error comes
    /// from the signer.
    pub(crate) async fn call_signer<E, F: Future<Output = Result<Prepared, E>>>(
        &self,
        prepared: Prepared,
        sign: impl FnOnce(Prepared) -> F,
    ) -> Result<Result<Prepared, E>, Problem> {
        let (id, group) = (prepared.id(), prepared.body().atomic);
        let valid_for = prepared.body().valid_until.unix_millis().saturating_sub(self.now().unix_millis());
        let limit = self.inner.signer_timeout.unwrap_or(Duration::from_millis(valid_for).max(self.inner.call_timeout));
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
    pub(super) async fn sign_credential_with(
        &self,
        signer: &dyn Signer,
        unsigned: UnsignedPass,
    ) -> Result<ReadCredential, Problem> {
        let limit = self.inner.signer_timeout.unwrap_or(self.inner.retry_policy.attempt_max);
        let was_rotated = self.known_policy(&unsigned.party).is_some();
        let failure = |kind, reason: String| {
            let party = unsigned.party.address();
            Err(Problem::new(kind, format!("the signer of {party} did not provide a read credential: {reason}")))
        };
        match timeout(limit, signer.sign_read_credential(unsigned)).await {
            Ok(Ok(credential)) if credential.policy_key.is_none() && was_rotated => Err(retired_keys_error(
                ProblemKind::Unauthenticated,
                &unsigned.party,
                "a signing policy has replaced its founding key",
            )),
            Ok(Ok(credential))
                if credential.content.party == unsigned.party && credential.signature_to_verify().is_valid() =>
            {
                Ok(credential)
            }
            Ok(Ok(_)) => failure(ProblemKind::Unauthenticated, "the signature is not valid for this party".to_owned()),
            Ok(Err(problem)) if problem.kind == ProblemKind::Unsupported || is_retired_keys_error(&problem) => {
                Err(problem)
            }
            Ok(Err(problem)) => failure(ProblemKind::Unauthenticated, problem.to_string()),
            // Report a timeout, so that the client retries the read and asks the signer again.
            Err(_elapsed) => failure(ProblemKind::Timeout, format!("no response within {limit:?}")),
        }
    }
}

fn secret_derivation_transaction(context: Context, party: ledger::Party) -> Result<Prepared, Problem> {
    let asset =
        AssetType { issuer: party, symbol: SECRET_DERIVATION_SYMBOL.parse().expect("the constant is a symbol") };
    let mut transaction = TransactionBuilder::new(Context { valid_until: LogTime::ZERO, nonce: 0, ..context });
    transaction.grant(asset, party).prepare().map_err(|fault| Problem::bad_request("party", fault.to_string()))
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use std::sync::Arc;

    use futures::FutureExt;
    use futures::future::BoxFuture;
    use ledger::{Party, Pass};
    use tokio::time::sleep;

    use super::*;
    use crate::Key;
    use crate::testkit::LocalLedger;

    /// A mock signer that signs read credentials after a delay. Its party's key is generated from seed 1, so any other
    /// `key_seed` produces invalid signatures.
    #[derive(Debug)]
    struct MockKeyService {
        key_seed: u8,
        delay_seconds: u64,
    }

    impl Signer for MockKeyService {
        fn party(&self) -> Party {
            Key::from_seed([1; 32]).party()
        }

        fn add_signature(&self, _: Prepared) -> BoxFuture<'_, Result<Prepared, Problem>> {
            unreachable!("the test only reads")
        }

        fn sign_pass(&self, credential: UnsignedPass) -> BoxFuture<'_, Result<Pass, Problem>> {
            let signed = credential.sign(Key::from_seed([self.key_seed; 32]).signing_key());
            sleep(Duration::from_secs(self.delay_seconds)).map(move |()| Ok(signed)).boxed()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_faulty_signer_blocks_only_the_reads_that_need_its_credential() {
        let ledger = LocalLedger::new("private");
        ledger.set_incarnation([1; 16]);
        let builder = ledger.client_builder().node(ledger.node());
        let client = builder.signer_timeout(Duration::from_secs(100)).connect().unwrap();
        client.inner.credentials.mark_private();
        let read = async |signer: Arc<dyn Signer>| {
            client.read_for(Arc::clone(&signer));
            client.all_holdings(&signer.party()).await.map(drop).map_err(|problem| problem.kind)
        };
        assert_eq!(
            read(Arc::new(MockKeyService { key_seed: 2, delay_seconds: 1 })).await,
            Err(ProblemKind::Unauthenticated)
        );
        assert_eq!(
            read(Arc::new(MockKeyService { key_seed: 1, delay_seconds: 15 })).await,
            Ok(()),
            "slower than one attempt"
        );

        let silent = Arc::new(MockKeyService { key_seed: 1, delay_seconds: 9_999 });
        ledger.clock().advance(Duration::from_secs(360));
        assert_eq!(read(silent.clone()).await, Ok(()), "the credential is due for renewal, but still valid");
        ledger.clock().advance(Duration::from_secs(360));
        assert_eq!(read(silent).await, Err(ProblemKind::Timeout));
        assert_eq!(read(Arc::new(Key::from_seed([2; 32]))).await, Ok(()));
    }
}

//! Signs a transaction again after a signing policy change has invalidated its signatures.
//!
//! The transaction body does not change, so all signed copies have the same id, and at most one of them commits.
//! Invariants:
//! 1. Only the signers that the caller supplies are asked to sign, and only for a transaction body that they have
//!    signed before.
//! 2. Rejection 126 (`SignatureInvalid`) is final only for the caller that holds the most recently signed copy.
//!    [`Client::resolve`] cannot know whether its copy is the most recent.

use std::sync::Arc;

use ledger::Party;
use ledger::policy::{Authorization, AuthorizationFault, PolicyRecord};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;

use super::Client;
use crate::connection::signer::Signer;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::outcome::{Outcome, SignedSubmission, Unresolved};
use crate::transaction::prepared::{Prepared, SignedTransaction};
use crate::transaction::swap::{SwapAcceptance, SwapFault};

/// The maximum number of times that one transaction is signed again after policy changes.
const REAUTHORIZATIONS_MAX: u32 = 8;

impl Client {
    /// Checks the accepting party's keys against its policy. The offering party calls this before signing and after
    /// [`crate::SwapOffer::verify`], which only verifies the signatures. If the accepting party signed with its
    /// founding key, the ledger is read only if the party is known to use policies.
    ///
    /// # Errors
    /// If the keys do not satisfy the policy, or it cannot be read.
    #[compiled_once]
    pub async fn check_acceptance(&self, acceptance: &SwapAcceptance, acceptor: &Party) -> Result<(), SwapFault> {
        self.check_against_current_policy(acceptor, acceptance.authorization())
            .await?
            .map_err(|fault| SwapFault::unauthorised(&fault))
    }

    /// Signs this party's own swap acceptance again if a policy change has invalidated its signatures. The transaction
    /// is unchanged. Never pass an acceptance from another party, because its content is signed without being checked.
    ///
    /// # Errors
    /// If the signer fails, or the policy cannot be read.
    #[compiled_once]
    pub async fn renew_acceptance(
        &self,
        acceptance: &SwapAcceptance,
        signer: &dyn Signer,
    ) -> Result<SwapAcceptance, SwapFault> {
        let party = signer.party();
        if self.check_against_current_policy(&party, acceptance.authorization()).await?.is_ok() {
            return Ok(acceptance.clone());
        }
        let cluster = self.cluster().await?;
        let prepared = Prepared::validate_body(acceptance.body().clone(), &cluster.identity, &cluster.limits)
            .map_err(BuildFault::from)?;
        let signed =
            self.sign_with(signer, prepared.add_authorization(party, acceptance.authorization().clone())?).await?;
        Ok(SwapAcceptance::new(&signed, &party)?)
    }

    pub(crate) async fn check_against_current_policy(
        &self,
        party: &Party,
        authorization: &Authorization,
    ) -> Result<Result<(), AuthorizationFault>, Problem> {
        match authorization {
            Authorization::FoundingKey(_) => self.refresh_policy(party).await?,
            Authorization::Policy { .. } => _ = self.policy(party, Consistency::Linearizable).await?,
        }
        Ok(authorization.check(self.known_policy(party).as_deref().map(|state| (&state.id, &state.policy))))
    }

    /// Checks a party's signatures against the cached policy, and returns the error, if any.
    pub(super) fn cached_authorization_fault(&self, prepared: &Prepared, party: &Party) -> Option<AuthorizationFault> {
        let state = self.known_policy(party)?;
        prepared.authorization_of(party)?.check(Some((&state.id, &state.policy))).err()
    }

    /// If `outcome` reports unauthorised signatures, signs the transaction again with `signers` and resubmits it.
    /// Returns the latest outcome.
    #[doc(hidden)]
    pub async fn reauthorize(
        &self,
        sent: &SignedTransaction,
        signers: &[Arc<dyn Signer>],
        outcome: Outcome,
    ) -> Outcome {
        if !outcome.is_unauthorised() {
            return outcome;
        }
        self.reauthorize_group(SignedSubmission::from_transactions(std::slice::from_ref(sent)), signers, outcome).await
    }

    /// Resolves a transaction's outcome, and signs it again with `signers` if a policy change has invalidated its
    /// signatures. Unlike [`Self::resolve`], this method does not wait for the transaction to expire, so `token` must
    /// be the most recently signed copy.
    pub(crate) async fn resolve_and_reauthorize(&self, token: &Unresolved, signers: &[Arc<dyn Signer>]) -> Outcome {
        let outcome = self.resolve_without_reauthorizing(token, self.new_call_deadline()).await;
        self.reauthorize_group(token.submission(), signers, outcome).await
    }

    /// Resolves a transaction that was recovered from an outbox. If only one party signs it and the client has that
    /// party's signer, signs it again when necessary.
    #[compiled_once]
    pub(crate) async fn resolve_recovered_transaction(&self, token: &Unresolved) -> Outcome {
        if let [party] = token.signers().as_slice()
            && let Some(signer) = self.inner.credentials.signer_of(party)
            && !token.is_missing_a_signature()
        {
            let outcome = self.resolve_and_reauthorize(token, &[signer]).await;
            // Do not treat a refusal or an unauthorised signature as final, because the previous process may have sent
            // a copy with newer signatures.
            if !outcome.is_unauthorised() && !matches!(outcome, Outcome::Refused { .. }) {
                return outcome;
            }
        }
        self.resolve(token).await
    }

    #[compiled_once]
    pub(crate) async fn reauthorize_group(
        &self,
        sent: SignedSubmission,
        signers: &[Arc<dyn Signer>],
        first: Outcome,
    ) -> Outcome {
        let (mut submission, mut outcome) = (sent, first);
        for _ in 0..REAUTHORIZATIONS_MAX {
            if !outcome.is_unauthorised() {
                break;
            }
            // Check whether the transaction that was already sent can still commit. If it has several signers, anyone
            // who holds the new keys could replace its invalid signatures and resubmit it.
            let cannot_commit = outcome.is_definite();
            submission = match self.sign_again(&submission, signers).await {
                Ok(Some(signed)) => signed,
                Err(problem) if cannot_commit => return Outcome::Refused { problem },
                Ok(None) | Err(_) => break,
            };
            outcome = Outcome::from_group(self.submit_until(&submission, self.new_call_deadline()).await);
            if let (Outcome::Refused { problem }, false) = (&outcome, cannot_commit) {
                return Outcome::unknown(submission.last_transaction_resolution_token(), problem.clone());
            }
        }
        outcome
    }

    /// Returns whether the party's existing signatures were valid under the earlier policy that they were made for.
    /// Without this check, an attacker who can write to an outbox could get an arbitrary transaction signed.
    async fn was_authorized_by_earlier_policy(&self, prepared: &Prepared, party: &Party) -> Result<bool, Problem> {
        let Some(authorization) = prepared.authorization_of(party) else { return Ok(false) };
        let satisfies =
            |record: &PolicyRecord| authorization.check(Some((&record.state.id, &record.state.policy))).is_ok();
        Ok(authorization.check(None).is_ok() || self.policy_records(party).await?.iter().any(satisfies))
    }

    /// Replaces the submission's signatures that a policy change has invalidated. Returns `None` if `signers` cannot
    /// supply valid new signatures.
    async fn sign_again(
        &self,
        submission: &SignedSubmission,
        signers: &[Arc<dyn Signer>],
    ) -> Result<Option<SignedSubmission>, Problem> {
        let (limits, mut members) = (self.cluster().await?.limits, Vec::new());
        for bytes in &submission.encoded_transactions {
            let Some(mut prepared) = Prepared::from_signed(bytes, &limits) else { return Ok(None) };
            let statuses = self.policies(prepared.required_signers(), Consistency::Linearizable).await?;
            for party in statuses.into_iter().map(|status| status.party).collect::<Vec<_>>() {
                let signer = signers.iter().find(|signer| signer.party() == party);
                match (self.cached_authorization_fault(&prepared, &party), signer) {
                    (None, _) => {}
                    (Some(AuthorizationFault::RetiredKeys), Some(signer)) => {
                        if !self.was_authorized_by_earlier_policy(&prepared, &party).await? {
                            return Ok(None);
                        }
                        prepared = self.sign_with(&**signer, prepared).await?;
                        if matches!(prepared.authorization_of(&party), Some(Authorization::FoundingKey(_))) {
                            return Ok(None);
                        }
                    }
                    (Some(_), _) => return Ok(None),
                }
            }
            prepared.check_size().map_err(|it| Problem::new(ProblemKind::MessageTooLarge, it.to_string()))?;
            let Ok(signed) = prepared.finish() else { return Ok(None) };
            members.push(signed);
        }
        Ok(Some(SignedSubmission::from_transactions(&members))
            .filter(|signed| signed.encoded_transactions != submission.encoded_transactions))
    }
}

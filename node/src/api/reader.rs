//! Identifies the caller of a read by its certificate role and by the read credentials that it presents. Access control
//! uses both to decide which data the caller may see.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use injected_bugs::{InjectedBug, is_injected};
use ledger::Party;
use ledger::policy::{ReadCredential, UnverifiedSignature};
use ledger::read_credential::PassFault;
use proto::convert::Consistency;
use proto::privacy::CredentialRefusal;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use service::access::{has_full_read_access, request_peer};
use state::LedgerState;
use tls::Peer;
use tokio::time::Instant;
use tonic::Extensions;

use super::{Api, RateLimitKey, faults};

/// The maximum number of read credentials in one call. Verifying them costs about as much as two of the largest
/// submissions.
pub const READ_CREDENTIALS_MAX: usize = 16_384;
/// The number of verified credentials at which the cache is cleared. They take about 16 MB.
const VERIFIED_CREDENTIALS_MAX: usize = 4 * READ_CREDENTIALS_MAX;

/// A caller whose read credentials are verified.
#[derive(Debug, Clone)]
pub struct ReaderIdentity {
    pub(super) peer: Peer,
    /// The client under which the reader's requests are queued.
    pub(super) client: Option<RateLimitKey>,
    pub(super) parties: Arc<BTreeSet<Party>>,
    /// The earliest expiry time of the reader's credentials.
    pub(super) expires_at: Option<Instant>,
    credentials: Arc<[ReadCredential]>,
    /// The number of policy changes in the ledger when the credentials last passed the revocation check.
    policy_change_count_at_last_check: Option<u64>,
}

/// The reason why a read credential does not match its party's current signing policy. If several credentials fail,
/// `Revoked` is reported first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub(super) enum UnusableCredential {
    #[error("the read credential for {} is not signed under the party's current signing policy", .0.address())]
    Revoked(Party),
    #[error("the read credential for {} names a signing policy that is not in force", .0.address())]
    UnknownPolicy(Party),
}

impl From<UnusableCredential> for Problem {
    fn from(unusable: UnusableCredential) -> Self {
        CredentialRefusal::Invalid.into_problem(format!("{unusable}: create a new one with a current key"))
    }
}

impl ReaderIdentity {
    /// Creates a reader that has no read credentials.
    #[must_use]
    pub fn from_peer(peer: Peer) -> Self {
        Self {
            peer,
            client: None,
            parties: Arc::default(),
            expires_at: None,
            credentials: Arc::default(),
            policy_change_count_at_last_check: None,
        }
    }

    /// Identifies the sender of a request, without read credentials.
    pub(crate) fn from_extensions(extensions: &Extensions) -> Self {
        Self { client: RateLimitKey::from_extensions(extensions), ..Self::from_peer(request_peer(extensions)) }
    }

    /// Returns an anonymous reader, for reading public data.
    pub(super) fn anonymous() -> Self {
        Self::from_peer(Peer::WithoutCertificate)
    }

    /// Fails if any of the reader's credentials has been revoked. This check may read from disk.
    pub(super) fn check_not_revoked(&self, state: &LedgerState) -> Result<(), Problem> {
        if self.policy_change_count_if_recheck_due(state).is_none() {
            return Ok(());
        }
        self.find_unusable_credential(state)?.map_or(Ok(()), |unusable| Err(unusable.into()))
    }

    /// Returns the ledger's total number of policy changes, or `None` if the reader's credentials do not need a new
    /// revocation check.
    fn policy_change_count_if_recheck_due(&self, state: &LedgerState) -> Option<u64> {
        let changes = (!self.credentials.is_empty()).then(|| state.policy_summary().change_count);
        changes.filter(|_| changes != self.policy_change_count_at_last_check)
    }

    fn find_unusable_credential(&self, state: &LedgerState) -> Result<Option<UnusableCredential>, Problem> {
        let parties: Vec<Party> = self.credentials.iter().map(|credential| credential.content.party).collect();
        let (policies, ..) = state.policies(&parties).map_err(faults::from_state_fault)?;
        let unusable_credentials =
            self.credentials.iter().zip(policies).filter(|(it, policy)| !it.is_signer_authorized(policy.as_deref()));
        let reasons = unusable_credentials.map(|(credential, policy)| {
            if credential.policy_key.map(|(id, _)| id.version) > policy.map(|policy| policy.id.version) {
                UnusableCredential::UnknownPolicy(credential.content.party)
            } else {
                UnusableCredential::Revoked(credential.content.party)
            }
        });
        Ok(reasons.min())
    }
}

/// A cache of credentials with verified signatures, because callers reuse a credential for minutes. A cached credential
/// may have been revoked since.
#[derive(Debug, Default)]
pub(super) struct VerifiedCredentials(Mutex<HashSet<ReadCredential>>);

impl VerifiedCredentials {
    fn unverified_among(&self, credentials: &[ReadCredential]) -> Vec<ReadCredential> {
        let cache = self.0.lock();
        credentials.iter().filter(|credential| !cache.contains(*credential)).copied().collect()
    }

    fn add(&self, credentials: Vec<ReadCredential>) {
        let mut cache = self.0.lock();
        if cache.len() + credentials.len() > VERIFIED_CREDENTIALS_MAX {
            cache.clear();
        }
        cache.extend(credentials);
    }
}

impl Api {
    /// Verifies a caller's read credentials, given as canonical bytes, and returns the authenticated reader.
    ///
    /// # Errors
    /// Fails if a credential is invalid, there are too many credentials, or this node may not have applied their
    /// policies yet.
    pub async fn authenticate_reader(
        &self,
        caller: ReaderIdentity,
        encoded_credentials: &[Bytes],
    ) -> Result<ReaderIdentity, Problem> {
        if encoded_credentials.is_empty() || has_full_read_access(caller.peer) {
            return Ok(caller);
        }
        if encoded_credentials.len() > READ_CREDENTIALS_MAX {
            let message = format!(
                "a request may carry at most {READ_CREDENTIALS_MAX} read credentials: query fewer parties at a time"
            );
            return Err(Problem::new(ProblemKind::MessageTooLarge, message));
        }
        let unknown_incarnation_problem =
            || Problem::new(ProblemKind::Starting, "this node does not know the cluster's incarnation yet");
        let (incarnation, now) =
            (*self.incarnation().ok_or_else(unknown_incarnation_problem)?.as_bytes(), self.log_time()?);
        let decode_and_check = |bytes: &Bytes| {
            let credential = ReadCredential::decode(bytes)?;
            credential.content.check(self.info().identity.cluster, incarnation, now).map(|()| credential)
        };
        let credentials: Arc<[ReadCredential]> = encoded_credentials
            .iter()
            .map(decode_and_check)
            .collect::<Result<_, _>>()
            .map_err(invalid_credential_problem)?;
        self.refuse_blocked_readers(credentials.iter().map(|it| &it.content.party))?;
        let parties = Arc::new(credentials.iter().map(|it| it.content.party).collect());
        let remaining_ms = credentials.iter().map(|it| it.content.valid_until.unix_millis() - now.unix_millis()).min();
        let expires_at = remaining_ms.map(|remaining_ms| Instant::now() + Duration::from_millis(remaining_ms));
        let checked_policy_changes = credentials.iter().all(|it| it.policy_key.is_none()).then_some(0);
        let mut reader = ReaderIdentity {
            parties,
            expires_at,
            credentials,
            policy_change_count_at_last_check: checked_policy_changes,
            ..caller
        };
        let mut unusable_credential = self.check_credentials_against_policies(&mut reader).await?;
        if matches!(unusable_credential, Some(UnusableCredential::UnknownPolicy(_))) {
            // Catch up and check again, because this node may not have applied the credential's signing policy yet.
            self.await_freshness(Consistency::Linearizable).await?;
            unusable_credential = self.check_credentials_against_policies(&mut reader).await?;
        }
        if let Some(unusable_credential) = unusable_credential {
            return Err(unusable_credential.into());
        }
        self.verify_signatures(&reader).await?;
        Ok(reader)
    }

    /// Checks the reader's credentials against their parties' current signing policies, and reports any unusable
    /// credential. Skips the check if no policy has changed since it last passed.
    pub(super) async fn check_credentials_against_policies(
        &self,
        reader: &mut ReaderIdentity,
    ) -> Result<Option<UnusableCredential>, Problem> {
        let replica = self.replica()?;
        // Read the number of policy changes first, so that a change during this check triggers another check.
        let Some(changes) = reader.policy_change_count_if_recheck_due(replica.state()) else { return Ok(None) };
        let (state, checked) = (Arc::clone(replica.state()), reader.clone());
        let unusable_credential =
            self.run_client_job(reader.client.as_ref(), move || checked.find_unusable_credential(&state)).await??;
        reader.policy_change_count_at_last_check = unusable_credential.is_none().then_some(changes);
        Ok(unusable_credential)
    }

    async fn verify_signatures(&self, reader: &ReaderIdentity) -> Result<(), Problem> {
        let unverified = self.0.verified_credentials.unverified_among(&reader.credentials);
        if unverified.is_empty() || is_injected(InjectedBug::ReadCredentialUnverified) {
            return Ok(());
        }
        let verify = move || {
            UnverifiedSignature::all_valid(unverified.iter().map(ReadCredential::signature_to_verify))
                .then_some(unverified)
        };
        let verified_credentials = self.run_client_job(reader.client.as_ref(), verify).await?;
        self.0
            .verified_credentials
            .add(verified_credentials.ok_or_else(|| invalid_credential_problem(PassFault::FalseSignature))?);
        Ok(())
    }
}

fn invalid_credential_problem(fault: PassFault) -> Problem {
    CredentialRefusal::Invalid.into_problem(fault.to_string())
}

//! The read credentials that a client sends on a private ledger. The client creates and renews them automatically for
//! its registered signers.
//!
//! On a ledger that is not private, no credentials are signed or sent.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, MutexGuard};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use ledger::policy::{PolicyId, ReadCredential};
use ledger::read_credential::{PassFault, VALIDITY_MS_MAX};
use ledger::{LogTime, Party, Pass, UnsignedPass};
use proto::convert::Consistency;
use proto::privacy::CredentialRefusal;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::sync::Mutex;
use tokio::time::Instant;

use super::Client;
use crate::connection::policy::is_retired_keys_error;
use crate::connection::signer::Signer;

/// The validity period of the credentials that the client creates, in milliseconds. They are renewed halfway through.
const CREDENTIAL_VALIDITY_MS: u64 = 10 * 60 * 1_000;
/// How long multi-party reads omit a party's credential after a node reports the party as blocked. Parties can be
/// blocked after the ledger is restored from a backup.
const BLOCKED_PARTY_SKIP_DURATION: Duration = Duration::from_secs(10);

type MessageStream<T> = BoxStream<'static, Result<T, Problem>>;

#[derive(Debug, Default)]
pub(super) struct ReadCredentials {
    /// Whether a node has reported that the ledger is private. A private ledger never becomes open again.
    is_private: AtomicBool,
    separates_counterparties: AtomicBool,
    conceals_balances: AtomicBool,
    /// Whether the signing policies must be reread. Set when a node refuses a read credential, because a policy change
    /// may have revoked it.
    needs_policy_refresh: AtomicBool,
    sources_by_party: Mutex<BTreeMap<Party, CredentialSource>>,
}

#[derive(Debug, Default)]
struct CredentialSource {
    signer: Option<Arc<dyn Signer>>,
    credential: Option<ReadCredential>,
    /// Whether a node may have refused this read credential. The credential stays in use until it is renewed, so that
    /// concurrent calls still include the party.
    is_refused: bool,
    /// The signing policy that removed read access from all of the signer's keys, if any.
    retired_by_policy: Option<PolicyId>,
    /// When a node last reported that the party is blocked because the ledger was restored from a backup.
    blocked_at: Option<Instant>,
    /// A lock held while the credential is renewed, so that concurrent calls share one signing request.
    renewal_lock: Arc<tokio::sync::Mutex<()>>,
}

impl CredentialSource {
    fn is_recently_blocked(&self) -> bool {
        self.blocked_at.is_some_and(|at| at.elapsed() < BLOCKED_PARTY_SKIP_DURATION)
    }
}

/// Selects the parties whose read credentials a call sends.
#[derive(Debug, Clone, Copy)]
pub(super) enum CredentialSelection<'a> {
    /// All parties for which the client has a signer or a read credential.
    All,
    /// The listed parties, or all parties if the list is empty.
    Listed(&'a [Party]),
    /// Sends this party's credential if the client has one. Otherwise, sends all credentials, because they may belong
    /// to the party's counterparties.
    PartyOrCounterparties(&'a Party),
}

impl ReadCredentials {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<Party, CredentialSource>> {
        self.sources_by_party.lock()
    }

    pub(super) fn signer_of(&self, party: &Party) -> Option<Arc<dyn Signer>> {
        self.lock().get(party)?.signer.clone()
    }

    pub(super) fn mark_private(&self) {
        self.is_private.store(true, Ordering::Relaxed);
    }

    /// Records that the party is blocked because the ledger was restored from a backup. Returns whether the client
    /// sends read credentials for the party.
    pub(super) fn mark_blocked(&self, party: &Party) -> bool {
        self.is_private.load(Ordering::Relaxed)
            && self.lock().get_mut(party).map(|source| source.blocked_at = Some(Instant::now())).is_some()
    }

    /// Records that a node refused a read for missing or invalid credentials. Returns whether another attempt may
    /// succeed.
    pub(super) fn record_refusal(&self, refusal: CredentialRefusal) -> bool {
        self.mark_private();
        let mut parties = self.lock();
        if refusal == CredentialRefusal::Invalid {
            self.needs_policy_refresh.store(true, Ordering::Relaxed);
            parties.values_mut().filter(|source| source.signer.is_some()).for_each(|source| source.is_refused = true);
        }
        !parties.is_empty()
    }
}

impl Client {
    /// Registers a signer so that the client can read its party's data on a private ledger. Accounts and strategies do
    /// this automatically.
    pub fn read_for(&self, signer: Arc<dyn Signer>) {
        let party = signer.party();
        self.watch_policy(party);
        let keys = signer.key_signers();
        let is_retired = self
            .known_policy(&party)
            .is_some_and(|state| !keys.is_empty() && !keys.iter().any(|key| state.policy.may_read(&key.public_key())));
        let mut parties = self.inner.credentials.lock();
        let source = parties.entry(party).or_default();
        // Do not replace a signer with one whose keys are retired, because that would break the reads of the party's
        // other accounts.
        if !is_retired || source.signer.is_none() {
            (source.signer, source.retired_by_policy) = (Some(signer), None);
        }
    }

    /// Discards a party's signer and read credential.
    #[doc(hidden)]
    pub fn remove_read_credentials(&self, party: &Party) {
        self.inner.credentials.lock().remove(party);
        self.inner.policies.stop_watching(party);
    }

    /// Returns whether a node has reported the party as blocked after a restore from backup. The result stays true
    /// until [`Self::recheck_blocked_party`] finds that the block has been lifted.
    #[doc(hidden)]
    #[must_use]
    pub fn is_known_blocked(&self, party: &Party) -> bool {
        self.inner.credentials.lock().get(party).is_some_and(|source| source.blocked_at.is_some())
    }

    /// Retries a read for a party that was blocked after a restore. Returns `true` if the party was blocked and the
    /// read now succeeds.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn recheck_blocked_party(&self, party: &Party) -> bool {
        if !self.is_known_blocked(party) || self.holdings(party, None, 1, Consistency::Local).await.is_err() {
            return false;
        }
        self.inner.credentials.lock().get_mut(party).and_then(|source| source.blocked_at.take()).is_some()
    }

    /// Adds an externally signed read credential, which lets the client read the party's data until it expires. If the
    /// client already has a credential for the party, it retains the one that expires later.
    ///
    /// # Errors
    /// If the party's signature is invalid. The credential's ledger and expiry are checked on each use: see
    /// [`Self::can_read_for`].
    pub fn add_pass(&self, credential: Pass) -> Result<(), PassFault> {
        self.add_read_credential(credential.into())
    }

    /// Adds an externally signed read credential like [`Self::add_pass`], but also supports parties that have a signing
    /// policy. A credential signed under a newer policy replaces a credential signed under an older policy.
    ///
    /// # Errors
    /// If the signature is invalid. Only a node can tell whether the key may read for the party.
    pub fn add_read_credential(&self, credential: ReadCredential) -> Result<(), PassFault> {
        if !credential.signature_to_verify().is_valid() {
            return Err(PassFault::FalseSignature);
        }
        let rank = |credential: &ReadCredential| (policy_version(credential), credential.content.valid_until);
        let now = self.now();
        let mut parties = self.inner.credentials.lock();
        let existing = &mut parties.entry(credential.content.party).or_default().credential;
        if existing
            .is_none_or(|existing| rank(&existing) < rank(&credential) || !self.is_credential_usable(&existing, now))
        {
            *existing = Some(credential);
        }
        Ok(())
    }

    /// Returns an unsigned read credential. Once the party signs it, the bearer can read the party's data for
    /// `validity`.
    ///
    /// # Errors
    /// If `validity` is zero or longer than a day, no node responds, or the ledger's protocol is too old for read
    /// credentials.
    #[compiled_once]
    pub async fn prepare_pass(&self, party: Party, validity: Duration) -> Result<UnsignedPass, Problem> {
        let validity_ms = u64::try_from(validity.as_millis()).ok().filter(|ms| (1..=VALIDITY_MS_MAX).contains(ms));
        let validity_ms =
            validity_ms.ok_or_else(|| Problem::bad_request("valid_for", "must be above zero and at most 24h"))?;
        let cluster = self.cluster().await?.identity.cluster;
        let too_old = || {
            Problem::new(
                ProblemKind::Unsupported,
                "this ledger is not private, and is too old to support read credentials",
            )
        };
        let incarnation = self.ledger_in_use().and_then(|ledger| ledger.incarnation()).ok_or_else(too_old)?;
        Ok(UnsignedPass::new(cluster, incarnation, party, self.now().plus_millis(validity_ms)))
    }

    /// Returns a clone of the client that sends only these parties' read credentials. Its reads are refused if it has
    /// no valid credential, so it never mistakes a hidden transaction of these parties for a missing one.
    #[must_use]
    pub fn reading_as(&self, parties: impl IntoIterator<Item = Party>) -> Self {
        Self { read_credential_parties: Some(parties.into_iter().collect()), ..self.clone() }
    }

    /// Returns the parties for which the client has a signer or a read credential, valid or not.
    pub(crate) fn parties_with_credentials(&self) -> Vec<Party> {
        self.inner.credentials.lock().keys().copied().collect()
    }

    /// Fails if the ledger is private, and a party that [`Self::reading_as`] has selected cannot be read. A stream of
    /// all parties would omit that party without notice.
    pub(super) fn require_selected_parties_readable(&self) -> Result<(), Problem> {
        let mut selected = self.read_credential_parties.iter().flat_map(|parties| parties.iter());
        selected.find(|party| !self.can_read_for(party)).map_or(Ok(()), |party| {
            Err(CredentialRefusal::Missing.into_problem(format!(
                "the read credential for {} has expired or was revoked: add a new one, and resume from the last cursor",
                party.address()
            )))
        })
    }

    /// Returns whether the ledger is private. Queries a node unless the ledger is already known to be private.
    ///
    /// # Errors
    /// If no node responds before the client's deadline.
    #[compiled_once]
    pub async fn is_private(&self) -> Result<bool, Problem> {
        if !self.is_known_private() {
            match self.governance(Consistency::Linearizable).await {
                Ok(status) if status.settings.is_private => self.inner.credentials.mark_private(),
                Err(problem) if problem.kind != ProblemKind::Unsupported => return Err(problem),
                Ok(_) | Err(_) => {}
            }
        }
        Ok(self.is_known_private())
    }

    /// Whether a node has reported that the ledger is private. A client that is submitting transactions detects this
    /// within ten seconds.
    #[must_use]
    pub fn is_known_private(&self) -> bool {
        self.inner.credentials.is_private.load(Ordering::Relaxed)
    }

    /// Whether the client can read the party's data: it has the party's signer or a valid read credential, or the
    /// ledger is not known to be private. False for ten seconds after a node reports that the party is blocked after a
    /// restore.
    #[must_use]
    pub fn can_read_for(&self, party: &Party) -> bool {
        let is_retired = self.is_signer_retired(party);
        let is_ready = |source: &CredentialSource| {
            (source.signer.is_some() && !is_retired)
                || source.credential.is_some_and(|credential| self.is_credential_usable(&credential, self.now()))
        };
        !self.is_known_private()
            || self.inner.credentials.lock().get(party).is_some_and(|it| !it.is_recently_blocked() && is_ready(it))
    }

    /// Makes this client's strategies combine settlements in one transaction only if they involve the same parties, as
    /// on a private ledger. The proof of a settlement then reveals no settlement of a third party.
    pub fn separate_counterparties(&self) {
        self.inner.credentials.separates_counterparties.store(true, Ordering::Relaxed);
    }

    /// Whether strategies use separate transactions for different counterparties, either on request or because a node
    /// has reported that the ledger is private.
    #[must_use]
    pub fn separates_counterparties(&self) -> bool {
        (self.is_known_private() || self.inner.credentials.separates_counterparties.load(Ordering::Relaxed))
            && !injected_bugs::is_injected(injected_bugs::InjectedBug::CounterpartiesMixed)
    }

    /// Hides the payer's balance from counterparties. Whenever this client [separates
    /// counterparties](Self::separates_counterparties), its `shards` strategies and low-level accounts pay from a
    /// position of exactly the amount due. Each payment first waits for an extra transaction that creates this position.
    pub fn conceal_balances(&self) {
        self.inner.credentials.conceals_balances.store(true, Ordering::Relaxed);
    }

    pub(crate) fn conceals_balances(&self) -> bool {
        self.inner.credentials.conceals_balances.load(Ordering::Relaxed)
            && self.separates_counterparties()
            && !injected_bugs::is_injected(injected_bugs::InjectedBug::BalanceRevealedToCounterparty)
    }

    fn is_credential_usable(&self, credential: &ReadCredential, at: LogTime) -> bool {
        self.is_credential_unexpired_for_ledger(credential, at) && !self.is_credential_revoked(credential)
    }

    fn is_credential_revoked(&self, credential: &ReadCredential) -> bool {
        let state = self.known_policy(&credential.content.party);
        state.is_some_and(|state| {
            policy_version(credential) <= state.id.version && !credential.is_signer_authorized(Some(&state))
        })
    }

    fn is_credential_unexpired_for_ledger(&self, credential: &ReadCredential, at: LogTime) -> bool {
        // Check only the credential's expiry if no node has responded yet, because the ledger's identity is still
        // unknown.
        let ledger = self.ledger_in_use().and_then(|ledger| Some((ledger.ledger(), ledger.incarnation()?)));
        credential.content.valid_until > at
            && ledger.is_none_or(|ledger| ledger == (credential.content.cluster, credential.content.incarnation))
    }

    /// Returns the canonically encoded read credentials for a call. Parties without a credential are omitted, and the
    /// node reports which are missing.
    pub(super) async fn encoded_credentials(&self, readers: CredentialSelection<'_>) -> Result<Vec<Bytes>, Problem> {
        if !self.is_known_private() {
            return Ok(Vec::new());
        }
        let mut parties: Vec<Party> = match (readers, &self.read_credential_parties) {
            (CredentialSelection::Listed(named @ [_, ..]), _) => named.to_vec(),
            (_, Some(chosen)) => chosen.to_vec(),
            (CredentialSelection::PartyOrCounterparties(party), None) if self.can_read_for(party) => vec![*party],
            (_, None) => self.inner.credentials.lock().keys().copied().collect(),
        };
        if self.inner.credentials.needs_policy_refresh.load(Ordering::Relaxed) {
            // Reread the policies of all parties, because the node did not say whose credential was revoked. An error
            // is ignored, because the node then refuses the call again.
            let all_parties: Vec<Party> = self.inner.credentials.lock().keys().copied().collect();
            let _read = self.policies(&all_parties, Consistency::Local).await;
            self.inner.credentials.needs_policy_refresh.store(false, Ordering::Relaxed);
        }
        // Require every credential only if the read is for specific parties. Otherwise, one party's retired keys would
        // make the reads of all other parties fail.
        let needs_all_credentials = parties.len() == 1 || matches!(readers, CredentialSelection::Listed([_, ..]));
        if !needs_all_credentials {
            let sources = self.inner.credentials.lock();
            let is_open = |party: &Party| sources.get(party).is_some_and(|source| !source.is_recently_blocked());
            // Omit the credentials of blocked parties, unless all parties are blocked. In that case, send them so that
            // the node's refusal states the reason.
            if parties.iter().any(is_open) {
                parties.retain(is_open);
            }
        }
        for signer in self.signers_due_for_renewal(&parties) {
            if needs_all_credentials || !self.is_signer_retired(&signer.party()) {
                match self.renew_credential(signer).await {
                    Err(problem) if !needs_all_credentials && is_retired_keys_error(&problem) => {}
                    renewed => renewed?,
                }
            }
        }
        let (sources, now) = (self.inner.credentials.lock(), self.now());
        let credential_to_send = |source: &CredentialSource| {
            // Send a renewable credential even if a policy change has just revoked it, because the node's refusal
            // triggers another renewal.
            let is_renewable = source.signer.is_some() && source.retired_by_policy.is_none();
            source.credential.filter(|credential| {
                self.is_credential_unexpired_for_ledger(credential, now)
                    && (needs_all_credentials || is_renewable || !self.is_credential_revoked(credential))
            })
        };
        let credentials = parties.iter().filter_map(|party| credential_to_send(sources.get(party)?));
        Ok(credentials.map(|credential| credential.encode().into()).collect())
    }

    fn is_signer_retired(&self, party: &Party) -> bool {
        let retired_by = self.inner.credentials.lock().get(party).and_then(|source| source.retired_by_policy);
        self.known_policy(party).is_some_and(|state| Some(state.id) == retired_by)
    }

    /// Returns the signers of the parties whose read credentials need renewal.
    fn signers_due_for_renewal(&self, parties: &[Party]) -> Vec<Arc<dyn Signer>> {
        let (known, renewal_horizon) =
            (self.inner.credentials.lock(), self.now().plus_millis(CREDENTIAL_VALIDITY_MS / 2));
        let sources = parties.iter().filter_map(|party| known.get(party));
        let due_sources = sources.filter(|source| {
            source.is_refused
                || source.credential.is_none_or(|credential| !self.is_credential_usable(&credential, renewal_horizon))
        });
        due_sources.filter_map(|source| source.signer.clone()).collect()
    }

    /// Renews a party's read credential. While the current credential is valid, a slow or failing signer does not
    /// affect reads.
    #[compiled_once]
    async fn renew_credential(&self, signer: Arc<dyn Signer>) -> Result<(), Problem> {
        let party = signer.party();
        let (renewal_lock, is_valid) = {
            let mut sources = self.inner.credentials.lock();
            let source = sources.entry(party).or_default();
            (
                Arc::clone(&source.renewal_lock),
                !source.is_refused
                    && source.credential.is_some_and(|credential| self.is_credential_usable(&credential, self.now())),
            )
        };
        let guard = if is_valid { renewal_lock.try_lock_owned().ok() } else { Some(renewal_lock.lock_owned().await) };
        if guard.is_none() || self.signers_due_for_renewal(&[party]).is_empty() {
            return Ok(());
        }
        let (client, unsigned) =
            (self.clone(), self.prepare_pass(party, Duration::from_millis(CREDENTIAL_VALIDITY_MS)).await?);
        let mut sign_future = Box::pin(async move {
            let _guard = guard;
            let signed = client.sign_credential_with(&*signer, unsigned).await;
            let mut sources = client.inner.credentials.lock();
            let source = sources.entry(party).or_default();
            let is_retired = signed.as_ref().is_err_and(is_retired_keys_error);
            source.retired_by_policy = client.known_policy(&party).filter(|_| is_retired).map(|state| state.id);
            match signed {
                Err(problem) if problem.kind == ProblemKind::Unsupported => source.signer = None,
                signed => (source.credential, source.is_refused) = (Some(signed?), false),
            }
            Ok(())
        });
        // Poll once before spawning a task, because an in-memory key signs immediately.
        if let Some(signed) = sign_future.as_mut().now_or_never() {
            return if is_valid { Ok(()) } else { signed };
        }
        // Sign in a separate task, so that the signature is not lost if this read attempt times out.
        let task = seams::tasks::spawn(sign_future);
        if is_valid {
            return Ok(());
        }
        task.await.map_err(|fault| Problem::new(ProblemKind::Unauthenticated, format!("the signer failed: {fault}")))?
    }

    /// Wraps a stream so that it is reopened if a node closes it because its read credentials are no longer valid. The
    /// `open` callback resumes at the batch that the node specifies.
    pub(super) fn reopen_on_credential_expiry<T: Send + 'static>(
        &self,
        messages: MessageStream<T>,
        open: impl Fn(Self, u64) -> BoxFuture<'static, Result<MessageStream<T>, Problem>> + Send + Sync + 'static,
    ) -> MessageStream<T> {
        let next = |state: Option<(Self, MessageStream<T>, Arc<ReopenStream<T>>)>| async move {
            let (client, mut messages, open) = state?;
            loop {
                let message = messages.next().await?;
                let Some(CredentialRefusal::StreamClosedBeforeBatch(batch)) =
                    message.as_ref().err().and_then(CredentialRefusal::from_problem)
                else {
                    return Some((message, Some((client, messages, open))));
                };
                match open(client.clone(), batch).await {
                    Ok(continued) => messages = continued,
                    Err(problem) => return Some((Err(problem), None)),
                }
            }
        };
        let open: Arc<ReopenStream<T>> = Arc::new(open);
        stream::unfold(Some((self.clone(), messages, open)), next).fuse().boxed()
    }
}

/// Returns the version of the policy under which a credential was signed, or 0 for the founding key.
fn policy_version(credential: &ReadCredential) -> u64 {
    credential.policy_key.map_or(0, |(policy, _)| policy.version)
}

type ReopenStream<T> = dyn Fn(Client, u64) -> BoxFuture<'static, Result<MessageStream<T>, Problem>> + Send + Sync;

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use ledger::policy::Policy;

    use super::*;
    use crate::testkit::LocalLedger;
    use crate::{ChangeOutcome, Key, KeySigner, PolicySigner, sign_policy_change};

    #[tokio::test(start_paused = true)]
    async fn read_credentials_are_renewed_or_omitted_after_a_key_rotation() {
        let ledger = LocalLedger::new("private");
        ledger.set_incarnation([1; 16]);
        let (client, other_client) = (ledger.client(), ledger.client());
        let [following, retired, new] = [1, 2, 3].map(|seed| Arc::new(Key::from_seed([seed; 32])));
        client.inner.credentials.mark_private();
        client.read_for(Arc::new(PolicySigner::new(&client, following.party(), vec![following.clone(), new.clone()])));
        client.read_for(retired.clone());
        let versions = async || -> Vec<u64> {
            let credentials = client.encoded_credentials(CredentialSelection::All).await.unwrap();
            credentials.iter().map(|bytes| policy_version(&ReadCredential::decode(bytes).unwrap())).collect()
        };
        assert_eq!(versions().await, [0, 0]);
        for old in [&following, &retired] {
            let status = other_client.policy(&old.party(), Consistency::Local).await.unwrap();
            let mut change = status.set(Policy::single(new.public_key())).unwrap();
            sign_policy_change(&mut change, &**old).await.unwrap();
            sign_policy_change(&mut change, &*new).await.unwrap();
            assert!(matches!(other_client.change_policy(&change).await, ChangeOutcome::Applied(_)));
        }
        client.inner.credentials.record_refusal(CredentialRefusal::Invalid);
        assert_eq!(versions().await, [1]);
        assert!(is_retired_keys_error(&client.all_holdings(&retired.party()).await.unwrap_err()));
        assert!(client.can_read_for(&following.party()) && !client.can_read_for(&retired.party()));
    }
}

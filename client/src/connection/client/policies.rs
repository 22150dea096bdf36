//! Reads and changes signing policies. The client pins the newest policy that it has seen for each party, so that it
//! can detect a rollback.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, MutexGuard, Weak};
use std::time::Duration;

use bytes::Bytes;
use ledger::policy::{
    ChangeRefusal, PolicyRecord, PolicyState, RecoveryClock, SignedPolicyChange, SignedPolicyStatement,
};
use ledger::transaction::ReceivedTransaction;
use ledger::{Contract, Head, Party, Sequence, SignedHead};
use proto::addressee::LedgerMismatch;
use proto::convert::{self, Consistency, Proposal};
use proto::{Problem, ProblemKind, wire};
use seams::compiled_once;
use seams::sync::Mutex;
use tokio::runtime::Handle;
use tokio::time::sleep;

use super::{Client, ClientInner, invalid_response};
use crate::connection::api::LedgerApi;
use crate::connection::policy::{ChangeOutcome, PolicyStatus};
use crate::connection::rebuild::REBUILDS_MAX;
use crate::connection::rebuild::RebuildCounter;
use crate::transaction::outcome::Outcome;
use crate::transaction::prepared::SignedTransaction;

/// The maximum number of parties in one policy request.
const PARTIES_PER_REQUEST_MAX: usize = 256;
/// The maximum number of policy changes that one call collects. A faulty node could otherwise send an endless list.
const FETCHED_POLICY_CHANGES_MAX: usize = 100_000;
/// How often the client rereads the signing policies of open accounts, to detect that a key recovery has started.
const POLICY_POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How often a client advances log time while it waits for a key recovery's delay to elapse. The interval is well below
/// [`RecoveryClock::GAP_MS_MAX`], so all of the time counts towards the delay.
const RECOVERY_TIME_ADVANCE_INTERVAL: Duration = Duration::from_secs(600);

#[derive(Debug, Default)]
pub(super) struct PolicyCache(Mutex<KnownPolicies>);

#[derive(Debug, Default)]
struct KnownPolicies {
    newest_by_party: BTreeMap<Party, Arc<PolicyState>>,
    /// The parties that have a [`crate::PolicySigner`].
    policy_signer_parties: BTreeSet<Party>,
    /// The parties whose policies are polled for pending key recoveries. Each value is the last policy revision for
    /// which a warning was logged.
    last_warned_revision_by_watched_party: BTreeMap<Party, u64>,
    /// The client that the background task uses to poll the watched parties' policies.
    polling_client: Weak<ClientInner>,
}

impl PolicyCache {
    fn lock(&self) -> MutexGuard<'_, KnownPolicies> {
        self.0.lock()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.lock().newest_by_party.is_empty()
    }

    pub(super) fn stop_watching(&self, party: &Party) {
        self.lock().last_warned_revision_by_watched_party.remove(party);
    }

    fn insert_if_newer(&self, status: &PolicyStatus) {
        let Some(state) = &status.state else { return };
        let mut known_policies = self.lock();
        if known_policies.newest_by_party.get(&status.party).is_none_or(|newest| newest.revision < state.revision) {
            known_policies.newest_by_party.insert(status.party, Arc::clone(state));
            known_policies.warn_about_recovery(&status.party);
        }
    }
}

impl KnownPolicies {
    fn warn_about_recovery(&mut self, party: &Party) {
        if let (Some(state), Some(logged)) =
            (self.newest_by_party.get(party), self.last_warned_revision_by_watched_party.get_mut(party))
            && let Some(pending) = &state.pending
            && std::mem::replace(logged, state.revision) < state.revision
        {
            tracing::warn!(
                party = party.address(),
                started_at = %pending.started_at,
                "a recovery will replace this party's keys: unless you started it, run `seriatim wallet policy veto` now"
            );
        }
    }
}

impl Client {
    /// Returns a party's signing policy. Anyone can read a policy, even on a private ledger. Nodes before protocol 11
    /// report no policy.
    ///
    /// # Errors
    /// If no node responds in time. [`LedgerMismatch::OtherIncarnation`] if the ledger has lost a change that this
    /// client has seen.
    #[compiled_once]
    pub async fn policy(&self, party: &Party, consistency: Consistency) -> Result<PolicyStatus, Problem> {
        Ok(self.policies(&[*party], consistency).await?.swap_remove(0))
    }

    /// Returns the signing policy of each party, in input order. There is no limit on the number of parties.
    ///
    /// # Errors
    /// Returns the same errors as [`Self::policy`].
    #[compiled_once]
    pub async fn policies(&self, parties: &[Party], consistency: Consistency) -> Result<Vec<PolicyStatus>, Problem> {
        let mut statuses = Vec::with_capacity(parties.len());
        for parties in parties.chunks(PARTIES_PER_REQUEST_MAX) {
            // Capture the cached policies for the rollback check before the read, because a concurrent read may cache a
            // newer policy.
            let pinned_policies: Vec<_> = parties.iter().map(|party| self.known_policy(party)).collect();
            let mut page = self.fetch_policy_page(parties, consistency).await?;
            if consistency != Consistency::Linearizable && check_no_policy_rollback(&page, &pinned_policies).is_err() {
                // Repeat the read linearizably before reporting a rollback, because the node may only be lagging.
                page = self.fetch_policy_page(parties, Consistency::Linearizable).await?;
            }
            check_no_policy_rollback(&page, &pinned_policies)?;
            page.iter().for_each(|status| self.inner.policies.insert_if_newer(status));
            statuses.append(&mut page);
        }
        Ok(statuses)
    }

    async fn fetch_policy_page(
        &self,
        parties: &[Party],
        consistency: Consistency,
    ) -> Result<Vec<PolicyStatus>, Problem> {
        let consistency = Some(consistency.into());
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request =
                wire::GetPoliciesRequest { parties: parties.iter().map(party_to_bytes).collect(), consistency };
            let response = node.get_policies(request).await;
            let is_supported = response.is_ok();
            let (states, head, elapsed_ms) = match response {
                Ok(response) => (response.states, decode::<Head>("head", &response.head)?, response.recovery_clock_ms),
                Err(problem) if problem.kind == ProblemKind::Unsupported && self.inner.policies.is_empty() => {
                    let response = node.get_head(wire::GetHeadRequest { consistency }).await?;
                    (
                        vec![Bytes::new(); parties.len()],
                        decode::<SignedHead>("signed_head", &response.signed_head)?.head,
                        0,
                    )
                }
                Err(problem) => return Err(problem),
            };
            if states.len() != parties.len() {
                return Err(Problem::new(
                    ProblemKind::DoubtfulAnswer,
                    "the response does not have one policy per party",
                ));
            }
            let (clock, mut page) = (RecoveryClock { elapsed_ms, log_time: head.log_time }, Vec::new());
            for (&party, bytes) in parties.iter().zip(&states) {
                let state = if bytes.is_empty() { None } else { Some(Arc::new(decode("states", bytes)?)) };
                page.push(PolicyStatus {
                    party,
                    head,
                    state,
                    recovery_clock: clock,
                    read_at: self.now(),
                    node_supports_policies: is_supported,
                });
            }
            Ok(page)
        };
        self.call(attempt).await
    }

    /// A party's committed policy changes, oldest first. Keep a copy: an operator needs it if a restore loses a change.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn policy_changes(&self, party: &Party) -> Result<Vec<SignedPolicyChange>, Problem> {
        Ok(self.policy_records(party).await?.into_iter().map(|record| record.signed_change).collect())
    }

    /// Returns a party's committed policy changes, oldest first, each with its log position and the resulting policy
    /// state.
    ///
    /// # Errors
    /// If no node responds in time.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn policy_records(&self, party: &Party) -> Result<Vec<PolicyRecord>, Problem> {
        let (mut records, mut after_revision) = (Vec::new(), 0);
        loop {
            let consistency = Some(Consistency::Linearizable.into());
            let request = wire::ListPolicyChangesRequest { party: party_to_bytes(party), after_revision, consistency };
            let page = match self.call(|node| node.list_policy_changes(request.clone())).await {
                Err(problem) if problem.kind == ProblemKind::Unsupported && records.is_empty() => return Ok(records),
                page => page?,
            };
            let mut is_valid = !page.more || (!page.records.is_empty() && records.len() < FETCHED_POLICY_CHANGES_MAX);
            for bytes in &page.records {
                let record: PolicyRecord = decode("records", bytes)?;
                after_revision += 1;
                is_valid &= (record.signed_change.change.party, record.state.revision) == (*party, after_revision);
                records.push(record);
            }
            if !is_valid {
                return Err(Problem::new(
                    ProblemKind::DoubtfulAnswer,
                    "the list of policy changes has a gap or no end",
                ));
            }
            if !page.more {
                return Ok(records);
            }
        }
    }

    /// Returns a statement, signed by the nodes, of the party's signing policy at log position `sequence`, or `None` if
    /// the party had no policy. The signatures are not verified.
    ///
    /// # Errors
    /// If no node responds in time, or the log does not reach that position.
    #[compiled_once]
    pub async fn policy_statement(
        &self,
        party: &Party,
        sequence: Sequence,
    ) -> Result<Option<SignedPolicyStatement>, Problem> {
        let attempt = |node: Arc<dyn LedgerApi>| async move {
            let request = wire::GetPolicyStatementRequest { party: party_to_bytes(party), sequence: sequence.get() };
            let bytes = node.get_policy_statement(request).await?.statement;
            if bytes.is_empty() {
                return Ok(None);
            }
            let signed: SignedPolicyStatement = decode("statement", &bytes)?;
            if signed.statement.party == *party && signed.statement.covers(sequence) {
                return Ok(Some(signed));
            }
            Err(Problem::new(ProblemKind::DoubtfulAnswer, "the statement is for another party or log position"))
        };
        self.call(attempt).await
    }

    /// Submits a signed policy change. Repeating the call is safe, from any process and at any time.
    ///
    /// Before a party sets its first policy, upgrade its desks and the counterparties that co-sign its swaps or verify
    /// its proofs. If the party uses desks, keep its founding key, unless a party file stores the `marker_secret`
    /// derived from that key. Desks need this secret to record holds and cancellations on the ledger.
    #[compiled_once]
    pub async fn change_policy(&self, signed: &SignedPolicyChange) -> ChangeOutcome {
        self.relay_policy_change(signed)
            .await
            .unwrap_or_else(|problem| ChangeOutcome::Unknown(problem.with_unknown_outcome()))
    }

    /// Submits a policy change and determines the result by reading the party's state, because a refused change leaves
    /// no record.
    ///
    /// # Errors
    /// Returns the last error if the outcome is unknown.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn relay_policy_change(&self, signed: &SignedPolicyChange) -> Result<ChangeOutcome, Problem> {
        let (party, deadline) = (&signed.change.party, self.new_call_deadline());
        let (mut has_advanced_time, mut attempts, mut rebuilds) = (false, 0, RebuildCounter::default());
        loop {
            let status = self.policy(party, Consistency::Linearizable).await?;
            match status.validate_change_at(signed, status.recovery_clock) {
                Ok(()) => {}
                Err(ChangeRefusal::TooEarly { .. }) if !has_advanced_time => {
                    self.advance_log_time().await?;
                    has_advanced_time = true;
                    continue;
                }
                Err(refusal) => {
                    let earlier = if status.revision() == 0 { Vec::new() } else { self.policy_changes(party).await? };
                    if !earlier.iter().any(|earlier| earlier.change == signed.change) {
                        return Ok(ChangeOutcome::Refused(refusal));
                    }
                    break;
                }
            }
            if signed.change.previous.is_none() && attempts == 0 {
                tracing::warn!(
                    party = party.address(),
                    "setting the party's first signing policy: its desks, and counterparties that co-sign its swaps or \
                     verify its proofs, must upgrade to a release after 0.3.0. Its desks need the founding key or the \
                     marker secret"
                );
            }
            let context = self.context().await?;
            let (group, valid_until) = (context.identity.group, context.valid_until);
            let relay = ReceivedTransaction::encode_policy_change(signed.clone(), group, valid_until, context.nonce);
            let outcome = self.submit(&SignedTransaction::from_encoded(relay)).await;
            let needs_rebuild = rebuilds.should_rebuild(self, &outcome);
            let problem = match outcome {
                Outcome::Committed { .. } => break,
                Outcome::Refused { problem: Problem { kind: ProblemKind::Unsupported, .. } } => {
                    return Ok(ChangeOutcome::Refused(ChangeRefusal::NotActive));
                }
                // Return the error, because `submit` has already retried until the deadline.
                Outcome::Refused { problem } if !needs_rebuild => return Err(problem),
                Outcome::Rejected { rejection, .. } => Problem::new(ProblemKind::DoubtfulAnswer, rejection.to_string()),
                Outcome::Refused { problem } | Outcome::Unknown { problem, .. } => problem,
            };
            attempts += 1;
            if attempts > REBUILDS_MAX || tokio::time::Instant::now() >= deadline {
                return Err(problem);
            }
            // Refetch the cluster information for the retry. This also corrects the client's clock, in case the
            // transaction had expired.
            self.invalidate_cluster_cache();
        }
        self.policy(party, Consistency::Linearizable).await.map(ChangeOutcome::Applied)
    }

    /// Submits a policy change like [`Self::change_policy`]. If the change [completes a key
    /// recovery](PolicyStatus::complete_recovery), waits for the recovery delay, which can take days. While waiting,
    /// the client advances log time every ten minutes, so that the delay also elapses on an idle ledger.
    #[compiled_once]
    pub async fn change_policy_when_due(&self, signed: &SignedPolicyChange) -> ChangeOutcome {
        loop {
            let outcome = self.change_policy(signed).await;
            let ChangeOutcome::Refused(ChangeRefusal::TooEarly { remaining_ms }) = outcome else { return outcome };
            sleep(
                Duration::from_millis(remaining_ms).clamp(Duration::from_millis(100), RECOVERY_TIME_ADVANCE_INTERVAL),
            )
            .await;
        }
    }

    /// Returns the open proposals that a party has funded, each with only that party's unexpired allocations. These
    /// proposals can still settle after a key rotation, because they need no further signature from the party. If a key
    /// was stolen, withdraw any proposal that you do not recognise.
    ///
    /// # Errors
    /// If no node responds in time.
    #[compiled_once]
    pub async fn proposals_funded_by(&self, party: &Party) -> Result<Vec<Proposal>, Problem> {
        let (mut funded, mut after) = (Vec::new(), None);
        loop {
            let page = self.proposals(party, after.as_ref(), Consistency::Linearizable).await?;
            for mut proposal in page.proposals {
                proposal.allocations.retain(|output| {
                    matches!(output.contract, Contract::Allocation(locked)
                        if locked.payer == *party && locked.expires_at > page.head.log_time)
                });
                funded.extend((!proposal.allocations.is_empty()).then_some(proposal));
            }
            after = page.next;
            if after.is_none() {
                return Ok(funded);
            }
        }
    }

    /// Returns the newest signing policy that the client has cached for a party.
    #[doc(hidden)]
    #[must_use]
    pub fn known_policy(&self, party: &Party) -> Option<Arc<PolicyState>> {
        self.inner.policies.lock().newest_by_party.get(party).cloned()
    }

    pub(crate) fn register_policy_signer(&self, party: Party) {
        self.inner.policies.lock().policy_signer_parties.insert(party);
    }

    /// Rereads a party's policy if the party has a policy signer or a known policy.
    pub(crate) async fn refresh_policy(&self, party: &Party) -> Result<(), Problem> {
        let is_followed = self.inner.policies.lock().policy_signer_parties.contains(party);
        if is_followed || self.known_policy(party).is_some() {
            self.policy(party, Consistency::Linearizable).await?;
        }
        Ok(())
    }

    /// Starts polling a party's signing policy, and logs a warning for each pending key recovery for as long as the
    /// client exists. Does nothing unless the party has a [`crate::PolicySigner`].
    pub(super) fn watch_policy(&self, party: Party) {
        let mut known_policies = self.inner.policies.lock();
        if !known_policies.policy_signer_parties.contains(&party) {
            return;
        }
        known_policies.last_warned_revision_by_watched_party.entry(party).or_default();
        known_policies.warn_about_recovery(&party);
        if known_policies.polling_client.strong_count() == 0 && Handle::try_current().is_ok() {
            known_policies.polling_client = Arc::downgrade(&self.inner);
            drop(seams::tasks::spawn(poll_watched_policies(Weak::clone(&known_policies.polling_client))));
        }
    }
}

async fn poll_watched_policies(client: Weak<ClientInner>) {
    loop {
        sleep(POLICY_POLL_INTERVAL).await;
        let Some(shared) = client.upgrade() else { return };
        let parties: Vec<Party> =
            shared.policies.lock().last_warned_revision_by_watched_party.keys().copied().collect();
        if let Err(problem) = (Client { inner: shared, read_credential_parties: None, archive: None })
            .policies(&parties, Consistency::Linearizable)
            .await
        {
            tracing::warn!(%problem, "cannot check the signing policies for pending recoveries");
        }
    }
}

fn check_no_policy_rollback(page: &[PolicyStatus], pinned: &[Option<Arc<PolicyState>>]) -> Result<(), Problem> {
    for (status, pinned) in page.iter().zip(pinned) {
        let Some(pinned) = pinned else { continue };
        let continues = status.id().is_some_and(|id| id == pinned.id || id.version > pinned.id.version);
        if !continues || status.revision() < pinned.revision {
            let message = format!(
                "the signing policy of {} was rolled back: the ledger has lost change {}, so retired keys may work again. \
                 Ask the operator to run `seriatim admin reapply`, or connect again and repeat the change",
                status.party.address(),
                pinned.revision
            );
            return Err(LedgerMismatch::OtherIncarnation.problem(ProblemKind::DoubtfulAnswer, message));
        }
    }
    Ok(())
}

fn decode<T: borsh::BorshDeserialize>(field: &'static str, bytes: &[u8]) -> Result<T, Problem> {
    convert::decode_canonical(field, bytes).map_err(|fault| invalid_response(&fault))
}

fn party_to_bytes(party: &Party) -> Bytes {
    Bytes::copy_from_slice(party.as_bytes())
}

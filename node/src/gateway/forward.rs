//! Delivers requests to the leader, by proposing them locally or forwarding them to the node that leads.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::OptionFuture;
use injected_bugs::{InjectedBug, is_injected};
use ledger::LogTime;
use ledger::bundle::{self, BundleParts};
use ledger::change::DecodedChange;
use ledger::entry::{CertifiedBundle, ConfigurationChange, LogEntry, LogPayload};
use ledger::governance::SignedChange;
use ledger::identifier::append_canonical_bytes;
use ledger::transaction::ReceivedTransaction;
use seams::saturating;
use seams::traces::{Parent, Span, SpanKind};
use seams::{CallError, Method, Transport};
use sequencer::{EntryId, Leader, MemberFault, Members, ProposeFault, Sequencer};
use state::{ArchiveClaim, ArchiveConfirmation, LedgerState, RestoreHoldUpdate};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep, timeout_at};

use super::delivery::DeliveryGuard;
use super::{Gateway, GatewayDependencies, GatewayInner};
use crate::disk_reserve;
use crate::network::slowest_link_transfer_time;

/// Version of the messages' encoding.
const ENCODING_VERSION: u8 = 1;
/// How long the leader waits for the result of a request other than a bundle.
const NON_BUNDLE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a membership change waits for earlier entries to be applied.
const APPLY_BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for the leader to append an entry to the log.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ForwardRequest {
    /// A certified bundle.
    Bundle(CertifiedBundle),
    /// A change of the replicated configuration.
    Configure(ConfigurationChange),
    /// A prover's attestation.
    SubmitAttestation(Vec<u8>),
    /// A change to the restrictions on parties after a restore from a backup.
    UpdateRestoreHold(RestoreHoldUpdate),
    /// A confirmation of how much of the log the archive has stored.
    ConfirmArchive(ArchiveConfirmation),
    /// A confirmation that identifies its repository, from protocol 13 on.
    ClaimArchive(ArchiveConfirmation, ArchiveClaim),
}

/// The leader's response.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ForwardResponse {
    /// The entry was committed. Holds `true` if it changed the state.
    Committed(bool),
    /// The called node is not the leader. Holds the leader's address, if known.
    NotLeader(Option<String>),
    /// The leader is overloaded. The value is the retry delay in milliseconds.
    Overloaded(u64),
    /// The entry may have been committed, or may be committed later.
    OutcomeUnknown(String),
    /// The leader refused to append the entry.
    Refused(String),
    /// The leader has appended the bundle at or before the given Raft log index, but has not applied it yet. A gateway
    /// running release 0.4.0 cannot decode this response, and retries.
    PendingAtLogIndex(u64),
}

/// Approximate size of a request without its bundle, in bytes.
const REQUEST_OVERHEAD_BYTES: usize = 1024;

fn encode<T: BorshSerialize>(message: &T, content_bytes: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(content_bytes + REQUEST_OVERHEAD_BYTES);
    bytes.push(ENCODING_VERSION);
    append_canonical_bytes(&mut bytes, message);
    Bytes::from(bytes)
}

impl ForwardRequest {
    /// Encodes the request for sending to another node.
    pub fn encode(&self) -> Bytes {
        let content_bytes = match self {
            Self::Bundle(certified) => certified.bundle.len(),
            Self::Configure(_) | Self::UpdateRestoreHold(_) | Self::ConfirmArchive(_) | Self::ClaimArchive(..) => 0,
            Self::SubmitAttestation(attestation) => attestation.len(),
        };
        encode(self, content_bytes)
    }
}

fn decode<T: BorshDeserialize>(bytes: &[u8]) -> io::Result<T> {
    match bytes.split_first() {
        Some((&ENCODING_VERSION, rest)) => T::try_from_slice(rest),
        Some(_) | None => Err(io::Error::new(io::ErrorKind::InvalidData, "unsupported message version")),
    }
}

/// Handles a forwarded request on the leader: stamps it with log time and proposes it.
pub(crate) async fn serve_forwarded_request(gateway: &Gateway, body: &[u8]) -> Result<Bytes, CallError> {
    let dependencies = &gateway.0.dependencies;
    let request: ForwardRequest = decode(body).map_err(|fault| CallError::Refused {
        code: 400,
        message: format!("the forwarded request cannot be read: {fault}"),
        retry_after: None,
    })?;
    // Tell the sequencer that a follower is waiting for this commit. Skip this for attestations, which are frequent and
    // not latency-sensitive.
    if !matches!(request, ForwardRequest::SubmitAttestation(_)) {
        dependencies.sequencer.record_waiting_follower();
    }
    let time_limit = if matches!(request, ForwardRequest::Bundle(_)) {
        gateway.0.options.forward_timeout
    } else {
        NON_BUNDLE_REQUEST_TIMEOUT
    };
    Ok(encode(&propose_unless_pending(dependencies, request, time_limit).await, 0))
}

/// Proposes a request to Raft, unless it is a bundle that is already pending on this leader. For a bundle, responds
/// within half of `time_limit`.
async fn propose_unless_pending(
    dependencies: &GatewayDependencies,
    request: ForwardRequest,
    time_limit: Duration,
) -> ForwardResponse {
    let GatewayDependencies { sequencer, delivery_tracker: deliveries, .. } = dependencies;
    let certificate =
        if let ForwardRequest::Bundle(certified) = &request { certified.certificates.first() } else { None };
    let Some(bundle) =
        certificate.map(|it| it.attested.bundle).filter(|_| !is_injected(InjectedBug::BundleProposedAgain))
    else {
        return propose(dependencies, request, Instant::now() + time_limit).await;
    };
    let (statuses, deadline) = (sequencer.watch_status(), Instant::now() + time_limit / 2);
    let term = statuses.borrow().term;
    if let Some(index) = deliveries.uncommitted_bundle_log_index(bundle, &statuses.borrow()) {
        return ForwardResponse::PendingAtLogIndex(index);
    }
    let response = propose(dependencies, request, deadline).await;
    let status = statuses.borrow();
    if matches!(response, ForwardResponse::OutcomeUnknown(_)) && status.term == term && Instant::now() >= deadline {
        return ForwardResponse::PendingAtLogIndex(deliveries.record_uncommitted_bundle(bundle, &status));
    }
    response
}

async fn propose(dependencies: &GatewayDependencies, request: ForwardRequest, deadline: Instant) -> ForwardResponse {
    let GatewayDependencies { sequencer, clocks, settings_lock, .. } = dependencies;
    let signed = if let ForwardRequest::Configure(change) = &request {
        DecodedChange::decode_with_newest_protocol(change).into_signed_change()
    } else {
        None
    };
    let lock_future = signed.as_ref().map(|_| timeout_at(deadline, settings_lock.lock()));
    let _settings_guard = match OptionFuture::from(lock_future).await {
        Some(Err(_elapsed)) => return ForwardResponse::Overloaded(0),
        guard => guard,
    };
    if signed.is_some_and(|signed| has_membership_mismatch(&signed, &sequencer.status().members))
        && dependencies.state.governed_settings().is_none()
    {
        return ForwardResponse::Refused(
            "the membership has changed since the governors' appointment was prepared".to_owned(),
        );
    }
    if let (ForwardRequest::Bundle(_), Some(obstacle)) = (&request, dependencies.restore_guard.block_reason()) {
        return ForwardResponse::Refused(obstacle.to_string());
    }
    if matches!(request, ForwardRequest::Bundle(_)) && dependencies.disk_reserve.is_below_floor() {
        return ForwardResponse::Overloaded(saturating::millis(disk_reserve::RETRY_DELAY));
    }
    if matches!(&request, ForwardRequest::Bundle(certified) if has_blocked_party(&dependencies.state, certified)) {
        return ForwardResponse::Refused(
            "the bundle ignores the restore hold: upgrade the node that sent it".to_owned(),
        );
    }
    let log_time = match clocks.next_log_time() {
        Ok(Some(log_time)) => log_time,
        Ok(None) => return ForwardResponse::NotLeader(None),
        Err(leap) => return ForwardResponse::Refused(leap.to_string()),
    };
    let encode_entry = |payload| Bytes::from(LogEntry { log_time, payload }.encode());
    let entry = match request {
        ForwardRequest::Bundle(bundle) => encode_entry(LogPayload::Bundle(bundle)),
        ForwardRequest::Configure(change) => encode_entry(LogPayload::Configure(change)),
        ForwardRequest::SubmitAttestation(attestation) => encode_entry(LogPayload::Attest(attestation)),
        ForwardRequest::UpdateRestoreHold(update) => update.encode(),
        ForwardRequest::ConfirmArchive(confirmation) => confirmation.encode(None),
        ForwardRequest::ClaimArchive(confirmation, claim) => confirmation.encode(Some(claim)),
    };
    // The `commit` span lasts until the leader has applied the entry.
    let commit = Span::child("commit", SpanKind::Internal, &Parent::current());
    commit.set("seriatim.node", || saturating::to_i64(sequencer.id()));
    match sequencer.propose(entry, deadline).await {
        Ok(committed) => ForwardResponse::Committed(committed.response.first() == Some(&1)),
        Err(ProposeFault::NotLeader { leader }) => {
            ForwardResponse::NotLeader(leader.map(|leader| leader.address.as_str().to_owned()))
        }
        Err(ProposeFault::Overloaded { retry_after }) => ForwardResponse::Overloaded(saturating::millis(retry_after)),
        Err(fault @ ProposeFault::TooLarge { .. }) => ForwardResponse::Refused(fault.to_string()),
        Err(ProposeFault::OutcomeUnknown(reason)) => ForwardResponse::OutcomeUnknown(reason),
    }
}

/// Whether any signer or issuer in the bundle is blocked after a restore. The leader checks this again because the
/// forwarding gateway may run an older release that does not. Older nodes can join if the backup predates protocol 11.
fn has_blocked_party(state: &LedgerState, certified: &CertifiedBundle) -> bool {
    let Some(hold) = state.restore_hold() else { return false };
    let Ok(bytes) = bundle::unpack(&certified.bundle, state.limits()) else { return false };
    let Ok(parts) = BundleParts::read(&bytes, state.limits()) else { return false };
    let mut members =
        parts.members().iter().filter_map(|range| ReceivedTransaction::decode(bytes.get(range.clone())?).ok());
    members.any(|received| {
        let body = &received.transaction().body;
        body.signers.iter().any(|party| hold.blocks_party(party)) || hold.blocked_issuer(&body.intent).is_some()
    })
}

/// Whether a change appoints the first governors with a voter list that is not exactly the current membership.
pub(crate) fn has_membership_mismatch(signed: &SignedChange, members: &Members) -> bool {
    let before = &signed.change.before;
    !before.has_governors()
        && (members.is_joint || !members.learners.is_empty() || !members.voters.keys().eq(before.voters.keys()))
}

/// Locks out governor-signed changes on the leader, then commits a no-op entry to wait until all earlier proposals are
/// applied. Returns the lock guard and the entry's id. The lock is local to this node, so it is effective only during
/// that entry's term.
pub(crate) async fn lock_governed_settings(
    dependencies: &GatewayDependencies,
) -> Result<(MutexGuard<'_, ()>, EntryId), MemberFault> {
    let guard = dependencies.settings_lock.lock().await;
    let no_op = LogPayload::Configure(ConfigurationChange::AddValidators(Vec::new()));
    let barrier = LogEntry { log_time: LogTime::ZERO, payload: no_op }.encode();
    match dependencies.sequencer.propose(barrier.into(), Instant::now() + APPLY_BARRIER_TIMEOUT).await {
        Ok(barrier) => Ok((guard, barrier.id)),
        Err(ProposeFault::NotLeader { leader }) => Err(MemberFault::NotLeader { leader }),
        // Return a retryable error, because the no-op barrier entry changed nothing.
        Err(ProposeFault::Overloaded { .. } | ProposeFault::TooLarge { .. } | ProposeFault::OutcomeUnknown(_)) => {
            Err(MemberFault::NotLeader { leader: None })
        }
    }
}

/// Proposes the request here if this node leads, or calls the leader. `None` if no leader is known or reachable.
async fn try_deliver(
    dependencies: &GatewayDependencies,
    request: &ForwardRequest,
    timeout: Duration,
) -> Option<ForwardResponse> {
    let leader = dependencies.sequencer.watch_status().borrow().leader.clone()?;
    if leader.id == dependencies.sequencer.id() {
        return Some(propose_unless_pending(dependencies, request.clone(), timeout).await);
    }
    call_leader(&*dependencies.transport, &leader, request, timeout).await
}

async fn call_leader(
    transport: &dyn Transport,
    leader: &Leader,
    request: &ForwardRequest,
    timeout: Duration,
) -> Option<ForwardResponse> {
    let body = request.encode();
    // Extend the timeout for large requests. They can fill the queue of a slow link, where retransmitting one packet
    // then takes seconds.
    let timeout = timeout + slowest_link_transfer_time(body.len()).min(timeout * 2);
    match transport.call_node(leader.id, &leader.address, Method::Forward, body, timeout).await {
        Ok(response) => decode(&response).ok(),
        Err(fault) => {
            tracing::debug!(%fault, leader = leader.id, "a bundle could not be forwarded to the leader");
            None
        }
    }
}

/// Forwards a bundle to the leader, with retries. The caller drops this future when this replica has applied the
/// bundle. Otherwise it completes at the deadline.
pub(super) async fn deliver_until_applied(gateway: &Gateway, bundle: CertifiedBundle, deadline: Instant) {
    let GatewayInner { dependencies, options, counters, .. } = &*gateway.0;
    let (bytes, request, mut delivery) = (bundle.bundle.len(), ForwardRequest::Bundle(bundle), None);
    let forwarding = async {
        loop {
            delivery.get_or_insert_with(|| dependencies.delivery_tracker.begin_delivery(bytes));
            let round = async {
                let response = try_deliver(dependencies, &request, options.forward_timeout).await;
                if !matches!(response, Some(ForwardResponse::NotLeader(_) | ForwardResponse::OutcomeUnknown(_)) | None)
                {
                    delivery = None;
                }
                wait_before_retry(gateway, response).await;
            };
            // Cancelling the attempt loses only the leader's response. This replica still learns the result when it
            // applies the bundle.
            tokio::select! {
                () = round => {}
                // Pause briefly after a leader change, because a new leader accepts writes only after its first
                // heartbeats.
                () = wait_for_leader_change(&dependencies.sequencer) => sleep(options.bundle_retry_delay / 4).await,
            }
            counters.forward_retry_count.fetch_add(1, Ordering::Relaxed);
        }
    };
    let _elapsed = timeout_at(deadline, forwarding).await;
    delivery.into_iter().for_each(DeliveryGuard::mark_timed_out);
}

/// Waits before a bundle is resent to the same leader. The delay depends on the leader's last response.
async fn wait_before_retry(gateway: &Gateway, response: Option<ForwardResponse>) {
    let (options, sequencer) = (&gateway.0.options, &gateway.0.dependencies.sequencer);
    // Retry once this replica has passed the bundle's log index. If it skipped the entry by installing a snapshot,
    // resending the bundle is the only way to get the result.
    let wait_past_index = async |index: Option<u64>| {
        drop(sequencer.watch_applied_index().wait_for(|applied| *applied >= index).await);
        sleep(options.forward_timeout).await;
    };
    match response {
        Some(ForwardResponse::PendingAtLogIndex(index)) => wait_past_index(Some(index)).await,
        Some(ForwardResponse::Committed(_)) => {
            // Wait long enough for a heartbeat to report the commit.
            sleep(options.forward_timeout / 2).await;
            wait_past_index(sequencer.status().leader_commit_index).await;
        }
        Some(ForwardResponse::Overloaded(millis)) => sleep(Duration::from_millis(millis)).await,
        Some(ForwardResponse::Refused(why)) => {
            tracing::error!(%why, "the leader refused a bundle from this gateway");
            // Retry slowly, because only a leader with different limits would accept the bundle.
            sleep(options.forward_timeout).await;
        }
        Some(ForwardResponse::NotLeader(_) | ForwardResponse::OutcomeUnknown(_)) | None => {
            sleep(options.bundle_retry_delay).await
        }
    }
}

/// Waits until there is a new leader, or the same leader is elected in a new term.
async fn wait_for_leader_change(sequencer: &Sequencer) {
    let mut leadership = sequencer.watch_leadership();
    let before = *leadership.borrow();
    // Ignore an error from the watch, which only means that the node is stopping.
    drop(
        leadership.wait_for(|now| now.leader.is_some() && (now.leader, now.term) != (before.leader, before.term)).await,
    );
}

/// The reason why a configuration change failed or could not be confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigureFault {
    /// The change has no effect, because it alters nothing or is not allowed.
    #[error("the change has no effect: it changes nothing, or it would leave fewer validators than a bundle needs")]
    NoEffect,
    /// No leader confirmed the change in time. It may have been applied, so check the configuration.
    #[error("no leader confirmed the change in time; check the configuration before you retry")]
    Unconfirmed,
}

/// Commits a change to the replicated configuration.
///
/// # Errors
/// Fails if the change has no effect, or is not confirmed by the deadline.
pub(crate) async fn commit_configuration_change(
    dependencies: &GatewayDependencies,
    change: ConfigurationChange,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    commit_with_retries(dependencies, ForwardRequest::Configure(change), deadline).await
}

/// Commits an attestation to the log.
///
/// # Errors
/// Fails if the attestation is not stored, or unconfirmed by the deadline.
pub(crate) async fn commit_attestation(
    dependencies: &GatewayDependencies,
    attestation: Vec<u8>,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    commit_with_retries(dependencies, ForwardRequest::SubmitAttestation(attestation), deadline).await
}

/// Commits a log entry that does not produce a batch.
pub(crate) async fn commit_non_batch_entry(
    dependencies: &GatewayDependencies,
    request: ForwardRequest,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    match commit_with_retries(dependencies, request, deadline).await {
        // Treat `NoEffect` as success, because an entry that produces no batch never changes the ledger itself.
        Ok(()) | Err(ConfigureFault::NoEffect) => Ok(()),
        Err(fault) => Err(fault),
    }
}

async fn commit_with_retries(
    dependencies: &GatewayDependencies,
    request: ForwardRequest,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    while Instant::now() < deadline {
        let timeout = deadline.saturating_duration_since(Instant::now()).min(Duration::from_secs(2));
        // Abandon the attempt if the leader changes. Only its response is lost, as with a timeout.
        let response = tokio::select! {
            response = try_deliver(dependencies, &request, timeout) => response,
            () = wait_for_leader_change(&dependencies.sequencer) => None,
        };
        match response {
            Some(ForwardResponse::Committed(true)) => return Ok(()),
            Some(ForwardResponse::Committed(false)) => return Err(ConfigureFault::NoEffect),
            Some(_) | None => sleep(Duration::from_millis(50)).await,
        }
    }
    Err(ConfigureFault::Unconfirmed)
}

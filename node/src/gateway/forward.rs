//! Brings requests to the leader: proposes them on this node, or forwards them to the leading one.

use std::io;
use std::sync::atomic::Ordering;
use std::time::Duration;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use futures::future::OptionFuture;
use ledger::LogTime;
use ledger::bundle::{self, BundleParts};
use ledger::change::DecodedChange;
use ledger::entry::{CertifiedBundle, ConfigurationChange, LogEntry, LogPayload};
use ledger::governance::SignedChange;
use ledger::identifier::append_canonical_bytes;
use ledger::transaction::ReceivedTransaction;
use seams::traces::{Parent, Span, SpanKind};
use seams::{CallError, Method, Transport};
use sequencer::{EntryId, Leader, MemberFault, Members, ProposeFault, Sequencer};
use state::{ArchiveConfirmation, HoldUpdate, LedgerState};
use tokio::sync::MutexGuard;
use tokio::time::{Instant, sleep, timeout_at};

use super::{Gateway, GatewayDependencies};

/// Version of the messages' encoding.
const VERSION: u8 = 1;
/// How long a change of the members waits for the entries before it.
const BARRIER_TIMEOUT: Duration = Duration::from_secs(5);

/// A request for the leader to order something.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ForwardRequest {
    /// A certified bundle.
    Bundle(CertifiedBundle),
    /// A change of the replicated configuration.
    Configure(ConfigurationChange),
    /// A prover's attestation.
    Attest(Vec<u8>),
    /// A change of the restore hold.
    Hold(HoldUpdate),
    /// The progress of the archive.
    Archive(ArchiveConfirmation),
}

/// The leader's response.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum ForwardAnswer {
    /// The entry is in the order; true if it changed something.
    Ordered(bool),
    /// The called node is not the leader. Holds the leader's address, if known.
    NotLeader(Option<String>),
    /// The leader is overloaded; retry after this many milliseconds.
    Overloaded(u64),
    /// The entry may be in the order, now or later.
    Unknown(String),
    /// The entry can never be ordered.
    Refused(String),
}

/// Approximate size of a request without its bundle, in bytes.
const HEADER_BYTES: usize = 1024;

fn encode<T: BorshSerialize>(message: &T, content_bytes: usize) -> Bytes {
    let mut bytes = Vec::with_capacity(content_bytes + HEADER_BYTES);
    bytes.push(VERSION);
    append_canonical_bytes(&mut bytes, message);
    Bytes::from(bytes)
}

impl ForwardRequest {
    /// The encoding in which nodes send it to each other.
    #[must_use]
    pub fn encode(&self) -> Bytes {
        let content_bytes = match self {
            Self::Bundle(certified) => certified.bundle.len(),
            Self::Configure(_) | Self::Hold(_) | Self::Archive(_) => 0,
            Self::Attest(attestation) => attestation.len(),
        };
        encode(self, content_bytes)
    }
}

fn decode<T: BorshDeserialize>(bytes: &[u8]) -> io::Result<T> {
    match bytes.split_first() {
        Some((&VERSION, rest)) => T::try_from_slice(rest),
        Some(_) | None => Err(io::Error::new(io::ErrorKind::InvalidData, "unsupported message version")),
    }
}

/// The leader's side: stamps the request with log time and proposes it.
pub(crate) async fn serve(dependencies: &GatewayDependencies, body: &[u8]) -> Result<Bytes, CallError> {
    let request: ForwardRequest = decode(body).map_err(|fault| CallError::Refused {
        code: 400,
        message: format!("the forwarded request cannot be read: {fault}"),
        retry_after: None,
    })?;
    // provers attest all the time, and are in no hurry
    if !matches!(request, ForwardRequest::Attest(_)) {
        dependencies.sequencer.follower_waits();
    }
    let deadline = Instant::now() + Duration::from_secs(10);
    Ok(encode(&propose(dependencies, request, deadline).await, 0))
}

async fn propose(dependencies: &GatewayDependencies, request: ForwardRequest, deadline: Instant) -> ForwardAnswer {
    let GatewayDependencies { sequencer, clocks, heads, settings_lock, .. } = dependencies;
    let signed =
        if let ForwardRequest::Configure(change) = &request { DecodedChange::claimed(change).signed() } else { None };
    let locking = signed.as_ref().map(|_| timeout_at(deadline, settings_lock.lock()));
    let _members_stay = match OptionFuture::from(locking).await {
        Some(Err(_elapsed)) => return ForwardAnswer::Overloaded(0),
        held => held,
    };
    if signed.is_some_and(|signed| misstates_members(&signed, &sequencer.status().members))
        && dependencies.state.governed_settings().is_none()
    {
        return ForwardAnswer::Refused(
            "the membership has changed since the governors' appointment was prepared".to_owned(),
        );
    }
    if let (ForwardRequest::Bundle(_), Some(obstacle)) = (&request, dependencies.restore_guard.obstacle()) {
        return ForwardAnswer::Refused(obstacle.to_string());
    }
    if matches!(&request, ForwardRequest::Bundle(certified) if has_held_signer(&dependencies.state, certified)) {
        return ForwardAnswer::Refused("the bundle ignores the restore hold: upgrade the node that sent it".to_owned());
    }
    let stamp = clocks.stamp(&heads.borrow());
    let log_time = match stamp {
        Ok(Some(log_time)) => log_time,
        Ok(None) => return ForwardAnswer::NotLeader(None),
        Err(leap) => return ForwardAnswer::Refused(leap.to_string()),
    };
    let stamped = |payload| Bytes::from(LogEntry { log_time, payload }.encode());
    let entry = match request {
        ForwardRequest::Bundle(bundle) => stamped(LogPayload::Bundle(bundle)),
        ForwardRequest::Configure(change) => stamped(LogPayload::Configure(change)),
        ForwardRequest::Attest(attestation) => stamped(LogPayload::Attest(attestation)),
        ForwardRequest::Hold(update) => update.encode(),
        ForwardRequest::Archive(confirmation) => confirmation.encode(),
    };
    // this span lasts until the leader has applied the entry
    let commit = Span::child("commit", SpanKind::Internal, &Parent::current());
    commit.set("seriatim.node", || i64::try_from(sequencer.id()).unwrap_or(i64::MAX));
    match sequencer.propose(entry, deadline).await {
        Ok(answer) => ForwardAnswer::Ordered(answer.response.first() == Some(&1)),
        Err(ProposeFault::NotLeader { leader }) => {
            ForwardAnswer::NotLeader(leader.map(|leader| leader.address.as_str().to_owned()))
        }
        Err(ProposeFault::Overloaded { retry_after }) => {
            ForwardAnswer::Overloaded(u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX))
        }
        Err(fault @ ProposeFault::TooLarge { .. }) => ForwardAnswer::Refused(fault.to_string()),
        Err(ProposeFault::Unknown(why)) => ForwardAnswer::Unknown(why),
    }
}

/// Gateways enforce the hold, but one from an older release can join if the backup predates protocol 11.
fn has_held_signer(state: &LedgerState, certified: &CertifiedBundle) -> bool {
    let Some(hold) = state.restore_hold() else { return false };
    let Ok(bytes) = bundle::unpack(&certified.bundle, state.limits()) else { return false };
    let Ok(parts) = BundleParts::read(&bytes, state.limits()) else { return false };
    let mut members =
        parts.members().iter().filter_map(|range| ReceivedTransaction::decode(bytes.get(range.clone())?).ok());
    members.any(|received| received.transaction().body.signers.iter().any(|party| hold.blocks(party)))
}

/// Whether a change appoints the first governors without naming exactly the members, all as voters.
pub(crate) fn misstates_members(signed: &SignedChange, members: &Members) -> bool {
    let before = &signed.change.before;
    !before.has_governors()
        && (members.changing || !members.learners.is_empty() || !members.voters.keys().eq(before.voters.keys()))
}

/// On the leader: waits until all that was proposed so far is applied, and keeps further signed changes out of the order. Another
/// leader is not bound by that, so it holds only in the term of the returned entry.
pub(crate) async fn hold_settings(
    dependencies: &GatewayDependencies,
) -> Result<(MutexGuard<'_, ()>, EntryId), MemberFault> {
    let held = dependencies.settings_lock.lock().await;
    let void = LogPayload::Configure(ConfigurationChange::AddValidators(Vec::new()));
    let barrier = LogEntry { log_time: LogTime::ZERO, payload: void }.encode();
    match dependencies.sequencer.propose(barrier.into(), Instant::now() + BARRIER_TIMEOUT).await {
        Ok(barrier) => Ok((held, barrier.id)),
        Err(ProposeFault::NotLeader { leader }) => Err(MemberFault::NotLeader { leader }),
        // nothing was changed, so the caller may try again
        Err(ProposeFault::Overloaded { .. } | ProposeFault::TooLarge { .. } | ProposeFault::Unknown(_)) => {
            Err(MemberFault::NotLeader { leader: None })
        }
    }
}

/// Proposes the request here if this node leads, or calls the leader. `None` if no leader is known or reachable.
async fn attempt(
    dependencies: &GatewayDependencies,
    request: &ForwardRequest,
    timeout: Duration,
) -> Option<ForwardAnswer> {
    let leader = dependencies.sequencer.watch().borrow().leader.clone()?;
    if leader.id == dependencies.sequencer.id() {
        let deadline = Instant::now() + timeout;
        return Some(propose(dependencies, request.clone(), deadline).await);
    }
    call(&*dependencies.transport, &leader, request, timeout).await
}

async fn call(
    transport: &dyn Transport,
    leader: &Leader,
    request: &ForwardRequest,
    timeout: Duration,
) -> Option<ForwardAnswer> {
    match transport.call_node(leader.id, &leader.address, Method::Forward, request.encode(), timeout).await {
        Ok(answer) => decode(&answer).ok(),
        Err(fault) => {
            tracing::debug!(%fault, leader = leader.id, "a bundle could not be forwarded to the leader");
            None
        }
    }
}

/// Forwards a bundle again and again. The caller drops this future once this replica has applied the bundle; otherwise it ends at
/// the deadline. Between two attempts it leaves time for the last one to take effect. It stops waiting for a leader as soon as
/// another node leads.
pub(super) async fn until_applied(gateway: &Gateway, bundle: CertifiedBundle, deadline: Instant) {
    let options = &gateway.0.options;
    let request = ForwardRequest::Bundle(bundle);
    while Instant::now() < deadline {
        let timeout = options.forward_timeout.min(deadline.saturating_duration_since(Instant::now()));
        // dropping the attempt loses only its response, and this replica learns the result when it applies the bundle
        let answer = tokio::select! {
            answer = attempt(&gateway.0.dependencies, &request, timeout) => answer,
            () = leader_changes(&gateway.0.dependencies.sequencer) => None,
        };
        let pause = match answer {
            // this replica will apply the bundle with one of the leader's next messages
            Some(ForwardAnswer::Ordered(_)) => options.forward_timeout,
            Some(ForwardAnswer::Overloaded(millis)) => Duration::from_millis(millis),
            Some(ForwardAnswer::Refused(why)) => {
                tracing::error!(%why, "the leader refused a bundle from this gateway");
                // only a leader with other limits would order it
                options.forward_timeout
            }
            Some(ForwardAnswer::NotLeader(_) | ForwardAnswer::Unknown(_)) | None => options.retry_pause,
        };
        sleep(pause.min(deadline.saturating_duration_since(Instant::now()))).await;
        gateway.0.counters.repeated_forwards.fetch_add(1, Ordering::Relaxed);
    }
}

/// Returns when a node other than the current leader leads.
async fn leader_changes(sequencer: &Sequencer) {
    let mut leadership = sequencer.watch_leadership();
    let before = leadership.borrow().leader;
    // an error means that the node is stopping
    drop(leadership.wait_for(|now| now.leader.is_some() && now.leader != before).await);
}

/// Why a change of the configuration is not confirmed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ConfigureFault {
    /// The change is void: it alters nothing, or is not allowed.
    #[error("the change has no effect: it changes nothing, or it would leave fewer validators than a bundle needs")]
    Void,
    /// No leader confirmed it in time. It may have been made, so check the configuration.
    #[error("no leader confirmed the change in time; check the configuration before you retry")]
    Unconfirmed,
}

/// Orders a change of the replicated configuration.
///
/// # Errors
/// If the change is void, or unconfirmed by the deadline.
pub(crate) async fn configure(
    dependencies: &GatewayDependencies,
    change: ConfigurationChange,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    order_until(dependencies, ForwardRequest::Configure(change), deadline).await
}

/// Orders an attestation.
///
/// # Errors
/// If the attestation is not stored, or unconfirmed by the deadline.
pub(crate) async fn attest(
    dependencies: &GatewayDependencies,
    attestation: Vec<u8>,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    order_until(dependencies, ForwardRequest::Attest(attestation), deadline).await
}

/// Orders an entry that makes no batch.
pub(crate) async fn order_update(
    dependencies: &GatewayDependencies,
    request: ForwardRequest,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    match order_until(dependencies, request, deadline).await {
        // the entry never changes the ledger itself
        Ok(()) | Err(ConfigureFault::Void) => Ok(()),
        Err(fault) => Err(fault),
    }
}

async fn order_until(
    dependencies: &GatewayDependencies,
    request: ForwardRequest,
    deadline: Instant,
) -> Result<(), ConfigureFault> {
    while Instant::now() < deadline {
        let timeout = deadline.saturating_duration_since(Instant::now()).min(Duration::from_secs(2));
        // dropping the attempt loses only its response, as a timeout does
        let answer = tokio::select! {
            answer = attempt(dependencies, &request, timeout) => answer,
            () = leader_changes(&dependencies.sequencer) => None,
        };
        match answer {
            Some(ForwardAnswer::Ordered(true)) => return Ok(()),
            Some(ForwardAnswer::Ordered(false)) => return Err(ConfigureFault::Void),
            Some(_) | None => sleep(Duration::from_millis(50)).await,
        }
    }
    Err(ConfigureFault::Unconfirmed)
}

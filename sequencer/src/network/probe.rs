//! Sends the probes with which a new leader finds where a follower's log matches its own.
//!
//! openraft ends a stream after each probe, so the first probes are single calls, which saves a round trip each.
//!
//! Our wire format carries no conflict hints, and without one openraft bisects the whole log. Across sites, that delays
//! the first commit by seconds. Most followers have the last committed entry, so the leader supplies that as the hint.
//! A wrong hint only costs another probe: openraft counts nothing as replicated until the follower has confirmed it.

use injected_bugs::{InjectedBug, is_injected};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendError, AppendResult, ConflictHint};

use super::PeerConnection;
use crate::config::TypeConfig;

/// The maximum number of log probes sent as unary calls. A follower that needs more is far behind, so later appends use
/// a stream.
const UNARY_LOG_PROBES_MAX: u32 = 8;

/// Sends `request` as a unary call if it probes for the end of the follower's log. Returns `None` if the request should
/// be streamed instead.
pub(super) async fn send_if_log_probe(
    peer: &mut PeerConnection,
    request: &AppendEntriesRequest<TypeConfig>,
) -> Result<Option<AppendResult<TypeConfig>>, RPCError<TypeConfig>> {
    let follows_older_term = request.prev_log_id.is_some_and(|id| id.leader_id.term < request.vote.leader_id.term);
    if !follows_older_term || request.entries.is_empty() || peer.log_probe_count >= UNARY_LOG_PROBES_MAX {
        return Ok(None);
    }
    let result = peer.append(request, None).await;
    // Count timed-out probes too, so that a slow follower is eventually switched to a stream, whose timeout adapts.
    peer.log_probe_count += u32::from(!matches!(result, Err(RPCError::Unreachable(_))));
    let mut result = result?;
    if let Err(AppendError::Conflict { log_id, hint }) = &mut result
        && !is_injected(InjectedBug::WholeLogBisected)
    {
        // Tell openraft to probe next at this node's last committed entry, which most followers have.
        // `request.leader_commit` cannot be used, because openraft updates it only after this node commits as the
        // leader.
        let committed = peer.state_machine.last_committed().filter(|committed| committed.index < log_id.index);
        *hint = committed.map(|committed| ConflictHint::new(vec![committed]));
    }
    Ok(Some(result))
}

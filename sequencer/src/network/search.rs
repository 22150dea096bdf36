//! Shortens a new leader's search for the end of a follower's log.
//!
//! openraft bisects the whole log, with a new stream for each probe. Across sites, that delays the first commit by seconds. Most followers
//! have the last committed entry, and so all entries before it. One call confirms that, and answers every probe up to there. The few
//! probes after it are single calls, which saves opening a stream.

use flaws::{Flaw, is_planted};
use openraft::errors::RPCError;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, StreamAppendError, StreamAppendResult};
use seams::Method;

use super::PeerConnection;
use crate::config::{LogId, TypeConfig};
use crate::encoding;

/// After this many calls, entries use a stream, because the follower is far behind.
const CALLS_MAX: u32 = 8;

/// The search over one connection, which lasts for one term at most.
#[derive(Debug, Default)]
pub(crate) struct LogSearch {
    calls: u32,
    /// An entry that the follower has confirmed as durable.
    confirmed: Option<LogId>,
    /// The last entry that was reported to openraft as stored.
    reported: Option<LogId>,
}

/// The answer to the first request of a stream, if it needs no stream.
pub(super) async fn answer(
    peer: &mut PeerConnection,
    probe: &AppendEntriesRequest<TypeConfig>,
) -> Result<Option<StreamAppendResult<TypeConfig>>, RPCError<TypeConfig>> {
    let (Some(previous), Some(last)) = (probe.prev_log_id, probe.entries.last()) else { return Ok(None) };
    let is_own_term = previous.leader_id.term == probe.vote.leader_id.term;
    if is_own_term || peer.search.calls >= CALLS_MAX || is_planted(Flaw::WholeLogBisected) {
        peer.search.calls = CALLS_MAX;
        return Ok(None);
    }
    if peer.search.calls == 0 && probe.leader_commit > Some(last.log_id) {
        let question = AppendEntriesRequest { prev_log_id: probe.leader_commit, entries: Vec::new(), ..*probe };
        if call(peer, &question).await? == AppendEntriesResponse::Success {
            peer.search.confirmed = probe.leader_commit;
        }
    }
    if peer.search.reported < Some(previous) && Some(previous) <= peer.search.confirmed {
        // openraft takes an answer that covers any entry of the probe as proof of leadership for reads, so this one must cover none
        peer.search.reported = Some(previous);
        return Ok(Some(Ok(Some(previous))));
    }
    peer.search.confirmed = None;
    Ok(Some(match call(peer, probe).await? {
        AppendEntriesResponse::Success => Ok(Some(last.log_id)),
        AppendEntriesResponse::PartialSuccess(stored) => Ok(stored),
        AppendEntriesResponse::Conflict => Err(StreamAppendError::Conflict(previous)),
        AppendEntriesResponse::HigherVote(vote) => Err(StreamAppendError::HigherVote(vote)),
    }))
}

async fn call(
    peer: &mut PeerConnection,
    request: &AppendEntriesRequest<TypeConfig>,
) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
    let answer = peer.ask(Method::RaftAppend, encoding::encode_append(request), peer.options.append_timeout).await?;
    peer.search.calls += 1;
    Ok(answer)
}

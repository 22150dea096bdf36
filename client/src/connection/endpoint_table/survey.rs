//! Selects the ledger to use by probing all endpoints. Fails if the choice between ledgers is ambiguous.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto::addressee::{Addressee, LedgerMismatch};
use proto::{Problem, ProblemKind, wire};
use tokio::time::{Instant, sleep, timeout_at};

use super::EndpointTable;
use crate::connection::api::LedgerApi;

/// How long the client waits for the remaining endpoints after the first endpoint has responded to its probe. An
/// unresponsive node delays the client's startup by this time.
const SLOW_ENDPOINT_TIMEOUT: Duration = Duration::from_secs(1);
/// The delay before a failed probe is retried, while the client is still waiting for other endpoints to respond.
const PROBE_RETRY_DELAY: Duration = Duration::from_millis(250);

type ProbeResult = Result<Arc<wire::ClusterInfo>, Problem>;
/// The result of checking an endpoint: the ledger in use and a handle to the node, or the reason why the endpoint is
/// unusable.
type EndpointCheckResult = Result<(Addressee, Arc<dyn LedgerApi>), Problem>;

/// A node that responded to a probe, and whose ledger the client may select.
struct CandidateNode<'a> {
    endpoint: usize,
    ledger: Addressee,
    info: &'a wire::ClusterInfo,
}

impl EndpointTable {
    /// Probes all endpoints, and selects the ledger if none is in use yet. Returns the result for each endpoint.
    ///
    /// # Errors
    /// If no ledger is in use yet and the endpoints serve several eligible ledgers.
    pub(crate) async fn verify_all_endpoints(&self) -> Result<Vec<EndpointCheckResult>, Problem> {
        let probe_results = self.probe_all().await;
        let candidate = |endpoint: usize| {
            let info =
                probe_results[endpoint].as_ref()?.as_deref().ok().filter(|info| self.check_ledger(info).is_ok())?;
            Some(CandidateNode { endpoint, ledger: Addressee::served_by(info).ok()?, info })
        };
        let candidates: Vec<_> = (0..probe_results.len()).filter_map(candidate).collect();
        if self.state.lock().ledger_in_use.is_none()
            && candidates.iter().any(|one| candidates.iter().any(|two| one.serves_different_ledger(two)))
        {
            return Err(self.several_ledgers_error(&candidates));
        }
        if let Some(chosen) = candidates.iter().max_by_key(|candidate| candidate.ledger.incarnation()) {
            // Verify the chosen endpoint first, so that the other endpoints are checked against its ledger's
            // incarnation.
            drop(self.verify_ledger(chosen.endpoint, chosen.info));
            let stragglers = (0..probe_results.len()).filter(|endpoint| probe_results[*endpoint].is_none());
            stragglers.for_each(|endpoint| self.mark_unresponsive(endpoint, chosen.endpoint));
        }
        let admission = |(endpoint, description): (usize, &Option<ProbeResult>)| match description {
            Some(Ok(info)) => self.verify_ledger(endpoint, info),
            Some(Err(problem)) => Err(problem.clone()),
            None => Err(self.no_response_error(endpoint)),
        };
        Ok(probe_results.iter().enumerate().map(admission).collect())
    }

    /// Returns each endpoint's cluster information, or `None` for an endpoint that is much slower than the first usable
    /// node.
    async fn probe_all(&self) -> Vec<Option<ProbeResult>> {
        let probe = |endpoint: usize, pause: Option<Duration>| async move {
            if let Some(pause) = pause {
                sleep(pause).await;
            }
            (endpoint, self.shared_probe(endpoint).await)
        };
        let mut probes: FuturesUnordered<_> = (0..self.nodes.len()).map(|endpoint| probe(endpoint, None)).collect();
        let mut probe_results: Vec<Option<ProbeResult>> = vec![None; self.nodes.len()];
        let mut deadline = None;
        while probe_results.iter().any(Option::is_none) {
            let next = match deadline {
                Some(deadline) => timeout_at(deadline, probes.next()).await.unwrap_or_default(),
                None => probes.next().await,
            };
            let Some((endpoint, description)) = next else { break };
            match &description {
                Ok(info) if self.check_ledger(info).is_ok() => {
                    deadline.get_or_insert_with(|| Instant::now() + SLOW_ENDPOINT_TIMEOUT.max(self.silence_timeout));
                }
                Ok(_) => {}
                Err(_) => probes.push(probe(endpoint, Some(PROBE_RETRY_DELAY))),
            }
            probe_results[endpoint] = Some(description);
        }
        probe_results
    }

    fn several_ledgers_error(&self, candidates: &[CandidateNode<'_>]) -> Problem {
        let describe = |candidate: &CandidateNode<'_>| {
            let incarnation = candidate.ledger.incarnation().map(|it| format!(" (incarnation {})", hex::encode(it)));
            let (name, incarnation) = (&candidate.info.cluster_name, incarnation.unwrap_or_default());
            format!("{} serves {name:?}{incarnation}", self.endpoint_name(candidate.endpoint))
        };
        let details: Vec<String> = candidates.iter().map(describe).collect();
        let has_one_name = candidates.windows(2).all(|pair| pair[0].ledger.ledger() == pair[1].ledger.ledger());
        let advice = match has_one_name {
            true => {
                "They have the same name, but were formed or restored separately. Specify the endpoints of only one \
                 ledger"
            }
            false => {
                "Specify the endpoints of only one ledger, or select a ledger by name (--cluster, or \
                 `ClientBuilder::ledger`)"
            }
        };
        let message = format!("the endpoints serve different ledgers: {}. {advice}", details.join(", "));
        LedgerMismatch::SeveralLedgers.problem(ProblemKind::DoubtfulAnswer, message)
    }
}

impl CandidateNode<'_> {
    fn serves_different_ledger(&self, other: &Self) -> bool {
        if self.ledger.ledger() != other.ledger.ledger() {
            return true;
        }
        match self.ledger.incarnation().zip(other.ledger.incarnation()) {
            Some((one, other)) => one != other,
            // If incarnation ids are unavailable, treat two clusters with the same name as different when they have no
            // member in common.
            None => self.member_keys().zip(other.member_keys()).is_some_and(|(one, other)| one.is_disjoint(&other)),
        }
    }

    /// Returns the public keys of the cluster's members, or `None` unless the node knows all of them.
    fn member_keys(&self) -> Option<BTreeSet<&[u8]>> {
        let keys: BTreeSet<&[u8]> = self.info.members.iter().map(|member| member.key.as_ref()).collect();
        (!keys.is_empty() && keys.iter().all(|key| !key.is_empty())).then_some(keys)
    }
}

/// Combines the errors of all endpoints into a ledger mismatch error, if any endpoint serves another ledger.
pub(crate) fn find_ledger_mismatch<'a>(problems: impl Iterator<Item = &'a Problem> + Clone) -> Option<Problem> {
    let has =
        |mismatch: &LedgerMismatch| problems.clone().any(|problem| LedgerMismatch::of(problem) == Some(*mismatch));
    let mismatch = [LedgerMismatch::OtherIncarnation, LedgerMismatch::OtherLedger].into_iter().find(has)?;
    // Lead with the cause, not with endpoints that are only down.
    let (mismatched, down): (Vec<_>, Vec<_>) = problems.partition(|problem| LedgerMismatch::of(problem).is_some());
    let details = mismatched.iter().chain(&down).map(|problem| problem.message.as_str()).collect::<Vec<_>>().join("; ");
    let message = match mismatch == LedgerMismatch::OtherIncarnation {
        true => format!(
            "the ledger was restored from a backup or re-created since this client started ({details}). \
             Acknowledged transactions may have been lost: restart the client, and compare your records with the \
             ledger"
        ),
        false => details,
    };
    Some(mismatch.problem(ProblemKind::DoubtfulAnswer, message))
}

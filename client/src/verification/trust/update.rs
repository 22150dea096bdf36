//! Creates and updates a [`Trust`] from the nodes' responses. Each node is queried separately, so that a single faulty
//! node can neither hide information nor corrupt the result.

use std::time::Duration;

use futures::StreamExt;
use futures::stream::{FuturesOrdered, FuturesUnordered};
use ledger::governance::{Quorum, SignedChange};
use ledger::merkle::verify_consistency;
use ledger::{Head, SignedHead};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind};
use seams::compiled_once;
use seams::saturating;
use tokio::time::{Instant, sleep, timeout_at};

use super::follow::{ApprovedRestoreAndRetention, GovernedChangeChain, ReportedKeys};
use super::history::heads_contradict;
use super::{Fingerprint, HeadConflict, HeadConflictKind, LedgerKeys, Trust, TrustFault};
use crate::connection::archive::{self, LogArchive};
use crate::connection::client::Client;

/// The deadline of each call to a node.
const NODE_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The total time allowed for all requests to one node.
const TOTAL_TIMEOUT_PER_NODE: Duration = Duration::from_secs(60);
/// How long to wait for the remaining nodes after the first valid response.
const TIMEOUT_AFTER_FIRST_RESPONSE: Duration = Duration::from_secs(2);
/// The maximum number of times that a node is polled for a head with enough signatures. A new head normally collects
/// its signatures within 200 ms.
const SIGNATURE_POLLS_MAX: u32 = 50;
const SIGNATURE_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of times that a node is queried again because the epoch changed during the query. Several retries
/// can be needed, because a new ledger starts an epoch for each protocol version that it activates.
const EPOCH_CHANGE_RETRIES_MAX: u32 = 10;
const SETTINGS_CHANGING_MESSAGE: &str = "the ledger's settings are changing";

/// The changes that a user explicitly accepts although no trusted governor has signed them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Acceptance {
    /// Accept the ledger's new keys if they have this fingerprint.
    pub keys: Option<Fingerprint>,
    /// Accept the ledger's current history even if it is not proved to extend the heads seen before.
    pub history: bool,
    /// If the keys of a ledger without governors have changed, continue with the old trusted keys for as long as enough
    /// of them sign. The change is then reported as a warning.
    pub old_keys: bool,
}

/// How the ledger's new head relates to the previously trusted head: either it provably extends that head, or it was
/// accepted for the stated reason.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub enum Continuity {
    /// The new head is proved to extend the previous head.
    Proved,
    /// The governors approved a restore to this batch. All later batches were lost.
    Restored(u64),
    /// The new head cannot be proved to extend the previous head, because the consistency proof was pruned under a
    /// retention period that the governors approved.
    Pruned,
    /// The new head is not proved to extend the previous head, and may contradict it, but the user explicitly accepted
    /// the new history.
    Accepted,
}

/// The result of updating a [`Trust`].
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TrustUpdate {
    /// A one-sentence description of each change to the trusted keys.
    pub differences: Vec<String>,
    /// The newest trusted head before the update.
    pub previous: Head,
    /// How the new head relates to the previous head.
    pub continuity: Continuity,
    /// The number of heads, previously observed offline, that this update proved to be part of the ledger's history.
    pub compared: usize,
    /// The heads seen during offline verification that are no longer in the ledger's history, for example after a
    /// restore.
    pub lost: Vec<Head>,
    /// The heads seen during offline verification that could not be checked, because their consistency proofs have been
    /// pruned.
    pub pruned: Vec<Head>,
    /// Problems with individual nodes that did not prevent the update, because other nodes responded correctly.
    pub warnings: Vec<String>,
}

/// The result of checking whether the ledger's history contains a head.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HeadConsistency {
    Proved,
    Pruned,
    Conflict(HeadConflictKind),
}

/// Where consistency proofs come from.
#[derive(Clone, Copy)]
enum ProofSource<'a> {
    Nodes(&'a Client),
    Archive(&'a dyn LogArchive),
}

/// The trust state that results from one node's responses, with an accompanying value such as the update summary.
type NodeTrustResult<T> = Result<(Trust, T), TrustFault>;

impl Trust {
    /// Creates a trust state from the keys that the nodes report.
    ///
    /// If `expected` is given, it must be the ledger's current fingerprint, or an earlier fingerprint from which
    /// governor-signed changes lead to the current keys. Without `expected`, this is trust on first use, so compare
    /// [`Self::fingerprint`] with another participant's.
    ///
    /// # Errors
    /// If no node responds, the nodes disagree, or the fingerprint differs.
    #[compiled_once]
    pub async fn fetch(client: &Client, expected: Option<Fingerprint>) -> Result<Self, TrustFault> {
        let (trust, (), _warnings) =
            query_nodes_for_newest_trust(client, |node| Self::fetch_from_node(node, expected)).await?;
        Ok(trust)
    }

    async fn fetch_from_node(node: Client, expected: Option<Fingerprint>) -> NodeTrustResult<()> {
        let (cluster, (reported, head)) = (node.fetch_cluster().await?, fetch_reported_keys(&node, None).await?);
        if (head.cluster, head.group) != (cluster.identity.cluster, cluster.identity.group) {
            return Err(TrustFault::FalseAnswer(
                "its head does not belong to the ledger that it claims to serve".to_owned(),
            ));
        }
        let mut trust = Self {
            ledger_name: cluster.name,
            keys: LedgerKeys::default(),
            retired_keys: Vec::new(),
            applied_governed_changes: None,
            restores: Vec::new(),
            newest_head: SignedHead { head, signatures: Vec::new() },
            heads_awaiting_consistency_proof: Vec::new(),
            conflict: None,
            past_conflicts: Vec::new(),
        };
        trust.apply_keys_unchecked(&reported, &head);
        let found = trust.fingerprint();
        let had_fingerprint =
            |expected| matches!(&reported, ReportedKeys::Changed(chain) if chain.includes_fingerprint(expected));
        if let Some(expected) = expected.filter(|expected| *expected != found && !had_fingerprint(*expected)) {
            return Err(TrustFault::OtherFingerprint { found, expected });
        }
        let newest = trust.poll_signed_head(&node, &head).await?;
        trust
            .applied_governed_changes
            .as_ref()
            .map_or(Ok(()), |applied_changes| applied_changes.check_epoch(&newest.head))?;
        trust.expire_retired_keys_at_head(&newest.head);
        Ok((Self { newest_head: newest, ..trust }, ()))
    }

    /// Applies key changes, advances to the ledger's newest head, and checks that the ledger's history contains every
    /// head seen before.
    ///
    /// # Errors
    /// If the new keys or heads cannot be verified. The state is then unchanged, except that a detected conflict is
    /// recorded.
    #[compiled_once]
    pub async fn update(&mut self, client: &Client, acceptance: Acceptance) -> Result<TrustUpdate, TrustFault> {
        match query_nodes_for_newest_trust(client, |node| self.update_from_node(node, acceptance)).await {
            Ok((updated, mut update, warnings)) => {
                *self = updated;
                update.warnings.extend(warnings);
                Ok(update)
            }
            Err(TrustFault::Conflict(conflict)) => {
                if self.conflict.as_ref().is_none_or(|existing| existing.kind != HeadConflictKind::Fork) {
                    self.conflict = Some(*conflict.clone());
                }
                Err(TrustFault::Conflict(conflict))
            }
            Err(fault) => Err(fault),
        }
    }

    async fn update_from_node(&self, node: Client, acceptance: Acceptance) -> NodeTrustResult<TrustUpdate> {
        let (reported, head) = fetch_reported_keys(&node, Some(self)).await?;
        let mut next = self.clone();
        let mut warnings = Vec::new();
        let (discontinuities, new_head) = match next.apply_approved_keys(&reported, &head, acceptance.keys) {
            Ok(discontinuities) => (discontinuities, next.poll_signed_head(&node, &head).await?),
            Err(unapproved) if acceptance.old_keys && self.applied_governed_changes.is_none() => {
                match next.poll_signed_head(&node, &head).await {
                    Ok(new_head) => {
                        warnings.push(unapproved.to_string());
                        (ApprovedRestoreAndRetention::default(), new_head)
                    }
                    Err(TrustFault::Problem(problem)) => return Err(problem.into()),
                    Err(_) => return Err(unapproved),
                }
            }
            Err(unapproved) => return Err(unapproved),
        };
        if !acceptance.history {
            // If this update approves a restore, check the head against the updated trust state. The old state could
            // wrongly reject the head as discarded, because a restore to an earlier point reuses batch numbers and
            // epochs.
            let current = if discontinuities.restored_head.is_some() { &next } else { self };
            current.ensure_head_not_discarded(&new_head.head)?;
        }
        let continuity =
            next.advance_newest_head(ProofSource::Nodes(&node), &new_head, &discontinuities, acceptance).await?;
        if let Some(applied_changes) = &next.applied_governed_changes {
            applied_changes.check_epoch(&new_head.head)?;
        }
        next.expire_retired_keys_at_head(&new_head.head);
        let update = next.compare_queued_heads(self, ProofSource::Nodes(&node), acceptance, continuity).await?;
        Ok((next, TrustUpdate { warnings, ..update }))
    }

    /// Returns this state as updated from an archive instead of from the nodes. `signed` is the archive's newest signed
    /// head, and `changes` are the governors' changes that it has stored. An older head than the newest trusted one
    /// changes nothing, because an archive normally lacks the last few seconds.
    ///
    /// # Errors
    /// If the head is not signed by trusted nodes, or contradicts the heads seen before.
    #[doc(hidden)]
    #[compiled_once]
    pub async fn updated_from_archive(
        &self,
        archive: &dyn LogArchive,
        signed: &SignedHead,
        mut changes: Vec<SignedChange>,
    ) -> Result<(Self, Option<TrustUpdate>), TrustFault> {
        self.check_same_ledger(&signed.head)?;
        let (mut next, newest) = (self.clone(), &self.newest_head.head);
        // A restore can lead to a lower batch number, but never to an earlier log time.
        if (signed.head.log_time, signed.head.batch) <= (newest.log_time, newest.batch) {
            return next.observe(signed).map(|_| (next, None));
        }
        changes.retain(|it| it.change.epoch < signed.head.epoch);
        let is_known = changes.last().is_none_or(|last| self.change_hashes().last() == Some(&last.change.hash()));
        let reported = if is_known {
            ReportedKeys::Unchanged
        } else {
            ReportedKeys::Changed(GovernedChangeChain::verify(changes, &signed.head)?)
        };
        let discontinuities = next.apply_approved_keys(&reported, &signed.head, None)?;
        let new_head = next.with_trusted_signatures(signed)?;
        if discontinuities.restored_head.is_some() { &next } else { self }.ensure_head_not_discarded(&new_head.head)?;
        let (proofs, acceptance) = (ProofSource::Archive(archive), Acceptance::default());
        let continuity = next.advance_newest_head(proofs, &new_head, &discontinuities, acceptance).await?;
        next.applied_governed_changes.as_ref().map_or(Ok(()), |applied| applied.check_epoch(&new_head.head))?;
        next.expire_retired_keys_at_head(&new_head.head);
        // A head that is newer than the archive cannot be compared with it.
        let is_newer = |it: &mut SignedHead| it.head.log_time > new_head.head.log_time;
        let newer_heads: Vec<_> = next.heads_awaiting_consistency_proof.extract_if(.., is_newer).collect();
        let update = next.compare_queued_heads(self, proofs, acceptance, continuity).await?;
        next.heads_awaiting_consistency_proof = newer_heads;
        Ok((next, Some(update)))
    }

    /// Polls `node` until it serves a head that enough trusted nodes have signed. The head must be at least as new as
    /// `claimed`, and in the same epoch.
    async fn poll_signed_head(&self, node: &Client, claimed: &Head) -> Result<SignedHead, TrustFault> {
        let mut last_fault =
            TrustFault::TooFewNodes { batch: claimed.batch, found: 0, required: self.keys.nodes.required.into() };
        for _ in 0..SIGNATURE_POLLS_MAX {
            let signed = node.head(Consistency::Local).await?;
            self.check_same_ledger(&signed.head)?;
            if signed.head.epoch > claimed.epoch {
                return Err(Problem::new(ProblemKind::StaleRead, SETTINGS_CHANGING_MESSAGE).into());
            }
            if signed.head.batch >= claimed.batch {
                match self.with_trusted_signatures(&signed) {
                    Ok(counted) => return Ok(counted),
                    Err(fault) => last_fault = fault,
                }
            }
            sleep(SIGNATURE_POLL_INTERVAL).await;
        }
        Err(last_fault)
    }

    /// Makes `new_head` the newest trusted head. The new head must extend the previous head, unless the governors or
    /// the user have approved the discontinuity.
    async fn advance_newest_head(
        &mut self,
        proofs: ProofSource<'_>,
        new_head: &SignedHead,
        discontinuities: &ApprovedRestoreAndRetention,
        acceptance: Acceptance,
    ) -> Result<Continuity, TrustFault> {
        let previous_head = self.newest_head.clone();
        let restore_point =
            discontinuities.restored_head.filter(|restored_head| restored_head.batch < previous_head.head.batch);
        let age_ms = new_head.head.log_time.unix_millis().saturating_sub(previous_head.head.log_time.unix_millis());
        let may_be_pruned = discontinuities.history_retention_ms.is_some_and(|keep_ms| age_ms >= keep_ms);
        let conflict = |kind, previous_head| HeadConflict { kind, known: previous_head, found: new_head.clone() };
        let continuity = match (
            check_head_consistency(proofs, restore_point.as_ref().unwrap_or(&previous_head.head), &new_head.head)
                .await?,
            restore_point,
        ) {
            (HeadConsistency::Proved | HeadConsistency::Pruned, Some(restored_head)) => {
                self.past_conflicts.push(conflict(HeadConflictKind::Rollback, previous_head));
                Continuity::Restored(restored_head.batch)
            }
            (HeadConsistency::Proved, None) => Continuity::Proved,
            (HeadConsistency::Pruned, None) if may_be_pruned => Continuity::Pruned,
            (HeadConsistency::Pruned, None) if acceptance.history => Continuity::Accepted,
            (HeadConsistency::Pruned, None) => return Err(TrustFault::Pruned { batch: previous_head.head.batch }),
            (HeadConsistency::Conflict(kind), _) if acceptance.history => {
                self.past_conflicts.push(conflict(kind, previous_head));
                Continuity::Accepted
            }
            (HeadConsistency::Conflict(kind), _) => {
                return Err(TrustFault::Conflict(Box::new(conflict(kind, previous_head))));
            }
        };
        // Clear a recorded fork only if a restore undid it or the user accepts the new history. A recorded rollback can
        // always be cleared, because every update would detect it again.
        if let Some(fork) = self.conflict.take().filter(|existing| existing.kind == HeadConflictKind::Fork) {
            let is_undone = discontinuities
                .restored_head
                .is_some_and(|restored_head| restored_head.batch < fork.known.head.batch.min(fork.found.head.batch));
            if !is_undone && !acceptance.history {
                return Err(TrustFault::Conflict(Box::new(fork)));
            }
            // Order the fork's two heads so that `previous_head` is the head that the ledger discarded. Later checks
            // treat that head as lost.
            let is_in_history =
                check_head_consistency(proofs, &fork.known.head, &new_head.head).await? == HeadConsistency::Proved;
            self.past_conflicts.push(if is_in_history {
                HeadConflict { known: fork.found, found: fork.known, ..fork }
            } else {
                fork
            });
        }
        self.newest_head = new_head.clone();
        Ok(continuity)
    }

    /// Checks each head that was observed offline for consistency with the newest head, and summarises the
    /// update since the state `before`.
    async fn compare_queued_heads(
        &mut self,
        before: &Self,
        proofs: ProofSource<'_>,
        acceptance: Acceptance,
        continuity: Continuity,
    ) -> Result<TrustUpdate, TrustFault> {
        let mut update = TrustUpdate {
            differences: before.keys.differences(&self.keys),
            previous: before.newest_head.head,
            continuity,
            compared: 0,
            lost: Vec::new(),
            pruned: Vec::new(),
            warnings: Vec::new(),
        };
        let (waiting, newest) = (std::mem::take(&mut self.heads_awaiting_consistency_proof), self.newest_head.clone());
        let pending: FuturesOrdered<_> =
            waiting.iter().map(|known| check_head_consistency(proofs, &known.head, &newest.head)).collect();
        let results: Vec<_> = pending.collect().await;
        for (known, consistency) in waiting.iter().zip(results) {
            match consistency? {
                HeadConsistency::Proved => update.compared += 1,
                HeadConsistency::Pruned => update.pruned.push(known.head),
                HeadConsistency::Conflict(kind) => {
                    if self.ensure_head_not_discarded(&known.head).is_ok() {
                        let conflict = HeadConflict { kind, known: known.clone(), found: newest.clone() };
                        if !acceptance.history && !self.may_be_lost(&known.head) {
                            return Err(TrustFault::Conflict(Box::new(conflict)));
                        }
                        self.past_conflicts.push(conflict);
                    }
                    update.lost.push(known.head);
                }
            }
        }
        Ok(update)
    }

    /// Returns whether the log that `head` commits to is a prefix of the trusted log. The head need not be signed, so
    /// it may come from a stream. Returns `None` if the consistency proof has been pruned.
    ///
    /// # Errors
    /// If no node provides a valid consistency proof.
    #[compiled_once]
    pub async fn has_log_of(&self, client: &Client, head: &Head) -> Result<Option<bool>, TrustFault> {
        self.check_same_ledger(head)?;
        let consistency = check_log_consistency(ProofSource::Nodes(client), head, &self.newest_head.head).await?;
        Ok((consistency != HeadConsistency::Pruned).then_some(consistency == HeadConsistency::Proved))
    }
}

/// Fetches the keys that a node reports, and the head at which it reports them.
async fn fetch_reported_keys(node: &Client, trust: Option<&Trust>) -> Result<(ReportedKeys, Head), TrustFault> {
    let known_hashes = trust.map_or(&[][..], Trust::change_hashes);
    let known_change_count = saturating::to_u64(known_hashes.len());
    let (mut status, mut changes) = match node.signed_changes(known_change_count, Consistency::Linearizable).await {
        Err(problem) if problem.kind == ProblemKind::Unsupported => return fetch_legacy_keys(node, trust).await,
        response => response?,
    };
    trust.map_or(Ok(()), |trust| trust.check_same_ledger(&status.head))?;
    if status.awaits_governors() {
        return Err(TrustFault::AwaitsGovernors);
    }
    if !status.settings.has_governors() {
        return Ok((ReportedKeys::Ungoverned(LedgerKeys::of(&status.settings)), status.head));
    }
    if matches!(changes.as_slice(), [last] if known_hashes.last() == Some(&last.change.hash())) {
        return Ok((ReportedKeys::Unchanged, status.head));
    }
    if known_change_count > 1 {
        (status, changes) = node.signed_changes(1, Consistency::Linearizable).await?;
        trust.map_or(Ok(()), |trust| trust.check_same_ledger(&status.head))?;
    }
    Ok((ReportedKeys::Changed(GovernedChangeChain::verify(changes, &status.head)?), status.head))
}

/// Fetches the keys from a node whose binary predates protocol 8, and therefore does not support governors.
async fn fetch_legacy_keys(node: &Client, trust: Option<&Trust>) -> Result<(ReportedKeys, Head), TrustFault> {
    let head = node.head(Consistency::Linearizable).await?.head;
    trust.map_or(Ok(()), |trust| trust.check_same_ledger(&head))?;
    let provers = match node.proof_status(Consistency::Local).await {
        Ok(status) => Quorum::new(status.required, status.provers.iter().map(|prover| prover.key)),
        Err(none) if none.kind == ProblemKind::Unsupported => Quorum::default(),
        Err(problem) => return Err(problem.into()),
    };
    let members = node.fetch_cluster().await?.members;
    let voters = members.iter().filter(|member| member.voter).filter_map(|member| member.key);
    Ok((ReportedKeys::Ungoverned(LedgerKeys::new(Quorum::default(), voters, provers)), head))
}

/// Checks whether the history that ends at `newest` contains the head `known`.
async fn check_head_consistency(
    proofs: ProofSource<'_>,
    known: &Head,
    newest: &Head,
) -> Result<HeadConsistency, TrustFault> {
    if heads_contradict(known, newest) {
        return Ok(HeadConsistency::Conflict(HeadConflictKind::Fork));
    }
    if known.batch > newest.batch {
        return Ok(HeadConsistency::Conflict(HeadConflictKind::Rollback));
    }
    check_log_consistency(proofs, known, newest).await
}

/// Checks whether the log of `known` is a prefix of the log of `newest`, ignoring the heads' other fields.
async fn check_log_consistency(
    proofs: ProofSource<'_>,
    known: &Head,
    newest: &Head,
) -> Result<HeadConsistency, TrustFault> {
    if known.size > newest.size {
        return Ok(HeadConsistency::Conflict(HeadConflictKind::Rollback));
    }
    if known.size == newest.size && known.log_root != newest.log_root {
        return Ok(HeadConsistency::Conflict(HeadConflictKind::Fork));
    }
    if known.size == newest.size || known.size.get() == 0 {
        return Ok(HeadConsistency::Proved);
    }
    let proof = match proofs {
        ProofSource::Nodes(client) => client.consistency(known.size, newest.size).await,
        ProofSource::Archive(log) => archive::consistency((known.size, newest.size), log, None).await,
    };
    let proof = match proof {
        Err(pruned) if pruned.kind == ProblemKind::PositionUnavailable => return Ok(HeadConsistency::Pruned),
        response => response?,
    };
    // Verify the proof against the old root that the node supplied. If the proof is valid but that root differs from
    // the known head's root, the ledger has forked.
    match verify_consistency(known.size.get(), &proof.old_root, newest.size.get(), &newest.log_root, &proof.hashes) {
        Ok(()) if proof.old_root == known.log_root => Ok(HeadConsistency::Proved),
        Ok(()) => Ok(HeadConsistency::Conflict(HeadConflictKind::Fork)),
        Err(fault) => Err(TrustFault::FalseAnswer(format!(
            "its proof does not connect the heads of batches {} and {} ({fault})",
            known.batch, newest.batch
        ))),
    }
}

/// Queries every reachable node, and selects the valid result with the newest head. Also returns warnings about the
/// other nodes.
async fn query_nodes_for_newest_trust<T, F>(
    client: &Client,
    query: impl Fn(Client) -> F,
) -> Result<(Trust, T, Vec<String>), TrustFault>
where
    F: Future<Output = NodeTrustResult<T>>,
{
    let (mut valid_results, mut faults) = (Vec::new(), Vec::new());
    let mut unreachable_nodes: Vec<String> =
        client.each(NODE_REQUEST_TIMEOUT).iter().map(Client::endpoint_name).collect();
    for (name, response) in query_all_nodes(client, query).await? {
        unreachable_nodes.retain(|other| *other != name || matches!(response, Err(TrustFault::Problem(_))));
        match response {
            Ok((trust, value)) => valid_results.push((name, trust, value)),
            Err(TrustFault::FalseAnswer(description)) => {
                faults.push((None, TrustFault::FalseAnswer(format!("{name}: {description}"))))
            }
            Err(fault) => faults.push((Some(name), fault)),
        }
    }
    faults.sort_by_key(|(_, fault)| severity(fault));
    valid_results.sort_by_key(|(_, trust, _)| (trust.newest_head.head.epoch, trust.newest_head.head.batch));
    let is_fork = faults.last().is_some_and(|(_, fault)| severity(fault) == FORK_SEVERITY);
    let Some((name, trust, value)) = valid_results.pop().filter(|_| !is_fork) else {
        let no_response = || Problem::new(ProblemKind::Timeout, "no node responded in time").into();
        return Err(faults.pop().map_or_else(no_response, |(_, fault)| fault));
    };
    for (other_name, other, _) in &valid_results {
        let is_earlier = other.newest_head.head.epoch < trust.newest_head.head.epoch;
        let agrees = match is_earlier {
            true => trust.change_hashes().starts_with(other.change_hashes()),
            false => trust.change_hashes() == other.change_hashes() && trust.keys == other.keys,
        };
        if !agrees {
            let description =
                format!("{name} and {other_name} report different keys or changes, so one of them is faulty");
            return Err(TrustFault::FalseAnswer(description));
        }
    }
    let trust =
        check_heads_against_newest(client, trust, valid_results.into_iter().map(|(_, other, _)| other.newest_head))
            .await?;
    let warnings = faults
        .iter()
        .filter(|(_, fault)| !matches!(fault, TrustFault::Problem(_)))
        .map(|(name, fault)| format_warning(name.as_deref(), fault));
    let unreachable_nodes = unreachable_nodes.iter().map(|name| {
        format!(
            "{name} could not be reached, so its history was not compared: check that the node is running and \
             reachable"
        )
    });
    Ok((trust, value, warnings.chain(unreachable_nodes).collect()))
}

/// Checks that the other nodes' heads are in the history of the newest head. Heads for which no proof is available are
/// queued for the next update.
async fn check_heads_against_newest(
    client: &Client,
    mut trust: Trust,
    others: impl Iterator<Item = SignedHead>,
) -> Result<Trust, TrustFault> {
    let others: Vec<_> = others.filter(|other| trust.ensure_head_not_discarded(&other.head).is_ok()).collect();
    for other in others {
        match check_head_consistency(ProofSource::Nodes(client), &other.head, &trust.newest_head.head).await {
            Ok(HeadConsistency::Proved) => {}
            Ok(HeadConsistency::Conflict(kind)) => {
                return Err(TrustFault::Conflict(Box::new(HeadConflict {
                    kind,
                    known: other,
                    found: trust.newest_head,
                })));
            }
            Ok(HeadConsistency::Pruned) | Err(_) => trust.queue_head_for_comparison(other),
        }
    }
    Ok(trust)
}

/// Formats one node's fault as a warning, omitting advice that applies only if all nodes have the fault.
fn format_warning(name: Option<&str>, fault: &TrustFault) -> String {
    let description = if let TrustFault::Conflict(conflict) = fault {
        format!("its log ends at batch {}, before a previously seen head", conflict.found.head.batch)
    } else if let TrustFault::Unapproved { cause, .. } = fault {
        (*cause).to_owned()
    } else if let TrustFault::Pruned { batch } = fault {
        format!("it reports that it has pruned batch {batch}")
    } else {
        fault.to_string()
    };
    name.map_or_else(|| description.clone(), |name| format!("{name}, unlike other nodes: {description}"))
}

const FORK_SEVERITY: u8 = 4;

/// Ranks a fault by severity. If several nodes fail, the most severe fault is reported.
fn severity(fault: &TrustFault) -> u8 {
    if let TrustFault::Conflict(conflict) = fault {
        return if conflict.kind == HeadConflictKind::Fork { FORK_SEVERITY } else { 3 };
    }
    u8::from(!matches!(fault, TrustFault::Problem(_))) + u8::from(!fault.is_temporary())
}

/// Runs `query` against every reachable node, and returns each node's name and result.
async fn query_all_nodes<T, F>(
    client: &Client,
    query: impl Fn(Client) -> F,
) -> Result<Vec<(String, NodeTrustResult<T>)>, Problem>
where
    F: Future<Output = NodeTrustResult<T>>,
{
    // wait for at least one reachable node, with the client's normal deadline
    client.fetch_cluster().await?;
    let nodes = client.each(NODE_REQUEST_TIMEOUT).into_iter().zip(client.survey().await?);
    let query = &query;
    let query_with_retries = |(node, _): (Client, _)| async move {
        let mut response = query(node.clone()).await;
        for _ in 0..EPOCH_CHANGE_RETRIES_MAX {
            if !matches!(&response, Err(TrustFault::Problem(problem)) if problem.message == SETTINGS_CHANGING_MESSAGE) {
                break;
            }
            response = query(node.clone()).await;
        }
        (node.endpoint_name(), response)
    };
    let mut pending: FuturesUnordered<_> = nodes.filter(|(_, found)| found.is_ok()).map(query_with_retries).collect();
    let (mut responses, mut deadline) = (Vec::new(), Instant::now() + TOTAL_TIMEOUT_PER_NODE);
    while let Ok(Some((name, response))) = timeout_at(deadline, pending.next()).await {
        if response.is_ok() {
            deadline = deadline.min(Instant::now() + TIMEOUT_AFTER_FIRST_RESPONSE);
        }
        responses.push((name, response));
    }
    Ok(responses)
}

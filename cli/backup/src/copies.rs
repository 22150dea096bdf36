//! Verifies a node's copy of batches before it is stored, and fetches a bad copy again from the other nodes.
//!
//! Heads commit to neither signatures nor signing keys, so a faulty node or link can alter a batch under the correct
//! head. A copy is accepted at once if its signatures are valid and a second endpoint serves the same bytes. Otherwise
//! every endpoint is read twice, and each version is also checked against the Merkle log and the signing policies.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use checker::Attestation;
use injected_bugs::{InjectedBug, is_injected};
use ledger::batch::BatchRecord;
use ledger::merkle::assembly;
use ledger::policy::{Authorization, PolicyRecord};
use ledger::{Head, Limits, Party};
use node::backup::verify_signatures;
use proto::{Problem, ProblemKind};
use seams::sync::Mutex;
use seams::{Compute, offload, saturating};
use tokio::time::timeout;

use crate::RepositoryFault;
use crate::log::{LogObject, ObjectRequest, map_unavailable_to_log_gap, records_after};
use crate::source::{BackupNode, NodeReport};

/// How long a node may take to report its state before a copy is compared with the next node's instead.
const WITNESS_REPORT_TIMEOUT: Duration = Duration::from_secs(3);
/// The size of the groups of batches whose signatures are verified in parallel.
const SIGNATURE_GROUP_BYTES: usize = 256 << 10;

/// The nodes from which verified log objects are read.
pub(crate) struct NodeCopies<'a, N> {
    pub(crate) nodes: &'a [N],
    /// The index of the node that is read first. It must belong to the repository's ledger.
    pub(crate) source_index: usize,
    /// The state of the source node.
    pub(crate) report: &'a NodeReport,
    /// The index of the node that last confirmed a copy, and is therefore asked first.
    pub(crate) witness_index: &'a AtomicUsize,
    pub(crate) compute: &'a Arc<dyn Compute>,
}

/// One version of an object's batches, and the nodes that served it.
struct Version {
    object: LogObject,
    endpoints: BTreeSet<usize>,
    node_ids: BTreeSet<u64>,
    read_count: usize,
    has_valid_attestations: bool,
    defect: Option<String>,
}

impl Version {
    const fn is_sound(&self) -> bool {
        self.defect.is_none() && self.has_valid_attestations
    }
}

impl<N: BackupNode> NodeCopies<'_, N> {
    pub(crate) const fn source(&self) -> &N {
        &self.nodes[self.source_index]
    }

    /// Reads a log object that passes verification. If `previous` is given, the nodes' history must contain that head.
    pub(crate) async fn verified_object(
        &self,
        request: &ObjectRequest,
        previous: Option<&Head>,
    ) -> Result<LogObject, RepositoryFault> {
        let object = self.read(self.source(), request, previous).await?;
        // Check the incarnation again, because another cluster may have taken over this address since the report.
        self.report.require_incarnation(&self.source().fetch_report().await?.identity.incarnation)?;
        if is_injected(InjectedBug::UnverifiedCopyArchived) {
            return Ok(object);
        }
        let request = ObjectRequest {
            batches: *request.batches.start()..=object.last_head().map_or(0, |head| head.batch),
            attestation_max: object.last_attestation_number,
            ..request.clone()
        };
        let mut versions = Vec::new();
        self.add_version(&mut versions, object, self.source_index, self.report.node).await;
        let rotation = (0..self.nodes.len()).cycle().skip(self.witness_index.load(Ordering::Relaxed));
        let witnesses: Vec<_> = rotation.take(self.nodes.len()).filter(|index| *index != self.source_index).collect();
        let mut failed_endpoints = BTreeSet::new();
        for index in witnesses.iter().chain([&self.source_index]).chain(&witnesses).copied() {
            if failed_endpoints.contains(&index) {
                continue;
            }
            match self.read_again(index, &request, previous).await {
                Ok((object, node_id)) => self.add_version(&mut versions, object, index, node_id).await,
                Err(fault) => {
                    tracing::debug!(address = self.nodes[index].address(), %fault, "a copy could not be compared");
                    failed_endpoints.insert(index);
                }
            }
            if let Some(agreed) = versions.iter().position(|it| it.is_sound() && it.endpoints.len() > 1) {
                self.witness_index.store(index, Ordering::Relaxed);
                return Ok(self.accept(versions, agreed, &request));
            }
        }
        let is_disputed = versions.len() > 1;
        for version in versions.iter_mut().filter(|version| version.defect.is_none()) {
            let node = &self.nodes[version.endpoints.first().copied().unwrap_or(self.source_index)];
            version.defect = match self.find_merkle_defect(node, &version.object).await? {
                None => find_unauthorised_signer(node, &version.object.batches, is_disputed).await?,
                defect => defect,
            };
        }
        match choose_version(&versions) {
            Some(chosen) => Ok(self.accept(versions, chosen, &request)),
            None => Err(self.no_verified_copy(&versions, &request).into()),
        }
    }

    async fn read(
        &self,
        node: &N,
        request: &ObjectRequest,
        previous: Option<&Head>,
    ) -> Result<LogObject, RepositoryFault> {
        let first = *request.batches.start();
        let records = match previous {
            Some(previous) => records_after(node, self.report, previous).await?,
            None => node.stream_batches(first).await.map_err(|problem| map_unavailable_to_log_gap(problem, first))?,
        };
        request.build(records, async |from| node.attestations(from).await).await
    }

    /// Reads the object from a node of the source's cluster, and also returns that node's id.
    async fn read_again(
        &self,
        index: usize,
        request: &ObjectRequest,
        previous: Option<&Head>,
    ) -> Result<(LogObject, u64), RepositoryFault> {
        let node = &self.nodes[index];
        let mut node_id = self.report.node;
        if index != self.source_index {
            let timed_out = |_elapsed| Problem::new(ProblemKind::Timeout, "the node did not respond");
            let report = timeout(WITNESS_REPORT_TIMEOUT, node.fetch_report()).await.map_err(timed_out)??;
            let (own, other) = (&self.report.identity, &report.identity);
            if own.incarnation != other.incarnation || (own.incarnation.is_empty() && own != other) {
                return Err(RepositoryFault::Forked("the node belongs to another cluster".to_owned()));
            }
            node_id = report.node;
        }
        Ok((self.read(node, request, previous).await?, node_id))
    }

    async fn add_version(&self, versions: &mut Vec<Version>, object: LogObject, endpoint: usize, node_id: u64) {
        let Some(version) = versions.iter_mut().find(|version| version.object.batches == object.batches) else {
            let (object, defect) = find_invalid_signature(self.compute, object).await;
            return versions.push(Version {
                has_valid_attestations: has_valid_attestations(&object),
                object,
                endpoints: [endpoint].into(),
                node_ids: [node_id].into(),
                read_count: 1,
                defect,
            });
        };
        version.endpoints.insert(endpoint);
        version.node_ids.insert(node_id);
        version.read_count += 1;
        // Attestations carry their own signatures, and nodes delete pruned ones at different times. They therefore need
        // no agreement, and the longest valid list is used.
        let is_longer = object.attestations.len() > version.object.attestations.len();
        if (is_longer || !version.has_valid_attestations) && has_valid_attestations(&object) {
            (version.object, version.has_valid_attestations) = (object, true);
        }
    }

    /// Checks the outcomes against each batch's Merkle root, unless the node has pruned the earlier part of the tree.
    async fn find_merkle_defect(&self, node: &N, object: &LogObject) -> Result<Option<String>, Problem> {
        if object.last_head().is_some_and(|head| head.batch == self.report.head.batch && head != self.report.head) {
            return Ok(Some("the last head is not the ledger's".to_owned()));
        }
        let mut records = object.batches.iter().skip_while(|record| record.records.is_empty()).peekable();
        let Some(first) = records.peek() else { return Ok(None) };
        let size = first.head.size.get().saturating_sub(saturating::to_u64(first.records.len()));
        let hashes = node.subtree_hashes(&assembly::peaks(size).collect()).await?;
        let Some(mut tree) = assembly::frontier(size, &hashes) else { return Ok(None) };
        let contradicting = records.find(|record| {
            record.records.iter().for_each(|outcome| tree.append(outcome.leaf()));
            (tree.size(), tree.root()) != (record.head.size.get(), record.head.log_root)
        });
        Ok(contradicting.map(|record| format!("the outcomes of batch {} do not match its head", record.head.batch)))
    }

    fn accept(&self, mut versions: Vec<Version>, chosen: usize, request: &ObjectRequest) -> LogObject {
        let chosen = versions.swap_remove(chosen);
        let batches = ledger::coverage::BatchSet::from(request.batches.clone());
        if let Some(defect) = &chosen.defect {
            tracing::error!(
                %batches,
                defect,
                "the ledger contains an invalid batch, which is archived as it is. Run `seriatim verify ledger`"
            );
        }
        for version in &versions {
            tracing::warn!(%batches, "{}. Another copy was stored. Check that node's disk and network", self.describe(version));
        }
        chosen.object
    }

    fn no_verified_copy(&self, versions: &[Version], request: &ObjectRequest) -> Problem {
        let batches = ledger::coverage::BatchSet::from(request.batches.clone());
        let copies: Vec<_> = versions.iter().map(|version| self.describe(version)).collect();
        let message =
            format!("no copy of {batches} can be verified: {}. List every node in --endpoint", copies.join("; "));
        Problem::new(ProblemKind::DoubtfulAnswer, message)
    }

    fn describe(&self, version: &Version) -> String {
        let addresses: Vec<_> = version.endpoints.iter().map(|index| self.nodes[*index].address()).collect();
        let description = match &version.defect {
            Some(defect) => format!("is invalid ({defect})"),
            None if !version.has_valid_attestations => "has an invalid attestation".to_owned(),
            None => "is not confirmed by another read".to_owned(),
        };
        format!("the copy from {} {description}", addresses.join(" and "))
    }
}

/// Chooses the valid version that the most endpoints served, if it was read twice and has no equal. If none is valid,
/// an invalid version is chosen if several nodes serve it or a prover has refuted it. It is then the ledger's true
/// record, which an audit must be able to refute.
fn choose_version(versions: &[Version]) -> Option<usize> {
    let has_valid_version = versions.iter().any(|version| version.defect.is_none());
    let is_true_record = |version: &Version| version.node_ids.len() > 1 || has_refuted_batch(&version.object);
    let is_candidate =
        |version: &Version| if has_valid_version { version.defect.is_none() } else { is_true_record(version) };
    let mut candidates: Vec<_> = versions.iter().enumerate().filter(|(_, version)| is_candidate(version)).collect();
    candidates.sort_by_key(|(_, version)| version.endpoints.len());
    let (chosen, best) = candidates.pop()?;
    let is_tied = candidates.last().is_some_and(|(_, other)| other.endpoints.len() == best.endpoints.len());
    (!is_tied && best.read_count > 1 && best.has_valid_attestations).then_some(chosen)
}

fn has_refuted_batch(object: &LogObject) -> bool {
    let first_batch = object.batches.first().map_or(0, |record| record.head.batch);
    let mut findings = object.numbered_attestations().map(|it| it.attestation.findings);
    findings.any(|it| !it.verdict.is_proved() && it.statement.last_batch >= first_batch)
}

pub(crate) fn has_valid_attestations(object: &LogObject) -> bool {
    let is_valid = |it: Attestation| it.verify_signature(&[it.prover]).is_ok();
    object.attestations.iter().all(|bytes| borsh::from_slice(bytes).is_ok_and(is_valid))
}

/// Verifies the signatures of an object's transactions on all cores. Returns the object, and a description of a defect.
pub(crate) async fn find_invalid_signature(
    compute: &Arc<dyn Compute>,
    object: LogObject,
) -> (LogObject, Option<String>) {
    let threads = Arc::clone(compute);
    let verify = move || {
        let mut bytes = 0;
        let ends_group = |record: &BatchRecord| {
            bytes = record.bundle.len() + if bytes < SIGNATURE_GROUP_BYTES { bytes } else { 0 };
            bytes >= SIGNATURE_GROUP_BYTES
        };
        let (groups, defects) =
            (Vec::from_iter(object.batches.split_inclusive(ends_group)), Mutex::new(BTreeMap::new()));
        threads.for_each(groups.len(), &|index| {
            if let Err(fault) = verify_signatures(&Vec::from_iter(groups[index])) {
                defects.lock().insert(index, describe_signature_fault(fault));
            }
        });
        let defect = defects.lock().pop_first().map(|(_, defect)| defect);
        (object, defect)
    };
    offload(&**compute, verify).await
}

fn describe_signature_fault(fault: node::backup::BackupFault) -> String {
    let node::backup::BackupFault::SignatureFalse { batch, reason } = fault else { return fault.to_string() };
    format!("batch {batch}: {reason}")
}

/// Checks that the keys that signed each transaction satisfy the signer's policy at that position. A signature by a
/// founding key, which no node can forge, is checked only if `checks_founding_keys` is set, because each party costs a
/// request.
async fn find_unauthorised_signer(
    node: &impl BackupNode,
    batches: &[BatchRecord],
    checks_founding_keys: bool,
) -> Result<Option<String>, Problem> {
    let mut histories = BTreeMap::<Party, Vec<PolicyRecord>>::new();
    for record in batches {
        let Ok(transactions) = record.transactions(&Limits::V1) else { continue };
        for (outcome, received) in record.records.iter().zip(&transactions) {
            let signers = received.transaction().body.signers.iter().copied().zip(received.authorizations());
            let signers: Vec<_> = signers
                .filter(|(_, it)| checks_founding_keys || matches!(**it, Authorization::Policy { .. }))
                .collect();
            let change = received.policy_change().filter(|_| outcome.outcome.is_committed());
            for party in signers.iter().map(|(party, _)| *party).chain(change.map(|signed| signed.change.party)) {
                if let std::collections::btree_map::Entry::Vacant(history) = histories.entry(party) {
                    history.insert(node.policy_records(&party).await?);
                }
            }
            let is_authorised = signers.iter().all(|(party, authorization)| {
                let current = histories[party].iter().rfind(|it| it.sequence < outcome.sequence);
                authorization.check(current.map(|it| (&it.state.id, &it.state.policy))).is_ok()
            });
            let is_recorded = change.is_none_or(|signed| {
                histories[&signed.change.party]
                    .iter()
                    .any(|it| it.sequence == outcome.sequence && it.signed_change == *signed)
            });
            if !is_authorised || !is_recorded {
                let (transaction, batch) = (outcome.transaction, record.head.batch);
                return Ok(Some(format!(
                    "transaction {transaction} in batch {batch} is not signed by the required keys"
                )));
            }
        }
    }
    Ok(None)
}

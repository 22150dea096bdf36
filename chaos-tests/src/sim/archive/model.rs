//! Checks that proofs have no gaps (invariant 13) and that pruned history is archived (invariant 14). The model stores
//! every attestation and counts each batch's proofs independently of the ledger's own coverage tracking.
//!
//! The model assumes that the number of required provers does not change once a batch is attested.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use checker::{Attestation, Replay};
use client::archive::LogArchive;
use client::{ArchiveAudit, AuditEnd, AuditProgress};
use client::{AuditFault, AuditOptions, AuditReport, TrustedNodes};
use futures::future::{FutureExt, LocalBoxFuture};
use ledger::Party;
use ledger::setting::Setting;
use seams::Address;
use state::{ATTESTATIONS_MAX, LedgerState};

use super::SimArchive;
use crate::check::Property;
use crate::sim::client::sdk_client;

const AUDIT_DEADLINE: Duration = Duration::from_secs(10);

/// A model of all attestations and proofs that a ledger has recorded, including pruned ones.
#[derive(Debug)]
pub struct ArchiveModel {
    archive: SimArchive,
    attestations: BTreeMap<u64, Attestation>,
    /// The keys that have proved each batch.
    provers_by_batch: BTreeMap<u64, BTreeSet<Party>>,
    /// The highest batch number up to which every batch has been found in the archive.
    last_archived_batch: u64,
    /// The numbers of the attestations that have not been looked up in the archive yet.
    unchecked_attestations: BTreeSet<u64>,
}

impl ArchiveModel {
    /// A model of a ledger that has pruned nothing yet.
    #[must_use]
    pub fn new(archive: &SimArchive) -> Self {
        let (attestations, proofs, unchecked_attestations) = Default::default();
        Self {
            archive: archive.clone(),
            attestations,
            provers_by_batch: proofs,
            last_archived_batch: 0,
            unchecked_attestations,
        }
    }

    /// A model of a ledger that was restored from `state`, and has a new archive. That archive must hold what is pruned
    /// from now on. The final audit shows that it has also copied the earlier history.
    pub(super) fn after_restore(&self, archive: &SimArchive, state: &LedgerState) -> Result<Self, String> {
        let mut model = Self::new(archive);
        for (number, attestation) in self.attestations.range(..=state.proof_progress().attestation_count) {
            model.add_attestation(*number, &ledger::identifier::canonical_bytes(attestation))?;
        }
        model.unchecked_attestations.clear();
        model.last_archived_batch = state.earliest_evidence_batch() - 1;
        Ok(model)
    }

    /// Reads new attestations, and checks that no running replica counts a batch as attested without the required
    /// proofs (invariant 13). Must be called often enough to read each attestation before it is pruned.
    ///
    /// # Errors
    /// Describes the first batch that counts as attested without the required proofs.
    pub fn check_proofs(&mut self) -> Result<(), String> {
        for (id, replica) in self.archive.cluster.replicas() {
            let next = self.attestations.last_key_value().map_or(1, |(number, _)| number + 1);
            let Some(new) = retained_attestations(replica.state(), next) else { continue };
            new.into_iter().try_for_each(|(number, bytes)| self.add_attestation(number, &bytes))?;
            let status = replica.state().proof_progress();
            self.archive.world.count_checks(Property::GaplessProofs, 1);
            for batch in 1..=status.attested_through_batch {
                let (proofs, required) =
                    (self.provers_by_batch.get(&batch).map_or(0, BTreeSet::len), status.required_prover_count);
                if proofs < usize::from(required) && !self.is_in_acknowledged_gap(batch) {
                    return Err(format!(
                        "batch {batch} counts as attested on node {id}, with {proofs} of {required} proofs"
                    ));
                }
            }
        }
        Ok(())
    }

    /// Checks invariant 14: the archive serves everything that any running replica has pruned.
    ///
    /// # Errors
    /// Describes the first pruned batch or attestation that is missing from the archive.
    pub async fn check_retention(&mut self) -> Result<(), String> {
        let SimArchive { world, cluster, reader, .. } = &self.archive;
        let (mut first_retained, mut pruned) = (1, BTreeSet::<u64>::new());
        for (_, replica) in cluster.replicas() {
            let state = replica.state();
            first_retained = state.earliest_evidence_batch().max(first_retained);
            let Some(retained) = retained_attestations(state, 1) else { continue };
            let applied = self.unchecked_attestations.range(..=state.proof_progress().attestation_count);
            pruned.extend(applied.filter(|number| !retained.contains_key(*number)));
        }
        if self.last_archived_batch + 1 < first_retained || !pruned.is_empty() {
            // refresh the reader's listing, so that it sees new objects
            reader.contents().await.map_err(|problem| problem.message)?;
        }
        for batch in self.last_archived_batch + 1..first_retained {
            world.count_checks(Property::CompleteHistory, 1);
            let found = reader.read_batches_from(batch).await.map_err(|problem| problem.message)?;
            let applied = cluster.observations().batch(batch);
            let found =
                found.first().ok_or_else(|| format!("batch {batch} is pruned, but the archive does not have it"))?;
            if applied.is_some_and(|applied| *applied != *found) {
                return Err(format!("batch {batch} is pruned, but the archive's copy is corrupt"));
            }
            self.last_archived_batch = batch;
        }
        for number in pruned {
            world.count_checks(Property::CompleteHistory, 1);
            let attestation = &self.attestations[&number];
            let batch = attestation.findings.statement.first_batch;
            let found = reader.read_attestations(batch, batch).await.map_err(|problem| problem.message)?;
            if !found.iter().any(|found| found.attestation == *attestation) {
                return Err(format!(
                    "attestation {number} of batch {batch} is pruned, but the archive does not have it"
                ));
            }
            self.unchecked_attestations.remove(&number);
        }
        Ok(())
    }

    /// Audits the ledger from its first batch. Fails unless at least `required` provers have proved every batch.
    pub fn audit(&self, required: usize) -> LocalBoxFuture<'_, Result<(), String>> {
        async move {
            let newest = self.archive.cluster.observations().newest_batch();
            let report = Box::pin(self.audit_report(required)).await;
            let AuditReport { audit, unattested_batches: unattested, .. } =
                report.map_err(|fault| format!("the audit fails: {fault}"))?;
            self.archive.world.count_checks(Property::Attestations, usize::try_from(audit.batches).unwrap_or_default());
            if audit.signed && audit.problems.is_empty() && audit.attested_batches >= newest {
                return Ok(());
            }
            Err(format!("the audit of {newest} batches lacks proofs of {unattested}: {audit:?}"))
        }
        .boxed_local()
    }

    async fn audit_report(&self, required: usize) -> Result<AuditReport, AuditFault> {
        let SimArchive { world, network, cluster, reader, .. } = &self.archive;
        let client = sdk_client(world, network, cluster, &Address::new("auditor:1"), AUDIT_DEADLINE);
        let provers: BTreeSet<Party> = self.attestations.values().map(|attestation| attestation.prover).collect();
        let options = AuditOptions {
            nodes: TrustedNodes::named_by(&client.fetch_cluster().await?, 1),
            provers: provers.into_iter().collect(),
            required,
            first_batch: 1,
            last_batch: None,
        };
        let start = (Replay::genesis(cluster.identity().cluster, 0, world.next_u64()), AuditProgress::default());
        let mut audit = ArchiveAudit::begin(AuditEnd::Nodes(&client), &**reader, None, &options, start).await?;
        while audit.audit_next_segment(&mut |_| {}).await? {}
        Ok(audit.finish().await?)
    }

    fn add_attestation(&mut self, number: u64, bytes: &[u8]) -> Result<(), String> {
        let attestation: Attestation =
            borsh::from_slice(bytes).map_err(|fault| format!("attestation {number}: {fault}"))?;
        let (key, statement) = (attestation.prover, &attestation.findings.statement);
        if self.provers_by_batch.range(statement.last_batch..).any(|(_, keys)| keys.contains(&key)) {
            self.archive.world.tally("a prover returns to a gap");
        }
        let last = self.archive.cluster.observations().batch(statement.last_batch);
        if attestation.findings.verdict.is_proved() && last.is_none_or(|last| statement.after.agrees_with(&last.head)) {
            for batch in statement.first_batch..=statement.last_batch {
                self.provers_by_batch.entry(batch).or_default().insert(key);
            }
        }
        self.unchecked_attestations.insert(number);
        self.attestations.insert(number, attestation);
        Ok(())
    }

    fn is_in_acknowledged_gap(&self, batch: u64) -> bool {
        let log = self.archive.cluster.observations();
        (batch..=log.newest_batch()).filter_map(|later| Setting::of(log.batch(later)?.change.as_ref()?)).any(|setting| {
            matches!(setting, Setting::AcknowledgeGap { first_batch, last_batch } if (first_batch..=last_batch).contains(&batch))
        })
    }
}

/// Returns a replica's attestations, starting at number `from`. Returns `None` if the replica's disk has failed, which
/// other checks cover.
fn retained_attestations(state: &LedgerState, mut from: u64) -> Option<BTreeMap<u64, bytes::Bytes>> {
    let mut all = BTreeMap::new();
    loop {
        let page = state.encoded_attestation_page(from, ATTESTATIONS_MAX).ok()?;
        let Some((last, _)) = page.last() else { return Some(all) };
        from = last + 1;
        all.extend(page);
    }
}

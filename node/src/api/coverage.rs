//! API calls for proof and archive coverage: proof gaps, the archive's progress, and the settings that make pruning
//! wait for both.

use ledger::Hash;
use ledger::coverage::{BatchSet, ProofCoverage};
use ledger::governance::ChangeFault;
use ledger::merkle::assembly::Subtree;
use ledger::protocol::Protocol;
use ledger::setting::{ACKNOWLEDGED_GAPS_MAX, Setting};
use proto::convert::Consistency;
use proto::{Problem, ProblemKind, wire};
use state::{ArchiveClaim, ArchiveConfirmation};
use tokio::time::Instant;

use super::admin::CLUSTER_CHANGE_TIMEOUT;
use super::{Api, ReaderIdentity, faults};

/// The maximum number of subtrees in one request. A proof needs at most three for each of the tree's 56 levels.
const SUBTREES_PER_REQUEST_MAX: usize = 256;

impl Api {
    /// Returns a report of which batches have been proved and archived.
    ///
    /// # Errors
    /// Fails if the node cannot reach the requested read consistency in time.
    pub async fn proof_coverage(&self, consistency: Consistency) -> Result<ProofCoverage, Problem> {
        self.await_freshness(consistency).await?;
        Ok(self.replica()?.state().coverage())
    }

    /// Returns the root hash of each requested subtree of the Merkle log. An entry is `None` if its subtree is pruned
    /// or incomplete.
    ///
    /// # Errors
    /// Fails if too many subtrees are requested, the reader may not read evidence, or the disk fails.
    pub async fn subtree_roots(
        &self,
        reader: &ReaderIdentity,
        subtrees: Vec<Subtree>,
    ) -> Result<Vec<Option<Hash>>, Problem> {
        if subtrees.len() > SUBTREES_PER_REQUEST_MAX {
            return Err(Problem::bad_request(
                "subtrees",
                format!("request at most {SUBTREES_PER_REQUEST_MAX} at a time"),
            ));
        }
        self.await_freshness(Consistency::Linearizable).await?;
        self.read_visible_ledger(reader, move |state| state.subtree_roots(&subtrees)).await
    }

    /// Sets whether pruning may delete batches that the required provers have not attested. Safe to repeat.
    ///
    /// # Errors
    /// Fails if protocol 10 is not active, the change needs governors' signatures, or no leader confirms it.
    pub async fn set_prune_unattested(&self, is_allowed: bool) -> Result<String, Problem> {
        self.require_protocol(Protocol::PRUNING_WAITS, "pruning waits for provers").await?;
        self.ensure_setting_committed(Setting::PruneUnattested(is_allowed).change()).await?;
        let summary = match is_allowed {
            true => {
                "pruning no longer waits for provers: unattested and refuted batches older than the retention period are \
                 deleted permanently. To wait again, run `seriatim admin prune-unattested deny`"
            }
            false => "pruning waits for the required provers",
        };
        Ok(summary.to_owned())
    }

    /// Sets whether pruning may delete batches that the archive has not stored. Safe to repeat.
    ///
    /// # Errors
    /// Fails if protocol 12 is not active, the change needs governors' signatures, or no leader confirms it.
    pub async fn set_prune_unarchived(&self, is_allowed: bool) -> Result<String, Problem> {
        self.require_protocol(Protocol::COVERAGE, "pruning can wait for the archive").await?;
        self.ensure_setting_committed(Setting::PruneUnarchived(is_allowed).change()).await?;
        let summary = match is_allowed {
            true => {
                "pruning does not wait for the archive: unarchived batches older than the retention period are deleted \
                 permanently. To wait, run `seriatim admin prune-unarchived deny`"
            }
            false => "pruning waits for the archive, which is the repository of `seriatim backup run --keep-log`",
        };
        Ok(summary.to_owned())
    }

    /// Lets attestation and pruning continue past unproved batches. Safe to repeat.
    ///
    /// # Errors
    /// Fails if the batches are not a proof gap or are still within the retention period. Also fails if the change
    /// needs governors' signatures, or no leader confirms it.
    pub async fn acknowledge_gap(&self, first_batch: u64, last_batch: u64) -> Result<String, Problem> {
        self.require_protocol(Protocol::COVERAGE, "gaps are tracked").await?;
        let batches = BatchSet::from(first_batch..=last_batch);
        if batches.is_empty() {
            return Err(Problem::bad_request("last", "must not be before the first batch"));
        }
        self.check_gap_acknowledgement(&batches)?;
        self.ensure_setting_committed(Setting::AcknowledgeGap { first_batch, last_batch }.change()).await?;
        Ok(format!("acknowledged as unproved: {batches}. Status and audits will always list this gap"))
    }

    /// Checks that `batches` may be acknowledged as a proof gap. The check runs before the change is proposed, because
    /// the result of applying a batch must not depend on attestations.
    pub(super) fn check_gap_acknowledgement(&self, batches: &BatchSet) -> Result<(), Problem> {
        let state = self.replica()?.state();
        let (gaps, acknowledged) =
            (state.coverage().proof_gaps, state.governance_status([]).settings.acknowledged_gaps);
        let new = batches.difference(&acknowledged);
        let reason = if gaps.is_empty() && !new.is_empty() {
            "the ledger has no open gap".to_owned()
        } else if !new.difference(&gaps).is_empty() {
            format!("the ledger's gaps consist of {gaps}. Name one of the ranges that `seriatim admin status` lists")
        } else if new.last() >= Some(state.earliest_batch()) {
            "the gap is still within the retention period, so a prover may yet close it. See docs/runbooks/proof-gaps.md"
                .to_owned()
        } else if acknowledged.union(&new).ranges().len() > ACKNOWLEDGED_GAPS_MAX {
            format!("a ledger can acknowledge at most {ACKNOWLEDGED_GAPS_MAX} gaps. See docs/runbooks/proof-gaps.md")
        } else {
            return Ok(());
        };
        Err(Problem::bad_request(
            "batches",
            ChangeFault::NotAllowed(format!("cannot acknowledge {new}: {reason}")).to_string(),
        ))
    }

    /// Records the range of batches that the archive has stored. A log entry is written only if pruning is waiting for
    /// that repository to store those batches.
    ///
    /// # Errors
    /// Fails if the archive belongs to another cluster, or no leader confirms the log entry.
    pub async fn confirm_archive(&self, request: &wire::ConfirmArchiveRequest) -> Result<(), Problem> {
        self.await_freshness(Consistency::Linearizable).await?;
        if request.incarnation != self.incarnation_bytes() {
            return Err(Problem::bad_request("incarnation", "belongs to another cluster: correct --endpoint"));
        }
        let wire::ConfirmArchiveRequest { first_batch, last_batch, last_attestation, .. } = *request;
        let (replica, confirmation) = (
            self.replica()?,
            ArchiveConfirmation { first_batch, last_batch, last_attestation_number: last_attestation },
        );
        let claim = request
            .archive_id
            .filter(|_| replica.state().protocol() >= Protocol::ARCHIVE_ID)
            .map(|archive_id| ArchiveClaim { archive_id, replaced_archive_id: request.replaced_archive_id });
        if !replica.state().would_advance_archive(&confirmation, claim) {
            return Ok(());
        }
        replica
            .confirm_archive(confirmation, claim, Instant::now() + CLUSTER_CHANGE_TIMEOUT)
            .await
            .map_err(|it| faults::from_configure_fault(&it))
    }

    async fn require_protocol(&self, needed: Protocol, feature: &str) -> Result<(), Problem> {
        self.await_formation().await?;
        self.refuse_if_clock_jumped()?;
        self.await_freshness(Consistency::Linearizable).await?;
        let active = self.replica()?.state().protocol();
        if active >= needed {
            return Ok(());
        }
        let reason = format!(
            "{feature} only from protocol {needed} on, but this ledger uses {active}: run `seriatim admin raise-protocol`"
        );
        Err(Problem::new(ProblemKind::MembershipUnsafe, reason))
    }
}

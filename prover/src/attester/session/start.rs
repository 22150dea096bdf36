//! Chooses the batch at which a prover session starts: after the key's last attestation, before a proof gap that the
//! prover can close or, for a new key, before the first unproved batch.

use checker::{Attestation, Frontier};
use client::Consistency;
use ledger::coverage::BatchSet;
use ledger::{Hash, Party};
use proto::convert::{ProofStatus, ProverStatus};

use super::{LedgerFollower, SessionEnd, classify_cluster_failure};

/// The position at which the prover continues its chain of attestations.
pub(super) struct AttestationResumePoint {
    /// The hash that the next attestation must carry as its predecessor.
    pub(super) last_attestation_hash: Hash,
    /// The batch after which the next attestation starts, or `None` to start at the replay's current position.
    pub(super) resume_after_batch: Option<u64>,
    /// The frontier after `resume_after_batch`, if that batch was proved.
    pub(super) frontier: Option<Frontier>,
    /// The batch to which the replay must rewind, if any. It is the batch just before an unproved batch.
    pub(super) rewind_to_batch: Option<u64>,
    /// If the prover has gone back to close a proof gap, the last batch of that gap. `None` if the prover is attesting
    /// new batches.
    pub(super) backfill_last_batch: Option<u64>,
}

impl AttestationResumePoint {
    const INITIAL: Self = Self {
        last_attestation_hash: Attestation::NONE,
        resume_after_batch: None,
        frontier: None,
        rewind_to_batch: None,
        backfill_last_batch: None,
    };
}

impl LedgerFollower {
    pub(super) async fn find_resume_point(&mut self) -> Result<AttestationResumePoint, SessionEnd> {
        let status = self.cluster_client.proof_status(Consistency::Linearizable).await;
        self.shared_state.update_metrics(|metrics| metrics.is_cluster_unreachable = status.is_err());
        let status = status.map_err(classify_cluster_failure)?;
        let key = self.options.key.party();
        let Some(own_status) = status.prover(&key) else {
            self.shared_state.update_metrics(|metrics| metrics.is_key_configured = false);
            return Err(SessionEnd::Retry(format!(
                "this prover's key is not configured. Unless the key was retired, run: seriatim admin add-prover {key}"
            )));
        };
        let coverage =
            self.cluster_client.proof_coverage(Consistency::Linearizable).await.map_err(classify_cluster_failure)?;
        if let Err(fault) = self.directory.record_incarnation(&coverage.incarnation, coverage.incarnation_first_batch) {
            tracing::warn!(%fault, "the cluster's incarnation cannot be recorded. Check the prover's disk");
        }
        (self.recovery.coverage, self.recovery.prefers_archive) = (coverage, status.required > 1);
        let other_provers = status.provers.iter().map(|prover| prover.key).filter(|_| status.required <= 1);
        self.recovery.checkpoint_signers = other_provers.chain([key]).chain(self.options.previous_key).collect();
        let chain = match (own_status.last, self.options.previous_key) {
            (Some(last), _) => {
                self.load_own_verdicts(own_status).await?;
                AttestationResumePoint {
                    last_attestation_hash: last,
                    rewind_to_batch: self.batch_to_save_checkpoint_at()?,
                    ..self.resume_point_after(own_status).await
                }
            }
            (None, Some(predecessor)) => self.resume_point_for_successor_key(&status, &predecessor).await?,
            (None, None) => self.resume_point_for_new_key(&status).await?,
        };
        self.shared_state.update_metrics(|metrics| {
            metrics.is_key_configured = true;
            metrics.last_attested_batch = own_status.last_batch;
        });
        self.recovery.last_attested_batch = chain.resume_after_batch.unwrap_or(0);
        if let Some(gap) = self.next_backfill().await? {
            let before = Some(gap.start() - 1);
            return Ok(AttestationResumePoint {
                resume_after_batch: before,
                rewind_to_batch: before,
                backfill_last_batch: Some(*gap.end()),
                ..AttestationResumePoint::INITIAL
            });
        }
        Ok(match self.recovery.skip_through_batch {
            skip_to if skip_to > chain.resume_after_batch => AttestationResumePoint {
                last_attestation_hash: chain.last_attestation_hash,
                resume_after_batch: skip_to,
                ..AttestationResumePoint::INITIAL
            },
            _ => chain,
        })
    }

    async fn resume_point_after(&self, owner: &ProverStatus) -> AttestationResumePoint {
        let found = self.cluster_client.attestations_of(owner.last_batch).await.unwrap_or_default();
        let last = found.into_iter().map(|found| found.attestation).find(|it| Some(it.hash()) == owner.last);
        let after = last.filter(|it| it.findings.verdict.is_proved()).map(|it| it.findings.statement.after);
        AttestationResumePoint {
            resume_after_batch: Some(owner.last_batch),
            frontier: after,
            ..AttestationResumePoint::INITIAL
        }
    }

    /// Finds the batches that this key failed to prove, including those from before a restart.
    async fn load_own_verdicts(&mut self, own_status: &ProverStatus) -> Result<(), SessionEnd> {
        let (mut refuted, mut inconclusive) = (None, None);
        if own_status.alarm.is_some() || own_status.inconclusive > 0 {
            self.verdict_index.update(&self.cluster_client).await?;
            if let Some(verdicts) = self.verdict_index.verdicts_of(&own_status.key) {
                (refuted, inconclusive) =
                    (verdicts.refuted_batches.first().copied(), verdicts.inconclusive_batches.first().copied());
            }
            // If the attestation that reported the failure has been pruned, take the batch number from the alarm in the
            // prover's status, which the ledger retains.
            if let Some((batch, _)) =
                own_status.alarm.as_ref().filter(|(batch, _)| *batch < self.verdict_index.earliest_retained_batch)
            {
                let kind = if own_status.inconclusive > 0 { &mut inconclusive } else { &mut refuted };
                kind.get_or_insert(*batch);
            }
        }
        self.shared_state.update_metrics(|metrics| {
            (metrics.first_refuted_batch, metrics.first_inconclusive_batch) = (refuted, inconclusive)
        });
        Ok(())
    }

    /// Returns the batch just before this prover's first unproved batch, if a checkpoint should still be saved there.
    /// Returns `None` if that checkpoint is not needed, already exists, or cannot be reached by a replay.
    fn batch_to_save_checkpoint_at(&self) -> Result<Option<u64>, SessionEnd> {
        let Some(batch) = self.shared_state.batch_before_gap() else { return Ok(None) };
        Ok((self.newest_checkpoint_batch(batch)? < batch && self.can_replay_to(batch)?).then_some(batch))
    }

    async fn resume_point_for_successor_key(
        &mut self,
        status: &ProofStatus,
        predecessor: &Party,
    ) -> Result<AttestationResumePoint, SessionEnd> {
        let predecessor_status = status.prover(predecessor);
        if predecessor_status.is_some_and(|it| it.last.is_none()) {
            return self.resume_point_for_new_key(status).await;
        }
        self.verdict_index.update(&self.cluster_client).await?;
        let mut gaps = self.verdict_index.batches_to_prove(Some(predecessor), status.required);
        // Also treat a batch as unproved if the ledger has raised an alarm about the previous key's attestation of it,
        // because that key may have proved a different history.
        match predecessor_status.and_then(|it| it.alarm.as_ref()) {
            Some((batch, _)) if *batch >= self.verdict_index.earliest_retained_batch => gaps.push(*batch),
            Some((batch, _)) => tracing::error!(batch, "the batch that the previous key did not prove has been pruned"),
            None => {}
        }
        let end = predecessor_status
            .map(|it| it.last_batch)
            .or_else(|| Some(self.verdict_index.verdicts_of(predecessor)?.last_batch));
        // Also consult the ledger's proof coverage, which still lists batches whose attestations have been pruned.
        let end = end.max(self.recovery.coverage.proved_batches_by_prover.get(predecessor).and_then(BatchSet::last));
        let Some((gap, end)) = gaps.into_iter().min().zip(end) else {
            return match (predecessor_status, end) {
                (Some(predecessor_status), _) => Ok(self.resume_point_after(predecessor_status).await),
                (None, Some(_)) => {
                    Ok(AttestationResumePoint { resume_after_batch: end, ..AttestationResumePoint::INITIAL })
                }
                (None, None) => Err(SessionEnd::Retry(format!(
                    "the predecessor's key {predecessor} is not configured and has no retained attestations. Check \
                     --succeeds, or start without it"
                ))),
            };
        };
        let last_batch = end.min(gap.saturating_sub(1));
        if self.find_start_checkpoint(last_batch).await?.is_none() {
            self.shared_state.update_metrics(|metrics| metrics.is_key_configured = true);
            let reason = self.describe_unreachable_gap(last_batch + 1);
            return Err(SessionEnd::HistoryUnavailable(format!(
                "{reason}. To leave the batch unproved, restart without --succeeds"
            )));
        }
        tracing::warn!(batch = gap, "resuming before a batch that an earlier key did not prove");
        Ok(AttestationResumePoint { resume_after_batch: Some(last_batch), ..AttestationResumePoint::INITIAL })
    }

    /// Chooses where a new prover key starts if it does not replace an older key. It starts at the newest checkpoint
    /// that skips no unproved batch.
    async fn resume_point_for_new_key(&mut self, status: &ProofStatus) -> Result<AttestationResumePoint, SessionEnd> {
        let newest = self.newest_checkpoint_batch(u64::MAX)?;
        if self.initial_resume_after_batch.is_some() || newest == 0 || status.attestations == 0 {
            return Ok(AttestationResumePoint::INITIAL);
        }
        self.verdict_index.update(&self.cluster_client).await?;
        let mut gaps = self.verdict_index.batches_to_prove(None, status.required);
        // Find the last proved batch, because the newest checkpoint can be ahead of it, for example if the prover's key
        // was removed while the prover was running.
        let last_proved = match &self.recovery.coverage {
            coverage if coverage.is_tracked => coverage.proved_batches.last().unwrap_or(0),
            _ => self.verdict_index.last_proved_batch(status.required),
        };
        gaps.push(last_proved.max(status.attested_batch) + 1);
        gaps.sort_unstable();
        for gap in gaps.into_iter().take_while(|gap| *gap <= newest) {
            let before = gap.saturating_sub(1);
            if let Some(start) = self.find_start_checkpoint(before).await? {
                if start + 1 < self.verdict_index.earliest_retained_batch {
                    // Replay the archived batches before the proof gap without attesting them.
                    self.recovery.skip_through_batch = Some(before);
                }
                tracing::warn!(batch = gap, "starting before a batch that an earlier key did not prove");
                return Ok(AttestationResumePoint { rewind_to_batch: Some(before), ..AttestationResumePoint::INITIAL });
            }
            tracing::error!(why = self.describe_unreachable_gap(gap), "ALARM: this key starts after an unproved batch");
        }
        Ok(AttestationResumePoint::INITIAL)
    }

    /// Returns whether a replay can reach `batch`. That requires the ledger to retain every batch after the preceding
    /// checkpoint.
    fn can_replay_to(&self, batch: u64) -> Result<bool, SessionEnd> {
        Ok(self.newest_checkpoint_batch(batch)?.saturating_add(1) >= self.verdict_index.earliest_retained_batch)
    }

    pub(super) fn newest_checkpoint_batch(&self, batch: u64) -> Result<u64, SessionEnd> {
        let found = self.directory.newest_checkpoint_batch(batch);
        found.map_err(|fault| SessionEnd::RestartRequired(format!("the prover's directory cannot be read: {fault}")))
    }

    fn describe_unreachable_gap(&self, gap: u64) -> String {
        format!(
            "batch {gap} is unproved, but the ledger retains only the batches from {}, and this prover has no checkpoint \
             from which to reach it. Get one from an earlier audit or another prover (GET /v1/replay-copy?before={gap}), \
             and restart with --replay-copy FILE, or else with --archive",
            self.verdict_index.earliest_retained_batch
        )
    }
}

//! Stores attestations, which are the signed statements of provers, in log order.
//!
//! Every replica accepts an attestation under the same conditions: a configured prover signed it, it continues that
//! prover's chain, and it covers existing batches. Verifying the statement itself is left to clients. However, an alarm
//! is raised if a prover reports an error, or if its proof contradicts this ledger or another prover.
//!
//! From protocol 12 on, a prover's chain of attestations may skip batches, and the prover may attest the skipped
//! batches later. That later attestation, called a *backfill*, has no predecessor and is not part of the chain, so the
//! chain stays intact when old batches are pruned.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use borsh::{BorshDeserialize, BorshSerialize};
use bytes::Bytes;
use checker::attestation::{AttestationFault, BATCHES_PER_ATTESTATION_MAX};
use checker::{Attestation, Statement, Verdict};
use injected_bugs::{InjectedBug, is_injected};
use ledger::check::LedgerIdentity;
use ledger::entry::Configuration;
use ledger::{Hash, Limits, Party};
use seams::saturating;
use storage::Table;

use super::codec;
use super::coverage::PROVED_BATCH_RANGES_PER_PROVER_MAX;
use super::query::{ReadKey, collect_without_short_circuit};
use super::tables::StateView;
use super::{CoreMetadata, LedgerState, ProofGap, StateFault};

/// The maximum size of an accepted attestation, in bytes. The bundle size limit is enough, because an attestation
/// contains at most one hash per transaction, and a hash is smaller than a transaction.
pub const ATTESTATION_BYTES_MAX: usize = Limits::V1.bundle_bytes_max;
/// The maximum number of attestations in one response.
pub const ATTESTATIONS_PER_PAGE_MAX: usize = 1_000;
/// The maximum total size of the attestations in one response. Even hex-encoded, this stays below the response size
/// that clients accept (32 MiB).
const PAGE_BYTES_MAX: usize = 8 * 1024 * 1024;
/// Number of attestations read per store scan. The number is small because each attestation may be as large as a
/// bundle.
const ATTESTATIONS_PER_SCAN: usize = 16;
const _: () = assert!(ATTESTATION_BYTES_MAX <= PAGE_BYTES_MAX);
/// Number of index rows read per store scan.
const INDEX_ROWS_PER_SCAN: usize = 1_024;

/// Key prefix of the rows that map an attestation's number to the attestation.
const ATTESTATION_KEY_PREFIX: u8 = 0;
/// Key prefix of the index rows that map an attestation's last batch and prover to its number.
const BATCH_INDEX_KEY_PREFIX: u8 = 1;

/// The reason why the ledger refuses an attestation.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttestationRefusal {
    /// The bytes are not an attestation.
    #[error("the bytes are not an attestation")]
    Unreadable,
    /// The attestation belongs to another ledger.
    #[error("the attestation is for another ledger")]
    OtherLedger,
    /// The attestation has an invalid signature or form, or its prover is not configured.
    #[error(transparent)]
    Invalid(#[from] AttestationFault),
    /// The attestation does not follow the prover's previous attestation.
    #[error(
        "the attestation begins with batch {first_batch}, but this prover's next attestation must begin with {expected_batch} and \
         have the predecessor {expected_previous_hash}"
    )]
    OutOfSequence {
        /// The first batch that the attestation covers.
        first_batch: u64,
        /// The batch with which the attestation should begin: the batch after those that the prover last attested.
        expected_batch: u64,
        /// The hash of the prover's last attestation.
        expected_previous_hash: Hash,
    },
    /// The attestation would exceed the limit on the number of disjoint batch ranges that one prover may prove.
    #[error(
        "this prover's key has proved {PROVED_BATCH_RANGES_PER_PROVER_MAX} separate ranges of batches, which is the limit: replace the key"
    )]
    TooManyProvedBatchRanges,
    /// The attestation covers batches that do not exist yet.
    #[error("the attestation covers batches up to {last_batch}, but the ledger ends with {newest_batch}")]
    AheadOfLedger {
        /// The last batch that the attestation covers.
        last_batch: u64,
        /// The ledger's newest batch.
        newest_batch: u64,
    },
}

/// The state of one prover's attestations.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct ProverProgress {
    /// The hash of the prover's last attestation, which the next attestation must name as its predecessor.
    pub last_attestation_hash: Hash,
    /// The number of the prover's last attestation.
    pub last_attestation_number: u64,
    /// The last batch that the prover has attested.
    pub last_attested_batch: u64,
    /// The last batch in the prover's unbroken run of proofs, which stops at its first refuted or inconclusive verdict.
    /// It equals `last_attested_batch` if every verdict was a proof, and is 0 if the first verdict was not.
    pub last_proved_batch: u64,
    /// Number of batches that the prover reported as proved.
    pub proved_batch_count: u64,
    /// Number of batches that the prover could not decide.
    pub inconclusive_batch_count: u64,
    /// The first error that the prover reported, or that was found in its attestations.
    pub alarm: Option<Alarm>,
}

impl ProverProgress {
    /// Returns the prover's stored alarm or, if there is none, an alarm for an inconclusive verdict. Alarms for
    /// inconclusive verdicts are computed on demand, so they do not depend on the protocol version that recorded the
    /// verdict.
    pub fn reported_alarm(&self) -> Option<Alarm> {
        self.alarm.clone().or_else(|| {
            let batch = self.first_unproved_batch().filter(|_| self.inconclusive_batch_count > 0)?;
            let description = "INCONCLUSIVE: the prover could not decide a batch. This points to the prover, not to the \
                 ledger. See docs/runbooks/proof-alarms.md";
            Some(Alarm { batch, description: description.to_owned() })
        })
    }

    /// Returns the first batch for which the prover's verdict was refuted or inconclusive, if any.
    ///
    /// If the prover's very first verdict was not a proof, the batch number is only an estimate. The estimate may be
    /// too high once the alarm for a refutation has been cleared.
    pub fn first_unproved_batch(&self) -> Option<u64> {
        (self.last_proved_batch < self.last_attested_batch).then(|| match (self.last_proved_batch, &self.alarm) {
            (0, Some(alarm)) => self.estimate_first_attested_batch().min(alarm.batch),
            (0, None) => self
                .estimate_first_attested_batch()
                .saturating_sub(u64::from(self.inconclusive_batch_count == 0))
                .max(1),
            (proved_batch, _) => proved_batch + 1,
        })
    }

    /// Estimates the first batch that the prover attested, by counting back from its last batch. The result is an upper
    /// bound, because refuted batches are not counted.
    pub(super) const fn estimate_first_attested_batch(&self) -> u64 {
        (self.last_attested_batch + 1).saturating_sub(self.proved_batch_count + self.inconclusive_batch_count)
    }
}

/// An alarm raised by an attestation, which indicates an error in either the ledger or a prover.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Alarm {
    /// The first batch affected by the error.
    pub batch: u64,
    /// A description of the error.
    pub description: String,
}

/// The attestation count and the progress of every prover, persisted with every flush.
#[derive(Debug, Clone, Default, BorshSerialize, BorshDeserialize)]
pub(super) struct AttestationState {
    /// The total number of attestations, which equals the sequence number of the latest attestation.
    pub(super) attestation_count: u64,
    pub(super) progress_by_prover: BTreeMap<Party, ProverProgress>,
}

/// A summary of how far the provers have proved the ledger.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProofProgress {
    /// The total number of attestations, which equals the sequence number of the latest attestation.
    pub attestation_count: u64,
    /// The last batch of the unbroken range that the required number of provers have proved. Proof gaps that the
    /// operator has acknowledged do not break the range. Before protocol version 12, neither do batches that a new
    /// prover skipped.
    pub attested_through_batch: u64,
    /// The number of provers that must prove a batch for it to count as attested.
    pub required_prover_count: u16,
    /// The progress of each configured prover, or `None` for a prover that has not attested yet.
    pub progress_by_prover: BTreeMap<Party, Option<ProverProgress>>,
    /// The ranges of batches that still need proofs, keyed by the prover that failed to prove each range. That prover
    /// may have been removed since. Empty before protocol version 10.
    pub gaps_by_prover: BTreeMap<Party, ProofGap>,
}

/// An attestation that has passed validation, with the prover's new progress and the table rows to write.
pub(super) struct AdmittedAttestation {
    pub(super) prover: Party,
    pub(super) progress: ProverProgress,
    pub(super) first_batch: u64,
    pub(super) last_batch: u64,
    /// Whether the attestation proves its batches and matches this ledger's head.
    pub(super) is_valid_proof: bool,
    /// The alarm raised by this attestation, if any.
    pub(super) raised_alarm: Option<Alarm>,
    pub(super) rows_to_write: [(Vec<u8>, Vec<u8>); 2],
}

impl AttestationState {
    /// Records an admitted attestation.
    pub(super) fn record_attestation(&mut self, admitted: &AdmittedAttestation) {
        assert_eq!(
            admitted.progress.last_attestation_number,
            self.attestation_count + 1,
            "attestations are numbered without a gap"
        );
        self.attestation_count = admitted.progress.last_attestation_number;
        self.progress_by_prover.insert(admitted.prover, admitted.progress.clone());
    }

    /// Clears the alarms of provers that are no longer configured.
    pub(super) fn clear_alarms_of_removed_provers(&mut self, configuration: &Configuration) {
        let removed_provers =
            self.progress_by_prover.iter_mut().filter(|(key, _)| !configuration.provers.keys.contains(*key));
        removed_provers.for_each(|(_, progress)| progress.alarm = None);
    }
}

impl CoreMetadata {
    /// Returns the batch up to which enough provers have proved every batch. See
    /// [`ProofProgress::attested_through_batch`].
    pub(super) fn attested_through_batch(&self) -> u64 {
        let set = &self.configuration.provers;
        let ends = set
            .keys
            .iter()
            .filter_map(|key| self.attestation_state.progress_by_prover.get(key))
            .map(|progress| progress.last_proved_batch);
        let before_gaps = self.proof_gaps().map(|(_, gap)| gap.first_batch.saturating_sub(1));
        before_gaps.fold(
            self.last_proved_batch_before_gap()
                .or_else(|| batch_reached_by_quorum(set.required, ends))
                .unwrap_or_default(),
            u64::min,
        )
    }

    pub(super) fn attestation_retention(&self) -> AttestationRetention {
        AttestationRetention {
            first_retained_batch: self.evidence_pruning_boundary().batch,
            last_prunable_attestation_number: self.last_prunable_attestation_number(),
        }
    }
}

/// The highest batch that the required number of provers have reached.
pub(super) fn batch_reached_by_quorum(required: u16, batches: impl Iterator<Item = u64>) -> Option<u64> {
    let mut batches: Vec<u64> = batches.collect();
    batches.sort_unstable_by(|one, other| other.cmp(one));
    batches.get(usize::from(required).checked_sub(1)?).copied()
}

/// Validates an attestation and, if it is accepted, computes the prover's new progress and the rows to store.
pub(super) fn admit_attestation(
    view: &StateView<'_>,
    identity: &LedgerIdentity,
    bytes: &[u8],
) -> Result<Result<AdmittedAttestation, AttestationRefusal>, StateFault> {
    let core = &view.memory.core_metadata;
    let attestation = match decode_and_validate(core, identity, bytes) {
        Ok(attestation) => attestation,
        Err(refusal) => return Ok(Err(refusal)),
    };
    let Attestation { findings, prover, .. } = &attestation;
    let Statement { first_batch, last_batch, .. } = findings.statement;
    let before = core.attestation_state.progress_by_prover.get(prover);
    let number = core.attestation_state.attestation_count + 1;
    let batches = last_batch + 1 - first_batch;
    let (proved, inconclusive, refuted) = match &findings.verdict {
        Verdict::Proved => (batches, 0, None),
        Verdict::Inconclusive(_) => (0, batches, None),
        Verdict::Refuted(counterexample) => (0, 0, Some(counterexample.to_string())),
    };
    let head_mismatch = find_head_mismatch(view, &attestation)?;
    // Count the attestation as a proof only if its final head matches this ledger's head for the same batch.
    let is_proof = refuted.is_none() && inconclusive == 0 && head_mismatch.is_none();
    let alarm = match refuted.or(head_mismatch) {
        Some(description) => Some(description),
        None => find_prover_disagreement(view, &attestation)?,
    };
    let alarm = alarm.map(|description| Alarm { batch: first_batch, description });
    // If the attestation covers older batches that the prover had skipped, do not update the prover's last hash and
    // last batch.
    let progress_if_backfill =
        before.filter(|before| core.coverage.is_some() && last_batch < before.last_attested_batch);
    let (last, chain_end) = progress_if_backfill
        .map_or_else(|| (attestation.hash(), last_batch), |it| (it.last_attestation_hash, it.last_attested_batch));
    let proved_batch = match before {
        // Once the prover has failed to prove a batch, its later proofs do not extend the proved range.
        Some(before) if before.last_proved_batch < before.last_attested_batch => before.last_proved_batch,
        Some(_) | None if is_proof => chain_end,
        before => before.map_or(0, |_| first_batch - 1),
    };
    let progress = ProverProgress {
        last_attestation_hash: last,
        last_attestation_number: number,
        last_attested_batch: chain_end,
        last_proved_batch: proved_batch,
        proved_batch_count: before.map_or(0, |before| before.proved_batch_count) + proved,
        inconclusive_batch_count: before.map_or(0, |before| before.inconclusive_batch_count) + inconclusive,
        // Retain the first alarm, because it shows the original error.
        alarm: before.and_then(|before| before.alarm.clone()).or_else(|| alarm.clone()),
    };
    let rows = [
        (attestation_key(number), bytes.to_vec()),
        (batch_index_key(last_batch, Some(prover)), number.to_be_bytes().to_vec()),
    ];
    Ok(Ok(AdmittedAttestation {
        prover: *prover,
        progress,
        first_batch,
        last_batch,
        is_valid_proof: is_proof,
        raised_alarm: alarm,
        rows_to_write: rows,
    }))
}

fn decode_and_validate(
    core: &CoreMetadata,
    identity: &LedgerIdentity,
    bytes: &[u8],
) -> Result<Attestation, AttestationRefusal> {
    let (proofs, configuration, head) = (&core.attestation_state, &core.configuration, core.commitments.head());
    if bytes.len() > ATTESTATION_BYTES_MAX {
        return Err(AttestationRefusal::Unreadable);
    }
    let attestation = Attestation::try_from_slice(bytes).map_err(|_reason| AttestationRefusal::Unreadable)?;
    let statement = &attestation.findings.statement;
    if (statement.cluster, statement.group) != (identity.cluster, identity.group) {
        return Err(AttestationRefusal::OtherLedger);
    }
    let keys: Vec<Party> = configuration.provers.keys.iter().copied().collect();
    attestation.verify_signature(&keys)?;
    let prover_progress = proofs.progress_by_prover.get(&attestation.prover);
    let predecessor =
        prover_progress.map_or(Attestation::NONE, |prover_progress| prover_progress.last_attestation_hash);
    let expected =
        prover_progress.map_or(statement.first_batch, |prover_progress| prover_progress.last_attested_batch + 1);
    let named_predecessor = attestation.findings.predecessor;
    let is_next = match core.coverage.as_ref().map(|coverage| coverage.batches_proved_by(&attestation.prover)) {
        None => (statement.first_batch, named_predecessor) == (expected, predecessor),
        Some(proved) => {
            let batches = (statement.first_batch..=statement.last_batch).into();
            if proved.union(&batches).ranges().len() > PROVED_BATCH_RANGES_PER_PROVER_MAX {
                return Err(AttestationRefusal::TooManyProvedBatchRanges);
            }
            let is_backfill = named_predecessor == Attestation::NONE
                && prover_progress.is_some_and(|prover_progress| {
                    statement.last_batch < prover_progress.last_attested_batch
                        && prover_progress.first_unproved_batch().is_none()
                })
                && proved.intersection(&batches).is_empty();
            is_backfill || (named_predecessor == predecessor && statement.first_batch >= expected)
        }
    };
    if !is_next && !is_injected(InjectedBug::AttestationLinkUnchecked) {
        return Err(AttestationRefusal::OutOfSequence {
            first_batch: statement.first_batch,
            expected_batch: expected,
            expected_previous_hash: predecessor,
        });
    }
    if statement.last_batch > head.batch {
        return Err(AttestationRefusal::AheadOfLedger { last_batch: statement.last_batch, newest_batch: head.batch });
    }
    Ok(attestation)
}

/// Returns an alarm message if the attestation proves a Merkle root that differs from this ledger's root for the same
/// batch.
fn find_head_mismatch(view: &StateView<'_>, attestation: &Attestation) -> Result<Option<String>, StateFault> {
    let Statement { last_batch, after, .. } = &attestation.findings.statement;
    if !attestation.findings.verdict.is_proved()
        || *last_batch < view.memory.core_metadata.evidence_pruning_boundary().batch
    {
        return Ok(None);
    }
    let agrees = view.merkle_root_after_batch(after.next, after.batch)? == Some(*after.log_root.as_bytes());
    Ok((!agrees).then(|| format!("its proof of batch {last_batch} ends with another head than the ledger's")))
}

/// Returns an alarm message if another prover proved one of the attestation's batches from different evidence.
fn find_prover_disagreement(view: &StateView<'_>, attestation: &Attestation) -> Result<Option<String>, StateFault> {
    let statement = &attestation.findings.statement;
    if !attestation.findings.verdict.is_proved() {
        return Ok(None);
    }
    let overlapping_attestations = view.attestation_numbers_for_batches(statement.first_batch, statement.last_batch)?;
    for (_, number) in overlapping_attestations.into_iter().filter(|(prover, _)| *prover != attestation.prover) {
        let Some(other) = view.attestation(number)?.filter(|other| other.findings.verdict.is_proved()) else {
            continue;
        };
        let other_statement = &other.findings.statement;
        let common = statement.first_batch.max(other_statement.first_batch)
            ..=statement.last_batch.min(other_statement.last_batch);
        let differs = |batch: &u64| statement.evidence_of(*batch) != other_statement.evidence_of(*batch);
        if let Some(batch) = common.into_iter().find(differs) {
            let description = format!("it proved batch {batch} from other evidence than prover {}", other.prover);
            return Ok(Some(description));
        }
    }
    Ok(None)
}

fn attestation_key(number: u64) -> Vec<u8> {
    [&[ATTESTATION_KEY_PREFIX], number.to_be_bytes().as_slice()].concat()
}

fn batch_index_key(last_batch: u64, prover: Option<&Party>) -> Vec<u8> {
    let prover = prover.map(Party::as_bytes).map(<[u8; 32]>::as_slice).unwrap_or_default();
    [&[BATCH_INDEX_KEY_PREFIX], last_batch.to_be_bytes().as_slice(), prover].concat()
}

fn read_batch_index_key(key: &[u8]) -> Option<(u64, Party)> {
    let (last_batch, prover) = key.strip_prefix(&[BATCH_INDEX_KEY_PREFIX])?.split_first_chunk::<8>()?;
    Some((u64::from_be_bytes(*last_batch), Party::from_bytes(prover.try_into().ok()?)))
}

fn read_attestation_number(value: &[u8]) -> Result<u64, StateFault> {
    Ok(u64::from_be_bytes(
        value.try_into().map_err(|_reason| StateFault::UnreadableRow("attestations (number)"))?,
    ))
}

/// Reads the rows of the batch index with keys in `from..end`, stopping after about `limit` rows.
fn scan_batch_index(
    kv: &dyn storage::KvStore,
    from: Vec<u8>,
    end: &[u8],
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, StateFault> {
    let mut rows = Vec::new();
    let mut next = from;
    while rows.len() < limit {
        let page = kv.scan(Table::Attestations, &[BATCH_INDEX_KEY_PREFIX], &next, INDEX_ROWS_PER_SCAN)?;
        let more = page.last().filter(|(key, _)| page.len() == INDEX_ROWS_PER_SCAN && key[..] < *end);
        let more = more.map(|(key, _)| [key.as_ref(), &[0]].concat());
        rows.extend(page.into_iter().filter(|(key, _)| key[..] < *end));
        match more {
            Some(more) => next = more,
            None => break,
        }
    }
    Ok(rows)
}

/// The boundaries for pruning attestations. An attestation is pruned only after its last batch has been pruned and the
/// archive no longer needs it.
#[derive(Debug, Clone, Copy)]
pub(super) struct AttestationRetention {
    first_retained_batch: u64,
    last_prunable_attestation_number: u64,
}

impl AttestationRetention {
    /// Returns whether an attestation row or batch index row is retained.
    pub(super) fn retains(self, key: &[u8], value: &[u8]) -> Result<bool, StateFault> {
        let number = read_attestation_number(key.strip_prefix(&[ATTESTATION_KEY_PREFIX]).unwrap_or(value))?;
        Ok(read_last_batch(key, value)? >= self.first_retained_batch || number > self.last_prunable_attestation_number)
    }

    /// Returns up to about `limit` keys of rows that are no longer retained.
    pub(super) fn prunable_keys(self, kv: &dyn storage::KvStore, limit: usize) -> Result<Vec<Bytes>, StateFault> {
        let mut keys = Vec::new();
        for (key, value) in scan_batch_index(
            kv,
            batch_index_key(0, None),
            &batch_index_key(self.first_retained_batch, None),
            limit / 2,
        )? {
            if !self.retains(&key, &value)? {
                keys.extend([Bytes::from(attestation_key(read_attestation_number(&value)?)), key]);
            }
        }
        Ok(keys)
    }
}

impl StateView<'_> {
    /// Returns the Merkle root of the log after `batch`, where `size` is the size of the log at that point.
    fn merkle_root_after_batch(&self, size: ledger::Sequence, batch: u64) -> Result<Option<[u8; 32]>, StateFault> {
        if let Some(root) = self.overlays().find_map(|overlay| overlay.merkle_roots.get(&(size, batch))) {
            return Ok(Some(*root));
        }
        let row = self.store.get(Table::Heads, &codec::head_key(size, batch))?;
        row.map(|root| root.as_ref().try_into().map_err(|_reason| StateFault::UnreadableRow("heads"))).transpose()
    }

    fn attestation(&self, number: u64) -> Result<Option<Arc<Attestation>>, StateFault> {
        let key = attestation_key(number);
        let recent = self.overlays().find_map(|overlay| overlay.attestation_rows_by_key.get(&key)).cloned();
        self.store.load(ReadKey::DerivedValue("attestation", key.clone()), move |kv| {
            let row = if recent.is_some() { recent } else { kv.get(Table::Attestations, &key)? };
            row.map(|row| Attestation::try_from_slice(&row).map(Arc::new))
                .transpose()
                .map_err(|_reason| StateFault::UnreadableRow("attestations"))
        })
    }

    /// Returns the prover and number of every attestation that may cover a batch in `first..=last`, sorted by the
    /// attestation's last batch.
    fn attestation_numbers_for_batches(&self, first: u64, last: u64) -> Result<Vec<(Party, u64)>, StateFault> {
        let from = batch_index_key(first.max(self.memory.core_metadata.evidence_pruning_boundary().batch), None);
        // Stop the scan `BATCHES_PER_ATTESTATION_MAX` batches after `last`. No attestation covers more batches than
        // that, so later attestations cannot include `last`.
        let end = batch_index_key(last.saturating_add(saturating::to_u64(BATCHES_PER_ATTESTATION_MAX)), None);
        if from >= end {
            // The requested batches were pruned so long ago that no retained attestation covers them.
            return Ok(Vec::new());
        }
        // Read all matching rows, both on disk and in memory. With a row limit, the result would depend on when this
        // replica last flushed.
        let (key, range) =
            (ReadKey::DerivedValue("attestation numbers", [&from[..], &end].concat()), from.clone()..end.clone());
        let stored_rows = self.store.load(key, move |kv| scan_batch_index(kv, range.start, &range.end, usize::MAX))?;
        let mut rows: BTreeMap<Vec<u8>, Bytes> =
            stored_rows.into_iter().map(|(key, row)| (key.to_vec(), row)).collect();
        for overlay in self.overlays() {
            rows.extend(
                overlay
                    .attestation_rows_by_key
                    .range(from.clone()..end.clone())
                    .map(|(key, row)| (key.clone(), row.clone())),
            );
        }
        // For each prover, stop after the first attestation that extends to batch `last`. A prover's attestations do
        // not overlap, so its later attestations are outside the requested range.
        let (mut matching_attestations, mut finished_provers) = (Vec::new(), BTreeSet::new());
        for (key, row) in rows {
            let (last_batch, prover) =
                read_batch_index_key(&key).ok_or(StateFault::UnreadableRow("attestations (key)"))?;
            if last_batch < last || finished_provers.insert(prover) {
                matching_attestations.push((prover, read_attestation_number(&row)?));
            }
        }
        Ok(matching_attestations)
    }
}

impl LedgerState {
    /// Checks whether an attestation would be accepted in the current state.
    pub fn check_attestation(&self, bytes: &[u8]) -> Result<(), AttestationRefusal> {
        let core = self.read_lock_memory_state().core_metadata.clone();
        decode_and_validate(&core, &self.identity, bytes).map(drop)
    }

    /// Returns whether `bytes` encode the latest attestation in its prover's chain.
    #[must_use]
    pub fn is_last_attestation(&self, bytes: &[u8]) -> bool {
        let Ok(attestation) = Attestation::try_from_slice(bytes) else { return false };
        let memory = self.read_lock_memory_state();
        let progress = memory.core_metadata.attestation_state.progress_by_prover.get(&attestation.prover);
        progress.is_some_and(|progress| progress.last_attestation_hash == attestation.hash())
    }

    /// Returns a summary of how far the provers have proved the ledger.
    pub fn proof_progress(&self) -> ProofProgress {
        let core = &self.read_lock_memory_state().core_metadata;
        let set = &core.configuration.provers;
        ProofProgress {
            attestation_count: core.attestation_state.attestation_count,
            attested_through_batch: core.attested_through_batch(),
            required_prover_count: set.required,
            progress_by_prover: set
                .keys
                .iter()
                .map(|key| (*key, core.attestation_state.progress_by_prover.get(key).cloned()))
                .collect(),
            gaps_by_prover: core.proof_gaps().collect(),
        }
    }

    /// Returns the number and content of every attestation that covers `batch`, including attestations from removed
    /// provers.
    ///
    /// # Errors
    /// The batch was pruned, or the store fails.
    pub fn attestations_for_batch(&self, batch: u64) -> Result<Vec<(u64, Attestation)>, StateFault> {
        let found = self.query(|view| {
            view.check_evidence_retained(batch)?;
            let numbers = view.attestation_numbers_for_batches(batch, batch)?.into_iter();
            collect_without_short_circuit(
                numbers.map(|(_, number)| Ok(view.attestation(number)?.map(|it| (number, it)))),
            )
        })?;
        let covering_attestations =
            found.into_iter().flatten().filter(|(_, it)| it.findings.statement.first_batch <= batch);
        Ok(covering_attestations.map(|(number, it)| (number, Arc::unwrap_or_clone(it))).collect())
    }

    /// Returns the encoded attestations and their numbers, starting at number `from` (the first is 1). The result has
    /// at most `limit` attestations and 8 MiB. Pruned attestations are omitted.
    pub fn encoded_attestation_page(&self, from: u64, limit: usize) -> Result<Vec<(u64, Bytes)>, StateFault> {
        let limit = limit.min(ATTESTATIONS_PER_PAGE_MAX);
        self.query(|view| {
            let from = attestation_key(from);
            let mut found = BTreeMap::new();
            for overlay in view.overlays() {
                let recent = overlay.attestation_rows_by_key.range(from.clone()..vec![BATCH_INDEX_KEY_PREFIX]);
                found.extend(recent.take(limit).map(|(key, value)| (key.clone(), value.clone())));
            }
            // Also read a page from disk, because flushed attestations precede the attestations that are only in
            // memory.
            let stored_rows = view.store.load(ReadKey::DerivedValue("attestation page", from.clone()), move |kv| {
                read_attestation_page(kv, from, limit)
            })?;
            found.extend(stored_rows.into_iter().map(|(key, value)| (key.to_vec(), value)));
            let mut bytes_left = PAGE_BYTES_MAX;
            let mut page = Vec::new();
            for (key, value) in found.into_iter().take(limit) {
                match bytes_left.checked_sub(value.len()) {
                    Some(rest) => bytes_left = rest,
                    None => break,
                }
                page.push((read_attestation_number(&key[1..])?, value));
            }
            Ok(page)
        })
    }
}

/// Reads attestations from the store, starting at the key `from`, until `limit` or `PAGE_BYTES_MAX` is reached.
fn read_attestation_page(
    kv: &dyn storage::KvStore,
    mut from: Vec<u8>,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, StateFault> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while rows.len() < limit && bytes < PAGE_BYTES_MAX {
        let stored_rows = kv.scan(Table::Attestations, &[ATTESTATION_KEY_PREFIX], &from, ATTESTATIONS_PER_SCAN)?;
        let Some((last, _)) = stored_rows.last() else { break };
        from = [last.as_ref(), &[0]].concat();
        bytes += stored_rows.iter().map(|(_, value)| value.len()).sum::<usize>();
        rows.extend(stored_rows);
    }
    Ok(rows)
}

/// Returns the last batch covered by an attestation, given either its own row or its batch index row.
fn read_last_batch(key: &[u8], value: &[u8]) -> Result<u64, StateFault> {
    let in_value = || Some(Attestation::try_from_slice(value).ok()?.findings.statement.last_batch);
    read_batch_index_key(key)
        .map(|(last_batch, _)| last_batch)
        .or_else(in_value)
        .ok_or(StateFault::UnreadableRow("attestations"))
}

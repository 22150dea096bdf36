//! Attestations: a prover's signed verdicts on ranges of batches. They form a hash chain, and can be verified without a
//! solver.
//!
//! A verifier need not trust the prover: an attestation contains the hashes of its evidence, so anyone who has the
//! chunks can replay them ([`Attestation::verify_evidence`]). The signature identifies who is responsible for the
//! verdict, and lets a verifier require that m of n provers agree.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::signature::{SignatureClaim, SigningKey, message};
use ledger::transaction::Signature;
use ledger::{ClusterId, Hash, Party};

use crate::evidence::Chunk;
use crate::frontier::Frontier;
use crate::replay::Replay;
use crate::verdict::{Finding, Verdict};

/// The version of the attestation format, which lets a later release change the format.
pub const ATTESTATION_VERSION: u16 = 1;
/// The maximum number of batches in one attestation. It is bounded because a verifier holds all their evidence in
/// memory.
pub const BATCHES_PER_ATTESTATION_MAX: usize = 1_024;
/// The first version of the checker that verifies the signatures of transactions.
const FIRST_VERSION_VERIFYING_SIGNATURES: u16 = 2;

/// The batches and evidence that an attestation covers. Two provers that checked the same evidence produce the same
/// statement.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Statement {
    /// The version of the attestation format.
    pub version: u16,
    /// The ledger that these batches belong to.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub group: u16,
    /// The first batch that the attestation covers.
    pub first_batch: u64,
    /// The last batch that the attestation covers.
    pub last_batch: u64,
    /// The frontier before the first batch.
    pub before: Frontier,
    /// The frontier after the last batch.
    pub after: Frontier,
    /// The [`Chunk::digest`] of each checked batch, in order. Two provers with overlapping ranges agree on the batches
    /// whose digests are equal.
    pub evidence: Vec<Hash>,
}

/// The versions of the components that checked the evidence.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Versions {
    /// The version of the checker's serial execution rules.
    pub checker: u16,
    /// The version of the encoder that translates patterns into solver formulas.
    pub encoder: u16,
    /// The solver's name and version.
    pub solver: String,
}

/// Counters and timings for the work of proving a range of batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Default, BorshSerialize, BorshDeserialize)]
pub struct ProofStatistics {
    /// The number of transactions that were checked.
    pub transactions: u64,
    /// The number of evidence chunks that were checked.
    pub chunks: u64,
    /// The number of independent groups of transactions (connected components), where no two groups share an output.
    pub components: u64,
    /// The number of proof obligations, which metrics call windows.
    pub windows: u64,
    /// The number of cache hits: proof obligations whose pattern (their structure without ids and amounts) had already
    /// been proved.
    pub pattern_hits: u64,
    /// The number of cache misses: proof obligations whose pattern (their structure without ids and amounts) had to be
    /// proved.
    pub pattern_misses: u64,
    /// The number of previously proved patterns that were proved again as a spot check.
    pub audits: u64,
    /// The number of queries sent to the solver.
    pub solver_checks: u64,
    /// The number of queries for which the solver returned "unknown".
    pub solver_unknown: u64,
    /// The number of proof obligations that were neither proved nor refuted. It must be zero for a PROVED verdict.
    pub undecided: u64,
    /// The time spent in the solver, in microseconds.
    pub solver_us: u64,
    /// The total time spent proving the batches, in microseconds.
    pub total_us: u64,
}

impl ProofStatistics {
    /// Adds each counter in `other` to these statistics. The sums saturate, because an attestation may contain
    /// arbitrarily large numbers.
    pub fn add(&mut self, other: &Self) {
        for (sum, other) in [
            (&mut self.transactions, other.transactions),
            (&mut self.chunks, other.chunks),
            (&mut self.components, other.components),
            (&mut self.windows, other.windows),
            (&mut self.pattern_hits, other.pattern_hits),
            (&mut self.pattern_misses, other.pattern_misses),
            (&mut self.audits, other.audits),
            (&mut self.solver_checks, other.solver_checks),
            (&mut self.solver_unknown, other.solver_unknown),
            (&mut self.undecided, other.undecided),
            (&mut self.solver_us, other.solver_us),
            (&mut self.total_us, other.total_us),
        ] {
            *sum = sum.saturating_add(other);
        }
    }
}

/// The signed content of an attestation.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Findings {
    /// The batches and the evidence that were checked.
    pub statement: Statement,
    /// The prover's verdict, which applies to all of the attested batches.
    pub verdict: Verdict,
    /// The versions of the checker, encoder and solver that produced the verdict.
    pub versions: Versions,
    /// The hashes of the proof patterns that the prover used, in ascending order and without duplicates.
    pub patterns: Vec<Hash>,
    /// Counters and timings for the work that produced the verdict.
    pub statistics: ProofStatistics,
    /// The hash of the same prover's previous attestation, or [`Attestation::NONE`] if there is no predecessor.
    pub predecessor: Hash,
}

/// A prover's signed verdict on a range of batches.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Attestation {
    /// The content that the prover signed, including the range of batches and the verdict.
    pub findings: Findings,
    /// The prover's key.
    pub prover: Party,
    /// The prover's signature of the findings.
    pub signature: Signature,
}

/// The reason why an attestation fails verification.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AttestationFault {
    /// This binary does not support the attestation's format version.
    #[error("attestation version {0} is not supported by this binary")]
    Version(u16),
    /// The signer is not a trusted prover.
    #[error("{0} is not a trusted prover")]
    Untrusted(Party),
    /// The signature is not the prover's.
    #[error("the signature is not the prover's")]
    Signature,
    /// The attested range does not start and end at batch boundaries that match its batch numbers, or the range is too
    /// long.
    #[error("the attestation does not cover whole batches: from {first} to {last}")]
    Run {
        /// The attestation's first batch.
        first: u64,
        /// The attestation's last batch.
        last: u64,
    },
    /// The attestation does not continue the chain from the previous attestation.
    #[error("the attestation of batch {batch} does not continue the previous attestation: {what}")]
    Chain {
        /// The attestation's first batch.
        batch: u64,
        /// A description of the mismatch with the previous attestation.
        what: &'static str,
    },
    /// The verdict is PROVED although some proof obligations are undecided. Contains the number of undecided
    /// obligations.
    #[error("the verdict is proved, but {0} obligations are undecided")]
    Undecided(u64),
    /// The supplied evidence differs from the evidence that was attested.
    #[error("the evidence is not the one that was attested: {0}")]
    OtherEvidence(&'static str),
    /// The attestation's verdict is something other than "proved".
    #[error("its verdict is {0}")]
    NotProved(Verdict),
    /// Replaying the evidence contradicts the attestation's verdict.
    #[error("the replay contradicts the attestation: {0}")]
    Finding(#[from] Finding),
    /// Too few provers agree.
    #[error("{found} of {trusted} trusted provers proved it, {required} are required")]
    TooFew {
        /// The number of distinct trusted provers that proved the batch from the same evidence.
        found: usize,
        /// The number of trusted provers.
        trusted: usize,
        /// The number of provers that are required.
        required: usize,
    },
}

impl Findings {
    /// Signs the findings with a prover's key.
    #[must_use]
    pub fn sign(self, key: &SigningKey) -> Attestation {
        let signature = key.sign(&self.signing_message());
        Attestation { findings: self, prover: key.party(), signature }
    }

    fn signing_message(&self) -> [u8; 48] {
        message(b"seriatim sign at", &tagged_hash(b"seriatim finding", &[&canonical_bytes(self)]))
    }
}

impl Statement {
    /// Builds the statement for these chunks, which must cover a contiguous range of whole batches.
    ///
    /// # Errors
    /// If there are no chunks, or the last one does not end its batch.
    pub fn of(chunks: &[Chunk]) -> Result<Self, AttestationFault> {
        let (Some(first), Some(last)) = (chunks.first(), chunks.last()) else {
            return Err(AttestationFault::OtherEvidence("the evidence is empty"));
        };
        if last.head.is_none() {
            return Err(AttestationFault::OtherEvidence("its last batch is not complete"));
        }
        let batches = chunks.chunk_by(|one, next| one.batch == next.batch);
        Ok(Self {
            version: ATTESTATION_VERSION,
            cluster: first.cluster,
            group: first.group,
            first_batch: first.batch,
            last_batch: last.batch,
            before: first.before,
            after: last.after,
            evidence: batches.map(Chunk::digest).collect(),
        })
    }
}

impl Statement {
    /// The hash of a batch's evidence, if the statement covers that batch.
    #[must_use]
    pub fn evidence_of(&self, batch: u64) -> Option<Hash> {
        let position = batch.checked_sub(self.first_batch)?;
        self.evidence.get(usize::try_from(position).ok()?).copied()
    }

    /// Checks that the frontiers delimit the range of batches, and that each batch has one evidence hash.
    fn check_well_formed(&self) -> Result<(), AttestationFault> {
        let Self { first_batch, last_batch, before, after, evidence, .. } = self;
        let batches = last_batch.checked_sub(*first_batch).and_then(|more| more.checked_add(1));
        let count = u64::try_from(evidence.len()).ok();
        let frontiers_match_range = first_batch.checked_sub(1) == Some(before.batch) && after.batch == *last_batch;
        if batches.is_none()
            || batches != count
            || evidence.len() > BATCHES_PER_ATTESTATION_MAX
            || !frontiers_match_range
        {
            return Err(AttestationFault::Run { first: *first_batch, last: *last_batch });
        }
        Ok(())
    }
}

impl Attestation {
    /// The all-zero hash that a prover's first attestation uses in place of a predecessor's hash.
    pub const NONE: Hash = Hash::from_bytes([0; 32]);

    /// Returns this attestation's hash, which the prover's next attestation carries as its predecessor.
    #[must_use]
    pub fn hash(&self) -> Hash {
        Hash::from_bytes(tagged_hash(b"seriatim attest.", &[&canonical_bytes(self)]))
    }

    /// Returns whether the prover claims to have verified every transaction signature in these batches. The claim does
    /// not cover earlier batches, and can be trusted only after [`Self::verify_signature`] has succeeded.
    #[must_use]
    pub const fn covers_signatures(&self) -> bool {
        self.findings.verdict.is_proved() && self.findings.versions.checker >= FIRST_VERSION_VERIFYING_SIGNATURES
    }

    /// Checks the format and the signature, and that the prover is trusted. Does not check whether the verdict is
    /// correct.
    ///
    /// # Errors
    /// The attestation is malformed, its prover is not trusted, or its signature is invalid.
    pub fn verify_signature(&self, trusted: &[Party]) -> Result<(), AttestationFault> {
        let Findings { statement, verdict, statistics, .. } = &self.findings;
        if statement.version != ATTESTATION_VERSION {
            return Err(AttestationFault::Version(statement.version));
        }
        statement.check_well_formed()?;
        if !trusted.contains(&self.prover) {
            return Err(AttestationFault::Untrusted(self.prover));
        }
        let claim =
            SignatureClaim { signer: self.prover, message: self.findings.signing_message(), signature: self.signature };
        if !claim.holds() {
            return Err(AttestationFault::Signature);
        }
        if verdict.is_proved() && statistics.undecided > 0 {
            return Err(AttestationFault::Undecided(statistics.undecided));
        }
        Ok(())
    }

    /// Checks that the attestation refers to `predecessor` and begins at the frontier `before`. Checks neither the
    /// signature nor the verdict.
    ///
    /// # Errors
    /// The attestation has a different predecessor or starting frontier.
    pub fn verify_link(&self, before: &Frontier, predecessor: Hash) -> Result<(), AttestationFault> {
        let chain_fault = |what| Err(AttestationFault::Chain { batch: self.findings.statement.first_batch, what });
        if self.findings.predecessor != predecessor {
            return chain_fault("it refers to a different predecessor");
        }
        if self.findings.statement.before != *before {
            return chain_fault("it begins at a different frontier");
        }
        Ok(())
    }

    /// Verifies the attestation's signature with [`Self::verify_signature`], and then replays its evidence with
    /// [`Self::verify_evidence`].
    ///
    /// # Errors
    /// The signature or the evidence is invalid.
    pub fn verify(&self, trusted: &[Party], chunks: &[Chunk], replay: &mut Replay) -> Result<(), AttestationFault> {
        self.verify_signature(trusted)?;
        self.verify_evidence(chunks, replay)
    }

    /// Replays the attestation's evidence without checking who signed it. The replay advances past every chunk that it
    /// accepts.
    ///
    /// # Errors
    /// Fails if the chunks are not the attested evidence, if they do not begin at the replay's frontier, or if the
    /// verdict is not "proved". Also fails if the replay finds a wrong claim or an invalid signature, whether or not
    /// the attestation covers signatures.
    pub fn verify_evidence(&self, chunks: &[Chunk], replay: &mut Replay) -> Result<(), AttestationFault> {
        if !self.findings.verdict.is_proved() {
            return Err(AttestationFault::NotProved(self.findings.verdict.clone()));
        }
        if Statement::of(chunks)? != self.findings.statement {
            return Err(AttestationFault::OtherEvidence("the statement or the digest differs"));
        }
        for chunk in chunks {
            replay.accept(chunk)?;
        }
        Ok(())
    }
}

/// Verifies that one prover's attestations form a hash chain. Each attestation must contain the hash of its
/// predecessor, and begin at the frontier where the predecessor ended. Returns the frontier after the last attestation.
///
/// # Errors
/// Returns the fault of the first attestation that is invalid, breaks the chain or is not a proof.
pub fn verify_chain(
    attestations: &[Attestation],
    trusted: &[Party],
    before: &Frontier,
    predecessor: Hash,
) -> Result<Frontier, AttestationFault> {
    let (mut frontier, mut last, mut prover) = (*before, predecessor, None);
    for attestation in attestations {
        attestation.verify_signature(trusted)?;
        let Findings { statement, verdict, .. } = &attestation.findings;
        if prover.is_some_and(|prover| prover != attestation.prover) {
            return Err(AttestationFault::Chain {
                batch: statement.first_batch,
                what: "it is from a different prover",
            });
        }
        attestation.verify_link(&frontier, last)?;
        if !verdict.is_proved() {
            return Err(AttestationFault::NotProved(verdict.clone()));
        }
        (frontier, last, prover) = (statement.after, attestation.hash(), Some(attestation.prover));
    }
    Ok(frontier)
}

/// Verifies that at least `required` distinct trusted provers proved `batch` from the same evidence, and returns the
/// hash of that evidence. The attestations may cover different ranges of batches.
///
/// # Errors
/// Fewer than `required` trusted provers agree.
pub fn verify_prover_agreement(
    batch: u64,
    attestations: &[Attestation],
    trusted: &[Party],
    required: usize,
) -> Result<Hash, AttestationFault> {
    let verified_attestations = attestations.iter().filter(|it| {
        // To save time, verify the signature only if the attestation covers the batch.
        it.findings.statement.evidence_of(batch).is_some() && it.verify_signature(trusted).is_ok()
    });
    let (found, evidence) = count_agreeing_provers(batch, verified_attestations);
    let agreed_evidence = evidence.filter(|_| found >= required.max(1));
    agreed_evidence.ok_or(AttestationFault::TooFew { found, trusted: trusted.len(), required })
}

/// Finds the largest group of distinct provers that proved `batch` from the same evidence. Returns the group's size and
/// the hash of that evidence. The caller must already have verified the signatures with
/// [`Attestation::verify_signature`].
#[must_use]
pub fn count_agreeing_provers<'a>(
    batch: u64,
    verified: impl IntoIterator<Item = &'a Attestation>,
) -> (usize, Option<Hash>) {
    let mut provers: BTreeMap<Hash, BTreeSet<&Party>> = BTreeMap::new();
    for Attestation { findings, prover, .. } in verified {
        if let Some(evidence) = findings.statement.evidence_of(batch)
            && findings.verdict.is_proved()
        {
            provers.entry(evidence).or_default().insert(prover);
        }
    }
    let largest_group = provers.iter().max_by_key(|(_, provers)| provers.len());
    largest_group.map_or((0, None), |(evidence, provers)| (provers.len(), Some(*evidence)))
}

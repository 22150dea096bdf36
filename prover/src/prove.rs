//! The proof of a batch. The replay and the solver check the same evidence independently.
//!
//! | Replay | Solver | Verdict |
//! |---|---|---|
//! | accepts | proves | PROVED |
//! | accepts | objects, or cannot decide | INCONCLUSIVE |
//! | does not accept | any | the replay's verdict |

mod explain;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use checker::attestation::{Findings, ProofStatistics, Versions};
use checker::{Attestation, CHECKER_VERSION, Chunk, Finding, Replay, Statement, Verdict};
use ledger::Hash;
use ledger::signature::SigningKey;
use seams::saturating;

use self::explain::build_counterexample;
use crate::abstraction::ProofObligation;
use crate::cache::PatternCache;
use crate::decomposition::{Decomposition, UsedPattern};
use crate::encode::{encode, encode_with_concrete_values};
use crate::index::BatchIndex;
use crate::lemmas;
use crate::pattern::{ENCODER_VERSION, Pattern};
use crate::solver::{ObligationSolver, SolverResult, SolverSettings, SolverStatistics};
use crate::version::solver_version;

/// Settings of a prover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProverSettings {
    /// The memory limit of the pattern cache. A pattern takes about 250 bytes.
    pub cache_bytes_max: usize,
    /// The interval, in transactions, between spot checks of the pattern cache, or 0 to disable them. A spot check
    /// proves one transaction in full with its actual amounts.
    pub transactions_per_cache_audit: u64,
    /// The limits of the solver.
    pub solver: SolverSettings,
}

impl Default for ProverSettings {
    fn default() -> Self {
        Self {
            cache_bytes_max: 16 * 1024 * 1024,
            transactions_per_cache_audit: 5_000,
            solver: SolverSettings::default(),
        }
    }
}

/// The solver's findings about a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SolverReport {
    /// The verdict, assuming that the claimed state before the batch is right.
    pub verdict: Verdict,
    /// Digests of the patterns that were used.
    pub pattern_digests: BTreeSet<Hash>,
    /// Counters and timings for the solver's work.
    pub statistics: ProofStatistics,
    /// The result and duration of each solver query, in order.
    pub queries: Vec<TimedQuery>,
    /// The indexes of the batch's transactions for which the solver was called, because of a cache miss or a spot
    /// check.
    pub solved_transaction_indexes: BTreeSet<usize>,
}

/// The result of one solver query, with its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedQuery {
    /// The digest of the pattern.
    pub pattern_digest: Hash,
    /// Number of transactions in the pattern.
    pub transaction_count: usize,
    /// Whether this query was a spot check of the cache, in which a known pattern is proved again with concrete
    /// amounts.
    pub is_cache_audit: bool,
    /// Whether the pattern was proved.
    pub is_proved: bool,
    /// The time taken to build and solve the formula, including retries.
    pub duration: Duration,
}

/// The findings of both the replay and the solver about a batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProofReport {
    /// The combined verdict, which is "proved" only if both the replay and the solver accept the batch.
    pub verdict: Verdict,
    /// The verdict of the independent checker's replay.
    pub replay_verdict: Verdict,
    /// The solver's verdict.
    pub solver_verdict: Verdict,
    /// Digests of the patterns that were used.
    pub pattern_digests: BTreeSet<Hash>,
    /// Counters and timings for the proof.
    pub statistics: ProofStatistics,
    /// The result and duration of each solver query, in order.
    pub queries: Vec<TimedQuery>,
}

/// A prover for the calling thread, with its solver and its pattern cache.
#[derive(Debug)]
pub struct Prover {
    transactions_per_cache_audit: u64,
    solver: ObligationSolver,
    cache: PatternCache,
    /// The result of proving the lemmas: their count, or an error. Without the lemmas, the obligations prove nothing.
    proved_lemma_count: Result<usize, String>,
}

/// Combines the replay's and the solver's verdicts into the final verdict.
pub(crate) fn combine_verdicts(replay_verdict: &Verdict, solver_verdict: &Verdict) -> Verdict {
    match (replay_verdict, solver_verdict) {
        (Verdict::Proved, Verdict::Refuted(objection)) => Verdict::Inconclusive(format!(
            "the replay accepts the batch but the solver objects, which points to a fault in the prover. Objection: {objection}"
        )),
        (Verdict::Proved, _) => solver_verdict.clone(),
        _ => replay_verdict.clone(),
    }
}

impl Prover {
    /// Creates a prover with an empty cache. The first prover of a process proves the lemmas.
    #[must_use]
    pub fn new(settings: ProverSettings) -> Self {
        Self {
            transactions_per_cache_audit: settings.transactions_per_cache_audit,
            solver: ObligationSolver::new(settings.solver),
            cache: PatternCache::new(settings.cache_bytes_max),
            proved_lemma_count: lemmas::prove_once(),
        }
    }

    /// The patterns proved so far.
    pub const fn cache(&self) -> &PatternCache {
        &self.cache
    }

    /// Counters of the solver.
    pub const fn solver_statistics(&self) -> SolverStatistics {
        self.solver.statistics()
    }

    /// Checks a batch that consists of a single chunk; see [`Self::check_batch`].
    pub fn check_chunk(&mut self, chunk: &Chunk, replay: &mut Replay) -> ProofReport {
        self.check_batch(&[chunk], replay)
    }

    /// Checks the chunks of a batch with both the replay and the solver. The replay advances past the chunks that it
    /// accepts.
    pub fn check_batch(&mut self, chunks: &[&Chunk], replay: &mut Replay) -> ProofReport {
        let started = Instant::now();
        let replay_verdict =
            chunks.iter().find_map(|chunk| replay.accept(chunk).err()).map_or(Verdict::Proved, Verdict::from);
        let solver = self.solve_batch(chunks, replay_verdict.is_proved());
        let verdict = combine_verdicts(&replay_verdict, &solver.verdict);
        let statistics = ProofStatistics { total_us: saturating::micros(started.elapsed()), ..solver.statistics };
        let SolverReport { verdict: solver_verdict, pattern_digests: patterns, queries, .. } = solver;
        ProofReport { verdict, replay_verdict, solver_verdict, pattern_digests: patterns, statistics, queries }
    }

    /// Checks a single-chunk batch with the solver only; see [`Self::solve_batch`].
    pub fn solve_chunk(&mut self, chunk: &Chunk, replay_accepts: bool) -> SolverReport {
        self.solve_batch(&[chunk], replay_accepts)
    }

    /// Checks the chunks of a batch with the solver only. If the replay has accepted them, stateless validation is not
    /// repeated.
    pub fn solve_batch(&mut self, chunks: &[&Chunk], replay_accepts: bool) -> SolverReport {
        self.solve_decomposed(
            chunks,
            &Decomposition::from_chunks(chunks, replay_accepts, self.transactions_per_cache_audit),
        )
    }

    /// Checks a batch with the solver only, using the proof obligations in `decomposition`.
    pub(crate) fn solve_decomposed(&mut self, chunks: &[&Chunk], decomposition: &Decomposition) -> SolverReport {
        let (started, before) = (Instant::now(), self.solver.statistics());
        let mut report = SolverReport {
            verdict: Verdict::Proved,
            pattern_digests: BTreeSet::new(),
            statistics: ProofStatistics::default(),
            queries: Vec::new(),
            solved_transaction_indexes: BTreeSet::new(),
        };
        if let Err(finding) = self.prove(chunks, decomposition, &mut report) {
            report.verdict = finding.into();
        }
        let after = self.solver.statistics();
        report.statistics = ProofStatistics {
            transactions: chunks.iter().map(|chunk| saturating::to_u64(chunk.entries.len())).sum(),
            chunks: saturating::to_u64(chunks.len()),
            components: saturating::to_u64(decomposition.connected_component_count),
            windows: decomposition
                .patterns
                .iter()
                .map(|used| saturating::to_u64(used.first_transaction_index_per_use.len()))
                .sum(),
            solver_checks: after.attempt_count - before.attempt_count,
            solver_unknown: after.resource_limit_hit_count - before.resource_limit_hit_count,
            undecided: u64::from(matches!(report.verdict, Verdict::Inconclusive(_))),
            solver_us: saturating::micros(after.solving_time.saturating_sub(before.solving_time)),
            total_us: saturating::micros(started.elapsed() + decomposition.duration),
            ..report.statistics
        };
        report
    }

    fn prove(
        &mut self,
        chunks: &[&Chunk],
        decomposition: &Decomposition,
        report: &mut SolverReport,
    ) -> Result<(), Finding> {
        self.proved_lemma_count.clone().map_err(Finding::Inconclusive)?;
        for used in &decomposition.patterns {
            self.prove_pattern(chunks, used, report)?;
        }
        for instance in &decomposition.cache_audit_obligations {
            // Clear the cache if a spot check fails. The failure contradicts a cached proof, so no cached proof can be
            // trusted.
            self.audit_cache(chunks, instance, report).inspect_err(|_| self.cache.clear())?;
        }
        decomposition.evidence_error.clone().map_or(Ok(()), Err)
    }

    /// Proves and caches a canonical pattern, unless it is already cached. A pattern that is too large to cache is
    /// proved once per use.
    fn prove_pattern(
        &mut self,
        chunks: &[&Chunk],
        used: &UsedPattern,
        report: &mut SolverReport,
    ) -> Result<(), Finding> {
        let UsedPattern { pattern, first_obligation: first, first_transaction_index_per_use: uses } = used;
        for (done, entry) in uses.iter().enumerate() {
            if let Some(digest) = self.cache.find(pattern) {
                report.statistics.pattern_hits += saturating::to_u64(uses.len() - done);
                report.pattern_digests.insert(digest);
                break;
            }
            report.statistics.pattern_misses += 1;
            report.solved_transaction_indexes.insert(*entry);
            let (started, digest) = (Instant::now(), pattern.digest());
            let result = self.solver.decide(&encode(pattern));
            report.queries.push(TimedQuery::new(digest, pattern, result == SolverResult::Proved, started));
            match result {
                SolverResult::Proved => report.pattern_digests.insert(digest),
                SolverResult::Unknown(reason) => return Err(inconclusive_finding(chunks, first, &reason)),
                SolverResult::Refuted(_) => {
                    // Solve the concrete obligation to identify the offending transaction, which the pattern does not
                    // show.
                    self.prove_with_concrete_values(chunks, first)?;
                    return Err(inconclusive_finding(
                        chunks,
                        first,
                        "a counterexample to its pattern was not confirmed",
                    ));
                }
            };
            if self.cache.can_fit(pattern) {
                // Before caching the pattern, also prove it with concrete numbers. This shows that its numeric
                // assumptions are satisfiable, so that the proof is not vacuous. Its other assumptions are always
                // satisfiable.
                if !first.concrete_values.is_empty() {
                    self.prove_with_concrete_values(chunks, first)?;
                }
                self.cache.insert(pattern, digest);
            }
        }
        Ok(())
    }

    fn audit_cache(
        &mut self,
        chunks: &[&Chunk],
        instance: &ProofObligation,
        report: &mut SolverReport,
    ) -> Result<(), Finding> {
        report.statistics.audits += 1;
        report.solved_transaction_indexes.insert(instance.first_transaction_index);
        let (started, mut digest) = (Instant::now(), None);
        instance.pattern.for_each_canonical(|pattern| digest = digest.or_else(|| Some(pattern.digest())));
        let proof_result = self.prove_with_concrete_values(chunks, instance);
        let result = digest.map(|digest| TimedQuery::new(digest, &instance.pattern, proof_result.is_ok(), started));
        report.queries.extend(result.map(|result| TimedQuery { is_cache_audit: true, ..result }));
        proof_result
    }

    /// Proves one obligation with its concrete amounts and log positions, bypassing the pattern cache.
    fn prove_with_concrete_values(&mut self, chunks: &[&Chunk], instance: &ProofObligation) -> Result<(), Finding> {
        match self.solver.decide(&encode_with_concrete_values(instance)) {
            SolverResult::Proved => Ok(()),
            SolverResult::Unknown(reason) => Err(inconclusive_finding(chunks, instance, &reason)),
            SolverResult::Refuted(labels) => match labels.first() {
                Some(label) => Err(build_counterexample(&BatchIndex::from_chunks(chunks)?, instance, *label).into()),
                None => Err(inconclusive_finding(chunks, instance, "its counterexample violates no rule")),
            },
        }
    }

    /// Checks a sequence of whole batches and signs the findings. Stops at the first batch that is not proved.
    ///
    /// # Errors
    /// The chunks are not a sequence of whole batches.
    pub fn attest(
        &mut self,
        chunks: &[Chunk],
        replay: &mut Replay,
        predecessor: Hash,
        key: &SigningKey,
    ) -> Result<(Attestation, Vec<ProofReport>), checker::attestation::AttestationFault> {
        let statement = Statement::of(chunks)?;
        let mut statistics = ProofStatistics::default();
        let (mut verdict, mut patterns, mut reports) = (Verdict::Proved, BTreeSet::new(), Vec::new());
        for batch in group_by_batch(chunks) {
            let report = self.check_batch(&batch, replay);
            statistics.add(&report.statistics);
            patterns.extend(&report.pattern_digests);
            verdict = report.verdict.clone();
            reports.push(report);
            if !verdict.is_proved() {
                break;
            }
        }
        let versions =
            Versions { checker: CHECKER_VERSION, encoder: ENCODER_VERSION, solver: solver_version().to_owned() };
        let patterns = patterns.into_iter().collect();
        let findings = Findings { statement, verdict, versions, patterns, statistics, predecessor };
        Ok((findings.sign(key), reports))
    }
}

/// Groups consecutive chunks by their batch.
pub fn group_by_batch(chunks: &[Chunk]) -> impl Iterator<Item = Vec<&Chunk>> {
    chunks.chunk_by(|one, next| one.batch == next.batch).map(|batch| batch.iter().collect())
}

impl TimedQuery {
    fn new(digest: Hash, pattern: &Pattern, proved: bool, started: Instant) -> Self {
        Self {
            pattern_digest: digest,
            transaction_count: pattern.transaction_count(),
            is_cache_audit: false,
            is_proved: proved,
            duration: started.elapsed(),
        }
    }
}

fn inconclusive_finding(chunks: &[&Chunk], instance: &ProofObligation, reason: &str) -> Finding {
    let entry = chunks.iter().flat_map(|chunk| &chunk.entries).nth(instance.first_transaction_index);
    let subject =
        entry.map_or_else(|| "the batch".to_owned(), |it| format!("transaction {} = {}", it.sequence, it.id()));
    Finding::Inconclusive(format!("the solver could not decide {subject}: {reason}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use testing::fixture;
    use testing::sample_history::{SampleHistory, forgeries};

    /// Returns forged chunks, and a prover whose cache wrongly contains their patterns as proved.
    fn prover_with_tampered_cache(audit_every: u64) -> (Vec<Chunk>, Prover) {
        let history = SampleHistory::new();
        let forgery = forgeries().into_iter().find(|forgery| forgery.name == "both spenders of one output committed");
        let chunks = forgery.map(|forgery| (forgery.forge)(&history)).unwrap_or_default();
        let mut prover =
            Prover::new(ProverSettings { transactions_per_cache_audit: audit_every, ..ProverSettings::default() });
        for chunk in &chunks {
            for used in Decomposition::from_chunks(&[chunk], false, 0).patterns {
                prover.cache.insert(&used.pattern, used.pattern.digest());
            }
        }
        (chunks, prover)
    }

    #[test]
    fn only_the_replay_can_refute_and_the_solver_cannot_override_it() {
        let refuted = |description| {
            Verdict::Refuted(Box::new(checker::Counterexample::new(checker::Invariant::Outcome, description)))
        };
        let undecided = Verdict::Inconclusive("resource limit".to_owned());
        for solver_verdict in [Verdict::Proved, refuted("by the solver"), undecided.clone()] {
            assert_eq!(combine_verdicts(&refuted("by the replay"), &solver_verdict), refuted("by the replay"));
            assert_eq!(combine_verdicts(&undecided, &solver_verdict), undecided);
        }
        assert_eq!(combine_verdicts(&Verdict::Proved, &undecided), undecided);
        let objection = combine_verdicts(&Verdict::Proved, &refuted("by the solver"));
        assert!(
            matches!(&objection, Verdict::Inconclusive(description) if description.contains("fault in the prover")),
            "{objection}"
        );
    }

    #[test]
    fn nothing_is_proved_without_the_lemmas() {
        let mut prover =
            Prover { proved_lemma_count: Err("unproved".to_owned()), ..Prover::new(ProverSettings::default()) };
        let report = prover.check_chunk(&SampleHistory::new().honest_chunks()[0], &mut fixture::genesis_replay());
        assert_eq!(report.verdict, Verdict::Inconclusive("unproved".to_owned()));
    }

    #[test]
    fn an_audit_detects_a_wrongly_cached_pattern_and_clears_the_cache() {
        let (chunks, mut prover) = prover_with_tampered_cache(1);
        let found = chunks.iter().map(|chunk| prover.solve_chunk(chunk, false).verdict);
        let found = found.into_iter().find(|verdict| !verdict.is_proved());
        assert!(matches!(found, Some(Verdict::Refuted(_))), "{found:?}");
        assert!(prover.cache.is_empty(), "a failed audit clears the cache");
    }

    #[test]
    fn the_replay_refutes_a_forgery_that_a_tampered_cache_accepts() {
        let (chunks, mut prover) = prover_with_tampered_cache(0);
        let all_proved = chunks.iter().all(|chunk| prover.solve_chunk(chunk, false).verdict.is_proved());
        assert!(all_proved, "without audits the cache is believed");
        let mut replay = fixture::genesis_replay();
        let verdicts: Vec<Verdict> =
            chunks.iter().map(|chunk| prover.check_chunk(chunk, &mut replay).verdict).collect();
        assert!(verdicts.iter().any(|verdict| matches!(verdict, Verdict::Refuted(_))), "{verdicts:?}");
    }
}

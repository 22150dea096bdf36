//! The proof of a chunk. The replay and the solver check the same evidence independently.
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

use self::explain::explain;
use crate::abstraction::Instance;
use crate::cache::PatternCache;
use crate::decomposition::{Decomposition, UsedPattern};
use crate::encode::encode;
use crate::pattern::{ENCODER_VERSION, Pattern};
use crate::solver::{ObligationSolver, SolverAnswer, SolverSettings, SolverStatistics};
use crate::version::solver_version;

/// Settings of a prover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProverSettings {
    /// The memory limit of the pattern cache. A pattern takes about 250 bytes.
    pub cache_bytes_max: usize,
    /// One in this many transactions is audited: proved in full and with its actual amounts, bypassing the cache.
    /// 0 disables audits.
    pub audit_every: u64,
    /// The limits of the solver.
    pub solver: SolverSettings,
}

impl Default for ProverSettings {
    fn default() -> Self {
        Self { cache_bytes_max: 16 * 1024 * 1024, audit_every: 5_000, solver: SolverSettings::default() }
    }
}

/// The solver's findings about a chunk.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SolverReport {
    /// The verdict, assuming that the claimed state before the chunk is right.
    pub verdict: Verdict,
    /// Digests of the patterns that were used.
    pub patterns: BTreeSet<Hash>,
    /// The work that it took.
    pub statistics: ProofStatistics,
    /// The answers of the solver, in order.
    pub answers: Vec<TimedAnswer>,
    /// The chunk's entries for which the solver was called, because of a cache miss or an audit.
    pub solved_entries: BTreeSet<usize>,
}

/// An answer of the solver, with its duration.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TimedAnswer {
    /// The digest of the pattern.
    pub pattern: Hash,
    /// Number of transactions in the pattern.
    pub transactions: usize,
    /// Whether this was an audit: a known pattern, proved again with its real amounts.
    pub audit: bool,
    /// Whether the pattern was proved.
    pub proved: bool,
    /// Time for building the formula and for the answer, including retries.
    pub took: Duration,
}

/// A proof obligation that any solver can check.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Obligation {
    /// The digest of the pattern.
    pub pattern: Hash,
    /// The negated claim as SMT-LIB 2. It is proved if a solver answers `unsat`.
    pub smt_lib: String,
}

/// The findings of both the linear checker and the solver.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProofReport {
    /// Proved only if both agree.
    pub verdict: Verdict,
    /// The linear checker's verdict.
    pub by_replay: Verdict,
    /// The solver's verdict.
    pub by_solver: Verdict,
    /// Digests of the patterns that were used.
    pub patterns: BTreeSet<Hash>,
    /// The work that it took.
    pub statistics: ProofStatistics,
    /// The answers of the solver, in order.
    pub answers: Vec<TimedAnswer>,
}

/// A prover for the calling thread, with its solver and its pattern cache.
#[derive(Debug)]
pub struct Prover {
    audit_every: u64,
    solver: ObligationSolver,
    cache: PatternCache,
}

/// The verdict on evidence for which the replay and the solver have each given theirs.
pub(crate) fn combine(by_replay: &Verdict, by_solver: &Verdict) -> Verdict {
    match (by_replay, by_solver) {
        (Verdict::Proved, Verdict::Refuted(objection)) => Verdict::Inconclusive(format!(
            "the replay accepts the batch but the solver objects, which points to a fault in the prover. Objection: {objection}"
        )),
        (Verdict::Proved, _) => by_solver.clone(),
        _ => by_replay.clone(),
    }
}

impl Prover {
    /// Creates a prover with an empty cache.
    #[must_use]
    pub fn new(settings: ProverSettings) -> Self {
        Self {
            audit_every: settings.audit_every,
            solver: ObligationSolver::new(settings.solver),
            cache: PatternCache::new(settings.cache_bytes_max),
        }
    }

    /// The patterns proved so far.
    #[must_use]
    pub const fn cache(&self) -> &PatternCache {
        &self.cache
    }

    /// Counters of the solver.
    #[must_use]
    pub const fn solver_statistics(&self) -> SolverStatistics {
        self.solver.statistics()
    }

    /// Judges a chunk by the replay and by the solver. If the replay accepts the chunk, it advances past it.
    pub fn judge(&mut self, chunk: &Chunk, replay: &mut Replay) -> ProofReport {
        let started = Instant::now();
        let by_replay = match replay.accept(chunk) {
            Ok(_) => Verdict::Proved,
            Err(finding) => finding.into(),
        };
        let solver = self.judge_by_solver(chunk, by_replay.is_proved());
        let verdict = combine(&by_replay, &solver.verdict);
        let statistics = ProofStatistics { total_us: micros(started.elapsed()), ..solver.statistics };
        let SolverReport { verdict: by_solver, patterns, answers, .. } = solver;
        ProofReport { verdict, by_replay, by_solver, patterns, statistics, answers }
    }

    /// Judges a chunk without the replay. If the replay has accepted it, stateless validation is not repeated.
    pub fn judge_by_solver(&mut self, chunk: &Chunk, replay_accepts: bool) -> SolverReport {
        self.judge_decomposed(chunk, &Decomposition::of(chunk, replay_accepts, self.audit_every))
    }

    /// Like [`Self::judge_by_solver`], for a chunk that is already decomposed.
    pub(crate) fn judge_decomposed(&mut self, chunk: &Chunk, decomposition: &Decomposition) -> SolverReport {
        let (started, before) = (Instant::now(), self.solver.statistics());
        let mut report = SolverReport {
            verdict: Verdict::Proved,
            patterns: BTreeSet::new(),
            statistics: ProofStatistics::default(),
            answers: Vec::new(),
            solved_entries: BTreeSet::new(),
        };
        if let Err(finding) = self.prove(chunk, decomposition, &mut report) {
            report.verdict = finding.into();
        }
        let after = self.solver.statistics();
        report.statistics = ProofStatistics {
            transactions: count(chunk.entries.len()),
            chunks: 1,
            components: count(decomposition.components),
            windows: decomposition.patterns.iter().map(|used| count(used.uses.len())).sum(),
            solver_checks: after.checks - before.checks,
            solver_unknown: after.unknown - before.unknown,
            undecided: u64::from(matches!(report.verdict, Verdict::Inconclusive(_))),
            solver_us: micros(after.time.saturating_sub(before.time)),
            total_us: micros(started.elapsed() + decomposition.took),
            ..report.statistics
        };
        report
    }

    fn prove(
        &mut self,
        chunk: &Chunk,
        decomposition: &Decomposition,
        report: &mut SolverReport,
    ) -> Result<(), Finding> {
        for used in &decomposition.patterns {
            self.prove_pattern(chunk, used, report)?;
        }
        for instance in &decomposition.audits {
            // a failed audit contradicts a cached lemma, so no other lemma is trusted either
            self.audit(chunk, instance, report).inspect_err(|_| self.cache.clear())?;
        }
        decomposition.defect.clone().map_or(Ok(()), Err)
    }

    /// Proves a canonical pattern for each use until it is cached.
    fn prove_pattern(&mut self, chunk: &Chunk, used: &UsedPattern, report: &mut SolverReport) -> Result<(), Finding> {
        let UsedPattern { pattern, first, uses } = used;
        for (done, entry) in uses.iter().enumerate() {
            if let Some(digest) = self.cache.find(pattern) {
                report.statistics.pattern_hits += count(uses.len() - done);
                report.patterns.insert(digest);
                break;
            }
            report.statistics.pattern_misses += 1;
            report.solved_entries.insert(*entry);
            let (started, digest) = (Instant::now(), pattern.digest());
            let answer = self.solver.decide(&encode(pattern, &[]));
            report.answers.push(TimedAnswer::of(digest, first, &answer, started));
            self.require_proved(chunk, first, answer)?;
            report.patterns.insert(digest);
            if self.cache.admits(pattern) {
                self.check_hypotheses(chunk, first)?;
                self.cache.insert(pattern, digest);
            }
        }
        Ok(())
    }

    fn audit(&mut self, chunk: &Chunk, instance: &Instance, report: &mut SolverReport) -> Result<(), Finding> {
        report.statistics.audits += 1;
        report.solved_entries.insert(instance.entries.start);
        let (started, digest) = (Instant::now(), instance.pattern.canonical().digest());
        let answer = self.solver.decide(&encode(&instance.pattern, &instance.amounts));
        report.answers.push(TimedAnswer { audit: true, ..TimedAnswer::of(digest, instance, &answer, started) });
        self.require_proved(chunk, instance, answer)?;
        self.check_hypotheses(chunk, instance)
    }

    /// Has the solver confirm that the actual amounts satisfy the hypotheses of a balance or transition, so that its proof is
    /// not vacuous. The hypotheses of other patterns are independent facts, which cannot contradict each other.
    fn check_hypotheses(&mut self, chunk: &Chunk, instance: &Instance) -> Result<(), Finding> {
        let has_amounts = matches!(instance.pattern, Pattern::Balance(_) | Pattern::Transition(_));
        if has_amounts && self.solver.can_hold(&encode(&instance.pattern, &instance.amounts)) != Some(true) {
            return Err(undecided(chunk, instance, "its amounts were not shown to satisfy their pattern"));
        }
        Ok(())
    }

    fn require_proved(&mut self, chunk: &Chunk, instance: &Instance, answer: SolverAnswer) -> Result<(), Finding> {
        match answer {
            SolverAnswer::Proved => Ok(()),
            SolverAnswer::Unknown(reason) => Err(undecided(chunk, instance, &reason)),
            // only the full pattern shows which output or member is concerned
            SolverAnswer::Refuted(_) => {
                if let SolverAnswer::Refuted(labels) = self.solver.decide(&encode(&instance.pattern, &instance.amounts))
                    && let Some(label) = labels.first()
                {
                    return Err(explain(chunk, instance, *label).into());
                }
                Err(undecided(chunk, instance, "a counterexample to its pattern was not confirmed"))
            }
        }
    }

    /// The distinct obligations of a chunk.
    ///
    /// # Errors
    /// The evidence is too malformed to have obligations.
    pub fn export(&self, chunk: &Chunk) -> Result<Vec<Obligation>, Finding> {
        let Decomposition { patterns, defect, .. } = Decomposition::of(chunk, false, 0);
        if let Some(defect) = defect.filter(|_| patterns.is_empty()) {
            return Err(defect);
        }
        let obligation = |used: &UsedPattern| Obligation {
            pattern: used.pattern.digest(),
            smt_lib: self.solver.export(&encode(&used.pattern, &[])),
        };
        Ok(patterns.iter().map(obligation).collect())
    }

    /// Judges a sequence of whole batches and signs the findings. Stops at the first chunk that is not proved.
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
        for chunk in chunks {
            let report = self.judge(chunk, replay);
            statistics.add(&report.statistics);
            patterns.extend(&report.patterns);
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

impl TimedAnswer {
    fn of(pattern: Hash, instance: &Instance, answer: &SolverAnswer, started: Instant) -> Self {
        let (transactions, proved) = (instance.entries.len(), *answer == SolverAnswer::Proved);
        Self { pattern, transactions, audit: false, proved, took: started.elapsed() }
    }
}

fn undecided(chunk: &Chunk, instance: &Instance, reason: &str) -> Finding {
    let entry = &chunk.entries[instance.entries.start];
    Finding::Inconclusive(format!(
        "the solver could not decide transaction {} = {}: {reason}",
        entry.sequence,
        entry.id()
    ))
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

fn count(length: usize) -> u64 {
    u64::try_from(length).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use testing::fixture;
    use testing::scene::{Scene, lies};

    /// The chunks of a lie, and a prover whose cache wrongly contains their patterns as proved.
    fn tampered(audit_every: u64) -> (Vec<Chunk>, Prover) {
        let scene = Scene::new();
        let lie = lies().into_iter().find(|lie| lie.name == "both spenders of one output committed");
        let chunks = lie.map(|lie| (lie.tell)(&scene)).unwrap_or_default();
        let mut prover = Prover::new(ProverSettings { audit_every, ..ProverSettings::default() });
        for chunk in &chunks {
            for used in Decomposition::of(chunk, false, 0).patterns {
                prover.cache.insert(&used.pattern, used.pattern.digest());
            }
        }
        (chunks, prover)
    }

    #[test]
    fn only_the_replay_can_refute_and_its_refutation_always_stands() {
        let refuted =
            |words| Verdict::Refuted(Box::new(checker::Counterexample::new(checker::Invariant::Outcome, words)));
        let undecided = Verdict::Inconclusive("resource limit".to_owned());
        for by_solver in [Verdict::Proved, refuted("by the solver"), undecided.clone()] {
            assert_eq!(combine(&refuted("by the replay"), &by_solver), refuted("by the replay"));
            assert_eq!(combine(&undecided, &by_solver), undecided);
        }
        assert_eq!(combine(&Verdict::Proved, &undecided), undecided);
        let objection = combine(&Verdict::Proved, &refuted("by the solver"));
        assert!(
            matches!(&objection, Verdict::Inconclusive(words) if words.contains("fault in the prover")),
            "{objection}"
        );
    }

    #[test]
    fn an_audit_finds_a_false_lemma_and_clears_the_cache() {
        let (chunks, mut prover) = tampered(1);
        let found = chunks.iter().map(|chunk| prover.judge_by_solver(chunk, false).verdict);
        let found = found.into_iter().find(|verdict| !verdict.is_proved());
        assert!(matches!(found, Some(Verdict::Refuted(_))), "{found:?}");
        assert!(prover.cache.is_empty(), "what was kept is not believed any more");
    }

    #[test]
    fn a_tampered_cache_alone_proves_nothing_because_the_replay_judges_too() {
        let (chunks, mut prover) = tampered(0);
        let believed = chunks.iter().all(|chunk| prover.judge_by_solver(chunk, false).verdict.is_proved());
        assert!(believed, "without audits the cache is believed");
        let mut replay = fixture::genesis();
        let verdicts: Vec<Verdict> = chunks.iter().map(|chunk| prover.judge(chunk, &mut replay).verdict).collect();
        assert!(verdicts.iter().any(|verdict| matches!(verdict, Verdict::Refuted(_))), "{verdicts:?}");
    }
}

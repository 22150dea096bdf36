//! Solves the patterns of a chunk on any thread, before the [`Prover`] takes the chunk in order.
//!
//! Only the usual case is handled ahead: every pattern is proved at the first attempt. The prover itself decides refutations, retries
//! and audits, and counts cache hits in order. So a report does not depend on the number of threads, apart from its durations.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

use checker::attestation::ProofStatistics;
use checker::{Chunk, Verdict};
use ledger::Hash;

use super::{Prover, ProverSettings, SolverReport, count, micros};
use crate::abstraction::Abstraction;
use crate::cache::PatternCache;
use crate::encode::encode;
use crate::pattern::PatternKey;
use crate::solver::{ObligationSolver, SolverAnswer};

/// A chunk that the replay has accepted, and all of whose patterns are proved.
#[derive(Debug)]
pub(crate) struct SolvedChunk {
    /// The pattern of each window, and its digest.
    windows: Vec<(PatternKey, Hash)>,
    components: usize,
    solver_time: Duration,
    total_time: Duration,
}

impl SolvedChunk {
    /// `proved` is shared by all threads. `None` leaves the chunk to the prover.
    pub(crate) fn of(
        chunk: &Chunk,
        settings: &ProverSettings,
        solver: &mut ObligationSolver,
        proved: &Mutex<PatternCache>,
    ) -> Option<Self> {
        let (began, solver_before) = (Instant::now(), solver.statistics().time);
        let proved = || proved.lock().unwrap_or_else(PoisonError::into_inner);
        super::check_real_time(chunk).ok()?;
        let abstraction = Abstraction::of_judged(chunk, true).ok()?;
        let mut windows = Vec::new();
        for window in settings.windows(&abstraction) {
            let key = window.pattern.key();
            let known = proved().find(&key);
            let digest = known.or_else(|| {
                let is_proved = solver.decide(&encode(&key.pattern()?, None)) == SolverAnswer::Proved;
                is_proved.then(|| key.digest()).inspect(|digest| proved().insert(key.clone(), *digest))
            })?;
            windows.push((key, digest));
        }
        let solver_time = solver.statistics().time.saturating_sub(solver_before);
        Some(Self { windows, components: abstraction.components(), solver_time, total_time: began.elapsed() })
    }
}

impl Prover {
    /// The report of [`Self::judge_by_solver`], from work that was done ahead. `None` if the chunk may be due for an audit, or an audit
    /// has ever failed.
    pub(crate) fn adopt(&mut self, chunk: &Chunk, solved: &SolvedChunk) -> Option<SolverReport> {
        let (windows, audits) = (count(solved.windows.len()), |uses: u64| uses.checked_div(self.settings.audit_every));
        if audits(self.uses) != audits(self.uses + windows) || self.has_failed_audit {
            return None;
        }
        let mut pattern_misses = 0;
        for (key, digest) in &solved.windows {
            if self.cache.find(key).is_none() {
                self.cache.insert(key.clone(), *digest);
                pattern_misses += 1;
            }
        }
        self.uses += windows - pattern_misses;
        let statistics = ProofStatistics {
            transactions: count(chunk.entries.len()),
            chunks: 1,
            components: count(solved.components),
            windows,
            pattern_hits: windows - pattern_misses,
            pattern_misses,
            solver_checks: pattern_misses,
            solver_us: micros(solved.solver_time),
            total_us: micros(solved.total_time),
            ..ProofStatistics::default()
        };
        let patterns = solved.windows.iter().map(|(_, digest)| *digest).collect();
        Some(SolverReport { verdict: Verdict::Proved, patterns, statistics, answers: Vec::new() })
    }
}

#[cfg(test)]
mod tests {
    use testing::scene::{Scene, lies};

    use super::*;

    #[test]
    fn solving_ahead_in_another_order_changes_no_report() {
        let (scene, settings) = (Scene::new(), ProverSettings { audit_every: 7, ..ProverSettings::default() });
        let lie = lies().into_iter().find(|lie| lie.name == "both spenders of one output committed");
        let chunks = [scene.honest(), scene.honest(), lie.map(|lie| (lie.tell)(&scene)).unwrap_or_default()].concat();
        let (mut solver, proved) = (ObligationSolver::new(settings.solver), Mutex::default());
        let solved: Vec<_> =
            chunks.iter().rev().map(|it| SolvedChunk::of(it, &settings, &mut solver, &proved)).collect();
        let ([mut alone, mut helped], mut adopted, mut refuted) = ([settings; 2].map(Prover::new), 0, 0);
        let untimed = |it: SolverReport| {
            (it.verdict.is_proved(), it.patterns, ProofStatistics { solver_us: 0, total_us: 0, ..it.statistics })
        };
        for (chunk, solved) in chunks.iter().zip(solved.iter().rev()) {
            let report = solved.as_ref().and_then(|solved| helped.adopt(chunk, solved)).inspect(|_| adopted += 1);
            let report = report.unwrap_or_else(|| helped.judge_by_solver(chunk, true));
            refuted += usize::from(!report.verdict.is_proved());
            assert_eq!(untimed(report), untimed(alone.judge_by_solver(chunk, true)));
        }
        assert!(adopted > 0 && refuted > 0, "{adopted} adopted, {refuted} refuted");
    }
}

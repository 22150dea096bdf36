//! The proof of a chunk. The linear checker and the solver judge the same evidence independently. The chunk is proved
//! only if both accept it.

mod ahead;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use checker::attestation::{Findings, ProofStatistics, Versions};
use checker::collect::Collected;
use checker::replay::Accepted;
use checker::{
    Attestation, CHECKER_VERSION, Chunk, Counterexample, Finding, Invariant, Replay, Statement, Verdict, realtime,
};
use ledger::Hash;
use ledger::signature::SigningKey;

pub(crate) use self::ahead::SolvedChunk;
use crate::abstraction::{Abstraction, Window};
use crate::cache::PatternCache;
use crate::encode::{Amounts, Label, encode};
use crate::pattern::{ENCODER_VERSION, FatePattern, OutcomePattern, Pattern, Spender};
use crate::solver::{ObligationSolver, SolverAnswer, SolverSettings, SolverStatistics};
use crate::step::{StepBounds, StepLemmas};
use crate::version::solver_version;

/// Settings of a prover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ProverSettings {
    /// Most units per window.
    pub window_units: usize,
    /// The same if a component has more than `chain_units` units, because many patterns of such a chain are new.
    pub chain_window_units: usize,
    /// Number of units above which a component counts as a long chain.
    pub chain_units: usize,
    /// Most patterns kept in the cache.
    pub patterns_max: usize,
    /// One in this many uses of known patterns is proved again with its real amounts; 0 for none. Each such audit
    /// takes Z3 most of a millisecond.
    pub audit_every: u64,
    /// The limits of the solver.
    pub solver: SolverSettings,
    /// The largest shapes for which step lemmas are proved at the start.
    pub steps: StepBounds,
}

impl Default for ProverSettings {
    fn default() -> Self {
        Self {
            window_units: 8,
            chain_window_units: 1,
            chain_units: 8,
            patterns_max: crate::cache::PATTERNS_MAX,
            audit_every: 5_000,
            solver: SolverSettings::default(),
            steps: StepBounds::default(),
        }
    }
}

impl ProverSettings {
    /// Splits the components into windows. They are shorter if there is a long chain.
    fn windows(&self, abstraction: &Abstraction<'_>) -> Vec<Window> {
        let Self { window_units, chain_window_units, chain_units, .. } = *self;
        abstraction.windows(if abstraction.longest() > chain_units { chain_window_units } else { window_units })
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
    /// The transactions of the pattern, by their positions in the chunk.
    pub entries: Vec<usize>,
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

/// A prover for the calling thread, with its solver, proved patterns and step lemmas.
#[derive(Debug)]
pub struct Prover {
    settings: ProverSettings,
    solver: ObligationSolver,
    cache: PatternCache,
    steps: StepLemmas,
    uses: u64,
    has_failed_audit: bool,
}

/// The result for a window.
enum WindowResult {
    Proved(Hash),
    Refuted(Box<Counterexample>),
    Undecided(String),
}

impl Prover {
    /// Creates a prover with an empty cache, and proves the step lemmas.
    #[must_use]
    pub fn new(settings: ProverSettings) -> Self {
        Self {
            settings,
            solver: ObligationSolver::new(settings.solver),
            cache: PatternCache::new(settings.patterns_max),
            steps: StepLemmas::prove(&settings.steps, &SolverSettings::default()),
            uses: 0,
            has_failed_audit: false,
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

    /// Loads stored patterns. Each one is proved again.
    ///
    /// # Errors
    /// The bytes are not a stored cache.
    pub fn load(&mut self, bytes: &[u8]) -> std::io::Result<crate::cache::Loaded> {
        self.cache.load(bytes, &mut self.solver)
    }

    /// Judges a chunk by the replay and by the solver. If the replay accepts the chunk, it advances past it.
    pub fn judge(&mut self, chunk: &Chunk, replay: &mut Replay) -> ProofReport {
        self.judge_with(chunk, |chunk| replay.accept(chunk))
    }

    /// The same for a chunk that was collected by this process.
    pub fn judge_collected(&mut self, collected: &Collected, replay: &mut Replay) -> ProofReport {
        self.judge_with(collected.chunk(), |_| replay.accept_collected(collected))
    }

    fn judge_with(&mut self, chunk: &Chunk, accept: impl FnOnce(&Chunk) -> Result<Accepted, Finding>) -> ProofReport {
        let started = Instant::now();
        let by_replay = match accept(chunk) {
            Ok(_) => Verdict::Proved,
            Err(finding) => finding.into(),
        };
        let solver = self.judge_by_solver(chunk, by_replay.is_proved());
        let verdict = match (&by_replay, &solver.verdict) {
            (Verdict::Proved, by_solver) => by_solver.clone(),
            (by_replay, _) => by_replay.clone(),
        };
        let statistics = ProofStatistics { total_us: micros(started.elapsed()), ..solver.statistics };
        let SolverReport { verdict: by_solver, patterns, answers, .. } = solver;
        ProofReport { verdict, by_replay, by_solver, patterns, statistics, answers }
    }

    /// Judges a chunk only by real time and by the solver. If the solver finds no answer for a transaction, its step
    /// lemma replaces the answer, provided that the replay accepted the chunk.
    pub fn judge_by_solver(&mut self, chunk: &Chunk, replay_accepts: bool) -> SolverReport {
        let started = Instant::now();
        let before = self.solver.statistics();
        let mut report = SolverReport {
            verdict: Verdict::Proved,
            patterns: BTreeSet::new(),
            statistics: ProofStatistics {
                transactions: count(chunk.entries.len()),
                chunks: 1,
                ..ProofStatistics::default()
            },
            answers: Vec::new(),
        };
        if let Err(finding) = self.prove(chunk, replay_accepts, &mut report) {
            report.verdict = finding.into();
        }
        let after = self.solver.statistics();
        report.statistics.solver_checks = after.checks - before.checks;
        report.statistics.solver_unknown = after.unknown - before.unknown;
        report.statistics.solver_us = micros(after.time.saturating_sub(before.time));
        report.statistics.total_us = micros(started.elapsed());
        report
    }

    fn prove(&mut self, chunk: &Chunk, replay_accepts: bool, report: &mut SolverReport) -> Result<(), Finding> {
        check_real_time(chunk)?;
        let abstraction = Abstraction::of_judged(chunk, replay_accepts)?;
        let windows = self.settings.windows(&abstraction);
        report.statistics.components = count(abstraction.components());
        report.statistics.windows = count(windows.len());
        let mut open = None;
        for window in &windows {
            match self.window(&abstraction, window, replay_accepts, report) {
                WindowResult::Proved(digest) => {
                    report.patterns.insert(digest);
                }
                WindowResult::Refuted(counterexample) => return Err(Finding::Refuted(counterexample)),
                WindowResult::Undecided(reason) => {
                    report.statistics.undecided += 1;
                    open.get_or_insert(reason);
                }
            }
        }
        open.map_or(Ok(()), |reason| Err(Finding::Inconclusive(reason)))
    }

    fn window(
        &mut self,
        abstraction: &Abstraction<'_>,
        window: &Window,
        replay_accepts: bool,
        report: &mut SolverReport,
    ) -> WindowResult {
        match self.lemma(abstraction, window, report) {
            WindowResult::Undecided(_) if window.entries.len() > 1 && window.pattern.units.len() > 1 => {
                let mut last = None;
                for single in abstraction.singles(window) {
                    let decided = match self.lemma(abstraction, &single, report) {
                        WindowResult::Undecided(reason) => self.by_steps(abstraction, &single, replay_accepts, reason),
                        decided @ (WindowResult::Proved(_) | WindowResult::Refuted(_)) => decided,
                    };
                    match decided {
                        WindowResult::Proved(digest) => {
                            report.patterns.insert(digest);
                            last = Some(digest);
                        }
                        WindowResult::Refuted(_) | WindowResult::Undecided(_) => return decided,
                    }
                }
                last.map_or_else(
                    || WindowResult::Undecided("a window without transactions".to_owned()),
                    WindowResult::Proved,
                )
            }
            WindowResult::Undecided(reason) => self.by_steps(abstraction, window, replay_accepts, reason),
            decided @ (WindowResult::Proved(_) | WindowResult::Refuted(_)) => decided,
        }
    }

    /// Decides a single transaction for which the solver found no answer. If the step lemma of its shape was proved,
    /// the replay's conditions are equivalent to the serial rule, so the replay's verdict suffices.
    fn by_steps(
        &self,
        abstraction: &Abstraction<'_>,
        window: &Window,
        replay_accepts: bool,
        reason: String,
    ) -> WindowResult {
        let covered = |member: &crate::pattern::MemberPattern| {
            self.steps.covers(member.inputs.len(), member.references.len(), member.outputs.len())
        };
        if replay_accepts
            && window.pattern.units.len() == 1
            && window.pattern.members().count() == 1
            && window.pattern.members().all(covered)
        {
            return WindowResult::Proved(self.steps.digest());
        }
        let entries = window.entries.iter().filter_map(|place| abstraction.chunk().entries.get(*place));
        let named: Vec<String> = entries.map(|entry| format!("{} = {}", entry.sequence, entry.id())).collect();
        WindowResult::Undecided(format!("{reason}; undecided: transactions {}", named.join(", ")))
    }

    fn lemma(&mut self, abstraction: &Abstraction<'_>, window: &Window, report: &mut SolverReport) -> WindowResult {
        let key = window.pattern.key();
        if let Some(digest) = self.cache.find(&key) {
            report.statistics.pattern_hits += 1;
            self.uses += 1;
            let due = self.settings.audit_every > 0 && self.uses.is_multiple_of(self.settings.audit_every);
            return if due { self.audit(abstraction, window, digest, report) } else { WindowResult::Proved(digest) };
        }
        report.statistics.pattern_misses += 1;
        // the formula is built from the key, so that the proof covers exactly what the key will find
        let Some(pattern) = key.pattern() else {
            return WindowResult::Undecided("a pattern that its key does not give back".to_owned());
        };
        let digest = key.digest();
        match self.solve(&pattern, None, digest, report) {
            SolverAnswer::Proved => {
                self.cache.insert(key, digest);
                WindowResult::Proved(digest)
            }
            SolverAnswer::Refuted(labels) => WindowResult::Refuted(Box::new(explain(abstraction, window, &labels))),
            SolverAnswer::Unknown(reason) => WindowResult::Undecided(reason),
        }
    }

    /// Proves a use of a known pattern again with its real amounts. If it is refuted, the lemma was wrong, and the whole
    /// cache is dropped.
    fn audit(
        &mut self,
        abstraction: &Abstraction<'_>,
        window: &Window,
        digest: Hash,
        report: &mut SolverReport,
    ) -> WindowResult {
        report.statistics.audits += 1;
        let amounts = abstraction.amounts(window);
        if self.solver.can_hold(&encode(&window.pattern, Some(&amounts))) == Some(false) {
            self.cache.clear();
            self.has_failed_audit = true;
            return WindowResult::Undecided("the amounts do not satisfy the hypotheses of their pattern".to_owned());
        }
        match self.solve(&window.pattern, Some(&amounts), digest, report) {
            SolverAnswer::Proved => WindowResult::Proved(digest),
            SolverAnswer::Refuted(labels) => {
                self.cache.clear();
                self.has_failed_audit = true;
                WindowResult::Refuted(Box::new(explain(abstraction, window, &labels)))
            }
            SolverAnswer::Unknown(reason) => WindowResult::Undecided(reason),
        }
    }

    fn solve(
        &mut self,
        pattern: &Pattern,
        amounts: Option<&Amounts>,
        digest: Hash,
        report: &mut SolverReport,
    ) -> SolverAnswer {
        let started = Instant::now();
        let answer = self.solver.decide(&encode(pattern, amounts));
        report.answers.push(TimedAnswer {
            pattern: digest,
            transactions: pattern.members().count(),
            audit: amounts.is_some(),
            proved: answer == SolverAnswer::Proved,
            took: started.elapsed(),
        });
        answer
    }

    /// The obligations of a chunk, one for each window.
    ///
    /// # Errors
    /// The evidence is malformed.
    pub fn export(&self, chunk: &Chunk) -> Result<Vec<Obligation>, Finding> {
        let windows = self.settings.windows(&Abstraction::of(chunk)?);
        let obligation = |window: Window| Obligation {
            pattern: window.pattern.key().digest(),
            smt_lib: self.solver.export(&encode(&window.pattern, None)),
            entries: window.entries,
        };
        Ok(windows.into_iter().map(obligation).collect())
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

fn check_real_time(chunk: &Chunk) -> Result<(), Finding> {
    let stamps = chunk.entries.iter().map(|entry| realtime::Stamped {
        id: entry.id(),
        sequence: entry.sequence,
        invoked: entry.invoked,
        responded: entry.responded,
    });
    realtime::scan(chunk.before.real_time, stamps).map(drop).map_err(Finding::Refuted)
}

/// Explains a model in words: the first wrong claim, its transaction, and the other transactions that name the output
/// concerned.
fn explain(abstraction: &Abstraction<'_>, window: &Window, labels: &[Label]) -> Counterexample {
    let chunk = abstraction.chunk();
    let Some(label) = labels.first() else {
        return Counterexample::new(Invariant::Outcome, "a claim differs, and the model does not show which");
    };
    let entry = |member: u16| window.entries.get(usize::from(member)).and_then(|place| chunk.entries.get(*place));
    let members: Vec<_> = window.pattern.members().collect();
    let concerned = label.output.or_else(|| {
        let member = members.get(usize::from(label.member?))?;
        let inputs = member.inputs.iter().map(|input| input.output);
        let named: Vec<u16> = inputs.chain(member.references.iter().copied()).collect();
        named.get(usize::from(label.input.unwrap_or_default())).copied()
    });
    let message = match (label.member.and_then(entry), label.member.and_then(|member| members.get(usize::from(member))))
    {
        (Some(entry), Some(member)) => format!(
            "no serial execution gives transaction {} what is claimed of it ({}), whatever the amounts",
            entry.sequence,
            describe(member.outcome)
        ),
        _ => "no serial execution ends with what is claimed".to_owned(),
    };
    let mut counterexample = Counterexample::new(label.invariant, message);
    if let Some(entry) = label.member.and_then(entry) {
        counterexample = counterexample.naming(entry.id(), Some(entry.sequence));
    }
    if let Some(input) = label.input {
        counterexample = counterexample.at_input(input);
    }
    let Some(output) = concerned else { return counterexample };
    let touched = window.outputs.get(usize::from(output)).and_then(|place| chunk.touched.get(*place));
    if let Some(touched) = touched {
        counterexample = counterexample.about(touched.id);
    }
    for (number, member) in members.iter().enumerate() {
        let names = member.inputs.iter().any(|input| input.output == output)
            || member.outputs.iter().any(|created| created.output == output)
            || member.references.contains(&output);
        if let Some(entry) = u16::try_from(number).ok().and_then(entry).filter(|_| names) {
            counterexample = counterexample.naming(entry.id(), Some(entry.sequence));
        }
    }
    match (touched.map(|touched| touched.before), window.pattern.outputs.get(usize::from(output))) {
        (Some(checker::Fate::Spent { by }), Some(pattern))
            if pattern.before == FatePattern::Spent(Spender::Earlier) =>
        {
            counterexample.naming(by, None)
        }
        _ => counterexample,
    }
}

fn describe(outcome: OutcomePattern) -> String {
    format!("{outcome:?}")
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
            for window in Abstraction::of(chunk).expect("well formed").windows(8) {
                let key = window.pattern.key();
                let digest = key.digest();
                prover.cache.insert(key, digest);
            }
        }
        (chunks, prover)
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

//! Exports batches and lemmas as SMT-LIB 2 files for any solver. Each file asks for a counterexample, so `unsat` is a
//! proof.

use std::collections::HashSet;

use checker::{Chunk, Finding};
use z3::ast::{Bool, Int};
use z3::{SatResult, Solver};

use crate::abstraction::{
    ObligationSubject, ProofObligation, conflicting_transaction, for_each_obligation, outcome_name,
};
use crate::decomposition::Decomposition;
use crate::encode::{SymbolNames, encode, encode_with_names};
use crate::formula::Formula;
use crate::index::{BatchIndex, ObjectIdentity};
use crate::lemmas::lemmas;
use crate::pattern::{AccessRole, ENCODER_VERSION, Pattern};

const SMT_FILE_LEGEND: &str = "\
An object is an output, the terms of a trade, or a note such as a payment reference. Its state is 0 if it was never created,
W if writer W created it, and -W if writer W spent it. A result is 0 (passes), 1 (skipped with its group) or a rejection code.
Checks run in the order of their stage and then their index, and the first one that fails gives the result.
A flag is an object that records a freeze, a pause or an entry on an allow list. Its state is its number of grants.";

/// An SMT-LIB file with a single `check-sat` command.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SmtFile {
    /// The file name, without its extension.
    pub name: String,
    /// The SMT-LIB source text.
    pub text: String,
}

/// Exports each lemma as an SMT-LIB file.
#[must_use]
pub fn lemma_files() -> Vec<SmtFile> {
    let files = lemmas().into_iter().map(|lemma| {
        let mut script = SmtScript::new("UFLIA", &format!("Lemma {}: {}", lemma.name, lemma.statement));
        script.add_comment(&format!("Roles are numbered from 1: {:?}.", AccessRole::ALL));
        script.add_formula("", &lemma.formula, &lemma.hypotheses);
        script.finish(format!("lemma-{}", lemma.name))
    });
    files.collect()
}

/// The two files of a whole batch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchFiles {
    /// All obligations of the batch in one formula.
    pub proof: SmtFile,
    /// Shows that the facts in `proof` can all be true, because contradictory facts would also give `unsat`. `None` if
    /// they cannot.
    pub facts: Option<SmtFile>,
}

/// Exports a whole batch as one SMT-LIB formula with its actual amounts and log positions, without using windows or
/// patterns. Calls `progress` with the number of obligations written so far and the total number.
///
/// # Errors
/// The evidence is too malformed for all of its obligations to be extracted.
pub fn batch_files(chunks: &[&Chunk], progress: &dyn Fn(usize, usize)) -> Result<BatchFiles, Finding> {
    let (index, mut instances) = (BatchIndex::from_chunks(chunks)?, Vec::new());
    for_each_obligation(&index, chunks, false, &mut |instance| instances.push(instance.clone()))?;
    let batch = chunks.first().map_or(0, |chunk| chunk.batch);
    let head = chunks.last().and_then(|chunk| chunk.head).map(|head| head.hash().to_string()).unwrap_or_default();
    let identity = format!("Head: {head}\nEvidence digest: {}", Chunk::digest(chunks.iter().copied()));
    let title = format!(
        "Batch {batch}: is any claim about it wrong?\n{identity}\nAn attestation of this batch lists the same digest. To \
         regenerate this file, run `seriatim proof show {batch} --smt-lib DIRECTORY`.\nWithout the last assertion, the answer \
         must be sat, because contradictory facts would prove anything. facts-{batch}.smt2 checks that."
    );
    let (mut script, mut facts) = (SmtScript::new("QF_LIA", &title), Formula::default());
    for transaction in 0..index.transactions.len() {
        script.add_comment(&describe_transaction(&index, transaction));
    }
    for (number, instance) in instances.iter().enumerate() {
        let transactions = instance
            .transaction_index_per_element(&index)
            .into_iter()
            .map(|it| it.map(|it| transaction_symbol(&index, it)).unwrap_or_default());
        let names = SymbolNames { prefix: format!("o{number}_"), transaction_symbols: transactions.collect() };
        script.lines.push(String::new());
        script.add_comment(&describe_obligation(&index, instance));
        let formula = encode_with_names(instance, &names);
        script.add_formula(&names.prefix, &formula, &[]);
        facts.declarations.extend(formula.declarations);
        facts.assertions.extend(formula.assertions);
        progress(number + 1, instances.len());
    }
    let title = format!("Batch {batch}: do these values violate any fact in batch-{batch}.smt2?\n{identity}");
    let facts = satisfying_values(&facts, &title).map(|script| script.finish(format!("facts-{batch}")));
    Ok(BatchFiles { proof: script.finish(format!("batch-{batch}")), facts })
}

/// Defines every symbol as a value that satisfies the formula's assertions, and asks whether any assertion is false.
/// Like every other file, the result is thus `unsat` if all is well. Returns `None` if there are no such values.
fn satisfying_values(facts: &Formula, title: &str) -> Option<SmtScript> {
    let (solver, mut script) = (Solver::new(), SmtScript::new("QF_LIA", title));
    facts.assertions.iter().for_each(|fact| solver.assert(fact));
    let model = (solver.check() == SatResult::Sat).then(|| solver.get_model())??;
    for declaration in &facts.declarations {
        let (name, sort) = declaration.strip_prefix("(declare-const ")?.strip_suffix(')')?.split_once(' ')?;
        let value = match sort {
            "Bool" => model.eval(&Bool::new_const(name), true)?.to_string(),
            _ => model.eval(&Int::new_const(name), true)?.to_string(),
        };
        script.add_command(format!("(define-fun {name} () {sort} {value})"));
    }
    let mut seen = HashSet::new();
    let texts = facts.assertions.iter().map(to_smtlib).filter(|text| seen.insert(text.clone()));
    script.violations.extend(texts.map(|text| format!("\n  (not {text})")));
    Some(script)
}

/// Exports one SMT-LIB file per pattern in the batch. Each file is named after the pattern's digest, as listed in
/// attestations.
///
/// # Errors
/// The evidence is too malformed for all of its obligations to be extracted.
pub fn pattern_files(chunks: &[&Chunk]) -> Result<Vec<SmtFile>, Finding> {
    let (index, Decomposition { patterns, evidence_error: defect, .. }) =
        (BatchIndex::from_chunks(chunks)?, Decomposition::from_chunks(chunks, false, 0));
    let files = patterns.iter().map(|used| {
        let mut script = SmtScript::new(
            "QF_LIA",
            &format!("A pattern. Uses in this batch: {}.", used.first_transaction_index_per_use.len()),
        );
        script.add_comment(&format!(
            "The first use is all or part of this obligation:\n{}",
            describe_obligation(&index, &used.first_obligation)
        ));
        for transaction in used.first_obligation.transaction_index_per_element(&index).into_iter().flatten() {
            script.add_comment(&describe_transaction(&index, transaction));
        }
        script.add_formula("", &encode(&used.pattern), &[]);
        script.finish(used.pattern.digest().to_string())
    });
    defect.map_or_else(|| Ok(files.collect()), Err)
}

/// Returns a transaction's SMT-LIB symbol, based on its computed log position. The positions stated in the evidence are
/// not used, because forged evidence can repeat them.
fn transaction_symbol(index: &BatchIndex<'_>, transaction: usize) -> String {
    let first = u128::from(index.transactions[0].chunk.before.next.get());
    format!("tx{}", first + u128::try_from(transaction).unwrap_or_default())
}

fn describe_transaction(index: &BatchIndex<'_>, transaction: usize) -> String {
    let entry = index.transactions[transaction].entry;
    let lost_to = conflicting_transaction(entry).map_or_else(String::new, |winner| format!(", lost to {winner}"));
    format!(
        "{} is transaction {}: {}{lost_to}",
        transaction_symbol(index, transaction),
        entry.id(),
        outcome_name(entry)
    )
}

fn describe_obligation(index: &BatchIndex<'_>, instance: &ProofObligation) -> String {
    let names: Vec<String> = instance
        .transaction_index_per_element(index)
        .into_iter()
        .flatten()
        .map(|it| transaction_symbol(index, it))
        .collect();
    let names = names.join(", ");
    match (&instance.subject, &instance.pattern) {
        (ObligationSubject::ObjectHistory(object), _) => describe_history(index, *object),
        (ObligationSubject::Policy { party, .. }, _) => format!("The signing policy of {party}, for {names}"),
        (ObligationSubject::AtomicGroup, _) => format!("The atomic group of {names}"),
        (ObligationSubject::Transaction, Pattern::RealTimeOrder(_)) => format!("The real-time order of {names}"),
        (ObligationSubject::Transaction, Pattern::Balance(_)) => format!("The amounts of one asset in {names}"),
        (ObligationSubject::Transaction, _) => format!("The stateless checks of {names}"),
    }
}

fn describe_history(index: &BatchIndex<'_>, object: usize) -> String {
    let title = match index.objects[object].identity {
        ObjectIdentity::Output(output) => format!("The history of output {}", output.id),
        ObjectIdentity::TermsOrNote(key) => format!("The history of the terms or note {key}"),
        ObjectIdentity::Flag(flag) => {
            format!("The history of the flag {} of controller {} for {}", flag.symbol, flag.controller, flag.owner)
        }
    };
    let lines = index.accessing_transactions(object).map(|(transaction, role)| {
        let action = match role {
            AccessRole::Input => "spends it",
            AccessRole::ReferenceInput => "reads it",
            AccessRole::CreatedOutput => "creates it",
            AccessRole::ProposedTerms => "proposes the terms",
            AccessRole::SettledTerms => "settles the terms",
            AccessRole::Note => "uses the note",
            AccessRole::ClearFlag => "needs it to be clear",
            AccessRole::SetFlag => "needs it to be set",
            AccessRole::ChangedFlag => "changes it",
        };
        format!(
            "\n  {} {action} ({})",
            transaction_symbol(index, transaction),
            outcome_name(index.transactions[transaction].entry)
        )
    });
    [title].into_iter().chain(lines).collect()
}

#[derive(Default)]
struct SmtScript {
    lines: Vec<String>,
    /// The commands already emitted. Used to skip duplicates, because obligations repeat the facts about a shared
    /// transaction.
    emitted_commands: HashSet<String>,
    violations: Vec<String>,
}

impl SmtScript {
    fn new(logic: &str, title: &str) -> Self {
        let mut script = Self::default();
        script.add_comment(&format!(
            "{title}\nEncoder version {ENCODER_VERSION}. The answer unsat is a proof.\n{SMT_FILE_LEGEND}"
        ));
        script.lines.push(format!("(set-logic {logic})"));
        script
    }

    fn add_comment(&mut self, text: &str) {
        self.lines.extend(text.lines().map(|line| format!("; {line}")));
    }

    fn add_command(&mut self, command: String) {
        if self.emitted_commands.insert(command.clone()) {
            self.lines.push(command);
        }
    }

    fn add_formula(&mut self, prefix: &str, formula: &Formula, descriptions: &[&str]) {
        formula.declarations.iter().for_each(|declaration| self.add_command(declaration.clone()));
        for (number, assertion) in formula.assertions.iter().enumerate() {
            self.add_comment(descriptions.get(number).unwrap_or(&""));
            self.add_command(format!("(assert {})", to_smtlib(assertion)));
        }
        for (number, (label, violation)) in formula.violations.iter().enumerate() {
            let name = format!("{prefix}violation_{number}");
            self.lines.push(format!("(define-fun {name} () Bool ; {}\n  {})", label.cause, to_smtlib(violation)));
            self.violations.push(name);
        }
    }

    fn finish(self, name: String) -> SmtFile {
        let goal = match self.violations.as_slice() {
            [] => "false".to_owned(),
            [only] => only.clone(),
            several => format!("(or {})", several.join(" ").replace(" \n", "\n")),
        };
        SmtFile { name, text: format!("{}\n\n(assert {goal})\n(check-sat)\n", self.lines.join("\n")) }
    }
}

/// Removes the weight with which Z3 annotates each quantifier, because other solvers warn about it.
fn to_smtlib(term: &Bool) -> String {
    let text = term.to_string().replace("(! ", "");
    text.split(":weight 0)").map(str::trim_end).collect::<String>().replace('\n', "\n  ")
}

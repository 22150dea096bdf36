//! Checks the invariants from outside: from what clients recorded and from the order that the nodes report.
//!
//! ```text
//! histories ──────────────────┐
//! order (one node's copy) ────┼─► order: replay by a naive model, places and real time, reads ─► verdicts
//! the other nodes' copies ────┘   registers: search for any order that explains the answers ────►
//! ```
//! Everything but the search runs in linear time. The invariants have the numbers of ARCHITECTURE.md. A check that cannot
//! decide says so, and that counts as a failure.
//!
//! Deliberately absent: clusters, simulated or real, and any use of the ledger's own apply.

pub mod pruning;
pub mod policies;
pub mod replay;
pub mod order;
pub mod linearizability;
pub mod registers;
mod registers_edn;
pub mod attestations;
pub mod governance;
pub mod availability;
pub mod progress;
pub mod coverage;
pub mod sdk;

use std::collections::BTreeMap;
use std::fmt;

use ledger::batch::{BatchFault, BatchRecord};
use ledger::entry::ConfigurationChange;
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, Limits, OutcomeRecord};

pub use registers_edn::to_registers_edn;

/// A property that a run must have.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Property {
    /// Invariant 1: no output is consumed twice.
    SingleSpend,
    /// Invariant 2: only existing outputs are consumed, and only after their creation.
    KnownInputs,
    /// Invariant 3: only the issuer changes an asset's supply.
    Conservation,
    /// Invariant 4: no position is negative without an issuer's grant.
    NonNegativity,
    /// Invariant 5: every replica computes the same outcomes and heads.
    EqualReplicas,
    /// Invariant 6: an acknowledged outcome is never lost or changed.
    Acknowledgements,
    /// Invariant 7: a transaction has one outcome.
    OneOutcome,
    /// Invariant 8: the order respects real time.
    RealTime,
    /// Invariant 9: a group is all or nothing.
    Atomicity,
    /// Invariant 10: heads are append-only.
    AppendOnly,
    /// Invariant 11: an attestation holds of the batch that it names.
    Attestations,
    /// Invariant 12: every transaction and policy change in the log satisfies the signing policies at its position.
    Policies,
    /// Invariant 13: no batch counts as attested without the required proofs.
    GaplessProofs,
    /// Invariant 14: no batch or attestation is missing from both the nodes and the archive.
    WholeRecord,
    /// Every outcome follows from the transaction's place in the order.
    Outcomes,
    /// The order contains only transactions that were submitted and correctly signed.
    Authority,
    /// Settings and members are those that enough governors have signed, for that epoch and incarnation.
    Governors,
    /// Reads keep the promise of their consistency level.
    Reads,
    /// Each register by itself is linearizable, whatever order the nodes report.
    Registers,
    /// Log time follows the majority of the nodes' clocks, however wrong a single clock is.
    LogTime,
    /// Only members take part, each under its own number and on its own disk; other processes are refused.
    Identity,
    /// A firm's reference moves money at most once.
    Once,
    /// What moves is what a firm has written, in the order in which it has written it.
    AsWritten,
    /// A response of a desk or the SDK is true at some point during the request.
    TrueAnswers,
    /// A reader of events or lists gets each once, or is told that it cannot.
    Delivery,
    /// Balances are the sum of what was reported.
    Balances,
    /// A party learns nothing of transactions that do not concern it.
    Privacy,
    /// After the last fault, every outcome becomes known, and every node agrees and serves.
    Recovery,
    /// No task ends on its own, unless an injected fault gave it a reason.
    Soundness,
    /// While a fault leaves a healthy majority connected, every client commits within a bound.
    Availability,
    /// The run did enough for the other checks to be meaningful.
    Coverage,
}

impl Property {
    /// The properties of desks and of applications on the settlement API. The swap workload checks the first three.
    pub const OF_DESKS: [Self; 5] = [Self::Once, Self::AsWritten, Self::TrueAnswers, Self::Delivery, Self::Balances];

    /// Every property that the history of a cluster's clients is checked for.
    pub const ALL: [Self; 19] = [
        Self::SingleSpend,
        Self::KnownInputs,
        Self::Conservation,
        Self::NonNegativity,
        Self::EqualReplicas,
        Self::Acknowledgements,
        Self::OneOutcome,
        Self::RealTime,
        Self::Atomicity,
        Self::AppendOnly,
        Self::Attestations,
        Self::Outcomes,
        Self::Authority,
        Self::Reads,
        Self::Registers,
        Self::LogTime,
        Self::Identity,
        Self::Recovery,
        Self::Soundness,
    ];

    /// The property as a short sentence.
    #[must_use]
    pub const fn sentence(self) -> &'static str {
        match self {
            Self::SingleSpend => "no output is consumed twice",
            Self::KnownInputs => "only existing outputs are consumed, after their creation",
            Self::Conservation => "only the issuer changes an asset's supply",
            Self::NonNegativity => "no position is negative without an issuer's grant",
            Self::EqualReplicas => "every replica computes the same outcomes and heads",
            Self::Acknowledgements => "an acknowledged outcome is never lost or changed",
            Self::OneOutcome => "a transaction has one outcome",
            Self::RealTime => "the log order respects real time",
            Self::Atomicity => "an atomic group commits completely or not at all",
            Self::AppendOnly => "heads are append-only",
            Self::Attestations => "every batch is attested, and every attestation matches its batches",
            Self::Policies => "only a party's current keys sign for it or change its policy",
            Self::GaplessProofs => "no batch counts as attested without the required proofs",
            Self::WholeRecord => "every batch and attestation is on the nodes or in the archive",
            Self::Outcomes => "every outcome matches serial execution in log order",
            Self::Authority => "only submitted and correctly signed transactions take effect",
            Self::Governors => "settings and Raft membership match what the governors signed",
            Self::Reads => "reads satisfy their consistency level",
            Self::Registers => "registers are linearizable",
            Self::LogTime => "log time follows the majority of the nodes' clocks",
            Self::Identity => "only Raft members participate, each with its own disk",
            Self::Once => "a reference moves money at most once",
            Self::AsWritten => "funds move exactly as instructed",
            Self::TrueAnswers => "every response is correct at the time it is sent",
            Self::Delivery => "a subscriber receives each event once, or is notified of a gap",
            Self::Balances => "balances equal the sum of the reported movements",
            Self::Privacy => "a party sees only the transactions that involve it",
            Self::Recovery => "after faults end, every outcome is known and every node is available",
            Self::Soundness => "no process or task exits unexpectedly",
            Self::Availability => "commits resume during faults that leave a healthy majority connected",
            Self::Coverage => "the run tested enough for a verdict",
        }
    }

    /// The prefix of messages: the invariant's number if it has one.
    #[must_use]
    pub const fn label(self) -> &'static str {
        match self {
            Self::SingleSpend => "invariant 1",
            Self::KnownInputs => "invariant 2",
            Self::Conservation => "invariant 3",
            Self::NonNegativity => "invariant 4",
            Self::EqualReplicas => "invariant 5",
            Self::Acknowledgements => "invariant 6",
            Self::OneOutcome => "invariant 7",
            Self::RealTime => "invariant 8",
            Self::Atomicity => "invariant 9",
            Self::AppendOnly => "invariant 10",
            Self::Attestations => "invariant 11",
            Self::Policies => "invariant 12",
            Self::GaplessProofs => "invariant 13",
            Self::WholeRecord => "invariant 14",
            Self::Outcomes => "outcomes",
            Self::Authority => "authority",
            Self::Governors => "governors",
            Self::Reads => "reads",
            Self::Registers => "registers",
            Self::LogTime => "log time",
            Self::Identity => "identity",
            Self::Once => "once",
            Self::AsWritten => "as written",
            Self::TrueAnswers => "true answers",
            Self::Delivery => "delivery",
            Self::Balances => "balances",
            Self::Privacy => "privacy",
            Self::Recovery => "recovery",
            Self::Soundness => "soundness",
            Self::Availability => "availability",
            Self::Coverage => "coverage",
        }
    }
}

/// A property that does not hold, or that a check could not decide.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PropertyViolation {
    /// The property that does not hold.
    pub property: Property,
    /// Where it fails, with the evidence.
    pub what: String,
    /// Whether the check could not decide. The run fails in both cases.
    pub is_undecided: bool,
}

impl PropertyViolation {
    /// A violation of this property.
    pub fn new(property: Property, what: impl Into<String>) -> Self {
        Self { property, what: what.into(), is_undecided: false }
    }
}

impl fmt::Display for PropertyViolation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.property.label(), self.what)
    }
}

/// One batch as a node reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderedBatch {
    /// The head after this batch.
    pub head: Head,
    /// The transactions that were ordered with it, in order; none for a change of the configuration.
    pub transactions: Vec<ReceivedTransaction>,
    /// The transactions' outcomes, in the same order.
    pub records: Vec<OutcomeRecord>,
    /// The configuration change, if it is one. The model uses only those of the kept history and of the protocol's version,
    /// so `None` is fine for a ledger that has neither.
    pub change: Option<ConfigurationChange>,
}

impl OrderedBatch {
    pub(crate) fn decode(batch: &BatchRecord) -> Result<Self, BatchFault> {
        let transactions = batch.transactions(&Limits::V1)?;
        Ok(Self { head: batch.head, transactions, records: batch.records.clone(), change: batch.change.clone() })
    }
}

/// The result of the checks: how many things they looked at, and the violations.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckResults {
    checked: BTreeMap<Property, u64>,
    violations: Vec<PropertyViolation>,
}

impl CheckResults {
    /// Counts things that were checked for a property.
    pub fn count_checks(&mut self, property: Property, count: usize) {
        *self.checked.entry(property).or_default() += u64::try_from(count).unwrap_or(u64::MAX);
    }

    /// Records a violation.
    pub fn violation(&mut self, property: Property, what: impl Into<String>) {
        self.violations.push(PropertyViolation::new(property, what));
    }

    /// Records that a check could not decide. [`Self::violations`] includes it, so it never counts as passed.
    pub fn undecided(&mut self, property: Property, why: impl Into<String>) {
        self.violations.push(PropertyViolation { property, what: why.into(), is_undecided: true });
    }

    /// Reclassifies the violations of a property as undecided.
    pub fn mark_undecided(&mut self, property: Property) {
        self.violations
            .iter_mut()
            .filter(|found| found.property == property)
            .for_each(|found| found.is_undecided = true);
    }

    /// Whether any violation is certain.
    #[must_use]
    pub fn is_violated(&self) -> bool {
        self.violations.iter().any(|found| !found.is_undecided)
    }

    /// Adds the findings of another check.
    pub fn extend(&mut self, other: Self) {
        for (property, count) in other.checked {
            *self.checked.entry(property).or_default() += count;
        }
        self.violations.extend(other.violations);
    }

    /// The violations that were found; empty for a sound run.
    #[must_use]
    pub fn violations(&self) -> &[PropertyViolation] {
        &self.violations
    }

    /// How many things were checked for a property.
    #[must_use]
    pub fn checked(&self, property: Property) -> u64 {
        self.checked.get(&property).copied().unwrap_or_default()
    }

    /// Every property that was checked or violated, with the number of checks and the violations.
    pub fn verdicts(&self) -> impl Iterator<Item = (Property, u64, Vec<&PropertyViolation>)> {
        let (numbered, named) = Property::ALL.split_at(11);
        let optional = [Property::Availability, Property::Coverage, Property::Governors];
        let of_workloads = [Property::Policies, Property::GaplessProofs, Property::WholeRecord];
        let all = [numbered, &of_workloads, named, &optional, &Property::OF_DESKS].concat();
        all.into_iter().filter_map(|property| {
            let violations: Vec<&PropertyViolation> =
                self.violations.iter().filter(|violation| violation.property == property).collect();
            let checked = self.checked.get(&property).copied();
            (checked.is_some() || !violations.is_empty()).then(|| (property, checked.unwrap_or_default(), violations))
        })
    }
}

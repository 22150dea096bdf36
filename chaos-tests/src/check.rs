//! Black-box checks of the invariants, based on the clients' recorded histories and the log that the nodes report.
//!
//! ```text
//! histories ──────────────────┐
//! log (one node's copy) ──────┼─► order: replay by a naive model, positions and real time, reads ─► verdicts
//! the other nodes' copies ────┘   registers: search for any order that explains the results ────►
//! ```
//! All checks except the linearizability search run in linear time. Invariants are numbered as in the manual. A
//! check that cannot reach a verdict reports that it is undecided, which counts as a failure.
//!
//! This module runs no clusters, simulated or real, and never uses the ledger's own `apply` function.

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

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use ledger::batch::{BatchFault, BatchRecord};
use ledger::entry::ConfigurationChange;
use ledger::transaction::ReceivedTransaction;
use ledger::{Head, Limits, OutcomeRecord};
use seams::saturating;

pub use registers_edn::to_registers_edn;

/// A correctness property that fault tests check.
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
    /// Invariant 8: the log order respects real time.
    RealTime,
    /// Invariant 9: an atomic group commits completely or not at all.
    Atomicity,
    /// Invariant 10: heads are append-only.
    AppendOnly,
    /// Invariant 11: every attestation matches the batches that it covers.
    Attestations,
    /// Invariant 12: every transaction and policy change in the log satisfies the signing policies at its position.
    Policies,
    /// Invariant 13: no batch counts as attested without the required proofs.
    GaplessProofs,
    /// Invariant 14: no batch or attestation is missing from both the nodes and the archive.
    CompleteHistory,
    /// Every outcome matches serial execution of the transactions in log order.
    Outcomes,
    /// The log contains only transactions that were submitted and correctly signed.
    Authority,
    /// The settings and Raft membership were signed by enough governors for the current epoch and incarnation.
    Governors,
    /// Reads satisfy their requested consistency level.
    Reads,
    /// Each register (a party with a single position) is linearizable. This check does not use the log that the nodes
    /// report.
    Registers,
    /// Log time follows the majority of the nodes' clocks, however wrong a single clock is.
    LogTime,
    /// Only Raft members participate, each with its own node id and disk. Other processes are refused.
    Identity,
    /// A firm's reference moves money at most once.
    AtMostOnce,
    /// Funds move exactly as a firm instructed, in the order of its instructions.
    AsInstructed,
    /// Each response from a desk or the SDK was correct at some point while the request was in flight.
    CorrectResponses,
    /// A reader of events or lists receives each item exactly once, or is notified of a gap.
    Delivery,
    /// Balances equal the sum of the reported movements.
    Balances,
    /// A party learns nothing of transactions that do not concern it.
    Privacy,
    /// After the last fault, every outcome becomes known, and all nodes agree on the ledger's state and serve requests.
    Recovery,
    /// No process or task exits unless an injected fault caused the exit.
    NoUnexpectedExits,
    /// During a fault that leaves a healthy majority connected, every client commits within a time limit.
    Availability,
    /// The run committed enough transactions for the other checks to be meaningful.
    Coverage,
}

impl Property {
    /// The properties that are checked for desks and for applications that use the settlement API. The swap workload
    /// checks only the first three.
    pub const DESK_PROPERTIES: [Self; 5] =
        [Self::AtMostOnce, Self::AsInstructed, Self::CorrectResponses, Self::Delivery, Self::Balances];

    /// The properties that are checked against the recorded history of a cluster's clients.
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
        Self::NoUnexpectedExits,
    ];

    /// Returns a one-sentence description of the property.
    #[must_use]
    pub const fn description(self) -> &'static str {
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
            Self::CompleteHistory => "every batch and attestation is on the nodes or in the archive",
            Self::Outcomes => "every outcome matches serial execution in log order",
            Self::Authority => "only submitted and correctly signed transactions take effect",
            Self::Governors => "settings and Raft membership match what the governors signed",
            Self::Reads => "reads satisfy their consistency level",
            Self::Registers => "registers are linearizable",
            Self::LogTime => "log time follows the majority of the nodes' clocks",
            Self::Identity => "only Raft members participate, each with its own disk",
            Self::AtMostOnce => "a reference moves money at most once",
            Self::AsInstructed => "funds move exactly as instructed",
            Self::CorrectResponses => "every response is correct at the time it is sent",
            Self::Delivery => "a subscriber receives each event once, or is notified of a gap",
            Self::Balances => "balances equal the sum of the reported movements",
            Self::Privacy => "a party sees only the transactions that involve it",
            Self::Recovery => "after faults end, every outcome is known and every node is available",
            Self::NoUnexpectedExits => "no process or task exits unexpectedly",
            Self::Availability => "commits resume during faults that leave a healthy majority connected",
            Self::Coverage => "the run tested enough for a verdict",
        }
    }

    /// Returns the label that prefixes violation messages: the invariant's number, or a short name for unnumbered
    /// properties.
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
            Self::CompleteHistory => "invariant 14",
            Self::Outcomes => "outcomes",
            Self::Authority => "authority",
            Self::Governors => "governors",
            Self::Reads => "reads",
            Self::Registers => "registers",
            Self::LogTime => "log time",
            Self::Identity => "identity",
            Self::AtMostOnce => "once",
            Self::AsInstructed => "as written",
            Self::CorrectResponses => "true answers",
            Self::Delivery => "delivery",
            Self::Balances => "balances",
            Self::Privacy => "privacy",
            Self::Recovery => "recovery",
            Self::NoUnexpectedExits => "soundness",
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
    /// A description of the violation, with the evidence.
    pub description: String,
    /// Whether the check was inconclusive rather than finding a definite violation. The run fails in both cases.
    pub is_undecided: bool,
}

impl PropertyViolation {
    /// Creates a definite violation of `property`.
    pub fn new(property: Property, description: impl Into<String>) -> Self {
        Self { property, description: description.into(), is_undecided: false }
    }
}

impl fmt::Display for PropertyViolation {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.property.label(), self.description)
    }
}

/// One batch as a node reports it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OrderedBatch {
    /// The head after this batch.
    pub head: Head,
    /// The batch's transactions in log order. Empty if the batch is a configuration change.
    pub transactions: Vec<ReceivedTransaction>,
    /// The outcome of each transaction in `transactions`.
    pub records: Vec<OutcomeRecord>,
    /// The batch's configuration change, if any. May be left as `None` unless it changes history retention or the
    /// protocol version, because the reference model ignores other changes.
    pub change: Option<ConfigurationChange>,
}

impl OrderedBatch {
    pub(crate) fn decode(batch: &BatchRecord) -> Result<Self, BatchFault> {
        let transactions = batch.transactions(&Limits::V1)?;
        Ok(Self { head: batch.head, transactions, records: batch.records.clone(), change: batch.change.clone() })
    }
}

/// The number of checks performed for each property, and the violations found.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CheckResults {
    check_counts: BTreeMap<Property, u64>,
    violations: Vec<PropertyViolation>,
}

impl CheckResults {
    /// Adds `count` to the number of checks performed for a property.
    pub fn count_checks(&mut self, property: Property, count: usize) {
        *self.check_counts.entry(property).or_default() += saturating::to_u64(count);
    }

    /// Records a violation.
    pub fn record_violation(&mut self, property: Property, description: impl Into<String>) {
        self.violations.push(PropertyViolation::new(property, description));
    }

    /// Records that a check could not decide. [`Self::violations`] includes it, so it never counts as passed.
    pub fn record_undecided(&mut self, property: Property, reason: impl Into<String>) {
        self.violations.push(PropertyViolation { property, description: reason.into(), is_undecided: true });
    }

    /// Reclassifies the violations of a property as undecided.
    pub fn mark_undecided(&mut self, property: Property) {
        self.violations
            .iter_mut()
            .filter(|violation| violation.property == property)
            .for_each(|violation| violation.is_undecided = true);
    }

    /// Returns whether there is a definite violation, as opposed to only undecided checks.
    pub fn is_violated(&self) -> bool {
        self.violations.iter().any(|violation| !violation.is_undecided)
    }

    /// Adds the check counts and violations of `other` to these results.
    pub fn extend(&mut self, other: Self) {
        for (property, count) in other.check_counts {
            *self.check_counts.entry(property).or_default() += count;
        }
        self.violations.extend(other.violations);
    }

    /// Returns the violations and undecided checks. Empty if the run passed.
    pub fn violations(&self) -> &[PropertyViolation] {
        &self.violations
    }

    /// Returns the number of checks performed for a property.
    #[must_use]
    pub fn check_count(&self, property: Property) -> u64 {
        self.check_counts.get(&property).copied().unwrap_or_default()
    }

    /// Every property that was checked or violated, with the number of checks and the violations.
    pub fn verdicts(&self) -> impl Iterator<Item = (Property, u64, Vec<&PropertyViolation>)> {
        let violated = self.violations.iter().map(|violation| violation.property);
        let properties: BTreeSet<Property> = self.check_counts.keys().copied().chain(violated).collect();
        properties.into_iter().map(|property| {
            let violations: Vec<&PropertyViolation> =
                self.violations.iter().filter(|violation| violation.property == property).collect();
            (property, self.check_count(property), violations)
        })
    }
}

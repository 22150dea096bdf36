//! The verdicts that checking a ledger can produce, and the human-readable counterexamples that explain a refutation.

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::{OutputId, Sequence, TransactionId};

/// The result of checking a range of transactions.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum Verdict {
    /// Every outcome and state that the ledger reported matches a serial execution.
    Proved,
    /// The ledger reported an incorrect outcome or state, as the counterexample shows.
    Refuted(Box<Counterexample>),
    /// The reported outcomes could be neither proved nor refuted, because of insufficient time, memory or history. This
    /// verdict never counts as a proof.
    Inconclusive(String),
}

impl Verdict {
    /// Returns whether the verdict is [`Self::Proved`].
    #[must_use]
    pub const fn is_proved(&self) -> bool {
        matches!(self, Self::Proved)
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Proved => formatter.write_str("PROVED"),
            Self::Refuted(counterexample) => write!(formatter, "REFUTED: {counterexample}"),
            Self::Inconclusive(reason) => write!(formatter, "INCONCLUSIVE: {reason}"),
        }
    }
}

/// The reason why a replay did not accept a chunk of evidence.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Finding {
    /// The chunk violates an invariant, as the counterexample shows.
    #[error("{0}")]
    Refuted(Box<Counterexample>),
    /// There is not enough information to confirm or refute the chunk. The message explains what is missing.
    #[error("{0}")]
    Inconclusive(String),
}

impl From<Finding> for Verdict {
    fn from(finding: Finding) -> Self {
        match finding {
            Finding::Refuted(counterexample) => Self::Refuted(counterexample),
            Finding::Inconclusive(reason) => Self::Inconclusive(reason),
        }
    }
}

/// A correctness property of the ledger. Each counterexample identifies the property that was violated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub enum Invariant {
    /// All chunks belong to the same ledger, and each chunk starts exactly where the previous chunk ended.
    Composition,
    /// Each log position holds one transaction, and each transaction has one log position.
    Order,
    /// The evidence lists exactly the outputs that its transactions refer to, each with the correct id.
    Completeness,
    /// No transaction in the log breaks a stateless rule or a signing policy.
    Admission,
    /// An atomic group includes all of its members, and either all of them commit or none does.
    Group,
    /// Outcomes match those of executing the transactions serially.
    Outcome,
    /// Each transaction observes the state that results from all earlier transactions.
    Observation,
    /// A chunk's initial state equals the final state of the previous chunk.
    PreState,
    /// The state after a chunk is the result of its transactions.
    PostState,
    /// The total quantity of an asset changes only when its issuer changes the supply.
    Conservation,
    /// A position is never negative unless its owner has a bookkeeping grant.
    Constraint,
    /// Log order respects real time.
    RealTime,
    /// The Merkle root, UTXO set digest and head match the claimed outcomes.
    Commitment,
}

impl Invariant {
    /// Returns a human-readable description of the invariant.
    #[must_use]
    pub const fn words(self) -> &'static str {
        match self {
            Self::Composition => "chunks follow one another without gap, repetition or change of ledger",
            Self::Order => "each place of the order has one transaction, and each transaction one place",
            Self::Completeness => "the evidence lists exactly the outputs that its transactions name",
            Self::Admission => "nothing is ordered that breaks an order-free rule",
            Self::Group => "a group is all or nothing",
            Self::Outcome => "outcomes are those of executing the transactions one after another",
            Self::Observation => "a transaction sees what those before it left",
            Self::PreState => "a chunk begins with the state in which the one before it ended",
            Self::PostState => "the state after a chunk is what its transactions made of the state before",
            Self::Conservation => "each asset is conserved except by its issuer",
            Self::Constraint => "a position outside bookkeeping is never negative",
            Self::RealTime => "the order respects real time",
            Self::Commitment => "log root, digest and head are those of the outcomes",
        }
    }
}

impl fmt::Display for Invariant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(self.words())
    }
}

/// A transaction that is involved in a counterexample.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Named {
    /// The transaction's claimed log position; `None` if the transaction is not in the evidence.
    pub sequence: Option<Sequence>,
    /// The transaction's id.
    pub id: TransactionId,
}

/// A demonstration that the ledger violated an invariant, with the transactions and output involved.
#[derive(Debug, Clone, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Counterexample {
    /// The invariant that the ledger violated.
    pub invariant: Invariant,
    /// The transactions involved in the violation. The first is the transaction whose evidence is incorrect.
    pub transactions: Vec<Named>,
    /// The index of the input involved in the violation, if any, among the inputs of the first entry in `transactions`.
    pub input: Option<u16>,
    /// The output involved in the violation, if any.
    pub output: Option<OutputId>,
    /// A human-readable description of the result that the ledger reported and of the correct result.
    pub words: String,
}

/// The message prefix that identifies a counterexample as a signing policy violation. A prefix is used instead of a new
/// [`Invariant`] variant, because released binaries could not decode attestations with a new variant.
const UNAUTHORIZED_PREFIX: &str = "the transaction has a log position, but is not authorised: ";

impl Counterexample {
    pub(crate) fn unauthorized(reason: &str) -> Self {
        Self::new(Invariant::Admission, format!("{UNAUTHORIZED_PREFIX}{reason}"))
    }

    /// Whether the replay found that a transaction does not satisfy a signing policy.
    #[doc(hidden)]
    #[must_use]
    pub fn is_unauthorized(&self) -> bool {
        self.invariant == Invariant::Admission && self.words.starts_with(UNAUTHORIZED_PREFIX)
    }

    /// Creates a counterexample for `invariant` with a description, and with no transactions, input or output attached.
    #[must_use]
    pub fn new(invariant: Invariant, description: impl Into<String>) -> Self {
        Self { invariant, transactions: Vec::new(), input: None, output: None, words: description.into() }
    }

    /// Adds a transaction to the counterexample, unless it is already listed.
    #[must_use]
    pub fn naming(mut self, id: TransactionId, sequence: Option<Sequence>) -> Self {
        if !self.transactions.iter().any(|named| named.id == id && named.sequence == sequence) {
            self.transactions.push(Named { sequence, id });
        }
        self
    }

    /// Sets the output that is involved in the violation.
    #[must_use]
    pub fn about(mut self, output: OutputId) -> Self {
        self.output = Some(output);
        self
    }

    /// Sets the index of the transaction input that is involved in the violation.
    #[must_use]
    pub fn at_input(mut self, input: u16) -> Self {
        self.input = Some(input);
        self
    }
}

impl From<Counterexample> for Finding {
    fn from(counterexample: Counterexample) -> Self {
        Self::Refuted(Box::new(counterexample))
    }
}

impl fmt::Display for Counterexample {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "violated: {}. {}", self.invariant, self.words)?;
        for named in &self.transactions {
            match named.sequence {
                Some(sequence) => write!(formatter, "; transaction {sequence} = {}", named.id)?,
                None => write!(formatter, "; transaction {}", named.id)?,
            }
        }
        if let Some(input) = self.input {
            write!(formatter, "; input {input}")?;
        }
        match self.output {
            Some(output) => write!(formatter, "; output {output}"),
            None => Ok(()),
        }
    }
}

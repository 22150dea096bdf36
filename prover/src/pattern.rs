//! Patterns: proof obligations without ids, amounts and log positions.
//!
//! A transaction yields one [`TransactionPattern`], and one [`BalancePattern`] for each asset that it moves. An atomic
//! group adds a [`GroupPattern`]. [`Pattern::canonical`] then removes the number and order of equivalent parts, so that
//! a payment to 2 receivers and a payment to 2,000 share their proofs. Signers and policy changes add the patterns in [`policies`].

pub mod policies;

use borsh::BorshSerialize;
use ledger::Hash;
use ledger::identifier::{canonical_bytes, tagged_hash};

use self::policies::{PolicyOrderPattern, QuorumPattern, TransitionPattern};
use crate::version::solver_version;

/// Version of the patterns and of their encoding as formulas.
pub const ENCODER_VERSION: u16 = 5;

/// The structure of one proof obligation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub enum Pattern {
    /// A transaction has the claimed result and the claimed effect on its outputs.
    Transaction(TransactionPattern),
    /// A transaction changes the unspent total of one asset only by its supply change.
    Balance(BalancePattern),
    /// The outcomes of an atomic group follow from the results of its members.
    Group(GroupPattern),
    /// Each access to a party's policy observes the latest earlier write.
    PolicyOrder(PolicyOrderPattern),
    /// The keys that signed for a party satisfy its policy.
    Quorum(QuorumPattern),
    /// A policy change applies to the party's state, and has the claimed effect.
    Transition(TransitionPattern),
}

impl Pattern {
    /// The smallest equivalent pattern: it can be proved exactly if this pattern can.
    ///
    /// * A transaction's rules require something of all outputs, or of all outputs before the cited one. Neither
    ///   repetition nor order matters in such a conjunction.
    /// * Equal terms of a balance occur only as their sum, which has the same sign as each of them.
    /// * Adjacent equal members of a group lie on the same side of its only failing member.
    /// * Policy patterns are canonical when they are made.
    #[must_use]
    pub fn canonical(&self) -> Self {
        match self {
            Self::Transaction(full) => {
                Self::Transaction(TransactionPattern { outputs: sorted_set(&full.outputs), ..*full })
            }
            Self::Balance(full) => Self::Balance(BalancePattern { terms: sorted_set(&full.terms), ..*full }),
            Self::Group(full) => {
                let mut members = full.members.clone();
                members.dedup();
                Self::Group(GroupPattern { members, ..*full })
            }
            Self::PolicyOrder(_) | Self::Quorum(_) | Self::Transition(_) => self.clone(),
        }
    }

    /// The digest that identifies the pattern in attestations. It covers the encoder and solver versions.
    #[must_use]
    pub fn digest(&self) -> Hash {
        let bytes = canonical_bytes(&(ENCODER_VERSION, solver_version(), self));
        Hash::from_bytes(tagged_hash(b"seriatim pattern", &[&bytes]))
    }

    /// The heap memory of a clone, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::Transaction(pattern) => size_of_val(pattern.outputs.as_slice()),
            Self::Balance(pattern) => size_of_val(pattern.terms.as_slice()),
            Self::Group(pattern) => size_of_val(pattern.members.as_slice()),
            Self::PolicyOrder(pattern) => size_of_val(pattern.accesses.as_slice()),
            Self::Quorum(pattern) => size_of_val(pattern.keys.as_slice()),
            Self::Transition(_) => 0,
        }
    }
}

/// Takes linear time, because the item types have few values.
fn sorted_set<T: Copy + Ord>(items: &[T]) -> Vec<T> {
    let mut set = Vec::new();
    for item in items {
        if let Err(position) = set.binary_search(item) {
            set.insert(position, *item);
        }
    }
    set
}

/// One transaction, with the states of the outputs that it names.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct TransactionPattern {
    /// It passes stateless validation, apart from the rules that a [`BalancePattern`] covers.
    pub admissible: bool,
    /// The log time has reached its `valid_until`.
    pub expired: bool,
    /// It is signed with a head that the ledger does not have.
    pub head_unknown: bool,
    /// It is a command, and the outputs that it is claimed to consume are not a valid selection.
    pub wrong_selection: bool,
    /// Its claimed result.
    pub claim: Claim,
    /// Its inputs, then its references, then the outputs that it creates.
    pub outputs: Vec<OutputPattern>,
}

/// The claimed result of executing one transaction, regardless of later members of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum Claim {
    /// It passes every check.
    Passes,
    /// It is rejected with this [code](ledger::Rejection::code).
    Fails(u16),
    /// It is not executed, because of its group.
    Skipped,
    /// The details of the outcome contradict the transaction.
    Contradictory,
}

/// An output that a transaction names. The field order makes sorting preserve the order of the checks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct OutputPattern {
    /// Its position relative to the output that the rejection cites.
    pub rank: Rank,
    /// How the transaction uses it.
    pub role: Role,
    /// Whether it may be unlocked at the log time.
    pub expiry: Expiry,
    /// Its state before the transaction.
    pub before: State,
    /// The state that the transaction is claimed to have observed, if any.
    pub observed: Option<State>,
    /// Its claimed state after the transaction.
    pub after: State,
}

/// The position of an output relative to the one that a rejection cites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Rank {
    /// It comes earlier, or no output is cited.
    Before,
    /// It is the cited output, and the rejection claims this state for it.
    Cited(Option<State>),
    /// It comes later.
    After,
}

/// How a transaction uses an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Role {
    /// It consumes the output.
    Input,
    /// It requires the output to be unspent.
    Reference,
    /// It creates the output.
    Created,
}

/// Whether an input may be unlocked at the log time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Expiry {
    /// It may, or it does not expire.
    Fits,
    /// It is returned as expired, but has not expired yet.
    TooEarly,
    /// It is settled, but has expired.
    TooLate,
}

/// The state of an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum State {
    /// It was never created.
    Absent,
    /// It was created by this writer, and is unspent.
    Unspent(Writer),
    /// It was consumed by this writer.
    Spent(Writer),
}

/// The transaction that last changed an output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Writer {
    /// The transaction recorded in the output's prior state.
    Earlier,
    /// The transaction of this pattern.
    This,
    /// Any other transaction.
    Other,
}

/// The amounts of one asset in one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct BalancePattern {
    /// Inputs and the supply change add up to the outputs. This is a hypothesis, computed outside the solver.
    pub conserved: bool,
    /// The transaction passes, as its [`TransactionPattern`] proves.
    pub applied: bool,
    /// The amounts.
    pub terms: Vec<Term>,
}

/// One amount of a balance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct Term {
    /// Where the amount comes from or goes to.
    pub flow: Flow,
    /// The amount is below zero.
    pub negative: bool,
    /// It belongs to an output that is unspent before the transaction.
    pub unspent: bool,
}

/// The source or destination of an amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Flow {
    /// A consumed output.
    Input,
    /// The issuer's supply change.
    Supply,
    /// A created output that must not be negative.
    Output,
    /// A created negative position for which the transaction references a grant.
    GrantedOutput,
}

/// The members of an atomic group.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct GroupPattern {
    /// Whether all members are present.
    pub completeness: Completeness,
    /// The members in order. At most one of them [fails](Claim::Fails), and only those after it are skipped, unless the
    /// group is not complete.
    pub members: Vec<MemberPattern>,
}

/// Whether a batch contains all members of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum Completeness {
    /// It does.
    Complete,
    /// The member with this index is the first that was sequenced earlier, so the rest cannot be executed.
    Barred(u16),
    /// Members are missing or out of order.
    Broken,
}

/// A member of an atomic group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct MemberPattern {
    /// The result of executing it.
    pub result: Claim,
    /// Every outcome in the group that blames a member blames this one.
    pub blamed: bool,
    /// Its recorded outcome.
    pub outcome: MemberOutcome,
}

/// The recorded outcome of a group member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum MemberOutcome {
    /// It was committed.
    Committed,
    /// It was rejected for a reason of its own.
    Rejected,
    /// It was rejected because the blamed member failed with this code.
    OtherRejected(u16),
    /// It was rejected because the member with this index was sequenced earlier.
    OtherSequenced(u16),
}

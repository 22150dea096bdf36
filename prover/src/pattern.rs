//! Patterns: proof obligations without ids, amounts and log positions.
//!
//! Each object of a batch yields a [`HistoryPattern`]. Each transaction yields a [`TransactionPattern`], an [`OrderPattern`], and a
//! [`BalancePattern`] for each asset that it moves. An atomic group adds a [`GroupPattern`]. Signers and policy changes add the
//! patterns in [`policies`].

pub mod history;
pub mod policies;

use borsh::BorshSerialize;
use ledger::Hash;
use ledger::identifier::{canonical_bytes, tagged_hash};

use self::history::HistoryPattern;
use self::policies::{PolicyOrderPattern, QuorumPattern, TransitionPattern};
use crate::version::solver_version;

/// Identifies the rules, the lemmas, the patterns and their encoding. A test pins each version to a digest of its lemmas.
pub const ENCODER_VERSION: u16 = 6;

/// The structure of one proof obligation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub enum Pattern {
    /// Each claim about an object agrees with the state that the earlier transactions left.
    History(HistoryPattern),
    /// A transaction's claimed result agrees with its stateless checks.
    Transaction(TransactionPattern),
    /// A transaction comes after every transaction that its stamp and signed head show to have completed.
    Order(OrderPattern),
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
    /// Visits patterns of bounded size that together prove this one.
    ///
    /// * A long history is divided into windows.
    /// * Equal terms of a balance occur only as their sum, which has the same sign as each of them.
    /// * Adjacent equal members of a group are merged, because they are on the same side of its only failing member.
    /// * The other patterns are already canonical.
    pub fn for_each_canonical(&self, mut visit: impl FnMut(&Self)) {
        match self {
            Self::History(full) => match full.windows() {
                Some(windows) => windows.for_each(|window| visit(&Self::History(window))),
                None => visit(self),
            },
            Self::Balance(full) => {
                visit(&Self::Balance(BalancePattern { terms: sorted_set(full.terms.iter().copied()), ..*full }))
            }
            Self::Group(full) => {
                let mut members = full.members.clone();
                members.dedup();
                visit(&Self::Group(GroupPattern { members, ..*full }));
            }
            Self::Transaction(_) | Self::Order(_) | Self::PolicyOrder(_) | Self::Quorum(_) | Self::Transition(_) => {
                visit(self)
            }
        }
    }

    /// The number of transactions that the pattern relates.
    pub(crate) fn transaction_count(&self) -> usize {
        match self {
            Self::History(pattern) => pattern.events.iter().filter_map(|event| event.access()).count(),
            Self::Group(pattern) => pattern.members.len(),
            Self::PolicyOrder(pattern) => pattern.accesses.len(),
            Self::Transaction(_) | Self::Order(_) | Self::Balance(_) | Self::Quorum(_) | Self::Transition(_) => 1,
        }
    }

    /// The digest that identifies the pattern in attestations. It covers the encoder and solver versions.
    pub fn digest(&self) -> Hash {
        let bytes = canonical_bytes(&(ENCODER_VERSION, solver_version(), self));
        Hash::from_bytes(tagged_hash(b"seriatim pattern", &[&bytes]))
    }

    /// The heap memory of a clone, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::History(pattern) => size_of_val(pattern.events.as_slice()),
            Self::Transaction(pattern) => size_of_val(pattern.untimely_inputs.as_slice()),
            Self::Balance(pattern) => size_of_val(pattern.terms.as_slice()),
            Self::Group(pattern) => size_of_val(pattern.members.as_slice()),
            Self::PolicyOrder(pattern) => size_of_val(pattern.accesses.as_slice()),
            Self::Quorum(pattern) => size_of_val(pattern.keys.as_slice()),
            Self::Order(_) | Self::Transition(_) => 0,
        }
    }
}

/// Collects the items into a sorted vector without duplicates. Takes linear time, because the item types have few
/// distinct values.
pub(crate) fn sorted_set<T: Ord>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut set = Vec::new();
    for item in items {
        if let Err(position) = set.binary_search(&item) {
            set.insert(position, item);
        }
    }
    set
}

/// The stateless checks of one transaction, and its claimed result.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct TransactionPattern {
    /// Whether the transaction passes stateless validation, apart from the rules that a [`BalancePattern`] covers.
    pub admissible: bool,
    /// Whether the ids and times in the outcome match the transaction and, for a command, the consumed outputs are a
    /// valid selection.
    pub details_match: bool,
    /// Whether log time has reached the transaction's `valid_until`.
    pub expired: bool,
    /// Whether the transaction was signed with a head that the ledger does not have.
    pub head_unknown: bool,
    /// The distinct ways in which inputs cannot be unlocked at the log time, each with the input's index relative to
    /// the input that the rejection cites.
    pub untimely_inputs: Vec<(Comparison, Expiry)>,
    /// The transaction's claimed result.
    pub claim: ClaimedExecution,
    /// The role of the object that the transaction's rejection cites, if any.
    pub cited_role: Option<Role>,
}

/// The claimed result of executing one transaction, regardless of later members of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum ClaimedExecution {
    /// The transaction passes every check.
    Passes,
    /// The transaction is rejected with this [code](ledger::Rejection::code).
    Fails(u16),
    /// The transaction is not executed, because its atomic group has failed or is incomplete.
    Skipped,
}

/// How an object's index in a transaction compares with the index of the object that the transaction's rejection cites.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Comparison {
    /// The object comes before the cited object, or no object is cited.
    Less,
    /// The object is the one that the rejection cites.
    Equal,
    /// The object comes after the cited object.
    Greater,
}

/// How a transaction uses an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Role {
    /// The transaction consumes the output.
    Input,
    /// The transaction requires the output to be unspent, without consuming it.
    Reference,
    /// The transaction creates the output.
    Created,
    /// The transaction proposes the terms, which must not have settled.
    Proposed,
    /// The transaction settles the terms.
    Settled,
    /// The transaction commits the note.
    Note,
}

impl Role {
    pub(crate) const ALL: [Self; 6] =
        [Self::Input, Self::Reference, Self::Created, Self::Proposed, Self::Settled, Self::Note];

    /// Returns whether a successful transaction modifies an object that it uses in this role.
    pub(crate) const fn writes(self) -> bool {
        !matches!(self, Self::Reference | Self::Proposed)
    }
}

/// Why an allocation cannot be unlocked at the log time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Expiry {
    /// The transaction refunds the allocation as expired, but the allocation has not expired yet.
    TooEarly,
    /// The transaction settles the allocation, but the allocation has expired.
    TooLate,
}

/// Which of a transaction's stamps are greater than its log position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct OrderPattern {
    /// Whether the first free log position is greater than the transaction's position, which means that the position is
    /// already taken.
    pub next_exceeds_position: bool,
    /// Whether the invocation stamp (the number of transactions applied when this one arrived) is greater than the
    /// transaction's log position.
    pub stamp_exceeds_position: bool,
    /// Whether the response stamp is greater than the transaction's log position; `None` if the stamp is unknown.
    pub response_exceeds_position: Option<bool>,
    /// For a transaction with a signed head: whether the head's size is greater than the transaction's log position,
    /// and the claimed result, which shows whether the ledger accepted the head.
    pub head_exceeds_position: Option<(bool, ClaimedExecution)>,
}

/// The amounts of one asset in one transaction.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct BalancePattern {
    /// Inputs and the supply change add up to the outputs. This is a stateless check, computed outside the solver.
    pub conserved: bool,
    /// One term for each input, output and supply change of the asset.
    pub terms: Vec<Term>,
}

/// One amount of a balance.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct Term {
    /// Where the amount comes from or goes to.
    pub flow: Flow,
    /// The amount is below zero.
    pub negative: bool,
}

/// The source or destination of an amount.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum Flow {
    /// A consumed output.
    Input,
    /// A supply change.
    Supply {
        /// The asset's issuer is a signer.
        issuer_signs: bool,
    },
    /// A created output.
    Output {
        /// Whether the output is a negative position for which the transaction references a grant.
        granted: bool,
    },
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
    /// The batch contains all members of the group.
    Complete,
    /// The member with this index is the first that was sequenced earlier, so the rest cannot be executed.
    PartlySequenced(u16),
    /// Members are missing or out of order.
    Broken,
}

/// A member of an atomic group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct MemberPattern {
    /// The claimed result of executing the member.
    pub result: ClaimedExecution,
    /// Whether the other members' rejections all name this member as the cause of the group's failure.
    pub blamed: bool,
    /// The member's recorded outcome.
    pub outcome: MemberOutcome,
}

/// The recorded outcome of a group member.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum MemberOutcome {
    /// The member was committed.
    Committed,
    /// The member was rejected because it failed a check itself.
    Rejected,
    /// The member was rejected because another member failed with this code.
    OtherRejected(u16),
    /// The member was rejected because the member with this index was sequenced earlier.
    OtherSequenced(u16),
}

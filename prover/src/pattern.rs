//! Patterns: proof obligations without ids, amounts and log positions.
//!
//! Each object of a batch yields a [`HistoryPattern`]. Each transaction yields a [`TransactionPattern`], an
//! [`RealTimeOrderPattern`], and a [`BalancePattern`] for each asset that it moves. An atomic group adds a
//! [`GroupPattern`]. Signers and policy changes add the patterns in [`policies`], and each flag of an issuer's controls
//! adds a [`FlagPattern`].

pub mod flags;
pub mod history;
pub mod policies;

use borsh::BorshSerialize;
use ledger::Hash;
use ledger::identifier::{canonical_bytes, tagged_hash};

use self::flags::FlagPattern;
use self::history::HistoryPattern;
use self::policies::{PolicyChangePattern, PolicyOrderPattern, QuorumPattern};
use crate::version::solver_version;

/// The version of the rules, lemmas, patterns and their encoding. A test pins each version to a digest of its lemmas.
pub const ENCODER_VERSION: u16 = 7;

/// The structure of one proof obligation.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub enum Pattern {
    /// Proves that each access to an output, terms or note agrees with the state left by earlier transactions.
    History(HistoryPattern),
    /// Proves that a transaction's claimed result agrees with its stateless checks.
    Transaction(TransactionPattern),
    /// Proves real-time order: a transaction is sequenced after every transaction that was applied before it arrived,
    /// or that its signed head includes.
    RealTimeOrder(RealTimeOrderPattern),
    /// Proves that a transaction changes an asset's unspent total only by its supply change.
    Balance(BalancePattern),
    /// Proves that the outcomes of an atomic group follow from the results of its members.
    Group(GroupPattern),
    /// Proves that each access to a party's signing policy observes the latest earlier write.
    PolicyOrder(PolicyOrderPattern),
    /// Proves that the keys that signed for a party satisfy its signing policy.
    Quorum(QuorumPattern),
    /// Proves that a signing policy change is valid in the party's state, and has the claimed effect.
    PolicyChange(PolicyChangePattern),
    /// Proves that each outcome agrees with a flag's grants at the transaction's log position.
    Flag(FlagPattern),
}

impl Pattern {
    /// Reduces this pattern to canonical patterns of bounded size, and calls `visit` with each. Proving all of them
    /// proves `self`.
    ///
    /// * A long history, or that of a flag, is divided into windows.
    /// * Amounts of the same kind and sign in a balance are replaced by their sum, which has that same sign.
    /// * Adjacent identical members of an atomic group are merged. This is sound because at most one member fails, so
    ///   they either all precede it or all follow it.
    /// * The other patterns are already canonical.
    pub fn for_each_canonical(&self, mut visit: impl FnMut(&Self)) {
        match self {
            Self::History(full) => match full.windows() {
                Some(windows) => windows.for_each(|window| visit(&Self::History(window))),
                None => visit(self),
            },
            Self::Flag(full) => full.windows().for_each(|window| visit(&Self::Flag(window))),
            Self::Balance(full) => {
                visit(&Self::Balance(BalancePattern { amounts: sorted_set(full.amounts.iter().copied()), ..*full }))
            }
            Self::Group(full) => {
                let mut members = full.members.clone();
                members.dedup();
                visit(&Self::Group(GroupPattern { members, ..*full }));
            }
            Self::Transaction(_)
            | Self::RealTimeOrder(_)
            | Self::PolicyOrder(_)
            | Self::Quorum(_)
            | Self::PolicyChange(_) => visit(self),
        }
    }

    /// Returns the number of transactions that the pattern covers.
    pub(crate) fn transaction_count(&self) -> usize {
        match self {
            Self::History(pattern) => pattern.events.iter().filter_map(|event| event.access()).count(),
            Self::Group(pattern) => pattern.members.len(),
            Self::PolicyOrder(pattern) => pattern.accesses.len(),
            Self::Flag(pattern) => pattern.accesses.len(),
            Self::Transaction(_)
            | Self::RealTimeOrder(_)
            | Self::Balance(_)
            | Self::Quorum(_)
            | Self::PolicyChange(_) => 1,
        }
    }

    /// The digest that identifies the pattern in attestations. It covers the encoder and solver versions.
    pub fn digest(&self) -> Hash {
        let bytes = canonical_bytes(&(ENCODER_VERSION, solver_version(), self));
        Hash::from_bytes(tagged_hash(b"seriatim pattern", &[&bytes]))
    }

    /// Returns the heap memory that a clone of this pattern would use, in bytes.
    pub(crate) fn heap_bytes(&self) -> usize {
        match self {
            Self::History(pattern) => size_of_val(pattern.events.as_slice()),
            Self::Transaction(pattern) => size_of_val(pattern.expiry_violations.as_slice()),
            Self::Balance(pattern) => size_of_val(pattern.amounts.as_slice()),
            Self::Group(pattern) => size_of_val(pattern.members.as_slice()),
            Self::PolicyOrder(pattern) => size_of_val(pattern.accesses.as_slice()),
            Self::Flag(pattern) => size_of_val(pattern.accesses.as_slice()),
            Self::Quorum(pattern) => size_of_val(pattern.key_count_per_class.as_slice()),
            Self::RealTimeOrder(_) | Self::PolicyChange(_) => 0,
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
    pub passes_stateless_validation: bool,
    /// Whether the ids and times in the outcome match the transaction and, for a command, the consumed outputs are a
    /// valid selection.
    pub outcome_matches_transaction: bool,
    /// Whether log time has reached the transaction's `valid_until`.
    pub is_expired: bool,
    /// Whether the transaction was signed with a head that the ledger does not have.
    pub is_signed_head_unknown: bool,
    /// The ways in which the transaction unlocks allocations too early or too late, without duplicates. Each entry also
    /// records whether its input comes before, at or after the input that caused the rejection.
    pub expiry_violations: Vec<(RelativeIndex, ExpiryViolation)>,
    /// The transaction's claimed result.
    pub claimed_result: ClaimedExecution,
    /// The role of the output, terms or note that caused the transaction's rejection, if any.
    pub failed_access_role: Option<AccessRole>,
}

/// The result that the ledger claims for executing one transaction, before any rollback of its atomic group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum ClaimedExecution {
    /// The transaction passes every check.
    Passes,
    /// The transaction is rejected with this [code](ledger::Rejection::code).
    Fails(u16),
    /// The transaction is not executed, because its atomic group has failed or is incomplete.
    Skipped,
}

/// The position of an access within a transaction, relative to the access that caused the transaction's rejection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum RelativeIndex {
    /// The access precedes the access that caused the rejection, or no access caused a rejection.
    Less,
    /// This access caused the transaction's rejection.
    Equal,
    /// The access follows the access that caused the rejection.
    Greater,
}

/// The way in which a transaction uses an output, terms, a note or a flag.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum AccessRole {
    /// The transaction consumes the output.
    Input,
    /// The transaction requires the output to be unspent, without consuming it.
    ReferenceInput,
    /// The transaction creates the output.
    CreatedOutput,
    /// The transaction proposes the terms, which must not have settled.
    ProposedTerms,
    /// The transaction settles the terms.
    SettledTerms,
    /// The transaction commits the note.
    Note,
    /// The transaction requires the flag to have no grant, because it would be a freeze or a pause.
    ClearFlag,
    /// The transaction requires the flag to have a grant, because it is an entry on an allow list.
    SetFlag,
    /// The transaction creates or revokes grants of the flag.
    ChangedFlag,
}

impl AccessRole {
    pub(crate) const ALL: [Self; 9] = [
        Self::Input,
        Self::ReferenceInput,
        Self::CreatedOutput,
        Self::ProposedTerms,
        Self::SettledTerms,
        Self::Note,
        Self::ClearFlag,
        Self::SetFlag,
        Self::ChangedFlag,
    ];

    /// Returns whether a successful transaction modifies an object that it uses in this role.
    pub(crate) const fn writes(self) -> bool {
        !matches!(self, Self::ReferenceInput | Self::ProposedTerms | Self::ClearFlag | Self::SetFlag)
    }
}

/// Why an allocation cannot be unlocked at the log time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum ExpiryViolation {
    /// The transaction refunds the allocation as expired, but the allocation has not expired yet.
    TooEarly,
    /// The transaction settles the allocation, but the allocation has expired.
    TooLate,
}

/// The pattern for proving real-time order. It records how a transaction's stamps and signed head compare with its log
/// position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct RealTimeOrderPattern {
    /// Whether an earlier transaction already occupies this transaction's log position.
    pub is_log_position_taken: bool,
    /// Whether the invocation stamp (the number of transactions applied when this one arrived) is greater than the
    /// transaction's log position.
    pub is_sequenced_before_arrival: bool,
    /// Whether the number of transactions applied at the time of the response exceeds the transaction's log position,
    /// or `None` if that number is unknown.
    pub is_applied_before_response: Option<bool>,
    /// Whether the size of the head that the transaction signed exceeds the transaction's log position, or `None` if it
    /// signed no head. The accompanying result shows whether the ledger accepted that head.
    pub signed_head_exceeds_log_position: Option<(bool, ClaimedExecution)>,
}

/// The pattern for proving that one transaction conserves one asset.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct BalancePattern {
    /// Whether the inputs and the supply change add up to the outputs. This stateless check is computed outside the
    /// solver.
    pub is_conserved: bool,
    /// One term for each input, output and supply change of the asset.
    pub amounts: Vec<AmountPattern>,
}

/// One amount in a transaction's balance equation: an input, an output or a supply change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub struct AmountPattern {
    /// Whether the amount is an input, an output or a supply change.
    pub kind: AmountKind,
    /// Whether the amount is negative.
    pub is_negative: bool,
}

/// Whether an amount in a balance equation is an input, an output or a supply change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize)]
pub enum AmountKind {
    /// A consumed output.
    Input,
    /// A supply change.
    SupplyChange {
        /// Whether the asset's issuer has signed the transaction.
        is_signed_by_issuer: bool,
    },
    /// A created output.
    Output {
        /// Whether the output is a negative position for which the transaction references a grant.
        has_grant: bool,
    },
}

/// The pattern for proving that the transactions of an atomic group commit or fail together.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize)]
pub struct GroupPattern {
    /// Whether the batch contains all transactions of the atomic group.
    pub completeness: GroupCompleteness,
    /// The atomic group's members, in order. In a complete group, at most one member [fails](ClaimedExecution::Fails),
    /// and only the members after it are skipped.
    pub members: Vec<MemberPattern>,
}

/// Whether a batch contains all members of a group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub enum GroupCompleteness {
    /// The batch contains all members of the group.
    Complete,
    /// Some members were already sequenced, so the rest of the group cannot be executed. Contains the index of the
    /// first such member.
    PartlySequenced(u16),
    /// Members are missing or out of order.
    Malformed,
}

/// The claimed result and recorded outcome of one transaction in an atomic group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize)]
pub struct MemberPattern {
    /// The claimed result of executing the member.
    pub result: ClaimedExecution,
    /// Whether the other members' rejections all name this member as the cause of the group's failure.
    pub is_failure_cause: bool,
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
    OtherMemberRejected(u16),
    /// The member was rejected because the member with this index was sequenced earlier.
    OtherMemberSequenced(u16),
}

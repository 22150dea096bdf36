//! The protocol version, which governs the log's entries and the rules by which members apply them.
//!
//! A program knows every version up to [`Protocol::NEWEST`], and the log decides which one is active. An upgraded member
//! continues with the active version, so members with different programs can work side by side until an operator raises
//! the version. The entry that raises it is the first one of the new version. A program that does not know this version
//! stops at that entry, before it can misread anything.
//!
//! | Version | New in it |
//! |---|---|
//! | 1 | everything up to the first release |
//! | 2 | raising the version |
//! | 3 | bundles are ordered and stored packed |
//! | 4 | terms settle once |
//! | 5 | transactions carry notes: references and descriptions of assets |
//! | 6 | the cluster has an incarnation and a registry of its members' starts; a leap of log time prunes nothing |
//! | 7 | references, descriptions and settled terms are remembered apart from history |
//! | 8 | a ledger can have governors, who sign every change of its settings; replicas check which ledger a transaction names |
//! | 9 | a ledger can be private |
//! | 10 | pruning waits for the required provers; a new prover key cannot skip a refuted or inconclusive batch |
//! | 11 | parties can have signing policies |
//! | 12 | the attested position passes no unproved batch; pruning can wait for the archive |

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};

/// A version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct Protocol(u8);

impl Protocol {
    /// The version with which every ledger starts.
    pub const FIRST: Self = Self(1);
    /// The newest version that this program knows.
    pub const NEWEST: Self = Self(12);
    /// From this version on, bundles are packed ([`crate::bundle::pack`]).
    pub const PACKED: Self = Self(3);
    /// From this version on, terms that have settled can neither settle nor be proposed again
    /// ([`crate::Rejection::TermsSettled`]).
    pub const TERMS_SETTLE_ONCE: Self = Self(4);
    /// From this version on, transactions may carry notes ([`crate::note`]). Before it, such a transaction gets no place.
    pub const NOTES: Self = Self(5);
    /// From this version on, the cluster has an incarnation, and keeps a registry of its members' starts.
    pub const REGISTRY: Self = Self(6);
    /// From this version on, history does not age by a leap of log time ([`crate::history::KeptHistory::advance_under`]).
    pub const LEAPS_PRUNE_NOTHING: Self = Self(6);
    /// From this version on, notes and settled terms outlast history ([`crate::memory`]).
    pub const REFERENCES: Self = Self(7);
    /// From this version on, a ledger can have governors ([`crate::governance`]).
    pub const GOVERNORS: Self = Self(8);
    /// From this version on, a ledger can be private ([`crate::setting::Setting::MakePrivate`]).
    pub const PRIVACY: Self = Self(9);
    /// From this version on, batches are retained until they are attested ([`crate::setting::Setting::PruneUnattested`]).
    pub const PRUNING_WAITS: Self = Self(10);
    /// From this version on, parties can have signing policies ([`crate::policy`]).
    pub const POLICIES: Self = Self(11);
    /// From this version on, proofs are counted per batch, and pruning can wait for the archive.
    pub const COVERAGE: Self = Self(12);

    /// The version with this number; `None` for 0.
    #[must_use]
    pub const fn new(number: u8) -> Option<Self> {
        if number == 0 { None } else { Some(Self(number)) }
    }

    /// The version's number.
    #[must_use]
    pub const fn number(self) -> u8 {
        self.0
    }

    /// The following version, the only one to which this one can be raised.
    #[must_use]
    pub const fn next(self) -> Option<Self> {
        match self.0.checked_add(1) {
            Some(number) => Some(Self(number)),
            None => None,
        }
    }
}

impl Default for Protocol {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(formatter)
    }
}

//! The protocol version, which governs the log's entries and the rules by which members apply them.
//!
//! A binary supports every version up to [`Protocol::NEWEST`], and the log determines which version is active. An
//! upgraded member continues with the active version, so members with different binaries can work together until an
//! operator raises the version. The entry that raises it is the first entry of the new version. A binary that does not
//! support that version stops at this entry, before it can misread anything.
//!
//! | Version | Changes |
//! |---|---|
//! | 1 | everything up to the first release |
//! | 2 | the version can be raised |
//! | 3 | bundles are replicated and stored in compressed form |
//! | 4 | terms settle only once |
//! | 5 | transactions carry notes: references and asset descriptions |
//! | 6 | the cluster has an incarnation and a registry of member starts; a clock jump prunes nothing |
//! | 7 | references, descriptions and settled terms are retained independently of history |
//! | 8 | optional governors sign every settings change; replicas check each transaction's ledger id |
//! | 9 | a ledger can be private |
//! | 10 | pruning waits for required provers; a new prover key cannot skip a refuted or inconclusive batch |
//! | 11 | parties can have signing policies |
//! | 12 | the attested position never skips an unproved batch; pruning can wait for the archive |
//! | 13 | the ledger records which repository is its archive; issuers can have controls |

use std::fmt;

use borsh::{BorshDeserialize, BorshSerialize};

/// A version of the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct Protocol(u8);

impl Protocol {
    /// The version with which every ledger starts.
    pub const FIRST: Self = Self(1);
    /// The newest version that this binary supports.
    pub const NEWEST: Self = Self(13);
    /// From this version on, bundles are compressed ([`crate::bundle::pack`]).
    pub const PACKED: Self = Self(3);
    /// From this version on, terms that have settled can neither settle nor be proposed again
    /// ([`crate::Rejection::TermsSettled`]).
    pub const TERMS_SETTLE_ONCE: Self = Self(4);
    /// From this version on, transactions may carry notes (references and asset descriptions). Under earlier versions,
    /// a transaction with notes is not sequenced.
    pub const NOTES: Self = Self(5);
    /// From this version on, the cluster has an incarnation id, and records each time that a member starts.
    pub const REGISTRY: Self = Self(6);
    /// From this version on, a jump in log time does not cause history to be pruned
    /// ([`crate::history::KeptHistory::advance_under`]).
    pub const LEAPS_PRUNE_NOTHING: Self = Self(6);
    /// From this version on, notes and settled terms are retained after their batches are pruned
    /// ([`crate::reference_retention`]).
    pub const REFERENCES: Self = Self(7);
    /// From this version on, a ledger can have governors ([`crate::governance`]).
    pub const GOVERNORS: Self = Self(8);
    /// From this version on, a ledger can be private ([`crate::setting::Setting::MakePrivate`]).
    pub const PRIVACY: Self = Self(9);
    /// From this version on, batches are retained until they are attested
    /// ([`crate::setting::Setting::PruneUnattested`]).
    pub const PRUNING_WAITS: Self = Self(10);
    /// From this version on, parties can have signing policies ([`crate::policy`]).
    pub const POLICIES: Self = Self(11);
    /// From this version on, the ledger tracks exactly which batches have been proved, and pruning can wait for the
    /// archive.
    pub const COVERAGE: Self = Self(12);
    /// From this version on, the ledger records which repository is its archive, and ignores all others.
    #[doc(hidden)]
    pub const ARCHIVE_ID: Self = Self(13);
    /// From this version on, issuers can have controls.
    #[doc(hidden)]
    pub const CONTROLS: Self = Self(13);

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

    /// Returns the next protocol version. The protocol can be raised by only one version at a time.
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

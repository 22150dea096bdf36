//! Settlement terms: payments between parties that settle atomically.

use std::collections::BTreeSet;

use borsh::{BorshDeserialize, BorshSerialize};

use crate::asset::AssetType;
use crate::identifier::{NoteId, Party, TermsId, tagged_hash_of_value};
use crate::note::SettlementReference;
use crate::quantity::Quantity;

/// One payment of a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Leg {
    /// The party that pays.
    pub payer: Party,
    /// The party that is paid.
    pub receiver: Party,
    /// The asset that is paid.
    pub asset: AssetType,
    /// The amount that is paid, which must be positive.
    pub quantity: Quantity,
}

/// The terms of a trade: two or more legs that settle atomically. The payments may form a cycle through any number of
/// parties.
#[derive(Debug, Clone, PartialEq, Eq, Hash, BorshSerialize, BorshDeserialize)]
pub struct Terms {
    /// The payments that settle together. An allocation refers to its leg by its index in this list.
    pub legs: Vec<Leg>,
    /// A number that distinguishes otherwise identical trades, such as the trade's own id.
    pub nonce: u64,
}

impl Terms {
    /// Creates terms whose nonce is derived from the proposer's reference, so that every party can compute identical
    /// terms from its own records.
    #[must_use]
    pub fn referenced(legs: Vec<Leg>, proposer: &Party, reference: &SettlementReference) -> Self {
        let note = NoteId::of_reference(proposer, reference);
        Self { legs, nonce: note.as_bytes().first_chunk().copied().map(u64::from_le_bytes).unwrap_or_default() }
    }

    /// Returns the hash of the terms, by which allocations refer to them.
    #[must_use]
    pub fn id(&self) -> TermsId {
        TermsId::from_bytes(tagged_hash_of_value(b"seriatim terms..", &[], self))
    }

    /// Every party that pays or receives in any leg.
    #[must_use]
    pub fn parties(&self) -> BTreeSet<Party> {
        self.legs.iter().flat_map(|leg| [leg.payer, leg.receiver]).collect()
    }

    /// Whether the party pays or receives in any leg.
    #[must_use]
    pub fn names(&self, party: &Party) -> bool {
        self.legs.iter().any(|leg| leg.payer == *party || leg.receiver == *party)
    }
}

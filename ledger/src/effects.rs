//! The effects that a transaction's body requests: the outputs that it consumes, references and creates, the terms that
//! it proposes and settles, and its constraints on log time. Stateful validation ([`crate::apply`]) decides whether
//! they take effect.

use borsh::{BorshDeserialize, BorshSerialize};

use crate::contract::Contract;
use crate::identifier::{NoteId, OutputId, TermsId, TransactionId};
use crate::note::Note;
use crate::outcome::OutcomeRecord;
use crate::quantity::{LogTime, Sequence};
use crate::transaction::{Body, Command, Intent, Movements, Origin, TermsAction, Unlock, output_id};

/// The outputs, terms and notes that a transaction reads or changes. For a command, only the terms and notes are filled
/// in, because its inputs and outputs are determined when it is applied.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Effects {
    /// Consumed outputs with their origins, in input order.
    pub consumed: Vec<(OutputId, Origin)>,
    /// Referenced outputs with their origins, in reference order.
    pub referenced: Vec<(OutputId, Origin)>,
    /// Created outputs, in output order.
    pub created: Vec<(OutputId, Contract)>,
    /// The input index and expiry time of each allocation that is refunded as expired, in input order. The transaction
    /// commits only if log time has reached each expiry.
    pub expirations: Vec<(u16, LogTime)>,
    /// The input index and expiry time of each allocation that the transaction settles, in input order. The transaction
    /// commits only if log time is before each expiry.
    pub settlements: Vec<(u16, LogTime)>,
    /// The ids of the terms that the transaction proposes, in ascending order.
    pub proposed: Vec<TermsId>,
    /// The ids of the terms that the transaction settles, in ascending order.
    pub settled: Vec<TermsId>,
    /// The ids of the transaction's notes, in the order in which they appear.
    pub noted: Vec<NoteId>,
}

impl Effects {
    /// Computes the effects of the transaction with the given `id` and `body`.
    #[must_use]
    pub fn of(id: &TransactionId, body: &Body) -> Self {
        let note_ids = body.notes.iter().map(Note::id).collect();
        match &body.intent {
            Intent::Movements(movements) => Self::from_movements(id, movements, note_ids),
            Intent::Command(_) => Self { settled: settled_terms_ids(&body.intent), noted: note_ids, ..Self::default() },
        }
    }

    fn from_movements(id: &TransactionId, movements: &Movements, noted: Vec<NoteId>) -> Self {
        let expiries_for = |unlock: Unlock| {
            let inputs = movements.inputs.iter().enumerate();
            inputs
                .filter_map(|(position, input)| match &input.contract {
                    Contract::Allocation(locked) if input.unlock == unlock => {
                        Some((index_to_u16(position), locked.expires_at))
                    }
                    Contract::Allocation(_) | Contract::Position(_) | Contract::Grant(_) => None,
                })
                .collect()
        };
        Self {
            consumed: movements.inputs.iter().map(|input| (input.output_id(), input.origin)).collect(),
            referenced: movements
                .references
                .iter()
                .map(|reference| (reference.output_id(), reference.origin))
                .collect(),
            created: created_outputs(id, &movements.outputs),
            expirations: expiries_for(Unlock::Expire),
            settlements: expiries_for(Unlock::Settle),
            // Take the ids of the proposed terms from the new allocations, because every proposal creates at least one
            // allocation.
            proposed: sorted_unique(movements.outputs.iter().filter_map(allocation_terms_id)),
            settled: terms_settled_by_movements(movements),
            noted,
        }
    }

    /// Returns the ids of the consumed outputs, followed by the ids of the created outputs.
    pub fn changed(&self) -> impl Iterator<Item = &OutputId> {
        self.consumed.iter().map(|(id, _)| id).chain(self.created.iter().map(|(id, _)| id))
    }

    /// Returns the transaction's write set: the ids of consumed and created outputs, settled terms and notes.
    pub fn changed_names(&self) -> impl Iterator<Item = &[u8; 32]> {
        let unique_keys = self.settled.iter().map(TermsId::as_bytes).chain(self.noted.iter().map(NoteId::as_bytes));
        self.changed().map(OutputId::as_bytes).chain(unique_keys)
    }

    /// Returns the transaction's read set: the ids of referenced outputs and proposed terms, which must still be
    /// unspent and unsettled.
    pub fn needed_names(&self) -> impl Iterator<Item = &[u8; 32]> {
        self.referenced.iter().map(|(id, _)| id.as_bytes()).chain(self.proposed.iter().map(TermsId::as_bytes))
    }

    /// The number of outputs that are consumed or created.
    #[must_use]
    pub const fn changed_count(&self) -> usize {
        self.consumed.len().saturating_add(self.created.len())
    }
}

/// The terms that a transaction settles, in ascending order.
pub(crate) fn settled_terms_ids(intent: &Intent) -> Vec<TermsId> {
    match intent {
        Intent::Movements(movements) => terms_settled_by_movements(movements),
        Intent::Command(Command::Settle { terms }) => vec![terms.id()],
        Intent::Command(Command::Transfer { .. }) => Vec::new(),
    }
}

fn terms_settled_by_movements(movements: &Movements) -> Vec<TermsId> {
    let entries = || movements.terms.iter().filter(|entry| entry.action == TermsAction::Settle);
    let inputs = movements.inputs.iter().filter(|input| input.unlock == Unlock::Settle);
    let from_allocations = sorted_unique(inputs.filter_map(|input| allocation_terms_id(&input.contract)));
    // Avoid hashing the terms if the consumed allocations already supply all of their ids.
    if from_allocations.len() == entries().count() {
        from_allocations
    } else {
        sorted_unique(entries().map(|entry| entry.terms.id()))
    }
}

fn allocation_terms_id(contract: &Contract) -> Option<TermsId> {
    match contract {
        Contract::Allocation(locked) => Some(locked.terms),
        Contract::Position(_) | Contract::Grant(_) => None,
    }
}

fn sorted_unique(ids: impl Iterator<Item = TermsId>) -> Vec<TermsId> {
    let mut ids: Vec<TermsId> = ids.collect();
    ids.sort_unstable();
    ids.dedup();
    ids
}

/// The outputs of a transaction with their identifiers.
#[must_use]
pub fn created_outputs(id: &TransactionId, contracts: &[Contract]) -> Vec<(OutputId, Contract)> {
    let with_id =
        |(position, contract): (usize, &Contract)| (output_id(id, index_to_u16(position), contract), *contract);
    contracts.iter().enumerate().map(with_id).collect()
}

/// Converts an index to `u16`, saturating on overflow. The protocol limits keep valid indices below 2^16.
pub(crate) fn index_to_u16(position: usize) -> u16 {
    u16::try_from(position).unwrap_or(u16::MAX)
}

/// The refund of an allocation: a committed transaction returned the locked funds without settling their terms.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub struct Refund {
    /// The transaction that refunded the allocation.
    pub transaction: TransactionId,
    /// The refunding transaction's log position.
    pub sequence: Sequence,
    /// The reason for the refund.
    pub reason: RefundReason,
}

/// Why locked funds returned to their payer.
#[derive(Debug, Clone, Copy, PartialEq, Eq, BorshSerialize, BorshDeserialize)]
pub enum RefundReason {
    /// The payer withdrew the allocation.
    Withdrawn,
    /// A party rejected the terms.
    Rejected,
    /// The allocation had expired.
    Expired,
}

/// Returns the allocation refunds that a sequenced transaction made, each with the id of its terms. A rejected
/// transaction makes none.
pub fn refunds(record: &OutcomeRecord, intent: &Intent) -> impl Iterator<Item = (TermsId, Refund)> {
    let inputs = match intent {
        Intent::Movements(movements) if record.outcome.is_committed() => movements.inputs.as_slice(),
        Intent::Movements(_) | Intent::Command(_) => &[],
    };
    inputs.iter().filter_map(|input| {
        let reason = match input.unlock {
            Unlock::Withdraw => RefundReason::Withdrawn,
            Unlock::Reject => RefundReason::Rejected,
            Unlock::Expire => RefundReason::Expired,
            Unlock::Owner | Unlock::Settle => return None,
        };
        let Contract::Allocation(locked) = &input.contract else { return None };
        Some((locked.terms, Refund { transaction: record.transaction, sequence: record.sequence, reason }))
    })
}

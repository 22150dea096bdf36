//! Wire conversions for unspent outputs, consumed outputs and proposals.

use std::collections::BTreeMap;

use ledger::transaction::Origin;
use ledger::view::{LiveOutput, Place};
use ledger::{Contract, LogTime, OutputId, Sequence, TermsAction, TermsEntry};

use super::events::asset_to_wire;
use super::fields::{decode_canonical, encode_canonical, id_to_bytes, identifier, narrow_integer, require_field};
use super::{ConversionFault, Doubt};
use crate::wire;

/// Decodes an unspent output, and checks that its id is the hash of its content and origin.
///
/// # Errors
/// If a field is invalid, or the identifier does not match.
pub fn unspent_output_from_wire(wire: &wire::LiveOutput) -> Result<LiveOutput, ConversionFault> {
    let index = narrow_integer("index", u64::from(wire.index))?;
    let origin = Origin { transaction: identifier("transaction", &wire.transaction)?, index };
    let contract: Contract = decode_canonical("contract", &wire.contract)?;
    let id: OutputId = identifier("id", &wire.id)?;
    if id != origin.output_id(&contract) {
        return Err(ConversionFault::new("id", Doubt::Contradicts("transaction, index and contract")));
    }
    let position = Place { sequence: Sequence::new(wire.sequence), index };
    Ok(LiveOutput { id, origin, place: position, contract })
}

/// Converts an unspent output to its wire form.
#[must_use]
pub fn unspent_output_to_wire(output: &LiveOutput) -> wire::LiveOutput {
    let kind = match output.contract {
        Contract::Position(_) => "position",
        Contract::Grant(_) => "grant",
        Contract::Allocation(_) => "allocation",
    };
    wire::LiveOutput {
        id: id_to_bytes(&output.id),
        transaction: id_to_bytes(&output.origin.transaction),
        index: u32::from(output.origin.index),
        contract: encode_canonical(&output.contract),
        sequence: output.place.sequence.get(),
        kind: kind.to_owned(),
        asset: Some(asset_to_wire(&output.contract.asset())),
        owner: id_to_bytes(&output.contract.holder()),
        quantity: output.contract.value().map(|(_, quantity)| quantity.to_string()).unwrap_or_default(),
    }
}

/// A consumed output, and the log position of the transaction that consumed it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Consumed {
    /// The output that was consumed.
    pub output: LiveOutput,
    /// The log position of the transaction that consumed the output.
    pub spender: Sequence,
}

impl TryFrom<&wire::ConsumedOutput> for Consumed {
    type Error = ConversionFault;

    fn try_from(wire: &wire::ConsumedOutput) -> Result<Self, ConversionFault> {
        let output = unspent_output_from_wire(require_field("output", wire.output.as_ref())?)?;
        let spender = Sequence::new(wire.spender_sequence);
        // A transaction can consume only the outputs of earlier transactions, never its own.
        if spender <= output.place.sequence {
            return Err(ConversionFault::new("spender_sequence", Doubt::Contradicts("output")));
        }
        Ok(Self { output, spender })
    }
}

impl From<&Consumed> for wire::ConsumedOutput {
    fn from(consumed: &Consumed) -> Self {
        Self { output: Some(unspent_output_to_wire(&consumed.output)), spender_sequence: consumed.spender.get() }
    }
}

/// A proposed trade: its terms, and the allocations that hold funds in escrow for it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Proposal {
    /// The proposed settlement terms.
    pub terms: ledger::Terms,
    /// The allocations that hold funds in escrow for the proposed terms.
    pub allocations: Vec<LiveOutput>,
}

impl Proposal {
    /// Returns whether all allocations for some leg have expired at `log_time`. An expired proposal can be renewed by
    /// proposing the terms again.
    #[must_use]
    pub fn has_expired(&self, log_time: LogTime) -> bool {
        let mut is_funded = BTreeMap::<u16, bool>::new();
        for output in &self.allocations {
            if let Contract::Allocation(allocation) = &output.contract {
                *is_funded.entry(allocation.leg).or_default() |= allocation.expires_at > log_time;
            }
        }
        is_funded.into_values().any(|is_funded| !is_funded)
    }
}

impl TryFrom<&wire::Proposal> for Proposal {
    type Error = ConversionFault;

    fn try_from(wire: &wire::Proposal) -> Result<Self, ConversionFault> {
        let entry: TermsEntry = decode_canonical("terms", &wire.terms)?;
        if entry.action != TermsAction::Propose {
            return Err(ConversionFault::new("terms", Doubt::Contradicts("being a proposal")));
        }
        let id = entry.terms.id();
        let allocations = wire.allocations.iter().map(unspent_output_from_wire).collect::<Result<Vec<_>, _>>()?;
        let is_locked_to_terms = |output: &LiveOutput| matches!(&output.contract, Contract::Allocation(allocation) if allocation.terms == id);
        if !allocations.iter().all(is_locked_to_terms) {
            return Err(ConversionFault::new("allocations", Doubt::Contradicts("terms")));
        }
        Ok(Self { terms: entry.terms, allocations })
    }
}

impl From<&Proposal> for wire::Proposal {
    fn from(proposal: &Proposal) -> Self {
        let entry = TermsEntry { action: TermsAction::Propose, terms: proposal.terms.clone() };
        Self {
            terms: encode_canonical(&entry),
            allocations: proposal.allocations.iter().map(unspent_output_to_wire).collect(),
        }
    }
}

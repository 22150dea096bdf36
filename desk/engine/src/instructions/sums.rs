//! The day's instruction totals, updated incrementally as instructions change.

use std::collections::BTreeMap;

use ledger::Party;

use super::entry::{QueuedInstruction, QueuedOutcome, QueuedState};
use super::funds::AmountsByAsset;
use crate::model::visibility::Visibility;

/// A count of instructions, and the total amounts that their parties deliver.
#[derive(Debug, Clone, Default)]
pub(super) struct InstructionTotal {
    pub(super) instruction_count: i64,
    /// How many of the instructions are matched trades.
    pub(super) matched_count: i64,
    pub(super) delivered_amounts: AmountsByAsset,
}

impl InstructionTotal {
    pub(super) fn add(&mut self, other: &Self, sign: i8) {
        self.instruction_count += other.instruction_count * i64::from(sign);
        self.matched_count += other.matched_count * i64::from(sign);
        for (asset, quantity) in &other.delivered_amounts {
            let sum = self.delivered_amounts.entry(*asset).or_default();
            *sum = sum.saturating_add(quantity * i128::from(sign));
        }
        self.delivered_amounts.retain(|_, sum| *sum != 0);
    }
}

/// One instruction's contribution to the totals.
#[derive(Debug, Clone)]
pub(super) struct TotalsContribution {
    /// The instruction's party and, for a swap, the counterparty.
    parties: Vec<Party>,
    pub(super) state: QueuedState,
    is_netted: bool,
    sum: InstructionTotal,
}

impl TotalsContribution {
    pub(super) fn new(entry: &QueuedInstruction, state: QueuedState) -> Self {
        let (parties, mut amounts) = (entry.details.signers(), AmountsByAsset::new());
        let (legs, is_netted) = match &entry.outcome {
            Some((QueuedOutcome::Settled { legs, is_netted, .. }, _)) => (legs.clone(), *is_netted),
            Some(_) | None => (entry.details.legs(), false),
        };
        for leg in legs.iter().filter(|leg| parties.contains(&leg.payer)) {
            *amounts.entry(leg.asset).or_default() += leg.quantity.minor_units();
        }
        let is_matched =
            entry.matched_side.is_some() || (state == QueuedState::Settled && entry.trade_side().is_some());
        Self {
            parties,
            state,
            is_netted,
            sum: InstructionTotal {
                instruction_count: 1,
                matched_count: i64::from(is_matched),
                delivered_amounts: amounts,
            },
        }
    }
}

/// The day's instruction totals, keyed by `(parties that may see the instructions, state, whether netted)`.
#[derive(Debug, Default)]
pub(super) struct DailyInstructionTotals(BTreeMap<(Vec<Party>, QueuedState, bool), InstructionTotal>);

impl DailyInstructionTotals {
    pub(super) fn add(&mut self, contribution: &TotalsContribution, sign: i8) {
        let key = (contribution.parties.clone(), contribution.state, contribution.is_netted);
        self.0.entry(key).or_default().add(&contribution.sum, sign);
    }

    pub(super) fn add_ended_instruction(&mut self, entry: &QueuedInstruction) {
        self.add(&TotalsContribution::new(entry, entry.state), 1);
    }

    /// Removes the totals of ended instructions, at the start of a new day.
    pub(super) fn clear_ended_instructions(&mut self) {
        self.0.retain(|(_, state, _), sum| !state.is_final() && sum.instruction_count > 0);
    }

    /// Returns the totals that the caller may see: by state, and for netted instructions.
    pub(super) fn totals_by_state_and_netted_total(
        &self,
        visibility: &Visibility,
    ) -> (BTreeMap<QueuedState, InstructionTotal>, InstructionTotal) {
        let (mut by_state, mut netted) = (BTreeMap::<_, InstructionTotal>::new(), InstructionTotal::default());
        for ((parties, state, is_netted), sum) in &self.0 {
            if parties.iter().any(|party| visibility.includes_party(party)) {
                by_state.entry(*state).or_default().add(sum, 1);
                netted.add(sum, i8::from(*is_netted));
            }
        }
        (by_state, netted)
    }
}

//! Stateless validation of transactions with explicit inputs. The rules appear in the order of their error codes.

use std::collections::{BTreeMap, BTreeSet};

use crate::asset::AssetType;
use crate::contract::{Allocation, Contract};
use crate::controls::Force;
use crate::id_map::{IdHasherBuilder, IdMap};
use crate::identifier::{Party, TermsId, TransactionId};
use crate::limits::Limits;
use crate::note::{Note, ReferenceTarget};
use crate::quantity::Quantity;
use crate::rejection::{Counted, Part, Rejection};
use crate::terms::{Leg, Terms};
use crate::transaction::{Body, Input, Movements, TermsAction, Unlock};

use super::command::is_well_formed;
use super::{check_count_limit, index_to_u16};

pub(super) fn check_count_limits(movements: &Movements, limits: &Limits) -> Result<(), Rejection> {
    check_count_limit(Counted::Inputs, movements.inputs.len(), limits.inputs_max)?;
    check_count_limit(Counted::References, movements.references.len(), limits.references_max)?;
    check_count_limit(Counted::Outputs, movements.outputs.len(), limits.outputs_max)?;
    check_count_limit(Counted::SupplyChanges, movements.supply.len(), limits.supply_max)?;
    check_count_limit(Counted::Terms, movements.terms.len(), limits.terms_max)?;
    for entry in &movements.terms {
        check_count_limit(Counted::Legs, entry.terms.legs.len(), limits.legs_max)?;
    }
    Ok(())
}

pub(super) fn check_not_empty(movements: &Movements) -> Result<(), Rejection> {
    let Movements { inputs, outputs, supply, .. } = movements;
    if inputs.is_empty() && outputs.is_empty() && supply.is_empty() {
        return Err(Rejection::Empty {});
    }
    Ok(())
}

/// Checks the stateless rules for a transaction's inputs, outputs, terms and supply changes. The caller must have
/// checked the count limits and the signer list first. `id` is the transaction's id.
pub(super) fn check_movements(movements: &Movements, body: &Body, id: &TransactionId) -> Result<(), Rejection> {
    let Body { signers, notes, .. } = body;
    let context =
        ValidationContext { movements, signers, notes, terms: TransactionTerms::from_movements(movements, id) };
    context.check_inputs_are_distinct()?;
    context.check_quantities_are_in_range()?;
    context.check_terms_are_well_formed()?;
    context.check_terms_are_distinct()?;
    context.check_input_unlock_kinds()?;
    context.check_references_are_grants()?;
    context.check_allocations_match_legs()?;
    context.check_terms_are_used()?;
    context.check_required_signers(Force::of(body).is_some())?;
    context.check_legs_are_funded_once()?;
    context.check_non_signers_are_paid()?;
    context.check_assets_are_conserved()?;
    context.check_negative_positions_have_grants()?;
    context.check_supply_is_well_formed()
}

/// One set of terms in a transaction, with its precomputed id.
struct TermsWithId<'a> {
    id: TermsId,
    action: TermsAction,
    terms: &'a Terms,
    /// The index of these terms' first leg among all legs of the transaction.
    first_leg_index: usize,
}

/// All terms that a transaction includes, in order and indexed by id.
struct TransactionTerms<'a> {
    entries: Vec<TermsWithId<'a>>,
    leg_count: usize,
    index_by_id: IdMap<TermsId, usize>,
}

impl<'a> TransactionTerms<'a> {
    fn from_movements(movements: &'a Movements, transaction: &TransactionId) -> Self {
        let mut leg_count = 0_usize;
        let entries: Vec<_> = movements
            .terms
            .iter()
            .map(|entry| {
                let first_leg = leg_count;
                leg_count = leg_count.saturating_add(entry.terms.legs.len());
                TermsWithId {
                    id: entry.terms.id(),
                    action: entry.action,
                    terms: &entry.terms,
                    first_leg_index: first_leg,
                }
            })
            .collect();
        // Seeding the hasher with the transaction id prevents hash flooding, because changing the terms also changes
        // the seed.
        let mut by_id = IdHasherBuilder::new(transaction.as_bytes()).new_map(entries.len());
        by_id.extend(entries.iter().enumerate().map(|(position, revealed)| (revealed.id, position)));
        Self { entries, leg_count, index_by_id: by_id }
    }

    fn get(&self, id: &TermsId, action: TermsAction) -> Option<&TermsWithId<'a>> {
        self.entries.get(*self.index_by_id.get(id)?).filter(|revealed| revealed.action == action)
    }
}

/// Quantities by party and asset; `None` if a sum does not fit in 128 bits.
type SumsByPartyAndAsset = BTreeMap<(Party, AssetType), Option<Quantity>>;

/// The data that the stateless rules need for a transaction with explicit inputs and outputs: its content, signers,
/// notes and terms.
struct ValidationContext<'a> {
    movements: &'a Movements,
    signers: &'a [Party],
    notes: &'a [Note],
    terms: TransactionTerms<'a>,
}

impl ValidationContext<'_> {
    /// Rejects a transaction that lists an input or reference input twice. Inputs are compared by creating transaction
    /// and output index instead of by id, because that pair identifies at most one real output.
    fn check_inputs_are_distinct(&self) -> Result<(), Rejection> {
        let inputs = self.movements.inputs.iter().map(|input| (input.origin, &input.contract));
        let references = self.movements.references.iter().map(|reference| (reference.origin, &reference.contract));
        let all_inputs = inputs.chain(references);
        let mut origins: Vec<_> = all_inputs.clone().map(|(origin, _)| (origin.transaction, origin.index)).collect();
        origins.sort_unstable();
        if origins.iter().zip(origins.iter().skip(1)).all(|(one, next)| one != next) {
            return Ok(());
        }
        let mut seen_origins = BTreeSet::new();
        for (origin, contract) in all_inputs {
            if !seen_origins.insert((origin.transaction, origin.index)) {
                return Err(Rejection::DuplicateInput { output: origin.output_id(contract) });
            }
        }
        Ok(())
    }

    fn check_quantities_are_in_range(&self) -> Result<(), Rejection> {
        for (position, output) in self.movements.outputs.iter().enumerate() {
            let in_range = match output {
                Contract::Position(holding) => holding.quantity != Quantity::ZERO,
                Contract::Allocation(allocation) => allocation.quantity.is_positive(),
                Contract::Grant(_) => true,
            };
            if !in_range {
                return Err(Rejection::QuantityOutOfRange { part: Part::Output, index: index_to_u16(position) });
            }
        }
        for (position, entry) in self.movements.terms.iter().enumerate() {
            if entry.terms.legs.iter().any(|leg| !leg.quantity.is_positive()) {
                return Err(Rejection::QuantityOutOfRange { part: Part::Terms, index: index_to_u16(position) });
            }
        }
        Ok(())
    }

    fn check_terms_are_well_formed(&self) -> Result<(), Rejection> {
        match self.terms.entries.iter().find(|revealed| !is_well_formed(revealed.terms)) {
            Some(revealed) => Err(Rejection::TermsMalformed { terms: revealed.id }),
            None => Ok(()),
        }
    }

    fn check_terms_are_distinct(&self) -> Result<(), Rejection> {
        let mut entries = self.terms.entries.iter().enumerate();
        match entries.find(|(position, revealed)| self.terms.index_by_id.get(&revealed.id) != Some(position)) {
            Some((_, revealed)) => Err(Rejection::DuplicateTerms { terms: revealed.id }),
            None => Ok(()),
        }
    }

    fn check_input_unlock_kinds(&self) -> Result<(), Rejection> {
        let fits = |input: &Input| match input.contract {
            Contract::Position(_) | Contract::Grant(_) => input.unlock == Unlock::Owner,
            Contract::Allocation(_) => input.unlock != Unlock::Owner,
        };
        match self.movements.inputs.iter().position(|input| !fits(input)) {
            Some(position) => Err(Rejection::WrongUnlock { input: index_to_u16(position) }),
            None => Ok(()),
        }
    }

    fn check_references_are_grants(&self) -> Result<(), Rejection> {
        let is_grant = |contract: &Contract| matches!(contract, Contract::Grant(_));
        match self.movements.references.iter().position(|reference| !is_grant(&reference.contract)) {
            Some(position) => Err(Rejection::WrongReference { reference: index_to_u16(position) }),
            None => Ok(()),
        }
    }

    fn check_allocations_match_legs(&self) -> Result<(), Rejection> {
        for (position, input) in self.movements.inputs.iter().enumerate() {
            let Contract::Allocation(allocation) = &input.contract else { continue };
            let action = match input.unlock {
                Unlock::Settle => TermsAction::Settle,
                Unlock::Reject => TermsAction::Reject,
                Unlock::Owner | Unlock::Withdraw | Unlock::Expire => continue,
            };
            if !self.matches_leg(allocation, action) {
                return Err(Rejection::AllocationMismatch { part: Part::Input, index: index_to_u16(position) });
            }
        }
        for (position, output) in self.movements.outputs.iter().enumerate() {
            let Contract::Allocation(allocation) = output else { continue };
            if !self.matches_leg(allocation, TermsAction::Propose) {
                return Err(Rejection::AllocationMismatch { part: Part::Output, index: index_to_u16(position) });
            }
        }
        Ok(())
    }

    fn matches_leg(&self, allocation: &Allocation, action: TermsAction) -> bool {
        let terms = self.terms.get(&allocation.terms, action);
        let leg = terms.and_then(|revealed| revealed.terms.legs.get(usize::from(allocation.leg)));
        leg.is_some_and(|leg| {
            leg.payer == allocation.payer && leg.asset == allocation.asset && leg.quantity == allocation.quantity
        })
    }

    fn check_terms_are_used(&self) -> Result<(), Rejection> {
        let proposed_terms_ids = self.movements.outputs.iter().filter_map(|output| match output {
            Contract::Allocation(allocation) => Some(allocation.terms),
            Contract::Position(_) | Contract::Grant(_) => None,
        });
        let rejected_terms_ids = self.movements.inputs.iter().filter_map(|input| match &input.contract {
            Contract::Allocation(allocation) if input.unlock == Unlock::Reject => Some(allocation.terms),
            Contract::Allocation(_) | Contract::Position(_) | Contract::Grant(_) => None,
        });
        let mut is_used = vec![false; self.terms.entries.len()];
        for id in proposed_terms_ids.chain(rejected_terms_ids) {
            if let Some(is_used) = self.terms.index_by_id.get(&id).and_then(|position| is_used.get_mut(*position)) {
                *is_used = true;
            }
        }
        let mut entries = self.terms.entries.iter().zip(is_used);
        match entries.find(|(revealed, is_used)| revealed.action != TermsAction::Settle && !is_used) {
            Some((revealed, _)) => Err(Rejection::TermsUnused { terms: revealed.id }),
            None => Ok(()),
        }
    }

    fn check_required_signers(&self, is_forced: bool) -> Result<(), Rejection> {
        for (position, input) in self.movements.inputs.iter().enumerate().filter(|_| !is_forced) {
            self.check_input_is_signed(input, position)?;
        }
        for (position, output) in self.movements.outputs.iter().enumerate() {
            match output {
                Contract::Position(holding) if holding.quantity.is_negative() => {
                    self.require_signer(&holding.owner, Part::Output, position)?;
                }
                Contract::Grant(grant) => self.require_signer(&grant.asset.issuer, Part::Output, position)?,
                Contract::Position(_) | Contract::Allocation(_) => {}
            }
        }
        for (position, change) in self.movements.supply.iter().enumerate() {
            self.require_signer(&change.asset.issuer, Part::Supply, position)?;
        }
        Ok(())
    }

    fn check_input_is_signed(&self, input: &Input, position: usize) -> Result<(), Rejection> {
        match (&input.contract, input.unlock) {
            (Contract::Position(holding), _) => self.require_signer(&holding.owner, Part::Input, position),
            (Contract::Grant(grant), _) => self.require_signer(&grant.asset.issuer, Part::Input, position),
            (Contract::Allocation(allocation), Unlock::Withdraw) => {
                self.require_signer(&allocation.payer, Part::Input, position)
            }
            (Contract::Allocation(allocation), Unlock::Reject) => {
                let terms = self.terms.get(&allocation.terms, TermsAction::Reject);
                let party_signs = |leg: &Leg| self.is_signer(&leg.payer) || self.is_signer(&leg.receiver);
                if terms.is_some_and(|revealed| revealed.terms.legs.iter().any(party_signs)) {
                    Ok(())
                } else {
                    self.require_signer(&allocation.payer, Part::Input, position)
                }
            }
            (Contract::Allocation(_), Unlock::Owner | Unlock::Settle | Unlock::Expire) => Ok(()),
        }
    }

    fn is_signer(&self, party: &Party) -> bool {
        self.signers.binary_search(party).is_ok()
    }

    fn require_signer(&self, party: &Party, part: Part, position: usize) -> Result<(), Rejection> {
        if self.is_signer(party) {
            return Ok(());
        }
        Err(Rejection::MissingSigner { party: *party, part, index: index_to_u16(position) })
    }

    /// Checks that each leg of the settled terms is funded by exactly one allocation, or that its payer signed this
    /// transaction.
    fn check_legs_are_funded_once(&self) -> Result<(), Rejection> {
        let mut funded = vec![false; self.terms.leg_count];
        for input in &self.movements.inputs {
            let Contract::Allocation(allocation) = &input.contract else { continue };
            if input.unlock != Unlock::Settle {
                continue;
            }
            // The allocation's leg exists, because `check_allocations_match_legs` has passed.
            let terms = self.terms.get(&allocation.terms, TermsAction::Settle);
            let leg_index = terms.map(|revealed| revealed.first_leg_index.saturating_add(usize::from(allocation.leg)));
            if let Some(funded) = leg_index.and_then(|leg_index| funded.get_mut(leg_index))
                && std::mem::replace(funded, true)
            {
                return Err(Rejection::LegFundedTwice { terms: allocation.terms, leg: allocation.leg });
            }
        }
        for (revealed, position, leg) in self.settled_legs() {
            let is_funded = funded.get(revealed.first_leg_index.saturating_add(position)) == Some(&true);
            if !is_funded && !self.is_signer(&leg.payer) {
                return Err(Rejection::LegUnfunded { terms: revealed.id, leg: index_to_u16(position) });
            }
        }
        Ok(())
    }

    fn settled_legs(&self) -> impl Iterator<Item = (&TermsWithId<'_>, usize, &Leg)> {
        let settled_terms = self.terms.entries.iter().filter(|revealed| revealed.action == TermsAction::Settle);
        settled_terms.flat_map(|revealed| {
            revealed.terms.legs.iter().enumerate().map(move |(position, leg)| (revealed, position, leg))
        })
    }

    /// Checks that each party that did not sign is paid at least what it is owed from settled legs, refunds and
    /// payments with a reference. The amounts are summed, so that one output cannot satisfy two obligations. Signers
    /// are exempt, because they agreed to the whole transaction.
    fn check_non_signers_are_paid(&self) -> Result<(), Rejection> {
        let mut due = SumsByPartyAndAsset::default();
        for (_, _, leg) in self.settled_legs() {
            self.add_unless_signer(&mut due, leg.receiver, leg.asset, leg.quantity);
        }
        for input in &self.movements.inputs {
            let Contract::Allocation(allocation) = &input.contract else { continue };
            if input.unlock != Unlock::Settle {
                self.add_unless_signer(&mut due, allocation.return_to, allocation.asset, allocation.quantity);
            }
        }
        for note in self.notes {
            if let Note::Reference { target: ReferenceTarget::Payment(output), .. } = note
                && let Some(Contract::Position(holding)) = self.movements.outputs.get(usize::from(*output))
            {
                self.add_unless_signer(&mut due, holding.owner, holding.asset, holding.quantity);
            }
        }
        if due.is_empty() {
            return Ok(());
        }
        let mut paid = SumsByPartyAndAsset::default();
        for output in &self.movements.outputs {
            let Contract::Position(holding) = output else { continue };
            self.add_unless_signer(&mut paid, holding.owner, holding.asset, holding.quantity);
        }
        // `Underpaid` takes precedence over `Overflow`, because its error code is lower.
        let mut overflow = Ok(());
        for ((party, asset), due) in due {
            let paid = paid.get(&(party, asset)).copied().unwrap_or(Some(Quantity::ZERO));
            match due.zip(paid) {
                Some((due, paid)) if paid < due => return Err(Rejection::Underpaid { party, asset, due, paid }),
                Some(_) => {}
                None => overflow = overflow.and(Err(Rejection::Overflow { asset })),
            }
        }
        overflow
    }

    fn add_unless_signer(&self, sums: &mut SumsByPartyAndAsset, party: Party, asset: AssetType, quantity: Quantity) {
        if !self.is_signer(&party) {
            let sum = sums.entry((party, asset)).or_insert(Some(Quantity::ZERO));
            *sum = sum.and_then(|sum| sum.checked_add(quantity));
        }
    }

    fn check_assets_are_conserved(&self) -> Result<(), Rejection> {
        let mut flows: BTreeMap<AssetType, (Quantity, Quantity)> = BTreeMap::new();
        for (asset, quantity) in self.movements.inputs.iter().filter_map(|input| input.contract.value()) {
            try_add_quantity(&mut flows.entry(asset).or_default().0, asset, quantity)?;
        }
        for change in &self.movements.supply {
            try_add_quantity(&mut flows.entry(change.asset).or_default().0, change.asset, change.quantity)?;
        }
        for (asset, quantity) in self.movements.outputs.iter().filter_map(Contract::value) {
            try_add_quantity(&mut flows.entry(asset).or_default().1, asset, quantity)?;
        }
        match flows.into_iter().find(|(_, (inflow, outflow))| inflow != outflow) {
            Some((asset, (inflow, outflow))) => Err(Rejection::NotConserved { asset, inflow, outflow }),
            None => Ok(()),
        }
    }

    fn check_negative_positions_have_grants(&self) -> Result<(), Rejection> {
        for (position, output) in self.movements.outputs.iter().enumerate() {
            let Contract::Position(holding) = output else { continue };
            let has_grant = || {
                self.movements.references.iter().any(|reference| match &reference.contract {
                    Contract::Grant(grant) => grant.asset == holding.asset && grant.owner == holding.owner,
                    Contract::Position(_) | Contract::Allocation(_) => false,
                })
            };
            if holding.quantity.is_negative() && !has_grant() {
                return Err(Rejection::GrantMissing { output: index_to_u16(position) });
            }
        }
        Ok(())
    }

    fn check_supply_is_well_formed(&self) -> Result<(), Rejection> {
        let supply = &self.movements.supply;
        if let Some(position) = supply.iter().position(|change| change.quantity == Quantity::ZERO) {
            return Err(Rejection::SupplyMalformed { index: index_to_u16(position) });
        }
        let first_unsorted_index = supply.iter().zip(supply.iter().skip(1)).position(|(a, b)| a.asset >= b.asset);
        match first_unsorted_index {
            Some(position) => Err(Rejection::SupplyMalformed { index: index_to_u16(position.saturating_add(1)) }),
            None => Ok(()),
        }
    }
}

fn try_add_quantity(sum: &mut Quantity, asset: AssetType, quantity: Quantity) -> Result<(), Rejection> {
    *sum = sum.checked_add(quantity).ok_or(Rejection::Overflow { asset })?;
    Ok(())
}

//! The checker's independent implementation of stateless validation, which every transaction in the log must satisfy.
//!
//! The rules are written from the catalogue of rejection reasons, not from the ledger's own checks. A transaction that
//! breaks any rule must not be in the log, so it does not matter which of several broken rules is reported.

use std::collections::{BTreeMap, BTreeSet};

use ledger::policy::SIGNATURES_MAX;
use ledger::rejection::{Counted, Part};
use ledger::transaction::ReceivedTransaction;
use ledger::{
    Allocation, AssetType, Body, ClusterId, Contract, Input, Intent, Leg, Limits, LogTime, Movements, Note, Party,
    Quantity, Rejection, TermsAction, TermsId, Unlock,
};

use crate::counts::{check_count, to_u16, to_u64};
use crate::{commands, controls, notes, policies, signatures};

/// The ledger identity, limits and log time against which a transaction is validated.
#[derive(Debug, Clone, Copy)]
pub struct RuleContext<'a> {
    /// The cluster id that every transaction must carry.
    pub cluster: ClusterId,
    /// The ledger's Raft group.
    pub raft_group: u16,
    /// The limits on a transaction's size, item counts and validity period.
    pub limits: &'a Limits,
    /// The log time of the transaction's batch.
    pub log_time: LogTime,
}

/// The maximum number of inputs and reference inputs for which duplicates are found by comparing all pairs. For more
/// inputs, building a set is faster.
const PAIRWISE_COMPARISON_INPUTS_MAX: usize = 8;

/// The result of checking a rule. The error says why the transaction must not be in the log.
type RuleResult = Result<(), Rejection>;

/// Checks whether a transaction may be in the log. Covers its validity period and every stateless rule, except
/// signatures and the completeness of its atomic group.
///
/// # Errors
/// Returns the rejection for a rule that the transaction breaks.
pub fn validate(received: &ReceivedTransaction, context: &RuleContext<'_>) -> RuleResult {
    validate_except_balance_rules(received, context)?;
    match &received.transaction().body.intent {
        Intent::Movements(movements) => {
            check_conservation(movements)?;
            check_negative_positions(movements)
        }
        Intent::Command(_) => Ok(()),
    }
}

/// Validates a transaction like [`validate`], but skips conservation and the constraint on negative positions, which
/// the prover checks itself.
///
/// # Errors
/// Returns the rejection for a rule that the transaction breaks.
pub fn validate_except_balance_rules(received: &ReceivedTransaction, context: &RuleContext<'_>) -> RuleResult {
    let (body, limits) = (&received.transaction().body, context.limits);
    if received.encoded_bytes() > limits.transaction_bytes_max {
        let (bytes, bytes_max) = (to_u64(received.encoded_bytes()), to_u64(limits.transaction_bytes_max));
        return Err(Rejection::TooLarge { bytes, bytes_max });
    }
    validate_context(received, context)?;
    check_count(Counted::Signers, body.signers.len(), limits.signers_max)?;
    if let Some(signer) = first_unsorted_index(&body.signers) {
        return Err(Rejection::SignersUnsorted { signer });
    }
    let signatures = signatures::count_signers_with_signatures(received);
    if signatures != body.signers.len() {
        return Err(Rejection::SignatureCount { signatures: to_u64(signatures), signers: to_u64(body.signers.len()) });
    }
    check_count(Counted::Signers, received.signature_count(), SIGNATURES_MAX)?;
    if let Some(signed) = received.policy_change() {
        // For a policy change, validate only the new policy. The remaining rules do not apply, because decoding
        // guarantees that the transaction body is empty.
        let is_valid = signed.change.action.policy().is_none_or(policies::is_valid);
        return if is_valid { Ok(()) } else { Err(Rejection::Malformed {}) };
    }
    notes::validate(body)?;
    match &body.intent {
        Intent::Movements(movements) => validate_movements(received, movements, limits),
        Intent::Command(command) => commands::validate(command, &body.signers, limits),
    }
}

/// Checks the rules that depend on the ledger's identity, settings or log time.
pub(crate) fn validate_context(received: &ReceivedTransaction, context: &RuleContext<'_>) -> RuleResult {
    let (body, limits) = (&received.transaction().body, context.limits);
    if body.cluster != context.cluster {
        return Err(Rejection::WrongCluster {});
    }
    if body.group != context.raft_group {
        return Err(Rejection::WrongGroup { group: body.group });
    }
    let latest = context.log_time.plus_millis(limits.validity_ms_max);
    if body.valid_until > latest {
        return Err(Rejection::ValidityTooLong { latest });
    }
    Ok(())
}

/// Whether every signature of the transaction is valid.
#[must_use]
pub fn signatures_are_valid(received: &ReceivedTransaction) -> bool {
    signatures::are_all_signatures_valid([received])
}

fn validate_movements(received: &ReceivedTransaction, movements: &Movements, limits: &Limits) -> RuleResult {
    let Body { signers, notes, .. } = &received.transaction().body;
    let Movements { inputs, references, outputs, supply, terms } = movements;
    check_count(Counted::Inputs, inputs.len(), limits.inputs_max)?;
    check_count(Counted::References, references.len(), limits.references_max)?;
    check_count(Counted::Outputs, outputs.len(), limits.outputs_max)?;
    check_count(Counted::SupplyChanges, supply.len(), limits.supply_max)?;
    check_count(Counted::Terms, terms.len(), limits.terms_max)?;
    terms.iter().try_for_each(|entry| check_count(Counted::Legs, entry.terms.legs.len(), limits.legs_max))?;
    if inputs.is_empty() && outputs.is_empty() && supply.is_empty() && notes.is_empty() {
        return Err(Rejection::Empty {});
    }
    check_no_duplicates(movements)?;
    let has_signed = |party: &Party| signers.binary_search(party).is_ok();
    let terms_by_id = TermsById::from_movements(movements, received.terms_ids())?;
    let is_forced = controls::is_forced(&received.transaction().body, movements);
    for (position, input) in inputs.iter().enumerate() {
        validate_input(input, to_u16(position), &terms_by_id, &|party| is_forced || has_signed(party))?;
    }
    for (position, reference) in references.iter().enumerate() {
        if !matches!(reference.contract, Contract::Grant(_)) {
            return Err(Rejection::WrongReference { reference: to_u16(position) });
        }
    }
    for (position, output) in outputs.iter().enumerate() {
        validate_output(output, to_u16(position), &terms_by_id, &has_signed)?;
    }
    validate_supply(movements, &has_signed)?;
    terms_by_id.check_all_terms_used(movements)?;
    if terms.is_empty() && notes.is_empty() && inputs.iter().all(|input| matches!(input.unlock, Unlock::Owner)) {
        // Skip the funding and payment checks. Without terms, notes or consumed allocations, the transaction owes
        // nothing to any party.
        return Ok(());
    }
    terms_by_id.check_legs_funded(movements, &has_signed)?;
    check_non_signers_paid_in_full(movements, notes, &terms_by_id, &has_signed)
}

fn check_no_duplicates(movements: &Movements) -> RuleResult {
    let inputs_and_references = || {
        let inputs = movements.inputs.iter().map(|input| (&input.origin, &input.contract));
        inputs.chain(movements.references.iter().map(|reference| (&reference.origin, &reference.contract)))
    };
    let first_duplicate = if inputs_and_references().count() <= PAIRWISE_COMPARISON_INPUTS_MAX {
        inputs_and_references()
            .enumerate()
            .find(|(position, (origin, _))| inputs_and_references().take(*position).any(|(other, _)| other == *origin))
    } else {
        let mut seen_origins = BTreeSet::new();
        inputs_and_references()
            .enumerate()
            .find(|(_, (origin, _))| !seen_origins.insert((origin.transaction, origin.index)))
    };
    match first_duplicate {
        Some((_, (origin, contract))) => Err(Rejection::DuplicateInput { output: origin.output_id(contract) }),
        None => Ok(()),
    }
}

fn validate_input(
    input: &Input,
    index: u16,
    revealed: &TermsById<'_>,
    has_signed: &dyn Fn(&Party) -> bool,
) -> RuleResult {
    let required_signer = match (&input.contract, input.unlock) {
        (Contract::Position(held), Unlock::Owner) => Some(held.owner),
        (Contract::Grant(grant), Unlock::Owner) => Some(grant.asset.issuer),
        (Contract::Allocation(locked), Unlock::Withdraw) => Some(locked.payer),
        (Contract::Allocation(_), Unlock::Expire) => None,
        (Contract::Allocation(locked), Unlock::Settle) => {
            if !revealed.matches_allocation(locked, TermsAction::Settle) {
                return Err(Rejection::AllocationMismatch { part: Part::Input, index });
            }
            None
        }
        (Contract::Allocation(locked), Unlock::Reject) => {
            if !revealed.matches_allocation(locked, TermsAction::Reject) {
                return Err(Rejection::AllocationMismatch { part: Part::Input, index });
            }
            let legs = revealed.legs(&locked.terms);
            let party_signs = legs.iter().any(|leg| has_signed(&leg.payer) || has_signed(&leg.receiver));
            (!party_signs).then_some(locked.payer)
        }
        (Contract::Position(_) | Contract::Grant(_), _) | (Contract::Allocation(_), Unlock::Owner) => {
            return Err(Rejection::WrongUnlock { input: index });
        }
    };
    require_signature(required_signer, has_signed, Part::Input, index)
}

fn validate_output(
    output: &Contract,
    index: u16,
    revealed: &TermsById<'_>,
    has_signed: &dyn Fn(&Party) -> bool,
) -> RuleResult {
    let out_of_range = Rejection::QuantityOutOfRange { part: Part::Output, index };
    match output {
        Contract::Position(held) if held.quantity == Quantity::ZERO => Err(out_of_range),
        Contract::Position(held) => {
            let debtor = held.quantity.is_negative().then_some(held.owner);
            require_signature(debtor, has_signed, Part::Output, index)
        }
        Contract::Grant(grant) => require_signature(Some(grant.asset.issuer), has_signed, Part::Output, index),
        Contract::Allocation(locked) if !locked.quantity.is_positive() => Err(out_of_range),
        Contract::Allocation(locked) if revealed.matches_allocation(locked, TermsAction::Propose) => Ok(()),
        Contract::Allocation(_) => Err(Rejection::AllocationMismatch { part: Part::Output, index }),
    }
}

fn validate_supply(movements: &Movements, has_signed: &dyn Fn(&Party) -> bool) -> RuleResult {
    let mut previous_asset: Option<AssetType> = None;
    for (position, change) in movements.supply.iter().enumerate() {
        let index = to_u16(position);
        if change.quantity == Quantity::ZERO
            || previous_asset.is_some_and(|previous_asset| previous_asset >= change.asset)
        {
            return Err(Rejection::SupplyMalformed { index });
        }
        previous_asset = Some(change.asset);
        require_signature(Some(change.asset.issuer), has_signed, Part::Supply, index)?;
    }
    Ok(())
}

fn require_signature(party: Option<Party>, has_signed: &dyn Fn(&Party) -> bool, part: Part, index: u16) -> RuleResult {
    match party {
        Some(party) if !has_signed(&party) => Err(Rejection::MissingSigner { party, part, index }),
        Some(_) | None => Ok(()),
    }
}

/// The settlement terms that a transaction includes, indexed by id. Each entry has the action (propose, settle or
/// reject) and the legs.
struct TermsById<'a> {
    actions_and_legs: BTreeMap<TermsId, (TermsAction, &'a [Leg])>,
}

impl<'a> TermsById<'a> {
    fn from_movements(movements: &'a Movements, ids: &[TermsId]) -> Result<Self, Rejection> {
        let mut by_id = BTreeMap::new();
        for (position, (entry, &id)) in movements.terms.iter().zip(ids).enumerate() {
            if entry.terms.legs.iter().any(|leg| !leg.quantity.is_positive()) {
                return Err(Rejection::QuantityOutOfRange { part: Part::Terms, index: to_u16(position) });
            }
            if entry.terms.legs.len() < 2 || entry.terms.legs.iter().any(|leg| leg.payer == leg.receiver) {
                return Err(Rejection::TermsMalformed { terms: id });
            }
            if by_id.insert(id, (entry.action, entry.terms.legs.as_slice())).is_some() {
                return Err(Rejection::DuplicateTerms { terms: id });
            }
        }
        Ok(Self { actions_and_legs: by_id })
    }

    fn legs(&self, terms: &TermsId) -> &'a [Leg] {
        self.actions_and_legs.get(terms).map(|(_, legs)| *legs).unwrap_or_default()
    }

    /// Returns whether the transaction includes the allocation's terms with `required_action`, and the allocation has
    /// the same payer, asset and quantity as its leg.
    fn matches_allocation(&self, allocation: &Allocation, required_action: TermsAction) -> bool {
        let Some((action, legs)) = self.actions_and_legs.get(&allocation.terms) else { return false };
        let leg = legs.get(usize::from(allocation.leg));
        *action == required_action
            && leg.is_some_and(|leg| {
                (leg.payer, leg.asset, leg.quantity) == (allocation.payer, allocation.asset, allocation.quantity)
            })
    }

    fn settled_legs(&self) -> impl Iterator<Item = (TermsId, u16, &'a Leg)> {
        let settled_entries = self.actions_and_legs.iter().filter(|(_, (action, _))| *action == TermsAction::Settle);
        settled_entries.flat_map(|(id, (_, legs))| {
            let legs: &'a [Leg] = legs;
            legs.iter().enumerate().map(move |(position, leg)| (*id, to_u16(position), leg))
        })
    }

    /// Checks that the transaction creates an allocation for each set of terms that it proposes, and consumes an
    /// allocation for each set of terms that it rejects.
    fn check_all_terms_used(&self, movements: &Movements) -> RuleResult {
        if self.actions_and_legs.is_empty() {
            return Ok(());
        }
        let mut used_terms: BTreeSet<TermsId> = BTreeSet::new();
        used_terms.extend(movements.outputs.iter().filter_map(as_allocation).map(|locked| locked.terms));
        let rejected_inputs = movements.inputs.iter().filter(|input| input.unlock == Unlock::Reject);
        used_terms
            .extend(rejected_inputs.filter_map(|input| as_allocation(&input.contract)).map(|locked| locked.terms));
        let unused_terms = self
            .actions_and_legs
            .iter()
            .find(|(id, (action, _))| *action != TermsAction::Settle && !used_terms.contains(id));
        match unused_terms {
            Some((id, _)) => Err(Rejection::TermsUnused { terms: *id }),
            None => Ok(()),
        }
    }

    /// Checks that each settled leg is paid by one allocation, or by a payer that signs.
    fn check_legs_funded(&self, movements: &Movements, has_signed: &dyn Fn(&Party) -> bool) -> RuleResult {
        let mut funded_legs = BTreeSet::new();
        let settlement_inputs = movements.inputs.iter().filter(|input| input.unlock == Unlock::Settle);
        for locked in settlement_inputs.filter_map(|input| as_allocation(&input.contract)) {
            if !funded_legs.insert((locked.terms, locked.leg)) {
                return Err(Rejection::LegFundedTwice { terms: locked.terms, leg: locked.leg });
            }
        }
        match self
            .settled_legs()
            .find(|(terms, leg, content)| !funded_legs.contains(&(*terms, *leg)) && !has_signed(&content.payer))
        {
            Some((terms, leg, _)) => Err(Rejection::LegUnfunded { terms, leg }),
            None => Ok(()),
        }
    }
}

/// Checks that every party that has not signed is paid in full. Its new positions must cover the legs that it receives,
/// its refunded allocations, and any payments to it that have a reference.
fn check_non_signers_paid_in_full(
    movements: &Movements,
    notes: &[Note],
    terms_by_id: &TermsById<'_>,
    has_signed: &dyn Fn(&Party) -> bool,
) -> RuleResult {
    let leg_payments = terms_by_id.settled_legs().map(|(_, _, leg)| (leg.receiver, leg.asset, leg.quantity));
    let refunds = movements.inputs.iter().filter(|input| input.unlock != Unlock::Settle);
    let refunds = refunds.filter_map(|input| as_allocation(&input.contract));
    let refunds = refunds.map(|locked| (locked.return_to, locked.asset, locked.quantity));
    let amounts_due = sum_by_party_and_asset(
        leg_payments
            .chain(refunds)
            .chain(notes::payments_with_references(notes, movements))
            .filter(|(party, ..)| !has_signed(party)),
    );
    if amounts_due.is_empty() {
        return Ok(());
    }
    let positions = movements.outputs.iter().filter_map(|output| match output {
        Contract::Position(held) => Some((held.owner, held.asset, held.quantity)),
        Contract::Grant(_) | Contract::Allocation(_) => None,
    });
    let paid = sum_by_party_and_asset(positions.filter(|(party, ..)| !has_signed(party)));
    for ((party, asset), amounts_due) in amounts_due {
        let paid = paid.get(&(party, asset)).copied().unwrap_or(Some(Quantity::ZERO));
        match (amounts_due, paid) {
            (Some(amounts_due), Some(paid)) if paid >= amounts_due => {}
            (Some(amounts_due), Some(paid)) => {
                return Err(Rejection::Underpaid { party, asset, due: amounts_due, paid });
            }
            (None, _) | (_, None) => return Err(Rejection::Overflow { asset }),
        }
    }
    Ok(())
}

/// Sums the quantities for each party and asset. A sum is `None` if it overflows 128 bits.
fn sum_by_party_and_asset(
    flows: impl Iterator<Item = (Party, AssetType, Quantity)>,
) -> BTreeMap<(Party, AssetType), Option<Quantity>> {
    let mut sums = BTreeMap::new();
    for (party, asset, quantity) in flows {
        let sum = sums.entry((party, asset)).or_insert(Some(Quantity::ZERO));
        *sum = sum.and_then(|sum| sum.checked_add(quantity));
    }
    sums
}

/// Checks for each asset that inputs and supply changes equal the outputs.
///
/// # Errors
/// The two sides differ for an asset, or a sum does not fit in 128 bits.
pub fn check_conservation(movements: &Movements) -> RuleResult {
    // few transactions move more than two assets, so searching a list is faster than a map
    let mut flows: Vec<(AssetType, Quantity, Quantity)> = Vec::with_capacity(2);
    let supply = movements.supply.iter().map(|change| (change.asset, change.quantity));
    let inflow = movements.inputs.iter().filter_map(|input| input.contract.value()).chain(supply);
    for (asset, quantity) in inflow {
        let flow = get_or_insert_asset_totals(&mut flows, asset);
        flow.1 = flow.1.checked_add(quantity).ok_or(Rejection::Overflow { asset })?;
    }
    for (asset, quantity) in movements.outputs.iter().filter_map(Contract::value) {
        let flow = get_or_insert_asset_totals(&mut flows, asset);
        flow.2 = flow.2.checked_add(quantity).ok_or(Rejection::Overflow { asset })?;
    }
    match flows.iter().find(|(_, inflow, outflow)| inflow != outflow) {
        Some((asset, inflow, outflow)) => {
            Err(Rejection::NotConserved { asset: *asset, inflow: *inflow, outflow: *outflow })
        }
        None => Ok(()),
    }
}

fn get_or_insert_asset_totals(
    flows: &mut Vec<(AssetType, Quantity, Quantity)>,
    asset: AssetType,
) -> &mut (AssetType, Quantity, Quantity) {
    let position = flows.iter().position(|(other, ..)| *other == asset).unwrap_or_else(|| {
        flows.push((asset, Quantity::ZERO, Quantity::ZERO));
        flows.len().saturating_sub(1)
    });
    flows.get_mut(position).expect("found or added just now")
}

/// Checks that the transaction creates a negative position only if its reference inputs include a grant for that owner
/// and asset.
///
/// # Errors
/// If a grant is missing.
pub fn check_negative_positions(movements: &Movements) -> RuleResult {
    let mut negative = movements.outputs.iter().enumerate().filter_map(|(position, output)| match output {
        Contract::Position(held) if held.quantity.is_negative() => Some((position, held)),
        Contract::Position(_) | Contract::Grant(_) | Contract::Allocation(_) => None,
    });
    let first_without_grant = negative.find(|(_, held)| {
        !movements.references.iter().any(|reference| is_grant_for(&reference.contract, &held.owner, &held.asset))
    });
    match first_without_grant {
        Some((position, _)) => Err(Rejection::GrantMissing { output: to_u16(position) }),
        None => Ok(()),
    }
}

/// Returns the ids of the terms that a transaction proposes or settles. Each id maps to `true` if the terms are
/// settled, and to `false` if they are proposed. The caller must check that none of these terms has settled before.
#[must_use]
pub fn proposed_or_settled_terms(intent: &Intent) -> BTreeMap<TermsId, bool> {
    index_open_terms(intent, &intent.terms_ids())
}

/// Returns the same as [`proposed_or_settled_terms`], but hashes the terms only once for all calls.
#[doc(hidden)]
#[must_use]
pub fn open_terms(received: &ReceivedTransaction) -> BTreeMap<TermsId, bool> {
    index_open_terms(&received.transaction().body.intent, received.terms_ids())
}

fn index_open_terms(intent: &Intent, ids: &[TermsId]) -> BTreeMap<TermsId, bool> {
    match intent {
        Intent::Movements(movements) => {
            let open = movements.terms.iter().zip(ids).filter(|(entry, _)| entry.action != TermsAction::Reject);
            open.map(|(entry, id)| (*id, entry.action == TermsAction::Settle)).collect()
        }
        Intent::Command(_) => ids.iter().map(|id| (*id, true)).collect(),
    }
}

/// Whether the contract permits the owner to hold negative positions of the asset.
#[must_use]
pub fn is_grant_for(contract: &Contract, owner: &Party, asset: &AssetType) -> bool {
    matches!(contract, Contract::Grant(grant) if grant.owner == *owner && grant.asset == *asset)
}

fn as_allocation(contract: &Contract) -> Option<&Allocation> {
    match contract {
        Contract::Allocation(locked) => Some(locked),
        Contract::Position(_) | Contract::Grant(_) => None,
    }
}

fn first_unsorted_index(parties: &[Party]) -> Option<u16> {
    let successors = parties.iter().skip(1);
    let position = parties.iter().zip(successors).position(|(a, b)| a >= b)?;
    Some(to_u16(position.saturating_add(1)))
}

/// A compatibility alias for [`RuleContext`], which had this name in release 0.1.0.
#[deprecated = "use `RuleContext`"]
pub type Context<'a> = RuleContext<'a>;

//! The checker's independent implementation of issuer controls, written from `docs/reference/encoding.md`.

use std::collections::{BTreeMap, BTreeSet};

use borsh::{BorshDeserialize, BorshSerialize};
use ledger::identifier::{canonical_bytes, tagged_hash};
use ledger::policy::{PublicKey, SignedPolicyChange};
use ledger::rejection::Part;
use ledger::{
    AssetType, Body, Contract, Intent, Movements, Note, Party, Quantity, ReferenceTarget, Rejection, Symbol,
    TermsAction, Unlock,
};

use crate::commands;
use crate::counts::to_u16;
use crate::evidence::{Chunk, Touched};
use crate::verdict::{Counterexample, Finding, Invariant};

/// The bits in the first byte of an id.
const HAS_ALLOW_LIST: u8 = 0b001;
const CAN_FORCE: u8 = 0b010;
const IS_CONTROLLER: u8 = 0b100;

/// Identifies the grants that a controller has made to one owner under one symbol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, BorshSerialize, BorshDeserialize)]
pub struct Flag {
    /// The issuer of the grants.
    pub controller: Party,
    /// The symbol of the grants' asset.
    pub symbol: Symbol,
    /// The owner of the grants.
    pub owner: Party,
}

/// The number of unspent grants of each flag.
pub type GrantCounts = BTreeMap<Flag, u64>;

/// A condition that a transaction must meet to commit.
#[derive(Debug, Clone)]
pub struct FlagCheck {
    /// The flag that is read.
    pub flag: Flag,
    /// Whether the flag must have a grant, or must have none.
    pub needs_grant: bool,
    /// The outcome if this is the first condition that fails.
    pub rejection: Rejection,
}

/// Returns the first byte of the id of a controlled issuer or a controller.
fn declared_bits(party: &Party) -> Option<u8> {
    let [bits, ..] = *party.as_bytes();
    (party.as_bytes().ends_with(b"CONTROL1") && bits <= HAS_ALLOW_LIST | CAN_FORCE | IS_CONTROLLER).then_some(bits)
}

fn with_bits(party: &Party, bits: u8) -> Party {
    let mut id = *party.as_bytes();
    id[0] = bits;
    Party::from_bytes(id)
}

/// Returns the declared bits of an asset's issuer, unless the asset is a controlled issuer's marker.
fn bits_for_asset(asset: &AssetType) -> Option<u8> {
    let is_marker = || matches!(asset.symbol.as_str(), "HOLD-MARKER" | "seriatim.marker");
    declared_bits(&asset.issuer).filter(|bits| bits & IS_CONTROLLER != 0 || !is_marker())
}

pub(crate) fn flag_of(contract: &Contract) -> Option<Flag> {
    let Contract::Grant(grant) = contract else { return None };
    let flag = Flag { controller: grant.asset.issuer, symbol: grant.asset.symbol, owner: grant.owner };
    declared_bits(&flag.controller).is_some_and(|bits| bits & IS_CONTROLLER != 0).then_some(flag)
}

/// Returns the key that acts for a change's party until the party has a policy.
#[must_use]
pub fn founding_key(signed: &SignedPolicyChange) -> PublicKey {
    let party = signed.change.party;
    let is_founder = |key: &&PublicKey| {
        let hash = |bits| tagged_hash(b"seriatim issuer.", &[&[bits & !IS_CONTROLLER], &canonical_bytes(*key)]);
        declared_bits(&party).is_some_and(|bits| hash(bits)[2..24] == party.as_bytes()[2..24])
    };
    signed.signatures.keys().find(is_founder).copied().unwrap_or_else(|| party.into())
}

/// Returns whether an issuer and its controller may sign this transaction's inputs instead of their holder.
pub(crate) fn is_forced(body: &Body, movements: &Movements) -> bool {
    let Some(first) = movements.inputs.first().map(|input| &input.contract) else { return false };
    let (asset, holder) = (first.asset(), first.holder());
    let Some(bits) = bits_for_asset(&asset).filter(|bits| bits & (CAN_FORCE | IS_CONTROLLER) == CAN_FORCE) else {
        return false;
    };
    let signs =
        [asset.issuer, with_bits(&asset.issuer, bits | IS_CONTROLLER), holder].map(|it| body.signers.contains(&it));
    let is_transfer = match body.notes.as_slice() {
        [] => false,
        [Note::Reference { party, target: ReferenceTarget::Payment(0), .. }] if *party == asset.issuer => true,
        _ => return false,
    };
    let is_funds = |contract: &Contract| contract.value().is_some_and(|it| it.0 == asset && it.1.is_positive());
    let inputs_fit = movements.inputs.iter().all(|input| {
        let is_unlocked = input.unlock == Unlock::Owner || (input.unlock == Unlock::Withdraw && !is_transfer);
        is_unlocked && is_funds(&input.contract) && input.contract.holder() == holder
    });
    let outputs_fit = movements
        .outputs
        .iter()
        .enumerate()
        .all(|(index, output)| is_funds(output) && (output.holder() != holder) == (is_transfer && index == 0));
    let has_other_parts =
        !(movements.references.is_empty() && movements.supply.is_empty() && movements.terms.is_empty());
    signs == [true, true, false] && inputs_fit && outputs_fit && !has_other_parts
}

/// Returns the conditions that issuer controls put on a transaction, in order of precedence, with each flag once.
///
/// # Panics
/// Never panics, because the reserved symbols are valid.
#[must_use]
pub fn flag_checks(body: &Body) -> Vec<FlagCheck> {
    let (mut pauses, mut holders, mut exemptions) = (Vec::new(), Vec::new(), BTreeMap::new());
    let mut assets_in_legs = BTreeSet::new();
    for_each_party(&body.intent, &mut |asset, _, part, _| {
        assets_in_legs.extend((part == Part::Terms).then_some(asset))
    });
    for_each_party(&body.intent, &mut |asset, party, part, index| {
        let Some(bits) = bits_for_asset(&asset) else { return };
        let [issuer, controller] = [bits & !IS_CONTROLLER, bits | IS_CONTROLLER].map(|it| with_bits(&asset.issuer, it));
        let is_exempt = || {
            body.signers.contains(&controller)
                || (!assets_in_legs.contains(&asset) && is_exact_refund(&body.intent, &asset))
        };
        if *exemptions.entry(asset).or_insert_with(is_exempt) {
            return;
        }
        let check = |symbol: &str, owner, needs_grant, part, index| FlagCheck {
            flag: Flag { controller, symbol: symbol.parse().expect("the text is a symbol"), owner },
            needs_grant,
            rejection: Rejection::MissingSigner { party: controller, part, index: to_u16(index) },
        };
        pauses.push(match asset.issuer == controller {
            true => check("ISSUABLE", controller, true, Part::Supply, 0),
            false => check(asset.symbol.as_str(), issuer, false, Part::Supply, 0),
        });
        if party != issuer {
            holders.push(check("FROZEN", party, false, part, index));
            holders.extend((bits & HAS_ALLOW_LIST != 0).then(|| check("LISTED", party, true, part, index)));
        }
    });
    let mut seen = BTreeSet::new();
    pauses.into_iter().chain(holders).filter(|check| seen.insert(check.flag)).collect()
}

/// Calls `visit` for the holder of each input and output with a value, and for both ends of each leg that is settled,
/// or proposed in the asset of an output.
fn for_each_party(intent: &Intent, visit: &mut dyn FnMut(AssetType, Party, Part, usize)) {
    let movements = match intent {
        Intent::Movements(movements) => movements,
        Intent::Command(command) => {
            for (index, leg) in commands::legs(command).iter().enumerate() {
                visit(leg.asset, leg.payer, Part::Command, index);
                visit(leg.asset, leg.receiver, Part::Command, index);
            }
            return;
        }
    };
    let inputs = movements.inputs.iter().enumerate().map(|(index, input)| (&input.contract, Part::Input, index));
    let outputs = movements.outputs.iter().enumerate().map(|(index, output)| (output, Part::Output, index));
    for (contract, part, index) in inputs.chain(outputs).filter(|(contract, ..)| contract.value().is_some()) {
        visit(contract.asset(), contract.holder(), part, index);
    }
    for (index, entry) in movements.terms.iter().enumerate().filter(|(_, entry)| entry.action != TermsAction::Reject) {
        for leg in entry.terms.legs.iter().filter(|leg| bits_for_asset(&leg.asset).is_some()) {
            let mut created = movements.outputs.iter().filter_map(Contract::value);
            if entry.action == TermsAction::Propose && !created.any(|(asset, _)| asset == leg.asset) {
                continue;
            }
            visit(leg.asset, leg.payer, Part::Terms, index);
            visit(leg.asset, leg.receiver, Part::Terms, index);
        }
    }
}

/// Returns whether every input of `asset` is a refunded allocation with an equal output, and no other output has it.
fn is_exact_refund(intent: &Intent, asset: &AssetType) -> bool {
    let Intent::Movements(movements) = intent else { return false };
    let funds = |contract: &Contract| contract.value().filter(|it| it.0 == *asset).map(|it| (contract.holder(), it.1));
    let mut unmatched = BTreeMap::<(Party, Quantity), [usize; 2]>::new();
    for input in &movements.inputs {
        let Some(key) = funds(&input.contract) else { continue };
        if matches!(input.unlock, Unlock::Owner | Unlock::Settle) {
            return false;
        }
        let [refunds, _] = unmatched.entry(key).or_default();
        *refunds = refunds.saturating_add(1);
    }
    for key in movements.outputs.iter().filter_map(funds) {
        let [_, payments] = unmatched.entry(key).or_default();
        *payments = payments.saturating_add(1);
    }
    unmatched.values().all(|[refunds, payments]| refunds == payments)
}

/// Returns how many grants of each flag a transaction creates and revokes if it commits.
#[must_use]
pub fn flag_changes(intent: &Intent) -> BTreeMap<Flag, (u32, u32)> {
    let (mut changes, Intent::Movements(movements)) = (BTreeMap::<_, (u32, u32)>::new(), intent) else {
        return BTreeMap::new();
    };
    for flag in movements.outputs.iter().filter_map(flag_of) {
        let (created, _) = changes.entry(flag).or_default();
        *created = created.saturating_add(1);
    }
    for flag in movements.inputs.iter().filter_map(|input| flag_of(&input.contract)) {
        let (_, revoked) = changes.entry(flag).or_default();
        *revoked = revoked.saturating_add(1);
    }
    changes
}

/// Updates `counts` for an output that has become unspent, or has ceased to be. Zero counts are removed.
pub(crate) fn count_grant(counts: &mut GrantCounts, contract: &Contract, was_unspent: bool, is_unspent: bool) {
    let Some(flag) = flag_of(contract).filter(|_| was_unspent != is_unspent) else { return };
    let count = counts.remove(&flag).unwrap_or_default();
    let count = if is_unspent { count.saturating_add(1) } else { count.saturating_sub(1) };
    counts.extend((count > 0).then_some((flag, count)));
}

/// Returns the count of each flag that a chunk's transactions read or change.
pub(crate) fn evidence_for(chunk: &Chunk, count_of: impl Fn(&Flag) -> u64) -> GrantCounts {
    let bodies = chunk.entries.iter().map(|entry| &entry.received.transaction().body);
    let flags = bodies.flat_map(|body| {
        flag_checks(body).into_iter().map(|check| check.flag).chain(flag_changes(&body.intent).into_keys())
    });
    flags.map(|flag| (flag, count_of(&flag))).collect()
}

/// Returns the counts of a chunk's flags after the chunk, according to its evidence.
pub(crate) fn counts_after(chunk: &Chunk) -> impl Iterator<Item = (Flag, u64)> {
    let mut counts = chunk.grant_counts.clone();
    for Touched { contract, before, after, .. } in chunk.touched.iter().filter(|_| !chunk.grant_counts.is_empty()) {
        count_grant(&mut counts, contract, before.is_live(), after.is_live());
    }
    chunk.grant_counts.keys().map(move |flag| (*flag, counts.get(flag).copied().unwrap_or_default()))
}

/// Checks a chunk's counts against the replay's own, which are `None` before protocol 13.
pub(crate) fn check_evidence(chunk: &Chunk, known: Option<&GrantCounts>) -> Result<(), Finding> {
    let count_of = |flag: &Flag| known.and_then(|counts| counts.get(flag)).copied().unwrap_or_default();
    let expected = known.map(|_| evidence_for(chunk, count_of)).unwrap_or_default();
    if !expected.keys().eq(chunk.grant_counts.keys()) {
        let message = "the evidence must list exactly the flags that its transactions read or change";
        return Err(Counterexample::new(Invariant::Completeness, message).into());
    }
    if let Some((flag, claimed)) = chunk.grant_counts.iter().find(|(flag, claimed)| **claimed != count_of(flag)) {
        let message = format!("{flag:?} is claimed to have {claimed} grants, but has {}", count_of(flag));
        return Err(Counterexample::new(Invariant::PreState, message).into());
    }
    let mut changes = chunk.entries.iter().filter_map(|entry| entry.received.policy_change());
    match known.is_none() && changes.any(|signed| declared_bits(&signed.change.party).is_some()) {
        true => Err(Counterexample::unauthorized("issuer controls are not active yet").into()),
        false => Ok(()),
    }
}

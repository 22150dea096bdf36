//! Works out how to fund a trade's terms: which allocations to use, which legs still need funds, and how much they
//! need.

use std::collections::BTreeMap;

use ledger::view::LiveOutput;
use ledger::{Allocation, AssetType, Contract, LogTime, Party, Quantity, Rejection, Terms};
use proto::convert::Consistency;

use crate::connection::client::Client;
use crate::transaction::build_fault::BuildFault;
use crate::transaction::outcome::spent_input;

/// The maximum number of allocations that one transaction refunds. Each refund takes up to 315 bytes, and a transaction
/// is limited to 262,144 bytes.
const REFUNDS_PER_TRANSACTION_MAX: usize = 768;

/// Selects the allocations that `party` should consume to settle terms at time `now`, preserving their order.
///
/// Anyone can lock additional funds to a leg, but a settlement may consume only one allocation per leg, so the
/// allocation that expires last is selected. An expired allocation for the party's own leg is omitted, so that the
/// party pays that leg directly.
#[must_use]
pub fn allocations_to_settle(allocations: &[LiveOutput], party: &Party, now: LogTime) -> Vec<LiveOutput> {
    let mut selected_allocations = latest_allocation_per_leg(allocations);
    selected_allocations
        .retain(|output| as_allocation(output).is_none_or(|locked| locked.payer != *party || locked.expires_at > now));
    selected_allocations
}

/// Selects the allocation that expires last for each leg. Outputs that are not allocations are retained, so that the
/// transaction builder reports them as errors.
fn latest_allocation_per_leg(allocations: &[LiveOutput]) -> Vec<LiveOutput> {
    if allocations.len() < 2 {
        return allocations.to_vec();
    }
    let mut latest = BTreeMap::new();
    for locked in allocations.iter().filter_map(as_allocation) {
        let expires_at = latest.entry((locked.terms, locked.leg)).or_insert(locked.expires_at);
        *expires_at = locked.expires_at.max(*expires_at);
    }
    let mut take = |locked: &Allocation| {
        let leg = (locked.terms, locked.leg);
        latest.get(&leg) == Some(&locked.expires_at) && latest.remove(&leg).is_some()
    };
    allocations.iter().filter(|output| as_allocation(output).is_none_or(&mut take)).copied().collect()
}

/// If `rejection` shows that a `chosen` allocation is spent or unknown, replaces `chosen` with the ledger's current
/// allocations for the same legs. Returns whether they were replaced.
pub(crate) async fn replace_spent_allocations(
    client: &Client,
    terms: &Terms,
    chosen: &mut Vec<LiveOutput>,
    rejection: &Rejection,
) -> bool {
    if !chosen.iter().any(|output| Some(output.id) == spent_input(rejection)) {
        return false;
    }
    let reader = client.reading_as(terms.parties());
    let Ok(Some(open)) = reader.proposal(&terms.id(), Consistency::Linearizable).await else { return false };
    let leg = |output: &LiveOutput| as_allocation(output).map(|locked| locked.leg);
    let mut current = latest_allocation_per_leg(&open.allocations);
    current.retain(|output| chosen.iter().any(|earlier| leg(earlier) == leg(output)));
    let is_complete = current.len() == chosen.len();
    if is_complete {
        *chosen = current;
    }
    is_complete
}

/// Returns the longest prefix of `allocations` that one transaction can refund without exceeding the size limit or
/// overflowing a sum.
#[must_use]
pub fn allocations_fitting_one_refund(allocations: &[LiveOutput]) -> &[LiveOutput] {
    let mut sums = BTreeMap::<AssetType, Quantity>::new();
    let mut fits = |(asset, quantity)| {
        let sum = sums.entry(asset).or_default();
        sum.checked_add(quantity).inspect(|total| *sum = *total).is_some()
    };
    let refundable_allocations = allocations
        .iter()
        .take(REFUNDS_PER_TRANSACTION_MAX)
        .take_while(|output| output.contract.value().is_none_or(&mut fits));
    &allocations[..refundable_allocations.count()]
}

const fn as_allocation(output: &LiveOutput) -> Option<&Allocation> {
    match &output.contract {
        Contract::Allocation(locked) => Some(locked),
        Contract::Position(_) | Contract::Grant(_) => None,
    }
}

/// Returns the index and payer of each leg that `allocations` do not fund.
pub(crate) fn unfunded_legs(terms: &Terms, allocations: &[LiveOutput]) -> Vec<(u16, Party)> {
    let is_funded = |leg: u16| allocations.iter().filter_map(as_allocation).any(|locked| locked.leg == leg);
    let legs = (0_u16..).zip(&terms.legs).filter(|(position, _)| !is_funded(*position));
    legs.map(|(position, leg)| (position, leg.payer)).collect()
}

/// Returns the total quantity per asset of the legs at the given indices.
pub(crate) fn required_funds(terms: &Terms, legs: &[u16]) -> Result<Vec<(AssetType, Quantity)>, BuildFault> {
    let mut needs: BTreeMap<AssetType, Quantity> = BTreeMap::new();
    for leg in legs.iter().filter_map(|leg| terms.legs.get(usize::from(*leg))) {
        let sum = needs.entry(leg.asset).or_default();
        *sum = sum.checked_add(leg.quantity).ok_or(BuildFault::Overflow(leg.asset))?;
    }
    Ok(needs.into_iter().collect())
}

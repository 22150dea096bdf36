//! Checks that the result of each settlement API call matched the ledger's state at some point during the call.

use std::collections::BTreeSet;

use conformance::Failure;
use ledger::EventKind;

use super::log::LoggedEvent;
use super::model::{SettlementModel, required_methods, uses_reference};
use crate::check::{CheckResults, Property};
use crate::history::sdk::SdkMethod::*;
use crate::history::sdk::{SdkBalance, SdkCall, SdkRequest, SdkResult, SdkSettlement, SdkState, SdkTransfer};

// The following error codes are documented in docs/reference/errors.md.
const EXPIRED_CODE: u16 = 200;
const TERMS_SETTLED_CODE: u16 = 213;
const INSUFFICIENT_FUNDS_CODE: u16 = 400;
const NOT_PROPOSED_CODE: u16 = 420;
const PROPOSAL_ENDED_CODE: u16 = 422;
const TRADE_MISMATCH_CODE: u16 = 432;
const VALID_TOO_LONG_CODE: u16 = 443;
pub(crate) const OFFER_EXPIRED_CODE: u16 = 442;
/// The error codes that result from losing a race for outputs. Code 401 counts as contention here, because the
/// workload's proposals lock only assets that are plentiful.
const CONTENTION_CODES: [u16; 8] = [205, 206, 209, 211, 401, 402, 403, 417];

pub(super) fn check(model: &SettlementModel<'_>, calls: &[SdkCall], findings: &mut CheckResults) {
    let (mut countersigned, mut offered) = (BTreeSet::new(), BTreeSet::new());
    for (call, result) in calls.iter().filter_map(|call| Some((call, call.result.as_ref()?))) {
        let property = if call.request.method == Balances { Property::Balances } else { Property::CorrectResponses };
        findings.count_checks(property, 1);
        let SdkRequest { method, party, reference, .. } = &call.request;
        let swap = (call.process, party, reference);
        // `Countersign` and `Complete` do not read the ledger, so they know only about earlier calls in the same
        // process.
        let is_first_in_process = match (method, result) {
            (Countersign, _) => result.is_definite() && countersigned.insert(swap),
            (Complete, SdkResult::Settlement(_)) => offered.remove(&swap),
            (Offer, _) if matches!(result, SdkResult::Message(_)) || !result.is_definite() => {
                offered.insert(swap);
                false
            }
            _ => false,
        };
        if let Err(reason) = check_result(model, call, result, is_first_in_process) {
            findings.record_violation(property, format!("{call}, but {reason}"));
        }
    }
}

type Verdict = Result<(), &'static str>;

fn require(condition: bool, message: &'static str) -> Verdict {
    condition.then_some(()).ok_or(message)
}

fn check_result(model: &SettlementModel<'_>, call: &SdkCall, result: &SdkResult, is_first_in_process: bool) -> Verdict {
    match result {
        SdkResult::Settlement(reported) => {
            check_settlement(model, call, reported, is_first_in_process && call.request.method == Complete)
        }
        // A process that has not seen the reference may countersign again. The `AtMostOnce` check verifies that the
        // duplicate never settles.
        SdkResult::Message(_) if call.request.method == Countersign && is_first_in_process => Ok(()),
        SdkResult::Unused | SdkResult::Message(_) => check_reference_unused(model, call),
        SdkResult::Balances(reported) => check_balances(model, call, reported),
        SdkResult::Error(failure) => check_failure(model, call, failure),
        SdkResult::Malformed(_) => Err("drivers must follow the protocol"),
        // Events and cursors are checked separately, in `streams.rs`.
        SdkResult::Events(_) | SdkResult::Cursor(_) => Ok(()),
    }
}

fn check_settlement(
    model: &SettlementModel<'_>,
    call: &SdkCall,
    reported: &SdkSettlement,
    completes_own_offer: bool,
) -> Verdict {
    let request = &call.request;
    let is_current = |prefix| {
        model.latest_event(reference_owner(request), &request.reference, prefix).is_some_and(|event| {
            // Accept `Expired` for an open proposal that is past its deadline, because a proposal expires without any
            // transaction in the log.
            let has_lapsed =
                reported.state == SdkState::Expired && model.may_have_reached_deadline(event.expires_ms, prefix);
            model.matches_event(reported, event)
                || (has_lapsed
                    && model.matches_event(&SdkSettlement { state: SdkState::Proposed, ..reported.clone() }, event))
        })
    };
    require(
        model.possible_event_counts(call).any(is_current),
        "the reference did not have that state during the call",
    )?;
    if !uses_reference(request.method) {
        require(request.method == Lookup || reported.state != SdkState::Proposed, "the proposal was still open")?;
        return require(!request.method.is_write() || reported.state != SdkState::Settled, "the call had to fail");
    }
    require(!is_reference_conflict(model, call), "that settlement has different content")?;
    require(
        reported.repeat || completes_own_offer || check_reference_unused(model, call).is_ok(),
        "it was not marked as a repeat",
    )
}

fn check_reference_unused(model: &SettlementModel<'_>, call: &SdkCall) -> Verdict {
    let used = model.first_reference_use(
        &call.request.party,
        &call.request.reference,
        *model.possible_event_counts(call).start(),
    );
    require(used.is_none(), "the reference had been used before the call")
}

fn check_balances(model: &SettlementModel<'_>, call: &SdkCall, reported: &[SdkBalance]) -> Verdict {
    let funds = reported
        .iter()
        .map(|it| (it.available.asset.as_str(), it.available.minor_units.saturating_add(it.locked.minor_units)));
    let funds = funds.filter(|(_, funds)| *funds != 0).collect();
    let were_held =
        model.possible_event_counts(call).any(|prefix| model.balances_after(&call.request.party, prefix) == funds);
    require(were_held, "the party did not have these balances during the call")
}

fn check_failure(model: &SettlementModel<'_>, call: &SdkCall, failure: &Failure) -> Verdict {
    let request = &call.request;
    require(!CONTENTION_CODES.contains(&failure.code), "applications must never see a contention error")?;
    match failure.kind.as_str() {
        "outcome_unknown" | "unavailable" => Ok(()),
        "cancelled" => require(request.options.cancel_after_ms.is_some(), "the application did not cancel it"),
        "pruned" if request.method == Events => Ok(()),
        "reference_conflict" => {
            require(is_reference_conflict(model, call), "no different settlement had the reference")
        }
        "rejected" => {
            if uses_reference(request.method) {
                check_reference_unused(model, call)?;
            }
            let is_justified = model
                .possible_event_counts(call)
                .any(|prefix| is_rejection_justified(model, call, failure.code, prefix));
            require(is_justified, "that reason did not apply during the call")
        }
        _ => Err("the request was valid"),
    }
}

/// Returns whether the call could legitimately be rejected with `code` while the log had `prefix` events.
fn is_rejection_justified(model: &SettlementModel<'_>, call: &SdkCall, code: u16, prefix: usize) -> bool {
    let request = &call.request;
    let is_unused = model.first_reference_use(&request.party, &request.reference, prefix).is_none();
    let proposer = if request.method == Withdraw { Some(request.party.as_str()) } else { request.counterparty() };
    let proposal = proposer.and_then(|proposer| model.latest_event(proposer, &request.reference, prefix));
    let has_ended =
        |it: &LoggedEvent| it.kind != EventKind::Proposed || model.may_have_reached_deadline(it.expires_ms, prefix);
    match (request.method, code) {
        // This rejection is final, so the reference must still be unused at the deadline.
        (_, EXPIRED_CODE) => is_unused && model.may_have_reached_deadline(request.options.not_after_ms, prefix),
        (Pay, INSUFFICIENT_FUNDS_CODE) => {
            is_unused
                && request.outgoing_transfer().is_some_and(|it| {
                    has_insufficient_funds(model, it, *model.possible_event_counts(call).start(), prefix)
                })
        }
        (Accept, NOT_PROPOSED_CODE) => proposal.is_none(),
        (Accept, TRADE_MISMATCH_CODE) => proposal.is_some_and(|it| !it.has_transfers(&request.transfers)),
        (Accept, PROPOSAL_ENDED_CODE) => proposal.is_some_and(|it| has_ended(it) && it.kind != EventKind::Settled),
        (Reject | Withdraw, TERMS_SETTLED_CODE) => proposal.is_some_and(|it| it.kind == EventKind::Settled),
        // Always accept an expired offer, because the model does not know the offer's inputs. The workload checks that
        // a new offer eventually settles.
        (Countersign | Complete, OFFER_EXPIRED_CODE) => true,
        // Accept this rejection under a short validity limit, because the offering process may have read the time from
        // a node whose clock has jumped.
        (Countersign, VALID_TOO_LONG_CODE) => call.request.options.expires_in_ms.is_some_and(|limit| limit <= 60_000),
        _ => false,
    }
}

/// Returns whether the payer's balance at the start of the call, minus its payments up to `prefix`, is less than the
/// transfer's amount. The SDK need not count funds that arrive during the call.
fn has_insufficient_funds(model: &SettlementModel<'_>, transfer: &SdkTransfer, start: usize, prefix: usize) -> bool {
    let balance_at = |prefix| {
        model.balances_after(&transfer.payer, prefix).get(transfer.amount.asset.as_str()).copied().unwrap_or(0)
    };
    let spent: i128 = (start..prefix).map(|before| (balance_at(before) - balance_at(before + 1)).max(0)).sum();
    balance_at(start) - spent < transfer.amount.minor_units
}

/// Whether the caller's reference belongs to a settlement other than the requested one.
fn is_reference_conflict(model: &SettlementModel<'_>, call: &SdkCall) -> bool {
    let request = &call.request;
    let method = if request.method == Offer { Complete } else { request.method };
    let used = model.first_reference_use(&request.party, &request.reference, *model.possible_event_counts(call).end());
    let differs =
        |event: &LoggedEvent| !event.has_transfers(&request.transfers) || !required_methods(event).contains(&method);
    uses_reference(method) && used.is_some_and(|index| differs(&model.log.events[index]))
}

/// Returns the party that owns the reference in the request.
fn reference_owner(request: &SdkRequest) -> &str {
    request.counterparty().filter(|_| request.method == Reject).unwrap_or(&request.party)
}

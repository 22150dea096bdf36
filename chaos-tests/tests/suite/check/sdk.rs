//! Tests that the checker of the settlement API accepts correct histories, and detects each kind of injected error.

use chaos_tests::check::Property::{self, AsInstructed, AtMostOnce, CorrectResponses, Delivery};
use chaos_tests::check::sdk::{LoggedEvent, SettlementLog, check, check_coverage};
use chaos_tests::history::sdk::SdkMethod::*;
use chaos_tests::history::sdk::*;
use conformance::Failure;
use ledger::EventKind;

/// A sequential history of SDK calls with its log. The event with index `n` is in batch `n + 1`, at `n + 1` seconds of
/// log time.
#[derive(Default)]
struct History {
    log: SettlementLog,
    calls: Vec<SdkCall>,
}

impl History {
    /// Returns a history in which Alice receives 100 under reference `I`, and pays 60 to Bob under reference `P`.
    fn paid() -> Self {
        let mut history = Self::default();
        history.commit(SdkRequest::new(Issue, "bank", "I", &[transfer("bank", "alice", 100)]), EventKind::Issued);
        history.commit(pay("P", 60), EventKind::Paid);
        history
    }

    /// Extends [`Self::paid`] with Alice's proposal of the trade T, which expires after 10 s.
    fn proposed() -> Self {
        let mut history = Self::paid();
        history.commit(trade(Propose, "alice"), EventKind::Proposed);
        history
    }

    /// Extends [`Self::proposed`] with Bob's acceptance of the trade.
    fn accepted() -> Self {
        let mut history = Self::proposed();
        history.commit(trade(Accept, "bob"), EventKind::Settled);
        history
    }

    fn commit(&mut self, request: SdkRequest, kind: EventKind) {
        let (batch, is_open) = (u64::try_from(self.log.events.len()).unwrap() + 1, kind == EventKind::Proposed);
        let settlement = SdkSettlement {
            state: if is_open { SdkState::Proposed } else { SdkState::Settled },
            transaction: format!("tx{batch}"),
            batch: Some(batch),
            terms: None,
            transfers: request.transfers.clone(),
            references: vec![SdkReference { party: request.party.clone(), reference: request.reference.clone() }],
            repeat: false,
        };
        self.call(request, SdkResult::Settlement(settlement.clone()));
        self.log.end_ms = batch * 1_000;
        let (proposal, expires_ms) = ((kind == EventKind::Settled).then_some(2), is_open.then_some(10_000));
        self.log.events.push(LoggedEvent { kind, settlement, proposal, time_ms: self.log.end_ms, expires_ms });
    }

    fn call(&mut self, request: SdkRequest, result: SdkResult) -> &mut Self {
        let invoked = 10 * u64::try_from(self.calls.len()).unwrap();
        self.calls.push(SdkCall { process: 1, invoked, answered: Some(invoked + 5), request, result: Some(result) });
        self
    }

    fn change(&mut self, change: impl FnOnce(&mut Self)) -> &mut Self {
        change(self);
        self
    }

    #[track_caller]
    fn assert_passes(&self) {
        assert_eq!(check(&self.log, &self.calls).violations(), []);
    }

    #[track_caller]
    fn assert_violates(&self, property: Property, expected_message: &str) {
        let findings = check(&self.log, &self.calls);
        let found = findings.violations();
        assert!(
            found.iter().any(|it| it.property == property && it.description.contains(expected_message)),
            "{found:#?}"
        );
    }
}

fn amount(minor_units: i128) -> SdkAmount {
    SdkAmount { asset: "USD".to_owned(), minor_units }
}

fn transfer(payer: &str, receiver: &str, minor_units: i128) -> SdkTransfer {
    SdkTransfer { payer: payer.to_owned(), receiver: receiver.to_owned(), amount: amount(minor_units) }
}

fn pay(reference: &str, minor_units: i128) -> SdkRequest {
    SdkRequest::new(Pay, "alice", reference, &[transfer("alice", "bob", minor_units)])
}

fn trade(method: SdkMethod, party: &str) -> SdkRequest {
    SdkRequest::new(method, party, "T", &[transfer("alice", "bob", 5), transfer("bob", "alice", 7)])
}

fn read(method: SdkMethod, reference: &str) -> SdkRequest {
    SdkRequest::new(method, "alice", reference, &[])
}

fn events_after(index: usize) -> SdkRequest {
    SdkRequest { options: SdkOptions { after: Some(index.to_string()), ..SdkOptions::default() }, ..read(Events, "") }
}

fn logged_settlement(index: usize) -> SdkSettlement {
    History::accepted().log.events.remove(index).settlement
}

fn repeat(index: usize) -> SdkResult {
    SdkResult::Settlement(SdkSettlement { repeat: true, ..logged_settlement(index) })
}

fn events(indexes: &[usize]) -> SdkResult {
    SdkResult::Events(
        indexes.iter().map(|it| SdkEvent { settlement: logged_settlement(*it), cursor: it.to_string() }).collect(),
    )
}

fn error(kind: &str, code: u16) -> SdkResult {
    SdkResult::Error(Failure { kind: kind.to_owned(), code, message: String::new(), reference: None, original: None })
}

#[test]
fn funds_move_once_and_only_as_requested() {
    History::accepted().assert_passes();
    History::paid().change(|it| it.commit(pay("P", 60), EventKind::Paid)).assert_violates(AtMostOnce, "twice");
    History::paid().change(|it| it.log.unexplained_batches.push(3)).assert_violates(AtMostOnce, "without a reference");
    History::accepted()
        .change(|it| it.log.events[3].settlement.references.clear())
        .assert_violates(AtMostOnce, "lacks");
    History::paid()
        .change(|it| it.calls[1].request = pay("P", 6))
        .assert_violates(AsInstructed, "no call had requested");
}

#[test]
fn a_repeat_returns_the_original_and_other_content_conflicts() {
    History::paid().call(pay("P", 60), repeat(1)).call(pay("P", 61), error("reference_conflict", 419)).assert_passes();
    for (request, result, expected_message) in [
        (pay("P", 60), error("rejected", 400), "had been used before the call"),
        (pay("P", 60), error("reference_conflict", 419), "no different settlement"),
        (pay("P", 60), SdkResult::Settlement(logged_settlement(1)), "not marked as a repeat"),
        (pay("P", 61), repeat(1), "different content"),
        (pay("Q", 60), repeat(1), "did not have that state"),
    ] {
        History::paid().call(request, result).assert_violates(CorrectResponses, expected_message);
    }
}

#[test]
fn only_a_call_without_a_definite_failure_may_take_effect() {
    History::paid().change(|it| it.calls[1].result = None).assert_passes();
    History::paid().change(|it| it.calls[1].result = Some(error("outcome_unknown", 304))).assert_passes();
    for denial in [error("rejected", 400), error("unavailable", 317)] {
        History::paid()
            .change(|it| it.calls[1].result = Some(denial))
            .assert_violates(CorrectResponses, "reported no effect");
    }
}

#[test]
fn a_failure_needs_a_true_reason() {
    History::paid().call(pay("Q", 41), error("rejected", 400)).assert_passes();
    History::accepted().call(trade(Withdraw, "alice"), error("rejected", 213)).assert_passes();
    for (request, result, expected_message) in [
        (pay("Q", 40), error("rejected", 400), "did not apply"),
        (pay("Q", 1), error("rejected", 206), "contention"),
        (pay("Q", 1), error("invalid", 307), "was valid"),
        (pay("Q", 1), error("cancelled", 0), "did not cancel"),
        (pay("Q", 1), SdkResult::Malformed(String::new()), "protocol"),
        (trade(Accept, "bob"), error("rejected", 420), "did not apply"),
        (trade(Accept, "bob"), error("rejected", 422), "did not apply"),
        (trade(Accept, "bob"), error("rejected", 432), "did not apply"),
        (trade(Reject, "bob"), error("rejected", 213), "did not apply"),
    ] {
        History::proposed().call(request, result).assert_violates(CorrectResponses, expected_message);
    }
}

#[test]
fn not_after_limits_commits_and_makes_a_rejection_final() {
    let until = |not_after| SdkRequest {
        options: SdkOptions { not_after_ms: Some(not_after), ..SdkOptions::default() },
        ..pay("Q", 1)
    };
    let commit = |not_after| move |it: &mut History| it.commit(until(not_after), EventKind::Paid);
    History::paid().change(commit(3_001)).assert_passes();
    History::paid().change(commit(3_000)).assert_violates(AsInstructed, "despite its not_after");
    History::paid().call(until(2_000), error("rejected", 200)).assert_passes();
    History::paid()
        .call(until(3_001), error("rejected", 200))
        .change(commit(3_001))
        .assert_violates(CorrectResponses, "did not apply");
}

#[test]
fn a_read_is_neither_stale_nor_ahead_of_the_log() {
    let mut history = History::paid();
    history.call(read(Lookup, "P"), SdkResult::Unused).assert_violates(CorrectResponses, "had been used");
    history.change(|it| it.calls[1].answered = Some(99)).assert_passes();
    History::accepted().call(read(Lookup, "T"), repeat(3)).assert_passes();
    History::accepted().call(read(Lookup, "T"), repeat(2)).assert_violates(CorrectResponses, "did not have that state");
    let mut history = History::proposed();
    let expired = SdkResult::Settlement(SdkSettlement { state: SdkState::Expired, ..logged_settlement(2) });
    history.call(read(Wait, "T"), expired).assert_violates(CorrectResponses, "did not have that state");
    history.change(|it| it.log.end_ms = 10_000).assert_passes();
    let balance = |available| SdkResult::Balances(vec![SdkBalance { available: amount(available), locked: amount(5) }]);
    History::proposed().call(read(Balances, ""), balance(35)).assert_passes();
    for wrong in [95, 34] {
        let mut history = History::proposed();
        history.call(read(Balances, ""), balance(wrong)).commit(pay("Q", 1), EventKind::Paid);
        history.assert_violates(Property::Balances, "did not have these balances");
    }
}

#[test]
fn a_stream_has_no_gaps_or_duplicates() {
    let resumed = |result| {
        let mut history = History::accepted();
        history.call(read(Events, ""), events(&[0, 1])).call(events_after(1), result);
        history
    };
    resumed(events(&[2, 3])).assert_passes();
    resumed(events(&[3])).assert_violates(Delivery, "the stream skipped");
    resumed(events(&[1, 2])).assert_violates(Delivery, "precedes the cursor");
    resumed(error("pruned", 308)).assert_violates(Delivery, "retains all events");
    resumed(error("pruned", 308)).change(|it| it.log.pruned_through = 3).assert_passes();
    History::paid().call(read(Events, ""), events(&[1])).assert_violates(Delivery, "the stream skipped");
    History::paid().call(read(Events, ""), events(&[0, 1, 2])).assert_violates(Delivery, "no such event");
}

#[test]
fn only_the_counterparty_of_a_pruned_proposal_may_miss_its_expiry() {
    let skipping = |party, indexes: &[usize], pruned_through| {
        let mut history = History::accepted();
        history.commit(pay("Q", 1), EventKind::Paid);
        history.calls.remove(3);
        history.calls.iter_mut().for_each(|call| call.result = None);
        (history.log.events[3].kind, history.log.pruned_through) = (EventKind::Expired, pruned_through);
        let event =
            |it: &usize| SdkEvent { settlement: history.log.events[*it].settlement.clone(), cursor: it.to_string() };
        let read = SdkResult::Events(indexes.iter().map(event).collect());
        history.call(SdkRequest::new(Events, party, "", &[]), read);
        history
    };
    skipping("bob", &[1, 2, 4], 3).assert_passes();
    skipping("bob", &[1, 2, 4], 2).assert_violates(Delivery, "the stream skipped");
    skipping("alice", &[0, 1, 2, 4], 3).assert_violates(Delivery, "the stream skipped");
}

#[test]
fn too_few_settlements_are_undecided() {
    let findings = check_coverage(&History::accepted().log);
    assert!(!findings.violations().is_empty() && !findings.is_violated());
}

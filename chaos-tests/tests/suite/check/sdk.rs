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
    fn with_payment() -> Self {
        let mut history = Self::default();
        history.commit(SdkRequest::new(Issue, "bank", "I", &[transfer("bank", "alice", 100)]), EventKind::Issued);
        history.commit(payment_request("P", 60), EventKind::Paid);
        history
    }

    /// Extends [`Self::with_payment`] with Alice's proposal of the trade T, which expires after 10 s.
    fn with_proposal() -> Self {
        let mut history = Self::with_payment();
        history.commit(trade_request(Propose, "alice"), EventKind::Proposed);
        history
    }

    /// Extends [`Self::with_proposal`] with Bob's acceptance of the trade.
    fn with_accepted_trade() -> Self {
        let mut history = Self::with_proposal();
        history.commit(trade_request(Accept, "bob"), EventKind::Settled);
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
        self.record_call(request, SdkResult::Settlement(settlement.clone()));
        self.log.last_batch_time_ms = batch * 1_000;
        let (proposal, expires_ms) = ((kind == EventKind::Settled).then_some(2), is_open.then_some(10_000));
        self.log.events.push(LoggedEvent {
            kind,
            settlement,
            proposal_index: proposal,
            time_ms: self.log.last_batch_time_ms,
            expires_ms,
        });
    }

    fn record_call(&mut self, request: SdkRequest, result: SdkResult) -> &mut Self {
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

fn payment_request(reference: &str, minor_units: i128) -> SdkRequest {
    SdkRequest::new(Pay, "alice", reference, &[transfer("alice", "bob", minor_units)])
}

fn trade_request(method: SdkMethod, party: &str) -> SdkRequest {
    SdkRequest::new(method, party, "T", &[transfer("alice", "bob", 5), transfer("bob", "alice", 7)])
}

fn read_request(method: SdkMethod, reference: &str) -> SdkRequest {
    SdkRequest::new(method, "alice", reference, &[])
}

fn events_after(index: usize) -> SdkRequest {
    SdkRequest {
        options: SdkOptions { after: Some(index.to_string()), ..SdkOptions::default() },
        ..read_request(Events, "")
    }
}

fn logged_settlement(index: usize) -> SdkSettlement {
    History::with_accepted_trade().log.events.remove(index).settlement
}

fn repeated_settlement(index: usize) -> SdkResult {
    SdkResult::Settlement(SdkSettlement { repeat: true, ..logged_settlement(index) })
}

fn events_result(indexes: &[usize]) -> SdkResult {
    SdkResult::Events(
        indexes.iter().map(|it| SdkEvent { settlement: logged_settlement(*it), cursor: it.to_string() }).collect(),
    )
}

fn error(kind: &str, code: u16) -> SdkResult {
    SdkResult::Error(Failure { kind: kind.to_owned(), code, message: String::new(), reference: None, original: None })
}

#[test]
fn funds_move_once_and_only_as_requested() {
    History::with_accepted_trade().assert_passes();
    History::with_payment()
        .change(|it| it.commit(payment_request("P", 60), EventKind::Paid))
        .assert_violates(AtMostOnce, "twice");
    History::with_payment()
        .change(|it| it.log.unexplained_batches.push(3))
        .assert_violates(AtMostOnce, "without a reference");
    History::with_accepted_trade()
        .change(|it| it.log.events[3].settlement.references.clear())
        .assert_violates(AtMostOnce, "lacks");
    History::with_payment()
        .change(|it| it.calls[1].request = payment_request("P", 6))
        .assert_violates(AsInstructed, "no call had requested");
}

#[test]
fn a_reused_reference_must_return_the_original_or_conflict_if_the_content_differs() {
    History::with_payment()
        .record_call(payment_request("P", 60), repeated_settlement(1))
        .record_call(payment_request("P", 61), error("reference_conflict", 419))
        .assert_passes();
    for (request, result, expected_message) in [
        (payment_request("P", 60), error("rejected", 400), "had been used before the call"),
        (payment_request("P", 60), error("reference_conflict", 419), "no different settlement"),
        (payment_request("P", 60), SdkResult::Settlement(logged_settlement(1)), "not marked as a repeat"),
        (payment_request("P", 61), repeated_settlement(1), "different content"),
        (payment_request("Q", 60), repeated_settlement(1), "did not have that state"),
    ] {
        History::with_payment().record_call(request, result).assert_violates(CorrectResponses, expected_message);
    }
}

#[test]
fn only_a_call_without_a_definite_failure_may_take_effect() {
    History::with_payment().change(|it| it.calls[1].result = None).assert_passes();
    History::with_payment().change(|it| it.calls[1].result = Some(error("outcome_unknown", 304))).assert_passes();
    for denial in [error("rejected", 400), error("unavailable", 317)] {
        History::with_payment()
            .change(|it| it.calls[1].result = Some(denial))
            .assert_violates(CorrectResponses, "reported no effect");
    }
}

#[test]
fn a_failure_with_an_incorrect_reason_is_a_violation() {
    History::with_payment().record_call(payment_request("Q", 41), error("rejected", 400)).assert_passes();
    History::with_accepted_trade()
        .record_call(trade_request(Withdraw, "alice"), error("rejected", 213))
        .assert_passes();
    for (request, result, expected_message) in [
        (payment_request("Q", 40), error("rejected", 400), "did not apply"),
        (payment_request("Q", 1), error("rejected", 206), "contention"),
        (payment_request("Q", 1), error("invalid", 307), "was valid"),
        (payment_request("Q", 1), error("cancelled", 0), "did not cancel"),
        (payment_request("Q", 1), SdkResult::Malformed(String::new()), "protocol"),
        (trade_request(Accept, "bob"), error("rejected", 420), "did not apply"),
        (trade_request(Accept, "bob"), error("rejected", 422), "did not apply"),
        (trade_request(Accept, "bob"), error("rejected", 432), "did not apply"),
        (trade_request(Reject, "bob"), error("rejected", 213), "did not apply"),
    ] {
        History::with_proposal().record_call(request, result).assert_violates(CorrectResponses, expected_message);
    }
}

#[test]
fn a_payment_must_not_commit_after_its_deadline_or_after_being_rejected_as_expired() {
    let until = |not_after| SdkRequest {
        options: SdkOptions { not_after_ms: Some(not_after), ..SdkOptions::default() },
        ..payment_request("Q", 1)
    };
    let commit = |not_after| move |it: &mut History| it.commit(until(not_after), EventKind::Paid);
    History::with_payment().change(commit(3_001)).assert_passes();
    History::with_payment().change(commit(3_000)).assert_violates(AsInstructed, "despite its not_after");
    History::with_payment().record_call(until(2_000), error("rejected", 200)).assert_passes();
    History::with_payment()
        .record_call(until(3_001), error("rejected", 200))
        .change(commit(3_001))
        .assert_violates(CorrectResponses, "did not apply");
}

#[test]
fn a_read_is_neither_stale_nor_ahead_of_the_log() {
    let mut history = History::with_payment();
    history
        .record_call(read_request(Lookup, "P"), SdkResult::Unused)
        .assert_violates(CorrectResponses, "had been used");
    history.change(|it| it.calls[1].answered = Some(99)).assert_passes();
    History::with_accepted_trade().record_call(read_request(Lookup, "T"), repeated_settlement(3)).assert_passes();
    History::with_accepted_trade()
        .record_call(read_request(Lookup, "T"), repeated_settlement(2))
        .assert_violates(CorrectResponses, "did not have that state");
    let mut history = History::with_proposal();
    let expired = SdkResult::Settlement(SdkSettlement { state: SdkState::Expired, ..logged_settlement(2) });
    history.record_call(read_request(Wait, "T"), expired).assert_violates(CorrectResponses, "did not have that state");
    history.change(|it| it.log.last_batch_time_ms = 10_000).assert_passes();
    let balance = |available| SdkResult::Balances(vec![SdkBalance { available: amount(available), locked: amount(5) }]);
    History::with_proposal().record_call(read_request(Balances, ""), balance(35)).assert_passes();
    for wrong in [95, 34] {
        let mut history = History::with_proposal();
        history
            .record_call(read_request(Balances, ""), balance(wrong))
            .commit(payment_request("Q", 1), EventKind::Paid);
        history.assert_violates(Property::Balances, "did not have these balances");
    }
}

#[test]
fn a_stream_has_no_gaps_or_duplicates() {
    let resumed = |result| {
        let mut history = History::with_accepted_trade();
        history.record_call(read_request(Events, ""), events_result(&[0, 1])).record_call(events_after(1), result);
        history
    };
    resumed(events_result(&[2, 3])).assert_passes();
    resumed(events_result(&[3])).assert_violates(Delivery, "the stream skipped");
    resumed(events_result(&[1, 2])).assert_violates(Delivery, "precedes the cursor");
    resumed(error("pruned", 308)).assert_violates(Delivery, "retains all events");
    resumed(error("pruned", 308)).change(|it| it.log.last_pruned_batch = 3).assert_passes();
    History::with_payment()
        .record_call(read_request(Events, ""), events_result(&[1]))
        .assert_violates(Delivery, "the stream skipped");
    History::with_payment()
        .record_call(read_request(Events, ""), events_result(&[0, 1, 2]))
        .assert_violates(Delivery, "no such event");
}

#[test]
fn only_the_counterparty_of_a_pruned_proposal_may_miss_its_expiry() {
    let skipping = |party, indexes: &[usize], pruned_through| {
        let mut history = History::with_accepted_trade();
        history.commit(payment_request("Q", 1), EventKind::Paid);
        history.calls.remove(3);
        history.calls.iter_mut().for_each(|call| call.result = None);
        (history.log.events[3].kind, history.log.last_pruned_batch) = (EventKind::Expired, pruned_through);
        let event =
            |it: &usize| SdkEvent { settlement: history.log.events[*it].settlement.clone(), cursor: it.to_string() };
        let read = SdkResult::Events(indexes.iter().map(event).collect());
        history.record_call(SdkRequest::new(Events, party, "", &[]), read);
        history
    };
    skipping("bob", &[1, 2, 4], 3).assert_passes();
    skipping("bob", &[1, 2, 4], 2).assert_violates(Delivery, "the stream skipped");
    skipping("alice", &[0, 1, 2, 4], 3).assert_violates(Delivery, "the stream skipped");
}

#[test]
fn a_run_with_too_few_settlements_is_undecided() {
    let findings = check_coverage(&History::with_accepted_trade().log);
    assert!(!findings.violations().is_empty() && !findings.is_violated());
}

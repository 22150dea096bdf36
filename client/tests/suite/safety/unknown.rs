//! Tests that an unknown outcome is never reported as having no effect, and that a cancelled payment can still be
//! resolved.

use std::time::Duration;

use client::testkit::Mishap;
use client::{Outcome, Problem, ProblemKind, Submitter, SubmitterOptions};
use proto::problem::Effect;
use tokio::time::timeout;

use super::{INPUT_SELECTING_STRATEGIES, reference};
use crate::support::{ClientFixture, describe_outcome, key, quantity};

fn fault_followed_by_refusals(first: Mishap) -> impl Iterator<Item = Mishap> {
    let refusal = Mishap::Refuse(Problem::new(ProblemKind::Forbidden, "the certificate was revoked"));
    std::iter::once(first).chain(std::iter::repeat_n(refusal, 100))
}

fn code_and_effect(outcome: &Outcome) -> (u16, Effect) {
    let Outcome::Unknown { problem, .. } = outcome else { panic!("{outcome:?}") };
    (problem.kind.code(), problem.effect())
}

#[tokio::test(start_paused = true)]
async fn submitting_and_resolving_report_an_unknown_effect() {
    let (fixture, node) = ClientFixture::with_slow_ledger().await;
    let mut issue = fixture.client.begin().await.unwrap();
    issue.issue(fixture.asset("USD"), fixture.bob.party(), quantity(1));
    let signed = issue.prepare().unwrap().sign(&key(1)).unwrap().finish().unwrap();
    node.plan(fault_followed_by_refusals(Mishap::LoseAnswer));
    assert_eq!(code_and_effect(&fixture.client.submit(&signed).await), (304, Effect::Unknown));
    node.forget_plans();
    node.plan(fault_followed_by_refusals(Mishap::LoseAnswer));
    let outcome = Submitter::start(&fixture.client, SubmitterOptions::default()).submit(signed).await;
    assert_eq!(code_and_effect(&outcome), (304, Effect::Unknown));

    let Outcome::Unknown { token, .. } = outcome else { unreachable!() };
    node.stop();
    assert_eq!(code_and_effect(&fixture.client.resolve(&token).await), (304, Effect::Unknown));
    node.start();
    fixture.ledger.forget(&token.transaction(), token.valid_until());
    assert_eq!(code_and_effect(&fixture.client.resolve(&token).await), (308, Effect::Unknown));
}

#[tokio::test(start_paused = true)]
async fn every_strategy_reports_an_unknown_outcome_as_error_304() {
    for config in INPUT_SELECTING_STRATEGIES.into_iter().chain(["command"]) {
        let (fixture, node) = ClientFixture::with_slow_ledger().await;
        let strategy = fixture.open_strategy_for(2, config).await;
        node.plan(fault_followed_by_refusals(Mishap::LoseRequest));
        assert_eq!(strategy.settle(fixture.payment_to_bob(1)).await.unwrap_err().code(), 304, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_cancelled_payment_keeps_its_inputs_until_it_has_an_outcome() {
    let (fixture, _) = ClientFixture::with_slow_ledger().await;
    let (sender, tokens) = std::sync::mpsc::channel();
    let alice =
        fixture.alice.with_reference(reference("P")).on_submit(move |token| sender.send(token.clone()).unwrap());
    let pay = || alice.transfer(fixture.bob.party(), fixture.asset("USD"), quantity(600));
    assert!(timeout(Duration::from_millis(100), pay()).await.is_err());
    assert_eq!(fixture.free_balance(&alice, "USD"), 0);
    assert_eq!(describe_outcome(&pay().await.unwrap()), "NoteRepeated");
    assert!(fixture.client.resolve(&tokens.try_recv().unwrap()).await.is_committed());
    assert_eq!(fixture.ledger_balance(&fixture.bob, "USD").await, 600);
}

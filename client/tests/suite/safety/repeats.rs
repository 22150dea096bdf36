//! Tests that a repeated operation is reported as a duplicate, even if the original operation has already consumed the
//! funds or the proposal.

use client::NettedTrade;
use client::strategy::{JointSwaps, Request, SwapOptions, Unsettled, settle_netted};
use ledger::Rejection;

use super::{INPUT_SELECTING_STRATEGIES, expect_committed, reference};
use crate::support::{ClientFixture, describe_outcome, quantity, symbol};

#[tokio::test(start_paused = true)]
async fn an_account_reports_a_repeated_proposal_or_acceptance() {
    let fixture = ClientFixture::funded().await;
    let [alice, bob] = [&fixture.alice, &fixture.bob].map(|account| account.with_reference(reference("T")));
    let terms = fixture.swap_terms(600, 300);
    let proposal = alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap().1.unwrap();
    assert_eq!(
        describe_outcome(&alice.propose(&terms, fixture.one_minute_from_now()).await.unwrap().0),
        "NoteRepeated"
    );
    let winner = expect_committed(bob.settle(&proposal).await.unwrap());
    assert_eq!(describe_outcome(&fixture.bob.settle(&proposal).await.unwrap()), "TermsSettled");
    // Repeat the settlement twice: first while Bob has insufficient funds, and then after he has been funded again.
    for _ in 0..2 {
        let again = bob.settle(&proposal).await.unwrap();
        assert_eq!(again.rejection(), Some(&Rejection::NoteRepeated { note: 0, winner }));
        fixture.fund(&bob, "EUR", 500).await;
    }
}

#[tokio::test(start_paused = true)]
async fn every_strategy_reports_a_repeated_payment() {
    for config in INPUT_SELECTING_STRATEGIES.into_iter().chain(["command"]) {
        let (fixture, _) = ClientFixture::with_slow_ledger().await;
        let strategy = fixture.open_strategy_for(2, config).await;
        let pay = |text| strategy.settle_as(fixture.payment_to_bob(600), reference(text));
        let (first, concurrent) = tokio::join!(pay("P"), pay("P"));
        let (first, concurrent) = if first.is_ok() { (first, concurrent) } else { (concurrent, first) };
        let expected = Rejection::NoteRepeated { note: 0, winner: first.unwrap().transaction };
        for again in [concurrent, pay("P").await] {
            assert!(matches!(&again, Err(Unsettled::Rejected(found)) if *found == expected), "{config}: {again:?}");
        }
        assert_eq!(pay("another").await.unwrap_err().code(), 400, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_strategy_reports_a_repeated_proposal_or_acceptance() {
    for (config, eur) in INPUT_SELECTING_STRATEGIES.into_iter().flat_map(|config| [(config, 1), (config, 300)]) {
        let (fixture, _) = ClientFixture::with_slow_ledger().await;
        let (alice, bob) = (fixture.open_strategy_for(2, config).await, fixture.open_strategy_for(3, config).await);
        let propose =
            Request::Propose { terms: fixture.swap_terms(600, eur), expires_at: fixture.one_minute_from_now() };
        let accept = Request::Settle(alice.settle_as(propose.clone(), reference("T")).await.unwrap().proposal.unwrap());
        assert_eq!(alice.settle_as(propose, reference("T")).await.unwrap_err().code(), 214, "{config}");
        bob.settle_as(accept.clone(), reference("T")).await.unwrap();
        assert_eq!(bob.settle_as(accept, reference("T")).await.unwrap_err().code(), 214, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn every_kind_of_swap_reports_a_repeat() {
    let (fixture, _) = ClientFixture::with_slow_ledger().await;
    let alice = fixture.open_strategy_for(2, "serial").await.swapper().unwrap();
    let bob = fixture.open_strategy_for(3, "serial").await.swapper().unwrap();
    let (terms, options) = (fixture.swap_terms(600, 300), SwapOptions::default().with_reference(reference("S")));
    let open = alice.offer(terms.clone(), &options).await.unwrap();
    let offer = open.offer().clone();
    let (acceptance, accepted) = bob.accept(&offer, &terms, &options).await.unwrap();
    open.settle(&acceptance).unwrap().await.unwrap();
    accepted.await.unwrap();

    assert_eq!(alice.offer(terms.clone(), &options).await.unwrap_err().code(), 214);
    assert_eq!(alice.offer(terms.clone(), &SwapOptions::default()).await.unwrap_err().code(), 213);
    assert_eq!(bob.accept(&offer, &terms, &options).await.unwrap_err().code(), 214);
    let references = vec![(alice.party(), reference("unused")), (bob.party(), reference("S"))];
    let joint = JointSwaps::open([alice.clone(), bob.clone()]).unwrap();
    let fault = joint.settle(terms.clone(), references.clone()).await.unwrap_err();
    assert_eq!((fault.reason.code(), fault.party), (214, Some(bob.party())));
    let trades = vec![NettedTrade::swap(fixture.swap_terms(1, 1), Vec::new()), NettedTrade::swap(terms, references)];
    let fault = settle_netted(vec![alice, bob], trades).await.unwrap_err();
    assert_eq!((fault.reason.code(), fault.trade), (214, Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_redemption_of_any_part_of_the_balance_happens_once() {
    for units in [1, 60, 100] {
        let fixture = ClientFixture::new().await;
        fixture.fund(&fixture.bank, "USD", 100).await;
        let bank = fixture.bank.with_reference(reference("R"));
        expect_committed(bank.redeem(symbol("USD"), quantity(units)).await.unwrap());
        assert_eq!(describe_outcome(&bank.redeem(symbol("USD"), quantity(units)).await.unwrap()), "NoteRepeated");
        assert_eq!(
            (fixture.ledger_balance(&bank, "USD").await, fixture.free_balance(&bank, "USD")),
            (100 - units, 100 - units)
        );
    }
}

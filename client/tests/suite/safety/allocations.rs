//! Tests of trades whose terms have several allocations for the same leg.

use std::time::Duration;

use client::strategy::Request;
use client::{Account, Consistency, Proposal, TermsStatus};
use ledger::Terms;

use super::{INPUT_SELECTING_STRATEGIES, expect_committed};
use crate::support::ClientFixture;

async fn propose(account: &Account, terms: &Terms, seconds: u64) -> Proposal {
    account.propose(terms, account.client().now().plus_millis(seconds * 1_000)).await.unwrap().1.unwrap()
}

async fn fetch_open_proposal(fixture: &ClientFixture, terms: &Terms) -> Proposal {
    fixture.client.proposal(&terms.id(), Consistency::Linearizable).await.unwrap().unwrap()
}

#[tokio::test(start_paused = true)]
async fn terms_settle_despite_duplicate_expired_and_withdrawn_allocations() {
    for config in INPUT_SELECTING_STRATEGIES.into_iter().chain(["account"]) {
        let (fixture, _) = ClientFixture::with_slow_ledger().await;
        let terms = fixture.swap_terms(100, 5);
        for (account, seconds) in [(&fixture.alice, 1), (&fixture.alice, 60), (&fixture.alice, 60), (&fixture.bob, 1)] {
            propose(account, &terms, seconds).await;
        }
        let longest = propose(&fixture.alice, &terms, 600).await;
        fixture.ledger.clock().advance(Duration::from_secs(2));
        let proposal = fetch_open_proposal(&fixture, &terms).await;
        expect_committed(fixture.alice.withdraw(&longest.allocations).await.unwrap());
        if config == "account" {
            expect_committed(fixture.bob.settle(&proposal).await.unwrap());
        } else {
            fixture.open_strategy_for(3, config).await.settle(Request::Settle(proposal)).await.expect(config);
        }
        assert_eq!(fixture.ledger_balance(&fixture.bob, "USD").await, 100, "{config}");
        assert_eq!(fixture.ledger_balance(&fixture.alice, "EUR").await, 5, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn expired_terms_reopen_when_they_are_proposed_again() {
    let fixture = ClientFixture::funded().await;
    let terms = fixture.swap_terms(100, 5);
    let status = async || fixture.client.terms_status(&terms.id(), Consistency::Linearizable).await.unwrap();
    propose(&fixture.alice, &terms, 1).await;
    fixture.ledger.clock().advance(Duration::from_secs(2));
    assert_eq!(status().await, TermsStatus::Expired(None));
    propose(&fixture.alice, &terms, 60).await;
    assert_eq!(status().await, TermsStatus::Open);
}

#[tokio::test(start_paused = true)]
async fn allocations_of_any_count_and_total_can_be_refunded() {
    for (count, units) in [(550, 1), (1, i128::MAX)] {
        for action in ["reject", "withdraw", "expire"] {
            let fixture = ClientFixture::new().await;
            let terms = fixture.swap_terms(units, 1);
            for _ in 0..2 {
                fixture.fund(&fixture.alice, "USD", count * units).await;
                let positions = fixture.alice.wallet().positions(&fixture.alice.party(), &fixture.asset("USD"));
                let locking = fixture.commit_as(2, |transaction| {
                    transaction.spend_all(&positions);
                    (0..count).for_each(|_| _ = transaction.propose(&terms, 0, fixture.one_minute_from_now()));
                });
                locking.await;
            }
            let proposal = fetch_open_proposal(&fixture, &terms).await;
            fixture.ledger.clock().advance(Duration::from_secs(60));
            let outcome = match action {
                "reject" => fixture.bob.reject(&proposal).await,
                "withdraw" => fixture.alice.withdraw(&proposal.allocations).await,
                _ => fixture.alice.expire(&proposal.allocations).await,
            };
            fixture.wait_until_visible(&fixture.alice, &outcome.expect(action)).await;
            assert!(fixture.alice.wallet().allocations().is_empty(), "{action}");
        }
    }
}

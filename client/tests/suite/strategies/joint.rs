//! Tests of joint swaps, in which the strategies of all parties run in the same process.

use std::collections::BTreeSet;
use std::time::Duration;

use client::strategy::{CostModel, JointFault, JointSwaps, Outbox, Request, StrategyOptions, Unsettled};
use client::testkit::Mishap;
use client::{Account, Consistency};
use futures::future::join_all;
use ledger::{EventKind, Quantity, Terms};
use tokio::time::sleep;

use super::swap_fixture::{
    INITIAL_BALANCE, SWAP_STRATEGIES, SwapFixture, claimed_position_count, open_joint_swaps, reference, swapper,
};

#[tokio::test(start_paused = true)]
async fn swaps_in_both_directions_share_transactions() {
    for config in SWAP_STRATEGIES {
        let fixture = SwapFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let (alice, bob) = (fixture.open_strategy(0, config).await, fixture.open_strategy(1, config).await);
        let swaps = open_joint_swaps([&alice, &bob]);
        let terms = (0..50).flat_map(|_| [fixture.purchase(0, 1, 10, 1), fixture.purchase(1, 0, 3, 2)]);
        let results = join_all(terms.map(|terms| swaps.settle(terms, Vec::new()))).await;
        let transactions: BTreeSet<_> = results.into_iter().map(|settled| settled.unwrap().transaction).collect();
        match config {
            "serial" => assert_eq!(transactions.len(), 100),
            // the `p99` strategy sizes its positions for single requests, so it batches less
            "p99:8:50" => assert!(transactions.len() < 100),
            _ => assert_eq!(transactions.len(), 2, "{config}"),
        }
        assert_eq!(
            [fixture.balance_changes(0).await, fixture.balance_changes(1).await],
            [[-350, -50], [350, 50]],
            "{config}"
        );
        let counts = [&alice, &bob].map(|strategy| strategy.metrics()).map(|it| (it.settled, it.failed, it.wasted));
        assert_eq!(counts, [(100, 0, 0); 2], "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn circular_swaps_and_payments_do_not_deadlock() {
    for offset in 0..SWAP_STRATEGIES.len() {
        for step in [0, 1] {
            let configs = [0, 1, 2].map(|party| SWAP_STRATEGIES[(offset + step * party) % SWAP_STRATEGIES.len()]);
            let fixture = SwapFixture::open(Some(CostModel::SLOW_LEDGER)).await;
            let strategies = join_all((0..3).map(|party| fixture.open_strategy(party, configs[party]))).await;
            let ring = open_joint_swaps([&strategies[2], &strategies[0], &strategies[1]]);
            let pairs: Vec<JointSwaps> =
                (0..3).map(|party| open_joint_swaps([&strategies[party], &strategies[(party + 1) % 3]])).collect();
            let (mut swaps, mut payments) = (Vec::new(), Vec::new());
            for number in 0..4 {
                for (party, next) in [(0, 1), (1, 2), (2, 0)] {
                    swaps.push(pairs[party].settle(fixture.purchase(party, next, 7, 1), Vec::new()));
                    swaps.push(pairs[party].settle(fixture.purchase(next, party, 5, 2), Vec::new()));
                    let (from, to) = (fixture.party(party), fixture.party(next));
                    payments.push(strategies[party].settle(Request::pay(
                        from,
                        to,
                        fixture.cash,
                        Quantity::new(3),
                        number,
                    )));
                }
                let legs = [(0, 1), (1, 2), (2, 0)].map(|(party, next)| fixture.leg(party, next, fixture.cash, 9));
                let references = vec![(fixture.party(0), reference(&format!("ring-{number}")))];
                swaps.push(ring.settle(Terms { legs: legs.to_vec(), nonce: number }, references));
                sleep(Duration::from_millis(100)).await;
            }
            assert!(join_all(swaps).await.iter().all(Result::is_ok), "{configs:?}");
            assert!(join_all(payments).await.iter().all(Result::is_ok), "{configs:?}");
            for (party, strategy) in strategies.iter().enumerate() {
                assert_eq!(fixture.balance_changes(party).await, [0, 0], "{configs:?}");
                assert_eq!(strategy.metrics().lost_races, 0, "{configs:?}");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_swap_reports_the_responsible_party_and_does_not_affect_other_swaps() {
    for config in ["batching:50", "shards:4:50", "p99:8:50"] {
        let fixture = SwapFixture::open(None).await;
        let (alice, bob) = (fixture.open_strategy(0, config).await, fixture.open_strategy(1, config).await);
        let (swaps, [a, b, c]) = (open_joint_swaps([&alice, &bob]), [0, 1, 2].map(|number| fixture.party(number)));
        let small = || fixture.purchase(0, 1, 10, 1);
        let (earlier, duplicate) = (small(), small());
        swaps.settle(earlier.clone(), vec![(b, reference("used"))]).await.unwrap();
        let cases = [
            (small(), vec![], None),
            (earlier, vec![], Some((213, None))),
            (duplicate.clone(), vec![], None),
            (duplicate, vec![], Some((213, None))),
            (small(), vec![(a, reference("used")), (b, reference("used"))], Some((214, Some(b)))),
            (fixture.purchase(0, 1, 2 * INITIAL_BALANCE, 1), vec![], Some((400, Some(a)))),
            (fixture.purchase(0, 1, 1, 2 * INITIAL_BALANCE), vec![], Some((400, Some(b)))),
            (small(), vec![(a, reference("same")), (a, reference("same"))], Some((127, None))),
            (small(), vec![(c, reference("unrelated"))], Some((127, None))),
            (fixture.purchase(0, 2, 1, 1), vec![], Some((405, None))),
            (fixture.purchase(0, 1, 0, 1), vec![], Some((109, None))),
            (small(), vec![], None),
        ];
        let results =
            join_all(cases.iter().map(|(terms, references, _)| swaps.settle(terms.clone(), references.clone())));
        let mut faults: Vec<_> =
            results.await.into_iter().map(|result| result.err().map(|it| (it.reason.code(), it.party))).collect();
        // Sort the results of the two identical swaps, because either swap may commit first.
        faults[2..4].sort_unstable();
        assert_eq!(faults, cases.map(|(.., expected)| expected), "{config}");
        assert_eq!(fixture.balance_changes(0).await, [-40, 4], "{config}");
        sleep(Duration::from_secs(1)).await;
        assert_eq!([claimed_position_count(&alice), claimed_position_count(&bob)], [0, 0], "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_swap_settles_with_all_references_despite_an_input_conflict_and_a_lost_response() {
    let (fixture, directory) = (SwapFixture::open(None).await, tempfile::tempdir().unwrap());
    let (alice, bob) = (fixture.open_strategy(0, "shards:4:50").await, fixture.open_strategy(1, "serial").await);
    let other_process = Account::open(&fixture.client, fixture.keys[1].clone()).await.unwrap();
    assert!(other_process.transfer(fixture.party(2), fixture.stock, Quantity::new(5)).await.unwrap().is_committed());
    fixture.node.plan([Mishap::LoseAnswer]);
    let references = [(1, "B-1"), (0, "A-1"), (0, "A-2")].map(|(party, text)| (fixture.party(party), reference(text)));
    let terms = fixture.purchase(0, 1, 10, 1);
    let settled = open_joint_swaps([&alice, &bob]).settle(terms.clone(), references.to_vec()).await.unwrap();
    assert_eq!((settled.retries, bob.metrics().lost_races, fixture.balance_changes(1).await), (1, 1, [10, -6]));
    for (party, reference) in &references {
        let (event, _) =
            fixture.client.find_reference(party, reference, Consistency::Linearizable).await.unwrap().unwrap();
        assert_eq!(
            (event.kind, event.transaction, &event.legs),
            (EventKind::Settled, settled.transaction, &terms.legs)
        );
        assert_eq!(event.references, references);
    }

    let outbox = Outbox::open(directory.path()).unwrap();
    let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
    let carol = fixture.open_strategy_with(2, "serial", &options).await;
    let stored = open_joint_swaps([&alice, &carol]).settle(fixture.purchase(0, 2, 1, 1), Vec::new()).await.unwrap();
    assert_eq!(outbox.kept().unwrap().iter().map(|it| it.id()).collect::<Vec<_>>(), [stored.transaction]);
}

#[tokio::test(start_paused = true)]
async fn swaps_that_use_a_revoked_grant_fail() {
    let fixture = SwapFixture::open(None).await;
    let (alice, bob) =
        (fixture.open_strategy(0, "bookkeeping:50").await, fixture.open_strategy(1, "bookkeeping:50").await);
    let held = fixture.client.all_holdings(&fixture.party(0)).await.unwrap();
    let grant = held.iter().find(|it| it.contract.value().is_none() && it.contract.asset() == fixture.cash).unwrap();
    let revoked = fixture.client.begin().await.unwrap().revoke(grant).prepare().unwrap().sign(&fixture.bank).unwrap();
    assert!(fixture.client.submit(&revoked.finish().unwrap()).await.is_committed());
    let swaps = open_joint_swaps([&alice, &bob]);
    let results =
        join_all([(0, 1), (1, 0)].map(|(buyer, seller)| swaps.settle(fixture.purchase(buyer, seller, 4, 1), vec![])))
            .await;
    assert!(
        matches!(&results[..], [Err(JointFault { party, .. }), Ok(_)] if *party == Some(fixture.party(0))),
        "{results:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn a_strategy_without_swap_support_is_named_in_the_error() {
    let fixture = super::fixture::StrategyFixture::open(None).await;
    for config in ["naive", "split", "command"] {
        let refused = fixture.open_strategy(config).await.swapper().unwrap_err();
        assert!(refused.code() == 416 && refused.to_string().contains(&format!("`{config}`")), "{refused}");
    }
    let alone = swapper(&fixture.open_strategy("serial").await);
    for swappers in [vec![], vec![alone.clone()], vec![alone.clone(), alone]] {
        assert!(matches!(JointSwaps::open(swappers), Err(Unsettled::Unsupported(_))));
    }
}

/// Checks that a single request is sent immediately, while concurrent requests are still batched. The clock is paused,
/// so a request that waited for a timer would not be sent while the test only yields.
#[tokio::test(start_paused = true)]
async fn a_lone_request_does_not_wait_and_batches_still_fill() {
    for config in SWAP_STRATEGIES {
        let fixture = SwapFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let (alice, bob) = (fixture.open_strategy(0, config).await, fixture.open_strategy(1, config).await);
        let swaps = open_joint_swaps([&alice, &bob]);
        let pay = || alice.settle(Request::pay(fixture.party(0), fixture.party(1), fixture.cash, Quantity::new(1), 0));
        let swap = || swaps.settle(fixture.purchase(0, 1, 1, 1), Vec::new());
        let sent = || alice.metrics().transactions + bob.metrics().transactions;
        let is_sent_at_once = async |before: u64| {
            run_ready_tasks().await;
            sent() > before
        };
        for round in 0..3 {
            let (before, payment) = (sent(), pay());
            assert!(is_sent_at_once(before).await, "{config}: payment {round}");
            payment.await.unwrap();
            sleep(Duration::from_secs(2)).await;
            let (before, swap) = (sent(), swap());
            assert!(is_sent_at_once(before).await, "{config}: swap {round}");
            swap.await.unwrap();
            sleep(Duration::from_secs(2)).await;
            // Send a burst of payments, to check that it does not delay the single request of the next iteration.
            assert!(join_all((0..5).map(|_| pay())).await.iter().all(Result::is_ok));
            sleep(Duration::from_secs(2)).await;
        }
        if !["serial", "p99:8:50"].contains(&config) {
            let before = sent();
            let caller = async |number: u64| {
                sleep(Duration::from_millis(number / 5)).await;
                for _ in 0..5 {
                    pay().await.unwrap();
                }
            };
            join_all((0..40).map(caller)).await;
            assert!(sent() - before <= 20, "{config}: {} transactions for 200 payments", sent() - before);
        }
    }
}

/// Yields repeatedly, so that all other ready tasks run without advancing the paused clock.
async fn run_ready_tasks() {
    for _ in 0..100 {
        tokio::task::yield_now().await;
    }
}

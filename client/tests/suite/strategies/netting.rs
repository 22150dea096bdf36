//! Tests of netted settlement between strategies in one process.

use std::sync::Arc;
use std::time::Duration;

use client::strategy::{CostModel, Outbox, Request, Strategy, StrategyOptions, Swapper, settle_netted};
use client::testkit::Mishap;
use client::verdict::FixedKeys;
use client::{Account, Consistency, NettedTrade, as_netted_payment, check_netting};
use futures::future::join_all;
use ledger::{Body, Contract, EventKind, Intent, Movements, Position, Quantity, Terms};
use tokio::time::sleep;

use super::swap_fixture::{
    INITIAL_BALANCE, SWAP_STRATEGIES, SwapFixture, claimed_position_count, open_joint_swaps, reference, swapper,
};

const TRADE_CYCLE: [(usize, usize); 3] = [(0, 1), (1, 2), (2, 0)];
/// A quantity that exceeds every party's balance, so that it can settle only through netting.
const UNAFFORDABLE_QUANTITY: i128 = 10 * INITIAL_BALANCE;

async fn open_strategies(fixture: &SwapFixture, config: &str) -> Vec<Arc<dyn Strategy>> {
    join_all((0..3).map(|party| fixture.open_strategy(party, config))).await
}

fn swappers(party_strategies: &[Arc<dyn Strategy>]) -> Vec<Swapper> {
    party_strategies.iter().map(swapper).collect()
}

/// Returns a cycle of trades in which each party buys from the next. Each trade is `step` units larger than the
/// previous trade.
fn circular_trades(fixture: &SwapFixture, name: &str, step: i128) -> Vec<NettedTrade> {
    let trade = |((buyer, seller), index): ((usize, usize), i128)| {
        let references = [(buyer, "buys"), (seller, "sells")];
        let references = references.map(|(party, side)| (fixture.party(party), reference(&format!("{name}-{side}"))));
        let size = UNAFFORDABLE_QUANTITY + index * step;
        NettedTrade::swap(fixture.purchase(buyer, seller, size, size), references.to_vec())
    };
    TRADE_CYCLE.into_iter().zip(0..).map(trade).collect()
}

#[tokio::test(start_paused = true)]
async fn circular_trades_move_only_net_amounts_and_each_has_an_event() {
    for config in SWAP_STRATEGIES {
        let fixture = SwapFixture::open(None).await;
        let (party_strategies, trades) = (open_strategies(&fixture, config).await, circular_trades(&fixture, "T", 5));
        let settled = settle_netted(swappers(&party_strategies), trades.clone()).await.unwrap();
        assert_eq!(
            join_all((0..3).map(|party| fixture.balance_changes(party))).await,
            [[10, -10], [-5, 5], [-5, 5]],
            "{config}"
        );
        for NettedTrade { terms, references, .. } in &trades {
            let (party, party_reference) = &references[1];
            let (event, _) = fixture
                .client
                .find_reference(party, party_reference, Consistency::Linearizable)
                .await
                .unwrap()
                .unwrap();
            assert_eq!(as_netted_payment(&event), None);
            assert_eq!(
                (event.transaction, &event.legs, &event.references),
                (settled.transaction, &terms.legs, references)
            );
        }
        // Wait for the position pools to finish splitting their change outputs in the background.
        sleep(Duration::from_secs(1)).await;
        assert_eq!(party_strategies.iter().map(claimed_position_count).sum::<usize>(), 0, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn trades_that_net_to_zero_settle_and_leave_at_most_one_extra_output() {
    let fixture = SwapFixture::open(None).await;
    let party_strategies = open_strategies(&fixture, "shards:4:50").await;
    let outputs = async || fixture.client.all_holdings(&fixture.party(0)).await.unwrap().len();
    let before = outputs().await;
    for (name, markers) in [("A", 1), ("B", 0), ("C", 1)] {
        settle_netted(swappers(&party_strategies), circular_trades(&fixture, name, 0)).await.unwrap();
        assert_eq!((fixture.balance_changes(0).await, outputs().await), ([0, 0], before + markers));
    }
}

#[tokio::test(start_paused = true)]
async fn a_netted_payment_is_reported_as_a_payment_and_its_reference_cannot_be_reused() {
    let fixture = SwapFixture::open(None).await;
    let party_strategies = open_strategies(&fixture, "serial").await;
    for units in [1, 2, UNAFFORDABLE_QUANTITY] {
        let (legs, party_reference) = (
            TRADE_CYCLE.map(|(from, to)| fixture.leg(from, to, fixture.cash, units)),
            reference(&format!("P-{units}")),
        );
        settle_netted(
            swappers(&party_strategies),
            legs.map(|leg| NettedTrade::payment(leg, party_reference.clone())).to_vec(),
        )
        .await
        .unwrap();
        for leg in legs {
            let found = fixture.client.find_reference(&leg.payer, &party_reference, Consistency::Linearizable).await;
            let payment = as_netted_payment(&found.unwrap().unwrap().0).unwrap();
            assert_eq!((payment.kind, payment.legs), (EventKind::Paid, vec![leg]));
            let proof = fixture.client.reference_proof(&leg.payer, &party_reference).await.unwrap().unwrap();
            let verified = proof.verify(&mut FixedKeys::new(fixture.ledger.trusted())).unwrap();
            let proved: Vec<_> = verified.about().iter().map(|it| (it.event, it.legs.clone())).collect();
            assert_eq!(proved, [(EventKind::Paid, vec![leg])]);
        }
        let again = Request::pay(fixture.party(0), fixture.party(1), fixture.cash, Quantity::new(1), 0);
        assert_eq!(party_strategies[0].settle_as(again, party_reference).await.unwrap_err().code(), 214);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_netting_reports_the_responsible_trade_or_party_and_releases_all_funds() {
    let fixture = SwapFixture::open(None).await;
    let (party_strategies, earlier) =
        (open_strategies(&fixture, "shards:4:50").await, circular_trades(&fixture, "used", 0));
    let settled = NettedTrade::swap(fixture.purchase(1, 2, 1, 1), Vec::new());
    settle_netted(swappers(&party_strategies), [earlier, vec![settled.clone()]].concat()).await.unwrap();
    let with = |extra: NettedTrade| [circular_trades(&fixture, "new", 5), vec![extra]].concat();
    let small = |references| NettedTrade::swap(fixture.purchase(0, 1, 1, 1), references);
    let twice = small(Vec::new());
    let short = NettedTrade::swap(fixture.purchase(2, 1, UNAFFORDABLE_QUANTITY, 1), Vec::new());
    for (trades, expected) in [
        (with(small(vec![(fixture.party(1), reference("used-buys"))])), (214, Some(3), None)),
        (with(small(vec![(fixture.party(1), reference("new-buys"))])), (127, Some(3), None)),
        (with(settled), (213, Some(3), None)),
        (vec![twice.clone(), twice], (111, Some(1), None)),
        (with(short), (400, None, Some(2))),
        (Vec::new(), (416, None, None)),
    ] {
        let fault = settle_netted(swappers(&party_strategies), trades).await.unwrap_err();
        assert_eq!((fault.reason.code(), fault.trade), (expected.0, expected.1), "{fault}");
        assert_eq!(fault.party, expected.2.map(|party| fixture.party(party)), "{fault}");
        assert_eq!(
            (fixture.balance_changes(0).await, party_strategies.iter().map(claimed_position_count).sum::<usize>()),
            ([0, 0], 0)
        );
    }
    let absent =
        settle_netted(swappers(&party_strategies[..2]), circular_trades(&fixture, "new", 5)).await.unwrap_err();
    assert_eq!((absent.reason.code(), absent.trade), (405, Some(1)));
}

#[tokio::test(start_paused = true)]
async fn netting_survives_an_input_conflict_and_a_lost_response_and_is_stored_in_the_outbox() {
    let (fixture, directory) = (SwapFixture::open(None).await, tempfile::tempdir().unwrap());
    let outbox = Outbox::open(directory.path()).unwrap();
    let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
    let party_strategies = join_all((0..3).map(|party| fixture.open_strategy_with(party, "serial", &options))).await;
    let other_process = Account::open(&fixture.client, fixture.keys[1].clone()).await.unwrap();
    assert!(other_process.transfer(fixture.party(2), fixture.cash, Quantity::new(1)).await.unwrap().is_committed());
    fixture.node.plan([Mishap::LoseAnswer]);
    let settled = settle_netted(swappers(&party_strategies), circular_trades(&fixture, "T", 5)).await.unwrap();
    assert_eq!((settled.retries, fixture.balance_changes(1).await), (1, [-6, 5]));
    assert!(outbox.kept().unwrap().iter().any(|it| it.id() == settled.transaction));
}

#[tokio::test(start_paused = true)]
async fn concurrent_nettings_swaps_and_payments_do_not_deadlock() {
    for config in SWAP_STRATEGIES {
        let fixture = SwapFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let party_strategies = open_strategies(&fixture, config).await;
        let nettings = (0..4).map(|number| {
            settle_netted(swappers(&party_strategies), circular_trades(&fixture, &format!("T{number}"), 5))
        });
        let others = async {
            let (mut swaps, mut payments) = (Vec::new(), Vec::new());
            for _ in 0..4 {
                for (party, next) in TRADE_CYCLE {
                    swaps.push(
                        open_joint_swaps([&party_strategies[party], &party_strategies[next]])
                            .settle(fixture.purchase(party, next, 7, 1), Vec::new()),
                    );
                    let (from, to) = (fixture.party(party), fixture.party(next));
                    payments.push(party_strategies[party].settle(Request::pay(
                        from,
                        to,
                        fixture.cash,
                        Quantity::new(3),
                        0,
                    )));
                }
                sleep(Duration::from_millis(100)).await;
            }
            join_all(swaps).await.iter().all(Result::is_ok) && join_all(payments).await.iter().all(Result::is_ok)
        };
        let (netted, have_others_settled) = tokio::join!(join_all(nettings), others);
        assert!(netted.iter().all(Result::is_ok) && have_others_settled, "{config}: {netted:?}");
        assert_eq!(fixture.balance_changes(0).await, [40, -40], "{config}");
        assert!(party_strategies.iter().all(|strategy| strategy.metrics().lost_races == 0), "{config}");
    }
}

/// Tries several attacks on the first party, and returns the names of those that `check_netting` fails to detect. The
/// ledger would accept all of these transactions.
async fn undetected_attacks() -> Vec<&'static str> {
    let fixture = SwapFixture::open(None).await;
    let (trades, [victim, attacker]) = (circular_trades(&fixture, "T", 5), [0, 1].map(|number| fixture.party(number)));
    let mut holdings = Vec::new();
    for party in 0..3 {
        holdings.extend(fixture.client.all_holdings(&fixture.party(party)).await.unwrap());
    }
    let empty_transaction = fixture.client.begin().await.unwrap();
    let build = |trades: &[NettedTrade]| {
        let mut transaction = empty_transaction.clone();
        for trade in trades {
            transaction.settle(&trade.terms, &[]);
            for (party, party_reference) in &trade.references {
                transaction.reference(*party, party_reference.clone());
            }
        }
        transaction.spend_all(holdings.iter().filter(|output| output.contract.value().is_some()));
        transaction
    };
    let body = |transaction: &client::TransactionBuilder| transaction.prepare().unwrap().body().clone();
    let honest = body(&build(&trades));
    assert!((0..3).all(|party| check_netting(&honest, &fixture.party(party), &trades).is_ok()));
    let head = fixture.client.position(client::Consistency::Linearizable).await.unwrap();
    check_netting(&body(build(&trades).after_head(&head)), &victim, &trades).unwrap();

    let (cash, one) = (fixture.cash, Quantity::new(1));
    let own_asset = ledger::AssetType { issuer: victim, ..cash };
    let extra = NettedTrade::swap(Terms { nonce: 1, ..fixture.purchase(0, 1, 9, 1) }, Vec::new());
    let mut renamed = trades.clone();
    renamed[0].references[0].1 = reference("another");
    let mut skimmed: Body = honest.clone();
    let Intent::Movements(Movements { outputs, .. }) = &mut skimmed.intent else { panic!("a command") };
    for output in outputs {
        if let Contract::Position(Position { owner, asset, quantity }) = output
            && *asset == cash
        {
            *quantity =
                Quantity::new(quantity.minor_units() + i128::from(*owner == attacker) - i128::from(*owner == victim));
        }
    }
    let attacks = [
        ("one unit less", skimmed),
        ("a split position", body(build(&trades).transfer(victim, victim, cash, one))),
        ("another trade", body(&build(&[trades.clone(), vec![extra]].concat()))),
        ("another reference", body(&build(&renamed))),
        ("an issue", body(build(&trades).issue(own_asset, attacker, one))),
        ("a grant", body(build(&trades).grant(own_asset, attacker))),
    ];
    attacks
        .into_iter()
        .filter(|(_, body)| check_netting(body, &victim, &trades).is_ok())
        .map(|(name, _)| name)
        .collect()
}

#[tokio::test(start_paused = true)]
async fn a_party_signs_nothing_but_its_own_trades_and_their_net_change() {
    assert_eq!(undetected_attacks().await, Vec::<&str>::new());
}

/// Checks that the attack cases detect the injected bug `NettingUnchecked`.
#[cfg(feature = "injected-bugs")]
#[tokio::test(start_paused = true)]
async fn injected_bugs_are_detected() {
    let bug = injected_bugs::InjectedBug::NettingUnchecked;
    injected_bugs::inject(Some(bug));
    let undetected = undetected_attacks().await;
    injected_bugs::inject(None);
    assert!(undetected.contains(&"one unit less"), "{undetected:?}");
    println!(
        "| `{bug}` | {} | `client/tests/suite/strategies/netting.rs` | a party is cheated | case 1 |",
        bug.sentence()
    );
}

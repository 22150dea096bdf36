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

use super::swap_fixture::{INITIAL_BALANCE, SWAP_STRATEGIES, SwapFixture, claimed, joint, reference, swapper};

const TRADE_CYCLE: [(usize, usize); 3] = [(0, 1), (1, 2), (2, 0)];
/// A quantity that exceeds every party's balance, so that it can settle only through netting.
const UNAFFORDABLE_QUANTITY: i128 = 10 * INITIAL_BALANCE;

async fn strategies(fixture: &SwapFixture, config: &str) -> Vec<Arc<dyn Strategy>> {
    join_all((0..3).map(|party| fixture.strategy(party, config))).await
}

fn swappers(all: &[Arc<dyn Strategy>]) -> Vec<Swapper> {
    all.iter().map(swapper).collect()
}

/// Returns a cycle of trades in which each party buys from the next. Each trade is `step` units larger than the
/// previous trade.
fn circle(fixture: &SwapFixture, name: &str, step: i128) -> Vec<NettedTrade> {
    let trade = |((buyer, seller), place): ((usize, usize), i128)| {
        let references = [(buyer, "buys"), (seller, "sells")];
        let references = references.map(|(party, side)| (fixture.party(party), reference(&format!("{name}-{side}"))));
        let size = UNAFFORDABLE_QUANTITY + place * step;
        NettedTrade::swap(fixture.purchase(buyer, seller, size, size), references.to_vec())
    };
    TRADE_CYCLE.into_iter().zip(0..).map(trade).collect()
}

#[tokio::test(start_paused = true)]
async fn a_circle_takes_only_what_each_pays_net_and_each_trade_is_an_event() {
    for config in SWAP_STRATEGIES {
        let fixture = SwapFixture::open(None).await;
        let (all, trades) = (strategies(&fixture, config).await, circle(&fixture, "T", 5));
        let settled = settle_netted(swappers(&all), trades.clone()).await.unwrap();
        assert_eq!(join_all((0..3).map(|party| fixture.gains(party))).await, [[10, -10], [-5, 5], [-5, 5]], "{config}");
        for NettedTrade { terms, references, .. } in &trades {
            let (party, given) = &references[1];
            let (event, _) =
                fixture.client.find_reference(party, given, Consistency::Linearizable).await.unwrap().unwrap();
            assert_eq!(as_netted_payment(&event), None);
            assert_eq!(
                (event.transaction, &event.legs, &event.references),
                (settled.transaction, &terms.legs, references)
            );
        }
        // a pool splits its change afterwards
        sleep(Duration::from_secs(1)).await;
        assert_eq!(all.iter().map(claimed).sum::<usize>(), 0, "{config}");
    }
}

#[tokio::test(start_paused = true)]
async fn circles_that_move_nothing_settle_and_leave_at_most_one_marker() {
    let fixture = SwapFixture::open(None).await;
    let all = strategies(&fixture, "shards:4:50").await;
    let outputs = async || fixture.client.all_holdings(&fixture.party(0)).await.unwrap().len();
    let before = outputs().await;
    for (name, markers) in [("A", 1), ("B", 0), ("C", 1)] {
        settle_netted(swappers(&all), circle(&fixture, name, 0)).await.unwrap();
        assert_eq!((fixture.gains(0).await, outputs().await), ([0, 0], before + markers));
    }
}

#[tokio::test(start_paused = true)]
async fn a_netted_payment_reads_as_a_payment_and_uses_up_its_reference() {
    let fixture = SwapFixture::open(None).await;
    let all = strategies(&fixture, "serial").await;
    for units in [1, 2, UNAFFORDABLE_QUANTITY] {
        let (legs, given) = (
            TRADE_CYCLE.map(|(from, to)| fixture.leg(from, to, fixture.cash, units)),
            reference(&format!("P-{units}")),
        );
        settle_netted(swappers(&all), legs.map(|leg| NettedTrade::payment(leg, given.clone())).to_vec()).await.unwrap();
        for leg in legs {
            let found = fixture.client.find_reference(&leg.payer, &given, Consistency::Linearizable).await;
            let payment = as_netted_payment(&found.unwrap().unwrap().0).unwrap();
            assert_eq!((payment.kind, payment.legs), (EventKind::Paid, vec![leg]));
            let proof = fixture.client.reference_proof(&leg.payer, &given).await.unwrap().unwrap();
            let verified = proof.verify(&mut FixedKeys::new(fixture.ledger.trusted())).unwrap();
            let proved: Vec<_> = verified.about().iter().map(|it| (it.event, it.legs.clone())).collect();
            assert_eq!(proved, [(EventKind::Paid, vec![leg])]);
        }
        let again = Request::pay(fixture.party(0), fixture.party(1), fixture.cash, Quantity::new(1), 0);
        assert_eq!(all[0].settle_as(again, given).await.unwrap_err().code(), 214);
    }
}

#[tokio::test(start_paused = true)]
async fn a_failure_names_its_trade_or_party_and_frees_all_funds() {
    let fixture = SwapFixture::open(None).await;
    let (all, earlier) = (strategies(&fixture, "shards:4:50").await, circle(&fixture, "used", 0));
    let settled = NettedTrade::swap(fixture.purchase(1, 2, 1, 1), Vec::new());
    settle_netted(swappers(&all), [earlier, vec![settled.clone()]].concat()).await.unwrap();
    let with = |extra: NettedTrade| [circle(&fixture, "new", 5), vec![extra]].concat();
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
        let fault = settle_netted(swappers(&all), trades).await.unwrap_err();
        assert_eq!((fault.reason.code(), fault.trade), (expected.0, expected.1), "{fault}");
        assert_eq!(fault.party, expected.2.map(|party| fixture.party(party)), "{fault}");
        assert_eq!((fixture.gains(0).await, all.iter().map(claimed).sum::<usize>()), ([0, 0], 0));
    }
    let absent = settle_netted(swappers(&all[..2]), circle(&fixture, "new", 5)).await.unwrap_err();
    assert_eq!((absent.reason.code(), absent.trade), (405, Some(1)));
}

#[tokio::test(start_paused = true)]
async fn a_lost_race_and_a_lost_answer_are_overcome_and_the_outbox_keeps_the_transaction() {
    let (fixture, folder) = (SwapFixture::open(None).await, tempfile::tempdir().unwrap());
    let outbox = Outbox::open(folder.path()).unwrap();
    let options = StrategyOptions { outbox: Some(outbox.clone()), ..StrategyOptions::default() };
    let all = join_all((0..3).map(|party| fixture.strategy_with(party, "serial", &options))).await;
    let elsewhere = Account::open(&fixture.client, fixture.keys[1].clone()).await.unwrap();
    assert!(elsewhere.transfer(fixture.party(2), fixture.cash, Quantity::new(1)).await.unwrap().is_committed());
    fixture.node.plan([Mishap::LoseAnswer]);
    let settled = settle_netted(swappers(&all), circle(&fixture, "T", 5)).await.unwrap();
    assert_eq!((settled.retries, fixture.gains(1).await), (1, [-6, 5]));
    assert!(outbox.kept().unwrap().iter().any(|it| it.id() == settled.transaction));
}

#[tokio::test(start_paused = true)]
async fn nettings_swaps_and_payments_never_wait_for_each_other() {
    for config in SWAP_STRATEGIES {
        let fixture = SwapFixture::open(Some(CostModel::SLOW_LEDGER)).await;
        let all = strategies(&fixture, config).await;
        let nettings = (0..4).map(|number| settle_netted(swappers(&all), circle(&fixture, &format!("T{number}"), 5)));
        let others = async {
            let (mut swaps, mut payments) = (Vec::new(), Vec::new());
            for _ in 0..4 {
                for (party, next) in TRADE_CYCLE {
                    swaps
                        .push(joint([&all[party], &all[next]]).settle(fixture.purchase(party, next, 7, 1), Vec::new()));
                    let (from, to) = (fixture.party(party), fixture.party(next));
                    payments.push(all[party].settle(Request::pay(from, to, fixture.cash, Quantity::new(3), 0)));
                }
                sleep(Duration::from_millis(100)).await;
            }
            join_all(swaps).await.iter().all(Result::is_ok) && join_all(payments).await.iter().all(Result::is_ok)
        };
        let (netted, have_others_settled) = tokio::join!(join_all(nettings), others);
        assert!(netted.iter().all(Result::is_ok) && have_others_settled, "{config}: {netted:?}");
        assert_eq!(fixture.gains(0).await, [40, -40], "{config}");
        assert!(all.iter().all(|strategy| strategy.metrics().lost_races == 0), "{config}");
    }
}

/// Tries several attacks on the first party, and returns the names of those that `check_netting` fails to detect. The
/// ledger would accept all of these transactions.
async fn cheats_that_pass() -> Vec<&'static str> {
    let fixture = SwapFixture::open(None).await;
    let (trades, [victim, thief]) = (circle(&fixture, "T", 5), [0, 1].map(|number| fixture.party(number)));
    let mut held = Vec::new();
    for party in 0..3 {
        held.extend(fixture.client.all_holdings(&fixture.party(party)).await.unwrap());
    }
    let begun = fixture.client.begin().await.unwrap();
    let build = |trades: &[NettedTrade]| {
        let mut transaction = begun.clone();
        for trade in trades {
            transaction.settle(&trade.terms, &[]);
            for (party, given) in &trade.references {
                transaction.reference(*party, given.clone());
            }
        }
        transaction.spend_all(held.iter().filter(|output| output.contract.value().is_some()));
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
                Quantity::new(quantity.minor_units() + i128::from(*owner == thief) - i128::from(*owner == victim));
        }
    }
    let cheats = [
        ("one unit less", skimmed),
        ("a split position", body(build(&trades).transfer(victim, victim, cash, one))),
        ("another trade", body(&build(&[trades.clone(), vec![extra]].concat()))),
        ("another reference", body(&build(&renamed))),
        ("an issue", body(build(&trades).issue(own_asset, thief, one))),
        ("a grant", body(build(&trades).grant(own_asset, thief))),
    ];
    cheats.into_iter().filter(|(_, body)| check_netting(body, &victim, &trades).is_ok()).map(|(name, _)| name).collect()
}

#[tokio::test(start_paused = true)]
async fn a_party_signs_nothing_but_its_own_trades_and_their_net_change() {
    assert_eq!(cheats_that_pass().await, Vec::<&str>::new());
}

/// Checks that the attack cases detect the injected bug `NettingUnchecked`.
#[cfg(feature = "planted")]
#[tokio::test(start_paused = true)]
async fn planted_bugs_are_found_here() {
    let flaw = flaws::Flaw::NettingUnchecked;
    flaws::plant(Some(flaw));
    let passed = cheats_that_pass().await;
    flaws::plant(None);
    assert!(passed.contains(&"one unit less"), "{passed:?}");
    println!(
        "| `{flaw}` | {} | `client/tests/suite/strategies/netting.rs` | a party is cheated | case 1 |",
        flaw.sentence()
    );
}

//! Tests that an application can settle trades with only this crate and tokio as dependencies.
#![expect(clippy::unwrap_used, reason = "tests")]

use seriatim_client::testkit::LocalLedger;
use seriatim_client::{Account, Key, Leg, OsEntropy, Quantity, Terms};

#[tokio::test]
async fn one_dependency_is_enough_to_settle() {
    let ledger = LocalLedger::new("application");
    let client = ledger.client();
    let open = || Account::open(&client, Key::generate(&OsEntropy));
    let (alice, bob) = (open().await.unwrap(), open().await.unwrap());
    let legs = [(&alice, &bob, "CASH"), (&bob, &alice, "BOND")].map(|(payer, receiver, symbol)| Leg {
        payer: payer.party(),
        receiver: receiver.party(),
        asset: payer.asset(symbol.parse().unwrap()),
        quantity: Quantity::new(5),
    });
    for leg in &legs {
        let payer = if leg.payer == alice.party() { &alice } else { &bob };
        assert!(payer.issue(leg.asset.symbol, leg.payer, leg.quantity).await.unwrap().is_committed());
    }
    let terms = Terms { legs: legs.to_vec(), nonce: client.nonce() };
    let (_, proposal) = alice.propose(&terms, client.now().plus_millis(60_000)).await.unwrap();
    assert!(bob.settle(&proposal.unwrap()).await.unwrap().is_committed());
    let held = client.holdings(&bob.party(), None, 10, seriatim_client::Consistency::Linearizable).await.unwrap();
    assert!(format!("{held:?}").contains("CASH"));
}

#[tokio::test]
async fn a_swap_takes_one_transaction() -> Result<(), Box<dyn std::error::Error>> {
    use seriatim_client::strategy::{JointSwaps, StrategyOptions, SwapOptions, open};
    use seriatim_client::{SwapAcceptance, SwapOffer};

    let client = LocalLedger::new("application").client();
    let [alice_key, bob_key] = [(); 2].map(|()| Key::generate(&OsEntropy));
    let mut legs = Vec::new();
    for (payer, receiver) in [(&alice_key, &bob_key), (&bob_key, &alice_key)] {
        let account = Account::open(&client, payer.clone()).await?;
        let asset = account.asset("COIN".parse()?);
        assert!(account.issue(asset.symbol, payer.party(), Quantity::new(10)).await?.is_committed());
        legs.push(Leg { payer: payer.party(), receiver: receiver.party(), asset, quantity: Quantity::new(5) });
    }
    let terms = Terms { legs, nonce: 1 };

    let alice = open(&client, alice_key, &"shards:4:200".parse()?, &StrategyOptions::default()).await?.swapper()?;
    let offered = alice.offer(terms.clone(), &SwapOptions::default().with_reference("A-1".parse()?)).await?;
    let to_bob = offered.offer().encode();

    let bob = open(&client, bob_key, &"serial".parse()?, &StrategyOptions::default()).await?.swapper()?;
    let (acceptance, of_bob) = bob.accept(&SwapOffer::decode(&to_bob)?, &terms, &SwapOptions::default()).await?;
    let to_alice = acceptance.encode();

    let settled = offered.settle(&SwapAcceptance::decode(&to_alice)?)?.await?;
    assert_eq!(of_bob.await?.transaction, settled.transaction);

    let terms = Terms { nonce: 2, ..terms };
    let swaps = JointSwaps::open([alice.clone(), bob.clone()])?;
    let settled = swaps.settle(terms, vec![(alice.party(), "A-2".parse()?), (bob.party(), "B-2".parse()?)]).await?;
    assert_eq!(settled.retries, 0);
    Ok(())
}

#[test]
fn an_application_can_match_on_the_effect_and_retry_advice_of_a_problem() {
    use seriatim_client::{Effect, Problem, ProblemKind, Retry};

    let problem = Problem::new(ProblemKind::OutcomeUnknown, "no response");
    assert!(matches!(problem.effect(), Effect::Unknown));
    assert!(!matches!(problem.retry(), Retry::Never));
}

/// Tests what the automated API compatibility check cannot see: `#[doc(hidden)]` paths, and the behaviour of items that
/// are retained only for backward compatibility.
#[test]
#[expect(deprecated, reason = "released paths")]
fn hidden_and_deprecated_paths_still_work() {
    use seriatim_client::ledger::{self, change::DecodedChange};
    use seriatim_client::seams::Method;

    let _: Option<(ledger::Outcome, ledger::outcome::Outcome, DecodedChange<'_>)> = None;
    assert_eq!((0..=u8::MAX).filter_map(Method::from_number).collect::<Vec<_>>(), Method::ALL);
}

//! Tests the code examples in docs/applications/sdk.md and docs/applications/integration.md.
#![expect(unused_variables, reason = "the examples leave the rest to the reader")]

use seriatim_client::settle::{Ledger, Trade};
use seriatim_client::{Key, OsEntropy};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let ledger = Ledger::in_memory().await?;
    let alice = ledger.account(Key::generate(&OsEntropy)).await?;
    let bob = ledger.account(Key::generate(&OsEntropy)).await?;

    // Each party defines and issues an asset
    let usd = alice.define_asset("USD", "US dollar", 2).await?;
    let bond = bob.define_asset("BOND", "Bond 2030", 0).await?;
    alice.issue("opening", alice.party(), usd.amount("1000")?).await?;
    bob.issue("opening", bob.party(), bond.amount("50")?).await?;

    // Repeating a payment does not pay again
    let paid = alice.pay("P-1", bob.party(), usd.amount("100.50")?).await?;
    let again = alice.pay("P-1", bob.party(), usd.amount("100.50")?).await?;
    assert_eq!(again, paid);

    // Alice's proposal locks her funds, and Bob's acceptance settles both sides atomically
    let purchase = Trade::new(bob.party(), usd.amount("200")?, bond.amount("5")?);
    let sale = Trade::new(alice.party(), bond.amount("5")?, usd.amount("200")?);
    alice.propose("T-1", &purchase).await?;
    bob.accept("T-1", &sale).await?;

    println!("Bob has {}", bob.balance(&usd).await?.available());

    match alice.pay("P-2", bob.party(), usd.amount("5000")?).await {
        Ok(paid) => println!("paid in {}", paid.transaction()),
        Err(error) if error.is_outcome_unknown() => println!("repeat P-2 later"),
        Err(error) => println!("{error}"),
    }

    let mut events = bob.events(None);
    let first = events.next().await?.ok_or("the connection was closed")?;
    let stored = first.cursor().to_string();

    let mut events = bob.events(Some(stored.parse()?));
    let second = events.next().await?.ok_or("the connection was closed")?;
    assert_eq!(second.settlement().reference_of(alice.party()), Some("P-1"));

    use seriatim_client::settle::SwapStep;

    // Both calls return `SwapStep::Settled` instead if the swap has already settled
    if let SwapStep::Send(offer) = alice.offer("S-1", &purchase).await? {
        let reply = bob.countersign("S-1", &sale, &offer).await?;
        if let SwapStep::Send(acceptance) = reply {
            alice.complete("S-1", &purchase, &acceptance).await?;
        }
    }
    println!("{}", bob.wait("S-1").await?);

    use seriatim_client::{TrustedNodes, settle::verify_proof, verdict::FixedKeys};

    let proof = alice.proof("P-1").await?;

    // For development only: trust the keys that the cluster reports
    let nodes = TrustedNodes::named_by(&*ledger.client().cluster().await?, 1);
    let proved = verify_proof(proof.as_bytes(), &mut FixedKeys::new(nodes))?;
    assert_eq!(proved.reference_of(alice.party()), Some("P-1"));
    assert_eq!(proved.transfers(), paid.transfers());

    let not_after = ledger.now() + std::time::Duration::from_secs(3_600);
    alice.not_after(not_after).pay("P-3", bob.party(), usd.amount("1")?).await?;

    alice.pay_many("M-1", &[(bob.party(), usd.amount("97")?), (bob.party(), usd.amount("3")?)]).await?;

    alice.hold("H-1", bob.party(), usd.amount("40")?, std::time::Duration::from_secs(3_600)).await?;
    bob.capture("H-1", alice.party(), None).await?;

    alice.redeem("R-1", usd.amount("10")?).await?;

    use seriatim_client::settle::Legs;

    let house = ledger.account(Key::generate(&OsEntropy)).await?;
    for reference in ["H-2", "H-3"] {
        alice.hold(reference, bob.party(), usd.amount("40")?, std::time::Duration::from_secs(3_600)).await?;
    }
    bob.capture_part("H-2", alice.party(), None, usd.amount("25")?).await?;

    // Bob captures 30 and pays a fee from them
    let legs = Legs::new().capture(alice.party(), None, usd.amount("30")?).pay(&bob, house.party(), usd.amount("1")?);
    bob.transfer("H-3", &legs).await?;

    // Bob and the house refund that sale together
    let refund = Legs::new().pay(&bob, alice.party(), usd.amount("29")?).pay(&house, alice.party(), usd.amount("1")?);
    bob.transfer("H-3-refund", &refund).await?;

    let (from, to) = (ledger.earliest_cursor().await?, ledger.cursor().await?);
    let opening = alice.balances_at(&from).await?;
    let mut statement = alice.events(Some(from)).until(to);
    while let Some(event) = statement.next().await? {
        println!("{:?} {:?} {:?}", event.settlement().time(), event.settlement().kind(), event.changes());
    }

    use seriatim_client::testkit::{LocalLedger, Mishap};

    let local = LocalLedger::new("tests");
    let node = local.node();
    let builder = Ledger::builder("tests").client(|client| client.node(node.clone()).clock(local.clock()));
    let ledger = builder.connect().await?;

    node.plan([Mishap::LoseAnswer]); // the next submission commits, but its response is lost
    local.clock().advance(std::time::Duration::from_secs(600)); // proposals expire
    Ok(())
}

#[expect(dead_code, reason = "needs a cluster")]
async fn connect_to_cluster_example() -> Result<(), Box<dyn std::error::Error>> {
    let nodes = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
    let ledger = Ledger::builder("dev").endpoints(nodes).connect().await?;
    let alice = ledger.account(Key::load("alice.key".as_ref())?).await?;

    use seriatim_client::TlsFiles;

    let tls = TlsFiles { authority: "ca.crt".into(), own: None };
    let ledger = Ledger::builder("venue").endpoints(["a.example:7400"]).tls(tls).connect().await?;

    Ok(())
}

#[test]
fn the_tutorial_runs() -> Result<(), Box<dyn std::error::Error>> {
    main()
}

#[test]
fn every_example_in_the_sdk_guides_appears_in_this_file() {
    let compact = |code: &str| code.replace([' ', '\n'], "").replace("Ok(())}", "");
    let tested = compact(include_str!("tutorial.rs"));
    for page in [
        include_str!("../../../../docs/applications/sdk.md"),
        include_str!("../../../../docs/applications/integration.md"),
    ] {
        let blocks: Vec<_> = page.split("```rust\n").skip(1).filter_map(|rest| rest.split("```").next()).collect();
        assert!(!blocks.is_empty());
        for block in blocks {
            assert!(tested.contains(&compact(block)), "this example is not tested:\n{block}");
        }
    }
}

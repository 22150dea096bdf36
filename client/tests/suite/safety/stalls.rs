//! Tests that pruning and wrong clocks do not stall the settlement API.

use std::time::{Duration, SystemTime};

use client::settle::{Error, ErrorKind, Ledger, SwapStep, Trade};
use client::testkit::LocalLedger;
use client::{Key, SwapAcceptance};
use seams::Clock;

#[tokio::test(start_paused = true)]
async fn the_client_adopts_a_later_time_only_if_two_nodes_report_it() -> Result<(), Error> {
    for (ahead, expected_ms) in [(1, 0), (2, 600_000)] {
        let nodes = [(); 3].map(|()| LocalLedger::new("venue"));
        nodes[..ahead].iter().for_each(|node| node.clock().advance(Duration::from_secs(600)));
        let mut latest = SystemTime::UNIX_EPOCH;
        // Connect many times, because each connection starts at a random node.
        for _ in 0..50 {
            let ledger = nodes.iter().fold(Ledger::builder("venue"), |builder, node| builder.local(node));
            latest = latest.max(ledger.connect().await?.now());
        }
        assert_eq!(
            latest,
            SystemTime::UNIX_EPOCH + Duration::from_millis(nodes[2].clock().unix_millis() + expected_ms)
        );
    }
    Ok(())
}

#[tokio::test(start_paused = true)]
async fn a_swap_that_expired_before_the_retained_history_has_a_definite_result() -> anyhow::Result<()> {
    let local = LocalLedger::new("venue");
    let ledger = Ledger::builder("venue").local(&local).connect().await?;
    let (alice, bob) = (ledger.account(Key::from_seed([1; 32])).await?, ledger.account(Key::from_seed([2; 32])).await?);
    let cash = alice.define_asset("USD", "US dollar", 2).await?.amount("1")?;
    let bond = bob.define_asset("BOND", "Bond", 0).await?.amount("1")?;
    alice.issue("I", alice.party(), cash.clone()).await?;
    bob.issue("I", bob.party(), bond.clone()).await?;
    let (purchase, sale) = (Trade::new(bob.party(), cash.clone(), bond.clone()), Trade::new(alice.party(), bond, cash));
    let SwapStep::Send(offer) = alice.offer("S", &purchase).await? else { panic!("settled") };
    let SwapStep::Send(acceptance) = bob.countersign("S", &sale, &offer).await? else { panic!("settled") };

    local.clock().advance(Duration::from_secs(60));
    alice.define_asset("EUR", "Euro", 2).await?;
    local.forget(&SwapAcceptance::decode(&acceptance)?.transaction(), local.log_time());
    let result = alice.complete("S", &purchase, &acceptance).await;
    assert_eq!(result.map_err(|error| (error.kind(), error.code())), Err((ErrorKind::Rejected, 442)));
    Ok(())
}

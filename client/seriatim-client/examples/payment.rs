//! The example in the README: issues an asset and makes a payment on a local cluster.

use seriatim_client::{Key, OsEntropy, settle::Ledger};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let nodes = ["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"];
    let ledger = Ledger::builder("dev").endpoints(nodes).connect().await?;
    let alice = ledger.account(Key::generate(&OsEntropy)).await?;
    let bob = Key::generate(&OsEntropy).party();

    let usd = alice.define_asset("USD", "US dollar", 2).await?;
    alice.issue("opening", alice.party(), usd.amount("1000")?).await?;
    let paid = alice.pay("invoice-17", bob, usd.amount("100.50")?).await?;
    println!("{paid}");
    Ok(())
}

#[test]
fn the_readme_shows_this_example() {
    let readme = include_str!("../../../README.md");
    let example = readme.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next());
    assert!(example.is_some_and(|code| code.contains("fn main") && include_str!("payment.rs").contains(code)));
}

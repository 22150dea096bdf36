//! The example in the README: issues an asset and makes a payment on a local cluster.

use seriatim_client::{Account, Client, Key, OsEntropy, Quantity};

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder().endpoints(["127.0.0.1:7401", "127.0.0.1:7402", "127.0.0.1:7403"]).connect()?;
    let alice = Account::open(&client, Key::generate(&OsEntropy)).await?;
    let bob = Key::generate(&OsEntropy).party();

    let cash = alice.asset("CASH".parse()?);
    let issued = alice.issue(cash.symbol, alice.party(), Quantity::new(1_000)).await?;
    let paid = alice.transfer(bob, cash, Quantity::new(100)).await?;
    assert!(issued.is_committed() && paid.is_committed());
    Ok(())
}

#[test]
fn the_readme_shows_this_example() {
    let readme = include_str!("../../../README.md");
    let example = readme.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next());
    assert!(example.is_some_and(|code| code.contains("fn main") && include_str!("payment.rs").contains(code)));
}

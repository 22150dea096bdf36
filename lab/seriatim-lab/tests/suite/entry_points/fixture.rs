//! An in-memory ledger with two funded parties, and Alice's writes through each entry point.

use std::collections::BTreeMap;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use clap::Parser;
use client::settle::{Asset, Ledger, Trade};
use client::testkit::{LocalLedger, LocalNode, serve_grpc};
use client::{Client, Consistency, Key, Proposal, Signer};
use desk_engine::{
    ContentionStrategySettings, DeskFault, Engine, EngineOptions, KeyService, MemoryDisk, UnrestrictedCaller,
};
use ledger::{Contract, Leg, Party, Quantity, Terms};
use seams::{Clock, SystemClock};
use serde_json::json;
use tokio::net::TcpListener;

use super::{AMOUNT, EntryPoint, Kind, OTHER_AMOUNT, Response};

/// Alice's dollars before the write, in cents.
pub(super) const OPENING_BALANCE: i128 = 10_000;
const REFERENCE: &str = "R-1";

fn alice() -> Key {
    Key::from_seed([1; 32])
}

fn bob() -> Key {
    Key::from_seed([2; 32])
}

fn dollars(cents: i128) -> String {
    format!("{}.{:02}", cents / 100, cents % 100)
}

/// Bob's reference for his offer to sell one bond at this price.
fn offer_reference(cents: i128) -> String {
    format!("B-{cents}")
}

pub(super) struct Fixture {
    pub(super) ledger: LocalLedger,
    usd: Asset,
    bond: Asset,
    offers_by_price: BTreeMap<i128, Proposal>,
}

impl Fixture {
    pub(super) async fn new() -> Self {
        let ledger = LocalLedger::new("venue");
        // The wallet uses the system's clock.
        ledger.clock().advance(Duration::from_millis(SystemClock.unix_millis() - ledger.clock().unix_millis()));
        let connection = Ledger::builder("venue").local(&ledger).connect().await.unwrap();
        let buyer = connection.account(alice()).await.unwrap();
        let seller = connection.account(bob()).await.unwrap();
        let usd = buyer.define_asset("USD", "US dollar", 2).await.unwrap();
        let bond = seller.define_asset("BOND", "Bond", 0).await.unwrap();
        buyer.issue("opening", buyer.party(), usd.amount(&dollars(OPENING_BALANCE)).unwrap()).await.unwrap();
        seller.issue("opening", seller.party(), bond.amount("2").unwrap()).await.unwrap();
        let mut offers_by_price = BTreeMap::new();
        for price in [AMOUNT, OTHER_AMOUNT] {
            let sale = Trade::new(buyer.party(), bond.amount("1").unwrap(), usd.amount(&dollars(price)).unwrap());
            let terms = seller.propose(&offer_reference(price), &sale).await.unwrap().terms().unwrap();
            let offer = ledger.client().proposal(&terms, Consistency::Linearizable).await.unwrap();
            offers_by_price.insert(price, offer.unwrap());
        }
        Self { ledger, usd, bond, offers_by_price }
    }

    /// Returns Alice's free and locked dollars, and Bob's free dollars.
    pub(super) async fn balances(&self) -> [i128; 3] {
        let total = async |party: Party, is_locked: bool| {
            let holdings = self.ledger.client().all_holdings(&party).await.unwrap();
            let selected = holdings.iter().filter(|it| matches!(it.contract, Contract::Allocation(_)) == is_locked);
            let values = selected.filter_map(|it| it.contract.value()).filter(|(asset, _)| *asset == self.usd.id());
            values.map(|(_, quantity)| quantity.minor_units()).sum()
        };
        [total(alice().party(), false).await, total(alice().party(), true).await, total(bob().party(), false).await]
    }

    pub(super) async fn spend_free_dollars(&self) {
        let account = client::Account::open(&self.ledger.client(), alice()).await.unwrap();
        let free = Quantity::new(self.balances().await[0]);
        assert!(account.redeem(self.usd.id().symbol, free).await.unwrap().is_committed());
    }

    /// Starts a new instance of the entry point, and makes one write under the same reference as always.
    pub(super) async fn write(&self, node: &Arc<LocalNode>, through: EntryPoint, kind: Kind, cents: i128) -> Response {
        let client = || self.ledger.client_builder().node(node.clone()).connect().unwrap();
        match through {
            EntryPoint::Settle => Box::pin(self.write_with_settle(node, kind, cents)).await,
            EntryPoint::LowLevelAccount => Box::pin(self.write_with_low_level_account(client(), kind, cents)).await,
            EntryPoint::Wallet => Box::pin(self.write_with_wallet(node, kind, cents)).await,
            EntryPoint::Desk => Box::pin(self.write_with_desk(client(), kind, cents)).await,
        }
    }

    async fn write_with_settle(&self, node: &Arc<LocalNode>, kind: Kind, cents: i128) -> Response {
        let builder = Ledger::builder("venue").client(|client| client.clock(self.ledger.clock()).node(node.clone()));
        let account = builder.connect().await.unwrap().account(alice()).await.unwrap();
        let amount = self.usd.amount(&dollars(cents)).unwrap();
        let purchase = Trade::new(bob().party(), amount.clone(), self.bond.amount("1").unwrap());
        let result = match kind {
            Kind::Payment => account.pay(REFERENCE, bob().party(), amount).await,
            Kind::Issue => account.issue(REFERENCE, bob().party(), amount).await,
            Kind::Proposal => account.propose(REFERENCE, &purchase).await,
            Kind::Acceptance => account.accept(REFERENCE, &purchase.their_reference(&offer_reference(cents))).await,
        };
        match result {
            Ok(settlement) if settlement.is_repeat() => Response::Repeat,
            Ok(_) => Response::Success,
            Err(error) => Response::Error(error.code()),
        }
    }

    async fn write_with_low_level_account(&self, client: Client, kind: Kind, cents: i128) -> Response {
        let reference = REFERENCE.parse().unwrap();
        let offer = &self.offers_by_price[&cents];
        let legs: Vec<Leg> = offer.terms.legs.iter().rev().copied().collect();
        let terms = Terms::referenced(legs, &alice().party(), &reference);
        let account = client::Account::open(&client, alice()).await.unwrap().with_reference(reference);
        let result = match kind {
            Kind::Payment => account.transfer(bob().party(), self.usd.id(), Quantity::new(cents)).await,
            Kind::Issue => account.issue(self.usd.id().symbol, bob().party(), Quantity::new(cents)).await,
            Kind::Proposal => account.propose(&terms, client.now().plus_millis(600_000)).await.map(|it| it.0),
            Kind::Acceptance => account.settle(offer).await,
        };
        match result {
            Ok(outcome) if outcome.is_committed() => Response::Success,
            Ok(outcome) => Response::Error(outcome.rejection().unwrap().code()),
            Err(fault) => Response::Error(fault.code()),
        }
    }

    async fn write_with_wallet(&self, node: &Arc<LocalNode>, kind: Kind, cents: i128) -> Response {
        let directory = tempfile::tempdir().unwrap();
        let key = directory.path().join("alice.key");
        alice().save(&key).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let endpoint = listener.local_addr().unwrap().to_string();
        let server = tokio::spawn(serve_grpc(Arc::clone(node), listener));
        let command = match kind {
            Kind::Payment => format!("transfer {} {} USD", bob().party(), dollars(cents)),
            Kind::Issue => format!("issue USD {} --to {}", dollars(cents), bob().party()),
            Kind::Proposal => format!("propose {} {} USD 1 {}", bob().party(), dollars(cents), self.bond.id()),
            Kind::Acceptance => format!("accept {}", self.offers_by_price[&cents].terms.id()),
        };
        let options = ["seriatim", "wallet", "--endpoint", &endpoint, "--key", key.to_str().unwrap()];
        let arguments = options.into_iter().chain(command.split(' ')).chain(["--reference", REFERENCE]);
        let result = seriatim::cli::Cli::try_parse_from(arguments).unwrap().run().await;
        server.abort();
        match result {
            Ok(code) => {
                assert_eq!(code, ExitCode::SUCCESS);
                Response::Success
            }
            Err(error) => Response::Error(format!("{error:#}").split(' ').find_map(|it| it.parse().ok()).unwrap_or(0)),
        }
    }

    async fn write_with_desk(&self, client: Client, kind: Kind, cents: i128) -> Response {
        let options = EngineOptions {
            disk: Arc::new(MemoryDisk::default()),
            data_dir: "/desk".into(),
            key_service: Arc::new(AliceKey),
            address_book_path: "/address-book.toml".into(),
            contention_strategies: ContentionStrategySettings {
                default_strategy: "shards:1:50".parse().unwrap(),
                asset_overrides: Vec::new(),
            },
            rebuild_journal: false,
        };
        let engine = Engine::open(client, options).unwrap();
        let running = seams::tasks::spawn(Arc::clone(&engine).run());
        engine.wait_until_started().await;
        let mut instruction = json!({
            "party": "alice",
            "reference": REFERENCE,
            "counterparty": bob().party().to_string(),
            "deliver": format!("{} {}", dollars(cents), self.usd.id()),
        });
        instruction["action"] = match kind {
            Kind::Payment => "pay".into(),
            Kind::Issue => "issue".into(),
            Kind::Proposal => "propose".into(),
            Kind::Acceptance => "accept".into(),
        };
        if matches!(kind, Kind::Proposal | Kind::Acceptance) {
            instruction["receive"] = format!("1 {}", self.bond.id()).into();
        }
        if matches!(kind, Kind::Acceptance) {
            instruction["counterparty_reference"] = offer_reference(cents).into();
        }
        let instruction = serde_json::from_value(instruction).unwrap();
        let result = engine.settler().settle(Arc::new(UnrestrictedCaller), 0, instruction).await;
        running.abort();
        result.map_or_else(|error| Response::Error(error.code()), |_| Response::Success)
    }
}

#[derive(Debug)]
struct AliceKey;

impl KeyService for AliceKey {
    fn signers(&self) -> Result<BTreeMap<String, Arc<dyn Signer>>, DeskFault> {
        let signer: Arc<dyn Signer> = Arc::new(alice());
        Ok(BTreeMap::from([("alice".to_owned(), signer)]))
    }

    fn create_key(&self, _name: &str) -> Result<Arc<dyn Signer>, DeskFault> {
        Err(DeskFault::InvalidSettings("there is one key".to_owned()))
    }
}

//! A service that owns both sides of its trades and settles every trade exactly once, even if it is killed at any time.
//!
//! ```text
//! cargo run --release -p client --example trading_service -- DIRECTORY TRADES 127.0.0.1:7401 127.0.0.1:7402
//! ```
//!
//! Each trade's number is the nonce of its terms, so the trade's id on the ledger is deterministic. After a restart,
//! the service checks the outbox for unresolved transactions, then the ledger for open proposals, then the journal for
//! settled trades.

use std::collections::BTreeMap;
use std::fs::{File, OpenOptions};
use std::io::Write;
use std::mem::ManuallyDrop;
use std::path::Path;
use std::sync::{Arc, Mutex};

use anyhow::{Context, anyhow, ensure};
use client::strategy::{Outbox, Request, Strategy, StrategyOptions, open};
use client::{Account, Client, Consistency, Key, Proposal};
use futures::{StreamExt, TryStreamExt, stream};
use ledger::{AssetType, Leg, Party, Quantity, Terms, TermsId, TransactionId};

/// How many trades are in progress at once.
const CONCURRENCY: usize = 64;

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    let mut arguments = std::env::args().skip(1);
    let directory = arguments.next().context("the first argument is a directory for keys, outboxes and the journal")?;
    let trades: u64 = arguments.next().context("the second argument is the number of trades")?.parse()?;
    let client = Client::builder().endpoints(arguments).connect()?;
    let service = TradingService::open(Path::new(&directory), client).await?;
    service.settle_all(trades).await
}

struct TradingService {
    client: Client,
    seller: Party,
    buyer: Party,
    stock: AssetType,
    cash: AssetType,
    seller_strategy: Arc<dyn Strategy>,
    buyer_strategy: Arc<dyn Strategy>,
    journal: TradeJournal,
}

impl TradingService {
    async fn open(directory: &Path, client: Client) -> anyhow::Result<Self> {
        let key = |name: &str| -> anyhow::Result<Key> {
            let file = directory.join(name);
            if !file.exists() {
                Key::generate(&seams::OsEntropy).save(&file)?;
            }
            Ok(Key::load(&file)?)
        };
        std::fs::create_dir_all(directory)?;
        let (bank, seller, buyer) = (key("bank.key")?, key("seller.key")?, key("buyer.key")?);
        let journal = TradeJournal::open(&directory.join("journal"))?;
        // Resolve the transactions that a previous run left in flight before submitting new ones, so that nothing is
        // requested twice.
        let (seller_outbox, buyer_outbox) =
            (Outbox::open(directory.join("seller"))?, Outbox::open(directory.join("buyer"))?);
        for (transaction, outcome) in seller_outbox.recover(&client).await? {
            ensure!(outcome.is_definite(), "what became of {} is not known yet: start again", transaction.id());
            // Record each settled trade by its terms id. A service that makes payments, which have no terms, would
            // record `transaction.references()` instead.
            for terms in transaction.settles().into_iter().filter(|_| outcome.is_committed()) {
                journal.write(&terms, &transaction.id())?;
            }
        }
        // Recover the buyer's transactions without writing journal entries, because committed proposals can be read
        // from the ledger.
        for (transaction, outcome) in buyer_outbox.recover(&client).await? {
            ensure!(outcome.is_definite(), "what became of {} is not known yet: start again", transaction.id());
        }

        let issuer = Account::open(&client, bank).await?;
        let (stock, cash) = (issuer.asset("STOCK".parse()?), issuer.asset("CASH".parse()?));
        for (asset, owner) in [(stock, seller.party()), (cash, buyer.party())] {
            let holdings = client.holdings(&owner, None, 1, Consistency::Linearizable).await?;
            if holdings.outputs.is_empty() {
                ensure!(issuer.issue(asset.symbol, owner, Quantity::new(1_000_000)).await?.is_committed());
            }
        }
        let parties = (seller.party(), buyer.party());
        let options_with = |outbox| StrategyOptions { outbox: Some(outbox), ..StrategyOptions::default() };
        let seller_strategy = open(&client, seller, &"shards:16:8".parse()?, &options_with(seller_outbox)).await?;
        let buyer_strategy = open(&client, buyer, &"shards:16:8".parse()?, &options_with(buyer_outbox)).await?;
        Ok(Self { client, seller: parties.0, buyer: parties.1, stock, cash, seller_strategy, buyer_strategy, journal })
    }

    async fn settle_all(&self, trade_count: u64) -> anyhow::Result<()> {
        let open = self.open_proposals().await?;
        let settlements = stream::iter(1..=trade_count).map(|number| self.settle(number, &open));
        settlements.buffer_unordered(CONCURRENCY).try_collect::<()>().await?;
        println!("{trade_count} trades are settled");
        Ok(())
    }

    async fn settle(&self, number: u64, open: &BTreeMap<TermsId, Proposal>) -> anyhow::Result<()> {
        let terms = self.terms_for_trade(number);
        let terms_id = terms.id();
        if self.journal.contains(&terms_id) {
            return Ok(());
        }
        let proposal = match open.get(&terms_id) {
            Some(proposal) => proposal.clone(),
            None => {
                let expires_at = self.client.now().plus_millis(3_600_000);
                let propose_result = self.buyer_strategy.settle(Request::Propose { terms, expires_at }).await?;
                propose_result.proposal.context("a proposal was made")?
            }
        };
        // Dropping the result removes the transaction from the outbox. `ManuallyDrop` prevents that if the journal
        // write fails, so that the next run can recover the transaction.
        let settle_result = ManuallyDrop::new(self.seller_strategy.settle(Request::Settle(proposal)).await?);
        self.journal.write(&terms_id, &settle_result.transaction)?;
        // The journal entry is now durable, so drop the result to remove the transaction from the outbox.
        drop(ManuallyDrop::into_inner(settle_result));
        Ok(())
    }

    async fn open_proposals(&self) -> anyhow::Result<BTreeMap<TermsId, Proposal>> {
        let (mut open, mut after) = (BTreeMap::new(), None);
        loop {
            let page = self.client.proposals(&self.seller, after.as_ref(), Consistency::Linearizable).await?;
            open.extend(page.proposals.into_iter().map(|proposal| (proposal.terms.id(), proposal)));
            after = page.next;
            if after.is_none() {
                return Ok(open);
            }
        }
    }

    /// Returns the terms of a trade. The terms and their id are derived from the trade's number.
    fn terms_for_trade(&self, number: u64) -> Terms {
        let leg = |payer, receiver, asset, units| Leg { payer, receiver, asset, quantity: Quantity::new(units) };
        let legs = vec![leg(self.buyer, self.seller, self.cash, 30), leg(self.seller, self.buyer, self.stock, 2)];
        Terms { legs, nonce: number }
    }
}

/// A file of settled trades. Each line has a terms id and a transaction id.
struct TradeJournal {
    transactions_by_terms: Mutex<BTreeMap<TermsId, TransactionId>>,
    file: File,
}

impl TradeJournal {
    fn open(path: &Path) -> anyhow::Result<Self> {
        let text = if path.exists() { std::fs::read_to_string(path)? } else { String::new() };
        // Skip a line that a crash truncated. Its transaction is still in the outbox, so recovery writes the line
        // again.
        let line = |line: &str| {
            let (terms, transaction) = line.split_once(' ')?;
            Some((terms.parse().ok()?, transaction.parse().ok()?))
        };
        let mut file = OpenOptions::new().create(true).append(true).open(path)?;
        if !text.is_empty() && !text.ends_with('\n') {
            writeln!(file)?;
        }
        Ok(Self { transactions_by_terms: Mutex::new(text.lines().filter_map(line).collect()), file })
    }

    fn contains(&self, terms: &TermsId) -> bool {
        self.transactions_by_terms.lock().is_ok_and(|settled| settled.contains_key(terms))
    }

    /// Records a settled trade, and returns only after the line is synced to disk.
    fn write(&self, terms: &TermsId, transaction: &TransactionId) -> anyhow::Result<()> {
        (&self.file).write_all(format!("{terms} {transaction}\n").as_bytes())?;
        self.file.sync_data()?;
        self.transactions_by_terms
            .lock()
            .map_err(|_poisoned| anyhow!("a thread died while it wrote"))?
            .insert(*terms, *transaction);
        Ok(())
    }
}

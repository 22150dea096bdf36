//! An in-process ledger for one conformance scenario. It executes the scenario's `ledger` and `node` steps.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use client::testkit::{LocalBackup, LocalLedger, LocalNode, Mishap, serve_grpc};
use client::{Account, Client, DecimalAmount, Key, Outcome, Prepared, Problem, ProblemKind};
use futures::TryStreamExt;
use humantime::parse_duration;
use ledger::{AssetDescription, AssetType, Leg, Limits, LogTime, Quantity, Terms, TermsId};
use seams::{Clock, SystemClock};
use serde_json::Value;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

pub(crate) const LEDGER_NAME: &str = "conformance";
pub(crate) const PARTIES: [&str; 4] = ["bank", "alice", "bob", "carol"];
/// The symbols and decimal places of the assets that the bank defines before each scenario.
const ASSETS: [(&str, u8); 2] = [("USD", 2), ("BOND", 0)];
const CLOCK_TICK: Duration = Duration::from_millis(20);

pub(crate) fn key(name: &str) -> Result<Key> {
    let names = PARTIES.into_iter().chain(["k1", "k2", "k3", "k4"]);
    let (seed, _) = (1..).zip(names).find(|(_, party)| *party == name).with_context(|| format!("no party {name}"))?;
    Ok(Key::from_seed([seed; 32]))
}

/// Parses an asset written as `SYMBOL@issuer`. If the issuer is omitted, it is the bank.
pub(crate) fn parse_asset(text: &str) -> Result<AssetType> {
    let (symbol, issuer) = text.split_once('@').unwrap_or((text, "bank"));
    Ok(AssetType { issuer: key(issuer)?.party(), symbol: symbol.parse()? })
}

fn parse_amount(text: &str) -> Result<(AssetType, Quantity)> {
    let (number, symbol) = text.split_once(' ').context("expected a number and an asset")?;
    let decimals = ASSETS.iter().find(|(described, _)| *described == symbol).map(|(_, decimals)| *decimals);
    Ok((parse_asset(symbol)?, number.parse::<DecimalAmount>()?.quantity(decimals)?))
}

fn parse_leg(payer: &str, receiver: &str, text: &str) -> Result<Leg> {
    let (asset, quantity) = parse_amount(text)?;
    Ok(Leg { payer: key(payer)?.party(), receiver: key(receiver)?.party(), asset, quantity })
}

pub(crate) struct LedgerFixture {
    pub(crate) ledger: LocalLedger,
    pub(crate) node: Arc<LocalNode>,
    pub(crate) address: SocketAddr,
    /// A client connected to a separate node, into which no faults are injected.
    client: Client,
    backup: Option<LocalBackup>,
    _clock: JoinSet<()>,
}

impl LedgerFixture {
    pub(crate) async fn start() -> Result<Self> {
        let ledger = LocalLedger::new(LEDGER_NAME);
        ledger.set_incarnation([1; 16]);
        let (node, listener) = (ledger.node(), TcpListener::bind("127.0.0.1:0").await?);
        let address = listener.local_addr()?;
        // Detach the server task, so that it holds its port until the test ends and a late retry cannot reach another
        // test's server.
        tokio::spawn(serve_grpc(Arc::clone(&node), listener));
        let fixture =
            Self { _clock: follow_system_clock(&ledger), client: ledger.client(), ledger, node, address, backup: None };
        let mut setup = fixture.client.begin().await?;
        for (symbol, decimals) in ASSETS {
            setup.describe(AssetDescription { asset: parse_asset(symbol)?, name: symbol.parse()?, decimals });
        }
        fixture.commit(vec![setup.prepare()?]).await?;
        fixture.issue_outputs("alice", "1000 USD", 1).await?;
        fixture.issue_outputs("bob", "10 BOND", 1).await?;
        Ok(fixture)
    }

    pub(crate) async fn run_node_step(&self, words: &[&str]) -> Result<()> {
        match *words {
            ["lose_request"] => self.node.plan([Mishap::LoseRequest]),
            ["lose_response"] => self.node.plan([Mishap::LoseAnswer]),
            ["overload"] => {
                self.node.plan([Mishap::Refuse(Problem::new(ProblemKind::Overloaded, "the queue is full"))])
            }
            ["hold"] => self.node.hold_submissions(),
            ["held", count] => self.node.wait_until_held(count.parse()?).await,
            ["release"] => self.node.release_submissions(),
            ["stop"] => self.node.stop(),
            ["start"] => self.node.start(),
            _ => bail!("unknown step"),
        }
        Ok(())
    }

    pub(crate) async fn run_ledger_step(&mut self, words: &[&str]) -> Result<Value> {
        match *words {
            ["time", offset] => return Ok(self.time_from_now(offset)?.unix_millis().into()),
            ["size"] => return Ok(self.ledger.size().into()),
            ["since", size] => return Ok((self.ledger.size() - size.parse::<u64>()?).into()),
            ["id", party] => return Ok(key(party)?.party().to_string().into()),
            ["transfer", from, to, text] => {
                let ((asset, quantity), wallet) = (parse_amount(text)?, Account::open(&self.client, key(from)?).await?);
                ensure!(wallet.transfer(key(to)?.party(), asset, quantity).await?.is_committed());
            }
            ["redeem", text, ref reference @ ..] => {
                let ((asset, quantity), mut wallet) =
                    (parse_amount(text)?, Account::open(&self.client, key("bank")?).await?);
                if let [reference] = reference {
                    wallet = wallet.with_reference(reference.parse()?);
                }
                ensure!(wallet.redeem(asset.symbol, quantity).await?.is_committed());
            }
            ["advance", time] => self.ledger.clock().advance(parse_duration(time)?),
            ["give", to, amount] => self.issue_outputs(to, amount, 1).await?,
            ["give", to, amount, outputs] => self.issue_outputs(to, amount, outputs.parse()?).await?,
            ["batch", to, amount, ref transactions @ ..] => self.commit_batch(to, amount, transactions).await?,
            ["propose", from, to, deliver, receive] => {
                let legs = vec![parse_leg(from, to, deliver)?, parse_leg(to, from, receive)?];
                return self.propose(from, &Terms { legs, nonce: self.ledger.size() }).await;
            }
            ["propose_again", from, terms] => {
                return self.propose(from, &self.find_terms(terms.parse()?).await?).await;
            }
            ["prune", part @ ("batches" | "references")] => {
                // Commit a filler batch first, because the newest batch is never pruned.
                self.issue_outputs("bank", "1 FILLER", 1).await?;
                if part == "batches" { self.ledger.prune_batches() } else { self.ledger.prune_history() }
            }
            ["backup"] => self.backup = Some(self.ledger.backup()),
            ["restore"] => {
                self.ledger.restore(self.backup.as_ref().context("there is no backup")?);
                self.client = self.ledger.client();
            }
            _ => bail!("unknown step"),
        }
        Ok(Value::Null)
    }

    /// The time at an offset from now, such as `+10s` or `-1m`.
    fn time_from_now(&self, offset: &str) -> Result<LogTime> {
        let millis = u64::try_from(parse_duration(offset.trim_start_matches(['+', '-']))?.as_millis())?;
        let now = self.ledger.clock().unix_millis();
        Ok(LogTime::from_unix_millis(if offset.starts_with('-') { now - millis } else { now + millis }))
    }

    /// Issues `output_count` outputs of the same amount to a party, in one transaction without a reference.
    async fn issue_outputs(&self, to: &str, amount_text: &str, output_count: usize) -> Result<()> {
        let (to, (asset, quantity)) = (key(to)?.party(), parse_amount(amount_text)?);
        let mut transaction = self.client.begin().await?;
        for _ in 0..output_count {
            transaction.issue(asset, to, quantity);
        }
        self.commit(vec![transaction.prepare()?]).await
    }

    /// Commits several transactions in one batch. Each element of `transactions` is a comma-separated list of
    /// references, and the amount is issued once per reference.
    async fn commit_batch(&self, to: &str, amount_text: &str, transactions: &[&str]) -> Result<()> {
        let (to, (asset, quantity)) = (key(to)?.party(), parse_amount(amount_text)?);
        let mut members = Vec::new();
        for references in transactions {
            let mut transaction = self.client.begin().await?;
            for reference in references.split(',') {
                transaction.issue(asset, to, quantity).reference(asset.issuer, reference.parse()?);
            }
            members.push(transaction.prepare()?);
        }
        self.commit(client::group(members, &Limits::V1)?).await
    }

    async fn commit(&self, members: Vec<Prepared>) -> Result<()> {
        let bank = key("bank")?;
        let signed = members.into_iter().map(|member| member.sign(&bank)?.finish()).collect::<Result<Vec<_>, _>>()?;
        let outcomes = self.client.submit_group(&signed).await;
        ensure!(outcomes.iter().all(Outcome::is_committed), "{outcomes:?}");
        Ok(())
    }

    async fn find_terms(&self, id: TermsId) -> Result<Terms> {
        let mut batches = self.client.events(1, &[]).await?;
        while let Some(batch) = batches.try_next().await? {
            if let Some(event) = batch.events.into_iter().find(|event| event.terms == Some(id)) {
                return Ok(Terms { legs: event.legs, nonce: event.nonce });
            }
        }
        bail!("the terms were never proposed")
    }

    /// Proposes `terms` without a reference, as the low-level API allows, and returns their id. The proposal locks the
    /// funds for an hour.
    async fn propose(&self, from: &str, terms: &Terms) -> Result<Value> {
        let account = Account::open(&self.client, key(from)?).await?;
        let (outcome, _) = account.propose(terms, self.time_from_now("+1h")?).await?;
        ensure!(outcome.is_committed(), "{outcome:?}");
        Ok(terms.id().to_string().into())
    }
}

/// Advances the ledger's clock in step with the system clock, which drivers use, until the returned task set is
/// dropped.
fn follow_system_clock(ledger: &LocalLedger) -> JoinSet<()> {
    let clock = ledger.clock();
    clock.advance(Duration::from_millis(SystemClock.unix_millis().saturating_sub(clock.unix_millis())));
    let mut ticks = interval(CLOCK_TICK);
    ticks.reset_at(Instant::now() + CLOCK_TICK);
    let mut task = JoinSet::new();
    task.spawn(async move {
        loop {
            ticks.tick().await;
            clock.advance(CLOCK_TICK);
        }
    });
    task
}

//! Executes the steps of one scenario and checks their expectations.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use conformance::{DriverProcess, NoResponse, Response};
use serde_json::{Value, json};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::drivers::{DriverPool, Language};
use crate::observation::{ScenarioNotation, select};
use crate::scenario::{Scenario, Step};
use crate::venue::{LEDGER_NAME, LedgerFixture, PARTIES, key, parse_asset};

/// The time limit of a scenario step. It exceeds the SDK's default timeout, so that only a call that hangs reaches it.
pub(crate) const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// The default timeout of a scenario's `events` call, in milliseconds. The call returns earlier once it has received
/// the requested number of events.
const EVENTS_WAIT_MS: u64 = 40_000;
/// The settlement fields that a scenario's `same=` expectation compares between two results.
const SETTLEMENT_FIELDS: [&str; 8] =
    ["kind", "time_ms", "state", "transaction", "batch", "terms", "transfers", "references"];

type PendingCall = JoinHandle<Result<Response, NoResponse>>;

struct ScenarioRun {
    fixture: LedgerFixture,
    notation: ScenarioNotation,
    pool: Arc<DriverPool>,
    languages: [Language; 2],
    sessions: [Option<DriverSession>; 2],
    /// Calls that were started and not yet awaited, with the index of their driver.
    background_calls: Vec<(usize, PendingCall)>,
    variables: BTreeMap<String, Value>,
}

/// An SDK driver process that is connected to the scenario's ledger, and the accounts that it has opened.
struct DriverSession {
    driver: DriverProcess,
    accounts: BTreeSet<String>,
}

pub(crate) async fn run(scenario: &Scenario, languages: [Language; 2], pool: Arc<DriverPool>) -> Result<()> {
    let started_at = Instant::now();
    let mut run = ScenarioRun {
        fixture: LedgerFixture::start().await?,
        notation: ScenarioNotation::new()?,
        pool,
        languages,
        sessions: [None, None],
        background_calls: Vec::new(),
        variables: BTreeMap::new(),
    };
    for step in &scenario.steps {
        let result = timeout(STEP_TIMEOUT, Box::pin(run.run_step(step))).await;
        result.context("the step hangs").flatten().with_context(|| step.source.clone())?;
    }
    ensure!(run.background_calls.is_empty(), "a call was started and never awaited");
    ensure!(run.fixture.node.planned_fault_count() == 0, "a planned failure never happened");
    println!("{:5} ms {languages:?} {}", started_at.elapsed().as_millis(), scenario.name);
    for (language, session) in languages.into_iter().zip(run.sessions) {
        if let Some(session) = session {
            run.pool.put(language, session.driver).await;
        }
    }
    Ok(())
}

impl ScenarioRun {
    async fn run_step(&mut self, step: &Step) -> Result<()> {
        let mut words = step.command.iter().peekable();
        let is_background = words.next_if(|word| *word == "start").is_some();
        let count =
            words.next_if(|word| word.ends_with('x')).map_or(Ok(1), |word| word.trim_end_matches('x').parse())?;
        let (mut calls, mut results) = (Vec::new(), Vec::new());
        for index in 0_u32..count {
            let numbered =
                |word: &str| word.replace("{i}", &index.to_string()).replace("{n}", &(index + 1).to_string());
            let words = words.clone().map(|word| self.substitute(&numbered(word)));
            let words = words.collect::<Result<Vec<_>>>()?;
            match words.iter().map(String::as_str).collect::<Vec<_>>()[..] {
                ["await"] => calls.append(&mut self.background_calls),
                ["node", ref rest @ ..] => self.fixture.run_node_step(rest).await?,
                ["ledger", ref rest @ ..] => results.push(self.fixture.run_ledger_step(rest).await?),
                [caller, "kill"] => self.kill(parse_caller(caller).1).await?,
                [caller, operation, ref arguments @ ..] => calls.push(self.call(caller, operation, arguments).await?),
                _ => bail!("unknown step"),
            }
        }
        if is_background {
            self.background_calls.append(&mut calls);
        }
        for (_, call) in calls {
            results.push(self.notation.convert_response(call.await??)?);
        }
        self.check_expectations(&step.expectations, &results.into())
    }

    async fn kill(&mut self, driver: usize) -> Result<()> {
        let session = self.sessions[driver].take().context("the driver is not running")?;
        session.driver.signal(conformance::Signal::KILL);
        session.driver.finish().await?;
        self.background_calls.retain(|(owner, _)| *owner != driver);
        Ok(())
    }

    /// Sends a request, after connecting the driver and opening the account if necessary.
    async fn call(&mut self, caller: &str, operation: &str, arguments: &[&str]) -> Result<(usize, PendingCall)> {
        let (party, index) = parse_caller(caller);
        let request = self.build_request(party, operation, arguments)?;
        if operation == "verify_proof" && self.languages[index] == Language::Desk {
            // The point of a proof is that its reader does not have to ask the desk.
            return Ok((index, tokio::spawn(async { Ok(conformance::Driver::default().call(request).await) })));
        }
        let mut session = match self.sessions[index].take() {
            Some(session) => session,
            None => {
                let driver = self.pool.take(self.languages[index]).await?;
                driver.call(self.build_request("sdk", "connect", &[])?).await??;
                DriverSession { driver, accounts: BTreeSet::new() }
            }
        };
        if operation == "connect" {
            session.accounts.clear();
        } else if party != "sdk" && session.accounts.insert(party.to_owned()) && operation != "account" {
            session.driver.call(self.build_request(party, "account", &[])?).await??;
        }
        Ok((index, tokio::spawn(self.sessions[index].insert(session).driver.call(request))))
    }

    fn build_request(&self, party: &str, operation: &str, arguments: &[&str]) -> Result<Value> {
        let mut request = match operation {
            "connect" => {
                let seeds: Value = PARTIES.into_iter().map(key_seed_hex).collect::<Result<_>>()?;
                json!({ "endpoints": [self.fixture.address.to_string()], "ledger": LEDGER_NAME, "seeds": seeds })
            }
            "account" => json!({ "seed": key_seed_hex(party)?, "party": key(party)?.party().to_string() }),
            "events" | "follow" => json!({ "after": null, "limit": 1, "wait_ms": EVENTS_WAIT_MS }),
            "verify_proof" => json!({ "trusted": self.fixture.ledger.trusted().to_string() }),
            _ => json!({}),
        };
        request["op"] = operation.into();
        if party != "sdk" {
            request["account"] = party.into();
        }
        for argument in arguments {
            let (name, text) = argument.split_once('=').unwrap_or(("reference", argument));
            let (field, value) = request_field(name, text)?;
            request[field] = value;
        }
        Ok(request)
    }

    /// Expands a trailing `$variable` or `$variable.path` in a word of a scenario step.
    fn substitute(&self, word: &str) -> Result<String> {
        let Some((prefix, variable)) = word.split_once('$') else { return Ok(word.to_owned()) };
        let (name, path) = variable.split_once('.').unwrap_or((variable, "value"));
        Ok(format!(
            "{prefix}{}",
            select(self.variables.get(name).with_context(|| format!("${name} is not set"))?, path)
        ))
    }

    fn check_expectations(&mut self, expectations: &[String], result: &Value) -> Result<()> {
        let result_text = || format!("{:.900}", result.to_string());
        let expects_error = expectations.iter().any(|expectation| expectation.starts_with("error"));
        ensure!(
            expects_error || select(result, "error").is_empty(),
            "unexpected error: {:.900}",
            select(result, "message")
        );
        let mut comparisons = Vec::new();
        for expectation in expectations {
            if let Some(name) = expectation.strip_prefix('$') {
                self.variables.insert(name.to_owned(), result.clone());
                continue;
            }
            let (path, expected) = expectation.split_once('=').context("expected PATH=VALUE or $variable")?;
            match path.strip_suffix("same") {
                Some(prefix) => comparisons
                    .extend(SETTLEMENT_FIELDS.map(|it| (format!("{prefix}{it}"), format!("{expected}.{it}")))),
                None => comparisons.push((path.to_owned(), expected.to_owned())),
            }
        }
        for (path, expected) in comparisons {
            let (expected, actual) = (self.substitute(&expected)?, select(result, &path));
            ensure!(actual == expected, "expected {path}={expected:?}, but got {actual:?} in {}", result_text());
        }
        Ok(())
    }
}

/// Parses a caller such as `alice@B` into the party's name and the index of its driver.
fn parse_caller(caller: &str) -> (&str, usize) {
    caller.strip_suffix("@B").map_or((caller, 0), |party| (party, 1))
}

fn key_seed_hex(name: &str) -> Result<String> {
    Ok(hex::encode(key(name)?.signing_key().seed()))
}

fn request_field(name: &str, text: &str) -> Result<(String, Value)> {
    let value = match name {
        "with" => return Ok(("counterparty".to_owned(), key(text)?.party().to_string().into())),
        "not_after" | "time" => return Ok((format!("{name}_ms"), text.parse::<u64>()?.into())),
        "timeout" | "cancel_after" | "expires_in" | "wait" | "delay" => {
            return Ok((format!("{name}_ms"), u64::try_from(humantime::parse_duration(text)?.as_millis())?.into()));
        }
        "new" => key_seed_hex(text)?.into(),
        "keys" => text.split(',').map(key_seed_hex).collect::<Result<_>>()?,
        "spend" | "admin" | "recovery" => {
            let (threshold, names) = text.split_once(':').unwrap_or(("1", text));
            let keys: Result<Value> = names.split(',').map(|name| Ok(key(name)?.party().to_string())).collect();
            json!({ "threshold": threshold.parse::<u8>()?, "keys": keys? })
        }
        "also" => text.split(',').collect(),
        "payments" => {
            let payment = |text: &str| {
                let (to, amount) = text.trim().split_once(' ').context("expected a party and an amount")?;
                Ok(json!({ "to": request_field("to", to)?.1, "amount": request_field("amount", amount)?.1 }))
            };
            text.split_terminator(',').map(payment).collect::<Result<_>>()?
        }
        "legs" => {
            let leg = |text: &str| {
                let (account, payment) = text.trim().split_once('>').context("expected PAYER>RECEIVER AMOUNT")?;
                let mut leg = request_field("payments", payment)?.1[0].take();
                leg["account"] = account.into();
                Ok(leg)
            };
            text.split_terminator(',').map(leg).collect::<Result<_>>()?
        }
        "parties" => text.split(',').map(|name| Ok(request_field("party", name)?.1)).collect::<Result<_>>()?,
        "payer" | "to" | "party" | "old" => key(text)?.party().to_string().into(),
        "asset" => parse_asset(text)?.to_string().into(),
        "amount" | "deliver" | "receive" => {
            let (number, symbol) = text.rsplit_once(' ').context("expected a number and an asset")?;
            let (unit, number) = number.strip_suffix(" minor").map_or(("decimal", number), |it| ("minor_units", it));
            json!({ "asset": parse_asset(symbol)?.to_string(), unit: number })
        }
        "decimals" | "limit" | "external" => serde_json::from_str(text)?,
        "reference" | "their_reference" | "message" | "after" | "until" | "at" | "proof" | "symbol" | "name"
        | "ledger" | "signer_fault" | "action" => text.into(),
        _ => bail!("unknown argument {name}"),
    };
    Ok((name.to_owned(), value))
}

//! Runs the wallet commands that need a party's key, such as `issue`, `transfer` and `propose`.

use std::path::PathBuf;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::{Context, bail};
use client::strategy::Request;
use client::write::{Content, Write};
use client::{
    Account, AddressBook, Client, Consistency, DecimalAmount, NameFault, Outcome, Proposal, Signer, Total,
    with_decimals,
};
use ledger::books::hold::without_hold_marker_leg;
use ledger::controls::{Flag, RestrictionNotice};
use ledger::view::LiveOutput;
use ledger::{AssetType, Command, Contract, EventKind, Leg, LogTime, Party, Quantity, Rejection, Terms, TermsId};
use seams::saturating;
use serde_json::{Value, json};
use tokio::task::spawn_blocking;

use super::arguments::{ReferenceOption, WalletCommand};
use super::interruption::{SubmissionProgress, unknown_outcome_detail, unknown_outcome_text};
use super::issuer::IssuerCommand;
use super::keyring::Keyring;
use super::request::{RecordingSigner, RequestedOperation};
use super::{history, proposals};
use crate::cli::explain::Summary;
use crate::cli::naming::{NameFormatter, fetch_asset_description};
use crate::cli::output::confirm;

/// How long a proposal stays open by default, in milliseconds.
const PROPOSAL_VALIDITY_MS: u64 = 3_600_000;

/// Runs the commands that need a party's key.
pub(super) struct WalletSession {
    pub(super) client: Client,
    pub(super) keys: Keyring,
    /// The path given with `--prepare`. If set, the command writes a signing request there instead of signing and
    /// submitting.
    pub(super) request_file: Option<PathBuf>,
    /// A placeholder signer for `--prepare`, which records transactions instead of signing them.
    pub(super) recording_signer: Arc<RecordingSigner>,
    pub(super) skips_prompts: bool,
    pub(super) address_book: AddressBook,
    pub(super) address_book_file: PathBuf,
    pub(super) is_json_output: bool,
    pub(super) submission_progress: SubmissionProgress,
    /// A warning that the command's reference may have been used before. It is set if the reference was not found but
    /// the ledger has pruned old references.
    pub(super) reference_reuse_warning: OnceLock<String>,
    /// Whether to warn when an amount without a decimal point is interpreted as minor units (such as cents).
    pub(super) should_warn_of_minor_unit_amounts: bool,
    /// Whether the command may prompt the user for confirmation in a terminal.
    pub(super) may_prompt: bool,
}

impl WalletSession {
    pub(super) async fn run(self, command: WalletCommand) -> anyhow::Result<ExitCode> {
        if command.signs_transaction() && self.request_file.is_none() {
            self.keys.require_spend_quorum()?;
        }
        // Skip the read access check for `--prepare` on a public ledger, because the preparer often has only the
        // retired founding key.
        if self.request_file.is_none() || self.client.is_known_private() {
            self.keys.check_read_access()?;
        }
        // Concealing the balance takes an extra transaction, which the wallet must be able to sign now.
        if self.request_file.is_none() && self.keys.require_spend_quorum().is_ok() {
            self.client.conceal_balances();
        }
        let result = Box::pin(self.execute(command)).await;
        match self.recording_signer.recorded_bodies() {
            bodies if bodies.is_empty() => result,
            bodies => self.prepare_request(RequestedOperation::Transactions(bodies)).await,
        }
    }

    async fn execute(&self, command: WalletCommand) -> anyhow::Result<ExitCode> {
        match command {
            WalletCommand::Keygen(_)
            | WalletCommand::Party(_)
            | WalletCommand::Pass { .. }
            | WalletCommand::Name { .. }
            | WalletCommand::Find { .. }
            | WalletCommand::Transaction { .. }
            | WalletCommand::Terms { .. }
            | WalletCommand::Settle(_)
            | WalletCommand::Rotate(_)
            | WalletCommand::Policy(_)
            | WalletCommand::Request(_)
            | WalletCommand::Issuer(IssuerCommand::Create(_) | IssuerCommand::Powers { .. } | IssuerCommand::Read(_))
            | WalletCommand::Proof { .. }
            | WalletCommand::Receipt { .. } => Ok(ExitCode::SUCCESS),
            WalletCommand::Balance => self.print_balances().await,
            WalletCommand::Issue { symbol, quantity, to, given: reference_option } => {
                let payer = self.keys.party();
                let receiver = to.map(|to| self.address_book.party(&to)).transpose()?.unwrap_or(payer);
                let leg = self.resolve_leg(payer, receiver, &quantity, AssetType { issuer: payer, symbol }).await?;
                self.print_outcome(&self.write(Write::Issue(leg), &reference_option).await?, None)
            }
            WalletCommand::Describe { symbol, name, decimals } => {
                let account = self.open_account().await?;
                if let Some(described) =
                    self.client.description(&account.asset(symbol), Consistency::Linearizable).await?
                {
                    bail!(
                        "{symbol} is already described as {} with {} decimals, and a description cannot be \
                         changed",
                        client::quoted_text(described.name.as_str()),
                        described.decimals
                    );
                }
                self.print_outcome(&account.describe(symbol, name, decimals).await?, None)
            }
            WalletCommand::Redeem { symbol, quantity, given: reference_option } => {
                let issuer = self.keys.party();
                let leg = self.resolve_leg(issuer, issuer, &quantity, AssetType { issuer, symbol }).await?;
                self.print_outcome(&self.write(Write::Redeem(leg), &reference_option).await?, None)
            }
            WalletCommand::Transfer { to, quantity, asset, given: reference_option } => {
                let receiver = self.address_book.party(&to)?;
                let leg = self.resolve_leg(self.keys.party(), receiver, &quantity, self.resolve_asset(&asset)?).await?;
                self.transfer(leg, &reference_option).await
            }
            WalletCommand::Propose {
                with,
                pay,
                pay_asset,
                receive,
                receive_asset,
                expires_in,
                given: reference_option,
            } => {
                let legs = self.parse_legs(&with, (&pay, &pay_asset), (&receive, &receive_asset)).await?;
                self.propose([legs.outgoing, legs.incoming], expires_in, &reference_option).await
            }
            WalletCommand::Proposals => {
                proposals::list(&self.client, &self.address_book, self.keys.party(), self.is_json_output).await
            }
            WalletCommand::Accept { terms, given: reference_option } => {
                let proposal = self.fetch_proposal(&terms).await;
                if proposal.is_err() {
                    self.require_unused_reference(&reference_option, &Content::of_acceptance(terms)).await?;
                }
                let proposal = proposal?;
                let write = Write::accept(proposal.clone(), &self.keys.party(), self.client.now());
                let outcome = self.write(write, &reference_option).await?;
                let code = self.print_outcome(&outcome, None)?;
                self.print_legs("settled", &outcome, &proposal.terms.legs).await;
                Ok(code)
            }
            WalletCommand::Reject { terms } => {
                let (account, proposal) = (self.open_account().await?, self.fetch_proposal(&terms).await?);
                self.print_outcome(&account.reject(&proposal).await?, None)
            }
            WalletCommand::Withdraw { terms } => {
                let account = self.open_account().await?;
                self.print_outcome(&account.withdraw(&allocations_for_terms(&account, &terms)?).await?, None)
            }
            WalletCommand::Expire { terms } => {
                let account = self.open_account().await?;
                let allocations = allocations_for_terms(&account, &terms)?;
                self.print_outcome(
                    &account.expire(&expired_allocations_or_all(allocations, self.client.now())).await?,
                    None,
                )
            }
            WalletCommand::Swap(command) => Box::pin(self.swap(command)).await,
            WalletCommand::Issuer(IssuerCommand::Control(command)) => Box::pin(self.control(command)).await,
            WalletCommand::Issuer(IssuerCommand::Force(arguments)) => Box::pin(self.force(arguments)).await,
            WalletCommand::History => self.print_history().await,
        }
    }

    pub(super) async fn open_account(&self) -> anyhow::Result<Account> {
        let signer: Arc<dyn Signer> =
            if self.request_file.is_some() { self.recording_signer.clone() } else { self.keys.signer() };
        let (account, progress) = (Account::open_for(&self.client, signer).await?, self.submission_progress.clone());
        Ok(account.on_submit(move |token| progress.mark_submitted(token)))
    }

    /// Parses an asset written as `SYMBOL@ISSUER` or `SYMBOL`. A bare symbol is looked up in the address book; if it is
    /// not there, this party is taken as the issuer.
    pub(super) fn resolve_asset(&self, text: &str) -> Result<AssetType, NameFault> {
        match self.address_book.asset(text) {
            Err(NameFault::NoIssuer(symbol)) => Ok(AssetType { symbol, issuer: self.keys.party() }),
            asset => asset,
        }
    }

    pub(super) async fn resolve_leg(
        &self,
        payer: Party,
        receiver: Party,
        amount: &DecimalAmount,
        asset: AssetType,
    ) -> anyhow::Result<Leg> {
        Ok(Leg { payer, receiver, asset, quantity: self.resolve_quantity(amount, &asset).await? })
    }

    /// Converts an amount to minor units. A number without a decimal point is already in minor units even if the asset
    /// has decimals, because scripts rely on that.
    async fn resolve_quantity(&self, amount: &DecimalAmount, asset: &AssetType) -> anyhow::Result<Quantity> {
        let decimals = fetch_asset_description(&self.client, asset).await?.map(|described| described.decimals);
        let quantity = amount.quantity(decimals.filter(|_| amount.has_point()));
        let mut quantity = quantity.with_context(|| format!("the amount of {}", asset.symbol));
        if decimals.is_none() && amount.has_point() && asset.issuer == self.keys.party() {
            quantity = quantity.context(Summary(format!(
                "the asset {0} is unknown, or is not described and so has no decimals. Check the symbol, \
                 which is case-sensitive, or write {0}@ISSUER. For your own asset, first run `seriatim wallet \
                 describe`, or write minor units, without points and commas",
                asset.symbol
            )));
        }
        let quantity = quantity?;
        if let Some(decimals @ 1..) = decimals.filter(|_| self.should_warn_of_minor_unit_amounts && !amount.has_point())
        {
            let (exact, symbol) = (with_decimals(&quantity, decimals), asset.symbol);
            let in_major_units = format!("{quantity}.{}", "0".repeat(usize::from(decimals)));
            eprintln!(
                "warning: {quantity} {symbol} is read as minor units, which is {exact} {symbol}. At a desk, the same number \
                 means {in_major_units} {symbol}. Write {exact} or {in_major_units}, or pass --minor-units"
            );
            if self.may_prompt && !spawn_blocking(move || confirm(&format!("{exact} {symbol}"))).await?? {
                bail!(
                    "nothing was submitted: write the amount with a decimal point, or confirm minor units with --minor-units"
                );
            }
        }
        Ok(quantity)
    }

    /// Fetches the open proposal for `terms`. Fails if there is none, or if it does not involve this party.
    async fn fetch_proposal(&self, terms: &TermsId) -> anyhow::Result<Proposal> {
        let Some(found) = self.client.proposal(terms, Consistency::Linearizable).await? else {
            match self.client.terms_status(terms, Consistency::Linearizable).await?.parts() {
                (status_name, Some(transaction)) => {
                    bail!("terms {terms} are {status_name}: `seriatim wallet transaction {transaction}` shows when")
                }
                (_, None) => {
                    bail!(
                        "no proposal with terms {terms} is open: `seriatim wallet proposals` lists the open proposals"
                    )
                }
            }
        };
        if !found.terms.names(&self.keys.party()) {
            bail!("terms {terms} do not involve this party: check that --key is the right file");
        }
        Ok(found)
    }

    async fn print_balances(&self) -> anyhow::Result<ExitCode> {
        let mut balances = std::collections::BTreeMap::<AssetType, (Total, Total, usize)>::new();
        let outputs = self.client.all_holdings(&self.keys.party()).await?;
        for output in outputs.into_iter().filter(|output| Flag::of(&output.contract).is_none()) {
            let (free, allocated, positions) = balances.entry(output.contract.asset()).or_default();
            match output.contract {
                Contract::Position(position) => {
                    free.add(position.quantity);
                    *positions += 1;
                }
                Contract::Allocation(locked) => allocated.add(locked.quantity),
                Contract::Grant(_) => {}
            }
        }
        let name_formatter =
            NameFormatter::for_assets(&self.client, &self.address_book, balances.keys().copied()).await?;
        let mut rows = Vec::new();
        for (&asset, &(free, allocated, positions)) in &balances {
            let restriction = self.client.restriction(&asset, self.keys.party()).await?;
            if self.is_json_output {
                let mut row = json!({
                    "asset": asset.to_string(),
                    "free": free.to_string(),
                    "allocated": allocated.to_string(),
                    "positions": positions,
                    "name": name_formatter.description(&asset).map(|described| described.name.as_str()),
                    "decimals": name_formatter.description(&asset).map(|described| described.decimals),
                });
                restriction.into_iter().for_each(|restriction| row["restriction"] = restriction.name().into());
                rows.push(row);
            } else {
                let (free, allocated) =
                    (name_formatter.format_quantity(&asset, &free), name_formatter.format_quantity(&asset, &allocated));
                let note = restriction.map(|restriction| format!("   {restriction}")).unwrap_or_default();
                println!(
                    "{free:>24}  {}   ({allocated} locked to proposals){note}",
                    name_formatter.format_asset(&asset)
                );
            }
        }
        if self.is_json_output {
            println!("{}", Value::from(rows));
        } else if balances.is_empty() {
            eprintln!("this party holds nothing");
        }
        Ok(ExitCode::SUCCESS)
    }

    async fn transfer(&self, leg: Leg, reference_option: &ReferenceOption) -> anyhow::Result<ExitCode> {
        let Leg { payer: from, receiver: to, asset, quantity } = leg;
        // With `--prepare`, prefer a transfer command, whose inputs the ledger selects. Other payments then cannot
        // invalidate it while signatures are being collected.
        if self.request_file.is_some()
            && let account = self.open_account().await?
            && account.wallet().balance(&from, &asset).free >= quantity
            && account.wallet().positions(&from, &asset).len() <= self.client.cluster().await?.limits.command_inputs_max
        {
            self.require_unused_reference(reference_option, &Content::new(EventKind::Paid, &[leg])).await?;
            let reference = reference_option.for_new()?.map(|reference| (from, reference));
            let command =
                self.client.prepare_command(Command::Transfer { asset, from, to, quantity }, reference).await?;
            return self.prepare_request(RequestedOperation::Transactions(vec![command.body().clone()])).await;
        }
        let outcome = self.write(Write::pay(leg), reference_option).await?;
        let code = self.print_outcome(&outcome, None)?;
        self.print_legs("settled", &outcome, &[leg]).await;
        Ok(code)
    }

    async fn propose(
        &self,
        legs @ [_, received]: [Leg; 2],
        expires_in: Option<Duration>,
        reference_option: &ReferenceOption,
    ) -> anyhow::Result<ExitCode> {
        if expires_in == Some(Duration::ZERO) {
            bail!("--expires-in 0: the proposal would expire at once and could never settle");
        }
        self.check_asset_to_receive(&received.asset).await?;
        let terms = self.new_terms(legs.to_vec(), reference_option);
        let expires_at = match expires_in {
            Some(time) => self.client.now().plus_millis(saturating::millis(time)),
            None if self.request_file.is_some() => {
                self.client.context().await?.valid_until.plus_millis(PROPOSAL_VALIDITY_MS)
            }
            None => self.client.now().plus_millis(PROPOSAL_VALIDITY_MS),
        };
        let outcome =
            self.write(Write::Request(Request::Propose { terms: terms.clone(), expires_at }), reference_option).await?;
        if !self.is_json_output && outcome.is_committed() {
            println!("terms {}", terms.id());
        }
        let code = self.print_outcome(&outcome, Some(&terms))?;
        self.print_legs("proposed", &outcome, &terms.legs).await;
        Ok(code)
    }

    /// Creates terms for this party's offer. Terms with a reference are the same whenever the command is repeated.
    pub(super) fn new_terms(&self, legs: Vec<Leg>, reference_option: &ReferenceOption) -> Terms {
        match &reference_option.reference {
            Some(reference) => Terms::referenced(legs, &self.keys.party(), reference.plain()),
            None => Terms { legs, nonce: self.client.nonce() },
        }
    }

    /// Lists the legs of a committed transaction on standard error, because scripts parse the standard output.
    pub(super) async fn print_legs(&self, verb: &str, outcome: &Outcome, legs: &[Leg]) {
        if let (Outcome::Committed { record, .. }, false) = (outcome, self.is_json_output)
            && let Ok(naming) =
                NameFormatter::for_assets(&self.client, &self.address_book, legs.iter().map(|leg| leg.asset)).await
        {
            let legs: String =
                without_hold_marker_leg(legs).iter().map(|leg| format!("\n    {}", naming.format_leg(leg))).collect();
            eprintln!("{verb} at log position {}:{legs}", record.sequence);
        }
    }

    /// Warns if the asset has never been issued, and asks for confirmation in a terminal. This is not an error, because
    /// a script may propose a trade before the asset is issued.
    pub(super) async fn check_asset_to_receive(&self, asset: &AssetType) -> anyhow::Result<()> {
        if let Some(powers) = ledger::controls::Powers::of(&asset.issuer).filter(|_| asset.issuer != self.keys.party())
        {
            eprintln!("note: the issuer of {} {}", asset.symbol, super::issuer::powers_text(powers));
        }
        if asset.issuer == self.keys.party() {
            eprintln!("{asset} is this party's own asset: for an asset of another party, write SYMBOL@ISSUER");
        }
        let status = match self.client.asset_status(asset, Consistency::Linearizable).await {
            Err(problem) if problem.kind == proto::ProblemKind::Unsupported => return Ok(()),
            status => status?,
        };
        if status.description.is_none() && status.undescribed_use == client::UndescribedUse::Unused {
            let name = format!("{}@{}", asset.symbol, self.address_book.party_text(&asset.issuer));
            eprintln!("warning: {name} has never been issued, so the counterparty cannot deliver it yet");
            if self.may_prompt && !spawn_blocking(move || confirm(&name)).await?? {
                bail!("nothing was submitted: correct the asset, which is written as SYMBOL@ISSUER");
            }
        }
        Ok(())
    }

    /// Prints the changes to the party's holdings, from the first retained batch to the newest.
    async fn print_history(&self) -> anyhow::Result<ExitCode> {
        let (first, changes) = history::read(&self.client, self.keys.party()).await?;
        if first > 1 {
            eprintln!("history before batch {first} was pruned, so earlier transactions are not listed");
        }
        if self.is_json_output {
            println!("{}", changes.iter().map(history::HistoryEntry::to_json).collect::<Value>());
        } else {
            let name_formatter = NameFormatter::for_assets(
                &self.client,
                &self.address_book,
                changes.iter().flat_map(history::HistoryEntry::assets),
            )
            .await?;
            changes.iter().for_each(|change| println!("{}", change.to_text(&name_formatter)));
        }
        Ok(ExitCode::SUCCESS)
    }

    /// Prints a transaction's outcome, including `terms` in JSON output. Returns a success exit code only if the
    /// transaction committed.
    pub(super) fn print_outcome(&self, outcome: &Outcome, terms: Option<&Terms>) -> anyhow::Result<ExitCode> {
        self.submission_progress.finish();
        let (status_name, detail) = match outcome {
            Outcome::Committed { record, .. } => ("committed", json::record(record)),
            Outcome::Rejected { rejection, .. } => ("rejected", rejection_json(rejection)),
            Outcome::Refused { problem } => ("refused", json::problem(problem)),
            Outcome::Unknown { token, problem } => ("unknown", unknown_outcome_detail(token, problem)),
        };
        if self.is_json_output {
            let mut report = json!({ "outcome": status_name, "detail": detail });
            match outcome {
                Outcome::Committed { record, batch } => {
                    report["transaction"] = record.transaction.to_string().into();
                    report["batch"] = (*batch).into();
                }
                Outcome::Rejected { record: Some(record), .. } => {
                    report["transaction"] = record.transaction.to_string().into();
                }
                Outcome::Unknown { token, .. } => report["transaction"] = token.transaction().to_string().into(),
                Outcome::Rejected { record: None, .. } | Outcome::Refused { .. } => {}
            }
            if let Some(terms) = terms {
                report["terms"] = json::terms(terms);
            }
            if let Some(warning) = self.reference_reuse_warning.get() {
                report["warnings"] = json!([warning]);
            }
            println!("{report}");
        }
        match outcome {
            Outcome::Committed { record, batch } => {
                if !self.is_json_output {
                    println!("committed {} at {} in batch {batch}", record.transaction, record.sequence);
                }
                Ok(ExitCode::SUCCESS)
            }
            _ if self.is_json_output => Ok(ExitCode::FAILURE),
            Outcome::Rejected { rejection: rejection @ Rejection::Expired { log_time }, .. }
                if *log_time > self.client.now() =>
            {
                bail!(
                    "rejected: {rejection}. The ledger's time is more than an hour ahead of this machine's clock. Correct \
                     the clock, list at least two nodes in --endpoint, or set SERIATIM_MAX_CLOCK_SKEW"
                )
            }
            Outcome::Rejected { rejection, .. } => {
                let advice = proto::problem::explain_rejection(rejection).map_or("", |entry| entry.advice);
                bail!("rejected: {rejection}\n  What to do: {advice}")
            }
            Outcome::Refused { problem } => bail!("nothing happened: {problem}"),
            Outcome::Unknown { token, problem } => bail!(unknown_outcome_text(token, problem)),
        }
    }
}

fn rejection_json(rejection: &Rejection) -> Value {
    let Some(notice) = RestrictionNotice::of(rejection) else { return json::rejection(rejection) };
    let (name, advice) = (RestrictionNotice::NAME, RestrictionNotice::ADVICE);
    json!({ "code": rejection.code(), "name": name, "evidence": {}, "meaning": notice.to_string(), "advice": advice })
}

/// The allocations that this party has locked to the terms.
fn allocations_for_terms(account: &Account, terms: &TermsId) -> anyhow::Result<Vec<LiveOutput>> {
    let is_for_terms = |output: &LiveOutput| match &output.contract {
        Contract::Allocation(allocations) => allocations.terms == *terms,
        Contract::Position(_) | Contract::Grant(_) => false,
    };
    let allocations: Vec<LiveOutput> = account.wallet().allocations().into_iter().filter(is_for_terms).collect();
    if allocations.is_empty() {
        bail!("this party has nothing locked to {terms}");
    }
    Ok(allocations)
}

/// Returns only the expired allocations, omitting any that renewed the proposal. If none has expired by the local
/// clock, returns all of them and lets the ledger decide.
fn expired_allocations_or_all(mut allocations: Vec<LiveOutput>, now: LogTime) -> Vec<LiveOutput> {
    let has_expired = |output: &LiveOutput| matches!(output.contract, Contract::Allocation(it) if it.expires_at <= now);
    if allocations.iter().any(has_expired) {
        allocations.retain(has_expired);
    }
    allocations
}

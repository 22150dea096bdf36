//! Prints the facts that a verified receipt or proof establishes, as text or as JSON. The first line of the text is the
//! verdict.

use std::collections::BTreeSet;
use std::process::ExitCode;

use anyhow::anyhow;
use checker::Attestation;
use client::verdict::{
    InvalidFile, KeySource, MinorUnits, ProofVerdict, ProvedSettlement, SettlementExpectation, UnmetExpectation,
    VerifiedFile, VerifiedTransaction,
};
use client::{AddressBook, InvalidProof, TrustedNodes, quoted_text, visible_text, with_decimals};
use desk_engine::time_text;
use ledger::receipt::ReceiptFault;
use ledger::{AssetType, EventKind, Head, Leg, Party, Quantity, RecordedOutcome, SignedHead};
use serde_json::{Value, json};

use super::expectation::ExpectationArguments;
use super::trust::TrustContext;
use crate::cli::naming::NameFormatter;

impl KeySource for TrustContext {
    fn nodes_for(&mut self, head: &SignedHead) -> Result<TrustedNodes, String> {
        self.nodes(head).map_err(|fault| format!("{fault:#}"))
    }

    fn provers_for(&mut self, head: &Head, attestations: &[&Attestation]) -> (Vec<Party>, usize) {
        let provers = self.provers(head, attestations);
        (provers.keys, provers.required)
    }

    fn present_nodes(&self) -> Option<TrustedNodes> {
        self.nodes_of_file()
    }

    fn accept_head(&mut self, head: &SignedHead) -> Result<(), String> {
        self.check_head(head).map_err(|fault| format!("{fault:#}"))
    }
}

/// Builds the error that explains why a receipt or a proof is invalid.
pub(super) fn refusal(what: &str, fault: &InvalidFile, trusted: &TrustContext) -> anyhow::Error {
    let why = if let InvalidFile::Transaction {
        fault: InvalidProof::Receipt(ReceiptFault::OtherLedger { .. }), ..
    } = fault
    {
        format!("it is not from a ledger named {}", quoted_text(trusted.name()))
    } else if let InvalidFile::Transaction { fault: InvalidProof::OtherTransaction, .. } = fault {
        "the transaction in the file does not match the proved transaction id".to_owned()
    } else if matches!(fault, InvalidFile::Unreadable(_)) {
        let other = if what == "proof" { "receipt" } else { "proof" };
        format!("{fault}. If it is a {other}, use `seriatim verify {other}`")
    } else {
        fault.to_string()
    };
    anyhow!("the {what} is not valid: {why}")
}

/// The report on a valid receipt or proof, compared with the user's expectation.
pub(super) struct FileReport<'a> {
    file: &'a VerifiedFile,
    arguments: &'a ExpectationArguments,
    book: &'a AddressBook,
    naming: NameFormatter,
    /// The settlements that the verdict is about.
    shown: Vec<&'a ProvedSettlement>,
    unmet: Option<UnmetExpectation>,
}

impl<'a> FileReport<'a> {
    /// Builds the report. Fails if the expected reference is missing from the file, or the file has claims that
    /// `--strict` rejects.
    pub(super) fn of(
        file: &'a VerifiedFile,
        arguments: &'a ExpectationArguments,
        book: &'a AddressBook,
        expectation: &SettlementExpectation,
    ) -> anyhow::Result<Self> {
        let unproved = file.unproved_claims();
        anyhow::ensure!(
            !arguments.strict || unproved.is_empty(),
            "--strict rejects the file, because these statements could not be checked:\n  {}\nNames must be in your address book \
             (--address-book). For anything else in a receipt, ask for the settlement's proof, and use `seriatim verify proof`",
            unproved.join("\n  ")
        );
        let lacks_transaction = file.transactions.iter().any(|it| it.transaction.is_none());
        let shown = file.select(expectation).map_err(|why| unexpected(&why, lacks_transaction))?;
        let (naming, unmet) = (NameFormatter::with_book(book), file.expect(expectation).err());
        Ok(Self { file, arguments, book, naming, shown, unmet })
    }

    /// Returns a transaction's events as JSON. With `--reference`, only the events of the selected settlements are
    /// included.
    pub(super) fn events(&self, transaction: &VerifiedTransaction) -> Value {
        let is_shown = |event: &&ledger::SettlementEvent| {
            let is_of = |it: &&ProvedSettlement| {
                it.terms == event.terms && (it.terms.is_some() || it.references == event.references)
            };
            !self.arguments.has_reference() || self.shown.iter().any(is_of)
        };
        transaction.events.iter().filter(is_shown).map(json::event).collect()
    }

    /// Prints the report, as JSON added to `view` if that is given, and otherwise as text. Fails if the expectation is
    /// not met.
    pub(super) fn finish(self, trusted: &mut TrustContext, view: Option<Value>) -> anyhow::Result<ExitCode> {
        self.note_trust(trusted);
        let lacks_transaction = self.file.transactions.iter().any(|it| it.transaction.is_none());
        let unmet = self.unmet.as_ref().map(|why| unexpected(why, lacks_transaction));
        match view {
            Some(mut view) => {
                view["verdict"] = self.file.verdict_on(&self.shown).name().into();
                view["settlements"] = self.shown.iter().map(|it| self.view(it)).collect();
                view["as_expected"] = self.arguments.has_state().then_some(unmet.is_none()).into();
                view["unmet"] = unmet.as_ref().map(ToString::to_string).into();
                view["not_checked"] = self.unchecked().into();
                view["taken_on_trust"] = trusted.view();
                println!("{view:#}");
            }
            None => self.print(trusted),
        }
        unmet.map_or(Ok(ExitCode::SUCCESS), Err)
    }

    fn note_trust(&self, trusted: &mut TrustContext) {
        let transactions = &self.file.transactions;
        if transactions.iter().any(|it| it.provers.is_empty()) {
            trusted.also("that the nodes computed the correct outcome (no prover attestation was checked)");
        }
        if transactions.iter().any(|it| it.signature_provers.is_empty()) {
            trusted.also("that the validators verified the signatures of all other transactions in the log");
        }
        if *self.book != AddressBook::default() {
            let path = self.arguments.book_path().display().to_string();
            trusted.also(format!("that the address book {} has the right names", visible_text(&path)));
        }
    }

    fn unchecked(&self) -> Vec<String> {
        let mut lines = self.file.unchecked.clone();
        if self.file.transactions.iter().any(|it| it.transaction.is_none()) {
            lines.push(
                "the transaction's effects and its parties' signatures, because the file does not include the \
                 transaction"
                    .to_owned(),
            );
        }
        if self.arguments.has_state() && !self.arguments.has_legs() && !self.shown.is_empty() {
            lines.push("whether the parties and amounts are as you expect: specify them with --leg".to_owned());
        }
        lines
    }

    fn print(&self, trusted: &TrustContext) {
        match self.shown.as_slice() {
            [] => println!("{}", self.without_settlement()),
            [only] => println!("{}", self.lines(only).join("\n  ")),
            several => {
                println!("{}", summary(self.file.verdict_on(several), several));
                several.iter().for_each(|it| println!("  {}", self.lines(it).join("\n    ")));
            }
        }
        let others = self.file.settlements.len() - self.shown.len();
        if others > 0 {
            println!("  other settlements in the file, not covered by the verdict: {others}");
        }
        self.file.transactions.iter().for_each(|transaction| print_transaction(transaction, trusted.name()));
        if self.arguments.has_state() {
            println!("{}", if self.unmet.is_none() { "as expected" } else { "NOT as expected" });
        }
        let unchecked = self.unchecked();
        if !unchecked.is_empty() {
            println!("not checked:\n  {}", unchecked.join("\n  "));
        }
        trusted.print();
    }

    fn without_settlement(&self) -> String {
        let last = self.file.transactions.last().expect("a verified file has a transaction");
        match (&last.receipt.record.outcome, &last.transaction) {
            (RecordedOutcome::Rejected(reason), _) => {
                format!(
                    "failed: the ledger rejected the transaction, which had no effect ({} {})",
                    reason.code(),
                    reason.name()
                )
            }
            (_, None) => "committed: the transaction took effect, but the file does not show what it does".to_owned(),
            (_, Some(_)) => "committed: the transaction took effect, but it shows no payment and no terms".to_owned(),
        }
    }

    /// Formats the verdict on one settlement, followed by the settlement's details.
    fn lines(&self, settlement: &ProvedSettlement) -> Vec<String> {
        let verb = match (settlement.state, settlement.event) {
            (_, EventKind::Issued) => "issues",
            (ProofVerdict::Settled, _) => "pays",
            (ProofVerdict::Proposed, _) => "would pay",
            _ => "would have paid",
        };
        let leg = |leg: &Leg| {
            let (payer, receiver) = (self.naming.party(&leg.payer), self.naming.party(&leg.receiver));
            format!("{payer} {verb} {receiver} {}", self.amount(settlement, &leg.asset, leg.quantity))
        };
        let legs = match settlement.legs.as_slice() {
            [] => "funds returned from terms that the file does not show".to_owned(),
            legs => legs.iter().map(leg).collect::<Vec<_>>().join(", and "),
        };
        let mut lines = vec![format!("{}: {legs}", word(settlement.state))];
        let terms = settlement.terms.map(|terms| format!(", terms {terms}")).unwrap_or_default();
        lines.push(format!("at {}{terms}", time_text(settlement.time)));
        lines.extend(settlement.references.iter().map(|(party, given)| self.naming.reference(party, given)));
        for locked in &settlement.allocations {
            let (amount, owner) =
                (self.amount(settlement, &locked.asset, locked.quantity), self.naming.party(&locked.return_to));
            lines.push(match settlement.state == ProofVerdict::Proposed {
                true => format!("{amount} of {owner} were locked until {}", time_text(locked.expires_at)),
                false => format!("{amount} returned to {owner}"),
            });
        }
        if settlement.state == ProofVerdict::Proposed {
            lines.push("the file does not show whether the proposal settled later: fetch a newer proof".to_owned());
        } else if settlement.state != ProofVerdict::Settled {
            lines.push(
                "the file does not show whether other funds were locked to these terms, earlier or later".to_owned(),
            );
        }
        let assets =
            settlement.legs.iter().map(|leg| leg.asset).chain(settlement.allocations.iter().map(|it| it.asset));
        for asset in BTreeSet::from_iter(assets) {
            if let Err(why) = self.file.decimals(settlement, &asset) {
                lines.push(format!("{} is in minor units: {why}", self.naming.asset(&asset)));
            }
        }
        lines
    }

    fn amount(&self, settlement: &ProvedSettlement, asset: &AssetType, quantity: Quantity) -> String {
        match self.file.decimals(settlement, asset) {
            Ok(decimals) => format!("{} {}", with_decimals(&quantity, decimals), self.naming.asset(asset)),
            Err(_) => format!("{quantity} minor units of {}", self.naming.asset(asset)),
        }
    }

    fn view(&self, settlement: &ProvedSettlement) -> Value {
        let legs = settlement.legs.iter().map(|leg| {
            let decimals = self.file.decimals(settlement, &leg.asset);
            json!({
                "payer": leg.payer.to_string(),
                "receiver": leg.receiver.to_string(),
                "payer_name": self.book.name_of(&leg.payer),
                "receiver_name": self.book.name_of(&leg.receiver),
                "symbol": leg.asset.symbol.as_str(),
                "issuer": leg.asset.issuer.to_string(),
                "quantity": leg.quantity.to_string(),
                "decimals": decimals.ok(),
                "amount": decimals.ok().map(|it| format!("{} {}", with_decimals(&leg.quantity, it), self.book.asset_text(&leg.asset))),
                "why_minor_units": decimals.as_ref().err().map(MinorUnits::to_string),
            })
        });
        let references = settlement.references.iter();
        let references =
            references.map(|(party, given)| json!({ "party": party.to_string(), "reference": given.as_str() }));
        json!({
            "id": settlement.id.to_string(),
            "state": settlement.state.name(),
            "transaction": settlement.transaction.to_string(),
            "time": time_text(settlement.time),
            "terms": settlement.terms.map(|terms| terms.to_string()),
            "legs": legs.collect::<Value>(),
            "references": references.collect::<Value>(),
        })
    }
}

fn unexpected(why: &UnmetExpectation, lacks_transaction: bool) -> anyhow::Error {
    let advice = match (lacks_transaction, why) {
        (true, _) => ". The file does not include the transaction: fetch it with `wallet receipt --with-transaction`",
        (false, UnmetExpectation::Amount { .. }) => ". To compare minor units, pass --minor-units",
        (false, _) => "",
    };
    anyhow!("the file does not prove what you expect: {why}{advice}")
}

fn word(state: ProofVerdict) -> &'static str {
    if state == ProofVerdict::Proposed { "only proposed" } else { state.name() }
}

fn summary(verdict: ProofVerdict, settlements: &[&ProvedSettlement]) -> String {
    let count = settlements.len();
    match verdict == ProofVerdict::Mixed {
        true => format!("mixed: the file has {count} settlements in different states. Choose one with --reference"),
        false => format!("{}: all {count} settlements that follow", word(verdict)),
    }
}

fn print_transaction(transaction: &VerifiedTransaction, ledger: &str) {
    let (record, head) = (&transaction.receipt.record, &transaction.receipt.head.head);
    let outcome = match &record.outcome {
        RecordedOutcome::Committed { .. } => "committed".to_owned(),
        RecordedOutcome::Rejected(reason) => format!("was rejected ({reason})"),
    };
    println!("proved: transaction {} {outcome}", record.transaction);
    println!(
        "  as number {} of ledger {}, at {}",
        record.sequence,
        quoted_text(ledger),
        time_text(record.log_time)
    );
    println!("  in the log of {} transactions with root {}", head.size, head.log_root);
    println!("  signed by {} of the {} named nodes", transaction.signatures, transaction.nodes.keys.len());
    if let Some(received) = &transaction.transaction {
        match received.policy_change() {
            Some(signed) => println!("  as a change to the signing policy of {}", signed.change.party.address()),
            None => println!("  with the signatures of all its signers ({})", received.signature_count()),
        }
    }
    if transaction.provers_trusted > 0 {
        let (found, named) = (transaction.provers.len(), transaction.provers_trusted);
        println!("  in a batch that {found} of the {named} named provers proved");
    }
}

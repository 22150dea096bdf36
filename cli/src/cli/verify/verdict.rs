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
use desk_engine::format_rfc3339;
use ledger::books::hold::without_hold_marker_leg;
use ledger::controls::RestrictionNotice;
use ledger::receipt::ReceiptFault;
use ledger::{AssetType, EventKind, Head, Leg, Party, Quantity, RecordedOutcome, SignedHead};
use serde_json::{Value, json};

use super::expectation::ExpectationArguments;
use super::trust::TrustContext;
use crate::cli::naming::{FORCED_LABEL, NameFormatter};
use crate::cli::text::format_count;

impl KeySource for TrustContext {
    fn nodes_for(&mut self, head: &SignedHead) -> Result<TrustedNodes, String> {
        self.trusted_nodes_for(head).map_err(|fault| format!("{fault:#}"))
    }

    fn provers_for(&mut self, head: &Head, attestations: &[&Attestation]) -> (Vec<Party>, usize) {
        let provers = self.trusted_provers_for(head, attestations);
        (provers.keys, provers.required)
    }

    fn present_nodes(&self) -> Option<TrustedNodes> {
        self.trust_file_nodes()
    }

    fn accept_head(&mut self, head: &SignedHead) -> Result<(), String> {
        self.check_head(head).map_err(|fault| format!("{fault:#}"))
    }
}

/// Builds the error that explains why a receipt or a proof is invalid.
pub(super) fn invalid_file_error(file_kind: &str, fault: &InvalidFile, trusted: &TrustContext) -> anyhow::Error {
    let reason = if let InvalidFile::Transaction {
        fault: InvalidProof::Receipt(ReceiptFault::OtherLedger { .. }),
        ..
    } = fault
    {
        format!("it is not from a ledger named {}", quoted_text(trusted.ledger_name()))
    } else if let InvalidFile::Transaction { fault: InvalidProof::OtherTransaction, .. } = fault {
        "the transaction in the file does not match the proved transaction id".to_owned()
    } else if let InvalidFile::Transaction {
        fault: InvalidProof::Receipt(ReceiptFault::TooFewSignatures { found: 0, .. }),
        ..
    } = fault
    {
        format!("{fault}. Check that the trusted keys are those of the cluster that issued the {file_kind}")
    } else if matches!(fault, InvalidFile::Unreadable(_)) {
        let other_kind = if file_kind == "proof" { "receipt" } else { "proof" };
        format!("{fault}. If it is a {other_kind}, use `seriatim verify {other_kind}`")
    } else {
        fault.to_string()
    };
    anyhow!("the {file_kind} is not valid: {reason}")
}

/// A report of what a valid receipt or proof establishes, and whether that matches the user's `--expect` options.
pub(super) struct VerificationReport<'a> {
    file: &'a VerifiedFile,
    arguments: &'a ExpectationArguments,
    address_book: &'a AddressBook,
    name_formatter: NameFormatter,
    /// The settlements that the verdict is about.
    selected_settlements: Vec<&'a ProvedSettlement>,
    unmet_expectation: Option<UnmetExpectation>,
}

impl<'a> VerificationReport<'a> {
    /// Builds the report. Fails if the expected reference is missing from the file, or the file has claims that
    /// `--strict` rejects.
    pub(super) fn new(
        file: &'a VerifiedFile,
        arguments: &'a ExpectationArguments,
        book: &'a AddressBook,
        expectation: &SettlementExpectation,
    ) -> anyhow::Result<Self> {
        let unproved_claims = file.unproved_claims();
        anyhow::ensure!(
            !arguments.strict || unproved_claims.is_empty(),
            "--strict rejects the file, because these statements could not be checked:\n  {}\nNames must be in your address book \
             (--address-book). For anything else in a receipt, ask for the settlement's proof, and use `seriatim verify proof`",
            unproved_claims.join("\n  ")
        );
        let is_transaction_missing = file.transactions.iter().any(|it| it.transaction.is_none());
        let selected_settlements =
            file.select(expectation).map_err(|reason| unmet_expectation_error(&reason, is_transaction_missing))?;
        let (naming, unmet_expectation) = (NameFormatter::with_address_book(book), file.expect(expectation).err());
        Ok(Self {
            file,
            arguments,
            address_book: book,
            name_formatter: naming,
            selected_settlements,
            unmet_expectation,
        })
    }

    /// Returns a transaction's events as JSON. With `--reference`, only the events of the selected settlements are
    /// included.
    pub(super) fn events_json(&self, transaction: &VerifiedTransaction) -> Value {
        let is_shown = |event: &&ledger::SettlementEvent| {
            let matches_event = |it: &&ProvedSettlement| {
                it.terms == event.terms && (it.terms.is_some() || it.references == event.references)
            };
            !self.arguments.has_reference() || self.selected_settlements.iter().any(matches_event)
        };
        transaction.events.iter().filter(is_shown).map(json::event).collect()
    }

    /// Prints the report as text, or as additional fields of the JSON object `view` if it is given. Fails if the file
    /// does not match `--expect`.
    pub(super) fn finish(self, trusted: &mut TrustContext, view: Option<Value>) -> anyhow::Result<ExitCode> {
        self.record_assumptions(trusted);
        let is_transaction_missing = self.file.transactions.iter().any(|it| it.transaction.is_none());
        let unmet_expectation =
            self.unmet_expectation.as_ref().map(|reason| unmet_expectation_error(reason, is_transaction_missing));
        match view {
            Some(mut view) => {
                view["verdict"] = self.file.verdict_on(&self.selected_settlements).name().into();
                view["settlements"] = self.selected_settlements.iter().map(|it| self.settlement_json(it)).collect();
                view["as_expected"] = self.arguments.has_expected_state().then_some(unmet_expectation.is_none()).into();
                view["unmet"] = unmet_expectation.as_ref().map(ToString::to_string).into();
                view["not_checked"] = self.unchecked_claims().into();
                view["taken_on_trust"] = trusted.assumptions_json();
                println!("{view:#}");
            }
            None => self.print(trusted),
        }
        unmet_expectation.map_or(Ok(ExitCode::SUCCESS), Err)
    }

    fn record_assumptions(&self, trusted: &mut TrustContext) {
        let transactions = &self.file.transactions;
        if transactions.iter().any(|it| it.provers.is_empty()) {
            trusted.add_assumption("that the nodes computed the correct outcome (no prover attestation was checked)");
        }
        if transactions.iter().any(|it| it.signature_provers.is_empty()) {
            trusted.add_assumption("that the validators verified the signatures of all other transactions in the log");
        }
        if *self.address_book != AddressBook::default() {
            let path = self.arguments.address_book_path().display().to_string();
            trusted.add_assumption(format!("that the address book {} has the right names", visible_text(&path)));
        }
    }

    fn unchecked_claims(&self) -> Vec<String> {
        let mut lines = self.file.unchecked.clone();
        if self.file.transactions.iter().any(|it| it.transaction.is_none()) {
            lines.push(
                "the transaction's effects and its parties' signatures, because the file does not include the \
                 transaction"
                    .to_owned(),
            );
        }
        if self.arguments.has_expected_state() && !self.arguments.has_legs() && !self.selected_settlements.is_empty() {
            lines.push("whether the parties and amounts are as you expect: specify them with --leg".to_owned());
        }
        lines
    }

    fn print(&self, trusted: &TrustContext) {
        match self.selected_settlements.as_slice() {
            [] => println!("{}", self.verdict_without_settlement()),
            [only] => println!("{}", self.settlement_lines(only).join("\n  ")),
            several => {
                println!("{}", format_summary(self.file.verdict_on(several), several));
                several.iter().for_each(|it| println!("  {}", self.settlement_lines(it).join("\n    ")));
            }
        }
        let unselected_count = self.file.settlements.len() - self.selected_settlements.len();
        if unselected_count > 0 {
            println!("  other settlements in the file, not covered by the verdict: {unselected_count}");
        }
        self.file.transactions.iter().for_each(|transaction| print_transaction(transaction, trusted.ledger_name()));
        if self.arguments.has_expected_state() {
            println!("{}", if self.unmet_expectation.is_none() { "as expected" } else { "NOT as expected" });
        }
        let unchecked_claims = self.unchecked_claims();
        if !unchecked_claims.is_empty() {
            println!("not checked:\n  {}", unchecked_claims.join("\n  "));
        }
        trusted.print_assumptions();
    }

    fn verdict_without_settlement(&self) -> String {
        let last_transaction = self.file.transactions.last().expect("a verified file has a transaction");
        match (&last_transaction.receipt.record.outcome, &last_transaction.transaction) {
            (RecordedOutcome::Rejected(reason), _) => {
                format!(
                    "failed: the ledger rejected the transaction, which had no effect ({} {})",
                    reason.code(),
                    RestrictionNotice::name_of(reason)
                )
            }
            (_, None) => "committed: the transaction took effect, but the file does not show what it does".to_owned(),
            (_, Some(_)) => "committed: the transaction took effect, but it shows no payment and no terms".to_owned(),
        }
    }

    /// Formats the verdict on one settlement, followed by the settlement's details.
    fn settlement_lines(&self, settlement: &ProvedSettlement) -> Vec<String> {
        let verb = match (settlement.state, settlement.event) {
            (_, EventKind::Issued) => "issues",
            (ProofVerdict::Settled, _) => "pays",
            (ProofVerdict::Proposed, _) => "would pay",
            _ => "would have paid",
        };
        let proved = self.file.transactions.iter().find(|it| it.receipt.record.transaction == settlement.transaction);
        let is_in_group =
            proved.and_then(|it| it.transaction.as_ref()).is_some_and(|it| it.transaction().body.atomic.is_some());
        let leg = |leg: &Leg| {
            let (payer, receiver) =
                (self.name_formatter.format_party(&leg.payer), self.name_formatter.format_party(&leg.receiver));
            let amount = self.format_amount(settlement, &leg.asset, leg.quantity);
            match leg.payer == leg.receiver && leg.payer == leg.asset.issuer && verb == "pays" && is_in_group {
                true => format!("{payer} starts a redemption of {amount}"),
                false => format!("{payer} {verb} {receiver} {amount}"),
            }
        };
        let net_legs = self.file.net_legs_of_capture(settlement);
        let visible_legs = net_legs.as_deref().unwrap_or_else(|| without_hold_marker_leg(&settlement.legs));
        let legs = match visible_legs {
            [] => "funds returned from terms that the file does not show".to_owned(),
            legs => legs.iter().map(leg).collect::<Vec<_>>().join(", and "),
        };
        let note = if settlement.is_forced() {
            format!(" ({FORCED_LABEL}, without the payer's consent)")
        } else {
            String::new()
        };
        let mut lines = vec![format!("{}: {legs}{note}", verdict_label(settlement.state))];
        let terms = settlement.terms.map(|terms| format!(", terms {terms}")).unwrap_or_default();
        lines.push(format!("at {}{terms}", format_rfc3339(settlement.time)));
        lines.extend(
            settlement
                .references
                .iter()
                .map(|(party, reference)| self.name_formatter.format_reference(party, reference)),
        );
        for locked in &settlement.allocations {
            let (amount, owner) = (
                self.format_amount(settlement, &locked.asset, locked.quantity),
                self.name_formatter.format_party(&locked.return_to),
            );
            lines.push(match settlement.state == ProofVerdict::Proposed {
                true => format!("{amount} of {owner} were locked until {}", format_rfc3339(locked.expires_at)),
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
        let assets = visible_legs.iter().map(|leg| leg.asset).chain(settlement.allocations.iter().map(|it| it.asset));
        for asset in BTreeSet::from_iter(assets) {
            if let Err(reason) = self.file.decimals(settlement, &asset) {
                lines.push(format!("{} is in minor units: {reason}", self.name_formatter.format_asset(&asset)));
            }
        }
        lines
    }

    fn format_amount(&self, settlement: &ProvedSettlement, asset: &AssetType, quantity: Quantity) -> String {
        match self.file.decimals(settlement, asset) {
            Ok(decimals) => {
                format!("{} {}", with_decimals(&quantity, decimals), self.name_formatter.format_asset(asset))
            }
            Err(_) => format!("{quantity} minor units of {}", self.name_formatter.format_asset(asset)),
        }
    }

    fn settlement_json(&self, settlement: &ProvedSettlement) -> Value {
        let legs = settlement.legs.iter().map(|leg| {
            let decimals = self.file.decimals(settlement, &leg.asset);
            json!({
                "payer": leg.payer.to_string(),
                "receiver": leg.receiver.to_string(),
                "payer_name": self.address_book.name_of(&leg.payer),
                "receiver_name": self.address_book.name_of(&leg.receiver),
                "symbol": leg.asset.symbol.as_str(),
                "issuer": leg.asset.issuer.to_string(),
                "quantity": leg.quantity.to_string(),
                "decimals": decimals.ok(),
                "amount": decimals.ok().map(|it| format!("{} {}", with_decimals(&leg.quantity, it), self.address_book.asset_text(&leg.asset))),
                "why_minor_units": decimals.as_ref().err().map(MinorUnits::to_string),
            })
        });
        let references = settlement.references.iter();
        let references =
            references.map(|(party, reference)| json!({ "party": party.to_string(), "reference": reference.as_str() }));
        json!({
            "id": settlement.id.to_string(),
            "state": settlement.state.name(),
            "forced": settlement.is_forced(),
            "transaction": settlement.transaction.to_string(),
            "time": format_rfc3339(settlement.time),
            "terms": settlement.terms.map(|terms| terms.to_string()),
            "legs": legs.collect::<Value>(),
            "references": references.collect::<Value>(),
        })
    }
}

fn unmet_expectation_error(reason: &UnmetExpectation, is_transaction_missing: bool) -> anyhow::Error {
    let advice = match (is_transaction_missing, reason) {
        (true, _) => ". The file does not include the transaction: fetch it with `wallet receipt --with-transaction`",
        (false, UnmetExpectation::Amount { .. }) => ". To compare minor units, pass --minor-units",
        (false, _) => "",
    };
    anyhow!("the file does not prove what you expect: {reason}{advice}")
}

fn verdict_label(state: ProofVerdict) -> &'static str {
    if state == ProofVerdict::Proposed { "only proposed" } else { state.name() }
}

fn format_summary(verdict: ProofVerdict, settlements: &[&ProvedSettlement]) -> String {
    let count = settlements.len();
    match verdict == ProofVerdict::Mixed {
        true => format!("mixed: the file has {count} settlements in different states. Choose one with --reference"),
        false => format!("{}: all {count} settlements that follow", verdict_label(verdict)),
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
        "  at log position {} of ledger {}, at {}",
        record.sequence,
        quoted_text(ledger),
        format_rfc3339(record.log_time)
    );
    println!("  in a log of {}, with root {}", format_count(head.size, "transaction"), head.log_root);
    println!(
        "  signed by {} of {}",
        transaction.signatures,
        format_count(transaction.nodes.keys.len(), "trusted node")
    );
    if let Some(received) = &transaction.transaction {
        match received.policy_change() {
            Some(signed) => println!("  as a change to the signing policy of {}", signed.change.party.address()),
            None => println!(
                "  authorised by all its signers, with {}",
                format_count(received.signature_count(), "signature")
            ),
        }
    }
    if transaction.provers_trusted > 0 {
        let (proved_count, trusted_count) = (transaction.provers.len(), transaction.provers_trusted);
        println!("  attested by {proved_count} of {}", format_count(trusted_count, "trusted prover"));
    }
}

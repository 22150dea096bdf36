//! Describes the effects of a signing request, based on its signed bytes and the signer's own address book.
//!
//! Amounts are also given in minor units, because only those are part of the signed bytes.

use std::collections::BTreeMap;
use std::path::Path;

use client::{Total, quoted_text};
use json::policies::PolicyChangeView;
use ledger::books::hold::without_hold_marker_leg;
use ledger::controls::{ControlledIssuer, Flag, Force, issuers_of_moved_assets};
use ledger::{
    Allocation, AssetType, Body, Command, Contract, Intent, Leg, LogTime, Movements, Note, Party, Quantity, Terms,
    TermsAction, Unlock,
};
use seams::shell;
use serde_json::json;

use super::super::history::format_log_time;
use super::super::issuer::describe_control;
use super::super::policy::{action_text, policy_change_warnings};
use super::difference::format_policy_difference;
use super::file::{RequestedOperation, SigningRequest};
use super::review::ReviewContext;
use crate::cli::naming::NameFormatter;
use crate::cli::text::CommandOutput;

impl SigningRequest {
    /// Formats the signing request for review: its effects, its signatures, and the command to run next.
    pub(in crate::cli::wallet) fn describe(&self, review: &ReviewContext, path: &Path) -> CommandOutput {
        let formatter = TransactionFormatter(
            NameFormatter::with_address_book(&review.address_book)
                .with_descriptions(self.asset_descriptions.iter().map(|it| it.first.description.clone())),
        );
        let mut effects: Vec<_> = self.bodies().iter().flat_map(|body| formatter.describe_transaction(body)).collect();
        let party = match ControlledIssuer::of_controller(&self.party) {
            Some(issuer) => format!("the controller of {}", formatter.0.format_party(&issuer.party())),
            None => formatter.0.format_party(&self.party),
        };
        let ledger = quoted_text(&self.ledger);
        let mut lines = vec![format!("Request {}\nfor {party} on ledger {ledger}\n", self.fingerprint())];
        let (mut warnings, deadline) = (Vec::new(), self.bodies().iter().map(earliest_expiry).min());
        lines.extend(effects.clone());
        if let RequestedOperation::ChangePolicy(change) = &self.operation {
            let action = action_text(&change.action);
            let roles = change
                .action
                .policy()
                .map(|new| format_policy_difference(&self.policy(), new, |key| review.format_key(key)));
            let cancels = change.action == ledger::policy::PolicyAction::Set(self.policy());
            let title = if cancels { "cancel all open requests, by setting the same policy again" } else { &action };
            lines.push(title.lines().take(1).chain(roles.as_deref()).collect());
            effects.push(action);
            warnings = policy_change_warnings(&self.policy(), change);
        }
        let is_expired = deadline.is_some_and(|deadline| deadline < review.now);
        let is_outdated = review.has_policy_changed == Some(true);
        let has_unverified_decimals = !review.has_verified_decimals && !self.asset_descriptions.is_empty();
        let conditions = [
            (is_expired, "this request has expired: unless it has already committed, have it prepared again"),
            (
                is_outdated,
                "this request is outdated, because the party's policy has changed: unless it has already committed, have it prepared again",
            ),
            (
                has_unverified_decimals,
                "the decimals are not verified: check the minor units, or pass a trust file with --trust",
            ),
        ];
        warnings.extend(conditions.iter().filter(|(applies, _)| *applies).map(|(_, text)| (*text).to_owned()));
        let deadline = deadline.map(format_log_time);
        lines.extend(warnings.iter().map(|warning| format!("warning: {warning}")));
        lines.push(match deadline.as_deref() {
            _ if is_outdated => "\nNo longer valid".to_owned(),
            Some(deadline) if is_expired => format!("\nExpired at {deadline}"),
            deadline => {
                format!("\nValid until {}", deadline.unwrap_or("the policy changes, or `request cancel` cancels it"))
            }
        });
        lines.push(self.signatures_text(review, path));
        let missing = self.missing_signatures().into_iter().map(|missing| {
            let keys: Vec<_> = missing.eligible_keys.iter().map(ToString::to_string).collect();
            json!({ "role": missing.role, "count": missing.count, "of": keys })
        });
        let json = json!({
            "file": path.to_string_lossy(),
            "fingerprint": self.fingerprint(),
            "ledger": self.ledger,
            "party": self.party.to_string(),
            "policy_id": self.policy_id().map(|id| id.to_string()),
            "effects": effects,
            "change": self.signed_change().as_ref().map(PolicyChangeView::from),
            "transactions": self.bodies().iter().map(|body| body.id().to_string()).collect::<Vec<_>>(),
            "terms": self.terms().map(json::terms),
            "valid_until": deadline,
            "expired": is_expired,
            "outdated": review.has_policy_changed,
            "warnings": warnings,
            "signed_by": self.signers().map(ToString::to_string).collect::<Vec<_>>(),
            "still_to_sign": missing.collect::<Vec<_>>(),
            "next": self.suggested_next_command(path),
        });
        CommandOutput { text: lines.join("\n"), json }
    }

    pub(super) fn signatures_text(&self, review: &ReviewContext, path: &Path) -> String {
        let signed = self.signers().map(|key| format!("Signed by {}\n", review.format_key(key)));
        let missing = self.missing_signatures().into_iter().map(|missing| {
            let keys: String =
                missing.eligible_keys.iter().map(|key| format!("    {}\n", review.format_key(key))).collect();
            format!("Still to sign: {} of these {} keys\n{keys}", missing.count, missing.role)
        });
        let is_void = review.has_policy_changed == Some(true)
            || self.bodies().iter().any(|body| earliest_expiry(body) < review.now);
        let next = if is_void {
            "have it prepared again, unless it has committed".to_owned()
        } else {
            self.suggested_next_command(path)
        };
        format!("{}Next: {next}", signed.chain(missing).collect::<String>())
    }

    fn suggested_next_command(&self, path: &Path) -> String {
        let output =
            if matches!(self.operation, RequestedOperation::CountersignOffer(..)) { " -o ACCEPTANCE" } else { "" };
        match self.missing_signatures().is_empty() {
            true => format!("seriatim wallet request submit {}{output}", shell::quote_path(path)),
            false => format!("seriatim wallet request sign {} --key KEY", shell::quote_path(path)),
        }
    }

    /// The terms that the request proposes, settles or rejects.
    pub(super) fn terms(&self) -> Option<&Terms> {
        let Intent::Movements(movements) = &self.bodies().first()?.intent else { return None };
        movements.terms.first().map(|entry| &entry.terms)
    }
}

/// Returns the earliest expiry time of the transaction and of the allocations that it creates or settles.
fn earliest_expiry(body: &Body) -> LogTime {
    let Intent::Movements(Movements { inputs, outputs, .. }) = &body.intent else { return body.valid_until };
    let settled_inputs = inputs.iter().filter(|input| input.unlock == Unlock::Settle).map(|input| &input.contract);
    settled_inputs.chain(outputs).fold(body.valid_until, |earliest, contract| match contract {
        Contract::Allocation(locked) => earliest.min(locked.expires_at),
        Contract::Position(_) | Contract::Grant(_) => earliest,
    })
}

fn moves_funds(body: &Body) -> bool {
    issuers_of_moved_assets(&body.intent).next().is_some()
}

struct TransactionFormatter(NameFormatter);

impl TransactionFormatter {
    /// Describes every effect of a transaction, including effects that no wallet command prepares.
    fn describe_transaction(&self, body: &Body) -> Vec<String> {
        let mut lines = match &body.intent {
            Intent::Movements(movements) => self.describe_movements(movements),
            &Intent::Command(Command::Transfer { asset, from, to, quantity }) => {
                vec![self.describe_leg(&Leg { payer: from, receiver: to, asset, quantity })]
            }
            Intent::Command(Command::Settle { terms }) => vec![self.describe_terms(TermsAction::Settle, terms)],
        };
        match Force::of(body) {
            Some(Force::Transfer(leg)) => {
                lines.insert(0, format!("FORCE a transfer without the payer's consent: {}", self.describe_leg(&leg)))
            }
            Some(Force::Release) => {
                lines.insert(0, "FORCE a release or merge of a holder's funds, without its consent".to_owned())
            }
            None if body.signers.iter().any(|party| ControlledIssuer::of_controller(party).is_some())
                && moves_funds(body) =>
            {
                lines.insert(0, "OVERRIDE every freeze, pause and allow list for the following".to_owned());
            }
            None => {}
        }
        lines.extend(body.notes.iter().map(|note| match note {
            Note::Reference { party, reference, .. } => self.0.format_reference(party, reference),
            Note::Description(it) => {
                let (asset, name) = (self.0.format_asset(&it.asset), quoted_text(it.name.as_str()));
                format!("permanently describe {asset} as {name} with {} decimals", it.decimals)
            }
        }));
        if lines.is_empty() {
            lines.push("merge or split positions, without changing any balance".to_owned());
        }
        lines
    }

    fn describe_movements(
        &self,
        Movements { inputs, references: _, outputs, supply, terms }: &Movements,
    ) -> Vec<String> {
        let mut lines: Vec<_> = terms.iter().map(|entry| self.describe_terms(entry.action, &entry.terms)).collect();
        // A capture issues the hold's marker, which nobody can spend.
        let marker_legs = terms.iter().filter(|it| it.action == TermsAction::Settle);
        let marker_legs: Vec<&Leg> =
            marker_legs.flat_map(|it| &it.terms.legs[without_hold_marker_leg(&it.terms.legs).len()..]).collect();
        let is_marker = |asset, quantity| marker_legs.iter().any(|leg| (leg.asset, leg.quantity) == (asset, quantity));
        for change in supply.iter().filter(|change| !is_marker(change.asset, change.quantity)) {
            let verb = if change.quantity.is_positive() { "issue" } else { "redeem" };
            lines.push(format!(
                "{verb} {}",
                self.format_amount(change.quantity.minor_units().unsigned_abs(), &change.asset)
            ));
        }
        let mut balances = BTreeMap::<(Party, AssetType), Total>::new();
        let consumed_contracts = inputs.iter().map(|input| (&input.contract, false));
        for (contract, is_created) in consumed_contracts.chain(outputs.iter().map(|output| (output, true))) {
            let (holder, asset) = (self.0.format_party(&contract.holder()), contract.asset());
            if let Some((issuer, control)) = Flag::of(contract).and_then(Flag::control) {
                lines.push(describe_control(self.0.address_book(), issuer, (control, is_created)));
                continue;
            }
            match contract {
                Contract::Position(position) => {
                    let units = position.quantity.minor_units();
                    let change = Quantity::new(if is_created { units } else { units.saturating_neg() });
                    balances.entry((position.owner, asset)).or_default().add(change);
                    if is_created && units < 0 {
                        lines.push(format!("{holder} owes {}", self.format_amount(units.unsigned_abs(), &asset)));
                    }
                }
                Contract::Grant(_) => {
                    let verb = if is_created { "allow" } else { "no longer allow" };
                    lines.push(format!("{verb} {holder} to borrow any quantity of {}", self.0.format_asset(&asset)));
                }
                Contract::Allocation(Allocation { terms, quantity, payer, expires_at, .. }) => {
                    let (amount, payer, until) = (
                        self.format_amount(quantity, &asset),
                        self.0.format_party(payer),
                        format_log_time(*expires_at),
                    );
                    lines.push(match is_created {
                        true => format!("lock {amount} to terms {terms} until {until}, refundable to {holder}"),
                        false => format!("release {amount} that {payer} locked to terms {terms}"),
                    });
                }
            }
        }
        for ((owner, asset), total) in balances {
            let total = total.to_string();
            let (verb, units) = total.strip_prefix('-').map_or(("rises", total.as_str()), |units| ("falls", units));
            if units != "0" && !marker_legs.iter().any(|leg| (leg.receiver, leg.asset, "1") == (owner, asset, units)) {
                lines.push(format!(
                    "the free balance of {} {verb} by {}",
                    self.0.format_party(&owner),
                    self.format_amount(units, &asset)
                ));
            }
        }
        lines
    }

    fn describe_terms(&self, action: TermsAction, terms: &Terms) -> String {
        let verb = match action {
            TermsAction::Propose => "propose",
            TermsAction::Settle => "settle",
            TermsAction::Reject => "reject",
        };
        let legs: String = without_hold_marker_leg(&terms.legs)
            .iter()
            .map(|leg| format!("\n    {}", self.describe_leg(leg)))
            .collect();
        format!("{verb} terms {}{legs}", terms.id())
    }

    fn describe_leg(&self, Leg { payer, receiver, asset, quantity }: &Leg) -> String {
        format!(
            "{} pays {} {}",
            self.0.format_party(payer),
            self.0.format_party(receiver),
            self.format_amount(quantity, asset)
        )
    }

    fn format_amount(&self, units: impl std::fmt::Display, asset: &AssetType) -> String {
        let exact = format!("{units} minor units of {}", self.0.format_asset(asset));
        match self.0.description(asset) {
            Some(_) => format!("{} {} ({exact})", self.0.format_quantity(asset, &units), asset.symbol),
            None => exact,
        }
    }
}

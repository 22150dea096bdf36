//! Verifies the `settlement` field of a desk's receipt, which is the desk's unsigned description of the settlement.
//!
//! The receipt proves only the settlement's last event. Claims about earlier events are checked against
//! `earlier_transactions`. Older desks omit that field, in which case the proposer's reference is checked against the
//! nonce of the terms.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use ledger::books::hold::hold_marker_leg;
use ledger::transaction::ReceivedTransaction;
use ledger::{
    AssetType, EventKind, Intent, Leg, LogTime, Party, Sequence, SettlementEvent, SettlementReference, Terms,
};
use serde_json::{Value, json};

use super::readable::{check_json_matches, contradiction_error, truncate_for_display, unknown_field_error};
use super::{InvalidFile, ProofVerdict, ProvedSettlement, VerifiedFile, VerifiedTransaction, content};
use crate::transaction::address_book::AddressBook;
use crate::transaction::amount::with_decimals;
use crate::verification::proof::{TrustedPolicies, validate_transaction};

/// The latest Unix time, in milliseconds, that RFC 3339 can represent.
const RFC3339_TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Checks the `settlement` field of a desk's receipt against the signed data in `file`. On success, sets `file.subject`
/// to the matching settlement and records any claims that could not be verified.
pub(super) fn check_settlement_claims(
    file: &mut VerifiedFile,
    claimed: &Value,
    earlier: Option<&Value>,
    policies: &TrustedPolicies<'_>,
    book: &AddressBook,
) -> Result<(), InvalidFile> {
    let Some(last) = file.transactions.last() else { return Ok(()) };
    let earlier = verify_earlier_transactions(earlier, last, policies)?;
    let is_claimed = |it: &ProvedSettlement| match it.terms {
        Some(terms) => claimed["terms"].as_str().is_some_and(|text| text.eq_ignore_ascii_case(&terms.to_string())),
        None => claimed["terms"].is_null() && it.references.iter().any(|(_, it)| claimed["reference"] == it.as_str()),
    };
    let mut fault = None;
    for (index, found) in file.settlements.iter().enumerate().filter(|(_, it)| is_claimed(it)) {
        let settlement = merge_earlier_proposals(found, last, &earlier)?;
        let mut checker = DeskClaimChecker {
            file,
            last_transaction: last,
            settlement: &settlement,
            earlier_events: &earlier,
            address_book: book,
            unverified_claims: UnverifiedClaims::default(),
        };
        match checker.check(claimed) {
            Ok(()) => {
                let (caveats, unchecked) = (
                    checker.unverified_claims.unprovable_claims.clone(),
                    checker.unverified_claims.into_descriptions(),
                );
                file.unprovable_claims = caveats;
                file.subject = Some(settlement.id);
                file.unchecked.extend(unchecked);
                file.settlements[index] = settlement;
                return Ok(());
            }
            Err(found) => fault = fault.or(Some(found)),
        }
    }
    let field = if claimed["terms"].is_null() { "reference" } else { "terms" };
    Err(fault.unwrap_or_else(|| InvalidFile::Contradiction {
        member: format!("settlement.{field}"),
        claimed: truncate_for_display(&claimed[field].to_string()),
        signed: "no such settlement".to_owned(),
    }))
}

/// Verifies the signatures of the transactions in the receipt's `earlier_transactions` field, and returns each
/// transaction's events. This does not prove that the transactions committed.
fn verify_earlier_transactions(
    field: Option<&Value>,
    last: &VerifiedTransaction,
    policies: &TrustedPolicies<'_>,
) -> Result<Vec<Vec<SettlementEvent>>, InvalidFile> {
    let Some(field) = field else { return Ok(Vec::new()) };
    let unreadable_error =
        || InvalidFile::Unreadable("its field \"earlier_transactions\" is not a list of transactions".to_owned());
    let events = |item: &Value| {
        let bytes = content::decode_hex_field("earlier_transactions", item)?;
        let decoded_transaction = ReceivedTransaction::decode(&bytes).ok().ok_or_else(unreadable_error)?;
        let validation_result = validate_transaction(&decoded_transaction, &last.receipt.head.head, policies, None);
        validation_result.map_err(|fault| InvalidFile::Transaction { transaction: decoded_transaction.id(), fault })?;
        Ok(SettlementEvent::of(
            decoded_transaction.id(),
            Sequence::default(),
            &decoded_transaction.transaction().body,
        ))
    };
    field.as_array().ok_or_else(unreadable_error)?.iter().map(events).collect()
}

/// Returns the settlement with the legs and references of its earlier proposals added. A proposal's references are
/// added only if the last transaction spends its funds, which proves that the proposal committed.
fn merge_earlier_proposals(
    found: &ProvedSettlement,
    last: &VerifiedTransaction,
    earlier: &[Vec<SettlementEvent>],
) -> Result<ProvedSettlement, InvalidFile> {
    let inputs = match last.transaction.as_ref().map(|it| &it.transaction().body.intent) {
        Some(Intent::Movements(movements)) => movements.inputs.as_slice(),
        Some(Intent::Command(_)) | None => &[],
    };
    let mut settlement = ProvedSettlement { references: Vec::new(), ..found.clone() };
    for events in earlier {
        let mut matching_events =
            events.iter().filter(|event| event.terms.is_some() && event.terms == found.terms).peekable();
        if matching_events.peek().is_none() {
            return Err(InvalidFile::Inconsistent(
                "one of its earlier transactions belongs to a different settlement".to_owned(),
            ));
        }
        for event in matching_events {
            if inputs.iter().any(|input| input.origin.transaction == event.transaction) {
                settlement.merge_event_details(event);
            } else if settlement.legs.is_empty() {
                // Use this event's legs even though its transaction may not have committed. The terms id is a hash that
                // covers the legs, so they are authentic.
                settlement.legs.clone_from(&event.legs);
            }
        }
    }
    settlement.references.extend(found.references.iter().cloned());
    Ok(settlement)
}

/// The statements in a desk's receipt that the receipt's signed data does not confirm.
#[derive(Default)]
struct UnverifiedClaims {
    /// The party names that the desk uses but that the local address book does not contain.
    unknown_parties_by_name: BTreeMap<String, Party>,
    claims: Vec<String>,
    /// The statements in a desk's receipt that no signed data could ever prove, such as that funds are still locked.
    /// [`VerifiedFile::unproved_claims`] omits them.
    unprovable_claims: Vec<String>,
}

impl UnverifiedClaims {
    fn add(&mut self, claim: impl Into<String>) {
        let claim = claim.into();
        if !self.claims.contains(&claim) {
            self.claims.push(claim);
        }
    }

    fn add_unprovable(&mut self, claim: &str) {
        self.add(claim);
        self.unprovable_claims.push(describe_claim(claim));
    }

    fn into_descriptions(self) -> Vec<String> {
        let names = self
            .unknown_parties_by_name
            .iter()
            .map(|(name, party)| format!("that \"{}\" is {}", truncate_for_display(name), party.address()));
        names.chain(self.claims).map(|claim| describe_claim(&claim)).collect()
    }
}

struct DeskClaimChecker<'a> {
    file: &'a VerifiedFile,
    last_transaction: &'a VerifiedTransaction,
    settlement: &'a ProvedSettlement,
    earlier_events: &'a [Vec<SettlementEvent>],
    address_book: &'a AddressBook,
    unverified_claims: UnverifiedClaims,
}

impl DeskClaimChecker<'_> {
    fn check(&mut self, claimed: &Value) -> Result<(), InvalidFile> {
        // check the legs first, because they map the desk's names to parties
        if let Some(legs) = claimed.get("legs") {
            self.check_legs(legs)?;
        }
        let settlement = self.settlement;
        for (name, value) in claimed.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            let path = format!("settlement.{name}");
            match name.as_str() {
                "legs" | "terms" => {}
                "status" => self.check_status(&path, value, !claimed["expires_at"].is_null())?,
                "kind" if settlement.terms.is_some() && settlement.event != EventKind::Paid => {
                    check_json_matches(&path, value, &json!("swap"))?
                }
                "kind" if settlement.event == EventKind::Issued => check_json_matches(&path, value, &json!("issue"))?,
                "kind" => check_json_matches(&path, value, &json!("payment"))?,
                "forced" => check_json_matches(&path, value, &json!(settlement.is_forced()))?,
                "reference" => self.check_reference(&path, value, None)?,
                "references" => self.check_references(&path, value)?,
                "transaction" => check_json_matches(&path, value, &json!(settlement.transaction.to_string()))?,
                "time" => check_json_matches(&path, value, &json!(format_time(settlement.time)))?,
                "expires_at" => self.check_expiry(&path, value)?,
                "batch" => self.check_batch_number(&path, value)?,
                "position" => self.check_cursor(&path, value)?,
                "warnings" if value.as_array().is_some_and(Vec::is_empty) => {}
                "warnings" => {
                    self.unverified_claims.add(format!("the warnings {}", truncate_for_display(&value.to_string())))
                }
                "from_state" => check_json_matches(&path, value, &json!(false))?,
                _ => return Err(unknown_field_error(&path)),
            }
        }
        Ok(())
    }

    /// Checks the desk's `status` field against the proved state of the settlement. `has_expiry` means that the desk
    /// claims that funds are locked, because only then does a desk include an expiry time.
    fn check_status(&mut self, path: &str, claimed: &Value, has_expiry: bool) -> Result<(), InvalidFile> {
        let count = |is_lock| {
            self.terms_events()
                .filter(|it| (it.kind == EventKind::Proposed) == is_lock)
                .map(|it| it.allocations.len())
                .sum::<usize>()
        };
        let may_be_locked = has_expiry && (self.earlier_events.is_empty() || count(true) > count(false));
        match (self.settlement.state, claimed.as_str()) {
            (ProofVerdict::Proposed, Some("unknown")) if !has_expiry => {
                self.unverified_claims.add("that the proposal has ended")
            }
            (ProofVerdict::Proposed, Some("open")) => {
                self.unverified_claims.add_unprovable("that funds are still locked")
            }
            (state, Some("open")) if state != ProofVerdict::Settled && may_be_locked => {
                self.unverified_claims.add("that funds are still locked")
            }
            (state, _) => check_json_matches(path, claimed, &json!(state.name()))?,
        }
        Ok(())
    }

    /// Checks the desk's event cursor (the `position` field) against the settlement's event. Accepts both formats:
    /// older desks encode only the event's log position, and newer desks append the digit 1 and a hash of the
    /// transaction id and time.
    fn check_cursor(&self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        let settlement = self.settlement;
        let time = (settlement.event != EventKind::Proposed).then_some(settlement.time);
        let hash = blake3::hash(&ledger::identifier::canonical_bytes(&(settlement.transaction, time)));
        let tag = hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes).unwrap_or_default();
        let events = self.last_transaction.events.iter().filter(|it| {
            it.terms == settlement.terms && (it.terms.is_some() || it.references == settlement.references)
        });
        let log_positions =
            events.map(|event| u128::from(event.sequence.get()) << u16::BITS | u128::from(event.number));
        let forms: Vec<Value> = log_positions
            .flat_map(|log_position| {
                [log_position.to_string().into(), format!("{}{tag:020}", log_position * 10 + 1).into()]
            })
            .collect();
        if forms.contains(claimed) { Ok(()) } else { Err(contradiction_error(path, claimed, &json!(forms.last()))) }
    }

    fn check_batch_number(&mut self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        let (head, record) = (&self.last_transaction.receipt.head.head, &self.last_transaction.receipt.record);
        let newest = head.batch.saturating_sub(u64::from(record.log_time < head.log_time));
        let batch = claimed.as_u64().filter(|batch| (1..=newest).contains(batch));
        let batch = batch.ok_or_else(|| contradiction_error(path, claimed, &json!(format!("1 to {newest}"))))?;
        // Check that the claimed batch number is plausible. If the transaction has the head's log time, each batch
        // between the claimed batch and the head needs at least one later transaction, because only configuration
        // changes are empty.
        let is_plausible = record.log_time < head.log_time
            || head.batch - batch < head.size.get().saturating_sub(record.sequence.get());
        let claim = format!("that the batch is {batch}");
        if is_plausible {
            self.unverified_claims.add_unprovable(&claim)
        } else {
            self.unverified_claims.add(claim)
        }
        Ok(())
    }

    fn check_expiry(&mut self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        if self.settlement.state == ProofVerdict::Settled {
            return Err(contradiction_error(path, claimed, &Value::Null));
        }
        let mut expiry_times =
            self.terms_events().flat_map(|event| &event.allocations).map(|(_, it)| format_time(it.expires_at));
        let is_known = expiry_times.any(|time| *claimed == time);
        drop(expiry_times);
        if is_known {
            return Ok(());
        }
        // Accept an earlier expiry as an unverified claim. An older desk reports the earliest expiry of all locked
        // funds, including funds locked by transactions that it omits from the file.
        let earliest_expiry = self.settlement.allocations.iter().map(|it| it.expires_at).min().map(format_time);
        let is_possible = |text: &str| {
            humantime::parse_rfc3339(text).is_ok()
                && earliest_expiry.as_deref().is_none_or(|earliest_expiry| text < earliest_expiry)
        };
        if !self.earlier_events.is_empty() || !claimed.as_str().is_some_and(is_possible) {
            return Err(contradiction_error(path, claimed, &json!(earliest_expiry)));
        }
        self.unverified_claims.add(format!("the expiry {}", truncate_for_display(&claimed.to_string())));
        Ok(())
    }

    /// Returns all events in the file for this settlement's terms, including events of earlier transactions that are
    /// not proved to have committed.
    fn terms_events(&self) -> impl Iterator<Item = &SettlementEvent> {
        let all_events = self.earlier_events.iter().flatten().chain(&self.last_transaction.events);
        all_events.filter(|event| event.terms.is_some() && event.terms == self.settlement.terms)
    }

    fn check_legs(&mut self, claimed: &Value) -> Result<(), InvalidFile> {
        let (settlement, items) = (self.settlement, claimed.as_array().map_or(&[][..], Vec::as_slice));
        let path = |index: usize| format!("settlement.legs[{index}]");
        if settlement.legs.is_empty() {
            self.unverified_claims
                .add("the legs, other than the funds that returned: the file does not include the proposal");
            return settlement.allocations.iter().try_for_each(|locked| {
                let index = usize::from(locked.leg);
                let leg =
                    Leg { payer: locked.payer, receiver: locked.payer, asset: locked.asset, quantity: locked.quantity };
                self.check_leg(&path(index), items.get(index).unwrap_or(&Value::Null), &leg, false)
            });
        }
        if items.len() != settlement.legs.len() {
            return Err(contradiction_error(
                "settlement.legs",
                claimed,
                &json!(format!("{} legs", settlement.legs.len())),
            ));
        }
        let mut legs = items.iter().zip(&settlement.legs).enumerate();
        legs.try_for_each(|(index, (claimed, leg))| self.check_leg(&path(index), claimed, leg, true))
    }

    fn check_leg(&mut self, path: &str, claimed: &Value, leg: &Leg, knows_receiver: bool) -> Result<(), InvalidFile> {
        for (name, value) in claimed.as_object().ok_or_else(|| contradiction_error(path, claimed, &json!("a leg")))? {
            let path = format!("{path}.{name}");
            match name.as_str() {
                "payer" => self.check_party(&path, value, leg.payer)?,
                "receiver" if knows_receiver => self.check_party(&path, value, leg.receiver)?,
                "receiver" => {}
                "amount" => self.check_amount(&path, value, leg)?,
                "asset" if value.as_str().and_then(|it| AddressBook::default().asset(it).ok()) == Some(leg.asset) => {}
                "asset" => return Err(contradiction_error(&path, value, &json!(leg.asset.to_string()))),
                "minor_units" => check_json_matches(&path, value, &json!(leg.quantity.to_string()))?,
                _ => return Err(unknown_field_error(&path)),
            }
        }
        Ok(())
    }

    /// Checks a claimed amount of the form `1000.50 USD` or `1000.50 USD@ISSUER` against a leg.
    fn check_amount(
        &mut self,
        path: &str,
        claimed: &Value,
        Leg { asset, quantity, .. }: &Leg,
    ) -> Result<(), InvalidFile> {
        let (number, rest) = claimed.as_str().and_then(|text| text.split_once(' ')).unwrap_or_default();
        let (symbol, issuer) = rest.split_once('@').map_or((rest, None), |(symbol, issuer)| (symbol, Some(issuer)));
        let proved_decimals = self.file.description(asset).ok().map(|first| first.description.decimals);
        let claimed_decimals = number.split_once('.').and_then(|(_, fraction)| u8::try_from(fraction.len()).ok());
        if number != with_decimals(quantity, proved_decimals.or(claimed_decimals).unwrap_or_default())
            || symbol != asset.symbol.as_str()
        {
            let signed = match proved_decimals {
                Some(decimals) => format!("{} {}", with_decimals(quantity, decimals), asset.symbol),
                None => format!("{quantity} minor units of {}", asset.symbol),
            };
            return Err(contradiction_error(path, claimed, &json!(signed)));
        }
        if *asset == hold_marker_leg(asset.issuer).asset && claimed_decimals.is_none() {
            // A hold's marker has no decimals, and is never shown.
        } else if proved_decimals.is_none() {
            self.unverified_claims.add(format!("that {symbol} has {} decimals", claimed_decimals.unwrap_or_default()));
        } else if claimed_decimals.is_some() && self.file.decimals(self.settlement, asset).is_err() {
            self.unverified_claims
                .add(format!("that the amount of {symbol} was meant with the decimals that its issuer gave it later"));
        }
        match issuer {
            Some(issuer) => self.check_party(path, &json!(issuer), asset.issuer),
            None => self.check_symbol(path, asset),
        }
    }

    fn check_symbol(&self, path: &str, asset: &AssetType) -> Result<(), InvalidFile> {
        match self.address_book.asset(asset.symbol.as_str()) {
            Ok(known) if known != *asset => Err(name_mismatch_error(path, asset.symbol.as_str(), &asset.to_string())),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn check_party(&mut self, path: &str, claimed: &Value, party: Party) -> Result<(), InvalidFile> {
        let differs = || contradiction_error(path, claimed, &json!(party.address()));
        let text = claimed.as_str().ok_or_else(differs)?;
        if let Ok(parsed) = text.parse::<Party>() {
            return if parsed == party { Ok(()) } else { Err(differs()) };
        }
        if let Some((_, known)) = self.address_book.entry(text) {
            return if known == party { Ok(()) } else { Err(name_mismatch_error(path, text, &party.address())) };
        }
        // Refuse a name that is used for two parties, or a party with two names, because a desk gives each party
        // exactly one name.
        let is_inconsistent = self
            .unverified_claims
            .unknown_parties_by_name
            .iter()
            .any(|(name, named)| (name == text) != (*named == party));
        if is_inconsistent || AddressBook::valid_name(text).is_err() {
            return Err(differs());
        }
        self.unverified_claims.unknown_parties_by_name.insert(text.to_owned(), party);
        Ok(())
    }

    fn check_references(&mut self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        let items = claimed.as_array().ok_or_else(|| contradiction_error(path, claimed, &json!("a list")))?;
        for (index, item) in items.iter().enumerate() {
            let mut names = item.as_object().into_iter().flatten().map(|(name, _)| name);
            if let Some(name) = names.find(|name| !matches!(name.as_str(), "party" | "reference")) {
                return Err(unknown_field_error(&format!("{path}[{index}].{name}")));
            }
            self.check_reference(&format!("{path}[{index}]"), &item["reference"], item.get("party"))?;
        }
        let is_listed =
            |reference: &SettlementReference| items.iter().any(|item| item["reference"] == reference.as_str());
        match self.settlement.references.iter().find(|(_, reference)| !is_listed(reference)) {
            Some((_, reference)) => Err(contradiction_error(path, claimed, &json!(reference.as_str()))),
            None => Ok(()),
        }
    }

    fn check_reference(&mut self, path: &str, claimed: &Value, party: Option<&Value>) -> Result<(), InvalidFile> {
        let uncheckable_error = || InvalidFile::Uncheckable {
            member: format!("the reference {} ({path})", truncate_for_display(&claimed.to_string())),
            why: "no transaction in the file contains it. Download the file again, or download the settlement's proof"
                .to_owned(),
        };
        let reference: SettlementReference =
            claimed.as_str().and_then(|text| text.parse().ok()).ok_or_else(uncheckable_error)?;
        let settlement = self.settlement;
        let owners_in = |references: &[(Party, SettlementReference)]| -> Vec<Party> {
            references.iter().filter(|(_, it)| *it == reference).map(|(party, _)| *party).collect()
        };
        let mut owners = owners_in(&settlement.references);
        // Also accept `REFERENCE (offer …)`, the derived reference under which a desk records a queued sale. The nonce
        // of the terms confirms the seller's original reference.
        let offer = format!("{} (offer ", reference.as_str());
        let is_committed =
            !owners.is_empty() || settlement.references.iter().any(|(_, it)| it.as_str().starts_with(&offer));
        for event in self.terms_events() {
            owners.extend(owners_in(&event.references));
            let matches_nonce = |party: &Party| Terms::referenced(Vec::new(), party, &reference).nonce == event.nonce;
            owners.extend(event.parties().filter(matches_nonce));
        }
        if owners.is_empty() && !settlement.legs.is_empty() {
            return Err(uncheckable_error());
        }
        if !is_committed {
            let claim = if owners.is_empty() { "the reference" } else { "that the ledger has recorded the reference" };
            self.unverified_claims.add(format!("{claim} {}", truncate_for_display(&claimed.to_string())));
        }
        let Some(party) = party else { return Ok(()) };
        let mut check_result = Ok(());
        for owner in owners {
            check_result = self.check_party(path, party, owner);
            if check_result.is_ok() {
                break;
            }
        }
        check_result
    }
}

fn describe_claim(claim: &str) -> String {
    format!("the desk's claim in the file: {claim}")
}

fn name_mismatch_error(path: &str, name: &str, signed: &str) -> InvalidFile {
    InvalidFile::Inconsistent(format!(
        "{path} is \"{}\", which has a different meaning in your address book: the signed data has {signed}. If \
         the desk simply uses different names, request the settlement's proof, which contains no names",
        truncate_for_display(name)
    ))
}

fn format_time(time: LogTime) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time.unix_millis().min(RFC3339_TIME_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

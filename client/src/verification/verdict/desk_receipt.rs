//! Verifies the `settlement` field of a desk's receipt, which is the desk's unsigned description of the settlement.
//!
//! The receipt proves only the settlement's last event. Claims about earlier events are checked against
//! `earlier_transactions`. Older desks omit that field, in which case the proposer's reference is checked against the
//! nonce of the terms.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use ledger::transaction::ReceivedTransaction;
use ledger::{
    AssetType, EventKind, Intent, Leg, LogTime, Party, Sequence, SettlementEvent, SettlementReference, Terms,
};
use serde_json::{Value, json};

use super::readable::{compare, contradiction, cut, unknown};
use super::{InvalidFile, ProofVerdict, ProvedSettlement, VerifiedFile, VerifiedTransaction, content};
use crate::transaction::address_book::AddressBook;
use crate::transaction::amount::with_decimals;
use crate::verification::proof::{TrustedPolicies, checked_alone};

/// The latest Unix time, in milliseconds, that RFC 3339 can represent.
const TIME_MS_MAX: u64 = 253_402_300_799_999;

/// Checks the `settlement` field against the verified data, and makes that settlement the file's subject.
pub(super) fn check(
    file: &mut VerifiedFile,
    claimed: &Value,
    earlier: Option<&Value>,
    policies: &TrustedPolicies<'_>,
    book: &AddressBook,
) -> Result<(), InvalidFile> {
    let Some(last) = file.transactions.last() else { return Ok(()) };
    let earlier = earlier_events(earlier, last, policies)?;
    let is_claimed = |it: &ProvedSettlement| match it.terms {
        Some(terms) => claimed["terms"].as_str().is_some_and(|text| text.eq_ignore_ascii_case(&terms.to_string())),
        None => claimed["terms"].is_null() && it.references.iter().any(|(_, it)| claimed["reference"] == it.as_str()),
    };
    let mut fault = None;
    for (place, found) in file.settlements.iter().enumerate().filter(|(_, it)| is_claimed(it)) {
        let settlement = with_proposals(found, last, &earlier)?;
        let mut claims = ClaimChecker {
            file,
            last,
            settlement: &settlement,
            earlier: &earlier,
            book,
            notes: UnverifiedClaims::default(),
        };
        match claims.check(claimed) {
            Ok(()) => {
                let (caveats, unchecked) = (claims.notes.caveats.clone(), claims.notes.into_sentences());
                file.caveats = caveats;
                file.subject = Some(settlement.id);
                file.unchecked.extend(unchecked);
                file.settlements[place] = settlement;
                return Ok(());
            }
            Err(found) => fault = fault.or(Some(found)),
        }
    }
    let member = if claimed["terms"].is_null() { "reference" } else { "terms" };
    Err(fault.unwrap_or_else(|| InvalidFile::Contradiction {
        member: format!("settlement.{member}"),
        claimed: cut(&claimed[member].to_string()),
        signed: "no such settlement".to_owned(),
    }))
}

/// Verifies the signatures of the `earlier_transactions`, and returns the events of each. This does not prove that the
/// transactions committed.
fn earlier_events(
    member: Option<&Value>,
    last: &VerifiedTransaction,
    policies: &TrustedPolicies<'_>,
) -> Result<Vec<Vec<SettlementEvent>>, InvalidFile> {
    let Some(member) = member else { return Ok(Vec::new()) };
    let unreadable =
        || InvalidFile::Unreadable("its field \"earlier_transactions\" is not a list of transactions".to_owned());
    let events = |item: &Value| {
        let bytes = content::hexadecimal("earlier_transactions", item)?;
        let received = ReceivedTransaction::decode(&bytes).ok().ok_or_else(unreadable)?;
        let checked = checked_alone(&received, &last.receipt.head.head, policies, None);
        checked.map_err(|fault| InvalidFile::Transaction { transaction: received.id(), fault })?;
        Ok(SettlementEvent::of(received.id(), Sequence::default(), &received.transaction().body))
    };
    member.as_array().ok_or_else(unreadable)?.iter().map(events).collect()
}

/// Adds the legs and references of the proposals whose funds the last transaction spends, and which have therefore committed.
fn with_proposals(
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
        let mut own = events.iter().filter(|event| event.terms.is_some() && event.terms == found.terms).peekable();
        if own.peek().is_none() {
            return Err(InvalidFile::Inconsistent(
                "one of its earlier transactions belongs to a different settlement".to_owned(),
            ));
        }
        for event in own {
            if inputs.iter().any(|input| input.origin.transaction == event.transaction) {
                settlement.learn(event);
            } else if settlement.legs.is_empty() {
                // the terms id commits to the legs, so they are authentic even if this transaction never committed
                settlement.legs.clone_from(&event.legs);
            }
        }
    }
    settlement.references.extend(found.references.iter().cloned());
    Ok(settlement)
}

/// The desk's claims that the signed data does not confirm.
#[derive(Default)]
struct UnverifiedClaims {
    /// The desk's names for parties, where the local address book does not have those names.
    names: BTreeMap<String, Party>,
    members: Vec<String>,
    /// The claims that no file can prove, which [`VerifiedFile::unproved_claims`] therefore omits.
    caveats: Vec<String>,
}

impl UnverifiedClaims {
    fn add(&mut self, what: impl Into<String>) {
        let what = what.into();
        if !self.members.contains(&what) {
            self.members.push(what);
        }
    }

    fn add_caveat(&mut self, what: &str) {
        self.add(what);
        self.caveats.push(sentence(what));
    }

    fn into_sentences(self) -> Vec<String> {
        let names = self.names.iter().map(|(name, party)| format!("that \"{}\" is {}", cut(name), party.address()));
        names.chain(self.members).map(|what| sentence(&what)).collect()
    }
}

struct ClaimChecker<'a> {
    file: &'a VerifiedFile,
    last: &'a VerifiedTransaction,
    settlement: &'a ProvedSettlement,
    earlier: &'a [Vec<SettlementEvent>],
    book: &'a AddressBook,
    notes: UnverifiedClaims,
}

impl ClaimChecker<'_> {
    fn check(&mut self, claimed: &Value) -> Result<(), InvalidFile> {
        // check the legs first, because they map the desk's names to parties
        if let Some(legs) = claimed.get("legs") {
            self.legs(legs)?;
        }
        let settlement = self.settlement;
        for (name, value) in claimed.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null()) {
            let path = format!("settlement.{name}");
            match name.as_str() {
                "legs" | "terms" => {}
                "status" => self.status(&path, value, !claimed["expires_at"].is_null())?,
                "kind" if settlement.terms.is_some() && settlement.event != EventKind::Paid => {
                    compare(&path, value, &json!("swap"))?
                }
                "kind" if settlement.event == EventKind::Issued => compare(&path, value, &json!("issue"))?,
                "kind" => compare(&path, value, &json!("payment"))?,
                "reference" => self.reference(&path, value, None)?,
                "references" => self.references(&path, value)?,
                "transaction" => compare(&path, value, &json!(settlement.transaction.to_string()))?,
                "time" => compare(&path, value, &json!(time_text(settlement.time)))?,
                "expires_at" => self.expiry(&path, value)?,
                "batch" => self.batch(&path, value)?,
                "position" => self.position(&path, value)?,
                "warnings" if value.as_array().is_some_and(Vec::is_empty) => {}
                "warnings" => self.notes.add(format!("the warnings {}", cut(&value.to_string()))),
                "from_state" => compare(&path, value, &json!(false))?,
                _ => return Err(unknown(&path)),
            }
        }
        Ok(())
    }

    /// Checks the claimed status. A desk includes an expiry if and only if funds are locked.
    fn status(&mut self, path: &str, claimed: &Value, has_expiry: bool) -> Result<(), InvalidFile> {
        let count = |is_lock| {
            self.events()
                .filter(|it| (it.kind == EventKind::Proposed) == is_lock)
                .map(|it| it.allocations.len())
                .sum::<usize>()
        };
        let may_be_locked = has_expiry && (self.earlier.is_empty() || count(true) > count(false));
        match (self.settlement.state, claimed.as_str()) {
            (ProofVerdict::Proposed, Some("unknown")) if !has_expiry => self.notes.add("that the proposal has ended"),
            (ProofVerdict::Proposed, Some("open")) => self.notes.add_caveat("that funds are still locked"),
            (state, Some("open")) if state != ProofVerdict::Settled && may_be_locked => {
                self.notes.add("that funds are still locked")
            }
            (state, _) => compare(path, claimed, &json!(state.name()))?,
        }
        Ok(())
    }

    /// Checks the claimed desk cursor, which encodes the event's log position. Since commit 192cb2b7, desks append the
    /// digit 1 and a hash of the transaction id and time.
    fn position(&self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        let settlement = self.settlement;
        let time = (settlement.event != EventKind::Proposed).then_some(settlement.time);
        let hash = blake3::hash(&ledger::identifier::canonical_bytes(&(settlement.transaction, time)));
        let tag = hash.as_bytes().first_chunk().copied().map(u64::from_le_bytes).unwrap_or_default();
        let events = self.last.events.iter().filter(|it| {
            it.terms == settlement.terms && (it.terms.is_some() || it.references == settlement.references)
        });
        let places = events.map(|event| u128::from(event.sequence.get()) << u16::BITS | u128::from(event.number));
        let forms: Vec<Value> = places
            .flat_map(|place| [place.to_string().into(), format!("{}{tag:020}", place * 10 + 1).into()])
            .collect();
        if forms.contains(claimed) { Ok(()) } else { Err(contradiction(path, claimed, &json!(forms.last()))) }
    }

    fn batch(&mut self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        let (head, record) = (&self.last.receipt.head.head, &self.last.receipt.record);
        let newest = head.batch.saturating_sub(u64::from(record.log_time < head.log_time));
        let batch = claimed.as_u64().filter(|batch| (1..=newest).contains(batch));
        let batch = batch.ok_or_else(|| contradiction(path, claimed, &json!(format!("1 to {newest}"))))?;
        // each later batch in the same millisecond contains at least one later transaction, unless it is a
        // configuration change
        let is_plausible = record.log_time < head.log_time
            || head.batch - batch < head.size.get().saturating_sub(record.sequence.get());
        let what = format!("that the batch is {batch}");
        if is_plausible {
            self.notes.add_caveat(&what)
        } else {
            self.notes.add(what)
        }
        Ok(())
    }

    fn expiry(&mut self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        if self.settlement.state == ProofVerdict::Settled {
            return Err(contradiction(path, claimed, &Value::Null));
        }
        let mut locked = self.events().flat_map(|event| &event.allocations).map(|(_, it)| time_text(it.expires_at));
        let is_known = locked.any(|time| *claimed == time);
        drop(locked);
        if is_known {
            return Ok(());
        }
        // an older desk may know of funds that other transactions have locked, and gives the earliest expiry
        let own = self.settlement.allocations.iter().map(|it| it.expires_at).min().map(time_text);
        let is_possible =
            |text: &str| humantime::parse_rfc3339(text).is_ok() && own.as_deref().is_none_or(|own| text < own);
        if !self.earlier.is_empty() || !claimed.as_str().is_some_and(is_possible) {
            return Err(contradiction(path, claimed, &json!(own)));
        }
        self.notes.add(format!("the expiry {}", cut(&claimed.to_string())));
        Ok(())
    }

    /// All events of the terms, committed or only signed.
    fn events(&self) -> impl Iterator<Item = &SettlementEvent> {
        let all = self.earlier.iter().flatten().chain(&self.last.events);
        all.filter(|event| event.terms.is_some() && event.terms == self.settlement.terms)
    }

    fn legs(&mut self, claimed: &Value) -> Result<(), InvalidFile> {
        let (settlement, items) = (self.settlement, claimed.as_array().map_or(&[][..], Vec::as_slice));
        let path = |index: usize| format!("settlement.legs[{index}]");
        if settlement.legs.is_empty() {
            self.notes.add("the legs, other than the funds that returned: the file does not include the proposal");
            return settlement.allocations.iter().try_for_each(|locked| {
                let index = usize::from(locked.leg);
                let leg =
                    Leg { payer: locked.payer, receiver: locked.payer, asset: locked.asset, quantity: locked.quantity };
                self.leg(&path(index), items.get(index).unwrap_or(&Value::Null), &leg, false)
            });
        }
        if items.len() != settlement.legs.len() {
            return Err(contradiction("settlement.legs", claimed, &json!(format!("{} legs", settlement.legs.len()))));
        }
        let mut legs = items.iter().zip(&settlement.legs).enumerate();
        legs.try_for_each(|(index, (claimed, leg))| self.leg(&path(index), claimed, leg, true))
    }

    fn leg(&mut self, path: &str, claimed: &Value, leg: &Leg, knows_receiver: bool) -> Result<(), InvalidFile> {
        for (name, value) in claimed.as_object().ok_or_else(|| contradiction(path, claimed, &json!("a leg")))? {
            let path = format!("{path}.{name}");
            match name.as_str() {
                "payer" => self.party(&path, value, leg.payer)?,
                "receiver" if knows_receiver => self.party(&path, value, leg.receiver)?,
                "receiver" => {}
                "amount" => self.amount(&path, value, leg)?,
                "asset" if value.as_str().and_then(|it| AddressBook::default().asset(it).ok()) == Some(leg.asset) => {}
                "asset" => return Err(contradiction(&path, value, &json!(leg.asset.to_string()))),
                "minor_units" => compare(&path, value, &json!(leg.quantity.to_string()))?,
                _ => return Err(unknown(&path)),
            }
        }
        Ok(())
    }

    /// Checks a claimed amount of the form `1000.50 USD` or `1000.50 USD@ISSUER` against a leg.
    fn amount(&mut self, path: &str, claimed: &Value, Leg { asset, quantity, .. }: &Leg) -> Result<(), InvalidFile> {
        let (number, rest) = claimed.as_str().and_then(|text| text.split_once(' ')).unwrap_or_default();
        let (symbol, issuer) = rest.split_once('@').map_or((rest, None), |(symbol, issuer)| (symbol, Some(issuer)));
        let proved = self.file.description(asset).ok().map(|first| first.description.decimals);
        let written = number.split_once('.').and_then(|(_, fraction)| u8::try_from(fraction.len()).ok());
        if number != with_decimals(quantity, proved.or(written).unwrap_or_default()) || symbol != asset.symbol.as_str()
        {
            let signed = match proved {
                Some(decimals) => format!("{} {}", with_decimals(quantity, decimals), asset.symbol),
                None => format!("{quantity} minor units of {}", asset.symbol),
            };
            return Err(contradiction(path, claimed, &json!(signed)));
        }
        if proved.is_none() {
            self.notes.add(format!("that {symbol} has {} decimals", written.unwrap_or_default()));
        } else if written.is_some() && self.file.decimals(self.settlement, asset).is_err() {
            self.notes
                .add(format!("that the amount of {symbol} was meant with the decimals that its issuer gave it later"));
        }
        match issuer {
            Some(issuer) => self.party(path, &json!(issuer), asset.issuer),
            None => self.symbol(path, asset),
        }
    }

    fn symbol(&self, path: &str, asset: &AssetType) -> Result<(), InvalidFile> {
        match self.book.asset(asset.symbol.as_str()) {
            Ok(known) if known != *asset => Err(misnamed(path, asset.symbol.as_str(), &asset.to_string())),
            Ok(_) | Err(_) => Ok(()),
        }
    }

    fn party(&mut self, path: &str, claimed: &Value, party: Party) -> Result<(), InvalidFile> {
        let differs = || contradiction(path, claimed, &json!(party.address()));
        let text = claimed.as_str().ok_or_else(differs)?;
        if let Ok(written) = text.parse::<Party>() {
            return if written == party { Ok(()) } else { Err(differs()) };
        }
        if let Some((_, known)) = self.book.entry(text) {
            return if known == party { Ok(()) } else { Err(misnamed(path, text, &party.address())) };
        }
        // a desk has one name for each party
        let is_confused = self.notes.names.iter().any(|(name, named)| (name == text) != (*named == party));
        if is_confused || AddressBook::valid_name(text).is_err() {
            return Err(differs());
        }
        self.notes.names.insert(text.to_owned(), party);
        Ok(())
    }

    fn references(&mut self, path: &str, claimed: &Value) -> Result<(), InvalidFile> {
        let items = claimed.as_array().ok_or_else(|| contradiction(path, claimed, &json!("a list")))?;
        for (index, item) in items.iter().enumerate() {
            let mut names = item.as_object().into_iter().flatten().map(|(name, _)| name);
            if let Some(name) = names.find(|name| !matches!(name.as_str(), "party" | "reference")) {
                return Err(unknown(&format!("{path}[{index}].{name}")));
            }
            self.reference(&format!("{path}[{index}]"), &item["reference"], item.get("party"))?;
        }
        let is_listed = |given: &SettlementReference| items.iter().any(|item| item["reference"] == given.as_str());
        match self.settlement.references.iter().find(|(_, given)| !is_listed(given)) {
            Some((_, given)) => Err(contradiction(path, claimed, &json!(given.as_str()))),
            None => Ok(()),
        }
    }

    fn reference(&mut self, path: &str, claimed: &Value, party: Option<&Value>) -> Result<(), InvalidFile> {
        let uncheckable = || InvalidFile::Uncheckable {
            member: format!("the reference {} ({path})", cut(&claimed.to_string())),
            why: "no transaction in the file contains it. Download the file again, or download the settlement's proof"
                .to_owned(),
        };
        let given: SettlementReference = claimed.as_str().and_then(|text| text.parse().ok()).ok_or_else(uncheckable)?;
        let settlement = self.settlement;
        let with_it = |references: &[(Party, SettlementReference)]| -> Vec<Party> {
            references.iter().filter(|(_, it)| *it == given).map(|(party, _)| *party).collect()
        };
        let mut givers = with_it(&settlement.references);
        // a desk records a queued sale under a derived reference, and the nonce of the terms confirms the seller's
        // original reference
        let offer = format!("{} (offer ", given.as_str());
        let is_committed =
            !givers.is_empty() || settlement.references.iter().any(|(_, it)| it.as_str().starts_with(&offer));
        for event in self.events() {
            givers.extend(with_it(&event.references));
            let has_made_nonce = |party: &Party| Terms::referenced(Vec::new(), party, &given).nonce == event.nonce;
            givers.extend(event.parties().filter(has_made_nonce));
        }
        if givers.is_empty() && !settlement.legs.is_empty() {
            return Err(uncheckable());
        }
        if !is_committed {
            let what = if givers.is_empty() { "the reference" } else { "that the ledger has recorded the reference" };
            self.notes.add(format!("{what} {}", cut(&claimed.to_string())));
        }
        let Some(party) = party else { return Ok(()) };
        let mut checked = Ok(());
        for giver in givers {
            checked = self.party(path, party, giver);
            if checked.is_ok() {
                break;
            }
        }
        checked
    }
}

fn sentence(what: &str) -> String {
    format!("the desk's claim in the file: {what}")
}

fn misnamed(path: &str, name: &str, signed: &str) -> InvalidFile {
    InvalidFile::Inconsistent(format!(
        "{path} is \"{}\", which has a different meaning in your address book: the signed data has {signed}. If \
         the desk simply uses different names, request the settlement's proof, which contains no names",
        cut(name)
    ))
}

fn time_text(time: LogTime) -> String {
    let time = UNIX_EPOCH + Duration::from_millis(time.unix_millis().min(TIME_MS_MAX));
    humantime::format_rfc3339_millis(time).to_string()
}

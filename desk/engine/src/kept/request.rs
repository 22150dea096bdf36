//! Instructions to keep and their amendments: as callers write them, and what they have to meet.

use ledger::{Leg, Party, Quantity, SettlementReference};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use super::Day;
use super::calendar::SettlementDate;
use super::entry::{Approval, KeptAction, KeptDetails, KeptEntry};
use super::offer::TRADE_REFERENCE_BYTES_MAX;
use super::settings::amount_from_zero;
use crate::caller::Caller;
use crate::error::{EngineError, parsed};
use crate::instruction::{FurtherReferences, Instruction, InstructionAction};
use crate::references::forms;
use crate::swap::swap_signers;

/// The most minor units of a leg, so that the sums of a day fit into 128 bits.
pub(super) const QUANTITY_MAX: Quantity = Quantity::new(10_i128.pow(30));
/// Unless it says otherwise, an instruction is tried for so many days after its date.
const DAYS_TRIED: u32 = 30;
/// How far a date may be ahead, in days. A later one is mistyped.
const DAYS_AHEAD_MAX: u32 = 3_660;
pub(super) const USUAL_PRIORITY: u8 = 5;

/// An instruction that the desk keeps until it can settle.
///
/// * `pay`: `counterparty`, `deliver`.
/// * `issue`: `deliver`, and `counterparty` unless the issuer keeps it.
/// * `trade`: `counterparty`, `deliver`, `receive`, and perhaps `common_reference` and `tolerance`. It is one firm's side, and waits
///   for the other's.
/// * `swap`: `counterparty`, `deliver`, `receive`, and perhaps `counterparty_reference`. It is both sides.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(as = InstructionToKeep, examples(json!({
    "action": "trade", "reference": "K-1", "party": "alice", "counterparty": "bob", "deliver": "1000.50 USD", "receive": "5 BOND"
})))]
pub struct KeptRequest {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub action: KeptAction,
    /// The party that acts: a name, an address or 64 hexadecimal digits.
    pub party: String,
    /// The party's own name for it: up to 140 bytes, of a trade up to 88.
    pub reference: String,
    /// The other party.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    /// What the party gives, such as `1000.50 USD`.
    pub deliver: String,
    /// What the party gets.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    /// With `swap`: the counterparty's reference, if it is not `reference`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty_reference: Option<String>,
    /// With `trade`: a reference that both firms know. It decides among equal trades.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_reference: Option<String>,
    /// With `trade`, for the party that pays the cash: by how much the seller's amount may differ, such as `25.00 USD`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<String>,
    /// The first day on which it may settle, in the desk's time zone, such as `2027-03-31`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlement_date: Option<String>,
    /// The last day on which it is tried. The default is 30 days after its date, or after today if that is later.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_day: Option<String>,
    /// From 1, which gets funds first, to 9. The default is 5.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 9)]
    pub priority: Option<u8>,
    /// Whether it begins on hold.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    #[schema(required = false)]
    pub hold: bool,
    /// The file that brings it.
    #[serde(skip)]
    pub file: Option<u64>,
    /// Whether it needs an approval whatever its amount, as a part of something larger.
    #[serde(skip)]
    pub needs_approval: bool,
}

impl KeptRequest {
    /// An instruction without a counterparty and without any option.
    pub fn new(action: KeptAction, party: String, reference: String, deliver: String) -> Self {
        Self {
            action,
            party,
            reference,
            counterparty: None,
            deliver,
            receive: None,
            counterparty_reference: None,
            common_reference: None,
            tolerance: None,
            settlement_date: None,
            last_day: None,
            priority: None,
            hold: false,
            file: None,
            needs_approval: false,
        }
    }

    /// As its refusal is recorded.
    pub(super) fn as_instruction(&self) -> Instruction {
        Instruction {
            action: match self.action {
                KeptAction::Pay => InstructionAction::Pay,
                KeptAction::Issue => InstructionAction::Issue,
                KeptAction::Trade => InstructionAction::Propose,
                KeptAction::Swap => InstructionAction::Swap,
            },
            party: self.party.clone(),
            reference: Some(self.reference.clone()),
            counterparty: self.counterparty.clone(),
            deliver: Some(self.deliver.clone()),
            receive: self.receive.clone(),
            expires_in: None,
            counterparty_reference: self.counterparty_reference.clone(),
            terms: None,
            earlier_references: Vec::new(),
            further: FurtherReferences::default(),
        }
    }
}

/// New values of a kept instruction, written as when it was kept. What is left out stays. An empty text removes what is optional.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({ "priority": 1 })))]
#[expect(missing_docs, reason = "they are those of an instruction")]
pub struct Amendment {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub common_reference: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tolerance: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub settlement_date: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_day: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(minimum = 1, maximum = 9)]
    pub priority: Option<u8>,
}

impl Day {
    /// Reads an instruction, and checks that the caller may act for its parties. A trial records nothing.
    pub(super) async fn read_request(
        &self,
        caller: &dyn Caller,
        request: &KeptRequest,
        is_trial: bool,
    ) -> Result<(SettlementReference, KeptDetails), EngineError> {
        let (action, party) = (request.action, self.names.party("party", &request.party)?);
        caller.may_act_for(&party)?;
        self.names.signer(&party)?;
        let counterparty = match (&request.counterparty, action) {
            (Some(text), _) => self.names.party("counterparty", text)?,
            (None, KeptAction::Issue) => party,
            (None, _) => return Err(Problem::bad_request("counterparty", "is missing").into()),
        };
        let reference = self.references.own(party, &forms("reference", &request.reference)?).await?;
        if action == KeptAction::Trade && reference.as_str().len() > TRADE_REFERENCE_BYTES_MAX {
            let why = format!("has at most {TRADE_REFERENCE_BYTES_MAX} bytes in a trade that is kept");
            return Err(Problem::bad_request("reference", why).into());
        }
        let counterparty_reference = match (&request.counterparty_reference, action) {
            (theirs, KeptAction::Swap) => {
                swap_signers(&self.names, caller, [party, counterparty])?;
                let theirs = forms("counterparty_reference", theirs.as_ref().unwrap_or(&request.reference))?;
                Some(self.references.own(counterparty, &theirs).await?)
            }
            (None, _) => None,
            (Some(_), _) => {
                let why = "is only for `swap`. A `trade` takes `common_reference`";
                return Err(Problem::bad_request("counterparty_reference", why).into());
            }
        };
        let blank = KeptDetails {
            action,
            deliver: self.read_leg("deliver", &request.deliver, [party, counterparty], is_trial).await?,
            receive: None,
            counterparty_reference,
            common_reference: None,
            date: None,
            last_day: None,
            priority: USUAL_PRIORITY,
            tolerance: None,
        };
        let KeptRequest { receive, common_reference, tolerance, settlement_date, last_day, priority, .. } =
            request.clone();
        let rest = Amendment {
            receive,
            common_reference,
            tolerance,
            settlement_date,
            last_day,
            priority,
            ..Amendment::default()
        };
        Ok((reference, self.read_amendment(blank, &rest, is_trial).await?))
    }

    pub(super) async fn read_amendment(
        &self,
        mut details: KeptDetails,
        amendment: &Amendment,
        is_trial: bool,
    ) -> Result<KeptDetails, Problem> {
        let party = details.party();
        if let Some(text) = &amendment.counterparty {
            let other = self.names.party("counterparty", text)?;
            if details.action == KeptAction::Swap && other != details.counterparty() {
                return Err(Problem::bad_request("counterparty", "of a swap stays: cancel it, and keep a new one"));
            }
            details.deliver.receiver = other;
            details.receive.iter_mut().for_each(|leg| leg.payer = other);
        }
        let (other, cash_before) = (details.counterparty(), details.deliver.asset);
        if let Some(text) = &amendment.deliver {
            details.deliver = self.read_leg("deliver", text, [party, other], is_trial).await?;
        }
        if let Some(text) = &amendment.receive {
            details.receive = Some(self.read_leg("receive", text, [other, party], is_trial).await?);
        }
        if let Some(text) = &amendment.common_reference {
            let read = |text| forms("common_reference", text).map(|forms| forms.plain().clone());
            details.common_reference = filled(text).map(read).transpose()?;
        }
        let mut tolerated = details.tolerance.map(|most| (cash_before, most));
        if let Some(text) = &amendment.tolerance {
            tolerated = match filled(text) {
                Some(text) => Some(amount_from_zero(&self.assets, "tolerance", text).await?),
                None => None,
            };
        }
        if tolerated.is_some_and(|(asset, _)| !details.is_purchase() || asset != details.deliver.asset) {
            return Err(Problem::bad_request("tolerance", "is an amount of the cash that the party pays in a `trade`"));
        }
        details.tolerance = tolerated.map(|(_, most)| most);
        for (field, text, date) in [
            ("settlement_date", &amendment.settlement_date, &mut details.date),
            ("last_day", &amendment.last_day, &mut details.last_day),
        ] {
            if let Some(text) = text {
                *date = filled(text).map(|text| parsed(field, text)).transpose()?;
            }
        }
        details.priority = amendment.priority.unwrap_or(details.priority);
        self.check_form(&details).map(|()| details)
    }

    async fn read_leg(
        &self,
        field: &str,
        text: &str,
        [payer, receiver]: [Party; 2],
        is_trial: bool,
    ) -> Result<Leg, Problem> {
        if self.assets.refresh(Some(text)).await?.is_some() {
            let why =
                "names an asset that has neither been described nor issued: check it, or let its issuer describe it";
            return Err(Problem::bad_request(field, why));
        }
        let (asset, quantity) = self.assets.read(field, text, is_trial).await?;
        match quantity <= QUANTITY_MAX {
            true => Ok(Leg { payer, receiver, asset, quantity }),
            false => Err(Problem::bad_request(field, "has more than 10^30 minor units, which cannot be kept")),
        }
    }

    fn check_form(&self, details: &KeptDetails) -> Result<(), Problem> {
        let KeptDetails { action, deliver, receive, date, last_day, priority, .. } = *details;
        let (is_issue, has_two_legs) =
            (action == KeptAction::Issue, matches!(action, KeptAction::Trade | KeptAction::Swap));
        let is_local = receive.filter(|receive| self.names.is_own(&receive.payer));
        let cannot_swap = is_local.is_some_and(|receive| !self.settler.can_swap([deliver.asset, receive.asset]));
        let faults = [
            (!is_issue && deliver.payer == deliver.receiver, "counterparty", "is the party itself"),
            (
                is_issue && deliver.asset.issuer != deliver.payer,
                "deliver",
                "is an asset that only another party can issue",
            ),
            (has_two_legs && receive.is_none(), "receive", "is missing. A delivery free of payment is `pay`"),
            (!has_two_legs && receive.is_some(), "receive", "is only for `trade` and `swap`"),
            (receive.is_some_and(|it| it.asset == deliver.asset), "receive", "is the same asset as `deliver`"),
            (
                action != KeptAction::Trade && details.common_reference.is_some(),
                "common_reference",
                "is only for `trade`",
            ),
            (!(1..=9).contains(&priority), "priority", "is a number from 1 to 9"),
            (last_day.is_some_and(|last| Some(last) < date), "last_day", "is before `settlement_date`"),
            (cannot_swap, "deliver", "cannot be swapped with the strategy `split`: use `propose` and `accept`"),
        ];
        let fault = faults.into_iter().find(|(is_wrong, ..)| *is_wrong);
        fault.map_or(Ok(()), |(_, field, why)| Err(Problem::bad_request(field, why)))
    }

    /// Derives what follows from an entry's new details, and checks that the caller may ask for them today.
    pub(super) fn complete(
        &self,
        caller: &dyn Caller,
        entry: &mut KeptEntry,
        today: SettlementDate,
    ) -> Result<(), Problem> {
        let (rules, details) = (self.gate.rules(), &entry.details);
        for (field, date) in [("settlement_date", details.date), ("last_day", details.last_day)] {
            if date > Some(today.plus(DAYS_AHEAD_MAX)) {
                return Err(Problem::bad_request(field, "is more than ten years ahead"));
            }
        }
        if details.last_day.is_some_and(|last| last < today) {
            return Err(Problem::bad_request("last_day", format!("is over: today is {today} in {}", rules.zone)));
        }
        entry.last_day = details.last_day.unwrap_or(details.date.unwrap_or(today).max(today).plus(DAYS_TRIED));
        let usual = rules.tolerances.get(&(details.party(), details.deliver.asset)).filter(|_| details.is_purchase());
        entry.tolerance = details.tolerance.or(usual.copied()).unwrap_or(Quantity::ZERO);
        entry.is_remote = !self.names.is_own(&details.counterparty());
        let (signers, legs) = (details.signers(), entry.legs_at_most());
        signers.iter().try_for_each(|party| caller.may_deliver(party, &legs))?;
        if entry.approval != Approval::NotNeeded || signers.iter().any(|party| rules.needs_approval(party, &legs)) {
            entry.approval = Approval::Awaited;
        }
        if !entry.authors.iter().any(|author| author == caller.name()) {
            entry.authors.push(caller.name().to_owned());
        }
        Ok(())
    }
}

fn filled(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.trim().is_empty())
}

//! The request format of immediate instructions, which the desk executes at once instead of queueing them.

use std::time::Duration;

use client::ReferenceForms;
use client::internal::check_not_after;
use ledger::{Limits, LogTime, SettlementReference};
use proto::Problem;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use crate::base::expiry::parse_expiry_duration;
use crate::model::reference_forms::parse_reference_forms;

/// How long a proposal stays open by default.
const DEFAULT_EXPIRY: Duration = Duration::from_secs(3_600);

/// The action that an instruction performs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = Action)]
#[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
pub enum InstructionAction {
    Pay,
    Issue,
    Propose,
    Accept,
    Reject,
    Withdraw,
    Swap,
    Hold,
    Capture,
    Transfer,
    Redeem,
}

/// An instruction to execute immediately. Each action uses the following fields:
///
/// * `pay`: `reference`, `counterparty`, `deliver`.
/// * `issue`: `reference`, `deliver`, and `counterparty` unless the issuer is the receiver.
/// * `swap`: `reference`, `counterparty`, `deliver`, `receive`, and optionally `counterparty_reference`. The desk signs
///   for both parties, and the swap settles in one transaction.
/// * `propose`: `reference`, `counterparty`, `deliver`, `receive`, and optionally `expires_in`.
/// * `accept`: `reference`, and either `terms` or `counterparty`, `deliver` and `receive`.
/// * `reject`: `terms`, or `counterparty` and its `reference`.
/// * `withdraw`: `terms`, or the `reference` of the proposal.
/// * `hold`: `reference`, `counterparty`, `deliver`, and optionally `expires_in`. Only the counterparty can capture the
///   funds. `reject` and `withdraw` release them.
/// * `capture`: `reference`, and either `terms` or `counterparty`. Optionally `receive`, which returns the rest of the
///   hold to its payer, and `legs`, which settle in the same transaction.
/// * `transfer`: `reference` and `legs`. The desk signs for every payer, and all legs settle in one transaction.
/// * `redeem`: `reference` and `deliver`. The issuer destroys that amount of its own funds.
///
/// Every action also takes `not_after`.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({
    "action": "pay", "reference": "T-1", "party": "alice", "counterparty": "bob", "deliver": "1000.50 USD"
})))]
pub struct Instruction {
    #[expect(missing_docs, reason = "comments would enter the OpenAPI document")]
    pub action: InstructionAction,
    /// The party that acts: a name, an address or 64 hexadecimal digits.
    pub party: String,
    /// The party's own id for the settlement, up to 140 bytes. It is part of the transaction, and settles only once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// The other party.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty: Option<String>,
    /// The amount that the party delivers, such as `1000.50 USD` or `5 BOND@bob`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deliver: Option<String>,
    /// The amount that the party receives.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub receive: Option<String>,
    /// How long a proposal or hold stays open, such as `90s`. The default is `1h`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub expires_in: Option<String>,
    /// With `accept`, `capture` and `swap`: the counterparty's reference, if it differs from `reference`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub counterparty_reference: Option<String>,
    /// The id of proposed terms, which identifies all their legs.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub terms: Option<String>,
    /// With `transfer`: 1 to 64 payments. With `capture`: up to 63.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub legs: Option<Vec<InstructionLeg>>,
    /// The time from which the instruction can no longer take effect, such as `2027-03-31T16:00:00Z`. It may be up to
    /// 30 days ahead. Send the same time in every repeat.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub not_after: Option<String>,
    /// The references that older desk versions derived from the same file line. If the party has already used one of
    /// them, it is used instead of `reference`.
    #[serde(skip)]
    pub legacy_references: Vec<String>,
    /// Additional references, which only a file line can set.
    #[serde(skip)]
    pub additional_references: AdditionalReferences,
}

/// One payment of a transfer or capture.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize, Serialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct InstructionLeg {
    /// The party that pays, whose key the desk must hold. The default is the instruction's `party`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payer: Option<String>,
    /// The party that receives.
    pub receiver: String,
    /// The amount, such as `1000.50 USD`.
    pub amount: String,
}

/// The identifiers that an instruction has in addition to its reference. By default there are none.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AdditionalReferences {
    /// A second reference that the instruction also consumes.
    pub(crate) second_reference: Option<SettlementReference>,
    /// A second reference that is consumed for the counterparty of a swap.
    pub(crate) counterparty_second_reference: Option<SettlementReference>,
    /// The nonce of earlier terms that the instruction proposes again.
    pub(crate) terms_nonce: Option<u64>,
}

impl Instruction {
    /// Returns the legs, cut off just beyond the limit so that an oversized list is refused quickly.
    pub(crate) fn legs(&self) -> impl Iterator<Item = &InstructionLeg> {
        self.legs.iter().flatten().take(Limits::V1.legs_max + 1)
    }

    /// Returns the time from which the instruction must not commit.
    pub(crate) fn not_after(&self, now: LogTime) -> Result<Option<LogTime>, Problem> {
        let Some(text) = &self.not_after else { return Ok(None) };
        let invalid = |reason: &str| Problem::bad_request("not_after", reason);
        let time: jiff::Timestamp = text
            .trim()
            .parse()
            .map_err(|_fault| invalid("must be a time with a time zone, such as 2027-03-31T16:00:00Z"))?;
        let time = LogTime::from_unix_millis(time.as_millisecond().try_into().unwrap_or_default());
        check_not_after(time, now).map(|()| Some(time)).map_err(invalid)
    }

    /// Fails if an optional field outside `allowed` is set, because the instruction's action would ignore that field.
    pub(crate) fn allow_only_fields(&self, allowed: &[&str]) -> Result<(), Problem> {
        let fields = [
            ("reference", self.reference.is_some()),
            ("counterparty", self.counterparty.is_some()),
            ("deliver", self.deliver.is_some()),
            ("receive", self.receive.is_some()),
            ("expires_in", self.expires_in.is_some()),
            ("counterparty_reference", self.counterparty_reference.is_some()),
            ("terms", self.terms.is_some()),
            // Generated clients send an empty list for an unset field.
            ("legs", self.legs().next().is_some()),
        ];
        match fields.into_iter().find(|(name, is_set)| *is_set && !allowed.contains(name)) {
            Some((name, _)) => Err(Problem::bad_request(
                name,
                format!("is not valid here: this instruction accepts {}", allowed.join(", ")),
            )),
            None => Ok(()),
        }
    }

    pub(crate) fn reference(&self) -> Result<ReferenceForms, Problem> {
        let stated_forms = parse_reference_forms("reference", required_field("reference", self.reference.as_deref())?)?;
        Ok(stated_forms.with_earlier(&self.legacy_references))
    }

    /// Returns the reference of the proposal being accepted, or of the other party of a swap.
    pub(crate) fn counterparty_reference(&self) -> Result<ReferenceForms, Problem> {
        self.counterparty_reference
            .as_deref()
            .map_or_else(|| self.reference(), |text| parse_reference_forms("counterparty_reference", text))
    }

    pub(crate) fn expires_in(&self) -> Result<Duration, Problem> {
        let Some(text) = &self.expires_in else { return Ok(DEFAULT_EXPIRY) };
        parse_expiry_duration(text).map_err(|reason| Problem::bad_request("expires_in", reason))
    }
}

pub(crate) fn required_field<'a>(field: &str, text: Option<&'a str>) -> Result<&'a str, Problem> {
    text.ok_or_else(|| Problem::bad_request(field, "is missing"))
}

//! The calls that applications make to the settlement API, and their results.
//!
//! Parties, assets and ids are stored as the strings used in the driver protocol, so a history does not depend on the
//! SDK's own types.

use std::fmt;

use conformance::{Failure, Response};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Value, from_value, json};

/// How long a driver (the process that runs the SDK under test) waits for further events, in milliseconds.
const EVENTS_WAIT_MS: u64 = 700;

/// One call to the settlement API. Each retry is recorded as a separate call.
#[derive(Debug, Clone, Serialize)]
pub struct SdkCall {
    /// The number of the process that made the call. A restarted process has a new number.
    pub process: u64,
    /// The logical time at which the call began. The logical clock advances with every request and response in the
    /// history.
    pub invoked: u64,
    /// The logical time at which the response arrived, on the same clock as `invoked`.
    pub answered: Option<u64>,
    /// The method and its arguments.
    pub request: SdkRequest,
    /// The call's result, or `None` if the process was killed before it responded.
    pub result: Option<SdkResult>,
}

/// A method of the settlement API.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "client::settle documents the methods")]
pub enum SdkMethod {
    Issue,
    Pay,
    Propose,
    Accept,
    Reject,
    Withdraw,
    Offer,
    Countersign,
    Complete,
    Wait,
    Lookup,
    Balances,
    Events,
    Cursor,
}

/// A request to the settlement API: a method and its arguments.
#[derive(Debug, Clone, Serialize)]
pub struct SdkRequest {
    /// The method to call.
    pub method: SdkMethod,
    /// The calling party. The SDK driver process also uses this string as the account name.
    pub party: String,
    /// The settlement's reference, or an empty string if the method takes none. Both parties to a trade use the same
    /// reference.
    pub reference: String,
    /// The payment, or both legs of the trade.
    pub transfers: Vec<SdkTransfer>,
    /// The optional arguments.
    #[serde(flatten)]
    pub options: SdkOptions,
}

/// The optional arguments of a settlement API call. The field names match the SDK driver's JSON protocol.
#[derive(Debug, Clone, Default, Serialize)]
pub struct SdkOptions {
    /// The log time from which the write must no longer commit, in milliseconds.
    pub not_after_ms: Option<u64>,
    /// The delay after which the application cancels the call, in milliseconds.
    pub cancel_after_ms: Option<u64>,
    /// How long a proposal or offer remains valid, in milliseconds.
    pub expires_in_ms: Option<u64>,
    /// The counterparty's swap message.
    pub message: Option<String>,
    /// The cursor after which events are read.
    pub after: Option<String>,
    /// The maximum number of events.
    pub limit: Option<u64>,
}

/// An amount that moves between two parties.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SdkTransfer {
    /// The party that pays.
    pub payer: String,
    /// The party that is paid.
    pub receiver: String,
    /// The amount that is paid.
    pub amount: SdkAmount,
}

/// A quantity of an asset.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SdkAmount {
    /// The asset's id.
    pub asset: String,
    /// The quantity in minor units, which the SDK driver sends as a JSON string.
    #[serde(deserialize_with = "integer_from_text")]
    pub minor_units: i128,
}

/// The result of a call.
#[derive(Debug, Clone, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum SdkResult {
    /// The settlement identified by the request's reference.
    Settlement(SdkSettlement),
    /// A lookup found no settlement.
    Unused,
    /// A swap message for the counterparty.
    Message(String),
    /// The party's balances.
    Balances(Vec<SdkBalance>),
    /// The party's next events.
    Events(Vec<SdkEvent>),
    /// The cursor at the end of the log.
    Cursor(String),
    /// The call failed or was cancelled.
    Error(Failure),
    /// The response does not have the format of the driver protocol.
    Malformed(String),
}

/// The state and details of a settlement, as the settlement API reports them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SdkSettlement {
    /// The settlement's state after `transaction`.
    pub state: SdkState,
    /// The id of the transaction that put the settlement in its current state.
    pub transaction: String,
    /// The batch that contains `transaction`.
    pub batch: Option<u64>,
    /// The id of a trade's terms.
    pub terms: Option<String>,
    /// The payment, or both legs of the trade.
    pub transfers: Vec<SdkTransfer>,
    /// The references that parties gave to the settlement.
    pub references: Vec<SdkReference>,
    /// Whether the call was a duplicate that returned a settlement created by an earlier call.
    pub repeat: bool,
}

/// The state of a settlement.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[expect(missing_docs, reason = "client::settle documents the states")]
pub enum SdkState {
    Proposed,
    Settled,
    Rejected,
    Withdrawn,
    Expired,
}

/// The reference by which a party identifies a settlement.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SdkReference {
    /// The party that chose the reference.
    pub party: String,
    /// The text of the reference.
    pub reference: String,
}

/// A party's holdings of one asset.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SdkBalance {
    /// The amount that the party can spend.
    pub available: SdkAmount,
    /// The amount locked in the party's open proposals.
    pub locked: SdkAmount,
}

/// An item of an event stream.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct SdkEvent {
    /// The settlement in its new state.
    pub settlement: SdkSettlement,
    /// The cursor after this event.
    pub cursor: String,
}

impl SdkMethod {
    pub(crate) const fn is_write(self) -> bool {
        !matches!(self, Self::Wait | Self::Lookup | Self::Balances | Self::Events | Self::Cursor)
    }
}

impl SdkRequest {
    /// A request without optional arguments.
    #[must_use]
    pub fn new(method: SdkMethod, party: &str, reference: &str, transfers: &[SdkTransfer]) -> Self {
        let (party, reference) = (party.to_owned(), reference.to_owned());
        Self { method, party, reference, transfers: transfers.to_vec(), options: SdkOptions::default() }
    }

    /// The transfer that the caller pays.
    pub(crate) fn outgoing_transfer(&self) -> Option<&SdkTransfer> {
        self.transfers.iter().find(|transfer| transfer.payer == self.party)
    }

    /// The receiver of the payment, or the other party to the trade.
    pub(crate) fn counterparty(&self) -> Option<&str> {
        self.outgoing_transfer().map(|transfer| transfer.receiver.as_str())
    }

    /// Encodes the request as JSON for the SDK driver process.
    pub(crate) fn to_json(&self) -> Value {
        let amount = |SdkTransfer { amount, .. }: &SdkTransfer| json!({ "asset": amount.asset, "minor_units": amount.minor_units.to_string() });
        let deliver = self.outgoing_transfer().map(amount);
        let content = match self.transfers.iter().find(|transfer| transfer.payer != self.party).map(amount) {
            _ if matches!(self.method, SdkMethod::Withdraw | SdkMethod::Wait) => Value::Null,
            _ if self.method == SdkMethod::Reject => json!({ "counterparty": self.counterparty() }),
            Some(receive) => json!({ "counterparty": self.counterparty(), "deliver": deliver, "receive": receive }),
            None => json!({ "to": self.counterparty(), "amount": deliver }),
        };
        let call = json!({
            "op": self.method,
            "account": self.party,
            "reference": Some(&self.reference).filter(|text| !text.is_empty()),
            "wait_ms": self.options.limit.map(|_| EVENTS_WAIT_MS),
        });
        let parts = [call, content, json!(self.options)];
        let fields = parts.iter().filter_map(Value::as_object).flatten().filter(|(_, value)| !value.is_null());
        fields.map(|(name, value)| (name.clone(), value.clone())).collect()
    }
}

impl SdkResult {
    /// Parses the SDK driver's response to a call of `method`.
    pub(crate) fn parse(method: SdkMethod, response: Response) -> Self {
        use SdkMethod::*;
        let value = match response {
            Ok(value) => value,
            Err(failure) => return Self::Error(failure),
        };
        let parsed = match method {
            Lookup if value.is_null() => Ok(Self::Unused),
            Offer | Countersign if value["send"].is_null() => {
                from_value(value["settled"].clone()).map(Self::Settlement)
            }
            Offer | Countersign => from_value(value["send"].clone()).map(Self::Message),
            Balances => from_value(value).map(Self::Balances),
            Events => from_value(value).map(Self::Events),
            Cursor => from_value(value).map(Self::Cursor),
            Issue | Pay | Propose | Accept | Reject | Withdraw | Complete | Wait | Lookup => {
                from_value(value).map(Self::Settlement)
            }
        };
        parsed.unwrap_or_else(|fault| Self::Malformed(fault.to_string()))
    }

    pub(crate) const fn failure(&self) -> Option<&Failure> {
        if let Self::Error(failure) = self { Some(failure) } else { None }
    }

    /// Returns whether the result is final, so that the application can stop retrying the call.
    pub(crate) fn is_definite(&self) -> bool {
        !matches!(self.name(), "outcome_unknown" | "unavailable" | "cancelled")
    }

    /// Returns a label for the result: `ok`, `repeat`, `malformed`, or the error's kind.
    pub(crate) fn name(&self) -> &str {
        match self {
            Self::Error(failure) => &failure.kind,
            Self::Malformed(_) => "malformed",
            Self::Settlement(settlement) if settlement.repeat => "repeat",
            Self::Settlement(_)
            | Self::Unused
            | Self::Message(_)
            | Self::Balances(_)
            | Self::Events(_)
            | Self::Cursor(_) => "ok",
        }
    }
}

impl fmt::Display for SdkCall {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let SdkRequest { method, party, reference, .. } = &self.request;
        write!(out, "call {} in process {}, {method:?}({reference}) by {party:.8}", self.invoked, self.process)?;
        match &self.result {
            None => write!(out, ", has no response"),
            Some(SdkResult::Settlement(settlement)) => write!(out, ", returned {settlement}"),
            Some(SdkResult::Unused) => write!(out, ", found nothing"),
            Some(SdkResult::Message(_)) => write!(out, ", returned a swap message"),
            Some(SdkResult::Balances(balances)) => write!(out, ", returned {balances:?}"),
            Some(SdkResult::Events(events)) => write!(out, ", returned {} events", events.len()),
            Some(SdkResult::Cursor(cursor)) => write!(out, ", returned {cursor}"),
            Some(SdkResult::Error(failure)) => write!(out, ", failed with {} ({failure})", failure.code),
            Some(SdkResult::Malformed(fault)) => write!(out, ", has a malformed response ({fault})"),
        }
    }
}

impl fmt::Display for SdkSettlement {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let reference = self.references.first().map_or("", |first| first.reference.as_str());
        write!(out, "{:?}({reference}) in transaction {:.8}", self.state, self.transaction)?;
        self.batch.map_or(Ok(()), |batch| write!(out, " of batch {batch}"))
    }
}

fn integer_from_text<'de, D: Deserializer<'de>>(text: D) -> Result<i128, D::Error> {
    String::deserialize(text)?.parse().map_err(serde::de::Error::custom)
}

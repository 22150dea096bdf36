//! The JSON messages that the conformance test suite exchanges with SDK drivers.

use std::fmt::Display;
use std::str::FromStr;

use client::settle::{self, Amount, Asset, Balance, Settlement, SwapStep, Transfer};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// A conformance driver's response to one request: a JSON result or an error.
pub type Response = Result<Value, Failure>;

/// An error that a driver reports.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, thiserror::Error)]
#[error("{kind}: {message}")]
pub struct Failure {
    /// The error category: the name of a [`settle::ErrorKind`], "cancelled" for a cancelled call, or "driver" for a
    /// request that violates the driver protocol.
    pub kind: String,
    /// The SDK's error code, or 0 if the error does not come from the SDK.
    #[serde(default)]
    pub code: u16,
    /// The human-readable error message.
    pub message: String,
    /// The settlement reference (idempotency key) of the failed call, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reference: Option<String>,
    /// For a reference conflict, the earlier settlement that already uses the reference.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub original: Option<Value>,
}

impl Failure {
    pub(crate) fn invalid_request(message: String) -> Self {
        Self { kind: "driver".to_owned(), code: 0, message, reference: None, original: None }
    }

    pub(crate) fn cancelled() -> Self {
        Self { kind: "cancelled".to_owned(), ..Self::invalid_request("the call was cancelled".to_owned()) }
    }
}

impl From<settle::Error> for Failure {
    fn from(error: settle::Error) -> Self {
        Self {
            kind: error.kind().name().to_owned(),
            code: error.code(),
            message: error.to_string(),
            reference: error.reference().map(str::to_owned),
            original: error.original().map(settlement_json),
        }
    }
}

/// One line of a driver's output.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ResponseLine {
    pub(crate) id: u64,
    #[serde(flatten, with = "ResponseField")]
    pub(crate) response: Response,
}

#[derive(Serialize, Deserialize)]
#[serde(remote = "Response")]
enum ResponseField {
    #[serde(rename = "ok")]
    Ok(Value),
    #[serde(rename = "error")]
    Err(Failure),
}

/// The fields of a request, or of an object within it.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestFields<'a>(pub(crate) &'a Value);

impl<'a> RequestFields<'a> {
    /// Reads a field. A missing field is null, so `T` must be an `Option` if the field is optional.
    pub(crate) fn get<T: DeserializeOwned>(self, name: &str) -> Result<T, Failure> {
        T::deserialize(&self.0[name]).map_err(|fault| invalid_field(name, &fault))
    }

    pub(crate) fn object(self, name: &str) -> Self {
        Self(&self.0[name])
    }

    pub(crate) fn text(self, name: &str) -> Result<&'a str, Failure> {
        self.0[name].as_str().ok_or_else(|| invalid_field(name, &"expected a string"))
    }

    pub(crate) fn parse<T: FromStr<Err: Display>>(self, name: &str) -> Result<T, Failure> {
        self.text(name)?.parse().map_err(|fault: T::Err| invalid_field(name, &fault))
    }

    pub(crate) fn bytes<T: hex::FromHex<Error: Display>>(self, name: &str) -> Result<T, Failure> {
        T::from_hex(self.text(name)?).map_err(|fault| invalid_field(name, &fault))
    }

    pub(crate) fn cursor(self, name: &str) -> Result<Option<settle::Cursor>, Failure> {
        Ok(self.get::<Option<String>>(name)?.map(|text| text.parse()).transpose()?)
    }

    pub(crate) fn parse_duration_ms(self, name: &str) -> Result<Option<std::time::Duration>, Failure> {
        Ok(self.get::<Option<u64>>(name)?.map(std::time::Duration::from_millis))
    }
}

pub(crate) fn invalid_field(name: &str, fault: &dyn Display) -> Failure {
    Failure::invalid_request(format!("invalid field {name}: {fault}"))
}

pub(crate) fn asset_json(asset: &Asset) -> Value {
    json!({ "id": asset.to_string(), "decimals": asset.decimals(), "name": asset.name() })
}

fn amount_json(amount: &Amount) -> Value {
    json!({ "asset": amount.asset().to_string(), "decimal": amount.decimal(), "minor_units": amount.minor_units() })
}

pub(crate) fn balance_json(balance: &Balance) -> Value {
    json!({
        "available": amount_json(balance.available()),
        "locked": amount_json(balance.locked()),
        "total": amount_json(balance.total()),
        "cursor": balance.cursor().to_string(),
    })
}

pub(crate) fn event_json(event: &settle::Event) -> Value {
    json!({
        "settlement": settlement_json(event.settlement()),
        "cursor": event.cursor().to_string(),
        "party": event.party().to_string(),
        "changes": event.changes().iter().map(amount_json).collect::<Value>(),
    })
}

fn transfer_json(transfer: &Transfer) -> Value {
    json!({
        "payer": transfer.payer().to_string(),
        "receiver": transfer.receiver().to_string(),
        "amount": amount_json(transfer.amount()),
    })
}

pub(crate) fn settlement_json(settlement: &Settlement) -> Value {
    let references = settlement
        .references()
        .iter()
        .map(|(party, reference)| json!({ "party": party.to_string(), "reference": reference.to_string() }));
    json!({
        "kind": settlement.kind().name(),
        "time_ms": settlement.time().and_then(unix_millis),
        "state": settlement.state().name(),
        "transaction": settlement.transaction().to_string(),
        "batch": settlement.batch(),
        "terms": settlement.terms().map(|terms| terms.to_string()),
        "transfers": settlement.transfers().iter().map(transfer_json).collect::<Value>(),
        "references": references.collect::<Value>(),
        "expires_ms": settlement.expires_at().and_then(unix_millis),
        "repeat": settlement.is_repeat(),
    })
}

fn unix_millis(time: std::time::SystemTime) -> Option<u128> {
    Some(time.duration_since(std::time::UNIX_EPOCH).ok()?.as_millis())
}

pub(crate) fn swap_step_json(step: &SwapStep) -> Value {
    match step {
        SwapStep::Send(message) => json!({ "send": hex::encode(message) }),
        SwapStep::Settled(settlement) => json!({ "settled": settlement_json(settlement) }),
    }
}

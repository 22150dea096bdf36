//! Parties, keys, and the tuples from which Python builds its own value classes.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use client::{DecimalAmount, KeyFault, settle};
use pyo3::prelude::*;

use crate::failure::{BindingResult, Failure};
use crate::keys::KeySigner;

/// An asset as a tuple for Python: its id, decimals and name.
pub(crate) type AssetFields = (String, Option<u8>, Option<String>);
/// An amount as a tuple for Python: the asset and the quantity in minor units.
pub(crate) type AmountFields = (AssetFields, String);
/// A transfer as a tuple for Python: the payer, the receiver and the amount.
type TransferFields = (String, String, AmountFields);
/// A settlement as a tuple for Python: its state, transaction id, batch, terms id, transfers, references, expiry time,
/// `is_repeat` flag, kind and timestamp. Times are in Unix milliseconds.
type SettlementFields = (
    &'static str,
    String,
    Option<u64>,
    Option<String>,
    Vec<TransferFields>,
    Vec<(String, String)>,
    Option<u128>,
    bool,
    &'static str,
    Option<u128>,
);

pub(crate) fn asset_fields(asset: &settle::Asset) -> AssetFields {
    (asset.to_string(), asset.decimals(), asset.name().map(str::to_owned))
}

pub(crate) fn amount_fields(amount: &settle::Amount) -> AmountFields {
    (asset_fields(amount.asset()), amount.minor_units())
}

pub(crate) fn settlement_fields(settlement: &settle::Settlement) -> SettlementFields {
    let millis = |time: SystemTime| time.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
    let transfer = |transfer: &settle::Transfer| {
        (transfer.payer().to_string(), transfer.receiver().to_string(), amount_fields(transfer.amount()))
    };
    (
        settlement.state().name(),
        settlement.transaction().to_string(),
        settlement.batch(),
        settlement.terms().map(|terms| terms.to_string()),
        settlement.transfers().iter().map(transfer).collect(),
        settlement.references().iter().map(|(party, reference)| (party.to_string(), reference.to_string())).collect(),
        settlement.expires_at().map(millis),
        settlement.is_repeat(),
        settlement.kind().name(),
        settlement.time().map(millis),
    )
}

pub(crate) fn parse_cursor(text: Option<&str>) -> BindingResult<Option<settle::Cursor>> {
    Ok(text.map(str::parse).transpose()?)
}

/// Converts a decimal text to minor units.
#[pyfunction]
pub(crate) fn parse_amount(text: &str, decimals: u8) -> BindingResult<String> {
    let quantity = text.parse::<DecimalAmount>().and_then(|amount| amount.quantity(Some(decimals)));
    let quantity = quantity.map_err(|fault| Failure::invalid(format_args!("invalid amount '{text:.60}': {fault}")))?;
    Ok(quantity.minor_units().to_string())
}

/// A settlement whose fields are converted only if Python reads them.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Settlement(pub(crate) settle::Settlement);

#[pymethods]
impl Settlement {
    fn transaction(&self) -> String {
        self.0.transaction().to_string()
    }

    fn fields(&self) -> SettlementFields {
        settlement_fields(&self.0)
    }
}

/// A validated party. Python caches these, because validation decompresses a curve point.
#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Party(pub(crate) ledger::Party);

#[pymethods]
impl Party {
    #[new]
    fn new(text: &str) -> BindingResult<Self> {
        text.parse().map(Self).map_err(|fault| Failure::invalid(format_args!("invalid party: {fault}")))
    }

    fn address(&self) -> String {
        self.0.address()
    }

    fn __str__(&self) -> String {
        self.0.to_string()
    }
}

#[pyclass(frozen, module = "seriatim._native")]
pub(crate) struct Key(pub(crate) client::Key);

#[pymethods]
impl Key {
    #[new]
    fn new(seed: [u8; 32]) -> Self {
        Self(client::Key::from_seed(seed))
    }

    #[staticmethod]
    fn load(path: PathBuf) -> BindingResult<Self> {
        client::Key::load(&path).map(Self).map_err(key_failure)
    }

    fn save(&self, path: PathBuf) -> BindingResult<()> {
        self.0.save(&path).map_err(key_failure)
    }

    fn party(&self) -> String {
        self.0.party().to_string()
    }

    fn signer(&self) -> KeySigner {
        KeySigner(Arc::new(self.0.clone()))
    }

    fn sign(&self, message: [u8; 48]) -> [u8; 64] {
        *self.0.signing_key().sign(&message).as_bytes()
    }
}

fn key_failure(fault: KeyFault) -> Failure {
    settle::Error::from(fault).into()
}

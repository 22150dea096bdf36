//! Assets, and exact amounts of them.

use std::fmt::{self, Display};
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use ledger::books::MinorUnits;
use ledger::{AssetDescription, AssetType, Leg, Party, Quantity};

use super::{Error, ErrorKind};
use crate::funding::strategy::Unsettled;
use crate::{AmountFault, DecimalAmount, Shortage, with_decimals};

/// An asset type, with its name and number of decimal places. Displays as `SYMBOL@ISSUER`, which
/// [`super::Ledger::asset`] accepts.
#[derive(Debug, Clone)]
pub struct Asset(Arc<(AssetType, Option<AssetDescription>)>);

/// An exact amount of an asset.
#[derive(Clone, PartialEq, Eq)]
pub struct Amount {
    asset: Asset,
    units: AmountValue,
}

#[derive(Clone, PartialEq, Eq)]
enum AmountValue {
    InRange(Quantity),
    /// A balance that is too large for a `Quantity`, stored as a decimal string of minor units.
    Oversized(String),
}

impl Asset {
    /// Returns the asset's identifier, which consists of its issuer and symbol.
    ///
    /// ```
    /// # client::example!(alice, usd => {
    /// assert_eq!(usd.id().issuer, alice.party());
    /// # });
    /// ```
    #[must_use]
    pub fn id(&self) -> AssetType {
        self.0.0
    }

    /// The number of decimal places, or `None` if the issuer has not defined the asset.
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.decimals(), Some(2));
    /// # });
    /// ```
    #[must_use]
    pub fn decimals(&self) -> Option<u8> {
        self.0.1.as_ref().map(|description| description.decimals)
    }

    /// The name that the issuer chose. Any issuer can choose any name, so identify assets by [`Self::id`].
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.name(), Some("US dollar"));
    /// # });
    /// ```
    #[must_use]
    pub fn name(&self) -> Option<&str> {
        self.0.1.as_ref().map(|description| description.name.as_str())
    }

    /// Parses a decimal amount in whole units. Nothing is rounded.
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.amount("100.5")?.to_string(), "100.50 USD");
    /// assert!(usd.amount("0.001").is_err());
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the text is not a positive decimal number, is too precise or too large, or the asset has no defined decimals.
    pub fn amount(&self, decimal: &str) -> Result<Amount, Error> {
        if self.decimals().is_none() {
            return Err(Error::invalid_argument(format_args!(
                "the issuer has not defined the decimals of {self}: check the symbol and the issuer, or use `minor_units`"
            )));
        }
        let quantity = decimal.parse::<DecimalAmount>().and_then(|amount| amount.quantity(self.decimals()));
        quantity.map(|quantity| self.amount_from_quantity(quantity)).map_err(|fault| self.invalid_amount_error(fault))
    }

    /// Creates an amount from a number of the asset's minor units, such as cents.
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.minor_units(150)?, usd.amount("1.50")?);
    /// # });
    /// ```
    ///
    /// # Errors
    /// If the number is not positive.
    pub fn minor_units(&self, units: i128) -> Result<Amount, Error> {
        if units > 0 {
            Ok(self.amount_from_quantity(Quantity::new(units)))
        } else {
            Err(self.invalid_amount_error(AmountFault::NotPositive))
        }
    }

    pub(super) fn new(id: AssetType, description: Option<AssetDescription>) -> Self {
        Self(Arc::new((id, description)))
    }

    pub(super) fn amount_from_quantity(&self, quantity: Quantity) -> Amount {
        Amount { asset: self.clone(), units: AmountValue::InRange(quantity) }
    }

    pub(super) fn amount_from_sum(&self, sum: MinorUnits) -> Amount {
        let units = sum.to_i128().map_or_else(
            || AmountValue::Oversized(sum.to_string()),
            |units| AmountValue::InRange(Quantity::new(units)),
        );
        Amount { asset: self.clone(), units }
    }

    /// Converts the failure of a payment in this asset to an [`Error`]. Insufficient funds are reported as decimal
    /// amounts.
    pub(super) fn payment_error(&self, fault: Unsettled) -> Error {
        let Unsettled::Shortage(shortage) = &fault else { return Error::from_unsettled(fault) };
        let (name, required, free, claimed, remedy) = match *shortage {
            Shortage::Insufficient { wanted: required, free, claimed } => {
                ("Insufficient", required, free, claimed, "Fund the party")
            }
            Shortage::Locked { wanted: required, free, claimed, .. } => {
                ("Locked", required, free, claimed, "Open proposals lock the rest: withdraw one")
            }
            Shortage::Fragmented { .. } => return Error::from_unsettled(fault),
        };
        let Some(available) = free.checked_add(claimed).filter(|available| *available < required) else {
            return Error::from_unsettled(fault);
        };
        let (required, available) = (self.amount_from_quantity(required), self.amount_from_quantity(available));
        let message = format!("{required} needed, but only {available} available. {remedy} and repeat the call");
        Error::with_code(ErrorKind::Rejected, (shortage.code(), name), message)
    }

    fn invalid_amount_error(&self, fault: AmountFault) -> Error {
        Error::invalid_argument(format_args!("invalid amount of {}: {fault}", self.id().symbol))
    }
}

impl Amount {
    /// The asset in which the amount is denominated.
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.amount("1")?.asset(), &usd);
    /// # });
    /// ```
    #[must_use]
    pub const fn asset(&self) -> &Asset {
        &self.asset
    }

    /// The amount in whole units, or `None` if the asset has no defined decimals.
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.minor_units(150)?.decimal().as_deref(), Some("1.50"));
    /// # });
    /// ```
    #[must_use]
    pub fn decimal(&self) -> Option<String> {
        self.asset.decimals().map(|decimals| with_decimals(&self.minor_units(), decimals))
    }

    /// The amount in minor units. It is text because a balance can exceed 128 bits.
    ///
    /// ```
    /// # client::example!(usd => {
    /// assert_eq!(usd.amount("1.50")?.minor_units(), "150");
    /// # });
    /// ```
    #[must_use]
    pub fn minor_units(&self) -> String {
        match &self.units {
            AmountValue::InRange(quantity) => quantity.to_string(),
            AmountValue::Oversized(digits) => digits.clone(),
        }
    }

    /// Returns a leg that pays this amount. Fails if the amount is not positive or is too large, which is possible for
    /// a balance.
    pub(super) fn to_leg(&self, payer: Party, receiver: Party) -> Result<Leg, Error> {
        match self.units {
            AmountValue::InRange(quantity) if quantity.is_positive() => {
                Ok(Leg { payer, receiver, asset: self.asset.id(), quantity })
            }
            AmountValue::InRange(_) => Err(self.asset.invalid_amount_error(AmountFault::NotPositive)),
            AmountValue::Oversized(_) => Err(self.asset.invalid_amount_error(AmountFault::TooLarge)),
        }
    }
}

impl PartialEq for Asset {
    fn eq(&self, other: &Self) -> bool {
        self.id() == other.id()
    }
}

impl Eq for Asset {}

impl Hash for Asset {
    fn hash<H: Hasher>(&self, state: &mut H) {
        self.id().hash(state);
    }
}

impl Display for Asset {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.id().fmt(formatter)
    }
}

impl Display for Amount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let number = self.decimal().unwrap_or_else(|| format!("{} minor units of", self.minor_units()));
        write!(formatter, "{number} {}", self.asset.id().symbol)
    }
}

impl fmt::Debug for Amount {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{self}@{}", self.asset.id().issuer)
    }
}

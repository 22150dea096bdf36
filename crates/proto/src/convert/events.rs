//! Wire conversions for settlement events and asset descriptions.

use ledger::note::DECIMALS_MAX;
use ledger::{
    AssetDescription, AssetType, EventKind, Head, Leg, Origin, Party, Quantity, Sequence, SettlementEvent,
    SettlementReference, Terms,
};

use super::fields::{
    decode_canonical, encode_canonical, id_to_bytes, identifier, narrow_integer, parse_field, require_field,
};
use super::{ConversionFault, Doubt};
use crate::wire;

/// The events of one batch that match a subscription.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BatchEvents {
    /// The head of the ledger after the batch.
    pub head: Head,
    /// The matching events, in log order. Empty if the message only reports the subscription's progress.
    pub events: Vec<SettlementEvent>,
}

impl TryFrom<&wire::BatchEvents> for BatchEvents {
    type Error = ConversionFault;

    fn try_from(wire: &wire::BatchEvents) -> Result<Self, ConversionFault> {
        let head: Head = decode_canonical("head", &wire.head)?;
        let events: Vec<SettlementEvent> = wire.events.iter().map(event_from_wire).collect::<Result<_, _>>()?;
        if head.batch != wire.batch || events.iter().any(|event| event.sequence >= head.size) {
            return Err(ConversionFault::new("head", Doubt::Contradicts("batch or events")));
        }
        Ok(Self { head, events })
    }
}

impl From<&BatchEvents> for wire::BatchEvents {
    fn from(batch: &BatchEvents) -> Self {
        let events = batch.events.iter().map(event_to_wire).collect();
        Self { batch: batch.head.batch, head: encode_canonical(&batch.head), events }
    }
}

pub(super) fn event_from_wire(wire: &wire::SettlementEvent) -> Result<SettlementEvent, ConversionFault> {
    let kind = EventKind::ALL.into_iter().find(|kind| kind.name() == wire.kind);
    let terms = if wire.terms.is_empty() { None } else { Some(identifier("terms", &wire.terms)?) };
    let decoded_terms =
        Terms { legs: wire.legs.iter().map(leg_from_wire).collect::<Result<_, _>>()?, nonce: wire.nonce };
    if terms.is_some_and(|terms| !decoded_terms.legs.is_empty() && decoded_terms.id() != terms) {
        return Err(ConversionFault::new("terms", Doubt::Contradicts("legs and nonce")));
    }
    let allocation = |wire: &wire::EventAllocation| {
        let transaction = identifier("transaction", &wire.transaction)?;
        let origin = Origin { transaction, index: narrow_integer("index", u64::from(wire.index))? };
        Ok((origin, decode_canonical("allocation", &wire.allocation)?))
    };

    Ok(SettlementEvent {
        transaction: identifier("transaction", &wire.transaction)?,
        sequence: Sequence::new(wire.sequence),
        number: narrow_integer("number", u64::from(wire.number))?,
        kind: require_field("kind", kind)?,
        terms,
        legs: decoded_terms.legs,
        nonce: decoded_terms.nonce,
        allocations: wire.allocations.iter().map(allocation).collect::<Result<_, _>>()?,
        references: wire.references.iter().map(reference).collect::<Result<_, _>>()?,
    })
}

/// Converts an event to its wire form.
#[must_use]
pub fn event_to_wire(event: &SettlementEvent) -> wire::SettlementEvent {
    let allocations = event.allocations.iter().map(|(origin, locked)| wire::EventAllocation {
        transaction: id_to_bytes(&origin.transaction),
        index: u32::from(origin.index),
        allocation: encode_canonical(locked),
        expires_at_ms: locked.expires_at.unix_millis(),
    });
    let references = event.references.iter().map(party_reference_to_wire);
    wire::SettlementEvent {
        transaction: id_to_bytes(&event.transaction),
        sequence: event.sequence.get(),
        number: u32::from(event.number),
        kind: event.kind.name().to_owned(),
        terms: event.terms.as_ref().map(id_to_bytes).unwrap_or_default(),
        legs: event.legs.iter().map(leg_to_wire).collect(),
        nonce: event.nonce,
        allocations: allocations.collect(),
        references: references.collect(),
    }
}

/// Decodes a party and its settlement reference from their wire form.
///
/// # Errors
/// If a field is invalid.
pub fn reference(wire: &wire::PartyReference) -> Result<(Party, SettlementReference), ConversionFault> {
    Ok((identifier("party", &wire.party)?, parse_field("reference", &wire.reference)?))
}

/// Converts a party's reference to its wire form.
#[must_use]
pub fn party_reference_to_wire((party, reference): &(Party, SettlementReference)) -> wire::PartyReference {
    wire::PartyReference { party: id_to_bytes(party), reference: reference.to_string() }
}

fn leg_from_wire(wire: &wire::Leg) -> Result<Leg, ConversionFault> {
    Ok(Leg {
        payer: identifier("payer", &wire.payer)?,
        receiver: identifier("receiver", &wire.receiver)?,
        asset: asset(wire.asset.as_ref())?,
        quantity: Quantity::new(parse_field("quantity", &wire.quantity)?),
    })
}

fn leg_to_wire(leg: &Leg) -> wire::Leg {
    wire::Leg {
        payer: id_to_bytes(&leg.payer),
        receiver: id_to_bytes(&leg.receiver),
        asset: Some(asset_to_wire(&leg.asset)),
        quantity: leg.quantity.to_string(),
    }
}

/// Decodes an asset type from its wire form.
///
/// # Errors
/// If the asset is missing, or one of its fields is invalid.
pub fn asset(wire: Option<&wire::Asset>) -> Result<AssetType, ConversionFault> {
    let wire = require_field("asset", wire)?;
    Ok(AssetType { issuer: identifier("issuer", &wire.issuer)?, symbol: parse_field("symbol", &wire.symbol)? })
}

/// Converts an asset type to its wire form.
#[must_use]
pub fn asset_to_wire(asset: &AssetType) -> wire::Asset {
    wire::Asset { issuer: id_to_bytes(&asset.issuer), symbol: asset.symbol.as_str().to_owned() }
}

/// Decodes a node's response to a query for the description of `asset`. Returns `None` if the asset has no description.
///
/// # Errors
/// If a field is invalid.
pub fn description(
    asset: AssetType,
    wire: &wire::GetAssetResponse,
) -> Result<Option<AssetDescription>, ConversionFault> {
    if wire.name.is_empty() {
        return Ok(None);
    }
    let decimals = u8::try_from(wire.decimals).ok().filter(|decimals| *decimals <= DECIMALS_MAX);
    let decimals = decimals.ok_or(ConversionFault::new("decimals", Doubt::OutOfRange(u64::from(wire.decimals))))?;
    Ok(Some(AssetDescription { asset, name: parse_field("name", &wire.name)?, decimals }))
}

impl From<Option<AssetDescription>> for wire::GetAssetResponse {
    fn from(description: Option<AssetDescription>) -> Self {
        description
            .map(|description| Self { name: description.name.to_string(), decimals: u32::from(description.decimals) })
            .unwrap_or_default()
    }
}

//! Markers: records that desks leave on the ledger for each other.
//!
//! A marker settles terms whose two legs cancel out, in a reserved asset, between a party and a single-use key. So it neither
//! consumes nor creates an output. Its content is in the party's references to those terms.

use client::{Client, Key, TransactionBuilder};
use ledger::{AssetType, Leg, Party, Quantity, SettlementReference, Symbol, Terms};

const SYMBOL: &str = "seriatim.marker";
/// Every reference of a marker begins with this.
pub(crate) const MARKER_PREFIX: &str = "seriatim.marker:";

/// The length of a marker's name, which is its first reference. Each further reference carries `CONTENT_BYTES` of
/// content.
pub(crate) const NAME_BYTES: usize = 16;
pub(crate) const CONTENT_BYTES: usize = 62;

fn marker_asset(issuer: Party) -> AssetType {
    AssetType { issuer, symbol: SYMBOL.parse::<Symbol>().expect("the symbol is valid") }
}

/// Whether these legs belong to a marker. Such legs cancel out, so hiding them hides no movement of funds.
pub(crate) fn is_marker(legs: &[Leg]) -> bool {
    matches!(legs, [out, back] if out.asset.symbol.as_str() == SYMBOL && *back == reversed(*out))
}

/// Encodes up to [`CONTENT_BYTES`] bytes as a marker reference.
pub(crate) fn marker_reference(bytes: &[u8]) -> SettlementReference {
    format!("{MARKER_PREFIX}{}", hex::encode(bytes)).parse().expect("the bytes fit into a reference")
}

/// Adds a marker of `party`. Both parties have to sign.
pub(crate) fn add_marker(
    transaction: &mut TransactionBuilder,
    [party, other]: [Party; 2],
    nonce: u64,
    references: Vec<SettlementReference>,
) {
    let out = Leg { payer: party, receiver: other, asset: marker_asset(party), quantity: Quantity::new(1) };
    transaction.settle(&Terms { legs: vec![out, reversed(out)], nonce }, &[]);
    for reference in references {
        transaction.reference(party, reference);
    }
}

/// A new key from the client's source of randomness.
pub(crate) fn single_use_key(client: &Client) -> Key {
    let mut seed = [0; 32];
    seed.chunks_mut(size_of::<u64>()).for_each(|part| part.copy_from_slice(&client.nonce().to_le_bytes()));
    Key::from_seed(seed)
}

const fn reversed(leg: Leg) -> Leg {
    Leg { payer: leg.receiver, receiver: leg.payer, ..leg }
}

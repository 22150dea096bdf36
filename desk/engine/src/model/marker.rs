//! Markers, which are on-ledger records that desks use to share state with each other.
//!
//! A marker is a settlement between a party and a single-use key, in a reserved asset. Its two legs cancel out, so it
//! neither consumes nor creates an output. The marker's content is encoded in the references that the party attaches to
//! the settlement.

use client::{Client, Key, TransactionBuilder};
use ledger::{AssetType, Leg, Party, Quantity, SettlementReference, Symbol, Terms};

const MARKER_ASSET_SYMBOL: &str = "seriatim.marker";
/// The prefix of every reference that belongs to a marker (an on-ledger record that desks use to share state).
pub(crate) const MARKER_PREFIX: &str = "seriatim.marker:";

/// The length in bytes of the name that identifies a marker (an on-ledger record shared between desks). The name is
/// encoded in the marker's first reference, and the content in the remaining references.
pub(crate) const MARKER_NAME_BYTES: usize = 16;
pub(crate) const CONTENT_BYTES_PER_REFERENCE: usize = 62;

fn marker_asset(issuer: Party) -> AssetType {
    AssetType { issuer, symbol: MARKER_ASSET_SYMBOL.parse::<Symbol>().expect("the symbol is valid") }
}

/// Whether these legs form a marker (an on-ledger record shared between desks) instead of a real settlement. A marker's
/// legs cancel out, so it can be hidden from users without hiding any movement of funds.
pub(crate) fn is_marker(legs: &[Leg]) -> bool {
    matches!(legs, [out, back] if out.asset.symbol.as_str() == MARKER_ASSET_SYMBOL && *back == reverse_leg(*out))
}

/// Encodes up to [`CONTENT_BYTES_PER_REFERENCE`] bytes as a reference: [`MARKER_PREFIX`], followed by the bytes in
/// hexadecimal.
pub(crate) fn marker_reference(bytes: &[u8]) -> SettlementReference {
    format!("{MARKER_PREFIX}{}", hex::encode(bytes)).parse().expect("the bytes fit into a reference")
}

/// Adds a marker (an on-ledger record shared between desks) for `party` to `transaction`. Both `party` and `other` must
/// sign the transaction.
pub(crate) fn add_marker(
    transaction: &mut TransactionBuilder,
    [party, other]: [Party; 2],
    nonce: u64,
    references: Vec<SettlementReference>,
) {
    let out = Leg { payer: party, receiver: other, asset: marker_asset(party), quantity: Quantity::new(1) };
    transaction.settle(&Terms { legs: vec![out, reverse_leg(out)], nonce }, &[]);
    for reference in references {
        transaction.reference(party, reference);
    }
}

/// Generates a single-use signing key from the client's source of randomness.
pub(crate) fn single_use_key(client: &Client) -> Key {
    let mut seed = [0; 32];
    seed.chunks_mut(size_of::<u64>()).for_each(|part| part.copy_from_slice(&client.nonce().to_le_bytes()));
    Key::from_seed(seed)
}

const fn reverse_leg(leg: Leg) -> Leg {
    Leg { payer: leg.receiver, receiver: leg.payer, ..leg }
}

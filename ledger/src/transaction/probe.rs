//! The transaction with which anyone can advance log time on an idle ledger.

use super::{Body, Input, Intent, Movements, Origin, Unlock};
use crate::asset::AssetType;
use crate::check::LedgerIdentity;
use crate::contract::{Allocation, Contract, Position};
use crate::identifier::{Party, TermsId, TransactionId};
use crate::quantity::{LogTime, Quantity};

/// Returns the body of a transaction that refunds a nonexistent allocation. It needs no signature, and is sequenced but
/// always rejected.
#[must_use]
#[expect(clippy::missing_panics_doc, reason = "the symbol is a constant")]
pub fn time_probe(identity: LedgerIdentity, valid_until: LogTime, nonce: u64) -> Body {
    let nobody = Party::from_bytes([0; 32]);
    let asset = AssetType { issuer: nobody, symbol: "TIME".parse().expect("the symbol is valid") };
    let quantity = Quantity::new(1);
    let allocation = Allocation {
        terms: TermsId::from_bytes([0; 32]),
        leg: 0,
        asset,
        quantity,
        payer: nobody,
        return_to: nobody,
        expires_at: valid_until,
    };
    let origin = Origin { transaction: TransactionId::from_bytes([0; 32]), index: 0 };
    let movements = Movements {
        inputs: vec![Input { origin, contract: Contract::Allocation(allocation), unlock: Unlock::Expire }],
        outputs: vec![Contract::Position(Position { asset, owner: nobody, quantity })],
        ..Movements::default()
    };
    Body {
        cluster: identity.cluster,
        group: identity.group,
        valid_until,
        nonce,
        seen_head: None,
        signers: Vec::new(),
        notes: Vec::new(),
        intent: Intent::Movements(movements),
        atomic: None,
    }
}

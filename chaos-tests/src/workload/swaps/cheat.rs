//! A dishonest counterparty that signs a transaction which differs from the offer. The ledger would commit each of
//! these transactions.

use client::{Context, Key, Prepared, SwapAcceptance, SwapOffer, SwapShare};
use ledger::identifier::canonical_bytes;
use ledger::view::LiveOutput;
use ledger::{Body, Contract, Intent, Note, Party, Position, Quantity, ReferenceTarget};

use crate::rng::SeededRng;

#[derive(Debug)]
pub(super) struct CheatingCounterparty {
    key: Key,
    /// The grants under which this party pays, so that it needs no positions.
    grants: Vec<LiveOutput>,
}

impl CheatingCounterparty {
    pub(super) fn new(key: Key, funding: &[LiveOutput]) -> Self {
        let grants = funding.iter().filter(|output| output.contract.holder() == key.party()).copied().collect();
        Self { key, grants }
    }

    pub(super) fn party(&self) -> Party {
        self.key.party()
    }

    /// Responds to an offer, usually with a tampered acceptance. Returns `None` if it ignores the offer.
    pub(super) fn respond(&self, context: &Context, offer: &SwapOffer, rng: &SeededRng) -> Option<SwapAcceptance> {
        let share = SwapShare::new(self.party(), &self.grants, Vec::new());
        let mut body = offer.complete(context, offer.terms(), &share).ok()?.body().clone();
        let victim = offer.party();
        match rng.between(0..=6) {
            0 => return None,
            1 => {}
            2 => {
                let reference = format!("X-{}", rng.next_u64()).parse().ok()?;
                body.notes.push(Note::Reference { party: victim, reference, target: ReferenceTarget::Terms(0) });
            }
            3 => {
                let Intent::Movements(movements) = &mut body.intent else { return None };
                let mut other = movements.terms.first()?.clone();
                other.terms.nonce ^= 1;
                movements.terms.push(other);
            }
            _ => self.steal_one_unit(&mut body, victim)?,
        }
        let signed = Prepared::decode(&canonical_bytes(&body), context).ok()?.sign(&self.key).ok()?;
        SwapAcceptance::new(&signed, &self.party()).ok()
    }

    fn steal_one_unit(&self, body: &mut Body, victim: Party) -> Option<()> {
        let Intent::Movements(movements) = &mut body.intent else { return None };
        let Contract::Position(position) = movements.outputs.iter_mut().rfind(|output| output.holder() == victim)?
        else {
            return None;
        };
        position.quantity = position.quantity.checked_sub(Quantity::new(1))?;
        let taken = Position { asset: position.asset, owner: self.party(), quantity: Quantity::new(1) };
        movements.outputs.push(Contract::Position(taken));
        Some(())
    }
}
